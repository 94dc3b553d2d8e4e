//! Reads a snapshot through the real record cache, as RocksDB's snapshots do.

use bytes::Bytes;
use rdb_storage::rocks::RecordCache;
use rdb_storage::{Family, KeyRange, Scan, StorageError, View};
use std::sync::Arc;

/// Small enough to evict rows in a run.
pub(crate) const CAPACITY_BYTES: usize = 64 << 10;

pub(crate) struct CachedSnapshot {
    view: Arc<dyn View>,
    cache: Arc<RecordCache>,
    version: u64,
}

impl CachedSnapshot {
    pub(crate) fn of(view: Arc<dyn View>, cache: &Arc<RecordCache>) -> Arc<dyn View> {
        Arc::new(CachedSnapshot { view, cache: cache.clone(), version: cache.last_written() })
    }
}

impl View for CachedSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let read = || self.view.get(family, key);
        if family == Family::Data {
            self.cache.get_or_read_as_of(self.version, key, read)
        } else {
            read()
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.view.scan(family, range, reverse)
    }
}
