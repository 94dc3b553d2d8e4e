//! Keeps long keys out of RocksDB, which copies keys into its indexes, its manifest and the metadata of every file.
//!
//! A key of more than [`HEAD_BYTES`] is *folded*: its tail moves into the value. Readers and the journal see whole keys.
//!
//! ```text
//! stored key     head, marker, SHA-256 of the tail
//! stored value   length of the tail u64, tail, value
//! ```
//!
//! The marker is random for each database, so no key that was stored whole can pass for a folded one. Long keys with one
//! head are adjacent but unordered, so a scan reads all of them before it returns the first.
//!
//! # Invariants
//!
//! - Nothing is folded until the database has a marker. Every batch that folds a key also stores the marker.
//! - A key is stored whole or folded, never both, and a folded key never becomes whole again.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use rdb_types::key::prefix_end;
use ring::digest::{SHA256, digest};
use rocksdb::ReadOptions;

use super::Database;
use super::view::RocksScan;
use crate::{Family, KeyRange, Op, StorageError};

/// Part of the stored format. It is far above the default limit of a user's key, so that few long keys share a head.
pub(super) const HEAD_BYTES: usize = 64 << 10;
/// The marker's row, in RocksDB's default family.
pub(super) const MARKER_KEY: &[u8] = b"long keys";
/// How much of each key a sort holds in memory.
const SAMPLE_BYTES: usize = 64;

type Row = (Bytes, Bytes);

fn head_of(key: &[u8]) -> Option<&[u8]> {
    (key.len() > HEAD_BYTES).then(|| &key[..HEAD_BYTES])
}

impl Database {
    pub(super) fn fold_long_keys(&self) {
        self.marker.get_or_init(|| uuid::Uuid::new_v4().as_bytes().to_vec());
    }

    /// The stored form of a key, if that differs.
    pub(super) fn folded_key(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (head, marker) = (head_of(key)?, self.marker.get()?);
        Some([head, marker, digest(&SHA256, &key[HEAD_BYTES..]).as_ref()].concat())
    }

    /// Splits the stored value of a folded key into the key's tail and the value.
    pub(super) fn split_folded<'v>(
        &self,
        mut stored: &'v [u8],
    ) -> Result<(&'v [u8], Bytes), StorageError> {
        let length = stored.try_get_u64().ok();
        match length.and_then(|length| stored.split_at_checked(length as usize)) {
            Some((tail, value)) => Ok((tail, Bytes::copy_from_slice(value))),
            None => Err(StorageError::corruption(self.path.display(), "a long key is truncated")),
        }
    }

    /// Adds `op` to `batch` if it needs folding, and returns whether it did. `earlier` has the batch's preceding operations
    /// of that family. The caller holds the writer's lock.
    pub(super) fn write_folded(
        &self,
        batch: &mut rocksdb::WriteBatch,
        op: Op<'_>,
        earlier: &[Op<'_>],
    ) -> Result<bool, StorageError> {
        let (family, key, value) = match op {
            Op::Put { family, key, value } => (family, key, Some(value)),
            Op::Delete { family, key } => (family, key, None),
            Op::DeleteRange { family, start, end } if start.len().max(end.len()) > HEAD_BYTES => {
                let range = KeyRange::new(start.to_vec(), end.to_vec());
                return self.delete_each(batch, family, &range, earlier).map(|()| true);
            }
            Op::DeleteRange { .. } => return Ok(false),
        };
        let (Some(folded), Some(marker)) = (self.folded_key(key), self.marker.get()) else {
            return Ok(false);
        };
        let handle = self.handle(family)?;
        // The tombstone is a long key too, so it is written only if needed.
        if self.read_files(|| self.get_stored(family, key, &ReadOptions::default()))?.is_some() {
            batch.delete_cf(handle, key);
        }
        let tail = &key[HEAD_BYTES..];
        let length = (tail.len() as u64).to_be_bytes();
        match value {
            Some(value) => batch.put_cf(handle, folded, [&length, tail, value].concat()),
            None => batch.delete_cf(handle, folded),
        }
        batch.put(MARKER_KEY, marker);
        Ok(true)
    }

    /// Deletes a range whose long bound has no place among the stored keys.
    fn delete_each(
        &self,
        batch: &mut rocksdb::WriteBatch,
        family: Family,
        range: &KeyRange,
        earlier: &[Op<'_>],
    ) -> Result<(), StorageError> {
        let stored = self.scan(family, range, false, None, false).map(|row| row.map(|it| it.0));
        let added = earlier.iter().filter_map(|op| match op {
            Op::Put { key, .. } if range.contains(key) => Some(Ok(Bytes::copy_from_slice(key))),
            _ => None,
        });
        for key in stored.chain(added) {
            let key = &key?;
            if !self.write_folded(batch, Op::Delete { family, key }, &[])? {
                batch.delete_cf(self.handle(family)?, key);
            }
        }
        Ok(())
    }
}

/// A scan that restores long keys, and their order.
pub(super) struct Unfolding<'a> {
    stored: RocksScan<'a>,
    /// The requested range, if `stored` covers more.
    wanted: Option<KeyRange>,
    /// The head of the current long keys.
    head: Bytes,
    /// Their stored keys without the head, as a stack of runs. The runs are in order, and the keys within one are not.
    runs: Vec<Vec<Bytes>>,

    has_failed: bool,
}

impl<'a> Unfolding<'a> {
    pub(super) fn new(range: &KeyRange, scan: impl FnOnce(KeyRange) -> RocksScan<'a>) -> Self {
        let (first, last) = (head_of(&range.start), range.end.as_deref().and_then(head_of));
        let start = first.map_or_else(|| range.start.clone(), Bytes::copy_from_slice);
        let end = last.map_or_else(|| range.end.clone(), prefix_end);
        Unfolding {
            stored: scan(KeyRange { start, end }),
            wanted: first.or(last).map(|_| range.clone()),
            head: Bytes::new(),
            runs: Vec::new(),

            has_failed: false,
        }
    }

    fn is_wanted(&self, key: &[u8]) -> bool {
        self.wanted.as_ref().is_none_or(|range| range.contains(key))
    }

    fn unfold(&self, (key, value): Row) -> Result<Row, StorageError> {
        let database = self.stored.database;
        if !database.marker.get().is_some_and(|marker| key[HEAD_BYTES..].starts_with(marker)) {
            return Ok((key, value));
        }
        let (tail, value) = database.split_folded(&value)?;
        Ok(([&self.head, tail].concat().into(), value))
    }

    fn advance(&mut self) -> Result<Option<Row>, StorageError> {
        loop {
            let mut sort = Sort::default();
            if let Some(run) = self.runs.pop() {
                for suffix in run {
                    let key = [&self.head[..], &suffix].concat().into();
                    sort.add(suffix, self.unfold(self.stored.reread(key)?)?);
                }
            } else {
                match self.stored.next().transpose()? {
                    Some(row) if row.0.len() > HEAD_BYTES => self.read_head(row, &mut sort)?,
                    Some(row) if !self.is_wanted(&row.0) => continue,
                    row => return Ok(row),
                }
            }
            match (sort.runs.len(), self.stored.reverse) {
                (1, _) => return Ok(sort.pivot),
                (_, true) => self.runs.extend(sort.runs.into_values()),
                (_, false) => self.runs.extend(sort.runs.into_values().rev()),
            }
        }
    }

    /// Reads the stored rows that share the head of `first`. The scan is limited to them, because the next row may be as large.
    fn read_head(&mut self, first: Row, sort: &mut Sort) -> Result<(), StorageError> {
        self.head = first.0.slice(..HEAD_BYTES);
        let after = |key: &[u8]| Bytes::from([key, &[0]].concat());
        let KeyRange { start, end } = self.stored.range.clone();
        let (sharing, rest) = if self.stored.reverse {
            let lowest = after(&self.head);
            (KeyRange::new(lowest.clone(), first.0.clone()), Some(KeyRange::new(start, lowest)))
        } else {
            let beyond = prefix_end(&self.head);
            let sharing = KeyRange { start: after(&first.0), end: beyond.clone() };
            (sharing, beyond.map(|start| KeyRange { start, end }))
        };
        self.stored.restart(sharing);
        let mut next = Some(first);
        while let Some(row) = next {
            let suffix = Bytes::copy_from_slice(&row.0[HEAD_BYTES..]);
            let row = self.unfold(row)?;
            if self.is_wanted(&row.0) {
                sort.add(suffix, row);
            }
            next = self.stored.next().transpose()?;
        }
        if let Some(rest) = rest {
            self.stored.restart(rest);
        }

        Ok(())
    }
}

impl Iterator for Unfolding<'_> {
    type Item = Result<Row, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        self.advance().inspect_err(|_| self.has_failed = true).transpose()
    }
}

/// One pass of a sort that holds only one whole key, the pivot. It orders the others by where and how they depart from it.
#[derive(Default)]
struct Sort {
    pivot: Option<Row>,
    /// The pivot has a run to itself, so every pass makes progress.
    runs: BTreeMap<(Ordering, usize, Vec<u8>), Vec<Bytes>>,
}

impl Sort {
    fn add(&mut self, suffix: Bytes, row: Row) {
        let (key, pivot) = (row.0.clone(), &self.pivot.get_or_insert(row).0);
        // By pages first, which is much faster.
        let shared = [4096, 1].into_iter().fold(0, |at, step| {
            let pairs = key[at..].chunks_exact(step).zip(pivot[at..].chunks_exact(step));
            at + step * pairs.take_while(|(one, other)| one == other).count()
        });
        let side = key.get(shared).cmp(&pivot.get(shared));
        // The more a key shares with the pivot, the closer to it it sorts.
        let position = if side.is_lt() { shared } else { usize::MAX - shared };
        let sample = key[shared..key.len().min(shared + SAMPLE_BYTES)].to_vec();
        self.runs.entry((side, position, sample)).or_default().push(suffix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, MemoryEngine, RocksEngine, RocksOptions, View, WriteBatch};
    use proptest::prelude::*;

    /// Keys around the length of a head, which share much and are often prefixes of each other.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let parts = prop::collection::vec((254..=255_u8, prop_oneof![Just(1), Just(5000)]), 0..5);
        parts.prop_map(|parts| {
            let parts = [(255, HEAD_BYTES - 1)].into_iter().chain(parts);
            Vec::from_iter(parts.map(|(byte, count)| vec![byte; count])).concat()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(8) })]
        #[test]
        fn whole_and_folded_keys_behave_as_in_a_map(
            ops in prop::collection::vec((0..20_u8, key(), key()), 90),
        ) {
            let directory = tempfile::tempdir().unwrap();
            let open = |folds_long_keys| RocksEngine::open(directory.path(), RocksOptions { folds_long_keys, ..RocksOptions::default() }).unwrap();
            let (mut engine, model) = (open(false), MemoryEngine::new());
            for (round, ops) in ops.chunks(10).enumerate() {
                if round == 3 || round == 6 {
                    drop(engine);
                    engine = open(round == 3);
                }
                let mut batch = WriteBatch::new();
                for (choice, key, end) in ops {
                    match choice {
                        0 => batch.delete_range(Family::Data, key, end),
                        1..5 => batch.delete(Family::Data, key),
                        _ => batch.put(Family::Data, key, [*choice]),
                    }
                }
                let before = (engine.snapshot(), model.snapshot());
                engine.write(&batch).unwrap();
                model.write(&batch).unwrap();
                for (choice, key, end) in ops {
                    let range = match choice % 5 {
                        0 => KeyRange::all(),
                        _ => KeyRange::new(key.clone(), end.clone()),
                    };
                    let read = |view: &dyn View| {
                        let rows = view.scan(Family::Data, &range, choice % 2 == 0);
                        let mut lent = Vec::new();
                        view.visit(Family::Data, &range, &mut |key, value| {
                            lent.push([key, value].concat());
                            lent.len() < usize::from(*choice)
                        }).unwrap();
                        (view.get(Family::Data, key).unwrap(), Vec::from_iter(rows.map(Result::unwrap)), lent)
                    };
                    prop_assert!(read(&engine) == read(&model));
                    prop_assert!(read(&*before.0) == read(&*before.1));
                }
            }
        }
    }

    #[test]
    fn a_scan_does_not_read_the_row_after_a_long_key() {
        let directory = tempfile::tempdir().unwrap();
        let options = RocksOptions { folds_long_keys: true, ..RocksOptions::default() };
        let engine = RocksEngine::open(directory.path(), options).unwrap();
        let mut batch = WriteBatch::new();
        [1, 3, 5].iter().for_each(|byte| batch.put(Family::Data, vec![*byte; 2 * HEAD_BYTES], ""));
        // The tombstones between them show how far it has read.
        [2, 4].iter().for_each(|byte| batch.delete(Family::Data, [*byte]));
        engine.write(&batch).unwrap();
        for reverse in [false, true] {
            let before = engine.stats().skipped_tombstones;
            let rows = engine.scan(Family::Data, &KeyRange::all(), reverse);
            assert_eq!(
                Vec::from_iter(rows.map(|_| engine.stats().skipped_tombstones - before)),
                [0, 1, 2]
            );
        }
    }

    #[test]
    fn rocksdb_sees_no_long_key_in_any_family() {
        let directory = tempfile::tempdir().unwrap();
        let options = RocksOptions { folds_long_keys: true, ..RocksOptions::default() };
        let engine = RocksEngine::open(directory.path(), options).unwrap();
        let mut batch = WriteBatch::new();
        for family in Family::ALL {
            batch.put(family, vec![1; 3 * HEAD_BYTES], "value");
            batch.delete(family, vec![2; 3 * HEAD_BYTES]);
        }
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
        let files = engine.database.db.live_files().unwrap();
        let bounds = files.into_iter().flat_map(|file| [file.start_key, file.end_key]).flatten();
        assert_eq!(bounds.map(|key| key.len()).max(), Some(HEAD_BYTES + 16 + 32));
    }
}
