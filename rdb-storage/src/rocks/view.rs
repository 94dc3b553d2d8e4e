//! RocksDB point reads, scans and snapshots.
//!
//! # Invariants
//!
//! - Results are copies, so a value never pins a cache block.
//! - A snapshot keeps its database open and is released before the database closes.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use rocksdb::{DBRawIterator, PerfContext, PerfMetric, ReadOptions, Snapshot};

use super::Database;
use crate::{Family, KeyRange, StorageError, View, engine::Scan};

/// A scan that skips this many tombstones in a row reports them for compaction.
const TOMBSTONE_RUN: u64 = 32;

/// Tombstones that iterators have skipped on this thread. RocksDB counts them by default.
fn skipped_on_thread() -> u64 {
    thread_local! {
        static CONTEXT: PerfContext = PerfContext::default();
    }
    let count = |context: &PerfContext| context.metric(PerfMetric::InternalDeleteSkippedCount);
    CONTEXT.try_with(count).unwrap_or(0)
}

impl Database {
    pub(super) fn multi_get(
        &self,
        family: Family,
        keys: &[Bytes],
        options: &ReadOptions,
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        let handle = self.handle(family)?;
        self.db
            .batched_multi_get_cf_opt(handle, keys, false, options)
            .into_iter()
            .map(|result| match result {
                Ok(found) => Ok(found.map(|value| Bytes::copy_from_slice(&value))),
                Err(error) => Err(self.error("reading keys", &error)),
            })
            .collect()
    }

    pub(super) fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        reverse: bool,
        mut options: ReadOptions,
    ) -> Scan<'_> {
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let handle = match self.handle(family) {
            Ok(handle) => handle,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        options.set_iterate_lower_bound(&range.start[..]);
        if let Some(end) = &range.end {
            options.set_iterate_upper_bound(&end[..]);
        }
        Box::new(RocksScan {
            database: self,
            iterator: self.db.raw_iterator_cf_opt(handle, options),
            family,
            range: range.clone(),
            reverse,
            started: false,
            done: false,
        })
    }
}

/// A RocksDB iterator as a [`Scan`].
struct RocksScan<'a> {
    database: &'a Database,
    iterator: DBRawIterator<'a>,
    family: Family,
    range: KeyRange,
    reverse: bool,
    started: bool,
    done: bool,
}

impl RocksScan<'_> {
    /// Moves to the next row, and accounts for the tombstones before it.
    fn advance(&mut self) {
        let before = skipped_on_thread();
        match (std::mem::replace(&mut self.started, true), self.reverse) {
            (false, false) => self.iterator.seek_to_first(),
            (false, true) => self.iterator.seek_to_last(),
            (true, false) => self.iterator.next(),
            (true, true) => self.iterator.prev(),
        }
        let skipped = skipped_on_thread().saturating_sub(before);
        if skipped == 0 {
            return;
        }
        let total = &self.database.skipped_tombstones;
        total.fetch_add(skipped, Ordering::Relaxed);
        if skipped >= TOMBSTONE_RUN {
            let mut visited = self.range.clone();
            match self.iterator.key().map(Bytes::copy_from_slice) {
                Some(key) if self.reverse => visited.start = key,
                Some(key) => visited.end = Some(key),
                None => {}
            }
            let maintenance = &self.database.maintenance;
            maintenance.garbage(self.family).skipped(skipped, visited);
        }
    }
}

impl Iterator for RocksScan<'_> {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        self.advance();
        if let Some((key, value)) = self.iterator.item() {
            return Some(Ok((
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            )));
        }
        self.done = true;
        // An iterator also becomes invalid by an error; without this look it would pass for
        // the end.
        match self.iterator.status() {
            Ok(()) => None,
            Err(error) => Some(Err(self.database.error("scanning", &error))),
        }
    }
}

/// A frozen state.
pub(super) struct RocksSnapshot {
    /// Reads at the snapshot. It holds the snapshot's raw pointer, so it goes first: fields are
    /// dropped in the order of their declaration.
    options: ReadOptions,
    /// Releases itself in the database below, so it goes before it.
    snapshot: Snapshot<'static>,
    database: Arc<Database>,
}

impl RocksSnapshot {
    pub(super) fn new(database: Arc<Database>) -> Self {
        let borrowed: Snapshot<'_> = database.db.snapshot();
        #[allow(
            unsafe_code,
            reason = "a snapshot that owns its database has to refer to its own field"
        )]
        // SAFETY: the snapshot borrows `database.db`, which lives on the heap behind the `Arc`
        // in the same struct: it does not move, nothing takes `&mut` of it or moves it out
        // (there is neither `Arc::get_mut` nor `Arc::into_inner` here), and it is dropped after
        // the snapshot because it is declared after it. The `'static` never leaves this struct.
        let snapshot = unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(borrowed) };
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        Self {
            options,
            snapshot,
            database,
        }
    }
}

impl View for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let handle = self.database.handle(family)?;
        match self
            .database
            .db
            .get_pinned_cf_opt(handle, key, &self.options)
        {
            Ok(found) => Ok(found.map(|value| Bytes::copy_from_slice(&value))),
            Err(error) => Err(self.database.error("reading a key", &error)),
        }
    }

    fn multi_get(
        &self,
        family: Family,
        keys: &[Bytes],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.database.multi_get(family, keys, &self.options)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        self.database.scan(family, range, reverse, options)
    }

    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.fill_cache(false);
        self.database.scan(family, range, reverse, options)
    }
}
