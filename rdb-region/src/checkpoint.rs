//! Digest checkpoints, for comparing replicas while writes continue.
//!
//! Replicas under load are rarely at the same position at the same moment. Each therefore keeps its digest as of
//! the last multiple of [`PERIOD_MS`] in HLC time, which needs no coordination (compare the fixed sequence numbers
//! in Castro and Liskov, "Practical Byzantine Fault Tolerance", section 4.3). [`crate::state`] takes checkpoints of
//! strong namespaces, and [`crate::eventual::checkpoints`] of eventual ones.
//!
//! Invariant: checkpoints exist only in memory and are used only for comparisons.

use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft;
use rdb_types::{Digest, VersionVector};

/// From one checkpoint to the next. Replicas whose lag and clocks together are further apart have none in common.
pub(crate) const PERIOD_MS: u64 = 2000;

/// The time of the last checkpoint that is due at this one (Unix, both).
pub fn due_ms(now_ms: u64) -> u64 {
    now_ms - now_ms % PERIOD_MS
}

/// What a replica held of a namespace as of some time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// Which time (Unix).
    pub at_ms: u64,
    /// Eventual: the writes that are in it. It grows while writes from before that time come in.
    pub vector: VersionVector,
    /// Strong: the last entry that is in it.
    pub applied_index: u64,
    /// Of the records that were alive.
    pub digest: Digest,
    /// How many they were.
    pub keys: u64,
}

impl Checkpoint {
    /// Whether the same writes made other data: a defect, or a damaged disk.
    pub fn contradicts(&self, other: &Checkpoint) -> bool {
        (self.at_ms, &self.vector, self.applied_index)
            == (other.at_ms, &other.vector, other.applied_index)
            && self.digest != other.digest
    }

    /// As it goes out.
    pub fn to_wire(&self) -> raft::Checkpoint {
        raft::Checkpoint {
            at_ms: self.at_ms,
            vector: vector_to_wire(&self.vector),
            applied_index: self.applied_index,
            digest: self.digest.to_bytes().to_vec().into(),
            keys: self.keys,
        }
    }

    /// Reads one of another store; `None` where it makes no sense.
    pub fn from_wire(wire: &raft::Checkpoint) -> Option<Checkpoint> {
        Some(Checkpoint {
            at_ms: wire.at_ms,
            vector: vector(&wire.vector)?,
            applied_index: wire.applied_index,
            digest: Digest::from_bytes(&wire.digest)?,
            keys: wire.keys,
        })
    }
}
