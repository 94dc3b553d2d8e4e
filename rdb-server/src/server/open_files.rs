//! Raises the open-file limit and caps client connections to fit within it.
//!
//! The storage engine treats a failure to open a file as a fatal disk error, so clients must never
//! use up the last file descriptors.

use crate::config::Config;
use crate::frontend::http::MAX_CONNECTIONS as HTTP_CONNECTIONS;
use rdb_runtime::permits::Permits;
use rdb_storage::MAX_OPEN_FILES;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A generous allowance for logs and snapshots, and for the connections of stores that the configuration does not name.
const OTHER_FILES: u64 = 128;

/// One connection for each lane, in each direction.
const FILES_PER_STORE: u64 = 2 * rdb_raft::transport::Lane::ALL.len() as u64;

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
    let reserved = reserved_files(config);
    let fitting = connections(files, reserved, wanted);
    config.limits.max_connections = fitting;
    (fitting < wanted).then(|| {
        format!(
            "this process may open {files} files, and with limits.max_connections = {wanted} it needs {}: {fitting} client connections are allowed. Raise the limit (ulimit -Hn, LimitNOFILE), or lower limits.max_connections",
            wanted + reserved
        )
    })
}

fn reserved_files(config: &Config) -> u64 {
    let connections = (HTTP_CONNECTIONS + Permits::ADMIN) as u64;
    u64::from(MAX_OPEN_FILES) + connections + OTHER_FILES + FILES_PER_STORE * other_stores(config)
}

/// The number of other stores, as far as the configuration tells. `join` may include this one.
fn other_stores(config: &Config) -> u64 {
    let cluster = &config.cluster;
    let peers = cluster.peers.keys().filter(|id| **id != config.store.id).count();
    let expected = usize::from(cluster.bootstrap_expect.unwrap_or(0).saturating_sub(1));
    peers.max(cluster.join.len()).max(expected) as u64
}

/// The number of client connections that fit in `files`, at most `wanted`.
fn connections(files: u64, reserved: u64, wanted: u64) -> u64 {
    wanted.min(files.saturating_sub(reserved).max(MIN_CONNECTIONS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterConfig;

    #[test]
    fn connections_are_capped_by_the_file_limit() {
        assert_eq!(connections(1 << 20, 900, 1024), 1024);
        assert_eq!(connections(1000, 900, 1024), 100);
        assert_eq!(connections(1000, 900, 20), 20);
        assert_eq!(connections(64, 900, 1024), MIN_CONNECTIONS);
        assert_eq!(connections(64, 900, 1), 1);
    }

    #[test]
    fn each_other_store_reserves_its_connections() {
        let added_by = |change: fn(&mut ClusterConfig)| {
            let mut config = Config::default();
            config.store.id = 1;
            let alone = reserved_files(&config);
            change(&mut config.cluster);
            reserved_files(&config) - alone
        };
        assert_eq!(added_by(|it| it.peers.extend((1..=50).map(|id| (id, String::new())))), 49 * 10);
        assert_eq!(added_by(|it| it.peers.extend((2..=50).map(|id| (id, String::new())))), 49 * 10);
        assert_eq!(added_by(|it| it.join = vec![String::new(); 3]), 3 * 10);
        assert_eq!(
            added_by(|it| (it.join, it.bootstrap_expect) = (vec![String::new()], Some(9))),
            8 * 10
        );
    }
}
