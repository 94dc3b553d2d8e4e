//! Raises the open-file limit and caps client connections to fit within it.
//!
//! The storage engine treats a failure to open a file as a fatal disk error, so clients must never
//! use up the last file descriptors.

use crate::config::Config;
use crate::frontend::http::MAX_CONNECTIONS as HTTP_CONNECTIONS;
use rdb_runtime::permits::Permits;
use rdb_storage::MAX_OPEN_FILES;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A generous allowance for files other than tables and HTTP connections: logs, snapshots and peer connections.
const OTHER_FILES: u64 = 128;

/// Client connections that are allowed however low the file limit is.
const MIN_CONNECTIONS: u64 = 16;

/// Raises the open-file limit to the hard limit, and lowers `max_connections` to fit it. Returns a warning for the
/// operator if it had to be lowered.
pub fn fit(config: &mut Config) -> Option<String> {
    // The soft limit is low for the sake of select(2), which a store does not use.
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    }?;
    let wanted = config.limits.max_connections;
    let fitting = connections(files, wanted);
    config.limits.max_connections = fitting;
    (fitting < wanted).then(|| {
        format!(
            "this process may open {files} files, and with limits.max_connections = {wanted} it needs {}: {fitting} client connections are allowed. Raise the limit (ulimit -Hn, LimitNOFILE), or lower limits.max_connections",
            wanted + reserved_files()
        )
    })
}

fn reserved_files() -> u64 {
    u64::from(MAX_OPEN_FILES) + (HTTP_CONNECTIONS + Permits::ADMIN) as u64 + OTHER_FILES
}

/// The number of client connections that fit in `files`, at most `wanted`.
fn connections(files: u64, wanted: u64) -> u64 {
    wanted.min(files.saturating_sub(reserved_files()).max(MIN_CONNECTIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_capped_by_the_file_limit() {
        assert_eq!(connections(1 << 20, 1024), 1024);
        assert_eq!(connections(reserved_files() + 100, 1024), 100);
        assert_eq!(connections(reserved_files() + 100, 20), 20);
        assert_eq!(connections(64, 1024), MIN_CONNECTIONS);
        assert_eq!(connections(64, 1), 1);
    }
}
