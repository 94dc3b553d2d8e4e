//! Logging to standard error, as text or JSON, with a level that can be changed at run time.
//!
//! Output goes through the non-blocking [`writer`].
//!
//! Invariant: a level that is invalid in the configuration is rejected and changes nothing.

mod writer;

use crate::config::{LogConfig, LogFormat, parse_log_level};
use parking_lot::Mutex;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::sync::OnceLock;
use std::thread;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::reload;
use writer::LogWriter;

/// Process-wide, like the subscriber. Unset until [`start`].
static WRITER: OnceLock<LogWriter> = OnceLock::new();

/// These modules log an error for each call that meets a stopped Raft group, as at every shutdown under load. The caller gets
/// that error too, and the store logs a group that has failed.
const RAFT_CALLS_OFF: &str = "openraft::raft::raft_inner=off,openraft::raft::stream_append=off";

type InstallFilter = Box<dyn Fn(EnvFilter) -> Result<(), String> + Send + Sync>;

/// The log level of a running process.
pub struct LogLevel {
    install_filter: InstallFilter,
    /// Locked during a change, so the later of two concurrent changes wins.
    current: Mutex<String>,
}

impl LogLevel {
    /// The current level.
    pub fn get(&self) -> String {
        self.current.lock().clone()
    }

    /// Sets the level and logs the change. Returns the previous level.
    ///
    /// # Errors
    /// The level is invalid. The old one stays.
    pub fn set(&self, level: &str) -> Result<String, String> {
        let level = &canonical(level)?;
        let filter = filter(level)?;
        let mut current = self.current.lock();
        let before = current.clone();
        if before == *level {
            return Ok(before);
        }
        // Log under the old level if it passes warnings, and otherwise under the new one.
        let logged_before = tracing::enabled!(tracing::Level::WARN);
        let log_change = || tracing::warn!(before, level, "log level changed");
        if logged_before {
            log_change();
        }
        (self.install_filter)(filter)?;
        if !logged_before {
            log_change();
        }
        level.clone_into(&mut current);
        Ok(before)
    }
}

fn canonical(level: &str) -> Result<String, String> {
    parse_log_level(level).ok_or_else(|| {
        format!(
            "{level:?} is not a log level: off, error, warn, info, debug, trace, or directives such as info,rdb_raft=debug"
        )
    })
}

fn filter(level: &str) -> Result<EnvFilter, String> {
    let level = &canonical(level)?;
    // openraft and HTTP/2 are verbose. The store itself logs leader changes and lost connections.
    let directives = if level.contains('=') {
        level.clone()
    } else {
        format!("{level},openraft=error,{RAFT_CALLS_OFF},h2=error,tonic=error")
    };
    EnvFilter::try_new(&directives).map_err(|error| format!("log.level {level:?}: {error}"))
}

/// Starts logging for the process. A binary calls this once, and calls [`end`] before it exits.
///
/// # Errors
/// The level is invalid.
pub fn start(config: &LogConfig) -> Result<LogLevel, String> {
    let (level, handle) = reload::Layer::new(filter(&config.level)?);
    let writer = WRITER.get_or_init(|| LogWriter::open(config.format));
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(writer.lines());
    let lines = match config.format {
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
        LogFormat::Text => lines.boxed(),
    };
    // Fails if logging was already initialized, for example by a test.
    let _ = tracing_subscriber::registry().with(level).with(lines).try_init();
    // The default hook would block the panicking thread on the reader of standard error.
    std::panic::set_hook(Box::new(|panic| writer.write_unqueued(&panic_message(panic))));
    let install_filter: InstallFilter =
        Box::new(move |filter| handle.reload(filter).map_err(|error| error.to_string()));
    Ok(LogLevel { install_filter, current: Mutex::new(config.level.clone()) })
}

/// The message that the default hook would print.
fn panic_message(panic: &std::panic::PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let message = format!("thread '{name}' {panic}");
    // Controlled by `RUST_BACKTRACE`.
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        format!("{message}\nstack backtrace:\n{trace}")
    } else {
        message
    }
}

/// Ends logging. Flushes the queue and then writes `final_message` regardless of the level, as a plain line or as JSON according
/// to the format. Takes at most two seconds, even if nobody reads. Later lines are lost.
pub fn end(final_message: Option<&str>) {
    if let Some(writer) = WRITER.get() {
        writer.end(final_message);
    }
}

/// Lines dropped since the process started because standard error was not read.
pub fn dropped_lines() -> u64 {
    WRITER.get().map_or(0, LogWriter::dropped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn invalid_level_changes_nothing() {
        let installed = Arc::<Mutex<Vec<String>>>::default();
        let recorded = installed.clone();
        let level = LogLevel {
            install_filter: Box::new(move |filter| {
                recorded.lock().push(filter.to_string());
                Ok(())
            }),
            current: Mutex::new("info".to_owned()),
        };
        // `EnvFilter` would take an unknown word for a target, and silence everything else.
        for wrong in ["", "verbose", "INF0", "info,", "a b=info"] {
            assert!(level.set(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!((level.get().as_str(), installed.lock().len()), ("info", 0));
        assert_eq!(level.set("debug").as_deref(), Ok("info"));
        assert_eq!(level.set("debug").as_deref(), Ok("debug"));
        assert_eq!(level.set("info,rdb_raft=trace").as_deref(), Ok("debug"));
        assert_eq!(level.get(), "info,rdb_raft=trace");
        assert_eq!(installed.lock().len(), 2);
        assert!(installed.lock()[0].contains("openraft=error"), "{:?}", installed.lock());
    }
}
