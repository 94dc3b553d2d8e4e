//! RocksDB point reads, scans and snapshots.
//!
//! On an async runtime, a read first tries the memtables and the block cache, and a point read also the [page cache](page_cache).
//! If it needs more, the thread hands its other tasks to another thread and only then reads. A hit thus costs no thread switch, and callers need not know which it is.
//!
//! Frequent handoffs start many threads, each with a heap of its own. Gets and writes therefore load their records beforehand,
//! with [`Engine::uncached`](crate::Engine::uncached) and [`Engine::load`](crate::Engine::load).
//!
//! # Invariants
//!
//! - No read waits for the disk, and no scan runs long, while it is a worker of a multi-threaded runtime.
//! - Results are copies, or are only lent to a visitor, so a value never pins a cache block.
//! - A snapshot keeps its database open and is released before the database closes.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, atomic::Ordering};

use bytes::Bytes;
use rocksdb::{
    DBPinnableSlice, DBRawIterator, ErrorKind, PerfContext, PerfMetric, ReadOptions, ReadTier,
    Snapshot,
};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use xxhash_rust::xxh3::xxh3_64;

use super::long_keys::{HEAD_BYTES, Unfolding};
use super::{Database, RecordCache, page_cache};
use crate::engine::{Scan, Visitor, visit_scan};
use crate::{Family, KeyRange, StorageError, View};

/// The number of calls for which [`Database::has_missed_lately`] remembers a cache miss.
const MISS_MEMORY: u64 = 256;
/// The upper bound of [`Database::file_read_score`].
const MAX_FILE_READ_SCORE: u64 = 64;
/// After a cache miss, a scan reads ahead by as many rows as it has returned, within these bounds.
const READ_AHEAD_ROWS: (usize, usize) = (1, 1024);
const READ_AHEAD_BYTES: usize = 256 << 10;

/// A step of a scan that skips more tombstones and old versions than this continues off the runtime, as after a cache miss.
const MAX_SKIPPED_ON_RUNTIME: u64 = 4096;

/// A scan also continues off the runtime after this many rows or bytes, even if they are cached.
const MAX_ROWS_ON_RUNTIME: usize = 1024;
const MAX_BYTES_ON_RUNTIME: usize = 4 << 20;

/// A scan that skips this many tombstones in a row reports them for compaction.
const TOMBSTONE_RUN: u64 = 32;

/// The most rows of [`Family::Region`] that a snapshot remembers.
const REGION_ROWS: usize = 8;

/// One of the counters that RocksDB keeps for each thread by default.
pub(super) fn count_on_thread(metric: PerfMetric) -> u64 {
    thread_local! {
        static CONTEXT: PerfContext = PerfContext::default();
    }
    CONTEXT.try_with(|context| context.metric(metric)).unwrap_or(0)
}

/// The number of tombstones that RocksDB's scans have skipped on this thread.
pub fn skipped_on_thread() -> u64 {
    count_on_thread(PerfMetric::InternalDeleteSkippedCount)
}

/// Whether this thread may have tasks that another thread could run.
fn is_on_runtime() -> bool {
    Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Options for point reads of the latest state or of a snapshot.
pub(super) struct PointReads {
    /// A cache miss is an error.
    pub(super) cached: ReadOptions,
    pub(super) full: ReadOptions,
}

impl PointReads {
    pub(super) fn new(snapshot: Option<&Snapshot<'_>>) -> PointReads {
        let [cached, full] = [ReadTier::BlockCache, ReadTier::All].map(|tier| {
            let mut options = ReadOptions::default();
            options.set_read_tier(tier);
            snapshot.inspect(|snapshot| options.set_snapshot(snapshot));
            options
        });
        PointReads { cached, full }
    }
}

impl Database {
    pub(super) fn note_miss(&self) {
        self.blocking_reads.fetch_add(1, Ordering::Relaxed);
        self.miss_memory.store(MISS_MEMORY, Ordering::Relaxed);
    }

    pub(super) fn has_missed_lately(&self) -> bool {
        let count_down = |calls: u64| calls.checked_sub(1);
        self.miss_memory.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_ok()
    }

    /// Records whether the lookup of a prefetched key needed the disk.
    pub(super) fn note_lookup(&self, needed_file: bool) {
        let step = |score: u64| match needed_file {
            true => (score < MAX_FILE_READ_SCORE).then_some(score + 1),
            false => score.checked_sub(1),
        };
        let _ = self.file_read_score.try_update(Ordering::Relaxed, Ordering::Relaxed, step);
    }

    /// Whether most of the recent lookups needed the disk, so that trying the caches first would be wasted.
    pub(super) fn mostly_reads_files(&self) -> bool {
        self.file_read_score.load(Ordering::Relaxed) > MAX_FILE_READ_SCORE / 2
    }

    /// Reads a record for a prefetch. Blocks.
    pub(super) fn load(
        &self,
        key: &[u8],
        options: &PointReads,
    ) -> Result<Option<Bytes>, StorageError> {
        let before = page_cache::waits_on_thread();
        let found = self.read_files(|| self.get_with(Family::Data, key, &options.full));
        self.note_lookup(page_cache::waits_on_thread() > before);
        found
    }

    /// There is no multi-get, because RocksDB's reports a cache miss as an empty value.
    pub(super) fn get(
        &self,
        family: Family,
        key: &[u8],
        options: &PointReads,
    ) -> Result<Option<Bytes>, StorageError> {
        let read = || self.read_files(|| self.get_with(family, key, &options.full));
        if !is_on_runtime() {
            return read();
        }
        // Any error other than a miss recurs on the second read.
        self.get_now(family, key, options).or_else(|_| {
            self.note_miss();
            block_in_place(read)
        })
    }

    /// Fails if it would have to wait for the disk.
    pub(super) fn get_now(
        &self,
        family: Family,
        key: &[u8],
        options: &PointReads,
    ) -> Result<Option<Bytes>, StorageError> {
        page_cache::without_waiting(|| self.get_with(family, key, &options.full))
            .unwrap_or_else(|| self.get_with(family, key, &options.cached))
    }

    pub(super) fn get_with(
        &self,
        family: Family,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StorageError> {
        // The whole key comes first, because a write may fold it between the two reads.
        if let Some(value) = self.get_stored(family, key, options)? {
            return Ok(Some(Bytes::copy_from_slice(&value)));
        }
        let Some(folded) = self.folded_key(key) else { return Ok(None) };
        let stored = self.get_stored(family, &folded, options)?;
        stored.map(|stored| Ok(self.split_folded(&stored)?.1)).transpose()
    }

    pub(super) fn get_stored(
        &self,
        family: Family,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<DBPinnableSlice<'_>>, StorageError> {
        let found = self.db.get_pinned_cf_opt(self.handle(family)?, key, options);
        found.map_err(|error| self.error("reading a key", &error))
    }

    /// Scans `snapshot`, or else the present state.
    pub(super) fn scan<'a>(
        &'a self,
        family: Family,
        range: &KeyRange,
        reverse: bool,
        snapshot: Option<&'a Snapshot<'a>>,
        fills_cache: bool,
    ) -> Scan<'a> {
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let stored = |range| self.scan_stored(family, range, reverse, snapshot, fills_cache);
        Box::new(Unfolding::new(range, stored))
    }

    /// Like [`Database::scan`], but long keys stay folded. The range must not be empty.
    fn scan_stored<'a>(
        &'a self,
        family: Family,
        range: KeyRange,
        reverse: bool,
        snapshot: Option<&'a Snapshot<'a>>,
        fills_cache: bool,
    ) -> RocksScan<'a> {
        RocksScan {
            database: self,
            iterator: None,
            moment: snapshot
                .map_or_else(|| ScanSnapshot::Own(self.db.snapshot()), ScanSnapshot::Of),
            family,
            range,
            reverse,
            fills_cache,
            phase: Phase::first(),
            last: None,
            ahead: VecDeque::new(),
            returned: 0,
            read_bytes: 0,
        }
    }
}

type Row = Result<(Bytes, Bytes), StorageError>;
type LentRow<'a> = (&'a [u8], &'a [u8]);

/// The snapshot that a scan reads. It stays the same when the scan replaces its iterator.
enum ScanSnapshot<'a> {
    Own(Snapshot<'a>),
    Of(&'a Snapshot<'a>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Reads only what is in memory.
    Cached,
    /// After a cache miss: reads ahead off the runtime.
    Blocking,
    /// Not on a runtime, so reads may block.
    Direct,
    Done,
}

impl Phase {
    fn first() -> Phase {
        if is_on_runtime() { Phase::Cached } else { Phase::Direct }
    }
}

/// A RocksDB iterator as a [`Scan`].
pub(super) struct RocksScan<'a> {
    pub(super) database: &'a Database,
    /// Declared before `moment`, so that it is dropped first.
    iterator: Option<DBRawIterator<'a>>,
    moment: ScanSnapshot<'a>,
    family: Family,
    pub(super) range: KeyRange,
    pub(super) reverse: bool,
    fills_cache: bool,
    phase: Phase,
    /// The last key that the iterator has read. A new one continues after it.
    last: Option<Vec<u8>>,
    ahead: VecDeque<Row>,
    returned: usize,
    /// The size of the values that were read.
    read_bytes: usize,
}

impl<'a> RocksScan<'a> {
    fn snapshot(&self) -> &Snapshot<'a> {
        match &self.moment {
            ScanSnapshot::Own(snapshot) => snapshot,
            ScanSnapshot::Of(snapshot) => snapshot,
        }
    }

    /// Continues with another range of the same snapshot, and frees the rows that it holds.
    pub(super) fn restart(&mut self, range: KeyRange) {
        self.phase = if range.is_empty() { Phase::Done } else { Phase::first() };
        (self.range, self.iterator, self.last) = (range, None, None);
        self.ahead.clear();
    }

    /// Reads a row that this scan has returned.
    pub(super) fn reread(&self, key: Bytes) -> Row {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot());
        options.fill_cache(self.fills_cache);
        let database = self.database;
        let read = || database.read_files(|| database.get_with(self.family, &key, &options));
        let value = if is_on_runtime() { block_in_place(read) } else { read() }?;
        let lost =
            || StorageError::corruption(self.database.path.display(), "a scanned row is missing");
        Ok((key, value.ok_or_else(lost)?))
    }

    /// An iterator at the first row after `last`.
    fn seek(&mut self) -> Result<DBRawIterator<'a>, StorageError> {
        match self.last.take() {
            Some(last) if self.reverse => self.range.end = Some(last.into()),
            Some(last) => self.range.start = [&last[..], &[0]].concat().into(),
            None => {}
        }
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot());
        options.fill_cache(self.fills_cache);
        if self.phase == Phase::Cached {
            options.set_read_tier(ReadTier::BlockCache);
            options.set_max_skippable_internal_keys(MAX_SKIPPED_ON_RUNTIME);
        }
        options.set_iterate_lower_bound(&self.range.start[..]);
        if let Some(end) = &self.range.end {
            options.set_iterate_upper_bound(&end[..]);
        }
        let handle = self.database.handle(self.family)?;
        let mut iterator = self.database.db.raw_iterator_cf_opt(handle, options);
        match self.reverse {
            true => iterator.seek_to_last(),
            false => iterator.seek_to_first(),
        }
        Ok(iterator)
    }

    /// Moves to the next row. Changes the phase if there is none.
    fn advance(&mut self) -> Result<Option<LentRow<'_>>, StorageError> {
        let (database, phase) = (self.database, self.phase);
        match phase {
            Phase::Cached => self.step()?,
            _ => database.read_files(|| {
                self.phase = phase;
                self.step()
            })?,
        }
        let value = self.iterator.as_ref().and_then(DBRawIterator::value);
        self.read_bytes += value.map_or(0, <[u8]>::len);
        Ok(self.last.as_deref().zip(value))
    }

    fn copy_next(&mut self) -> Option<Row> {
        let copy = |(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.advance().map(|row| row.map(copy)).transpose()
    }

    /// One attempt of [`RocksScan::advance`]. It leaves an iterator only if that is at a row.
    fn step(&mut self) -> Result<(), StorageError> {
        let before = skipped_on_thread();
        match &mut self.iterator {
            Some(iterator) if self.reverse => iterator.prev(),
            Some(iterator) => iterator.next(),
            None => self.iterator = Some(self.seek().inspect_err(|_| self.phase = Phase::Done)?),
        }
        let skipped = skipped_on_thread().saturating_sub(before);
        if let Some(key) = self.iterator.as_ref().and_then(DBRawIterator::key) {
            key.clone_into(self.last.get_or_insert_default());
        } else {
            // An error also invalidates the iterator, and must not be mistaken for the end.
            match self.iterator.take().map(|iterator| iterator.status()) {
                Some(Err(error))
                    if self.phase == Phase::Cached && error.kind() == ErrorKind::Incomplete =>
                {
                    self.phase = Phase::Blocking;
                    return Ok(());
                }
                status => {
                    self.phase = Phase::Done;
                    status.transpose().map_err(|error| self.database.error("scanning", &error))?;
                }
            }
        }
        if skipped > 0 {
            self.report_tombstones(skipped);
        }
        Ok(())
    }

    fn report_tombstones(&self, skipped: u64) {
        let total = &self.database.skipped_tombstones;
        total.fetch_add(skipped, Ordering::Relaxed);
        if skipped >= TOMBSTONE_RUN {
            let mut visited = self.range.clone();
            match self.iterator.as_ref().and_then(DBRawIterator::key).map(Bytes::copy_from_slice) {
                Some(key) if self.reverse => visited.start = key,
                Some(key) => visited.end = Some(key),
                None => {}
            }
            let maintenance = &self.database.maintenance;
            maintenance.garbage(self.family).skipped(skipped, visited);
        }
    }

    fn read_ahead(&mut self) {
        let (rows, mut bytes) = (self.returned.clamp(READ_AHEAD_ROWS.0, READ_AHEAD_ROWS.1), 0);
        while self.phase != Phase::Done && self.ahead.len() < rows && bytes < READ_AHEAD_BYTES {
            let row = self.copy_next();
            bytes +=
                row.iter().flatten().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            self.ahead.extend(row);
        }
    }

    /// Counts a row, and returns whether it may be read without leaving the runtime.
    fn may_step_here(&mut self) -> bool {
        self.returned += 1;
        let is_long = self.returned > MAX_ROWS_ON_RUNTIME || self.read_bytes > MAX_BYTES_ON_RUNTIME;
        self.phase == Phase::Direct || (self.phase == Phase::Cached && !is_long)
    }

    fn leave_runtime<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let has_missed = self.phase == Phase::Blocking;
        self.database.blocking_reads.fetch_add(has_missed.into(), Ordering::Relaxed);
        block_in_place(|| read(self))
    }

    /// Lends the rows to a visitor. It leaves the runtime at most once, for all remaining rows.
    fn lend(&mut self, mut visit: impl FnMut(&[u8], &[u8]) -> bool) -> Result<(), StorageError> {
        let mut step = |scan: &mut Self| {
            if scan.advance()?.is_some_and(|(key, value)| !visit(key, value)) {
                scan.phase = Phase::Done;
            }
            Ok(())
        };
        while self.may_step_here() {
            step(self)?;
        }
        if self.phase == Phase::Done {
            return Ok(());
        }
        self.leave_runtime(|scan| {
            while scan.phase != Phase::Done {
                step(scan)?;
            }
            Ok(())
        })
    }
}

impl Iterator for RocksScan<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        if self.may_step_here()
            && let Some(row) = self.copy_next()
        {
            return Some(row);
        }
        if self.phase != Phase::Done && self.ahead.is_empty() {
            self.leave_runtime(Self::read_ahead);
        }
        self.ahead.pop_front()
    }
}

/// A point-in-time view of the database.
pub(super) struct RocksSnapshot {
    /// Holds the snapshot's raw pointer, so it is declared, and therefore dropped, first.
    options: PointReads,
    /// Must be dropped before `database`, which it uses to release itself.
    snapshot: Snapshot<'static>,
    database: Arc<Database>,
    records: Arc<RecordCache>,
    /// A version of `records` whose writes are all in the snapshot.
    version: u64,
    /// By the hash of their key. Each of the readers that share a snapshot begins with its region's row.
    region_rows: [OnceLock<(Bytes, Option<Bytes>)>; REGION_ROWS],
}

impl RocksSnapshot {
    pub(super) fn new(database: Arc<Database>, records: Arc<RecordCache>) -> Self {
        let version = records.last_written();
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
        let options = PointReads::new(Some(&snapshot));
        Self { options, snapshot, database, records, version, region_rows: Default::default() }
    }
}

impl View for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let read = || self.database.get(family, key, &self.options);
        match family {
            Family::Data => self.records.get_or_read_as_of(self.version, key, read),
            Family::Region => {
                let slot = &self.region_rows[xxh3_64(key) as usize % REGION_ROWS];
                match slot.get() {
                    Some((known, row)) if known == key => Ok(row.clone()),
                    _ => read().inspect(|row| {
                        slot.get_or_init(|| (Bytes::copy_from_slice(key), row.clone()));
                    }),
                }
            }
            _ => read(),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.database.scan(family, range, reverse, Some(&self.snapshot), true)
    }

    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.database.scan(family, range, reverse, Some(&self.snapshot), false)
    }

    fn visit(
        &self,
        family: Family,
        range: &KeyRange,
        visit: Visitor<'_>,
    ) -> Result<(), StorageError> {
        let is_long = |key: &[u8]| key.len() > HEAD_BYTES;
        if range.is_empty() || is_long(&range.start) || range.end.as_deref().is_some_and(is_long) {
            return visit_scan(self.scan(family, range, false), visit);
        }
        // Long keys must be unfolded and sorted, so an ordinary scan takes over at the first.
        let mut rest = None;
        let snapshot = Some(&self.snapshot);
        self.database.scan_stored(family, range.clone(), false, snapshot, true).lend(
            |key, value| {
                if is_long(key) {
                    let start = [&key[..HEAD_BYTES], &[0]].concat().into();
                    rest = Some(KeyRange { start, end: range.end.clone() });
                }
                rest.is_none() && visit(key, value)
            },
        )?;
        rest.map_or(Ok(()), |rest| visit_scan(self.scan(family, &rest, false), visit))
    }
}
