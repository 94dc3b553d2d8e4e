//! Non-blocking log writer for standard error, which may be a pipe that nobody reads.
//!
//! Lines are queued for a `tracing-appender` thread. This module also writes panic and exit messages.
//!
//! # Invariants
//!
//! - Logging never waits for the log's reader.
//! - At most [`MAX_QUEUED_LINES`] lines are queued. Further lines are dropped, and their count is logged once output
//!   resumes.
//! - Flushing the log delays process exit by at most [`EXIT_FLUSH_TIMEOUT`].

use crate::config::LogFormat;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::format;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The queue's capacity: a few seconds of the most verbose logging, and a few MiB.
const MAX_QUEUED_LINES: usize = 16_384;

/// How long an exiting process waits for its log to be read. The queue's guard itself waits 1.1 s.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a panicking thread waits for its message to be written.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum panic messages blocked on the reader. Each occupies a thread.
const MAX_PANIC_MESSAGES: usize = 8;

/// The process-wide writer to standard error.
pub(super) struct LogWriter {
    lines: NonBlocking,
    dropped: ErrorCounter,
    unwritten: Arc<AtomicUsize>,
    format: LogFormat,
    /// Flushes the queue when dropped. `None` once logging has ended.
    guard: Mutex<Option<WorkerGuard>>,
    /// The number of panic messages blocked on the reader.
    waiting: Arc<AtomicUsize>,
}

/// The writer thread's handle to standard error.
struct StderrSink {
    out: io::Stderr,
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// Lines that could not be written, for example to a file on a full disk.
    unwritten: Arc<AtomicUsize>,
    /// The last write failed and may have left a partial line.
    is_torn: bool,
    reported_drops: usize,
}

impl Write for StderrSink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.out.write(line)
    }

    /// Writes a line in one call, so that it does not interleave with other writers.
    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        let written = match self.is_torn {
            true => self.out.write_all(&[b"\n", line].concat()),
            false => self.out.write_all(line),
        };
        self.is_torn = written.is_err();
        if self.is_torn {
            self.unwritten.fetch_add(1, Ordering::Relaxed);
        }
        written
    }

    /// Called when the queue is empty, which is after the last line before a gap.
    fn flush(&mut self) -> io::Result<()> {
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let dropped = dropped + self.unwritten.load(Ordering::Relaxed);
        let new = dropped - self.reported_drops;
        if new > 0 && !self.is_torn {
            self.reported_drops = dropped;
            // This line goes through the queue, which has capacity now.
            tracing::warn!(
                lines = new,
                since_start = dropped,
                "log lines were dropped because standard error was read too slowly or was full"
            );
        }
        self.out.flush()
    }
}

impl LogWriter {
    pub(super) fn open(format: LogFormat) -> LogWriter {
        let counter = Arc::new(OnceLock::new());
        let unwritten = Arc::<AtomicUsize>::default();
        let sink = StderrSink {
            out: io::stderr(),
            dropped: counter.clone(),
            unwritten: unwritten.clone(),
            is_torn: false,
            reported_drops: 0,
        };
        let (lines, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_QUEUED_LINES)
            .lossy(true)
            .thread_name("log")
            .finish(sink);
        let dropped = lines.error_counter();
        // Nothing was logged yet.
        let _ = counter.set(dropped.clone());
        LogWriter {
            lines,
            dropped,
            unwritten,
            format,
            guard: Mutex::new(Some(guard)),
            waiting: Arc::default(),
        }
    }

    /// The queue's writing end.
    pub(super) fn lines(&self) -> NonBlocking {
        self.lines.clone()
    }

    /// Lines that were dropped since the start.
    pub(super) fn dropped(&self) -> u64 {
        (self.dropped.dropped_lines() + self.unwritten.load(Ordering::Relaxed)) as u64
    }

    /// Flushes the queue and then writes a final message. Gives up if nobody reads.
    pub(super) fn end(&self, message: Option<&str>) {
        let guard = self.guard.lock().take();
        let message = message.map(|message| self.line(message));
        if guard.is_none() && message.is_none() {
            return;
        }
        run_with_time_limit(EXIT_FLUSH_TIMEOUT, move || {
            drop(guard);
            if let Some(message) = message {
                // There is nowhere to report an error.
                let _ = io::stderr().write_all(message.as_bytes());
            }
        });
    }

    /// Writes a message directly, bypassing the queue, which may be full.
    pub(super) fn write_unqueued(&self, message: &str) {
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= MAX_PANIC_MESSAGES {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return;
        }
        let (message, waiting) = (self.line(message), self.waiting.clone());
        run_with_time_limit(PANIC_FLUSH_TIMEOUT, move || {
            let _ = io::stderr().write_all(message.as_bytes());
            waiting.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Formats a final message as a plain line or as JSON, according to the log format. It is not filtered by level.
    fn line(&self, message: &str) -> String {
        match self.format {
            LogFormat::Text => format!("{message}\n"),
            LogFormat::Json => {
                let mut now = String::new();
                // An error leaves the time empty.
                let _ = SystemTime.format_time(&mut format::Writer::new(&mut now));
                let line = serde_json::json!({
                    "timestamp": now,
                    "level": "ERROR",
                    "message": message,
                    "target": module_path!(),
                });
                format!("{line}\n")
            }
        }
    }
}

/// Runs work that may block on the reader on its own thread, and waits at most `limit`.
fn run_with_time_limit(limit: Duration, work: impl FnOnce() + Send + 'static) {
    let (done, finished) = mpsc::sync_channel(1);
    let thread = thread::Builder::new().name("log-end".to_owned());
    let spawned = thread.spawn(move || {
        work();
        // Fails if the caller has timed out.
        let _ = done.send(());
    });
    if spawned.is_ok() {
        // Completion and timeout are treated alike.
        let _ = finished.recv_timeout(limit);
    }
}
