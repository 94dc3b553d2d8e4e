//! The storage engine traits. [`crate::conformance`] tests their contract.
//!
//! # Invariants
//!
//! - Keys are ordered bytewise.
//! - A snapshot [`View`] never changes. Reads through the engine see the latest writes, synced or
//!   not. Each scan sees a single point in time.
//! - Once `sync` returns `Ok`, every `write` that returned before the call survives a power loss.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use rdb_types::key::prefix_end;

use crate::{Family, StorageError, WriteBatch};

/// Keys in `[start, end)`; no `end` means up to the last key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive start key.
    pub start: Bytes,
    /// The exclusive end key, if any.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Every key.
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: None }
    }

    /// Keys in `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: Some(end.into()) }
    }

    /// Keys from `start` on.
    pub fn from(start: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: None }
    }

    /// Keys that begin with `prefix`; the empty prefix means every key.
    pub fn prefix(prefix: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(prefix), end: prefix_end(prefix) }
    }

    /// Whether no key can be inside.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether `key` is inside.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}

/// An ordered iterator over keys and values. It ends after an error.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StorageError>> + Send + 'a>;

/// Borrows a key and its value, and returns whether the scan should continue.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// Passes the rows of a scan to a visitor.
pub(crate) fn visit_scan(scan: Scan<'_>, visit: Visitor<'_>) -> Result<(), StorageError> {
    for row in scan {
        let (key, value) = row?;
        if !visit(&key, &value) {
            break;
        }
    }
    Ok(())
}

/// Read access to an engine (latest state) or a snapshot (frozen state).
pub trait View: Send + Sync {
    /// The value of `key`.
    ///
    /// # Errors
    /// The read failed, or the data is corrupt.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Scans `range` in ascending order, or descending if `reverse`. The scan reads lazily, but sees the state at the
    /// time of this call.
    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_>;

    /// Like [`View::scan`], for bulk reads: a snapshot adds no blocks to the engine's cache.
    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.scan(family, range, reverse)
    }

    /// Like an ascending [`View::scan`], for a reader that only borrows the rows. A snapshot then need not copy them.
    ///
    /// # Errors
    /// The read failed, or the data is corrupt.
    fn visit(
        &self,
        family: Family,
        range: &KeyRange,
        visit: Visitor<'_>,
    ) -> Result<(), StorageError> {
        visit_scan(self.scan(family, range, false), visit)
    }
}

/// A storage engine: adds writes, syncs and snapshots to [`View`].
pub trait Engine: View + 'static {
    /// Applies a batch atomically. It is visible to all readers on return, but durable only after a later
    /// [`Engine::sync`].
    ///
    /// # Errors
    /// [`StorageError::NoSpace`]: nothing was applied and the engine remains usable. After any other error the state on
    /// disk is unknown, and the engine must not be used again.
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError>;

    /// Like [`Engine::write`], for a thread that must not wait. Returns `false`, with nothing applied, if the write would
    /// be stalled or the engine cannot tell.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn write_without_waiting(&self, batch: &WriteBatch) -> Result<bool, StorageError> {
        let _ = batch;
        Ok(false)
    }

    /// Makes durable every `write` that returned before this call.
    ///
    /// # Errors
    /// Any error is fatal and must not be retried. Writes since the last successful sync may be lost even if a retry
    /// succeeds.
    fn sync(&self) -> Result<(), StorageError>;

    /// Records outside the write-ahead log how much of it is synced, if the engine can. Opening then fails if any of that is
    /// missing, instead of taking the loss for a torn write.
    ///
    /// # Errors
    /// As [`Engine::sync`].
    fn raise_watermark(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// The last synced record of the [journal](crate::journal), which later reads reflect. `None` without a journal, or
    /// while a write is stalled.
    fn journal_mark(&self) -> Option<crate::JournalMark> {
        None
    }

    /// Takes a snapshot of the current state. The snapshot keeps the engine open.
    fn snapshot(&self) -> Arc<dyn View>;

    /// Like [`Engine::snapshot`], for a reader that never reads [`Family::RaftLog`] or [`Family::OriginLog`]. It may lack
    /// their rows, and so keeps none of them in memory however long it lives.
    fn snapshot_without_logs(&self) -> Arc<dyn View> {
        self.snapshot()
    }

    /// Switches to the [journal](crate::journal) for good, if the engine has one. Idempotent. Call
    /// [`DataDir::migrate`](crate::DataDir::migrate) first, because older releases would ignore the journal.
    ///
    /// # Errors
    /// The disk is full or has failed. The call may be repeated. If the failure is fatal, the next write reports it.
    fn start_journal(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns those `keys` of [`Family::Data`] that would need a file read. This is a hint: it may omit some, or
    /// include others.
    fn uncached(&self, keys: &mut dyn Iterator<Item = Bytes>) -> Vec<Bytes> {
        let _ = keys;
        Vec::new()
    }

    /// Reads `keys` of [`Family::Data`] into the caches, until their values exceed `max_bytes`. Blocks. An error is left for
    /// the read that follows to report.
    fn load(&self, keys: &[Bytes], max_bytes: usize) {
        let _ = (keys, max_bytes);
    }

    /// Evicts the cached records, and the cached blocks that are not in use. Checksums are verified only when a block is read
    /// from its file, so a cached block hides corruption even from [`View::scan_uncached`].
    fn clear_cache(&self) {}

    /// Reclaims the disk space of deleted data that no reader needs any more. Intended for a full disk; otherwise
    /// compaction does this gradually. It rewrites all data that is stored next to deletions, which is slow and needs
    /// some temporary space. Returns soon after `stop` is true.
    ///
    /// # Errors
    /// The disk is too full even for this, or has failed. Written data is unchanged.
    fn reclaim(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        let _ = stop;
        Ok(())
    }

    /// Runs one pass of routine maintenance, which keeps disk use and scan cost proportional to
    /// the live data. [`crate::Committer::start`] calls it every two seconds. Returns soon after
    /// `stop` is true.
    ///
    /// # Errors
    /// The disk is full or failed. Written data is unchanged.
    fn maintain(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        let _ = stop;
        Ok(())
    }

    /// Lets maintenance continue after the data was found intact. A read that finds corruption stops it.
    fn resume_maintenance(&self) {}

    /// The current statistics.
    fn stats(&self) -> EngineStats;
}

/// Engine statistics. Sizes are current values; counters start at zero on open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Bytes of all files of the engine.
    pub disk_bytes: u64,
    /// Free bytes on the engine's file system, or `None` if unknown or unbounded. A store should reject new data before
    /// this reaches zero, because deletes and compactions need space too.
    pub free_disk_bytes: Option<u64>,
    /// The size of the engine's file system, or `None` if unknown or unbounded.
    pub total_disk_bytes: Option<u64>,
    /// Bytes in memory that are not yet in sorted files.
    pub memtable_bytes: u64,
    /// Bytes of the block cache in use.
    pub cache_bytes: u64,
    /// Bytes of the record cache in use.
    pub record_cache_bytes: u64,
    /// Reads since open that missed the caches and left the runtime's threads to read files.
    pub blocking_reads: u64,
    /// Bytes of indexes and filters that are held outside the block cache.
    pub table_reader_bytes: u64,
    /// The estimated number of keys per family, in the order of [`Family::ALL`].
    pub estimated_keys: [u64; Family::ALL.len()],
    /// Bytes that background compaction still has to rewrite.
    pub pending_compaction_bytes: u64,
    /// Background errors since open. If nonzero, check the log.
    pub background_errors: u64,
    /// Whether the engine is delaying or blocking writes until flushes or compactions catch up.
    pub write_stalled: bool,
    /// Time that writes have spent in such stalls since open. A stall counts when it ends.
    pub write_stall_time: Duration,
    /// Tombstones that scans have stepped over since open.
    pub skipped_tombstones: u64,
    /// Batches written since open.
    pub writes: u64,
    /// Bytes of these batches.
    pub written_bytes: u64,
    /// Syncs since open.
    pub syncs: u64,
}

impl EngineStats {
    /// The estimated number of keys in `family`.
    pub fn estimated_keys(&self, family: Family) -> u64 {
        self.estimated_keys[family.index()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contains_follows_the_bounds() {
        let range = KeyRange::new("b", "d");
        assert!(!range.contains(b"a"));
        assert!(range.contains(b"b"));
        assert!(range.contains(b"czzz"));
        assert!(!range.contains(b"d"));
        assert!(KeyRange::all().contains(b""));
        assert!(KeyRange::new("b", "b").is_empty());
        assert!(KeyRange::new("c", "b").is_empty());
        assert!(!KeyRange::prefix(b"\xff").is_empty());
    }
}
