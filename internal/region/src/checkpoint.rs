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

/// The interval between checkpoints. Replicas whose lag plus clock skew exceeds it share no checkpoint.
pub(crate) const PERIOD_MS: u64 = 2000;

/// The time of the latest checkpoint at or before `now_ms`. Both are Unix times.
pub fn due_ms(now_ms: u64) -> u64 {
    now_ms - now_ms % PERIOD_MS
}

/// A summary of a replica's data in a namespace at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The checkpoint's Unix time.
    pub at_ms: u64,
    /// Eventual mode: the writes included. It grows as writes from before `at_ms` arrive.
    pub vector: VersionVector,
    /// Strong mode: the last entry included.
    pub applied_index: u64,
    /// The digest of the live records.
    pub digest: Digest,
    /// The number of live records.
    pub keys: u64,
}

impl Checkpoint {
    /// Whether the same writes produced different data, which indicates a bug or disk corruption.
    pub fn contradicts(&self, other: &Checkpoint) -> bool {
        (self.at_ms, &self.vector, self.applied_index)
            == (other.at_ms, &other.vector, other.applied_index)
            && self.digest != other.digest
    }

    /// Encodes the checkpoint.
    pub fn to_wire(&self) -> raft::Checkpoint {
        raft::Checkpoint {
            at_ms: self.at_ms,
            vector: vector_to_wire(&self.vector),
            applied_index: self.applied_index,
            digest: self.digest.to_bytes().to_vec().into(),
            keys: self.keys,
        }
    }

    /// Decodes another store's checkpoint. `None` if it is invalid.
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
