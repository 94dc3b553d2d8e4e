//! An engine whose only write-ahead log is a journal of append-only segments, shared by all regions.
//!
//! Each batch is one numbered record. Rows of the Raft and origin logs then stay in memory, where truncation usually
//! removes them. Those that outlive the memory or their segment are *spilled* into the base engine, RocksDB. All other rows
//! go to the base at once, without its write-ahead log, together with the journal's [`Position`].
//!
//! | Module | Contents |
//! |---|---|
//! | `format` | records |
//! | `files` | segment files |
//! | `log`, `recovery` | writing and reading segments |
//! | `salvage` | reading what is left of corrupt segments |
//! | `watermark` | the synced position, stored outside the segments |
//! | `rows`, `tables` | the log rows in memory, and reads that merge them with the base |
//! | `packed_ids` | request ids that share a row of the base |
//! | `writer` | the write path and its limits |
//! | [`simulated`] | segments and a base in memory, for tests and the simulator |
//!
//! An engine uses the base's own write-ahead log until [`Engine::start_journal`]. The switch copies nothing: it takes effect
//! with one synced write of the first position.
//!
//! # Invariants
//!
//! - Batches reach the base one at a time, in the order of their records. A snapshot therefore sees a prefix of them, and a
//!   replay gives the same state. Only the last record can be cancelled, so the next one waits for its batch.
//! - The base flushes all families and the position atomically, so its files hold a prefix of the records.
//! - That prefix is durable in the journal, because every flush syncs the journal first. Otherwise a power loss could keep
//!   a batch's data and lose its log rows.
//! - A segment is removed only if the *flushed* position has spilled all of its records.
//! - Recovery replays log operations after `spilled`, and all others after `applied`.
//! - A journal that ends below its watermark does not open.
//! - Maintenance never waits long for the writer. A write can stall until maintenance has freed disk space.

mod files;
mod format;
mod log;
mod packed_ids;
mod recovery;
mod rows;
mod salvage;
pub mod simulated;
mod tables;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_on_rocks;
mod watermark;
mod writer;

pub(crate) use salvage::salvage_directory;
pub use salvage::{JournalMark, Salvaged};

use std::{
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use self::{
    files::{Directory, Files},
    log::Log,
    packed_ids::PackedIds,
    tables::{LOGS, Tables},
    writer::Writer,
};
use crate::{
    Engine, EngineStats, Family, IoWatch, KeyRange, Op, RocksEngine, RocksOptions, Scaling, Scan,
    StorageError, View, WriteBatch,
};

/// The store is idle if less than this is written between two maintenance passes.
const IDLE_BYTES: u64 = 32 << 10;
/// The journal is emptied after this many idle passes. By then the logs have been truncated, so little is spilled.
const IDLE_PASSES: u64 = 3;
/// Maintenance leaves a step to a later pass if a write takes longer than this.
const WRITER_TIMEOUT: Duration = Duration::from_millis(250);

type WriterGuard<'a> = MutexGuard<'a, Option<Writer>>;

/// The limits of a [`JournalEngine`].
#[derive(Clone, Copy, Debug)]
pub struct JournalOptions {
    memory_bytes: usize,
    /// Bounds the segments that a recovery reads.
    journal_bytes: usize,
    segment_bytes: usize,
    /// Seeds the checksums. An existing journal keeps its own.
    salt: u64,
}

impl JournalOptions {
    /// Derives the limits from the store's memory budget and the size of its file system.
    pub fn plan(memory_bytes: usize, disk_bytes: u64) -> JournalOptions {
        let journal_bytes = (disk_bytes / 64).clamp(16 << 20, 512 << 20) as usize;
        let memory_bytes = (memory_bytes / 8).min(journal_bytes / 2);
        JournalOptions {
            memory_bytes,
            journal_bytes,
            segment_bytes: (memory_bytes / 4).clamp(1 << 20, 16 << 20),
            salt: uuid::Uuid::new_v4().as_u64_pair().1,
        }
    }

    /// Takes the limits and the salt as given, for the simulator.
    pub fn exact(
        memory_bytes: usize,
        journal_bytes: usize,
        segment_bytes: usize,
        salt: u64,
    ) -> JournalOptions {
        JournalOptions { memory_bytes, journal_bytes, segment_bytes: segment_bytes.max(1), salt }
    }

    /// The part of the memory budget that holds log rows.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}

/// The records that the base engine holds. `spilled <= applied`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The base has all operations of the records up to this one, except the puts of log rows.
    pub(crate) applied: u64,
    /// Up to this one it has those too, unless a later record replaced them.
    pub(crate) spilled: u64,
    pub(crate) salt: u64,
}

/// A function that must return before a flush can complete.
pub(crate) type FlushHook = Box<dyn Fn() + Send + Sync>;

/// The engine beneath a journal. It may flush at any time, but only all of its contents at once.
pub(crate) trait Base: Engine {
    /// Checks for disk space. Returns `false` if that would wait and `may_wait` is false.
    fn admit(&self, bytes: usize, may_wait: bool) -> Result<bool, StorageError>;

    /// Atomically writes `position` and `ops`, which are a part of `batch`. Only a flush makes them durable. Returns `false`,
    /// with nothing written, if the write would stall and `may_wait` is false.
    fn write_unlogged(
        &self,
        batch: &WriteBatch,
        ops: Vec<Op<'_>>,
        position: Position,
        may_wait: bool,
    ) -> Result<bool, StorageError>;

    /// Writes the first position as [`Engine::write`] would, so that [`Engine::sync`] makes it durable.
    fn write_first_position(&self, position: Position) -> Result<(), StorageError>;

    /// The latest position, or `None` before the switch.
    fn position(&self) -> Result<Option<Position>, StorageError>;

    /// A position that a crash cannot undo, if one is known.
    fn flushed_position(&self) -> Result<Option<Position>, StorageError>;

    fn flush_all(&self, waits: bool) -> Result<(), StorageError>;

    /// Sets the hook. Called at most once.
    fn before_flush(&self, hook: FlushHook);
}

/// RocksDB with a journal in place of its write-ahead log; see the [module](self).
pub struct JournalEngine {
    tables: Arc<Tables>,
    files: Arc<dyn Files>,
    io: Arc<IoWatch>,
    options: JournalOptions,
    /// `None` before the switch. Locked throughout every write.
    writer: Mutex<Option<Writer>>,
    /// The writer's log, so that a sync can overlap a write.
    log: OnceLock<Arc<Log>>,
    writes: AtomicU64,
    written_bytes: AtomicU64,
    syncs: AtomicU64,
    written_at_pass: AtomicU64,
    idle_passes: AtomicU64,
}

impl JournalEngine {
    /// Opens the database in `path` as [`RocksEngine::open_scaled`] does, and replays its journal if it has one.
    ///
    /// # Errors
    /// As [`RocksEngine::open`]. [`StorageError::Corruption`] also if a synced record is invalid or missing.
    pub fn open(
        path: &Path,
        rocks: RocksOptions,
        scaling: Scaling,
        options: JournalOptions,
    ) -> Result<JournalEngine, StorageError> {
        let base = RocksEngine::open_as_base(path, rocks, scaling)?;
        let io = base.io_watch();
        let files = Arc::new(Directory(path.to_owned(), io.clone()));
        JournalEngine::over(Arc::new(base), files, options).map(|it| JournalEngine { io, ..it })
    }

    /// The engine's reads, and the writes and syncs of its journal, while they are in flight.
    pub fn io_watch(&self) -> Arc<IoWatch> {
        self.io.clone()
    }

    /// Like [`JournalEngine::open`], with small budgets. For tools and tests.
    ///
    /// # Errors
    /// As [`JournalEngine::open`].
    pub fn open_default(path: &Path) -> Result<JournalEngine, StorageError> {
        let options = JournalOptions::plan(128 << 20, 4 << 30);
        JournalEngine::open(path, RocksOptions::default(), Scaling::default(), options)
    }

    fn over(
        base: Arc<dyn Base>,
        files: Arc<dyn Files>,
        options: JournalOptions,
    ) -> Result<JournalEngine, StorageError> {
        let position = base.position()?;
        let salt = position.map_or(options.salt, |position| position.salt);
        let engine = JournalEngine {
            tables: Arc::new(Tables::new(Arc::new(PackedIds::new(base)))),
            files,
            io: Arc::default(),
            options: JournalOptions { salt, ..options },
            writer: Mutex::new(None),
            log: OnceLock::new(),
            writes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            written_at_pass: AtomicU64::new(0),
            idle_passes: AtomicU64::new(0),
        };
        match position {
            Some(position) => engine.recover(position)?,
            None => recovery::check_unstarted(&*engine.files)?,
        }
        Ok(engine)
    }

    fn recover(&self, start: Position) -> Result<(), StorageError> {
        let (files, tables) = (&*self.files, &self.tables);
        // This comes first, because the base may flush what is replayed.
        recovery::make_durable(files)?;
        tables.note_emptied(tables.find_emptied());
        let mut position = start;
        let segments = recovery::replay(files, start, &mut |number, batch| {
            position.applied = position.applied.max(number);
            if number > start.applied {
                tables.apply(batch, number, position, true)?;
            } else {
                // Deletes are repeated in the base, because this replay may have spilled the rows that they remove.
                let logs: WriteBatch =
                    batch.ops().filter(|op| LOGS.contains(&op.family())).collect();
                tables.apply(&logs, number, position, true)?;
            }
            // Twice the limit, because the caches are still empty, and later records truncate most of these rows.
            if tables.memory_bytes() > 2 * self.options.memory_bytes {
                tables.spill(position, number)?;
                position.spilled = number;
            }
            Ok(())
        })?;
        let log = Log::open(Arc::clone(&self.files), self.options, &segments)?;
        log.raise_watermark()?;
        *self.writer.lock() = Some(self.attach(log, position.spilled));
        Ok(())
    }

    fn attach(&self, log: Log, spilled: u64) -> Writer {
        let log = Arc::clone(self.log.get_or_init(|| Arc::new(log)));
        Writer::new(log, Arc::clone(&self.tables), self.options, spilled)
    }

    /// Moves everything into RocksDB's files, and reduces the journal to one small segment.
    ///
    /// # Errors
    /// The disk is full or has failed. Written data is unchanged.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.flush_with(&|| Some(self.writer.lock()))
    }

    /// Like [`JournalEngine::flush`], but ends early on `stop` or behind a stalled write.
    fn try_flush(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        if self.log.get().is_none_or(|log| log.is_small()) {
            return Ok(());
        }
        self.flush_with(&|| if stop() { None } else { self.writer.try_lock_for(WRITER_TIMEOUT) })
    }

    fn flush_with<'a>(
        &self,
        lock: &dyn Fn() -> Option<WriterGuard<'a>>,
    ) -> Result<(), StorageError> {
        let last = self.log.get().map_or(0, |log| log.last());
        // A segment at a time, so that writes go on, and the base's own flushes free space meanwhile.
        loop {
            self.release(0)?;
            let Some(mut writer) = lock() else { return Ok(()) };
            let Some(writer) = writer.as_mut() else { break };
            if !writer.spill_segment(last)? {
                writer.empty()?;
                break;
            }
        }
        self.tables.base.flush_all(true)?;
        self.release(0)
    }

    fn release(&self, spare_bytes: usize) -> Result<(), StorageError> {
        self.log.get().map_or(Ok(()), |log| log.release(&*self.tables.base, spare_bytes).map(drop))
    }

    fn find_emptied_logs(&self) {
        let lock = || self.writer.try_lock_for(WRITER_TIMEOUT);
        let Some(spills) = lock().and_then(|writer| Some(writer.as_ref()?.spills)) else {
            return;
        };
        let emptied = self.tables.find_emptied();
        if let Some(writer) = lock()
            && writer.as_ref().is_some_and(|writer| writer.spills == spills)
        {
            self.tables.note_emptied(emptied);
        }
    }

    fn count_write(&self, batch: &WriteBatch) {
        self.writes.fetch_add(1, Relaxed);
        self.written_bytes.fetch_add(batch.size_bytes() as u64, Relaxed);
    }
}

/// Applies the journal in `path` to the `values` that the base engine has for some keys at `position`. Changes no file.
pub(crate) fn replay_rows(
    path: &Path,
    position: Position,
    (family, keys): (Family, &[&[u8]]),
    values: &mut [Option<Vec<u8>>],
) -> Result<(), StorageError> {
    recovery::replay(&Directory(path.to_owned(), Arc::default()), position, &mut |_, batch| {
        for op in batch.ops().filter(|op| op.family() == family) {
            for (&wanted, value) in keys.iter().zip(&mut *values) {
                match op {
                    Op::Put { key, value: new, .. } if key == wanted => *value = Some(new.to_vec()),
                    Op::Delete { key, .. } if key == wanted => *value = None,
                    Op::DeleteRange { start, end, .. } if start <= wanted && wanted < end => {
                        *value = None
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    })?;
    Ok(())
}

impl View for JournalEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.tables.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.tables.scan(family, range, reverse)
    }
}

impl Engine for JournalEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        match self.writer.lock().as_mut() {
            Some(writer) => _ = writer.write(batch, true)?,
            None => self.tables.base.write(batch)?,
        }
        self.count_write(batch);
        Ok(())
    }

    fn write_without_waiting(&self, batch: &WriteBatch) -> Result<bool, StorageError> {
        let Some(mut writer) = self.writer.try_lock() else {
            return Ok(false);
        };
        let is_written = match writer.as_mut() {
            Some(writer) => writer.write(batch, false)?,
            None => self.tables.base.write_without_waiting(batch)?,
        };
        if is_written {
            self.count_write(batch);
        }
        Ok(is_written)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.syncs.fetch_add(1, Relaxed);
        match self.log.get() {
            Some(log) => log.sync(),
            None => self.tables.base.sync(),
        }
    }

    fn raise_watermark(&self) -> Result<(), StorageError> {
        self.log.get().map_or(Ok(()), |log| log.raise_watermark())
    }

    fn journal_mark(&self) -> Option<JournalMark> {
        // A record can be synced before it is applied.
        let _writer = self.writer.try_lock_for(WRITER_TIMEOUT)?;
        Some(JournalMark { salt: self.options.salt, record: self.log.get()?.synced() })
    }

    fn start_journal(&self) -> Result<(), StorageError> {
        let (mut writer, base) = (self.writer.lock(), &self.tables.base);
        if writer.is_some() {
            return Ok(());
        }
        base.admit(self.options.segment_bytes, true)?;
        let log = Log::create(Arc::clone(&self.files), self.options)?;
        let position = Position { applied: 0, spilled: 0, salt: self.options.salt };
        // The sync also covers all earlier writes, which later syncs of the journal would not.
        let started = match base.write_first_position(position) {
            Err(error) if error.is_no_space() => return Err(error),
            written => written.and_then(|()| base.sync()).map_err(|error| log.fail(error)),
        };
        *writer = Some(self.attach(log, 0));
        started
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.tables.snapshot()
    }

    fn snapshot_without_logs(&self) -> Arc<dyn View> {
        self.tables.base.snapshot()
    }

    fn uncached(&self, keys: &mut dyn Iterator<Item = Bytes>) -> Vec<Bytes> {
        self.tables.base.uncached(keys)
    }

    fn load(&self, keys: &[Bytes], max_bytes: usize) {
        self.tables.base.load(keys, max_bytes);
    }

    fn clear_cache(&self) {
        self.tables.base.clear_cache();
    }

    fn reclaim(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        // Either step may free the space that the other needs.
        let emptied = self.try_flush(stop);
        let reclaimed = self.tables.base.reclaim(stop);
        emptied.and(reclaimed).and(self.release(0))
    }

    fn maintain(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        let written = self.written_bytes.load(Relaxed);
        let is_idle =
            written.saturating_sub(self.written_at_pass.swap(written, Relaxed)) < IDLE_BYTES;
        let idle_passes = if is_idle { self.idle_passes.load(Relaxed) + 1 } else { 0 };
        self.idle_passes.store(idle_passes, Relaxed);
        let trimmed = match idle_passes >= IDLE_PASSES {
            true => self.try_flush(stop),
            false => self.release(self.options.journal_bytes / 4),
        };
        let maintained = self.tables.base.maintain(stop);
        self.find_emptied_logs();
        trimmed.and(maintained)
    }

    fn resume_maintenance(&self) {
        self.tables.base.resume_maintenance();
    }

    fn stats(&self) -> EngineStats {
        let mut stats = self.tables.base.stats();
        stats.memtable_bytes += self.tables.memory_bytes() as u64;
        for (family, count) in LOGS.into_iter().zip(self.tables.counts()) {
            stats.estimated_keys[family.index()] += count as u64;
        }
        EngineStats {
            writes: self.writes.load(Relaxed),
            written_bytes: self.written_bytes.load(Relaxed),
            syncs: self.syncs.load(Relaxed),
            ..stats
        }
    }
}
