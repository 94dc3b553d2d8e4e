//! Estimates the garbage in a column family and decides when to flush or compact it. No I/O.
//!
//! RocksDB compacts only as new data arrives. Without further writes, deleted and overwritten rows
//! keep their disk space, and every scan steps over their tombstones.
//!
//! Invariant: the cost of a compaction is proportional to what it saves. It removes a fixed share
//! of a family, or scans have already spent as much on its tombstones.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::long_keys::HEAD_BYTES;
use crate::{KeyRange, Op};

/// Less garbage than this is not worth a compaction.
const MIN_GARBAGE_BYTES: u64 = 256 << 10;
/// A family is compacted once one part in this many is garbage.
const GARBAGE_DIVISOR: u64 = 5;
/// A family that receives this much between two passes is left to RocksDB's own compactions.
const BUSY_BYTES: u64 = 1 << 20;
/// A busy family stays so for this many more passes, so that a short pause in the load starts no compaction.
const COOL_DOWN_PASSES: u32 = 4;
/// The least that a deleted row and its tombstone are assumed to occupy.
const MIN_ROW_BYTES: u64 = 64;
/// Skipping a tombstone takes about as long as compacting this many bytes.
const SKIP_COST_BYTES: u64 = 32;
/// Deleted ranges that are remembered. Each further one counts as [`MIN_GARBAGE_BYTES`].
const MAX_RANGES: usize = 1024;
/// Assumed for a family that opens with tombstones, because their effect is unknown.
const INHERITED_GARBAGE_BYTES: u64 = 256 << 20;

/// An SST file.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) first: Bytes,
    pub(super) last: Bytes,
    pub(super) bytes: u64,
    /// Includes tombstones. 0 until RocksDB has loaded the file's statistics.
    pub(super) entries: u64,
    pub(super) tombstones: u64,
}

impl Table {
    fn overlaps(&self, range: &KeyRange) -> bool {
        self.last >= range.start && range.end.as_ref().is_none_or(|end| self.first <= *end)
    }
}

/// One family's activity since it was last compacted.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// Written since the previous pass.
    recent_bytes: u64,
    /// The passes for which the family still counts as busy.
    busy_passes: u32,
    /// Written since the last flush by maintenance. An upper bound of the memtable's contents.
    unflushed_bytes: u64,
    /// Garbage of known size.
    known_bytes: u64,
    /// Point deletes, whose rows are of unknown size.
    deletes: u64,
    /// Range deletes that have not been measured yet, as end to start.
    ranges: BTreeMap<Bytes, Bytes>,
    /// Tombstones that scans skipped, and a range that covers them.
    skipped: Option<(u64, KeyRange)>,
    /// The size of the family's blob files. They can be garbage, but add nothing to the cost of a compaction.
    pub(super) blob_bytes: u64,
    changed: bool,
}

impl Garbage {
    /// The garbage of a family that was just opened. `live_bytes` is RocksDB's estimate.
    pub(super) fn inherited(tables: &[Table], live_bytes: u64) -> Garbage {
        let mut known_bytes = total_bytes(tables).saturating_sub(live_bytes);
        if tables.iter().any(|table| table.tombstones > 0) {
            known_bytes += INHERITED_GARBAGE_BYTES;
        }
        Garbage { known_bytes, changed: true, ..Garbage::default() }
    }

    /// Records a written operation.
    pub(super) fn wrote(&mut self, op: &Op<'_>) {
        let bytes = match *op {
            Op::Put { key, value, .. } => key.len() + value.len(),
            Op::Delete { key, .. } => {
                self.deletes += 1;
                self.known_bytes += key.len().saturating_sub(HEAD_BYTES) as u64;
                self.changed = true;
                key.len()
            }
            Op::DeleteRange { start, end, .. } => {
                self.deleted_range(start, end);
                start.len() + end.len()
            }
        };
        self.recent_bytes += bytes as u64;
        self.unflushed_bytes += bytes as u64;
    }

    fn deleted_range(&mut self, start: &[u8], end: &[u8]) {
        // Successive purges of a log are adjacent, and become one range.
        let before = self.ranges.remove(start);
        if self.ranges.len() >= MAX_RANGES {
            self.add(MIN_GARBAGE_BYTES);
            return;
        }
        let start = before.unwrap_or_else(|| Bytes::copy_from_slice(start));
        let known = self.ranges.entry(Bytes::copy_from_slice(end));
        let known = known.or_insert_with(|| start.clone());
        *known = start.min(known.clone());
    }

    /// Records garbage of known size.
    pub(super) fn add(&mut self, bytes: u64) {
        self.known_bytes += bytes;
        self.changed |= bytes > 0;
    }

    /// Records that a scan skipped `count` tombstones within `range`.
    pub(super) fn skipped(&mut self, count: u64, range: KeyRange) {
        self.changed = true;
        self.skipped = Some(match self.skipped.take() {
            None => (count, range),
            Some((before, known)) => {
                let start = known.start.min(range.start);
                let end = known.end.zip(range.end).map(|(a, b)| a.max(b));
                (before + count, KeyRange { start, end })
            }
        });
    }

    /// Records the blob files that earlier processes left. Their values may have been overwritten.
    pub(super) fn inherit_blobs(&mut self, blob_bytes: u64) {
        self.add(blob_bytes.min(INHERITED_GARBAGE_BYTES));
    }

    /// Records a deleted range. Any of the blobs may belong to it, so it is worth a compaction of their size.
    pub(super) fn deleted_with_blobs(&mut self, range: KeyRange) {
        if self.blob_bytes > 0 {
            self.skipped(self.blob_bytes / SKIP_COST_BYTES, range);
        }
    }

    /// Records a flush.
    pub(super) fn flushed(&mut self) {
        self.unflushed_bytes = 0;
        self.changed = true;
    }

    /// Starts a pass. Returns the deleted ranges to measure and [`Garbage::add`], or `None` if the
    /// family is busy.
    pub(super) fn begin_pass(&mut self) -> Option<Vec<(Bytes, Bytes)>> {
        self.busy_passes = match std::mem::take(&mut self.recent_bytes) {
            BUSY_BYTES.. => COOL_DOWN_PASSES + 1,
            _ => self.busy_passes.saturating_sub(1),
        };
        (self.busy_passes == 0).then(|| {
            let ranges = std::mem::take(&mut self.ranges).into_iter();
            ranges.map(|(end, start)| (start, end)).collect()
        })
    }

    /// Whether [`Garbage::take_due`] could decide differently than last time.
    pub(super) fn has_changed(&self) -> bool {
        self.changed
    }

    /// The range to compact now, if any. Its garbage is then no longer counted.
    pub(super) fn take_due(&mut self, tables: &[Table], is_quiet: bool) -> Option<KeyRange> {
        self.changed &= !is_quiet;
        let stored_bytes = total_bytes(tables);
        let entries: u64 = tables.iter().map(|table| table.entries).sum();
        let row_bytes = stored_bytes.checked_div(entries).unwrap_or(0);
        let deleted_bytes = self.deletes.saturating_mul(row_bytes.max(MIN_ROW_BYTES));
        let garbage_bytes = self.known_bytes.max(deleted_bytes);
        let garbage_bytes =
            garbage_bytes.min(stored_bytes + self.blob_bytes + self.unflushed_bytes);
        if is_quiet && garbage_bytes >= MIN_GARBAGE_BYTES.max(stored_bytes / GARBAGE_DIVISOR) {
            (self.known_bytes, self.deletes, self.skipped) = (0, 0, None);
            return Some(KeyRange::all());
        }
        let due = self.skipped.take_if(|(count, range)| {
            let cost_bytes = total_bytes(tables.iter().filter(|table| table.overlaps(range)));
            count.saturating_mul(SKIP_COST_BYTES) >= cost_bytes.max(MIN_GARBAGE_BYTES)
        });
        due.map(|(_, range)| range)
    }
}

fn total_bytes<'a>(tables: impl IntoIterator<Item = &'a Table>) -> u64 {
    tables.into_iter().map(|table| table.bytes).sum()
}

/// Splits `range` at file boundaries into parts of about `step_bytes`. A compaction cannot be
/// interrupted, so this bounds its duration and its temporary disk space.
pub(super) fn steps(tables: &[Table], range: &KeyRange, step_bytes: u64) -> Vec<KeyRange> {
    let mut tables: Vec<&Table> = tables.iter().filter(|it| it.overlaps(range)).collect();
    tables.sort_by_key(|table| &table.last);
    let (mut steps, mut start, mut bytes) = (Vec::new(), range.start.clone(), 0);
    for table in tables {
        bytes += table.bytes;
        if bytes >= step_bytes && table.last > start && range.contains(&table.last) {
            steps.push(KeyRange::new(start, table.last.clone()));
            // The next key, because RocksDB includes the end of a range.
            (start, bytes) = ([&table.last[..], &[0]].concat().into(), 0);
        }
    }
    let end = range.end.clone();
    steps.push(KeyRange { start, end });
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Family;

    const MIB: u64 = 1 << 20;
    const FAMILY: Family = Family::Data;

    /// Files of 10 MiB and 10,000 rows. File `n` holds the keys that start with byte `n`.
    fn tables(count: u8) -> Vec<Table> {
        let table = |number| Table {
            first: vec![number].into(),
            last: vec![number, 0xff].into(),
            bytes: 10 * MIB,
            entries: 10_000,
            tombstones: 0,
        };
        (0..count).map(table).collect()
    }

    #[test]
    fn a_quiet_family_is_compacted_once_when_a_fifth_is_garbage() {
        let (mut garbage, tables) = (Garbage::default(), tables(10));
        garbage.add(19 * MIB);
        assert_eq!(garbage.take_due(&tables, true), None);
        garbage.add(MIB);
        assert_eq!(garbage.take_due(&tables, false), None);
        assert_eq!(garbage.take_due(&tables, true), Some(KeyRange::all()));
        assert!(!garbage.has_changed());
        assert_eq!(garbage.take_due(&tables, true), None);
    }

    #[test]
    fn deleted_rows_count_at_the_average_size() {
        let (mut garbage, tables) = (Garbage::default(), tables(10));
        let (family, key) = (FAMILY, &b"k"[..]);
        (0..19_000).for_each(|_| garbage.wrote(&Op::Delete { family, key }));
        assert_eq!(garbage.take_due(&tables, true), None);
        (0..2_000).for_each(|_| garbage.wrote(&Op::Delete { family, key }));
        assert_eq!(garbage.take_due(&tables, true), Some(KeyRange::all()));
    }

    #[test]
    fn scans_pay_for_compacting_only_the_range_that_slows_them() {
        let (mut garbage, tables) = (Garbage::default(), tables(200));
        let range = KeyRange::new(vec![7], vec![7, 9]);
        for _ in 0..3 {
            garbage.skipped(100_000, range.clone());
            assert_eq!(garbage.take_due(&tables, false), None);
        }
        garbage.skipped(100_000, range.clone());
        assert_eq!(garbage.take_due(&tables, false), Some(range));
        assert_eq!(garbage.take_due(&tables, false), None);
    }

    #[test]
    fn deleted_ranges_merge_are_bounded_and_wait_for_a_quiet_pass() {
        let (mut garbage, family) = (Garbage::default(), FAMILY);
        let delete = |garbage: &mut Garbage, start: u32, end: u32| {
            let (start, end) = (&start.to_be_bytes(), &end.to_be_bytes());
            garbage.wrote(&Op::DeleteRange { family, start, end });
        };
        (0..5_000).for_each(|start| delete(&mut garbage, start, start + 1));
        let (key, value) = (&b"k"[..], &vec![0; 1 << 20][..]);
        garbage.wrote(&Op::Put { family, key, value });
        (0..=COOL_DOWN_PASSES).for_each(|_| assert_eq!(garbage.begin_pass(), None));
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        assert_eq!(garbage.begin_pass(), Some(vec![(key(0), key(5_000))]));

        (0..5_000).for_each(|start| delete(&mut garbage, 2 * start, 2 * start + 1));
        assert_eq!(garbage.begin_pass().unwrap().len(), MAX_RANGES);
        assert!(garbage.has_changed());
    }

    #[test]
    fn a_restart_does_not_rewrite_a_clean_or_large_family() {
        let due = |tables: &[Table]| {
            Garbage::inherited(tables, total_bytes(tables)).take_due(tables, true)
        };
        let mut tables = tables(200);
        assert_eq!(due(&tables[..10]), None);
        tables[0].tombstones = 1;
        assert_eq!(due(&tables[..10]), Some(KeyRange::all()));
        assert_eq!(due(&tables), None);
    }

    #[test]
    fn steps_cover_the_range_and_end_with_files() {
        let expected = [
            KeyRange::new("", vec![1, 0xff]),
            KeyRange::new(vec![1, 0xff, 0], vec![3, 0xff]),
            KeyRange::from(vec![3, 0xff, 0]),
        ];
        assert_eq!(steps(&tables(5), &KeyRange::all(), 20 * MIB), expected);
        let small = KeyRange::new(vec![2, 1], vec![2, 2]);
        assert_eq!(steps(&tables(5), &small, MIB), [small]);
    }
}
