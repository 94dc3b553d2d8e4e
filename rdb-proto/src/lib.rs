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
mod databases;
mod dropped;
mod loads;
mod migration;
#[doc(hidden)]
pub mod policies;
mod quota;
mod sharding;
mod shifted;
mod slow_request;
mod txn;

#[doc(hidden)]
pub use loads::is_hidden_name;
pub use quota::EVICTION_POLICIES;
pub use shifted::Shifted;

/// The paths of the methods that are declared with `NO_SIDE_EFFECTS`. Their timeouts report no outcome.
pub const READ_METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/read_methods.rs"));

/// The encoded file descriptors of all proto files, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The version of the messages between stores, and of the log entries that they propose. Stores of different versions refuse
/// each other, so any change of either raises it. Releases up to 0.5.0 have version 1.
pub const WIRE_VERSION: u32 = 2;

/// The first backup format that can hold a namespace that is sharded by slot.
pub const SLOTS_FORMAT: u32 = 4;

/// The gRPC header that carries a cluster id. In a response it names the store's cluster. In a
/// request it names the only cluster that may serve the call, or any cluster if it is empty.
pub const CLUSTER_ID_HEADER: &str = "flaredb-cluster-id";

/// The gRPC header that marks a `Get` whose caller wants only the receipt. The store reads a key that the caller's token
/// covers, in place of the one in the request.
pub const PROBE_HEADER: &str = "flaredb-probe";

/// The gRPC header that marks a `Scan` which its caller cannot resume. The store keeps the snapshot longer for a slow reader.
pub const SINGLE_SNAPSHOT_HEADER: &str = "flaredb-single-snapshot";

/// The gRPC header that makes a store relay `SetLogLevel` to the store with this id.
pub const STORE_ID_HEADER: &str = "flaredb-store-id";
