//! A cache of the rows of small collections, which saves repeated reads of a whole collection their iterator.
//!
//! The key of an entry includes the stored header. In a strong namespace, each write of a collection gives the header a new
//! timestamp, so a write needs no invalidation. An eventual namespace promises no such thing when it merges a row, and
//! must not use this cache.
//!
//! # Invariants
//!
//! - An entry has as many rows as its header counts. A restore may write a header before its rows.
//! - Entries are found by their whole key. Users choose parts of it, and could make a hash collide.
//! - A version is cached on its second read. A queue reads most versions once.

use bytes::Bytes;
use foldhash::fast::FixedState;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};
use rdb_types::collection::{Header, Kind};
use rdb_types::{Record, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64;

const MAX_ROWS: u64 = 128;
/// The most bytes of subkeys and values in an entry.
const MAX_BYTES: usize = 8 << 10;
/// The index entry, its share of the eviction history, and the allocations of [`Rows`].
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// Sizes the eviction history, and the table of first reads.
const TYPICAL_ENTRY_BYTES: usize = 1 << 10;

/// Borrows a row's subkey, its record without the value, and its value. Returns whether to continue.
type Visitor<'a> = &'a mut dyn FnMut(&[u8], &Record, &[u8]) -> bool;

/// The cached collections of one store.
pub struct SmallCollections {
    entries: Cache<Vec<u8>, Arc<Rows>, Weight, FixedState>,
    /// The hashes of keys that have been read once.
    first_reads: Box<[AtomicU64]>,
}

/// One version of a small collection, and the range of it that is read.
#[derive(Clone)]
pub struct Version {
    key: Vec<u8>,
    count: usize,
    cleared_at: Timestamp,
}

/// The visible rows of a [`Version`], in order.
#[derive(Default)]
pub struct Rows {
    /// Each row's timestamp, and the lengths of its subkey and its value in `data`.
    rows: Vec<(Timestamp, u16, u16)>,
    data: Vec<u8>,
}

#[derive(Clone)]
struct Weight;

impl Weighter<Vec<u8>, Arc<Rows>> for Weight {
    fn weight(&self, key: &Vec<u8>, rows: &Arc<Rows>) -> u64 {
        (ENTRY_OVERHEAD_BYTES + key.capacity() + rows.bytes()) as u64
    }
}

impl Version {
    /// `scope` must identify the collection and the range. Returns `None` unless the header is a small collection's, and
    /// counts the rows of each tag. That excludes streams, and hashes whose fields expire.
    pub fn of(stored_header: &Bytes, scope: &[&[u8]]) -> Option<Version> {
        let record = Record::decode(stored_header.clone()).ok()?;
        let Header { count, cleared_at, .. } = record.header()?;
        if count > MAX_ROWS || record.kind == Kind::Stream || record.deadlines().count > 0 {
            return None;
        }
        let mut parts = Vec::with_capacity(256);
        for part in scope.iter().chain([&&stored_header[..]]) {
            parts.extend_from_slice(&part.len().to_le_bytes());
            parts.extend_from_slice(part);
        }
        Some(Version { key: parts, count: count as usize, cleared_at })
    }
}

impl Rows {
    /// The size in memory.
    pub fn bytes(&self) -> usize {
        self.data.len() + size_of_val(&self.rows[..])
    }

    /// Lends the rows. Their records have only a kind and a timestamp.
    pub fn visit(&self, visit: Visitor<'_>) {
        let (mut rest, mut record) =
            (&self.data[..], Record { kind: Kind::Row, ..Record::default() });
        for &(timestamp, subkey_bytes, value_bytes) in &self.rows {
            let (subkey, value);
            (subkey, rest) = rest.split_at(subkey_bytes.into());
            (value, rest) = rest.split_at(value_bytes.into());
            record.timestamp = timestamp;
            if !visit(subkey, &record, value) {
                return;
            }
        }
    }
}

impl SmallCollections {
    pub(super) fn within(budget_bytes: usize) -> SmallCollections {
        let count = (budget_bytes / TYPICAL_ENTRY_BYTES).max(1);
        let (hasher, lifecycle) = (FixedState::default(), DefaultLifecycle::default());
        SmallCollections {
            entries: Cache::with(count, budget_bytes as u64, Weight, hasher, lifecycle),
            first_reads: (0..count).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// The approximate memory of all entries.
    pub fn bytes(&self) -> usize {
        self.entries.weight() as usize
    }

    /// The cached rows of a version.
    pub fn get(&self, version: &Version) -> Option<Arc<Rows>> {
        self.entries.get(&version.key)
    }

    /// Lets `read` pass the stored rows to `visit`, and may cache them.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read_through<E>(
        &self,
        Version { key, count, cleared_at }: Version,
        visit: Visitor<'_>,
        read: impl FnOnce(Visitor<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let hash = xxh3_64(&key);
        if self.first_reads[hash as usize % self.first_reads.len()].swap(hash, Relaxed) != hash {
            return read(visit);
        }
        let Rows { mut rows, mut data } = Rows::default();
        read(&mut |subkey, row, value| {
            // A row that does not fit leaves the entry incomplete.
            if row.timestamp > cleared_at && data.len() + subkey.len() + value.len() <= MAX_BYTES {
                rows.push((row.timestamp, subkey.len() as u16, value.len() as u16));
                data.extend_from_slice(subkey);
                data.extend_from_slice(value);
            }
            visit(subkey, row, value)
        })?;
        if rows.len() == count {
            rows.shrink_to_fit();
            data.shrink_to_fit();
            self.entries.insert(key, Arc::new(Rows { rows, data }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::deadlines::Deadlines;

    const CLEARED_AT: u64 = 5;

    fn header(kind: Kind, timestamp: u64, count: u64) -> Record {
        let value =
            Header { cleared_at: Timestamp(CLEARED_AT), count, ..Header::default() }.encode();
        Record { kind, timestamp: Timestamp(timestamp), value, ..Record::default() }
    }

    fn version(timestamp: u64, count: u64) -> Version {
        Version::of(&header(Kind::Hash, timestamp, count).encode(), &[b"key"]).unwrap()
    }

    /// Reads rows, given as timestamps and values, `times` times. Returns the values that are then cached.
    fn read(
        cache: &SmallCollections,
        version: Version,
        stored: &[(u64, &str)],
        times: usize,
    ) -> Option<String> {
        for _ in 0..times {
            let scan = |visit: Visitor<'_>| {
                for (at, (timestamp, value)) in stored.iter().enumerate() {
                    let row = Record { timestamp: Timestamp(*timestamp), ..Record::default() };
                    visit(&[b'0' + at as u8], &row, value.as_bytes());
                }
                Ok::<_, ()>(())
            };
            cache.read_through(version.clone(), &mut |_, _, _| true, scan).unwrap();
        }
        let mut found = Vec::new();
        cache.get(&version)?.visit(&mut |subkey, row, value| {
            found.push(format!(
                "{}={}@{}",
                subkey.escape_ascii(),
                value.escape_ascii(),
                row.timestamp.0
            ));
            true
        });
        Some(found.join(" "))
    }

    #[test]
    fn the_second_read_of_a_version_caches_its_visible_rows() {
        let (cache, stored) =
            (SmallCollections::within(1 << 20), [(6, "a"), (CLEARED_AT, "old"), (7, "")]);
        assert_eq!(read(&cache, version(7, 2), &stored, 1), None);
        assert_eq!(read(&cache, version(7, 2), &stored, 1).unwrap(), "0=a@6 2=@7");
        assert!(cache.get(&version(8, 2)).is_none());
        let other = Version::of(&header(Kind::Hash, 7, 2).encode(), &[b"ke", b"y"]).unwrap();
        assert!(cache.get(&other).is_none());
    }

    #[test]
    fn missing_or_large_rows_are_not_cached() {
        let (cache, large) = (SmallCollections::within(1 << 20), "x".repeat(MAX_BYTES));
        assert_eq!(read(&cache, version(7, 2), &[(6, "a")], 3), None);
        assert_eq!(read(&cache, version(7, 2), &[(6, &large), (6, "b")], 3), None);
    }

    #[test]
    fn only_a_small_collection_whose_header_counts_its_rows_has_a_version() {
        let fields = Deadlines { count: 1, first_ms: 9, last_ms: 9 }.encode();
        let value = Header { count: 1, fields, ..Header::default() }.encode();
        let expiring = Record { value, ..header(Kind::Hash, 7, 1) };
        let large = header(Kind::List, 7, MAX_ROWS + 1);
        for record in [expiring, large, header(Kind::Stream, 7, 1), header(Kind::String, 7, 1)] {
            assert!(Version::of(&record.encode(), &[]).is_none(), "{record:?}");
        }
    }

    #[test]
    fn it_stays_within_its_budget() {
        let (cache, value) = (SmallCollections::within(1 << 20), "x".repeat(1000));
        (0..5000).for_each(|timestamp| _ = read(&cache, version(timestamp, 1), &[(6, &value)], 2));
        assert!((1 << 19..=1 << 20).contains(&cache.bytes()), "{}", cache.bytes());
    }
}
