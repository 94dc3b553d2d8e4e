//! The visible state: the base engine, overlaid with the log rows that are only in the journal.
//!
//! A put of a log family goes to the overlay. A delete goes to both, so the overlay needs no tombstones. All other
//! operations go to the base.
//!
//! # Invariants
//!
//! - A batch becomes visible at one instant, when the base takes it. Its overlay changes are staged before that, and a
//!   reader that finds the batch in the base applies them itself. Readers therefore never wait for a stalled write.
//! - One thread at a time calls the methods that change anything.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    Base, Position,
    rows::{Row, Rows, only},
};
use crate::{Family, KeyRange, Op, Scan, StorageError, View, WriteBatch};

pub(super) const LOGS: [Family; 2] = [Family::RaftLog, Family::OriginLog];

/// Rows move to the base in batches of about this size.
const SPILL_BATCH_BYTES: usize = 1 << 20;

/// The index in [`LOGS`].
fn slot(family: Family) -> Option<usize> {
    LOGS.iter().position(|log| *log == family)
}

enum Change {
    Put(usize, Row),
    Remove(usize, KeyRange),
}

#[derive(Default)]
struct Overlay {
    logs: [Rows; LOGS.len()],
    /// The changes of the record that the base is writing, and its number.
    staged: Option<(u64, Vec<Change>)>,
}

impl Overlay {
    fn apply(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Put(slot, row) => self.logs[slot].put(row),
                Change::Remove(slot, range) => self.logs[slot].remove(&range),
            }
        }
    }

    fn apply_staged(&mut self) {
        if let Some((_, changes)) = self.staged.take() {
            self.apply(changes);
        }
    }
}

pub(super) struct Tables {
    pub(super) base: Arc<dyn Base>,
    overlay: Mutex<Overlay>,
}

impl Tables {
    pub(super) fn new(base: Arc<dyn Base>) -> Tables {
        Tables { base, overlay: Mutex::default() }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.overlay.lock().logs.iter().map(|rows| rows.memory_bytes).sum()
    }

    /// The number of overlay rows of each of [`LOGS`].
    pub(super) fn counts(&self) -> [usize; LOGS.len()] {
        self.overlay.lock().logs.each_ref().map(|rows| rows.count)
    }

    /// The oldest record that still has a row in the overlay.
    pub(super) fn oldest(&self) -> Option<u64> {
        let logs = self.overlay.lock().logs.clone();
        logs.iter().flat_map(Rows::iter).map(|row| row.number).min()
    }

    /// Applies record `number`, and moves the base to `position` if it is written. `number < position.applied` only in a
    /// replay. Returns `false`, with nothing applied, if the base would stall and `may_wait` is false.
    pub(super) fn apply(
        &self,
        batch: &WriteBatch,
        number: u64,
        position: Position,
        may_wait: bool,
    ) -> Result<bool, StorageError> {
        let is_base_empty = self.overlay.lock().logs.each_ref().map(|rows| rows.is_base_empty);
        let (mut ops, mut changes) = (Vec::with_capacity(batch.len()), Vec::new());
        for op in batch.ops() {
            let Some(slot) = slot(op.family()) else {
                ops.push(op);
                continue;
            };
            let range = match op {
                Op::Put { key, value, .. } => {
                    changes.push(Change::Put(slot, Row::new(key, value, number)));
                    continue;
                }
                Op::Delete { key, .. } => only(key),
                Op::DeleteRange { start, end, .. } => KeyRange::new(start.to_vec(), end.to_vec()),
            };
            changes.push(Change::Remove(slot, range));
            if !is_base_empty[slot] {
                ops.push(op);
            }
        }
        if ops.is_empty() {
            self.overlay.lock().apply(changes);
            return Ok(true);
        }
        if changes.is_empty() {
            return self.base.write_unlogged(batch, ops, position, may_wait);
        }
        self.overlay.lock().staged = Some((number, changes));
        let written = self.base.write_unlogged(batch, ops, position, may_wait);
        let mut overlay = self.overlay.lock();
        match written {
            Ok(true) => overlay.apply_staged(),
            _ => overlay.staged = None,
        }
        written
    }

    /// Moves the rows of the records up to `through` into the base, and then the base to `position` with that as `spilled`.
    pub(super) fn spill(&self, position: Position, through: u64) -> Result<(), StorageError> {
        let write = |batch: &WriteBatch, position: Position| -> Result<(), StorageError> {
            self.base.admit(batch.size_bytes(), true)?;
            self.base.write_unlogged(batch, batch.ops().collect(), position, true).map(drop)
        };
        let mut batch = WriteBatch::new();
        for (slot, family) in LOGS.into_iter().enumerate() {
            let rows = self.overlay.lock().logs[slot].clone();
            let mut due = rows.iter().filter(|row| row.number <= through).peekable();
            if due.peek().is_some() {
                self.overlay.lock().logs[slot].is_base_empty = false;
            }
            for row in due {
                batch.put(family, row.key(), row.value());
                if batch.size_bytes() >= SPILL_BATCH_BYTES {
                    write(&std::mem::take(&mut batch), position)?;
                }
            }
        }
        write(&batch, Position { spilled: through, ..position })?;
        self.overlay.lock().logs.iter_mut().for_each(|rows| rows.remove_through(through));
        Ok(())
    }

    /// The log families that have become empty in the base. This reads only, and may take long.
    pub(super) fn find_emptied(&self) -> Vec<Family> {
        let is_known = self.overlay.lock().logs.each_ref().map(|rows| rows.is_base_empty);
        let unknown = LOGS.into_iter().zip(is_known).filter(|(_, is_known)| !is_known);
        let is_empty =
            |family: &Family| self.base.scan(*family, &KeyRange::all(), true).next().is_none();
        unknown.map(|(family, _)| family).filter(is_empty).collect()
    }

    /// Records the result of [`Tables::find_emptied`]. Nothing may have been spilled since that call began.
    pub(super) fn note_emptied(&self, families: Vec<Family>) {
        for slot in families.into_iter().filter_map(slot) {
            self.overlay.lock().logs[slot].is_base_empty = true;
        }
    }

    /// Calls `freeze`, which captures the state of the base, with the overlay of the same instant.
    fn at_one_instant<T>(&self, freeze: impl Fn(&[Rows; LOGS.len()]) -> T) -> T {
        let mut overlay = self.overlay.lock();
        let frozen = freeze(&overlay.logs);
        // A position that was just written is in memory, so a failed read means that it was not.
        let is_written = |number: u64| matches!(self.base.position(), Ok(Some(position)) if position.applied >= number);
        if !overlay.staged.as_ref().is_some_and(|(number, _)| is_written(*number)) {
            return frozen;
        }
        drop(frozen);
        overlay.apply_staged();
        freeze(&overlay.logs)
    }

    pub(super) fn snapshot(&self) -> Arc<dyn View> {
        let freeze =
            |logs: &[Rows; LOGS.len()]| Snapshot { base: self.base.snapshot(), logs: logs.clone() };
        Arc::new(self.at_one_instant(freeze))
    }
}

impl View for Tables {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(slot) = slot(family) else {
            return self.base.get(family, key);
        };
        // After a miss, the base's row was current at some instant of this call, whatever is written or spilled meanwhile.
        match self.at_one_instant(|logs| (logs[slot].get(key), logs[slot].is_base_empty)) {
            (None, false) => self.base.get(family, key),
            (value, _) => Ok(value),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let base = move || self.base.scan(family, range, reverse);
        let Some(slot) = slot(family) else {
            return base();
        };
        self.at_one_instant(|logs| {
            logs[slot].scan(range, reverse, (!logs[slot].is_base_empty).then(base))
        })
    }
}

struct Snapshot {
    base: Arc<dyn View>,
    logs: [Rows; LOGS.len()],
}

impl Snapshot {
    fn overlaid<'a>(
        &self,
        family: Family,
        range: &KeyRange,
        reverse: bool,
        base: impl FnOnce() -> Scan<'a>,
    ) -> Scan<'a> {
        match slot(family).map(|slot| &self.logs[slot]) {
            Some(rows) => rows.scan(range, reverse, (!rows.is_base_empty).then(base)),
            None => base(),
        }
    }
}

impl View for Snapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match slot(family).and_then(|slot| self.logs[slot].get(key)) {
            Some(value) => Ok(Some(value)),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.overlaid(family, range, reverse, move || self.base.scan(family, range, reverse))
    }

    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let base = move || self.base.scan_uncached(family, range, reverse);
        self.overlaid(family, range, reverse, base)
    }
}
