//! Runs a store on the real [`JournalEngine`], over simulated files and a simulated RocksDB.
//!
//! Every batch also goes to the disk's [`MemoryEngine`], the *model*. The model decides which writes and syncs fail and which
//! batches a crash loses, and the observers read it. The store reads the journal's engine, and restarts from what that recovers.
//! A crash that loses batches leaves the files as they were during the append of the first lost one.
//! Some writes first meet a full or stalled disk beneath the journal, which must take them back.
//!
//! Invariant: a correct journal changes no event of a run. It has its own RNG, and takes no simulated time.

use crate::bugs::Bugs;
use crate::read_errors::Unreadable;
use crate::record_cache::{CAPACITY_BYTES, CachedSnapshot};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_storage::journal::simulated::{CrashPoint, Disk, Image, Rng, copy_of};
use rdb_storage::rocks::RecordCache;
use rdb_storage::{
    Engine, EngineStats, Family, JournalEngine, JournalOptions, KeyRange, MemoryEngine, Scan,
    StorageError, View, WriteBatch,
};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The journal's limit, in segments.
const SEGMENTS: usize = 16;

/// Counts of what journals did before their stores crashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalCoverage {
    /// Journals that were replayed.
    pub recoveries: u64,
    /// Replays that a power loss interrupted.
    pub interrupted_replays: u64,
    /// Writes that a full or stalled disk rejected.
    pub failed_writes: u64,
    /// Crashes that left a part of a record.
    pub torn_records: u64,
    /// Segments that were released and then overwritten.
    pub reused_segments: u64,
    /// Log rows that moved from memory to the base.
    pub spilled_rows: u64,
}

impl std::iter::Sum for JournalCoverage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| JournalCoverage {
            recoveries: sum.recoveries + one.recoveries,
            interrupted_replays: sum.interrupted_replays + one.interrupted_replays,
            failed_writes: sum.failed_writes + one.failed_writes,
            torn_records: sum.torn_records + one.torn_records,
            reused_segments: sum.reused_segments + one.reused_segments,
            spilled_rows: sum.spilled_rows + one.spilled_rows,
        })
    }
}

/// The journal of one disk, the same across its store's restarts.
pub struct Journal {
    model: Arc<MemoryEngine>,
    options: JournalOptions,
    /// Whether the model has flipped bits. The store then reads the model, which reports them.
    is_corrupted: AtomicBool,
    pub(crate) fails_reads: AtomicBool,
    state: Mutex<State>,
}

struct State {
    rng: Xoshiro256PlusPlus,

    /// The journal of the running process.
    open: Option<Arc<Open>>,
    /// The files of a stopped process.
    image: Option<Image>,
    /// One for each of the latest batches, oldest first. They include all unsynced ones since the journal started.
    crash_points: VecDeque<CrashPoint>,
    coverage: JournalCoverage,
}

/// An engine and the disk beneath it.
struct Open {
    engine: JournalEngine,
    disk: Disk,
}

impl Open {
    fn new(disk: Disk, options: JournalOptions) -> Result<Arc<Open>, StorageError> {
        Ok(Arc::new(Open { engine: disk.open_engine(options)?, disk }))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // The disk's flush hook refers to the disk.
        self.disk.kill();
    }
}

/// An error without an injected fault is a bug. The store would treat it as a disk fault, and hide it.
fn must<T>(result: Result<T, StorageError>) -> T {
    result.unwrap_or_else(|error| panic!("the journal failed on a healthy disk: {error}"))
}

impl Journal {
    /// Creates the journal of a new disk. The limits are small enough to be reached every few seconds.
    pub(crate) fn new(model: Arc<MemoryEngine>, seed: u64) -> Journal {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let segment_bytes: usize = if rng.random_bool(0.5) { 8 << 10 } else { 16 << 10 };
        let memory_bytes = if rng.random_bool(0.5) { 8 << 10 } else { 64 << 10 };
        let options =
            JournalOptions::exact(memory_bytes, SEGMENTS * segment_bytes, segment_bytes, seed);
        let state = State {
            rng,
            open: None,
            image: None,
            crash_points: VecDeque::new(),
            coverage: JournalCoverage::default(),
        };
        Journal {
            model,
            options,
            fails_reads: false.into(),
            is_corrupted: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    /// Returns the engine of a new process, after replaying the journal if there is one.
    pub(crate) fn open(self: &Arc<Self>, bugs: &Bugs) -> Result<Arc<dyn Engine>, StorageError> {
        let mut state = self.state.lock();
        if let Some(mut image) = state.image.clone() {
            bugs.alter_journal(&mut image);
            let (is_durable, disk) = (image.is_durable(), Disk::from_image(image)?);
            while is_durable && state.rng.random_ratio(1, 3) {
                let rng = &mut Rng::new(state.rng.random());
                state.coverage.interrupted_replays +=
                    u64::from(disk.interrupt_replay(self.options, rng));
            }
            (state.open, state.image) = (Some(Open::new(disk, self.options)?), None);
            state.coverage.recoveries += 1;
        } else {
            state.open = (!self.is_corrupted.load(Relaxed)).then(|| must(self.start()));
        }
        Ok(Arc::new(ProcessEngine {
            journal: self.clone(),
            open: state.open.clone(),
            cache: RecordCache::new(CAPACITY_BYTES).into(),
        }))
    }

    /// Copies the model into a new base, and starts the journal.
    fn start(&self) -> Result<Arc<Open>, StorageError> {
        let open = Open::new(Disk::default(), self.options)?;
        open.engine.write(&copy_of(self.model.as_ref())?)?;
        open.engine.start_journal()?;
        Ok(open)
    }

    /// Syncs the journal. Must precede every sync of the model.
    pub(crate) fn sync(&self) {
        if let Some(open) = &self.state.lock().open {
            must(open.engine.sync());
        }
    }

    /// Ends the process. The first `kept` of the model's unsynced batches survive, and `lost` others do not.
    pub(crate) fn crash(&self, kept: usize, lost: usize) {
        let mut state = self.state.lock();
        let points = std::mem::take(&mut state.crash_points);
        let Some(open) = state.open.take() else { return };
        state.coverage.reused_segments += open.disk.reused_segments();
        state.coverage.spilled_rows += open.disk.spilled_rows();
        let now = open.disk.crash_point();
        // If a batch from before the journal is lost, so is the journal.
        let Some(first_lost) = points.len().checked_sub(lost) else { return };
        let point = points.get(first_lost).unwrap_or(&now);
        let mut image = point.image(kept > 0);
        let is_torn = point.tear(&mut image, &mut Rng::new(state.rng.random()));
        state.coverage.torn_records += u64::from(is_torn);
        if self.model.is_failing() {
            point.fail_sync(&mut image);
        }
        state.image = Some(image);
    }

    /// Records the synced position, as a shutdown does.
    pub(crate) fn close(&self) {
        self.sync();
        if let Some(open) = &self.state.lock().open {
            must(open.engine.raise_watermark());
        }
    }

    /// Zeroes all but the start of a stopped store's last segment.
    pub(crate) fn damage_end(&self) {
        if let Some(bytes) =
            self.state.lock().image.as_mut().and_then(|it| it.segments.values_mut().next_back())
        {
            let kept = bytes.len() / 8;
            bytes[kept..].fill(0);
        }
    }

    /// Records whether the model has flipped bits.
    pub(crate) fn set_corrupted(&self, is_corrupted: bool) {
        self.is_corrupted.store(is_corrupted, Relaxed);
    }

    /// The rows of the journal's engine, if the store reads those.
    pub(crate) fn contents(&self) -> Option<Arc<dyn View>> {
        let open = self.state.lock().open.clone();
        open.filter(|_| !self.is_corrupted.load(Relaxed)).map(|open| open.engine.snapshot())
    }

    pub(crate) fn coverage(&self) -> JournalCoverage {
        self.state.lock().coverage
    }
}

/// The engine of one process.
struct ProcessEngine {
    journal: Arc<Journal>,
    open: Option<Arc<Open>>,
    cache: Arc<RecordCache>,
}

impl ProcessEngine {
    fn wrap(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        if self.journal.fails_reads.load(Relaxed) {
            Arc::new(Unreadable(view))
        } else {
            CachedSnapshot::of(view, &self.cache)
        }
    }

    /// The engine that serves reads.
    fn source(&self) -> &dyn Engine {
        match &self.open {
            Some(open) if !self.journal.is_corrupted.load(Relaxed) => &open.engine,
            _ => self.journal.model.as_ref(),
        }
    }
}

impl View for ProcessEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if self.journal.fails_reads.load(Relaxed) {
            return self.snapshot().get(family, key);
        }
        let read = || self.source().get(family, key);
        if family == Family::Data { self.cache.get_or_read(key, read) } else { read() }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.source().scan(family, range, reverse)
    }
}

impl Engine for ProcessEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let journal = &self.journal;
        let records = Vec::from_iter(batch.ops().filter(|it| it.family() == Family::Data));
        self.cache.write(&records, || journal.model.write(batch))?;
        let mut state = journal.state.lock();
        let Some(open) = &self.open else { return Ok(()) };
        let fault = state.rng.random_ratio(1, 16).then(|| Rng::new(state.rng.random()));
        let is_written =
            fault.map(|mut rng| must(open.disk.write_under_fault(&open.engine, batch, &mut rng)));
        state.coverage.failed_writes += u64::from(is_written == Some(false));
        if is_written != Some(true) {
            must(open.engine.write(batch));
        }
        state.crash_points.push_back(open.disk.take_append());
        let synced = state.crash_points.len().saturating_sub(journal.model.unsynced_batches());
        state.crash_points.drain(..synced);
        // The work of background threads.
        must(match state.rng.random_range(0..4_000_u32) {
            0 => open.engine.reclaim(&|| false),
            1..5 => open.disk.flush(),
            5..13 => open.engine.maintain(&|| false),
            13..25 => open.engine.raise_watermark(),
            _ => Ok(()),
        });
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.journal.sync();
        self.journal.model.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.wrap(self.source().snapshot())
    }

    fn snapshot_without_logs(&self) -> Arc<dyn View> {
        self.wrap(self.source().snapshot_without_logs())
    }

    fn stats(&self) -> EngineStats {
        self.journal.model.stats()
    }
}
