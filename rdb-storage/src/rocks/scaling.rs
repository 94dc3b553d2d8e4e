//! Grows the write buffers, and runs compactions in parallel, while the disk has space for that.
//!
//! The base size, [`RocksOptions::write_buffer_bytes`], is small enough for flushes and compactions to fit in the space that
//! a store keeps free. Larger buffers flush and compact far less, so a busy store changes to them, and back when it is idle
//! or space gets short.
//!
//! # Invariants
//!
//! - Buffers grow only after a reserve file in the database's directory holds the space to flush and compact them. It is
//!   released when they shrink, so they fit even if another program fills the disk at once.
//! - The database opens with base buffers. RocksDB derives from them how much free space it needs to resume after a full disk.
//! - With base buffers, the write-ahead log (WAL) keeps to its base limit.
//! - Compactions run one at a time while space is short.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use rocksdb::{Env, FlushOptions, WriteBufferManager};

use super::{Database, RocksOptions, options};
use crate::{Family, Reserve, ReserveFile};

/// Larger write buffers would make the replay after a crash take more than seconds.
const MAX_GROWN_BYTES: usize = 256 << 20;
/// Grown buffers take at most this fraction of the memory budget, and of the file system.
const MEMORY_DIVISOR: usize = 8;
const DISK_DIVISOR: u64 = 64;
/// The reserve file's size, in grown buffer budgets: 1.5 for the memtables, and 2.5 to compact level 0 into the base level.
const RESERVED_BUFFERS: u64 = 4;
/// The free space at which buffers may grow, and below which they shrink, in grown buffer budgets.
const GROW_FREE_BUFFERS: u64 = 16;
const SHRINK_FREE_BUFFERS: u64 = 8;

/// The free space that each parallel compaction requires, in base buffer budgets. One rewrites about six.
const COMPACTION_FREE_BUFFERS: u64 = 16;

/// The families that every write adds to.
const GROWING: [Family; 4] = [Family::Data, Family::RaftLog, Family::OriginLog, Family::RequestIds];

/// Limits that a [`RocksEngine`](crate::RocksEngine) may use beyond its [`RocksOptions`] while the disk has enough space. The
/// default allows nothing more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scaling {
    /// The total memtable size under load, or 0 if the buffers never grow.
    pub(super) grown_bytes: usize,
    cores: usize,
}

impl Scaling {
    /// Divides `memory_bytes` among the write buffers and the two caches. `max_base_bytes` limits the write buffers while
    /// disk space is short, and `disk_bytes` is the size of the file system.
    pub fn plan(
        memory_bytes: usize,
        max_base_bytes: usize,
        disk_bytes: u64,
    ) -> (RocksOptions, Scaling) {
        let mut options = RocksOptions::within(memory_bytes, max_base_bytes);
        let base_bytes = options.write_buffer_bytes;
        let disk_share = usize::try_from(disk_bytes / DISK_DIVISOR).unwrap_or(usize::MAX);
        let limit = (memory_bytes / MEMORY_DIVISOR).min(disk_share).min(MAX_GROWN_BYTES);
        let grown_bytes = if limit > base_bytes { limit } else { 0 };
        options.divide_caches(memory_bytes - base_bytes.max(grown_bytes) * 3 / 2);
        (options, Scaling { grown_bytes, cores: 0 })
    }

    /// Lets flushes and compactions use half of `cores`. RocksDB has one pool of compaction threads per process, so an engine
    /// that is short of space reduces it to one thread for all databases.
    #[must_use]
    pub fn with_cores(self, cores: usize) -> Scaling {
        Scaling { cores, ..self }
    }

    /// Concurrent flushes and compactions. Even two cores need one of each.
    pub(super) fn background_jobs(&self) -> i32 {
        (self.cores / 2).clamp(2, 8) as i32
    }

    /// The jobs that RocksDB gives to compactions.
    fn compactions(&self) -> i32 {
        self.background_jobs() - (self.background_jobs() / 4).max(1)
    }

    /// Whether parallel compactions would not fit in `free_bytes`.
    fn must_compact_serially(&self, free_bytes: u64, base_bytes: usize) -> bool {
        let buffers = self.compactions() as u64 * COMPACTION_FREE_BUFFERS;
        self.compactions() > 1 && free_bytes < buffers * base_bytes as u64
    }

    /// Decides from the free space, and from whether the WAL has reached its base limit.
    fn step(&self, is_grown: bool, free_bytes: u64, is_wal_full: bool) -> Step {
        let has_free = |buffers: u64| free_bytes >= buffers * self.grown_bytes as u64;
        if is_grown && !has_free(SHRINK_FREE_BUFFERS) {
            Step::Shrink
        } else if is_grown || !is_wal_full || self.grown_bytes == 0 {
            Step::Keep
        } else if has_free(GROW_FREE_BUFFERS) {
            Step::Grow
        } else {
            Step::Flush
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Keep,
    Grow,
    Shrink,
    /// Release the WAL. RocksDB's own limit cannot change, and is the one for grown buffers.
    Flush,
}

/// The scaling state of a database.
pub(super) struct Scaler {
    limits: Scaling,
    buffers: WriteBufferManager,
    pub(super) reserve: ReserveFile,
    /// Locked throughout a change.
    is_grown: Mutex<bool>,
    is_serial: AtomicBool,
}

impl Scaler {
    pub(super) fn new(path: &Path, limits: Scaling, buffers: WriteBufferManager) -> Scaler {
        Scaler {
            limits,
            buffers,
            reserve: ReserveFile::new(path),
            is_grown: Mutex::new(false),
            is_serial: AtomicBool::new(false),
        }
    }
}

impl Database {
    /// Measures the free space, adapts the engine to it, and returns the space that is free afterwards. Blocks.
    pub(super) fn scale(&self) -> u64 {
        let scaler = &self.scaler;
        let mut is_grown = scaler.is_grown.lock();
        let free_bytes = self.free_bytes();
        self.limit_compactions(free_bytes);
        let written = self.written_bytes.load(Ordering::Relaxed);
        let at_flush = &self.maintenance.written_at_flush;
        let logged = written.saturating_sub(at_flush.load(Ordering::Relaxed));
        let is_wal_full = logged >= options::wal_bytes(self.write_buffer_bytes);
        let grown_bytes = scaler.limits.grown_bytes;
        match scaler.limits.step(*is_grown, free_bytes, is_wal_full) {
            Step::Keep => return free_bytes,
            Step::Shrink => self.shrink(&mut is_grown),
            Step::Grow if scaler.reserve.hold(RESERVED_BUFFERS * grown_bytes as u64).is_ok() => {
                *is_grown = true;
                self.resize_buffers(grown_bytes);
            }
            Step::Grow | Step::Flush => {
                if self.check_disk_space("flushing", self.write_buffer_bytes).is_ok() {
                    at_flush.store(written, Ordering::Relaxed);
                    self.start_flushes();
                }
            }
        }
        self.free_bytes()
    }

    fn limit_compactions(&self, free_bytes: u64) {
        let limits = &self.scaler.limits;
        let is_serial = limits.must_compact_serially(free_bytes, self.write_buffer_bytes);
        let was_serial = self.scaler.is_serial.swap(is_serial, Ordering::Relaxed);
        // The limit is repeated, because another database in this process may have raised it.
        if (is_serial || was_serial)
            && let Ok(mut env) = Env::new()
        {
            env.set_background_threads(if is_serial { 1 } else { limits.compactions() });
        }
    }

    /// Returns to the base buffers, if they have grown.
    pub(super) fn shrink_buffers(&self) {
        self.shrink(&mut self.scaler.is_grown.lock());
    }

    fn shrink(&self, is_grown: &mut bool) {
        if std::mem::take(is_grown) {
            // A file that cannot be removed only takes space, and the next open tries again.
            let _ = self.scaler.reserve.give_up();
            self.resize_buffers(self.write_buffer_bytes);
        }
    }

    fn resize_buffers(&self, budget_bytes: usize) {
        // The next write flushes whatever exceeds this.
        self.scaler.buffers.set_buffer_size(budget_bytes.max(1));
        for family in GROWING {
            let buffer = options::buffer_bytes(family, budget_bytes).to_string();
            // The base level grows with the buffers, or each flush would rewrite it. Files keep their size.
            let level_budget = self.write_buffer_bytes.max(budget_bytes / 2);
            let level = options::base_level_bytes(family, level_budget).to_string();
            let changes = [("write_buffer_size", &*buffer), ("max_bytes_for_level_base", &*level)];
            if let Ok(handle) = self.handle(family) {
                // The options take effect even if RocksDB fails to record them in its `OPTIONS` file, which is never read.
                let _ = self.db.set_options_cf(handle, &changes);
            }
        }
    }

    fn start_flushes(&self) {
        if self.flush_hook.is_some() {
            // The next write reports a failure.
            let _ = self.flush_atomically(false);
            return;
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        for handle in Family::ALL.into_iter().filter_map(|family| self.handle(family).ok()) {
            // The next write reports a failure.
            let _ = self.db.flush_cf_opt(handle, &options);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, RocksEngine, View, WriteBatch};

    #[test]
    fn buffers_follow_the_memory_and_the_disk_and_records_get_most_of_the_rest() {
        for (mib, disk_mib, grown_mib, record_mib) in [
            (32, 1 << 20, 0, 10),
            (256, 1 << 20, 0, 104),
            (1024, 1 << 20, 128, 624),
            (4096, 1 << 20, 256, 2784),
            (4096, 4096, 64, 3000),
            (4096, 512, 0, 3036),
        ] {
            let (options, scaling) = Scaling::plan(mib << 20, 32 << 20, disk_mib << 20);
            assert_eq!(scaling.grown_bytes, grown_mib << 20);
            assert_eq!(options.record_cache_bytes, record_mib << 20);
            let buffers = options.write_buffer_bytes.max(scaling.grown_bytes) * 3 / 2;
            assert_eq!(buffers + options.record_cache_bytes + options.block_cache_bytes, mib << 20);
        }
    }

    #[test]
    fn buffers_grow_under_load_and_shrink_when_space_gets_short() {
        let (_, scaling) = Scaling::plan(4096 << 20, 32 << 20, 1 << 40);
        for (is_grown, free_mib, is_wal_full, step) in [
            (false, 4096, false, Step::Keep),
            (false, 4096, true, Step::Grow),
            (false, 4095, true, Step::Flush),
            (true, 2048, true, Step::Keep),
            (true, 2047, false, Step::Shrink),
        ] {
            assert_eq!(scaling.step(is_grown, free_mib << 20, is_wal_full), step);
        }
        assert_eq!(Scaling::default().step(false, 1 << 40, true), Step::Keep);
    }

    #[test]
    fn background_jobs_follow_the_cores_and_compactions_are_serial_when_space_is_short() {
        for (cores, jobs, compactions) in [(0, 2, 1), (2, 2, 1), (8, 4, 3), (16, 8, 6), (96, 8, 6)]
        {
            let scaling = Scaling::default().with_cores(cores);
            assert_eq!((scaling.background_jobs(), scaling.compactions()), (jobs, compactions));
            assert_eq!(scaling.must_compact_serially(1 << 30, 32 << 20), compactions > 1);
            assert!(!scaling.must_compact_serially(3 << 30, 32 << 20));
        }
    }

    #[test]
    fn grown_buffers_hold_more_and_release_their_reserve_when_idle_or_reopened() {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            let (options, scaling) = Scaling::plan(128 << 20, 2 << 20, 1 << 40);
            RocksEngine::open_scaled(directory.path(), options, scaling).unwrap()
        };
        let held = || ReserveFile::new(directory.path()).held_bytes();
        let write = |engine: &RocksEngine, numbers: std::ops::Range<u32>| {
            for number in numbers {
                let mut batch = WriteBatch::new();
                batch.put(Family::Data, number.to_be_bytes(), vec![7; 1 << 20]);
                engine.write(&batch).unwrap();
            }
        };
        let engine = open();
        write(&engine, 0..10);
        assert_eq!(held(), 0);
        write(&engine, 10..90);
        assert!(held() >= 64 << 20);
        engine.flush().unwrap();
        write(&engine, 90..95);
        assert!(engine.stats().memtable_bytes >= 5 << 20);
        (0..2).for_each(|_| engine.maintain(&|| false).unwrap());
        assert_eq!(held(), 0);

        write(&engine, 0..90);
        assert!(held() > 0);
        drop(engine);
        let engine = open();
        assert_eq!(held(), 0);
        let exists =
            |number: u32| engine.get(Family::Data, &number.to_be_bytes()).unwrap().is_some();
        assert!((0..95).all(exists));
    }
}
