//! The rows of a log family that exist only in the journal, sorted in memory.
//!
//! Rows are kept in shared chunks, so a copy costs one reference count. The first change after a copy clones the list of
//! chunks and the chunks that it touches.
//!
//! Invariant: no chunk is empty, and keys ascend across all chunks.

use std::{cmp::Ordering, sync::Arc};

use bytes::Bytes;

use crate::{KeyRange, Scan};

/// A chunk of this many rows is split. Small in tests, so that they cross chunks.
const CHUNK_ROWS: usize = if cfg!(test) { 4 } else { 128 };
/// A row's slot in a half-full chunk, its reference count, and the allocator's rounding.
const ROW_OVERHEAD_BYTES: usize = 160;

#[derive(Clone)]
pub(super) struct Row {
    key_and_value: Bytes,
    key_bytes: usize,
    /// The journal record that wrote it.
    pub(super) number: u64,
}

impl Row {
    pub(super) fn new(key: &[u8], value: &[u8], number: u64) -> Row {
        Row { key_and_value: [key, value].concat().into(), key_bytes: key.len(), number }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key_and_value[..self.key_bytes]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.key_and_value[self.key_bytes..]
    }

    fn memory_bytes(&self) -> usize {
        self.key_and_value.len() + ROW_OVERHEAD_BYTES
    }
}

/// The keys that equal `key`.
pub(super) fn only(key: &[u8]) -> KeyRange {
    let end = Bytes::from([key, &[0][..]].concat());
    KeyRange::new(end.slice(..key.len()), end)
}

#[derive(Clone, Default)]
pub(super) struct Rows {
    chunks: Arc<Vec<Arc<Vec<Row>>>>,
    pub(super) memory_bytes: usize,
    pub(super) count: usize,
    /// Whether the base engine certainly has no row of this family. Reads and deletes then skip it.
    pub(super) is_base_empty: bool,
}

impl Rows {
    /// The chunk and index of the first row at or after `key`.
    fn locate(&self, key: &[u8]) -> (usize, usize) {
        let is_before = |row: &Row| row.key() < key;
        let chunk = self.chunks.partition_point(|rows| rows.last().is_some_and(is_before));
        (chunk, self.chunks.get(chunk).map_or(0, |rows| rows.partition_point(is_before)))
    }

    fn bounds(&self, range: &KeyRange) -> ((usize, usize), (usize, usize)) {
        let end = range.end.as_ref().map_or((self.chunks.len(), 0), |end| self.locate(end));
        (self.locate(&range.start), end)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Row> {
        self.chunks.iter().flat_map(|rows| rows.iter())
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        let (chunk, index) = self.locate(key);
        let row = self.chunks.get(chunk)?.get(index).filter(|row| row.key() == key)?;
        Some(row.key_and_value.slice(row.key_bytes..))
    }

    pub(super) fn put(&mut self, row: Row) {
        let (mut chunk, mut index) = self.locate(row.key());
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        } else if chunk == chunks.len() {
            (chunk, index) = (chunk - 1, chunks[chunk - 1].len());
        }
        let rows = Arc::make_mut(&mut chunks[chunk]);
        self.memory_bytes += row.memory_bytes();
        if rows.get(index).is_some_and(|old| old.key() == row.key()) {
            self.memory_bytes -= std::mem::replace(&mut rows[index], row).memory_bytes();
            return;
        }
        self.count += 1;
        rows.insert(index, row);
        if rows.len() >= CHUNK_ROWS {
            let upper = rows.split_off(CHUNK_ROWS / 2);
            chunks.insert(chunk + 1, Arc::new(upper));
        }
    }

    pub(super) fn remove(&mut self, range: &KeyRange) {
        let (start, end) = self.bounds(range);
        if start < end {
            let chunks = start.0..end.0 + usize::from(end.1 > 0);
            self.remove_in(chunks, |at, _| start <= at && at < end);
        }
    }

    /// Removes the rows that records up to `number` wrote.
    pub(super) fn remove_through(&mut self, number: u64) {
        self.remove_in(0..self.chunks.len(), |_, row| row.number <= number);
    }

    /// `is_removed` gets a row's chunk and index, and the row.
    fn remove_in(
        &mut self,
        chunks: std::ops::Range<usize>,
        is_removed: impl Fn((usize, usize), &Row) -> bool,
    ) {
        let (all, mut has_emptied) = (Arc::make_mut(&mut self.chunks), false);
        for chunk in chunks {
            let (rows, before) = (&mut all[chunk], self.count);
            for (_, row) in
                rows.iter().enumerate().filter(|(at, row)| is_removed((chunk, *at), row))
            {
                self.count -= 1;
                self.memory_bytes -= row.memory_bytes();
            }
            if before - self.count == rows.len() {
                (*rows, has_emptied) = (Arc::default(), true);
            } else if before > self.count {
                let mut indexes = 0..;
                let is_kept =
                    |row: &Row| indexes.next().is_some_and(|at| !is_removed((chunk, at), row));
                Arc::make_mut(rows).retain(is_kept);
            }
        }
        if has_emptied {
            all.retain(|rows| !rows.is_empty());
        }
    }

    /// Scans these rows merged with `base`, a scan of the same range. These rows take precedence.
    pub(super) fn scan<'a>(
        &self,
        range: &KeyRange,
        reverse: bool,
        base: Option<Scan<'a>>,
    ) -> Scan<'a> {
        let ((mut start, mut end), chunks) = (self.bounds(range), Arc::clone(&self.chunks));
        let rows = std::iter::from_fn(move || {
            if start >= end {
                return None;
            }
            let (chunk, index) = if reverse {
                end = match end {
                    (chunk, 0) => (chunk - 1, chunks[chunk - 1].len() - 1),
                    (chunk, index) => (chunk, index - 1),
                };
                end
            } else {
                let (chunk, index) = start;
                let is_last = index + 1 == chunks[chunk].len();
                start = if is_last { (chunk + 1, 0) } else { (chunk, index + 1) };
                (chunk, index)
            };
            let Row { key_and_value, key_bytes, .. } = &chunks[chunk][index];
            Some((key_and_value.slice(..*key_bytes), key_and_value.slice(*key_bytes..)))
        });
        let Some(base) = base else {
            return Box::new(rows.map(Ok));
        };
        let (mut rows, mut base, mut has_failed) = (rows.peekable(), base.peekable(), false);
        Box::new(std::iter::from_fn(move || {
            if has_failed {
                return None;
            }
            let order = match (rows.peek(), base.peek()) {
                (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                (_, None) => Ordering::Less,
                (Some((ours, _)), Some(Ok((theirs, _)))) if reverse => theirs.cmp(ours),
                (Some((ours, _)), Some(Ok((theirs, _)))) => ours.cmp(theirs),
            };
            let from_base = if order.is_ge() { base.next() } else { None };
            has_failed = matches!(from_base, Some(Err(_)));
            if order.is_gt() { from_base } else { rows.next().map(Ok) }
        }))
    }
}
