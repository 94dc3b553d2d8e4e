//! Stores the request ids of one batch and one millisecond as one row of the base engine, called a *pack*.
//!
//! Clients' ids are UUIDv7, which start with their creation time. The key of an id therefore names its pack, so no index
//! grows with the ids or is rebuilt at startup. Other ids, and those that arrive few at a time, remain plain rows. Readers
//! and the journal's records see only plain rows.
//!
//! # Invariants
//!
//! - Only [`Base::write_unlogged`] writes packs, so none exists before the switch to the journal.
//! - A packed row hides a plain row with the same key. A plain put or a delete removes the key from its pack.
//! - A cached pack equals the stored one.

mod format;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use self::format::{Bucket, Pack, SLOT_BYTES, bucket_of, pack_key, split};
use super::{Base, FlushHook, Position};
use crate::{Engine, EngineStats, Family, KeyRange, Op, Scan, StorageError, View, WriteBatch};

const IDS: Family = Family::RequestIds;
/// Fewer ids would not repay the pack's longer key.
const MIN_ROWS: usize = 3;
/// About 300 ids.
const MAX_PACK_BYTES: usize = 16 << 10;
/// Writes use only the buckets of the last few milliseconds. Small in tests, so that they evict.
const CACHED_PACKS: usize = if cfg!(test) { 2 } else { 64 };

/// Recently used packs, including absent ones.
#[derive(Default)]
struct Cache {
    packs: BTreeMap<Bucket, Bytes>,
    /// Advances before and after each write that changes packs, so it is odd during one.
    version: u64,
}

impl Cache {
    fn insert(&mut self, bucket: Bucket, pack: Bytes) {
        if self.packs.len() >= CACHED_PACKS {
            self.packs.clear();
        }
        self.packs.insert(bucket, pack);
    }
}

/// A base engine or a snapshot, whose packs read as plain rows.
pub(super) struct PackedIds<V: ?Sized> {
    inner: Arc<V>,
    cache: Mutex<Cache>,
}

impl<V: View + ?Sized> PackedIds<V> {
    pub(super) fn new(inner: Arc<V>) -> PackedIds<V> {
        PackedIds { inner, cache: Mutex::default() }
    }

    fn pack(&self, bucket: &Bucket) -> Result<Bytes, StorageError> {
        let cache = self.cache.lock();
        if let Some(pack) = cache.packs.get(bucket) {
            return Ok(pack.clone());
        }
        let version = cache.version;
        drop(cache);
        let pack = self.inner.get(IDS, &pack_key(bucket))?.unwrap_or_default();
        let mut cache = self.cache.lock();
        if cache.version == version && version.is_multiple_of(2) {
            cache.insert(*bucket, pack.clone());
        }
        Ok(pack)
    }

    fn scan_with<'a>(
        &self,
        family: Family,
        range: &KeyRange,
        reverse: bool,
        scan: impl Fn(&KeyRange) -> Scan<'a>,
    ) -> Scan<'a> {
        if family != IDS {
            return scan(range);
        }
        // A range that starts among the rows of a pack must include that pack. Without a pack it is left alone, because any
        // number of plain rows may share the bucket. The second check covers a pack that was written as the scan began.
        let pack_before = || {
            let bucket = bucket_of(&range.start)?;
            let is_absent = self.pack(bucket).is_ok_and(|pack| pack.is_empty());
            (!is_absent).then(|| Bytes::copy_from_slice(bucket))
        };
        let (before, mut stored) = (pack_before(), scan(range));
        if let Some(start) = before.or_else(pack_before) {
            stored = scan(&KeyRange { start, end: range.end.clone() });
        }
        format::unpack(stored, range.clone(), reverse)
    }

    /// Applies `ops` to the pack of `bucket`. Returns the new pack if it must be written, and whether it took the puts.
    fn repack(
        &self,
        bucket: &Bucket,
        ops: &[Op<'_>],
    ) -> Result<Option<(Bytes, bool)>, StorageError> {
        let old = self.pack(bucket)?;
        let added_bytes = ops.iter().try_fold(0, |sum, op| match op {
            Op::Put { value, .. } => Some(sum + SLOT_BYTES + value.len()),
            _ => None,
        });
        // A pack is rewritten only to grow by a quarter, which bounds the write amplification.
        let worthwhile = old.len() / 4..MAX_PACK_BYTES.saturating_sub(old.len());
        let takes_puts =
            ops.len() >= MIN_ROWS && added_bytes.is_some_and(|bytes| worthwhile.contains(&bytes));
        let mut rows = Pack::parse(&old)?.rows()?;
        let count = rows.len();
        for op in ops {
            match *op {
                Op::DeleteRange { start, end, .. } => rows.retain(|(suffix, _)| {
                    !(start..end).contains(&&[&bucket[..], *suffix].concat()[..])
                }),
                Op::Put { key, .. } | Op::Delete { key, .. } => {
                    let suffix = &key[bucket.len()..];
                    let found = rows.binary_search_by_key(&suffix, |row| row.0);
                    let index = found.inspect(|index| _ = rows.remove(*index));
                    if let (Op::Put { value, .. }, true) = (*op, takes_puts) {
                        rows.insert(index.unwrap_or_else(|index| index), (suffix, value));
                    }
                }
            }
        }
        // A range delete may cover the pack's key and none of its rows.
        let is_changed = takes_puts || rows.len() < count || (count > 0 && added_bytes.is_none());
        Ok(is_changed.then(|| (format::encode(&rows), takes_puts)))
    }
}

/// The operations that concern each bucket, in order. A range delete removes the packs inside it by itself, so it adds only the
/// buckets of its bounds.
fn by_bucket<'a>(ops: &[Op<'a>]) -> BTreeMap<&'a Bucket, Vec<Op<'a>>> {
    let (mut buckets, mut range_deletes) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for &op in ops.iter().filter(|op| op.family() == IDS) {
        match op {
            Op::Put { key, .. } | Op::Delete { key, .. } => {
                if let Some((bucket, _)) = split(key) {
                    buckets.entry(bucket).or_insert_with(|| range_deletes.clone()).push(op);
                }
            }
            Op::DeleteRange { start, end, .. } => {
                for bucket in [start, end].into_iter().filter_map(bucket_of) {
                    buckets.entry(bucket).or_insert_with(|| range_deletes.clone());
                }
                buckets.values_mut().for_each(|ops| ops.push(op));
                range_deletes.push(op);
            }
        }
    }
    buckets
}

impl<V: View + ?Sized> View for PackedIds<V> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let (IDS, Some((bucket, suffix))) = (family, split(key)) {
            let pack = self.pack(bucket)?;
            if let Some(value) = Pack::parse(&pack)?.get(suffix)? {
                return Ok(Some(Bytes::copy_from_slice(value)));
            }
        }
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.scan_with(family, range, reverse, |range| self.inner.scan(family, range, reverse))
    }

    fn scan_uncached(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let scan = |range: &KeyRange| self.inner.scan_uncached(family, range, reverse);
        self.scan_with(family, range, reverse, scan)
    }

    fn visit(
        &self,
        family: Family,
        range: &KeyRange,
        visit: crate::Visitor<'_>,
    ) -> Result<(), StorageError> {
        match family {
            IDS => crate::engine::visit_scan(self.scan(family, range, false), visit),
            _ => self.inner.visit(family, range, visit),
        }
    }
}

impl Base for PackedIds<dyn Base> {
    fn write_unlogged(
        &self,
        batch: &WriteBatch,
        ops: Vec<Op<'_>>,
        position: Position,
        may_wait: bool,
    ) -> Result<bool, StorageError> {
        let (mut packs, mut packed) = (Vec::new(), Vec::new());
        for (bucket, ops) in by_bucket(&ops) {
            if let Some((pack, takes_puts)) = self.repack(bucket, &ops)? {
                packs.push((bucket, pack_key(bucket), pack));
                packed.extend(takes_puts.then_some(bucket));
            }
        }
        let deletes_range = ops.iter().any(|op| matches!(op, Op::DeleteRange { family: IDS, .. }));
        if packs.is_empty() && !deletes_range {
            return self.inner.write_unlogged(batch, ops, position, may_wait);
        }
        let is_plain = |op: &Op<'_>| match op {
            Op::Put { family: IDS, key, .. } => {
                split(key).is_none_or(|(bucket, _)| packed.binary_search(&bucket).is_err())
            }
            _ => true,
        };
        let mut stored: Vec<Op<'_>> = ops;
        stored.retain(is_plain);
        stored.extend(packs.iter().map(|(_, key, value)| match value.is_empty() {
            true => Op::Delete { family: IDS, key },
            false => Op::Put { family: IDS, key, value },
        }));

        let mut cache = self.cache.lock();
        cache.version += 1;
        if deletes_range {
            cache.packs.clear();
        }
        packs.iter().for_each(|(bucket, ..)| _ = cache.packs.remove(*bucket));
        drop(cache);
        let written = self.inner.write_unlogged(batch, stored, position, may_wait);
        let mut cache = self.cache.lock();
        cache.version += 1;
        if matches!(written, Ok(true)) {
            packs.into_iter().for_each(|(bucket, _, pack)| cache.insert(*bucket, pack));
        }
        written
    }

    fn admit(&self, bytes: usize, may_wait: bool) -> Result<bool, StorageError> {
        self.inner.admit(bytes, may_wait)
    }

    fn write_first_position(&self, position: Position) -> Result<(), StorageError> {
        self.inner.write_first_position(position)
    }

    fn position(&self) -> Result<Option<Position>, StorageError> {
        self.inner.position()
    }

    fn flushed_position(&self) -> Result<Option<Position>, StorageError> {
        self.inner.flushed_position()
    }

    fn flush_all(&self, waits: bool) -> Result<(), StorageError> {
        self.inner.flush_all(waits)
    }

    fn before_flush(&self, hook: FlushHook) {
        self.inner.before_flush(hook);
    }
}

/// The journal calls the two write methods only before the switch, when there is no pack to maintain.
impl Engine for PackedIds<dyn Base> {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.inner.write(batch)
    }

    fn write_without_waiting(&self, batch: &WriteBatch) -> Result<bool, StorageError> {
        self.inner.write_without_waiting(batch)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        Arc::new(PackedIds::new(self.inner.snapshot()))
    }

    fn uncached(&self, keys: &mut dyn Iterator<Item = Bytes>) -> Vec<Bytes> {
        self.inner.uncached(keys)
    }

    fn load(&self, keys: &[Bytes], max_bytes: usize) {
        self.inner.load(keys, max_bytes);
    }

    fn clear_cache(&self) {
        self.cache.lock().packs.clear();
        self.inner.clear_cache();
    }

    fn reclaim(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.inner.reclaim(stop)
    }

    fn maintain(&self, stop: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.inner.maintain(stop)
    }

    fn resume_maintenance(&self) {
        self.inner.resume_maintenance();
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }
}
