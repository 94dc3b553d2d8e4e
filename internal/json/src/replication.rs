//! JSON types for the replication status of a namespace.

use super::{Digits, mode_name};
use rdb_proto::raft;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The replication status of a namespace.
#[derive(Debug, Serialize, ToSchema)]
pub struct Replication {
    pub regions: Vec<RegionReplication>,
}

/// The replication status of one region.
#[derive(Debug, Serialize, ToSchema)]
pub struct RegionReplication {
    region_id: Digits,
    /// 0 if no leader is known.
    leader: u32,
    quorum: bool,
    mode: &'static str,
    replicas: Vec<Replica>,
}

/// The status of one replica.
#[derive(Debug, Serialize, ToSchema)]
pub struct Replica {
    store_id: u32,
    reachable: bool,
    /// Time since the last contact; -1 if there was none since the responding stores started.
    last_contact_ms: Digits,
    lag_writes: Digits,
    lag_ms: Digits,
    /// The version vector: the last applied sequence number of each origin.
    vector: BTreeMap<u32, Digits>,
    applied_index: Digits,
    /// Hexadecimal.
    digest: String,
    epoch: Digits,
    keys: Digits,
    expired_through_ms: Digits,
    partial: bool,
    /// An estimate of the hidden elements that it has yet to remove. Unless it is 0, `partial` is true.
    unswept_rows: Digits,
    conflicts: Digits,
    conflicts_dropped: Digits,
    held: Vec<Held>,
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<Checkpoint>,
}

/// A replica's state at a time common to all replicas. Digests are comparable if `at_ms`, `vector`
/// and `applied_index` are equal.
#[derive(Debug, Serialize, ToSchema)]
pub struct Checkpoint {
    at_ms: Digits,
    vector: BTreeMap<u32, Digits>,
    applied_index: Digits,
    /// Hexadecimal.
    digest: String,
    keys: Digits,
}

impl From<raft::Checkpoint> for Checkpoint {
    fn from(it: raft::Checkpoint) -> Checkpoint {
        let parts = it.vector.into_iter();
        Checkpoint {
            at_ms: it.at_ms.into(),
            vector: parts.map(|part| (part.origin, part.sequence.into())).collect(),
            applied_index: it.applied_index.into(),
            digest: hex::encode(&it.digest),
            keys: it.keys.into(),
        }
    }
}

/// An origin whose writes are held back because their timestamps exceed the allowed clock skew.
#[derive(Debug, Serialize, ToSchema)]
pub struct Held {
    origin: u32,
    held_ms: Digits,
    ahead_ms: Digits,
}

impl From<raft::RegionStatus> for RegionReplication {
    fn from(it: raft::RegionStatus) -> RegionReplication {
        RegionReplication {
            region_id: it.region_id.into(),
            leader: it.leader,
            quorum: it.quorum,
            mode: mode_name(it.mode),
            replicas: it.replicas.into_iter().map(Replica::from).collect(),
        }
    }
}

impl From<raft::ReplicaStatus> for Replica {
    fn from(it: raft::ReplicaStatus) -> Replica {
        let vector = it.vector.into_iter();
        let held = it.held.into_iter();
        Replica {
            store_id: it.store_id,
            reachable: it.reachable,
            last_contact_ms: it.last_contact_ms.into(),
            lag_writes: it.lag_writes.into(),
            lag_ms: it.lag_ms.into(),
            vector: vector.map(|(origin, sequence)| (origin, sequence.into())).collect(),
            applied_index: it.applied_index.into(),
            digest: hex::encode(&it.digest),
            checkpoint: it.checkpoint.map(Checkpoint::from),
            epoch: it.epoch.into(),
            keys: it.keys.into(),
            expired_through_ms: it.expired_through_ms.into(),
            partial: it.partial,
            unswept_rows: it.unswept_rows.into(),
            conflicts: it.conflicts.into(),
            conflicts_dropped: it.conflicts_dropped.into(),
            held: held
                .map(|held| Held {
                    origin: held.origin,
                    held_ms: held.held_ms.into(),
                    ahead_ms: held.ahead_ms.into(),
                })
                .collect(),
        }
    }
}
