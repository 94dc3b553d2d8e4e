//! Raises the open-file limit and caps client connections to fit within it.
//!
//! The storage engine treats a failure to open a file as a fatal disk error, so clients must never
//! use up the last file descriptors.

use crate::config::Config;
use crate::frontend::http::MAX_CONNECTIONS as HTTP_CONNECTIONS;
use rdb_raft::transport::grpc::Permits;
use rdb_storage::MAX_OPEN_FILES;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What a store has open beside tables and HTTP connections, generously: logs, snapshots, connections with other stores.
const OTHER_FILES: u64 = 128;

/// A store that lets in nobody would be of no use.
const MIN_CONNECTIONS: u64 = 16;

/// Takes as many files as the system lets this process have, and lowers `max_connections` to what they are enough for.
/// Returns what to tell the operator if that was necessary.
pub fn fit(config: &mut Config) -> Option<String> {
    // It is low for programs that use select(2), which cannot do with more; a store can.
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

/// How many connections of clients there may be, of those that are wanted.
fn connections(files: u64, wanted: u64) -> u64 {
    wanted.min(files.saturating_sub(reserved_files()).max(MIN_CONNECTIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_a_store_can_spare() {
        assert_eq!(connections(1 << 20, 1024), 1024);
        assert_eq!(connections(reserved_files() + 100, 1024), 100);
        assert_eq!(connections(reserved_files() + 100, 20), 20);
        assert_eq!(connections(64, 1024), MIN_CONNECTIONS);
        assert_eq!(connections(64, 1), 1);
    }
}
