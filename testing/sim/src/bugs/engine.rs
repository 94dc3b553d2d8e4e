//! Storage engine wrapper that violates the engine's guarantees.

use super::Bug;
use crate::record_cache::{CAPACITY_BYTES, CachedSnapshot};
use crate::workload::listings::KEY_PREFIX;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_storage::rocks::RecordCache;
use rdb_storage::{
    Engine, EngineStats, Family, KeyRange, MemoryEngine, Op, Scan, StorageError, View, WriteBatch,
};
use rdb_types::collection::parse_row_key;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{GlobalKey, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// `RecordNotWritten` drops one in this many record writes.
const DROP_ONE_IN: u64 = 300;

/// The last snapshot in which a job has listed keys.
type LastListed = Arc<Mutex<Option<Arc<dyn View>>>>;

fn is_listing(family: Family, range: &KeyRange) -> bool {
    let start = range.start.get(PREFIX_BYTES..).filter(|_| family == Family::Data);
    start.is_some_and(|it| it.starts_with(KEY_PREFIX.as_bytes()))
}

/// Wraps a store's engine for the lifetime of one process.
pub(super) struct FaultyEngine {
    bug: Bug,
    store: StoreId,
    real: Arc<MemoryEngine>,
    unsynced: Arc<Mutex<BTreeMap<StoreId, Vec<WriteBatch>>>>,
    /// Votes that are kept in memory instead of being persisted.
    votes: Mutex<BTreeMap<Bytes, Bytes>>,
    records: AtomicU64,
    cache: Arc<RecordCache>,
    last_listed: LastListed,
}

impl FaultyEngine {
    pub(super) fn new(
        bug: Bug,
        store: StoreId,
        real: Arc<MemoryEngine>,
        unsynced: Arc<Mutex<BTreeMap<StoreId, Vec<WriteBatch>>>>,
    ) -> FaultyEngine {
        FaultyEngine {
            bug,
            store,
            real,
            unsynced,
            votes: Mutex::default(),
            records: AtomicU64::new(0),
            cache: RecordCache::new(CAPACITY_BYTES).into(),
            last_listed: LastListed::default(),
        }
    }

    /// Whether an operation reaches the disk.
    fn passes(&self, op: Op<'_>) -> bool {
        match (self.bug, op) {
            (Bug::VoteNotPersisted, Op::Put { family: Family::RaftState, key, value })
                if key.ends_with(b"vote") =>
            {
                let [key, value] = [key, value].map(Bytes::copy_from_slice);
                self.votes.lock().insert(key, value);
                false
            }
            (Bug::TruncationIgnored, Op::DeleteRange { family: Family::RaftLog, start, .. }) => {
                !self.truncates_suffix(start)
            }
            (Bug::RecordNotWritten, Op::Put { family: Family::Data, .. }) => {
                !(self.records.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(DROP_ONE_IN)
            }
            (bug, op) => super::switching::passes(bug, op),
        }
    }

    /// Whether a range delete from `start` removes a log suffix rather than a prefix: an earlier entry of the log
    /// remains.
    fn truncates_suffix(&self, start: &[u8]) -> bool {
        let start = Bytes::copy_from_slice(start);
        let region = start.slice(..8.min(start.len()));
        let before = KeyRange::new(region, start);
        self.real.scan(Family::RaftLog, &before, false).next().is_some()
    }
}

impl View for FaultyEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if family == Family::RaftState
            && let Some(vote) = self.votes.lock().get(key)
        {
            return Ok(Some(vote.clone()));
        }
        self.real.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        if let Some(snapshot) =
            self.last_listed.lock().as_ref().filter(|_| is_listing(family, range))
        {
            return Box::new(Vec::from_iter(snapshot.scan(family, range, reverse)).into_iter());
        }
        let (all, bug) = (self.real.scan(family, range, reverse), self.bug);
        if bug != Bug::BeginForgottenAtRestart {
            return all;
        }
        Box::new(all.map(move |item| {
            let (key, value) = item?;
            let read = super::switching::read(bug, family, &key, value);
            Ok((key, read))
        }))
    }
}

impl Engine for FaultyEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let mut passed: WriteBatch = batch.ops().filter(|op| self.passes(*op)).collect();
        if let Some(rewritten) = super::eventual::rewrite(self.bug, self.store, &self.real, &passed)
        {
            passed = rewritten;
        }
        if let Some(rewritten) = super::switching::rewrite(self.bug, &passed) {
            passed = rewritten;
        }
        if self.bug.is_about_members() {
            passed = super::members::rewrite(self.bug, self.real.as_ref(), &passed);
        }
        if self.bug.is_about_collections() {
            passed = super::collections::rewrite(self.bug, self.real.as_ref(), &passed);
        }
        if self.bug.is_about_merging() {
            passed = super::merging::rewrite(self.bug, self.real.as_ref(), &passed);
        }
        let is_cached = |op: &Op| {
            self.bug == Bug::StaleCachedRow && matches!(op, Op::Put { family: Family::Data, .. })
        };
        self.cache
            .write(&Vec::from_iter(passed.ops().filter(is_cached)), || self.real.write(&passed))?;
        let mut unsynced = self.unsynced.lock();
        unsynced.entry(self.store).or_default().push(passed);
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        let written_after_sync_began = self.real.unsynced_batches() - self.real.syncing_batches();
        let skips = {
            let unsynced = self.unsynced.lock();
            let store_batches = unsynced.get(&self.store).map(Vec::as_slice);
            let store_batches = store_batches.unwrap_or_default();
            let store_batches =
                &store_batches[..store_batches.len().saturating_sub(written_after_sync_began)];
            super::eventual::skips_sync(self.bug, store_batches)
                || super::switching::skips_sync(self.bug, store_batches)
        };
        if self.bug == Bug::AcknowledgeBeforeSync || skips {
            return Ok(());
        }
        self.real.sync()?;
        if let Some(unsynced) = self.unsynced.lock().get_mut(&self.store) {
            unsynced.drain(..unsynced.len().saturating_sub(self.real.unsynced_batches()));
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn View> {
        let complete = self.real.snapshot();
        match self.bug {
            Bug::RequestIdsNotInSnapshot
            | Bug::SnapshotIncomplete
            | Bug::IndexMissesRow
            | Bug::DeferredRowsUnread
            | Bug::OverlapUnchecked => Arc::new(IncompleteSnapshot {
                bug: self.bug,
                complete,
                last_listed: self.last_listed.clone(),
            }),
            Bug::StaleCachedRow => CachedSnapshot::of(complete, &self.cache),
            _ => complete,
        }
    }

    fn stats(&self) -> EngineStats {
        self.real.stats()
    }
}

/// A snapshot that omits some rows.
struct IncompleteSnapshot {
    bug: Bug,
    complete: Arc<dyn View>,
    last_listed: LastListed,
}

impl View for IncompleteSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.complete.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        if self.bug == Bug::OverlapUnchecked && is_listing(family, range) {
            *self.last_listed.lock() = Some(self.complete.clone());
        }
        let all = self.complete.scan(family, range, reverse);
        match (self.bug, family) {
            (Bug::RequestIdsNotInSnapshot, Family::RequestIds)
            | (Bug::DeferredRowsUnread, Family::Expiry) => Box::new(std::iter::empty()),
            (Bug::SnapshotIncomplete, Family::Data) => {
                let filtered =
                    all.filter(|item| !matches!(item, Ok((key, _)) if key.last() == Some(&b'7')));
                Box::new(filtered)
            }
            _ => all,
        }
    }

    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let start = GlobalKey::from_bytes(range.start.clone()).map(|key| key.user_key());
        let is_one_tag = start.as_ref().and_then(parse_row_key).is_some_and(|it| it.1.len() == 1);
        let missed = usize::from(self.bug == Bug::IndexMissesRow && is_one_tag);
        Box::new(self.scan(family, range, reverse).skip(missed))
    }
}
