//! Replaces the process with a new one of the same program: to rebuild the store, or to read its disk again.

use crate::{EXIT_RESTARTABLE, IS_SIGNALLED, invocation, report_failure};
use rdb_server::config::Config;
use rdb_server::logging;
use rdb_server::server::rebuild::Cause;
use std::os::unix::process::CommandExt;
use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The environment variable that counts the consecutive restarts after read errors.
const REREADS: &str = "RDB_SERVER_REREADS";
/// Read errors that outlast this many further attempts to run the store are a cause for a rebuild.
pub(crate) const MAX_REREADS: u32 = 5;
/// A process that has run for this long starts that count anew.
const STEADY_AFTER: Duration = Duration::from_secs(10 * 60);

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Call it first.
pub(crate) fn begin() {
    LazyLock::force(&STARTED);
}

/// The number of recent restarts after read errors.
pub(crate) fn rereads() -> u32 {
    let count = std::env::var(REREADS).ok().filter(|_| STARTED.elapsed() < STEADY_AFTER);
    count.and_then(|it| it.parse().ok()).unwrap_or(0)
}

/// Whether `EIO` from a read has stopped the store, as in a compaction. RocksDB and Raft report that only as text.
pub(crate) fn is_read_error(why: &str) -> bool {
    why.contains("While pread") && why.contains("Input/output error")
}

/// Restarts after such an error. Returns if the process should end instead.
pub(crate) fn to_reread(why: &str, config: &Config) {
    if rereads() >= MAX_REREADS {
        to_rebuild(&Cause { error: why.to_owned(), is_fatal: false }, config);
    } else if !IS_SIGNALLED.load(Relaxed) {
        tracing::error!(error = why, "restarting to read the disk again");
        exec(rereads() + 1);
    }
}

/// Restarts to rebuild the store, or exits if the process was told to stop. Returns only if that is turned off or fails.
pub(crate) fn to_rebuild(cause: &Cause, config: &Config) {
    if !cause.save(config) {
        return;
    }
    if IS_SIGNALLED.load(Relaxed) {
        report_failure(&format!("{}; the next start rebuilds this store", cause.error));
        rdb_storage::exit_immediately(EXIT_RESTARTABLE);
    }
    tracing::error!(error = cause.error, "restarting to rebuild this store");
    exec(0);
}

fn exec(rereads: u32) -> ! {
    logging::end(None);
    let error = match invocation::again() {
        Ok(mut command) => command.env(REREADS, rereads.to_string()).exec(),
        Err(error) => error,
    };
    eprintln!("cannot restart: {error}; start the store again");
    rdb_storage::exit_immediately(EXIT_RESTARTABLE)
}
