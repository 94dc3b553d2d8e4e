//! An in-memory cache of the newest Raft log entries. It does no locking or I/O.
//!
//! The leader replicates entries from here while its own disk write is in progress, and applies
//! them from here shortly after. Only a lagging follower causes disk reads.
//!
//! # Invariants
//!
//! - Cached entries are consecutive and end at the last log entry.
//! - An entry is never evicted until it is known to be on disk, even if the cache exceeds its
//!   limit.

use crate::Entry;
use std::collections::VecDeque;

/// The memory overhead of an entry, beyond its encoded size.
const ENTRY_OVERHEAD_BYTES: usize = 96;

struct CachedEntry {
    entry: Entry,
    /// The encoded size.
    size_bytes: usize,
    /// The sequence number of the write that persists the entry.
    write: u64,
}

/// The newest entries of a log.
pub(crate) struct LogTail {
    entries: VecDeque<CachedEntry>,
    size_bytes: usize,
    limit_bytes: usize,
    /// All writes through this sequence number are durable.
    synced: u64,
}

impl LogTail {
    /// Creates a cache that keeps about `limit_bytes` of durable entries.
    pub(crate) fn new(limit_bytes: usize) -> LogTail {
        LogTail { entries: VecDeque::new(), size_bytes: 0, limit_bytes, synced: 0 }
    }

    /// The index of the first cached entry.
    pub(crate) fn first(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    /// The size of the cached entries, including overhead.
    pub(crate) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Adds the next entry, which the write numbered `write` persists. Write numbers never decrease.
    pub(crate) fn push(&mut self, entry: Entry, size_bytes: usize, write: u64) {
        debug_assert!(
            self.entries
                .back()
                .is_none_or(|last| last.entry.log_id.index + 1 == entry.log_id.index)
        );
        self.size_bytes += size_bytes + ENTRY_OVERHEAD_BYTES;
        self.entries.push_back(CachedEntry { entry, size_bytes, write });
        self.shrink();
    }

    /// Records that all writes through `write` are durable.
    pub(crate) fn synced(&mut self, write: u64) {
        self.synced = self.synced.max(write);
        self.shrink();
    }

    /// Evicts durable entries down to `now_bytes`, and sets a new limit.
    pub(crate) fn limit(&mut self, now_bytes: usize, limit_bytes: usize) {
        self.limit_bytes = now_bytes;
        self.shrink();
        self.limit_bytes = limit_bytes;
        // The size does not count unused slots.
        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while self.entries.back().is_some_and(|last| last.entry.log_id.index >= index) {
            self.drop_one(VecDeque::pop_back);
        }
    }

    /// Removes the entries up to `index`, inclusive.
    pub(crate) fn purge_through(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            self.drop_one(VecDeque::pop_front);
        }
    }

    /// Returns the cached entries in `start..end`. Stops at `limit_bytes`, but the first entry may exceed it.
    pub(crate) fn read(&self, start: u64, end: u64, limit_bytes: usize) -> Vec<Entry> {
        let Some(first) = self.first() else {
            return Vec::new();
        };
        let skip = usize::try_from(start.saturating_sub(first)).unwrap_or(usize::MAX);
        let mut byte_budget = ReadBudget::new(limit_bytes);
        self.entries
            .iter()
            .skip(skip)
            .take_while(|cached| {
                cached.entry.log_id.index < end && byte_budget.take(cached.size_bytes)
            })
            .map(|cached| cached.entry.clone())
            .collect()
    }

    fn shrink(&mut self) {
        while self.size_bytes > self.limit_bytes
            && self.entries.front().is_some_and(|cached| cached.write <= self.synced)
        {
            self.drop_one(VecDeque::pop_front);
        }
    }

    fn drop_one(&mut self, pop: fn(&mut VecDeque<CachedEntry>) -> Option<CachedEntry>) {
        if let Some(cached) = pop(&mut self.entries) {
            self.size_bytes -= cached.size_bytes + ENTRY_OVERHEAD_BYTES;
        }
    }
}

/// The remaining byte budget of one read.
pub(crate) struct ReadBudget {
    left_bytes: usize,
    first: bool,
}

impl ReadBudget {
    /// A budget of `limit_bytes`. The first entry always fits, whatever its size.
    pub(crate) fn new(limit_bytes: usize) -> ReadBudget {
        ReadBudget { left_bytes: limit_bytes, first: true }
    }

    /// Charges the next entry to the budget, and returns whether it fits.
    pub(crate) fn take(&mut self, size_bytes: usize) -> bool {
        if !std::mem::take(&mut self.first) && size_bytes > self.left_bytes {
            return false;
        }
        self.left_bytes = self.left_bytes.saturating_sub(size_bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::{EntryPayload, log_id};
    use super::*;

    const SIZE: usize = 100;
    const COST: usize = SIZE + ENTRY_OVERHEAD_BYTES;

    fn tail(limit_entries: usize, entries: std::ops::Range<u64>) -> LogTail {
        let mut tail = LogTail::new(limit_entries * COST);
        for index in entries {
            // One write per entry, numbered as the entry.
            tail.push(
                Entry { log_id: log_id(1, index), payload: EntryPayload::Blank },
                SIZE,
                index,
            );
        }
        tail
    }

    fn read(tail: &LogTail, start: u64, end: u64, limit_bytes: usize) -> Vec<u64> {
        tail.read(start, end, limit_bytes).iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn unsynced_entries_are_never_evicted() {
        let mut tail = tail(2, 10..15);
        assert_eq!((tail.first(), tail.size_bytes()), (Some(10), 5 * COST));
        tail.synced(11);
        assert_eq!(tail.first(), Some(12));
        tail.synced(14);
        assert_eq!((tail.first(), tail.size_bytes()), (Some(13), 2 * COST));
        // A late completion of an older write changes nothing.
        tail.synced(12);
        assert_eq!(tail.first(), Some(13));
    }

    #[test]
    fn a_lower_limit_evicts_only_durable_entries() {
        let mut tail = tail(100, 10..15);
        tail.synced(12);
        tail.limit(0, 3 * COST);
        tail.synced(14);
        assert_eq!(read(&tail, 0, 99, 1 << 20), [13, 14]);
    }

    #[test]
    fn an_old_sync_does_not_free_entries_that_replaced_truncated_ones() {
        let mut tail = tail(0, 10..13);
        tail.truncate_from(11);
        assert_eq!(tail.size_bytes(), COST);
        tail.push(Entry { log_id: log_id(2, 11), payload: EntryPayload::Blank }, SIZE, 13);
        tail.synced(12);
        assert_eq!(tail.first(), Some(11));
        tail.synced(13);
        assert_eq!((tail.first(), tail.size_bytes()), (None, 0));
    }

    #[test]
    fn reads_stay_within_the_cache_and_the_byte_limit() {
        let tail = tail(100, 10..15);
        assert_eq!(read(&tail, 10, 15, 1 << 20), [10, 11, 12, 13, 14]);
        assert_eq!(read(&tail, 3, 12, 1 << 20), [10, 11]);
        assert_eq!(read(&tail, 13, 99, 1 << 20), [13, 14]);
        assert_eq!(read(&tail, 15, 99, 1 << 20), [] as [u64; 0]);
        assert_eq!(read(&tail, 10, 15, 2 * SIZE), [10, 11]);
        assert_eq!(read(&tail, 10, 15, 0), [10]);
    }

    #[test]
    fn purge_and_truncate_remove_both_ends() {
        let mut tail = tail(100, 10..15);
        tail.purge_through(11);
        tail.truncate_from(14);
        assert_eq!(read(&tail, 0, 99, 1 << 20), [12, 13]);
        tail.purge_through(99);
        assert_eq!((tail.first(), tail.size_bytes()), (None, 0));
    }
}
