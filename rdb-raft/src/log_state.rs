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

use crate::log_disk::{Stored, next_index};
use crate::log_retention::EntrySizes;
use crate::log_tail::LogTail;
use crate::{Entry, LogId, Vote};
use rdb_storage::StorageError;
use std::io;

pub(crate) struct LogContents {
    /// As it is on the disk.
    pub(crate) vote: Option<Vote>,
    committed: Option<LogId>,
    /// The disk does not have `committed` yet.
    commit_unwritten: bool,
    pub(crate) purged: Option<LogId>,
    /// Of the last entry; as `purged` when there is none.
    pub(crate) last: Option<LogId>,
    /// The index of the first entry, or where it will be.
    first: u64,
    tail: LogTail,
    pub(crate) sizes: EntrySizes,
    /// Number of the last write.
    writes: u64,
    /// Grows with each truncation and purge, so that a read from the disk that met one notices.
    cuts: u64,
    failed: Option<StorageError>,
    /// A leader asked for a committed entry to be removed: which one.
    contradicted: Option<LogId>,
}

/// Where the entries of a read are.
pub(crate) struct ReadPlan {
    /// Those on the disk, end exclusive. Empty, if all are in memory.
    pub(crate) on_disk: std::ops::Range<u64>,
    /// Those behind them.
    pub(crate) in_memory: Vec<Entry>,
    /// To be compared after the disk was read.
    pub(crate) cuts: u64,
}

impl LogContents {
    pub(crate) fn new(stored: Stored, cache_bytes: usize) -> LogContents {
        LogContents {
            vote: stored.vote,
            committed: stored.committed,
            commit_unwritten: false,
            purged: stored.purged,
            last: stored.last,
            first: next_index(stored.purged),
            tail: LogTail::new(cache_bytes),
            sizes: stored.sizes,
            writes: 0,
            cuts: 0,
            failed: None,
            contradicted: None,
        }
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.committed
    }

    /// Everything up to this entry is committed.
    pub(crate) fn commit(&mut self, committed: Option<LogId>) {
        self.commit_unwritten |= committed != self.committed;
        self.committed = committed;
    }

    /// What the next write has to bring along.
    pub(crate) fn take_unwritten_commit(&mut self) -> Option<LogId> {
        self.committed.filter(|_| std::mem::take(&mut self.commit_unwritten))
    }

    /// The last committed entry here, once a leader has asked for it to be removed.
    pub(crate) fn contradicted(&self) -> Option<LogId> {
        self.contradicted
    }

    /// Where those of the entries from `start` up to `end`, exclusive, are that exist.
    pub(crate) fn plan_read(&self, start: u64, end: u64, limit_bytes: usize) -> ReadPlan {
        let behind_last = next_index(self.last);
        let (start, end) = (start.max(self.first), end.min(behind_last));
        let split = self.tail.first().unwrap_or(behind_last).min(end);
        ReadPlan {
            on_disk: start..split,
            in_memory: self.tail.read(start.max(split), end, limit_bytes),
            cuts: self.cuts,
        }
    }

    /// See [`ReadPlan::cuts`].
    pub(crate) fn cuts(&self) -> u64 {
        self.cuts
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail.size_bytes()
    }

    /// Looks at what the log of a leader holds, who leads in `term`. Whether it can be: such a leader holds
    /// all that was committed in earlier terms, and terms grow along a log.
    pub(crate) fn agrees(&mut self, term: u64, ids: impl IntoIterator<Item = LogId>) -> bool {
        let voted = self.vote.map_or(0, |vote| vote.leader_id.term);
        let Some(committed) = self.committed.filter(|_| term >= voted) else {
            return true; // nothing to compare, or a leader of the past
        };
        let conflicts = |id: LogId| {
            let later = id.leader_id.term > committed.leader_id.term;
            let known = (id.index == committed.index).then_some(committed);
            id.index <= committed.index && (later || known.is_some_and(|known| known != id))
        };
        if ids.into_iter().any(conflicts) {
            self.contradicted = Some(committed);
        }
        self.contradicted.is_none()
    }

    /// Refuses once a write has failed. Answers the number of this one.
    pub(crate) fn begin_write(&mut self) -> io::Result<u64> {
        if let Some(error) = &self.failed {
            return Err(io::Error::other(error.clone()));
        }
        self.writes += 1;
        Ok(self.writes)
    }

    /// Takes entries with their sizes. Answers the number of the write that is to bring them to the
    /// disk, and the first index that is lost should it fail.
    pub(crate) fn append(&mut self, entries: Vec<(Entry, usize)>) -> io::Result<(u64, u64)> {
        let write = self.begin_write()?;
        let lost_from = next_index(self.last);
        for (entry, size_bytes) in entries {
            if self.last == self.purged {
                // Right behind what was purged, in all that Raft does; openraft's suite of tests
                // begins elsewhere.
                self.first = entry.log_id.index;
            }
            self.last = Some(entry.log_id);
            self.sizes.push(entry.log_id.index, size_bytes);
            self.tail.push(entry, size_bytes, write);
        }
        Ok((write, lost_from))
    }

    /// Removes the entries behind `last`. Answers the range of indexes to remove from the disk, end
    /// exclusive.
    ///
    /// # Errors
    /// A write has failed; or what is to be removed was committed, and may be applied and acknowledged.
    pub(crate) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<(u64, u64)> {
        self.begin_write()?;
        if let Some(committed) = self.committed
            && next_index(last) <= committed.index
        {
            self.contradicted = Some(committed);
            return Err(io::Error::other(format!(
                "cannot remove entry {}: the log is committed here up to entry {}",
                next_index(last),
                committed.index
            )));
        }
        self.cuts += 1;
        let from = next_index(last);
        let behind_last = next_index(self.last);
        self.tail.truncate_from(from);
        self.sizes.truncate_from(from);
        if behind_last > from {
            // Back to what was purged, if nothing is left.
            self.last = last.max(self.purged);
        }
        Ok((from, behind_last))
    }

    /// Removes the entries up to `through`, inclusive. Answers the first index to remove from the
    /// disk, and the first one that is lost should that fail: a snapshot may cover more than the log
    /// ever held, and what is appended behind it would leave a gap.
    pub(crate) fn purge(&mut self, through: LogId) -> io::Result<(u64, Option<u64>)> {
        self.begin_write()?;
        self.cuts += 1;
        self.tail.purge_through(through.index);
        self.sizes.purge_through(through.index);
        self.purged = Some(through);
        let first = std::mem::replace(&mut self.first, through.index + 1);
        let beyond = self.last.is_none_or(|last| last.index < through.index);
        if beyond {
            self.last = Some(through);
        }
        Ok((first, beyond.then_some(through.index + 1)))
    }

    /// The write with this number, and all before it, is on the disk.
    pub(crate) fn synced(&mut self, write: u64) {
        self.tail.synced(write);
    }

    /// A write failed. Whether it is the first that did.
    pub(crate) fn fail(&mut self, error: &StorageError) -> bool {
        let first = self.failed.is_none();
        self.failed.get_or_insert_with(|| error.clone());
        first
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }
}
