//! RocksDB as the base of a [journal](crate::journal).
//!
//! The journal's position is a row of RocksDB's default family: three big-endian 64-bit numbers.
//!
//! Invariant: every flush covers all families. RocksDB's atomic flush ensures that only for the flushes that it starts.

use std::{
    path::Path,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use rocksdb::{DB, FlushOptions, ReadOptions, ReadTier, properties};

use super::{Database, RocksEngine};
use crate::{
    Family, Op, StorageError, WriteBatch,
    journal::{Base, FlushHook, Position},
};

pub(super) const POSITION_KEY: &[u8] = b"journal";

/// While RocksDB has stopped writes, it is polled at the first interval, and the write is tried again at the second.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);
const STOP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn encode(position: Position) -> [[u8; 8]; 3] {
    [position.applied, position.spilled, position.salt].map(u64::to_be_bytes)
}

/// Reads the position of the database `db`, which is in `path`.
pub(crate) fn read_position(
    db: &DB,
    path: &Path,
    options: &ReadOptions,
) -> Result<Option<Position>, StorageError> {
    let row = db.get_opt(POSITION_KEY, options);
    let failed = |error| StorageError::from_rocks("reading the journal's position", path, &error);
    let Some(row) = row.map_err(failed)? else {
        return Ok(None);
    };
    let ([applied, spilled, salt], []) = row.as_chunks::<8>() else {
        return Err(StorageError::corruption(
            path.display(),
            "the journal's position is malformed",
        ));
    };
    let [applied, spilled, salt] = [*applied, *spilled, *salt].map(u64::from_be_bytes);
    Ok(Some(Position { applied, spilled, salt }))
}

impl Database {
    pub(super) fn flush_atomically(&self, waits: bool) -> Result<(), StorageError> {
        let names = Family::ALL.map(Family::name).into_iter();
        let names = names.chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME]);
        // Opening fails if a family is missing.
        let handles: Vec<_> = names.filter_map(|name| self.db.cf_handle(name)).collect();
        Family::ALL.into_iter().for_each(|family| self.maintenance.garbage(family).flushed());
        let mut options = FlushOptions::default();
        options.set_wait(waits);
        self.db.flush_cfs_opt(&handles, &options).map_err(|error| self.error("flushing", &error))
    }

    /// Waits a while if RocksDB has stopped writes. Returns whether it had.
    fn wait_while_stopped(&self) -> bool {
        let is_stopped = || self.property(Family::Data, properties::IS_WRITE_STOPPED) > 0;
        if !is_stopped() {
            return false;
        }
        let began = Instant::now();
        while began.elapsed() < STOP_RETRY_INTERVAL && is_stopped() {
            thread::sleep(STOP_POLL_INTERVAL);
        }
        self.stopped_micros.fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        true
    }

    /// The size of the memtables of all families.
    pub(super) fn memtable_bytes(&self) -> usize {
        let of = |family: Family| self.property(family, properties::SIZE_ALL_MEM_TABLES);
        Family::ALL.into_iter().map(of).sum::<u64>() as usize
    }
}

impl Base for RocksEngine {
    fn admit(&self, bytes: usize, may_wait: bool) -> Result<bool, StorageError> {
        match may_wait {
            true => self.database.admit_write(bytes).map(|()| true),
            false => Ok(self.database.allowance.lock().spend(Instant::now(), bytes)),
        }
    }

    fn write_unlogged(
        &self,
        batch: &WriteBatch,
        mut ops: Vec<Op<'_>>,
        position: Position,
        may_wait: bool,
    ) -> Result<bool, StorageError> {
        // If a flush finds the disk full, a write that waits for it inside RocksDB does not return until there is space. It
        // would hold the journal's writer, or the thread that frees space. A new attempt gets the error.
        let (mut may_stall, mut stall) = (false, None);
        while !self.apply(batch, &mut ops, Some(position), may_stall)? {
            if !may_wait {
                return Ok(false);
            }
            stall.get_or_insert_with(|| self.database.io.begin_stall());
            // A mere slowdown is left to RocksDB.
            may_stall = !self.database.wait_while_stopped();
        }
        Ok(true)
    }

    fn write_first_position(&self, position: Position) -> Result<(), StorageError> {
        let written = self.database.db.put(POSITION_KEY, encode(position).as_flattened());
        written.map_err(|error| self.database.error("starting the journal", &error))
    }

    fn position(&self) -> Result<Option<Position>, StorageError> {
        read_position(&self.database.db, &self.database.path, &self.reads.full)
    }

    fn flushed_position(&self) -> Result<Option<Position>, StorageError> {
        // This skips the memtables once they hold an unlogged write.
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        self.database.read_files(|| read_position(&self.database.db, &self.database.path, &options))
    }

    fn flush_all(&self, waits: bool) -> Result<(), StorageError> {
        self.database.check_disk_space("flushing", self.database.memtable_bytes())?;
        self.database.flush_atomically(waits)
    }

    fn before_flush(&self, hook: FlushHook) {
        if let Some(slot) = &self.database.flush_hook {
            slot.get_or_init(|| hook);
        }
    }
}
