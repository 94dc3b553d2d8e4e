//! Generated protobuf messages and gRPC services.
//!
//! [`kv`] is the key-value API, [`raft`] the namespace API and [`admin`] the operator API. [`convert`] maps messages to
//! and from domain types.

/// The generated modules, nested like their packages because generated code uses relative paths.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    reason = "generated; documented in the proto files"
)]
mod flaredb {
    pub mod kv {
        pub mod v1 {
            tonic::include_proto!("flaredb.kv.v1");
        }
    }
    pub mod raft {
        pub mod v1 {
            tonic::include_proto!("flaredb.raft.v1");
        }
    }
    pub mod archives {
        pub mod v1 {
            tonic::include_proto!("flaredb.archives.v1");
        }
    }
    pub mod migrations {
        pub mod v1 {
            tonic::include_proto!("flaredb.migrations.v1");
        }
    }
    pub mod scrub {
        pub mod v1 {
            tonic::include_proto!("flaredb.scrub.v1");
        }
    }
    pub mod slowlog {
        pub mod v1 {
            tonic::include_proto!("flaredb.slowlog.v1");
        }
    }
    pub mod diagnostics {
        pub mod v1 {
            tonic::include_proto!("flaredb.diagnostics.v1");
        }
    }
    pub mod events {
        pub mod v1 {
            tonic::include_proto!("flaredb.events.v1");
        }
    }
    pub mod collections {
        pub mod v1 {
            tonic::include_proto!("flaredb.collections.v1");
        }
    }
    pub mod placement {
        pub mod v1 {
            tonic::include_proto!("flaredb.placement.v1");
        }
    }
    pub mod auth {
        pub mod v1 {
            tonic::include_proto!("flaredb.auth.v1");
        }
    }
    pub mod archive {
        pub mod v1 {
            tonic::include_proto!("flaredb.archive.v1");
        }
    }
    pub mod backup {
        pub mod v1 {
            tonic::include_proto!("flaredb.backup.v1");
        }
    }
    pub mod admin {
        pub mod v1 {
            tonic::include_proto!("flaredb.admin.v1");
        }
    }
}

/// `flaredb.admin.v1`: the operator API.
pub use flaredb::admin::v1 as admin;
/// `flaredb.archive.v1`: continuous backup, and the contents of an archive's files.
pub use flaredb::archive::v1 as archive;
/// `flaredb.archives.v1`: the progress of continuous backups.
pub use flaredb::archives::v1 as archives;
/// `flaredb.auth.v1`: authentication and tokens.
pub use flaredb::auth::v1 as auth;
/// `flaredb.backup.v1`: backup and restore, and the contents of a backup file.
pub use flaredb::backup::v1 as backup;
/// `flaredb.collections.v1`: reading and loading collections.
pub use flaredb::collections::v1 as collections;
/// `flaredb.diagnostics.v1`: a store's history, configuration and metrics.
pub use flaredb::diagnostics::v1 as diagnostics;
/// `flaredb.events.v1`: the cluster's event log.
pub use flaredb::events::v1 as events;
/// `flaredb.kv.v1`: the key-value API for applications.
pub use flaredb::kv::v1 as kv;
/// `flaredb.migrations.v1`: the record of imports and exports.
pub use flaredb::migrations::v1 as migrations;
/// `flaredb.placement.v1`: the stores that hold each region.
pub use flaredb::placement::v1 as placement;
/// `flaredb.raft.v1`: the mode endpoints of `raft_server.proto`, and the internal messages of `peer.proto` and
/// `storage.proto`.
pub use flaredb::raft::v1 as raft;
/// `flaredb.scrub.v1`: on-demand scrubs.
pub use flaredb::scrub::v1 as scrub;
/// `flaredb.slowlog.v1`: the stores' slow requests.
pub use flaredb::slowlog::v1 as slowlog;

pub mod convert;
mod migration;
#[doc(hidden)]
pub mod policies;
mod quota;
mod sharding;

pub use quota::EVICTION_POLICIES;
mod slow_request;
mod txn;

/// The paths of the methods that are declared with `NO_SIDE_EFFECTS`. Their timeouts report no outcome.
pub const READ_METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/read_methods.rs"));

/// The encoded file descriptors of all proto files, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The wire version of messages between stores. A peer with a different major version is rejected, and so is
/// one below [`OLDEST_WIRE_MINOR`].
pub const WIRE_MAJOR: u32 = 1;
/// See [`WIRE_MAJOR`]. A minor version's features are used only once every store has registered with it, because a
/// store cannot skip a log entry.
///
/// | Minor | Adds |
/// |---|---|
/// | 0 to 6 | releases 0.1.0 and 0.2.0, whose log entries are still applied |
/// | 7 | collections, Redis commands at the leader, pub/sub, assigned store ids, and placement |
/// | 8 | merging shards, cancelling splits and removals, inherited certificates, large commits, eviction, merging sketches, and retries across a change of the default TTL |
/// | 9 | both bounds of a shard in apply, deadlines of fields that merge by themselves, long keys, declared notifications, copied conflicts, the records of migrations and archives, lease reads, bounds on staleness and on unreplicated writes, protected namespaces, commits with predecessors, passwords and users, and the LFU and random eviction policies |
/// | 10 | protection checked where a quota is applied |
pub const WIRE_MINOR: u32 = 10;
/// The oldest minor version that a peer may speak: that of release 0.3.0.
pub const OLDEST_WIRE_MINOR: u32 = 7;
/// The first minor version whose stores apply namespace deletions.
pub const WIRE_MINOR_DELETES: u32 = 1;
/// The first minor version whose stores apply `UpdateNamespaceCommand.only`.
pub const WIRE_MINOR_PARTIAL_UPDATES: u32 = 2;
/// The first minor version whose stores apply restores and record backups.
pub const WIRE_MINOR_BACKUPS: u32 = 3;
/// The first minor version whose stores apply membership changes.
pub const WIRE_MINOR_MEMBERSHIP: u32 = 4;
/// The first minor version whose stores apply tokens and quotas.
pub const WIRE_MINOR_SECURITY: u32 = 5;
/// The first minor version whose stores apply transactions.
pub const WIRE_MINOR_TRANSACTIONS: u32 = 6;
/// The first minor version whose stores apply writes of collections.
pub const WIRE_MINOR_COLLECTIONS: u32 = 7;
/// The first minor version whose stores keep zones and follow the map of regions.
pub const WIRE_MINOR_PLACEMENT: u32 = 7;
/// The first minor version whose stores can cancel a split or a removal.
pub const WIRE_MINOR_CANCELS: u32 = 8;
/// The first minor version whose stores merge empty shards.
pub const WIRE_MINOR_MERGES: u32 = 8;
/// The first minor version whose stores accept the former certificate of a rebuilt store.
pub const WIRE_MINOR_REBUILDS: u32 = 8;
/// The first minor version whose stores apply a seal during an unfinished anti-entropy sync.
pub const WIRE_MINOR_PARTIAL_SEALS: u32 = 8;
/// The first minor version whose stores apply `WriteOp.has_default_ttl`.
pub const WIRE_MINOR_DEFAULT_TTL: u32 = 8;
/// The first minor version whose stores record an announced primary, and recognize a repeated pub/sub message.
pub const WIRE_MINOR_DISCOVERY: u32 = 8;
/// The first minor version whose stores apply uploads, listings, `CLEAR` and `WriteOp.reads_more`.
pub const WIRE_MINOR_LARGE_COMMITS: u32 = 8;
/// The first minor version whose stores keep an eviction policy, and apply evictions.
pub const WIRE_MINOR_EVICTION: u32 = 8;
/// The first minor version whose stores apply `WriteOp.checks_start`, and restore the conflicts of stray keys.
pub const WIRE_MINOR_SHARD_STARTS: u32 = 9;
/// The first minor version whose stores keep `DeclaredNamespace.keyspace_events`.
pub const WIRE_MINOR_DECLARED_EVENTS: u32 = 9;
/// The first minor version whose stores apply `CollectionWrites.pin_ms`.
pub const WIRE_MINOR_PINS: u32 = 9;
/// The minor version that copies the conflicts of a leaving replica.
pub const WIRE_MINOR_COPIED_CONFLICTS: u32 = 9;
/// The first minor version whose stores merge the deadline of a field apart from its value.
pub const WIRE_MINOR_MERGED_DEADLINES: u32 = 9;
/// The first minor version whose stores read a data directory with folded keys.
pub const WIRE_MINOR_LONG_KEYS: u32 = 9;
/// The first minor version whose stores apply `WriteOp.rewrite_budget`.
pub const WIRE_MINOR_REWRITE_BUDGET: u32 = 9;
/// The first minor version whose stores record migrations.
pub const WIRE_MINOR_MIGRATIONS: u32 = 9;
/// The first minor version whose stores record the progress of archives.
pub const WIRE_MINOR_ARCHIVE_REPORTS: u32 = 9;
/// The first minor version whose stores keep `Policies.reads`, and grant leases.
pub const WIRE_MINOR_LEASES: u32 = 9;
/// The first minor version whose stores keep and enforce `Policies.max_staleness_ms` and `Policies.max_unreplicated_ms`.
pub const WIRE_MINOR_BOUNDS: u32 = 9;
/// The first minor version whose stores keep and enforce `Policies.protect`.
pub const WIRE_MINOR_PROTECTION: u32 = 9;
/// The first minor version whose stores apply `SetQuotaCommand.respects_protection`.
pub const WIRE_MINOR_PROTECTED_QUOTAS: u32 = 10;
/// The first minor version whose stores apply `CollectionWrites.predecessors`, and run linked jobs in order.
pub const WIRE_MINOR_PREDECESSORS: u32 = 9;
/// The first minor version whose stores keep `Quota.evict_order`.
pub const WIRE_MINOR_EVICTION_ORDER: u32 = 9;
/// The first minor version whose stores supply the points of an archive.
pub const WIRE_MINOR_POINTS: u32 = 9;
/// The first minor version whose stores apply `SetUsers`, and keep and enforce the passwords and rules of a token.
pub const WIRE_MINOR_USERS: u32 = 9;
/// The first minor version whose stores apply `PreferZones`.
pub const WIRE_MINOR_PREFERRED_ZONES: u32 = 9;
/// Namespaces that are sharded by slot, and the owners of their shards.
pub const WIRE_MINOR_SLOTS: u32 = 9;
/// The first backup format that can hold a namespace that is sharded by slot.
pub const SLOTS_FORMAT: u32 = 4;
/// The first minor version whose stores merge HyperLogLog sketches.
pub const WIRE_MINOR_SKETCHES: u32 = 8;

/// The minor wire version that added keyspace notifications and client-side caching.
pub const WIRE_MINOR_NOTICES: u32 = 8;

/// The minor wire version that added Redis functions.
pub const WIRE_MINOR_FUNCTIONS: u32 = 8;
/// The version that adds deadlines to the fields of a hash.
pub const WIRE_MINOR_FIELD_EXPIRY: u32 = 8;

/// The gRPC header that carries a cluster id. In a response it names the store's cluster. In a
/// request it names the only cluster that may serve the call, or any cluster if it is empty.
pub const CLUSTER_ID_HEADER: &str = "flaredb-cluster-id";

/// The gRPC header that marks a `Get` whose caller wants only the receipt. The store reads a key that the caller's token
/// covers, in place of the one in the request.
pub const PROBE_HEADER: &str = "flaredb-probe";

/// The gRPC header that marks a `Scan` which its caller cannot resume. The store keeps the snapshot longer for a slow reader.
pub const SINGLE_SNAPSHOT_HEADER: &str = "flaredb-single-snapshot";

/// The gRPC header that makes a store relay `SetLogLevel` to the store with this id. Releases up to 0.2.0 ignore it, so
/// first read the level and check the response's store id.
pub const STORE_ID_HEADER: &str = "flaredb-store-id";
