//! The in-memory state of a region's Raft log: its bounds and newest entries, including pending
//! writes.
//!
//! This module is pure. [`super::log_store`] does the locking and I/O.
//!
//! # Invariants
//!
//! - The log holds the entries from `first` to `last`. If it is empty, `last` is the last purged
//!   entry.
//! - Every entry outside the tail is on disk.
//! - The state does not change after a failed write.
//! - Committed entries are never truncated. A leader can contradict one only if a store has lost
//!   acknowledged data, for example by restoring an old copy of its disk. openraft does not check
//!   for this, so the log stops before the loss can spread.
//! - Such a loss can also give a term two leaders, and two entries the same id. Only the leaders'
//!   votes and the entries' contents show that.

use crate::log_disk::{Stored, next_index};
use crate::log_retention::EntrySizes;
use crate::log_tail::LogTail;
use crate::{Entry, LogId, Vote};
use rdb_storage::StorageError;
use std::io;

pub(crate) struct LogContents {
    /// The persisted vote.
    pub(crate) vote: Option<Vote>,
    committed: Option<LogId>,
    /// The last value of `committed` that was written to disk.
    written_commit: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// The id of the last entry, or `purged` if the log is empty.
    pub(crate) last: Option<LogId>,
    /// The index of the first entry, or of the next one if the log is empty.
    first: u64,
    tail: LogTail,
    pub(crate) sizes: EntrySizes,
    /// The sequence number of the last write.
    writes: u64,
    /// Counts truncations and purges, so that a concurrent disk read can detect them.
    truncations: u64,
    failed: Option<StorageError>,
    /// The commit index at the time when a leader contradicted this log.
    contradicted: Option<u64>,
}

/// The split of a read between disk and memory.
pub(crate) struct ReadPlan {
    /// The indexes to read from disk. Empty if all entries are in memory.
    pub(crate) on_disk: std::ops::Range<u64>,
    /// The cached entries that follow `on_disk`.
    pub(crate) in_memory: Vec<Entry>,
    /// The count of truncations and purges. If it has changed after the disk read, the read must be retried.
    pub(crate) truncations: u64,
}

impl LogContents {
    pub(crate) fn new(stored: Stored, cache_bytes: usize) -> LogContents {
        LogContents {
            vote: stored.vote,
            committed: stored.committed,
            written_commit: stored.committed,
            purged: stored.purged,
            last: stored.last,
            first: next_index(stored.purged),
            tail: LogTail::new(cache_bytes),
            sizes: stored.sizes,
            writes: 0,
            truncations: 0,
            failed: None,
            contradicted: None,
        }
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.committed
    }

    /// Marks all entries through `committed` as committed.
    pub(crate) fn commit(&mut self, committed: Option<LogId>) {
        self.committed = committed;
    }

    /// Returns the committed log id for the next write to include, if it is at least `min_advance` past the written one.
    pub(crate) fn take_unwritten_commit(&mut self, min_advance: u64) -> Option<LogId> {
        let advance = next_index(self.committed).abs_diff(next_index(self.written_commit));
        if self.committed == self.written_commit || advance < min_advance {
            return None;
        }
        self.written_commit = self.committed;
        self.committed
    }

    /// The commit index, if a leader has contradicted this log.
    pub(crate) fn contradicted(&self) -> Option<u64> {
        self.contradicted
    }

    /// Records that a leader has another history.
    pub(crate) fn contradict(&mut self) {
        self.contradicted = Some(self.committed.map_or(0, |id| id.index));
    }

    /// Whether this replica has left the term of a leader.
    pub(crate) fn is_stale(&self, term: u64) -> bool {
        self.vote.is_some_and(|vote| vote.leader_id.term > term)
    }

    /// Whether this replica has followed or been another leader of the same term.
    pub(crate) fn has_other_leader(&self, term: u64, node: u64) -> bool {
        let leader = self.vote.filter(|vote| vote.committed).map(|vote| vote.leader_id);
        leader.is_some_and(|leader| leader.term == term && leader.voted_for != node)
    }

    /// Plans a read of the existing entries in `start..end`.
    pub(crate) fn plan_read(&self, start: u64, end: u64, limit_bytes: usize) -> ReadPlan {
        let after_last = next_index(self.last);
        let (start, end) = (start.max(self.first), end.min(after_last));
        let split = self.tail.first().unwrap_or(after_last).min(end);
        ReadPlan {
            on_disk: start..split,
            in_memory: self.tail.read(start.max(split), end, limit_bytes),
            truncations: self.truncations,
        }
    }

    /// See [`ReadPlan::truncations`].
    pub(crate) fn truncations(&self) -> u64 {
        self.truncations
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail.size_bytes()
    }

    /// See [`LogTail::limit`].
    pub(crate) fn limit_cache(&mut self, now_bytes: usize, limit_bytes: usize) {
        self.tail.limit(now_bytes, limit_bytes);
    }

    /// Whether a log id from a current leader is inconsistent with the committed log. A leader holds every entry committed
    /// in earlier terms, and terms never decrease along a log.
    pub(crate) fn conflicts_with(&self, id: LogId) -> bool {
        self.committed.is_some_and(|committed| {
            let is_later_term = id.leader_id.term > committed.leader_id.term;
            (id.index < committed.index && is_later_term)
                || (id.index == committed.index && id != committed)
        })
    }

    /// Returns the sequence number of a new write. Fails if an earlier write has failed.
    pub(crate) fn begin_write(&mut self) -> io::Result<u64> {
        if let Some(error) = &self.failed {
            return Err(io::Error::other(error.clone()));
        }
        self.writes += 1;
        Ok(self.writes)
    }

    /// Appends entries with their encoded sizes. Returns the sequence number of the write that must persist them, and
    /// the first index that is lost if it fails.
    pub(crate) fn append(&mut self, entries: Vec<(Entry, usize)>) -> io::Result<(u64, u64)> {
        let write = self.begin_write()?;
        let lost_from = next_index(self.last);
        for (entry, size_bytes) in entries {
            if self.last == self.purged {
                // In Raft this always follows the last purged entry, but openraft's test suite starts at other indexes.
                self.first = entry.log_id.index;
            }
            self.last = Some(entry.log_id);
            self.sizes.push(entry.log_id.index, size_bytes);
            self.tail.push(entry, size_bytes, write);
        }
        Ok((write, lost_from))
    }

    /// Removes the entries after `last`. Returns the half-open range of indexes to delete from disk.
    ///
    /// # Errors
    /// An earlier write failed, or a removed entry is committed and so may have been applied and acknowledged.
    pub(crate) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<(u64, u64)> {
        self.begin_write()?;
        if let Some(committed) = self.committed
            && next_index(last) <= committed.index
        {
            self.contradict();
            return Err(io::Error::other(format!(
                "cannot remove entry {}: the log is committed here up to entry {}",
                next_index(last),
                committed.index
            )));
        }
        self.truncations += 1;
        let from = next_index(last);
        let after_last = next_index(self.last);
        self.tail.truncate_from(from);
        self.sizes.truncate_from(from);
        if after_last > from {
            // If no entry remains, `last` falls back to `purged`.
            self.last = last.max(self.purged);
        }
        Ok((from, after_last))
    }

    /// Removes the entries through `through`. Returns the first index to delete from disk, and the first index that is
    /// lost if that fails.
    /// A snapshot may cover more than the log ever held, so later appends would then leave a gap.
    pub(crate) fn purge(&mut self, through: LogId) -> io::Result<(u64, Option<u64>)> {
        self.begin_write()?;
        self.truncations += 1;
        self.tail.purge_through(through.index);
        self.sizes.purge_through(through.index);
        self.purged = Some(through);
        let first = std::mem::replace(&mut self.first, through.index + 1);
        let is_past_last = self.last.is_none_or(|last| last.index < through.index);
        if is_past_last {
            self.last = Some(through);
        }
        Ok((first, is_past_last.then_some(through.index + 1)))
    }

    /// Records that this write and all earlier ones are durable.
    pub(crate) fn synced(&mut self, write: u64) {
        self.tail.synced(write);
    }

    /// Records a failed write. Returns whether it is the first.
    pub(crate) fn fail(&mut self, error: &StorageError) -> bool {
        let first = self.failed.is_none();
        self.failed.get_or_insert_with(|| error.clone());
        first
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }
}
