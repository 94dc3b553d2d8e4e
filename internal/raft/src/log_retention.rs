//! Bounds a Raft log in bytes, and keeps it short while no replica needs it. No I/O.
//!
//! openraft counts only entries, and purges only as new ones arrive.
//!
//! Invariant: only applied entries are purged. Below the size limit, nothing is purged while a
//! replica is unreachable or is known to lack the entries.

use std::collections::VecDeque;

/// The size limit is the region's size, within these bounds: a longer log would cost more to send
/// than a snapshot.
const LIMIT_BYTES: (u64, u64) = (128 << 20, 1 << 30);
/// A snapshot transfer may hold this many limits, plus the region's size.
const TRANSFER_LIMITS: u64 = 4;
/// Entries stay for this many ticks. That is longer than it takes to notice an unreachable store.
const KEPT_TICKS: usize = 4;
/// Smaller purges are not worth a range delete.
const MIN_PURGE_BYTES: u64 = 1 << 20;
/// With more entries than this in [`KEPT_TICKS`], openraft's own policy purges often enough.
const BUSY_ENTRIES: u64 = 1000;

/// The replica state that the retention policy uses.
#[derive(Clone, Copy, Debug)]
pub struct RetentionInputs {
    /// The last entry that is applied and in the log.
    pub applied: u64,
    /// The last entry that no replica is known to lack. `None` while one is unreachable.
    pub replicated: Option<u64>,
    /// The size of the region's data.
    pub region_bytes: u64,
}

/// A purge that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purge {
    /// The last entry to remove.
    pub through: u64,
    /// Whether to purge even if a snapshot transfer needs the entries.
    pub overrides_transfers: bool,
}

/// The retention policy of one log. See [`RaftLogStore::purge_due`](crate::RaftLogStore::purge_due).
#[derive(Debug, Default)]
pub struct LogRetention {
    /// The applied index at the last ticks, oldest first.
    applied: VecDeque<u64>,
}

impl LogRetention {
    /// `share_bytes` is the log's share of the store's budget.
    pub(crate) fn tick(
        &mut self,
        sizes: &EntrySizes,
        inputs: &RetentionInputs,
        share_bytes: u64,
    ) -> Option<Purge> {
        self.applied.push_back(inputs.applied);
        let is_full = self.applied.len() > KEPT_TICKS;
        let aged = is_full.then(|| self.applied.pop_front()).flatten();
        let unneeded = aged.filter(|aged| {
            inputs.replicated >= Some(*aged)
                && inputs.applied.saturating_sub(*aged) <= BUSY_ENTRIES
                && sizes.bytes_through(*aged) >= MIN_PURGE_BYTES
        });
        let total_bytes = sizes.bytes_through(u64::MAX);
        let limit_bytes = inputs.region_bytes.clamp(LIMIT_BYTES.0, LIMIT_BYTES.1);
        let limit_bytes = limit_bytes.min(share_bytes.max(2 * MIN_PURGE_BYTES));
        let excess = match total_bytes > limit_bytes {
            true => sizes.index_reaching(total_bytes - limit_bytes / 2),
            false => None,
        };
        Some(Purge {
            through: unneeded.max(excess)?.min(inputs.applied),
            overrides_transfers: total_bytes > TRANSFER_LIMITS * limit_bytes + inputs.region_bytes,
        })
    }
}

/// The encoded sizes of a log's entries.
#[derive(Debug, Default)]
pub(crate) struct EntrySizes {
    /// Each entry's index, and the bytes of all entries through it, including purged ones.
    ends: VecDeque<(u64, u64)>,
    purged_bytes: u64,
}

impl EntrySizes {
    pub(crate) fn push(&mut self, index: u64, bytes: usize) {
        let start = self.ends.back().map_or(self.purged_bytes, |(_, end)| *end);
        self.ends.push_back((index, start + bytes as u64));
    }

    pub(crate) fn truncate_from(&mut self, index: u64) {
        let new_len = self.ends.partition_point(|(at, _)| *at < index);
        self.ends.truncate(new_len);
    }

    pub(crate) fn purge_through(&mut self, index: u64) {
        self.purged_bytes += self.bytes_through(index);
        let purged = self.ends.partition_point(|(at, _)| *at <= index);
        self.ends.drain(..purged);
    }

    pub(crate) fn bytes_through(&self, index: u64) -> u64 {
        let count = self.ends.partition_point(|(at, _)| *at <= index);
        let last = count.checked_sub(1);
        last.map_or(0, |last| self.ends[last].1 - self.purged_bytes)
    }

    /// The first entry through which the log holds at least `bytes`.
    fn index_reaching(&self, bytes: u64) -> Option<u64> {
        let wanted = self.purged_bytes + bytes;
        let position = self.ends.partition_point(|(_, end)| *end < wanted);
        self.ends.get(position).map(|(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Entries 1 to `count`, of `bytes` each.
    fn log(count: u64, bytes: u64) -> EntrySizes {
        let mut sizes = EntrySizes::default();
        (1..=count).for_each(|index| sizes.push(index, bytes as usize));
        sizes
    }

    /// The purge index at each of five ticks without writes.
    fn ticks(sizes: &EntrySizes, applied: u64, replicated: Option<u64>) -> [Option<u64>; 5] {
        let mut retention = LogRetention::default();
        let inputs = RetentionInputs { applied, replicated, region_bytes: 0 };
        [(); 5].map(|()| Some(retention.tick(sizes, &inputs, u64::MAX)?.through))
    }

    #[test]
    fn entries_that_all_replicas_have_are_purged_after_a_few_ticks() {
        let purged = ticks(&log(10, MIB), 9, Some(10));
        assert_eq!(purged, [None, None, None, None, Some(9)]);
        assert_eq!(ticks(&log(10, 1000), 10, Some(10)), [None; 5]);
    }

    #[test]
    fn the_log_is_kept_for_a_lagging_or_unreachable_replica_up_to_the_limit() {
        for replicated in [None, Some(3)] {
            assert_eq!(ticks(&log(128, MIB), 128, replicated), [None; 5]);
            assert_eq!(ticks(&log(129, MIB), 129, replicated), [Some(65); 5]);
            assert_eq!(ticks(&log(129, MIB), 20, replicated), [Some(20); 5]);
        }
    }

    #[test]
    fn the_limit_follows_the_region_and_finally_overrides_transfers() {
        let purge = |log_mib, region_mib: u64| {
            let inputs = RetentionInputs {
                applied: log_mib,
                replicated: None,
                region_bytes: region_mib * MIB,
            };
            let purge = LogRetention::default().tick(&log(log_mib, MIB), &inputs, u64::MAX)?;
            Some((log_mib - purge.through, purge.overrides_transfers))
        };
        assert_eq!(purge(500, 500), None);
        assert_eq!(purge(501, 500), Some((250, false)));
        assert_eq!(purge(1025, 9000), Some((512, false)));
        assert_eq!(purge(513, 0), Some((64, true)));
    }

    #[test]
    fn the_stores_budget_lowers_the_limit() {
        let inputs = RetentionInputs { applied: 100, replicated: None, region_bytes: 0 };
        let through = |share_mib: u64| {
            Some(LogRetention::default().tick(&log(100, MIB), &inputs, share_mib * MIB)?.through)
        };
        assert_eq!([100, 40, 0].map(through), [None, Some(80), Some(99)]);
    }

    #[test]
    fn sizes_follow_truncations_and_purges() {
        let mut sizes = log(10, 100);
        sizes.purge_through(3);
        sizes.truncate_from(9);
        sizes.push(9, 7);
        let bytes = [3, 4, u64::MAX].map(|index| sizes.bytes_through(index));
        assert_eq!(bytes, [0, 100, 507]);
        assert_eq!(sizes.index_reaching(101), Some(5));
        // A snapshot covers more than the log holds.
        sizes.purge_through(50);
        sizes.push(51, 9);
        assert_eq!(sizes.bytes_through(u64::MAX), 9);
    }
}
