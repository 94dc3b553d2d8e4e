//! One RocksDB instance with a column family per [`Family`].
//!
//! | Module | Contents |
//! |---|---|
//! | `view`, `shared_snapshot` | reads, scans and snapshots |
//! | `base`, `flush_hook` | writes without the write-ahead log, beneath a [journal](crate::journal) |
//! | `record_cache`, `id_filter` | answer most point reads without RocksDB |
//! | `garbage`, `maintenance` | compact deleted and overwritten data without waiting for new writes |
//! | `page_cache` | reads a file on a runtime's worker if that needs no disk |
//! | `rereads` | repeats a read after a disk error |
//! | `blobs` | keeps large values out of compactions |
//! | `long_keys` | moves most of a long key into its value |
//! | `free_space` | rejects writes that the disk has no space for |
//! | `scaling` | uses more of the machine while the disk has enough space |
//! | [`options`] | settings and their rationale |
//! | [`wal_check`] | detects write-ahead log (WAL) corruption that RocksDB misses |
//! | [`wal_predecessor`] | recovers from a full disk or a power loss at a switch of WAL files |
//! | [`process_exit`] | prevents a crash during process exit |
//!
//! # Invariants
//!
//! - A write reaches only the memtable and the WAL in the page cache. `sync` makes all earlier
//!   writes durable.
//! - An operation that needs a new WAL file starts only if there is space for one. Otherwise
//!   RocksDB would reject all writes until reopened.
//! - A database directory without its `CURRENT` file is treated as corrupt, not as new.

mod base;
mod blobs;
mod flush_hook;
mod free_space;
mod garbage;
mod id_filter;
mod long_keys;
mod maintenance;
pub mod options;
mod page_cache;
mod process_exit;
mod record_cache;
mod rereads;
mod scaling;
mod shared_snapshot;
mod view;
pub mod wal_check;
mod wal_format;
mod wal_predecessor;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use rocksdb::{ColumnFamily, ColumnFamilyDescriptor, DB, ErrorKind, WriteOptions, properties};

pub(crate) use self::base::read_position;
pub use self::options::{MAX_OPEN_FILES, RocksOptions};
pub use self::process_exit::exit_immediately;
pub use self::record_cache::RecordCache;
pub use self::rereads::REREAD_TIMEOUT;
pub use self::scaling::Scaling;
pub use self::view::skipped_on_thread;
use self::{
    free_space::Allowance,
    id_filter::IdFilters,
    maintenance::Maintenance,
    process_exit::{DropBeforeExit, before_exit},
    scaling::Scaler,
    shared_snapshot::SharedSnapshot,
    view::{PointReads, RocksSnapshot},
};
use crate::{
    Engine, EngineStats, Family, IoWatch, KeyRange, Op, Reserve, Space, StorageError, View,
    WriteBatch,
    engine::Scan,
    journal::{Base, FlushHook, Position},
};

/// RocksDB behind the [`Engine`] contract.
pub struct RocksEngine {
    database: Arc<Database>,
    reads: PointReads,
    records: Arc<RecordCache>,
    ids: IdFilters,
    snapshot: SharedSnapshot<RocksSnapshot>,
    /// Keeps `records`, `ids` and `snapshot` in step with the database.
    writer: parking_lot::Mutex<()>,
    writes: AtomicU64,
    syncs: AtomicU64,
}

/// State shared by an engine and its snapshots. The database closes when the last of them is dropped.
struct Database {
    db: DropBeforeExit<DB>,
    path: PathBuf,
    io: Arc<IoWatch>,
    last_read_failure: rereads::LastFailure,
    spare_disk_bytes: u64,
    allowance: parking_lot::Mutex<Allowance>,
    /// The base size of the write buffers.
    write_buffer_bytes: usize,
    scaler: Scaler,
    /// The block cache of all families, kept to report its usage.
    cache: rocksdb::Cache,
    cache_bytes: usize,
    written_bytes: AtomicU64,
    skipped_tombstones: AtomicU64,
    blocking_reads: AtomicU64,
    /// The time that writes have stalled outside RocksDB.
    stopped_micros: AtomicU64,
    /// Counts down from each cache miss.
    miss_memory: AtomicU64,
    /// Rises with each prefetched key that needed the disk, and falls with each that was in memory.
    file_read_score: AtomicU64,
    maintenance: Maintenance,
    /// Set once [`long_keys`] are folded.
    marker: OnceLock<Vec<u8>>,
    /// Present if the database is the base of a journal. Its flushes are then atomic.
    flush_hook: Option<Arc<OnceLock<FlushHook>>>,
}

impl RocksEngine {
    /// Opens the database in `path`, or creates it if the directory is empty or missing. The parent directory must
    /// exist.
    ///
    /// # Errors
    /// [`StorageError::Corruption`]: the files are inconsistent, or the write-ahead log is corrupt before its end.
    /// [`StorageError::Locked`]: the database is open elsewhere. [`StorageError::Closed`]: the process is exiting.
    /// [`StorageError::Internal`]: it has a journal, and needs [`JournalEngine`](crate::JournalEngine).
    /// Other errors come from the operating system.
    pub fn open(path: &Path, options: RocksOptions) -> Result<Self, StorageError> {
        Self::open_scaled(path, options, Scaling::default())
    }

    /// Like [`RocksEngine::open`], with the options and limits from [`Scaling::plan`].
    ///
    /// # Errors
    /// As [`RocksEngine::open`].
    pub fn open_scaled(
        path: &Path,
        options: RocksOptions,
        scaling: Scaling,
    ) -> Result<Self, StorageError> {
        let engine = before_exit(|| Self::open_now(path, options, scaling, false));
        let engine = engine.unwrap_or(Err(StorageError::Closed))?;
        if engine.position()?.is_some() {
            let detail = format!("{} has a journal: open it with JournalEngine", path.display());
            return Err(StorageError::Internal {
                doing: "opening the database",
                detail: detail.into(),
            });
        }
        Ok(engine)
    }

    /// Opens the database as the base of a journal.
    pub(crate) fn open_as_base(
        path: &Path,
        options: RocksOptions,
        scaling: Scaling,
    ) -> Result<Self, StorageError> {
        before_exit(|| Self::open_now(path, options, scaling, true))
            .unwrap_or(Err(StorageError::Closed))
    }

    fn open_now(
        path: &Path,
        options: RocksOptions,
        scaling: Scaling,
        is_base: bool,
    ) -> Result<Self, StorageError> {
        if !path.join("CURRENT").exists() {
            reject_orphaned_files(path)?;
        }
        wal_check::check_directory(path)?;
        let opening =
            |error: &rocksdb::Error| StorageError::from_rocks("opening the database", path, error);
        let spare_disk_bytes = options.spare_disk_bytes;
        let folds_long_keys = options.folds_long_keys;
        let write_buffer_bytes = options.write_buffer_bytes;
        let cache_bytes = options.block_cache_bytes;
        let records = Arc::new(RecordCache::new(options.record_cache_bytes));
        let ids = IdFilters::new(cache_bytes + options.record_cache_bytes);
        let mut settings =
            options::Settings::new(options, scaling).map_err(|error| opening(&error))?;
        let flush_hook = is_base.then(Arc::<OnceLock<FlushHook>>::default);
        if let Some(slot) = &flush_hook {
            settings.database.set_atomic_flush(true);
            flush_hook::install(&mut settings.database, slot);
        }
        let scaler = Scaler::new(path, scaling, settings.buffers.clone());
        // Opening flushes the write buffers of the previous process, into the space that it reserved for them.
        if scaler.reserve.held_bytes() > 0 {
            let released = scaler.reserve.give_up();
            released
                .map_err(|error| StorageError::from_io("releasing the reserve", path, &error))?;
        }
        let open = || {
            let families = Family::ALL
                .map(|family| ColumnFamilyDescriptor::new(family.name(), settings.family(family)));
            let default = ColumnFamilyDescriptor::new(
                rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
                settings.default_family(),
            );
            let families = families.into_iter().chain([default]);
            DB::open_cf_descriptors(&settings.database, path, families)
                .map_err(|error| opening(&error))
        };
        let db = match open() {
            Err(error) if error.is_corruption() => {
                let repaired = wal_predecessor::discard_wrong_length(path)?
                    || wal_predecessor::discard_after_lost_tail(path, &error.to_string())?;
                match repaired {
                    true => open()?,
                    // RocksDB reports the kind of WAL corruption, but not its location.
                    false => return Err(wal_check::locate_corruption(path)?.unwrap_or(error)),
                }
            }
            opened => opened?,
        };
        let marker = db.get(long_keys::MARKER_KEY).map_err(|error| opening(&error))?;
        let database = Database {
            db: DropBeforeExit::new(db),
            path: path.to_owned(),
            io: Arc::new(IoWatch::of_database(path)),
            last_read_failure: Default::default(),
            spare_disk_bytes,
            allowance: parking_lot::Mutex::default(),
            write_buffer_bytes,
            scaler,
            cache: settings.cache,
            cache_bytes,
            written_bytes: AtomicU64::new(0),
            skipped_tombstones: AtomicU64::new(0),
            blocking_reads: AtomicU64::new(0),
            stopped_micros: AtomicU64::new(0),
            miss_memory: AtomicU64::new(0),
            file_read_score: AtomicU64::new(0),
            maintenance: Maintenance::default(),
            marker: marker.map_or_else(OnceLock::new, OnceLock::from),
            flush_hook,
        };
        if folds_long_keys {
            database.fold_long_keys();
        }
        database.check_blob_files()?;
        database.inherit_garbage()?;
        Ok(Self {
            database: Arc::new(database),
            reads: PointReads::new(None),
            records,
            ids,
            snapshot: SharedSnapshot::new(),
            writer: parking_lot::Mutex::new(()),
            writes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        })
    }

    pub(crate) fn io_watch(&self) -> Arc<IoWatch> {
        self.database.io.clone()
    }

    /// Flushes all memtables to SST files. For tests and benchmarks.
    ///
    /// # Errors
    /// As [`Engine::sync`].
    pub fn flush(&self) -> Result<(), StorageError> {
        Family::ALL.into_iter().try_for_each(|family| self.flush_family(family))
    }

    /// [`RocksEngine::flush`] for one family.
    ///
    /// # Errors
    /// As [`Engine::sync`].
    pub fn flush_family(&self, family: Family) -> Result<(), StorageError> {
        self.database.flush(family)
    }

    /// Writes the `ops` of a batch. With a journal's `position`, they bypass the WAL. Returns `false`, with nothing written, if
    /// RocksDB would stall the write and `may_stall` is false.
    fn apply(
        &self,
        batch: &WriteBatch,
        ops: &mut [Op<'_>],
        position: Option<Position>,
        may_stall: bool,
    ) -> Result<bool, StorageError> {
        let mut rocks = rocksdb::WriteBatch::with_capacity_bytes(batch.size_bytes());
        // Group by family. Order matters only within a family, and RocksDB then needs only one memtable in the CPU
        // cache at a time.
        ops.sort_by_key(|op| op.family().index());
        let writer = self.writer.lock();
        for of_family in ops.chunk_by(|one, next| one.family() == next.family()) {
            let handle = self.database.handle(of_family[0].family())?;
            for (at, op) in of_family.iter().enumerate() {
                if self.database.write_folded(&mut rocks, *op, &of_family[..at])? {
                    continue;
                }
                match op {
                    Op::Put { key, value, .. } => rocks.put_cf(handle, key, value),
                    Op::Delete { key, .. } => rocks.delete_cf(handle, key),
                    Op::DeleteRange { start, end, .. } => rocks.delete_range_cf(handle, start, end),
                }
            }
        }
        if let Some(position) = position {
            rocks.put(base::POSITION_KEY, base::encode(position).as_flattened());
        }
        let ops_of = |family: Family| {
            let start = ops.partition_point(|op| op.family() < family);
            &ops[start..ops.partition_point(|op| op.family() <= family)]
        };
        let is_empty =
            |range: &KeyRange| self.scan(Family::RequestIds, range, false).next().is_none();
        self.ids.add(ops_of(Family::RequestIds), is_empty);
        // By default a write goes into the log, without a sync.
        let mut options = WriteOptions::default();
        options.set_no_slowdown(!may_stall);
        options.disable_wal(position.is_some());
        let write = || self.database.db.write_opt(rocks, &options);
        let written = self.snapshot.write(|| self.records.write(ops_of(Family::Data), write));
        drop(writer);
        if !may_stall && written.as_ref().is_err_and(|error| error.kind() == ErrorKind::Incomplete)
        {
            return Ok(false);
        }
        written.map_err(|error| self.database.error("writing a batch", &error))?;
        let maintenance = &self.database.maintenance;
        for of_family in ops.chunk_by(|one, next| one.family() == next.family()) {
            let family = of_family[0].family();
            let mut garbage = maintenance.garbage(family);
            of_family.iter().for_each(|op| garbage.wrote(op));
            garbage.add(batch.replaced_bytes(family));
        }
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.database.written_bytes.fetch_add(batch.size_bytes() as u64, Ordering::Relaxed);
        Ok(true)
    }
}

/// Rejects a directory that has data files but no `CURRENT`. RocksDB would treat it as new and silently lose all data.
fn reject_orphaned_files(path: &Path) -> Result<(), StorageError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StorageError::from_io("listing", path, &error)),
    };
    for entry in entries {
        let entry = entry.map_err(|error| StorageError::from_io("listing", path, &error))?;
        let file = PathBuf::from(entry.file_name());
        if file
            .extension()
            .is_some_and(|extension| ["sst", "log", "journal"].iter().any(|it| extension == *it))
        {
            return Err(StorageError::corruption(
                path.display(),
                format!("it holds {} but its CURRENT file is gone", file.display()),
            ));
        }
    }
    Ok(())
}

impl Database {
    fn handle(&self, family: Family) -> Result<&ColumnFamily, StorageError> {
        // Opening fails if a family is missing.
        self.db.cf_handle(family.name()).ok_or_else(|| StorageError::Internal {
            doing: "looking up a family",
            detail: family.name().into(),
        })
    }

    fn property(&self, family: Family, name: &properties::PropName) -> u64 {
        let handle = self.handle(family).ok();
        let value = handle.and_then(|handle| self.db.property_int_value_cf(handle, name).ok());
        value.flatten().unwrap_or(0)
    }

    fn error(&self, doing: &'static str, error: &rocksdb::Error) -> StorageError {
        let error = StorageError::from_rocks(doing, &self.path, error);
        let found = &self.maintenance.found_corruption;
        found.fetch_or(error.is_corruption(), Ordering::Relaxed);
        error
    }
}

impl View for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let read = || self.database.get(family, key, &self.reads);
        match family {
            Family::Data => self.records.get_or_read(key, read),
            Family::RequestIds if self.ids.excludes(key) => Ok(None),
            _ => read(),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.database.scan(family, range, reverse, None, true)
    }
}

impl Engine for RocksEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.database.admit_write(batch.size_bytes())?;
        self.apply(batch, &mut batch.ops().collect::<Vec<_>>(), None, true).map(drop)
    }

    fn write_without_waiting(&self, batch: &WriteBatch) -> Result<bool, StorageError> {
        // Measuring the disk may wait, so it is left to `write`.
        if !self.database.allowance.lock().spend(Instant::now(), batch.size_bytes()) {
            return Ok(false);
        }
        self.apply(batch, &mut batch.ops().collect::<Vec<_>>(), None, false)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        let _in_flight = self.database.io.begin();
        match self.database.db.flush_wal(true) {
            Ok(()) => Ok(()),
            // A failed sync is always fatal, even on a full disk, because written batches did not reach the disk.
            Err(error) => Err(StorageError::Io {
                doing: "syncing the write-ahead log",
                detail: error.to_string().into(),
            }),
        }
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.snapshot
            .get_or_take(|| RocksSnapshot::new(self.database.clone(), self.records.clone()))
    }

    fn uncached(&self, keys: &mut dyn Iterator<Item = Bytes>) -> Vec<Bytes> {
        let (database, reads) = (&self.database, &self.reads);
        if !database.has_missed_lately() {
            return Vec::new();
        }
        if database.mostly_reads_files() {
            return keys.filter(|key| self.records.get(key).is_none()).collect();
        }
        // A probe that succeeds is the key's only lookup, and saves the trip to another thread.
        let is_missing = |key: &Bytes| {
            let probe = || {
                let found = database.get_now(Family::Data, key, reads);
                found.inspect(|_| database.note_lookup(false))
            };
            self.records.get_or_read(key, probe).is_err()
        };
        keys.filter(is_missing).collect()
    }

    fn load(&self, keys: &[Bytes], max_bytes: usize) {
        self.database.note_miss();
        let mut bytes = 0;
        for key in keys {
            let read = || self.database.load(key, &self.reads);
            bytes +=
                self.records.get_or_read(key, read).ok().flatten().map_or(0, |value| value.len());
            if bytes > max_bytes {
                return;
            }
        }
    }

    fn clear_cache(&self) {
        self.records.clear();
        let mut cache = self.database.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.database.cache_bytes);
    }

    fn reclaim(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.database.reclaim(stop)
    }

    fn maintain(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.database.maintain(stop)
    }

    fn resume_maintenance(&self) {
        self.database.maintenance.found_corruption.store(false, Ordering::Relaxed);
    }

    fn stats(&self) -> EngineStats {
        let database = &self.database;
        let property = |family, name| database.property(family, name);
        // RocksDB keeps database-wide values in its default family.
        let of_database = |name| database.db.property_int_value(name).ok().flatten().unwrap_or(0);
        let report = database.db.property_value(properties::DBSTATS).ok().flatten();
        let sum = |name| Family::ALL.iter().map(|family| property(*family, name)).sum();
        let space = Space::of(&database.path);
        EngineStats {
            disk_bytes: disk_bytes(&database.path)
                .saturating_sub(database.scaler.reserve.held_bytes()),
            free_disk_bytes: space.map(|space| space.free_bytes),
            total_disk_bytes: space.map(|space| space.total_bytes),
            memtable_bytes: sum(properties::SIZE_ALL_MEM_TABLES),
            cache_bytes: database.cache.get_usage() as u64,
            record_cache_bytes: self.records.used_bytes(),
            blocking_reads: database.blocking_reads.load(Ordering::Relaxed),
            table_reader_bytes: sum(properties::ESTIMATE_TABLE_READERS_MEM),
            estimated_keys: Family::ALL
                .map(|family| property(family, properties::ESTIMATE_NUM_KEYS)),
            pending_compaction_bytes: sum(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            background_errors: of_database(properties::BACKGROUND_ERRORS),
            write_stalled: of_database(properties::IS_WRITE_STOPPED) > 0
                || of_database(properties::ACTUAL_DELAYED_WRITE_RATE) > 0,
            write_stall_time: report.as_deref().and_then(stall_time).unwrap_or_default()
                + Duration::from_micros(database.stopped_micros.load(Ordering::Relaxed)),
            skipped_tombstones: database.skipped_tombstones.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            written_bytes: database.written_bytes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
        }
    }
}

/// Parses `Cumulative stall: 00:01:2.500 H:M:S` in the `rocksdb.dbstats` report. The only other
/// source is RocksDB's statistics, which slow down every operation.
fn stall_time(report: &str) -> Option<Duration> {
    let (_, rest) = report.split_once("Cumulative stall: ")?;
    let (time, _) = rest.split_once(" H:M:S")?;
    let add = |sum: f64, part: &str| Some(sum * 60.0 + part.parse::<f64>().ok()?);
    Duration::try_from_secs_f64(time.split(':').try_fold(0.0, add)?).ok()
}

/// The total size of a database's files. Files that are deleted during the listing are skipped.
pub(crate) fn disk_bytes(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else {
        return 0;
    };
    entries
        .filter_map(|entry| entry.ok()?.metadata().ok())
        .filter(fs::Metadata::is_file)
        .map(|metadata| metadata.len())
        .sum()
}
