//! A bounded write-through cache of the latest rows of [`Family::Data`](crate::Family::Data).
//!
//! It serves gets, and the read that precedes each write, with one hash lookup. It also remembers keys that a read found
//! absent. A snapshot uses the rows that have not changed since it was taken. Scans do not use it.
//!
//! A version counter orders the cache and the database. It is odd while a batch is being written.
//!
//! ```text
//! version 4      5: rows tagged 6 are cached, then the database is written      6
//!         hit    a row tagged 6 is a miss; reads of its key are not cached      hit
//! ```
//!
//! # Invariants
//!
//! - A hit returns what the database holds at that moment, so a batch still becomes visible atomically.
//! - A row is valid if `valid_from <= row.version <= version`.
//! - A read is cached only if every write that has reached its key's slot ended before the read began.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use foldhash::fast::FixedState;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::{
    Weighter,
    unsync::{Cache, DefaultLifecycle},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::Op;

const SHARDS: usize = 16;
/// Keys share this many slots, which record their last write. A multiple of [`SHARDS`], so one shard's lock guards a slot.
const SLOTS: usize = 1024 * SHARDS;
/// A larger row would displace many small ones, and costs more to copy than to find.
const MAX_ROW_BYTES: usize = 16 << 10;
/// The index entry, its share of the eviction history, and their spare capacity.
const ROW_OVERHEAD_BYTES: usize = 128;

/// Rows by the hash of their key. Of two keys with one hash, only one is cached.
type Shard = Cache<u64, Row, RowWeight, FixedState>;

struct Row {
    version: u64,
    /// At most [`MAX_ROW_BYTES`].
    key_bytes: u32,
    exists: bool,
    key_and_value: Box<[u8]>,
}

#[derive(Clone)]
struct RowWeight;

impl Weighter<u64, Row> for RowWeight {
    fn weight(&self, _: &u64, row: &Row) -> u64 {
        // The allocator rounds sizes up by an eighth on average.
        let bytes = row.key_and_value.len();
        (bytes + bytes / 8 + ROW_OVERHEAD_BYTES) as u64
    }
}

/// The cache. The simulator puts it over the memory engine.
pub struct RecordCache {
    shards: [Mutex<Shard>; SHARDS],
    version: AtomicU64,
    valid_from: AtomicU64,
    /// The version of the last write to each slot.
    written: Box<[AtomicU64]>,
}

impl RecordCache {
    /// An empty cache.
    pub fn new(capacity_bytes: usize) -> RecordCache {
        let bytes = capacity_bytes / SHARDS;
        let shard = |_| {
            let hasher = FixedState::default();
            Mutex::new(Cache::with(bytes as u64, RowWeight, hasher, DefaultLifecycle::default()))
        };
        RecordCache {
            shards: std::array::from_fn(shard),
            version: AtomicU64::new(0),
            valid_from: AtomicU64::new(0),
            written: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    fn shard(&self, key: &[u8]) -> (u64, MutexGuard<'_, Shard>) {
        let hash = xxh3_64(key);
        (hash, self.shards[hash as usize % SHARDS].lock())
    }

    fn slot(&self, hash: u64) -> &AtomicU64 {
        &self.written[hash as usize % SLOTS]
    }

    /// The version of the last write that has ended.
    pub fn last_written(&self) -> u64 {
        self.version.load(SeqCst) & !1
    }

    /// `None` is a miss, and `Some(None)` means that the key does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.get_as_of(self.last_written(), key)
    }

    /// Misses if the row may have been written after `version`.
    fn get_as_of(&self, version: u64, key: &[u8]) -> Option<Option<Bytes>> {
        let (hash, shard) = self.shard(key);
        let row = shard.get(&hash)?;
        let (cached_key, value) = row.key_and_value.split_at(row.key_bytes as usize);
        let is_valid = (self.valid_from.load(SeqCst)..=version).contains(&row.version);
        (is_valid && cached_key == key).then(|| row.exists.then(|| Bytes::copy_from_slice(value)))
    }

    /// Calls `read` on a miss, and caches its result unless a write of the key may have overlapped it.
    pub fn get_or_read<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        self.get_or_read_as_of(self.last_written(), key, read)
    }

    /// Like [`RecordCache::get_or_read`], if `read` sees at least the writes up to `version`.
    pub fn get_or_read_as_of<E>(
        &self,
        version: u64,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if let Some(found) = self.get_as_of(version, key) {
            return Ok(found);
        }
        let found = read()?;
        let (hash, mut shard) = self.shard(key);
        // A write that has yet to reach the slot replaces this row before it changes the database.
        if self.slot(hash).load(SeqCst) <= version {
            store(&mut shard, hash, version, key, found.as_deref());
        }
        Ok(found)
    }

    /// Caches `ops` around `write`, which applies them to the database. Calls must not overlap.
    pub fn write<E>(&self, ops: &[Op<'_>], write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        if ops.is_empty() {
            return write();
        }
        let written = self.version.fetch_add(1, SeqCst) + 2;
        let lock = |key: &[u8]| {
            let (hash, shard) = self.shard(key);
            self.slot(hash).store(written, SeqCst);
            (hash, shard)
        };
        let remove = |key: &[u8]| {
            let (hash, mut shard) = lock(key);
            shard.remove(&hash);
        };
        for op in ops {
            match *op {
                Op::Put { key, value, .. } => {
                    let (hash, mut shard) = lock(key);
                    store(&mut shard, hash, written, key, Some(value));
                }
                Op::Delete { key, .. } => remove(key),
                // Invalidates every row in constant time, including those of this batch.
                Op::DeleteRange { .. } => self.valid_from.store(written + 2, SeqCst),
            }
        }
        let result = write();
        if result.is_err() {
            for op in ops {
                if let Op::Put { key, .. } = *op {
                    remove(key);
                }
            }
        }
        self.version.store(written.max(self.valid_from.load(SeqCst)), SeqCst);
        result
    }

    pub(super) fn clear(&self) {
        for shard in &self.shards {
            // Freeing the rows takes long, so the lock is released first.
            let rows = Vec::from_iter(shard.lock().drain());
            drop(rows);
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lock().weight()).sum()
    }
}

fn store(shard: &mut Shard, hash: u64, version: u64, key: &[u8], value: Option<&[u8]>) {
    let (exists, value) = (value.is_some(), value.unwrap_or_default());
    let key_bytes = key.len() as u32;
    let bytes = key.len() + value.len();
    if let Some(mut row) = shard.get_mut(&hash)
        && row.key_and_value.len() == bytes
    {
        (row.version, row.key_bytes, row.exists) = (version, key_bytes, exists);
        row.key_and_value[..key.len()].copy_from_slice(key);
        row.key_and_value[key.len()..].copy_from_slice(value);
        return;
    }
    if bytes > MAX_ROW_BYTES {
        shard.remove(&hash);
        return;
    }
    let row = Row { version, key_bytes, exists, key_and_value: [key, value].concat().into() };
    // A row that is too heavy for the cache still removes the old one.
    shard.insert(hash, row);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Family::Data;

    fn put<'a>(key: &'a str, value: &'a str) -> Op<'a> {
        Op::Put { family: Data, key: key.as_bytes(), value: value.as_bytes() }
    }

    fn write(cache: &RecordCache, ops: &[Op<'_>]) {
        cache.write(ops, || Ok::<_, ()>(())).unwrap();
    }

    fn cache_of_a_and_b() -> RecordCache {
        let cache = RecordCache::new(1 << 20);
        write(&cache, &[put("a", "1"), put("b", "1")]);
        cache
    }

    #[test]
    fn the_rows_of_a_batch_miss_until_the_database_has_them() {
        let cache = cache_of_a_and_b();
        let during = || {
            assert_eq!(cache.get(b"a"), None);
            assert_eq!(cache.get(b"b").flatten().unwrap(), "1");
            Ok::<_, ()>(())
        };
        cache.write(&[put("a", "2")], during).unwrap();
        assert_eq!(cache.get(b"a").flatten().unwrap(), "2");
    }

    #[test]
    fn a_read_that_overlaps_a_write_is_not_cached() {
        let cache = cache_of_a_and_b();
        let delete = [Op::Delete { family: Data, key: b"a" }];
        let old = || Ok::<_, ()>(Some(Bytes::from("1")));
        cache.write(&delete, || cache.get_or_read(b"a", old).map(drop)).unwrap();
        assert_eq!(cache.get(b"a"), None);
        cache.get_or_read(b"a", || old().inspect(|_| write(&cache, &delete))).unwrap();
        assert_eq!(cache.get(b"a"), None);
    }

    #[test]
    fn a_read_that_overlaps_a_write_of_another_key_is_cached() {
        let cache = cache_of_a_and_b();
        let found = || Ok::<_, ()>(Some(Bytes::from("3")));
        cache.write(&[put("a", "2")], || cache.get_or_read(b"c", found).map(drop)).unwrap();
        cache.get_or_read(b"d", || found().inspect(|_| write(&cache, &[put("a", "4")]))).unwrap();
        assert_eq!([cache.get(b"c"), cache.get(b"d")], [found().ok(), found().ok()]);

        let range = [Op::DeleteRange { family: Data, start: b"a", end: b"z" }];
        cache.write(&range, || cache.get_or_read(b"e", found).map(drop)).unwrap();
        assert_eq!(cache.get(b"e"), None);
    }

    #[test]
    fn an_absent_key_is_cached_until_it_is_written() {
        let cache = cache_of_a_and_b();
        let absent = || Ok::<Option<Bytes>, ()>(None);
        cache.get_or_read(b"c", absent).unwrap();
        assert_eq!(cache.get(b"c"), Some(None));
        write(&cache, &[put("c", "")]);
        assert_eq!(cache.get(b"c"), Some(Some(Bytes::new())));

        cache.get_or_read(b"d", || absent().inspect(|_| write(&cache, &[put("d", "1")]))).unwrap();
        assert_eq!(cache.get(b"d"), Some(Some(Bytes::from("1"))));
    }

    #[test]
    fn a_snapshot_neither_gets_nor_replaces_a_newer_row() {
        let cache = cache_of_a_and_b();
        let version = cache.last_written();
        write(&cache, &[put("a", "2"), Op::Delete { family: Data, key: b"c" }]);
        let stored = || Ok::<_, ()>(Some(Bytes::from("stored")));
        let get = |key: &str| cache.get_or_read_as_of(version, key.as_bytes(), stored).unwrap();
        assert_eq!(["a", "b", "c"].map(|key| get(key).unwrap()), ["stored", "1", "stored"]);
        assert_eq!((cache.get(b"a"), cache.get(b"c")), (Some(Some("2".into())), None));

        write(&cache, &[Op::DeleteRange { family: Data, start: b"a", end: b"z" }]);
        assert_eq!((get("b").unwrap(), cache.get(b"b")), ("stored".into(), None));
    }

    #[test]
    fn a_failed_write_removes_only_its_own_rows() {
        let cache = cache_of_a_and_b();
        assert_eq!(cache.write(&[put("a", "2")], || Err(())), Err(()));
        assert_eq!((cache.get(b"a"), cache.get(b"b")), (None, Some(Some(Bytes::from("1")))));
    }

    #[test]
    fn a_range_delete_invalidates_everything() {
        let range = Op::DeleteRange { family: Data, start: b"a", end: b"z" };
        let ops = [put("a", "2"), range];
        for result in [Err(()), Ok(())] {
            let cache = cache_of_a_and_b();
            assert_eq!(cache.write(&ops, || result), result);
            write(&cache, &[put("c", "3")]);
            assert_eq!((cache.get(b"a"), cache.get(b"b")), (None, None));
            assert_eq!(cache.get(b"c").flatten().unwrap(), "3");
            cache.get_or_read(b"b", || Ok::<_, ()>(Some("1".into()))).unwrap();
            assert_eq!(cache.get(b"b").flatten().unwrap(), "1");
        }
    }

    #[test]
    fn a_value_that_does_not_fit_removes_the_old_one() {
        for (capacity, bytes) in [(1 << 20, MAX_ROW_BYTES), (SHARDS << 10, 2000)] {
            let cache = RecordCache::new(capacity);
            write(&cache, &[put("a", "1")]);
            assert_eq!(cache.get(b"a").flatten().unwrap(), "1");
            write(&cache, &[put("a", &"x".repeat(bytes))]);
            assert_eq!(cache.get(b"a"), None);
        }
    }

    #[test]
    fn it_stays_within_its_capacity() {
        let cache = RecordCache::new(1 << 20);
        for number in 0..20_000 {
            write(&cache, &[put(&number.to_string(), &"x".repeat(200))]);
        }
        assert!((900 << 10..=1 << 20).contains(&cache.used_bytes()));
    }
}
