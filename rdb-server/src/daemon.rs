//! The directives `daemonize`, `logfile` and `pidfile`. The program starts itself again for the first two, and to take
//! passwords off its command line.

use crate::invocation;
use rdb_server::config::{Config, Directives};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

/// Set in the process that has been started again: to [`DETACHED`] if its parent waits for [`report_started`].
const RELAUNCHED: &str = "RDB_SERVER_RELAUNCHED";
const DETACHED: &str = "detached";

fn is_detached() -> bool {
    std::env::var_os(RELAUNCHED).is_some_and(|it| it == DETACHED)
}

/// Returns the exit code if the store runs in another process, or cannot start.
pub(crate) fn relaunch(config: &Config) -> Option<ExitCode> {
    if is_detached() {
        // It fails only in a process that has restarted itself, and so has its session already.
        let _ = rustix::process::setsid();
    }
    let (directives, auth) = (&config.resp.directives, &config.auth);
    // A service manager that waits for notifications supervises this very process.
    let detaches = directives.daemonize && std::env::var_os("NOTIFY_SOCKET").is_none();
    let is_due = detaches || directives.log_file.is_some();
    let is_due = is_due && std::env::var_os(RELAUNCHED).is_none();
    if !is_due && !invocation::shows_secrets() {
        return None;
    }
    // The next process does not get this one's standard input. It reports any error.
    for path in [&auth.aclfile, &auth.requirepass_file, &auth.root_token_file].into_iter().flatten()
    {
        let _ = rdb_server::inputs::read(path);
    }
    let started = match invocation::shows_secrets() {
        // The parent of a daemon stays until that serves, so it must not show them either.
        true => invocation::again().and_then(|mut command| Err(command.exec())),
        false => start_again(directives, detaches),
    };
    Some(started.unwrap_or_else(|error| {
        eprintln!("cannot start: {error}");
        ExitCode::FAILURE
    }))
}

fn start_again(directives: &Directives, detaches: bool) -> io::Result<ExitCode> {
    let log = match &directives.log_file {
        Some(path) => File::options()
            .append(true)
            .create(true)
            .open(path)
            .map_err(|error| {
                io::Error::other(format!("cannot open the logfile {}: {error}", path.display()))
            })?
            .into(),
        None => Stdio::null(),
    };
    let mut command = invocation::again()?;
    command.stderr(log);
    if !detaches {
        return Err(command.env(RELAUNCHED, "logging").exec());
    }
    let mut child = command.env(RELAUNCHED, DETACHED).stdout(Stdio::piped()).spawn()?;
    let report = child.stdout.take().and_then(|it| BufReader::new(it).lines().next()?.ok());
    if report.as_deref() == Some("") {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("{}", report.as_deref().unwrap_or("the store ended while it started"));
    Ok(child.wait()?.code().map_or(ExitCode::FAILURE, |code| (code as u8).into()))
}

/// Lets the parent of a detached store exit. `failure` is empty if the store serves its ports.
pub(crate) fn report_started(failure: &str) {
    if is_detached() {
        // The parent is gone after the first report.
        let _ = writeln!(io::stdout(), "{}", failure.replace('\n', "; "));
    }
}

/// A `pidfile`, which is removed when this is dropped.
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    /// As in Redis, a failure is only logged.
    pub(crate) fn write(directives: &Directives) -> Option<PidFile> {
        let path = directives.pid_file.clone()?;
        let written = std::fs::write(&path, format!("{}\n", std::process::id()));
        let warn = |error: &io::Error| tracing::warn!(%error, path = %path.display(), "cannot write the pidfile");
        written.inspect_err(warn).ok().map(|()| PidFile(path))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
