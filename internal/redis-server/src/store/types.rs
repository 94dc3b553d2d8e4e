//! The plain data that a store returns.

use rdb_types::Atomics;
use std::collections::BTreeMap;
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
    /// `limits.max_connections`.
    pub max_connections: u64,
    /// Whether the data is on disk.
    pub is_durable: bool,
    /// `resp.sentinel_anonymous`.
    pub is_sentinel_anonymous: bool,
    /// Whether small commands are applied in steps too. For the simulator.
    pub divides_eagerly: bool,
}

/// The configuration of database numbers.
#[derive(Clone, Debug)]
pub struct Databases {
    /// `resp.databases`.
    pub mapped: BTreeMap<u32, String>,
    /// Whether databases 1 to 15 exist without being mapped. `None` until the store has the cluster's metadata.
    pub has_numbered: Option<bool>,
}

/// A namespace or a shard.
#[derive(Clone, Copy, Debug)]
pub struct Namespace {
    /// Never 0.
    pub id: u32,
    /// Applies while it is eventual.
    pub atomics: Atomics,
    /// Whether it is divided by key.
    pub is_sharded: bool,
    /// Its limits.
    pub quota: rdb_proto::raft::Quota,
    /// Its keyspace notifications.
    pub keyspace_events: rdb_types::keyspace::Classes,
}

/// What a cluster can do with jobs. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Support {
    /// Some store is too old for collections, so each job runs by itself.
    LocalJobs,
    /// A leader queues blocked clients, but a namespace may span several regions.
    Waiters,
    /// Jobs commit in batches, in both modes.
    Batches,
    /// Every store delivers a pub/sub message with an id only once.
    MessageIds,
    /// A commit can stop the time of the fields that it has read.
    Pins,
    /// A commit can depend on earlier ones, and a job on the job before it.
    Predecessors,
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
