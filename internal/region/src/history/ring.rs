//! Ring buffer of the recent changes of one namespace in a region.
//!
//! Its sequence numbers are local to the running store.
//!
//! # Invariants
//!
//! - Retained changes are contiguous up to the newest. [`Evicted`] covers all others.
//! - A cursor never silently passes a mode switch or a snapshot install.
//! - A cursor never stops within a revision.
//! - A cursor never passes a batch that is held for its sync.

use super::position::{Evicted, Position};
use crate::change::{At, Change, EventualProgress, Period};
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_types::Epoch;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

/// The number of changes scanned per read. The history's lock is held meanwhile.
const SCAN_LIMIT: usize = 4096;
/// The size at which a read's batch is full.
const READ_BATCH_BYTES: usize = 64 << 10;

/// The keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A single key.
    One(Bytes),
    /// All keys with this prefix, which may be empty.
    Prefix(Bytes),
}

impl Keys {
    fn has(&self, key: &[u8]) -> bool {
        match self {
            Keys::One(one) => key == one,
            Keys::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// Why a watch ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The namespace switched modes. All earlier changes were delivered.
    ModeSwitched {
        /// The new period.
        time: Period,
        /// The new epoch.
        epoch: Epoch,
    },
    /// A snapshot replaced the region, so the intervening changes are unknown here.
    Replaced,
    /// The reader was too slow, and its next change has been evicted.
    Overrun,
    /// The namespace was deleted.
    Deleted,
}

/// A watch's position in a ring.
#[derive(Clone, Debug)]
pub struct Cursor {
    /// The number of the next change to scan.
    next: u64,
    /// Changes before this number predate the watch, and `from` determines which of them are delivered.
    began: u64,
    /// The ring's count of period changes, as this watch last saw it.
    period_changes: u64,
    /// The ring's count of replacements when the watch began.
    replacements: u64,
    from: Position,
    /// In an eventual period, changes to skip because the client has received a newer one for the same key.
    superseded: BTreeSet<u64>,
    /// The position up to which changes were delivered.
    pub position: Position,
}

/// The result of one read from a ring.
#[derive(Clone, Debug, Default)]
pub struct ChangeBatch {
    /// The changes to deliver, in order.
    pub changes: Vec<Change>,
    /// Whether more changes may be ready.
    pub more: bool,
}

/// A namespace's recent changes.
#[derive(Debug)]
pub struct Ring {
    changes: VecDeque<Change>,
    /// The number of the oldest retained change.
    first: u64,
    bytes: usize,
    evicted: Option<Evicted>,
    time: Period,
    epoch: Epoch,
    /// The region's revision when the current period began on this replica.
    since_revision: u64,
    /// In an eventual period, this replica's progress.
    local: EventualProgress,
    /// The number of times that a new period began.
    period_changes: u64,
    /// The number of times that the data was replaced.
    replacements: u64,
    /// The number of the first change of the current period.
    period_start: u64,
    /// Whether the current period is eventual and directly followed another eventual one.
    reopened: bool,
    /// The batches that await their sync, oldest first: the id of each, and the number of its first change.
    held: VecDeque<(u64, u64)>,
}

/// The head of the region's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The index of the next entry to apply.
    pub next_index: u64,
    /// The region's current revision.
    pub revision: u64,
}

impl Ring {
    /// Creates an empty ring. `evicted` covers any earlier changes.
    pub fn new(
        time: Period,
        epoch: Epoch,
        local: EventualProgress,
        evicted: Option<Evicted>,
    ) -> Ring {
        Ring {
            changes: VecDeque::new(),
            first: 0,
            bytes: 0,
            since_revision: evicted.as_ref().map_or(0, |evicted| evicted.revision),
            evicted,
            time,
            epoch,
            local,
            period_changes: 0,
            replacements: 0,
            period_start: 0,
            reopened: false,
            held: VecDeque::new(),
        }
    }

    /// The size of the retained changes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of retained changes.
    pub fn count(&self) -> usize {
        self.changes.len()
    }

    /// The changes that are not retained, if any.
    pub fn evicted(&self) -> Option<&Evicted> {
        self.evicted.as_ref()
    }

    /// The namespace's current period.
    pub fn time(&self) -> Period {
        self.time
    }

    fn end(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    /// Updates the namespace's period and epoch. A new period starts at `revision` and, if eventual, with the progress
    /// `local`.
    pub(crate) fn set_period(
        &mut self,
        time: Period,
        epoch: Epoch,
        revision: u64,
        local: impl FnOnce() -> EventualProgress,
    ) {
        self.epoch = epoch;
        if self.time != time {
            self.reopened = self.time.eventual && time.eventual;
            self.time = time;
            self.since_revision = revision;
            self.local = local();
            self.period_changes += 1;
            self.period_start = self.end();
        }
    }

    /// Evicts everything and ends all watches, because the data was replaced and the changes are unknown.
    pub fn replace(
        &mut self,
        time: Period,
        epoch: Epoch,
        local: EventualProgress,
        evicted: Evicted,
    ) {
        self.first = self.end();
        self.changes.clear();
        self.bytes = 0;
        self.replacements += 1;
        self.set_period(time, epoch, evicted.revision, EventualProgress::default);
        self.since_revision = evicted.revision;
        self.evicted = Some(evicted);
        self.local = local;
    }

    /// Hides the changes that are pushed from now on, until `batch` is released.
    pub(crate) fn hold(&mut self, batch: u64) {
        self.held.push_back((batch, self.end()));
    }

    /// Ends the hold of `batch`.
    pub(crate) fn release(&mut self, batch: u64) {
        self.held.retain(|(held, _)| *held != batch);
    }

    pub(crate) fn release_all(&mut self) {
        self.held.clear();
    }

    /// Appends a change.
    pub fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.changes.push_back(change);
    }

    /// Ends an eventual batch. `local` is the replica's progress after it.
    pub fn mark(&mut self, local: EventualProgress, epoch: Epoch, pushed: bool) {
        self.epoch = self.epoch.max(epoch);
        if let Some(last) = self.changes.back_mut().filter(|_| pushed) {
            last.mark = Some(Arc::new(local.clone()));
        }
        self.local = local;
    }

    /// Evicts the oldest change. Returns `false` if the ring is empty.
    pub fn evict_oldest(&mut self) -> bool {
        let Some(change) = self.changes.pop_front() else {
            return false;
        };
        self.first += 1;
        self.bytes -= change.bytes();
        match &mut self.evicted {
            Some(evicted) => evicted.add(&change),
            none => {
                let mut evicted = Evicted {
                    time: change.time(),
                    next: (0, 0),
                    revision: 0,
                    local: EventualProgress::default(),
                };
                evicted.add(&change);
                *none = Some(evicted);
            }
        }
        true
    }

    /// Starts a watch at the next change.
    pub(crate) fn watch_from_now(&self, head: Head) -> Cursor {
        let mut position = Position::after(self.time, self.epoch, head.revision);
        self.reach_end(&mut position, head);
        self.cursor(position, self.end())
    }

    /// The position just after a revision. If that is from an earlier strong period, the whole intervening eventual
    /// period follows it. `None` if later changes have been evicted.
    pub fn position_after(&self, revision: u64) -> Option<Position> {
        let evicted = self.evicted.as_ref().map_or(0, |evicted| evicted.revision);
        if evicted > revision {
            return None;
        }
        let (time, epoch) = if revision >= self.since_revision {
            (self.time, self.epoch)
        } else {
            // Use the period of the last change that the revision covers, or else of the oldest change.
            let is_covered =
                |change: &&Change| !change.time().eventual && change.revision <= revision;
            let last = self.changes.iter().rev().find(is_covered);
            let known = last.or(self.changes.front());
            known.map_or((self.time, self.epoch), |change| (change.time(), change.epoch))
        };
        Some(Position::after(time, epoch, revision))
    }

    /// Starts a watch after a position. `None` if later changes have been evicted.
    pub(crate) fn watch_from(&self, position: Position) -> Option<Cursor> {
        if self.evicted.as_ref().is_some_and(|evicted| !position.is_held(evicted)) {
            return None;
        }
        let mut cursor = self.cursor(position, self.first);
        if self.time.eventual && cursor.position.time == self.time {
            // Writes that the client has seen but this replica lacks may have to be delivered again, because older ones
            // can be delivered here first.
            let (position, local) = (&mut cursor.position, &self.local);
            position.vector = position.vector.meet(&local.vector);
            let delivered = position.expired_through_ms;
            position.expired_through_ms =
                delivered.map(|delivered| delivered.min(local.expired_through_ms));
        }
        // Find the keys for which the client has already received a newer write.
        let mut delivered: HashSet<&[u8]> = HashSet::new();
        for (at, change) in self.changes.iter().enumerate().rev() {
            if !cursor.from.time.eventual || change.time() != cursor.from.time {
                continue;
            }
            let number = self.first + at as u64;
            if cursor.from.wants(change) {
                if delivered.contains(change.pair.key()) {
                    cursor.superseded.insert(number);
                }
            } else if matches!(change.at, At::Eventual { dot: Some(_), expired_ms: 0 })
                && !change.is_transient()
            {
                delivered.insert(change.pair.key());
            }
        }
        Some(cursor)
    }

    fn cursor(&self, position: Position, next: u64) -> Cursor {
        Cursor {
            next,
            began: self.end(),
            period_changes: self.period_changes,
            replacements: self.replacements,
            from: position.clone(),
            superseded: BTreeSet::new(),
            position,
        }
    }

    fn reach_end(&self, position: &mut Position, head: Head) {
        if self.time.eventual {
            position.reach(self.time, self.epoch, &self.local);
        } else {
            position.reach_index(self.time, self.epoch, head.next_index, head.revision);
        }
    }

    /// Reads a watch's next changes.
    ///
    /// # Errors
    /// The watch has ended.
    pub fn read_changes(
        &self,
        cursor: &mut Cursor,
        keys: &Keys,
        head: Head,
    ) -> Result<ChangeBatch, Ended> {
        if cursor.replacements != self.replacements {
            return Err(Ended::Replaced);
        }
        if cursor.next < self.first {
            return Err(Ended::Overrun);
        }
        let period_changed = cursor.period_changes != self.period_changes;
        let end = if period_changed { self.period_start } else { self.end() };
        let held = self.held.front().map(|(_, first)| *first);
        let end = held.map_or(end, |first| end.min(first));
        let skipped = usize::try_from(cursor.next - self.first).unwrap_or(usize::MAX);
        let mut batch = ChangeBatch::default();
        let mut bytes = 0;
        let mut previous = None;
        for (scanned, change) in self.changes.iter().skip(skipped).enumerate() {
            let is_full = scanned >= SCAN_LIMIT || bytes >= threshold(READ_BATCH_BYTES);
            let is_same_txn = previous.is_some_and(|previous| change.shares_txn(previous));
            if cursor.next >= end || (is_full && !is_same_txn) {
                break;
            }
            previous = Some(change);
            let number = cursor.next;
            cursor.next += 1;
            // In an eventual period, deliver every change applied since the watch began, even if the client saw it on a
            // store that was ahead. This store may have delivered an older value since.
            let is_new_eventual_change = number >= cursor.began && change.time().eventual;
            if !is_new_eventual_change
                && (!cursor.from.wants(change) || cursor.superseded.contains(&number))
            {
                continue;
            }
            if keys.has(change.pair.key()) {
                bytes += change.bytes();
                batch.changes.push(change.clone());
            }
            cursor.position.pass(change);
        }
        if cursor.next < end {
            batch.more = true;
            return Ok(batch);
        }
        if held.is_some() {
            return Ok(batch);
        }
        if !period_changed {
            self.reach_end(&mut cursor.position, head);
        } else if cursor.period_changes + 1 == self.period_changes && self.reopened {
            // A new eventual period began because a store left. The mode is the same, so the watch continues.
            cursor.period_changes = self.period_changes;
            batch.more = true;
        } else if batch.changes.is_empty() {
            return Err(Ended::ModeSwitched { time: self.time, epoch: self.epoch });
        } else {
            batch.more = true;
        }
        Ok(batch)
    }

    /// The oldest position from which a watch can resume on this replica.
    pub fn oldest(&self, head: Head) -> Position {
        match &self.evicted {
            None => {
                Position { vector: Default::default(), ..Position::after(self.time, self.epoch, 0) }
            }
            Some(evicted) if evicted.time.eventual => Position {
                vector: evicted.local.vector.clone(),
                expired_through_ms: Some(evicted.local.expired_through_ms),
                ..Position::after(evicted.time, self.epoch, 0)
            },
            Some(evicted) => Position {
                log: super::position::LogPosition::Next(evicted.next.0, evicted.next.1),
                ..Position::after(evicted.time, self.epoch, evicted.revision.min(head.revision))
            },
        }
    }
}
