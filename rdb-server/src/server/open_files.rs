//! How many files this process may have open, and how many connections of clients leave a store its own.
//!
//! Owns the raising of the limit, and the sum. A storage engine that is refused a file takes that for a broken disk, and
//! the process ends: so clients never get the last ones.

use crate::config::Config;
use crate::frontend::http::CONNECTIONS as HTTP_CONNECTIONS;
use rdb_storage::MAX_OPEN_FILES;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What a store has open beside tables and HTTP connections, generously: logs, snapshots, connections with other stores.
const OTHERS: u64 = 128;

/// A store that lets in nobody would be of no use.
const FEWEST: u64 = 16;

/// Takes as many files as the system lets this process have, and lowers `max_connections` to what they are enough for.
/// Returns what to tell the operator if that was necessary.
pub fn fit(config: &mut Config) -> Option<String> {
    // It is low for programs that use select(2), which cannot do with more; a store can.
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    }?;
    let wanted = config.limits.max_connections;
    let fitting = connections(files, wanted);
    config.limits.max_connections = fitting;
    (fitting < wanted).then(|| {
        format!(
            "this process may open {files} files, and with limits.max_connections = {wanted} it needs {}: {fitting} connections of clients are let in. Raise the limit (ulimit -Hn, LimitNOFILE), or lower limits.max_connections",
            wanted + own()
        )
    })
}

fn own() -> u64 {
    u64::from(MAX_OPEN_FILES) + HTTP_CONNECTIONS as u64 + OTHERS
}

/// How many connections of clients there may be, of those that are wanted.
fn connections(files: u64, wanted: u64) -> u64 {
    wanted.min(files.saturating_sub(own()).max(FEWEST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_a_store_can_spare() {
        assert_eq!(connections(1 << 20, 1024), 1024);
        assert_eq!(connections(own() + 100, 1024), 100);
        assert_eq!(connections(own() + 100, 20), 20);
        assert_eq!(connections(64, 1024), FEWEST);
        assert_eq!(connections(64, 1), 1);
    }
}
