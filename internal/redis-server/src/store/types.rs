//! The plain data that a store returns.

use rdb_types::Atomics;
use std::time::Duration;

/// The configuration that the Redis server reads.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// `consistency.request_timeout`, within its upper bound.
    pub request_timeout: Duration,
    /// `resp.script_timeout`.
    pub script_timeout: Duration,
    /// `slowlog.threshold`. Zero turns the slow log off.
    pub slow_threshold: Duration,
    /// `limits.max_key`.
    pub max_key_bytes: u64,
    /// `limits.max_value`.
    pub max_value_bytes: u64,
    /// `limits.max_request`.
    pub max_request_bytes: u64,
    /// `limits.max_inflight`.
    pub max_inflight: usize,
    /// `slowlog.max_len`.
    pub slow_requests: u64,
    /// `resp.latency_threshold`. Zero records nothing.
    pub latency_threshold: Duration,
    /// Whether the data is on disk.
    pub is_durable: bool,
    /// `resp.sentinel_anonymous`.
    pub is_sentinel_anonymous: bool,
    /// `resp.plaintext`.
    pub allows_plaintext: bool,
    /// `resp.protected_mode`, unless the store is insecure.
    pub is_protected: bool,
    /// `resp.stale_reads`.
    pub allows_stale_reads: bool,
    /// `resp.timeout`. Zero means none.
    pub idle_timeout: Duration,
}

/// The RDB files that this store has saved.
#[derive(Clone, Copy, Debug, Default)]
pub struct Saves {
    /// The number that succeeded since the store started.
    pub count: u64,
    /// When the last of them ended, or else when the file was written or the store started, in Unix seconds.
    pub last_at: u64,
    /// How long the last attempt took, and whether it failed.
    pub last_attempt: Option<(Duration, bool)>,
    /// Set during a save.
    pub running_since: Option<tokio::time::Instant>,
    /// Whether the store is still loading the file that it found.
    pub is_loading: bool,
    /// Whether another save follows the running one.
    pub is_scheduled: bool,
    /// The number of writes since the last one, if the store can count them.
    pub unsaved: Option<u64>,
}

/// An RDB file for `SYNC`.
pub struct Download {
    /// It has no name, and is at its start.
    pub file: std::fs::File,
    /// Keep it until the connection ends.
    pub on_end: Option<tokio_util::sync::DropGuard>,
}

/// The forms of `SAVE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Save {
    /// The caller waits for the file.
    Now,
    /// The caller waits until the point in time has been taken.
    InBackground,
    /// Like `InBackground`, but it follows a running save instead of failing.
    Scheduled,
    /// Like `Now`, but as the rules of `save` would: it spares a file that is not the store's own.
    BeforeExit,
}

/// A change of the users.
pub enum UserChange {
    /// Applies the rules of `ACL SETUSER`.
    Set {
        /// The user, which need not exist.
        name: String,
        /// The rules, in order.
        rules: Vec<bytes::Bytes>,
    },
    /// Sets the password of `default`. An empty one removes it.
    Requirepass(bytes::Bytes),
    /// Deletes those of these users that exist.
    Delete(std::collections::BTreeSet<String>),
    /// Replaces the users with those of the store's ACL file.
    Load,
    /// Writes them to that file, if there is one.
    Save,
}

/// A namespace or a shard.
#[derive(Clone, Copy, Debug)]
pub struct Namespace {
    /// Never 0.
    pub id: u32,
    /// The same for those that share a region.
    pub region: u64,
    /// Applies while it is eventual.
    pub atomics: Atomics,
    /// Set if it is sharded.
    pub sharding: Option<rdb_types::Sharding>,
    /// Its limits.
    pub quota: rdb_proto::raft::Quota,
    /// Its keyspace notifications.
    pub keyspace_events: rdb_types::keyspace::Classes,
}

/// The stores that have synced a client's writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Whether the store that serves the client has.
    pub is_local: bool,
    /// The number of other stores.
    pub others: u64,
    /// Whether a write has been quarantined or lost, so that no store ever will.
    pub is_lost: bool,
}
