//! Runs the flushes and compactions that RocksDB does not start by itself.
//!
//! [`super::garbage`] decides which are due.
//!
//! # Invariants
//!
//! - Routine maintenance needs free disk space. On a full disk only [`Database::reclaim`] runs.
//! - Routine maintenance stops once a read has found corruption. A compaction that met it would make the whole database
//!   read-only.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::{BottommostLevelCompaction, CompactOptions, Range, properties};

use super::{
    Database,
    garbage::{self, Garbage, Table},
};
use crate::{Family, KeyRange, StorageError};

/// The store is idle if less than this is written between two passes.
const IDLE_BYTES: u64 = 32 << 10;
/// An idle store flushes its memtables to release a write-ahead log of this size.
const IDLE_WAL_BYTES: u64 = 1 << 20;
/// One compaction covers about this many write buffer budgets.
const STEP_BUFFERS: usize = 2;
/// Free disk space that maintenance requires, in write buffer budgets.
const FREE_BUFFERS: usize = 8;

/// The maintenance state of a database.
#[derive(Default)]
pub(super) struct Maintenance {
    families: [Mutex<Garbage>; Family::ALL.len()],
    /// [`Database::written_bytes`] at the previous pass.
    written_at_pass: AtomicU64,
    /// [`Database::written_bytes`] when all families were last flushed.
    pub(super) written_at_flush: AtomicU64,
    pub(super) found_corruption: AtomicBool,
    pub(super) writes_blobs: AtomicBool,
}

impl Maintenance {
    pub(super) fn garbage(&self, family: Family) -> MutexGuard<'_, Garbage> {
        self.families[family.index()].lock()
    }
}

impl Database {
    /// Estimates the garbage that earlier processes left.
    pub(super) fn inherit_garbage(&self) -> Result<(), StorageError> {
        for family in Family::ALL {
            let live_bytes = self.property(family, properties::ESTIMATE_LIVE_DATA_SIZE);
            // The estimate includes the blob files.
            let blob_bytes = self.blob_bytes(family);
            let live_bytes = live_bytes.saturating_sub(blob_bytes);
            let mut inherited = Garbage::inherited(&self.tables(family)?, live_bytes);
            inherited.inherit_blobs(blob_bytes);
            *self.maintenance.garbage(family) = inherited;
        }
        Ok(())
    }

    /// See [`crate::Engine::maintain`].
    pub(super) fn maintain(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        // Another program may fill the disk while nothing is written.
        self.scale();
        self.update_blob_use()?;
        let state = &self.maintenance;
        let stop = || {
            let free_bytes = FREE_BUFFERS * self.write_buffer_bytes;
            stop()
                || state.found_corruption.load(Ordering::Relaxed)
                || self.check_disk_space("compacting", free_bytes).is_err()
        };
        let written = self.written_bytes.load(Ordering::Relaxed);
        let recent = written.saturating_sub(state.written_at_pass.swap(written, Ordering::Relaxed));
        let logged = written.saturating_sub(state.written_at_flush.load(Ordering::Relaxed));
        if recent < IDLE_BYTES && logged >= IDLE_WAL_BYTES && !stop() {
            state.written_at_flush.store(written, Ordering::Relaxed);
            Family::ALL.into_iter().try_for_each(|it| self.flush(it))?;
            self.shrink_buffers();
        }
        for family in Family::ALL {
            if stop() {
                break;
            }
            let Some(range) = self.take_due(family)? else {
                continue;
            };
            self.flush(family)?;
            let step_bytes = (STEP_BUFFERS * self.write_buffer_bytes) as u64;
            for step in garbage::steps(&self.tables(family)?, &range, step_bytes) {
                if stop() {
                    // A later pass starts over.
                    let stored_bytes = self.property(family, properties::LIVE_SST_FILES_SIZE);
                    let stored_bytes = stored_bytes + self.blob_bytes(family);
                    state.garbage(family).add(stored_bytes);
                    return Ok(());
                }
                self.compact(family, &step)?;
            }
        }
        Ok(())
    }

    fn take_due(&self, family: Family) -> Result<Option<KeyRange>, StorageError> {
        let garbage = || self.maintenance.garbage(family);
        garbage().blob_bytes = self.blob_bytes(family);
        let deleted = garbage().begin_pass();
        if let Some(deleted) = deleted.as_ref().filter(|deleted| !deleted.is_empty()) {
            let ranges: Vec<_> = deleted.iter().map(|(a, b)| Range::new(a, b)).collect();
            let handle = self.handle(family)?;
            let sizes = self.db.get_approximate_sizes_cf(handle, &ranges);
            garbage().add(sizes.iter().sum());
            for (start, end) in deleted {
                garbage().deleted_with_blobs(KeyRange::new(start.clone(), end.clone()));
            }
        }
        // Listing the files of a large database is too expensive for every pass.
        if !garbage().has_changed() {
            return Ok(None);
        }
        let tables = self.tables(family)?;
        Ok(garbage().take_due(&tables, deleted.is_some()))
    }

    /// See [`crate::Engine::reclaim`].
    pub(super) fn reclaim(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.shrink_buffers();
        // A tombstone frees space only when a compaction meets it in a file.
        for family in Family::ALL {
            if stop() {
                return Ok(());
            }
            let memory = match self.flush_hook {
                Some(_) => self.memtable_bytes(),
                None => self.property(family, properties::SIZE_ALL_MEM_TABLES) as usize,
            };
            self.check_disk_space("flushing", memory)?;
            self.flush(family)?;
        }
        let mut files = Vec::new();
        for family in Family::ALL {
            // Compacting every file would take hours. Those without statistics may hold tombstones too.
            let tables = self.tables(family)?;
            let takes_all = self.take_blob_garbage(family, &tables);
            let is_taken = |table: &Table| takes_all || table.tombstones > 0 || table.entries == 0;
            let tables = tables.into_iter().filter(is_taken);
            files.extend(tables.map(|table| (family, table)));
        }
        // Logs first: they are deleted in long ranges, which frees much space for little work.
        files.sort_by_key(|(family, table)| {
            let is_log = matches!(family, Family::RaftLog | Family::OriginLog);
            (!is_log, std::cmp::Reverse(table.tombstones))
        });
        for (family, table) in files {
            if stop() {
                return Ok(());
            }
            let (first, last) = (Some(table.first), Some(table.last));
            self.db.compact_range_cf(self.handle(family)?, first, last);
        }
        Ok(())
    }

    /// Whether `family` has blob files and is due for a compaction. An overwritten blob leaves no tombstone, and its
    /// reference is too small to make RocksDB compact.
    fn take_blob_garbage(&self, family: Family, tables: &[Table]) -> bool {
        let blob_bytes = self.blob_bytes(family);
        let mut garbage = self.maintenance.garbage(family);
        garbage.blob_bytes = blob_bytes;
        blob_bytes > 0 && garbage.take_due(tables, true) == Some(KeyRange::all())
    }

    /// Flushes `family`, or all families if the database is the base of a journal.
    pub(super) fn flush(&self, family: Family) -> Result<(), StorageError> {
        if self.flush_hook.is_some() {
            return self.flush_atomically(true);
        }
        self.maintenance.garbage(family).flushed();
        let flushed = self.db.flush_cf(self.handle(family)?);
        flushed.map_err(|error| self.error("flushing", &error))
    }

    /// RocksDB reports a failure only as a background error.
    fn compact(&self, family: Family, range: &KeyRange) -> Result<(), StorageError> {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // By default a file that overlaps no other moves to the last level with its tombstones.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let (start, end) = (Some(&range.start), range.end.as_ref());
        self.db.compact_range_cf_opt(self.handle(family)?, start, end, &options);
        Ok(())
    }

    fn tables(&self, family: Family) -> Result<Vec<Table>, StorageError> {
        let files = self.db.live_files();
        let mut files = files.map_err(|error| self.error("listing files", &error))?;
        files.retain(|file| file.column_family_name == family.name());
        let tables = files.into_iter().map(|file| Table {
            first: file.start_key.unwrap_or_default().into(),
            last: file.end_key.unwrap_or_default().into(),
            bytes: file.size as u64,
            entries: file.num_entries,
            tombstones: file.num_deletions,
        });
        Ok(tables.collect())
    }
}
