//! The merge rules for eventual namespaces. Counters and collections have a [`MergeState`]. For plain values the highest
//! timestamp wins, including tombstones.
//!
//! That rule is commutative, associative and idempotent, so replicas that merge the same writes in
//! any order hold the same records. This is a last-writer-wins register (Shapiro et al.,
//! "Conflict-free Replicated Data Types", 2011, section 3). No other code picks a winner.
//!
//! Timestamps are unique, so a tie means the same write. If corruption produces two contents with
//! one timestamp, the larger content wins. Replicas still converge, and their digests reveal the
//! earlier mismatch.

mod format;
mod increment;
mod state;
#[cfg(test)]
mod state_tests;

pub use increment::{Increment, Number};
pub use state::{Assignment, MergeState, WriteId};

use crate::Record;
use std::cmp::Ordering;

/// The outcome of merging two records of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Winner {
    /// The stored record wins.
    Current,
    /// The incoming record wins.
    Incoming,
    /// Both are the same write.
    Same,
}

/// Picks the winner between a key's stored record and an incoming one.
pub fn winner(current: Option<&Record>, incoming: &Record) -> Winner {
    let Some(current) = current else {
        return Winner::Incoming;
    };
    match rank(current).cmp(&rank(incoming)) {
        Ordering::Less => Winner::Incoming,
        Ordering::Greater => Winner::Current,
        Ordering::Equal => Winner::Same,
    }
}

/// The total order of records. The timestamp decides, and the other fields only break ties.
fn rank(record: &Record) -> (u64, bool, u64, &[u8], u64, u64) {
    (
        record.timestamp.0,
        record.tombstone,
        record.expires_at_ms,
        &record.value,
        record.origin_sequence,
        record.epoch.0,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, Timestamp};
    use proptest::prelude::*;

    /// The record that is stored after merging `incoming`.
    fn merged(current: Option<Record>, incoming: Record) -> Option<Record> {
        match winner(current.as_ref(), &incoming) {
            Winner::Incoming => Some(incoming),
            Winner::Current | Winner::Same => current,
        }
    }

    /// Few distinct timestamps, so that ties with different contents are common.
    fn records() -> impl Strategy<Value = Record> {
        (0u64..4, any::<bool>(), 0u64..2, 0u8..3).prop_map(
            |(timestamp, tombstone, expiry, value)| Record {
                tombstone,
                timestamp: Timestamp(timestamp),
                origin_sequence: timestamp,
                epoch: Epoch(1),
                expires_at_ms: expiry,
                value: vec![value].into(),
                ..Record::default()
            },
        )
    }

    proptest! {
        #[test]
        fn merge_is_commutative(a in records(), b in records()) {
            prop_assert_eq!(merged(Some(a.clone()), b.clone()), merged(Some(b), a));
        }

        #[test]
        fn merge_is_associative(a in records(), b in records(), c in records()) {
            let left = merged(merged(Some(a.clone()), b.clone()), c.clone());
            let right = merged(Some(a), merged(Some(b), c).unwrap());
            prop_assert_eq!(left, right);
        }

        #[test]
        fn merge_is_idempotent(a in records(), b in records()) {
            let once = merged(Some(a), b.clone());
            prop_assert_eq!(merged(once.clone(), b), once);
        }

        #[test]
        fn highest_timestamp_wins_including_tombstones(a in records(), b in records()) {
            let newest = a.timestamp.max(b.timestamp);
            prop_assert_eq!(merged(Some(a), b).unwrap().timestamp, newest);
        }
    }
}
