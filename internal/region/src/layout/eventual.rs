//! Key layout of the rows of eventual namespaces.
//!
//! ```text
//! region        0, "eventual/", region u64, namespace u32        -> EventualRow
//!               0, "eventual-ids/", region u64                   -> EventualIdsRow
//! data          global key                                       -> record (as in strong namespaces)
//! origin_log    region u64, namespace u32, origin u16, sequence u64   -> OriginEntry
//! conflicts     region u64, namespace u32, 0, timestamp u64, user key     -> ConflictRow
//!               region u64, namespace u32, 1, length u32, user key, timestamp u64   -> nothing
//!               region u64, namespace u32, 2, timestamp u64, user key     -> ConflictRow
//!               region u64 | TOP, namespace u32, 0, timestamp u64, user key     -> ConflictRow
//! request_ids   region u64 | TOP, ...                            -> RequestIdRow
//! ```
//! Integers are big-endian, so keys sort by their components. Expiring and dead records are indexed as in strong
//! namespaces ([`crate::layout`]).
//!
//! `conflicts` holds three lists: locally detected conflicts (by timestamp and by key), locally quarantined writes
//! that are not yet in the Raft log, and the replicated quarantine list.
//!
//! `request_ids` and `conflicts` hold both replicated and local rows. A snapshot replaces the replicated rows and
//! must leave the local ones alone, so one of the two sets uses the region id with its top bit set ([`with_top_bit`]).

use bytes::{BufMut, Bytes, BytesMut};
use rdb_storage::KeyRange;
use rdb_types::{Dot, NamespaceId, RegionId, StoreId, Timestamp};

const STATES: &str = "eventual/";
const BY_TIMESTAMP: u8 = 0;
const BY_KEY: u8 = 1;
const UNREPORTED: u8 = 2;

/// The region id with its top bit set. It prefixes the eventual request ids and the replicated quarantine list, in
/// families that hold both replicated and local rows.
pub fn with_top_bit(region: RegionId) -> RegionId {
    RegionId(region.0 | 1 << 63)
}

/// The prefix of the local state rows of a region's namespaces.
pub fn states(region: RegionId) -> Bytes {
    let mut key = BytesMut::from(&rdb_runtime::store_keys::row(STATES)[..]);
    key.put_u64(region.0);
    key.freeze()
}

/// The local state rows of all regions.
pub(crate) fn all_states() -> KeyRange {
    KeyRange::prefix(&rdb_runtime::store_keys::row(STATES))
}

/// Parses the key of a [`state`].
pub fn state_of(key: &[u8]) -> Option<(RegionId, NamespaceId)> {
    owner_of(key.strip_prefix(&all_states().start[..])?)
}

/// The region and the namespace with which a key begins.
pub(crate) fn owner_of(key: &[u8]) -> Option<(RegionId, NamespaceId)> {
    let (region, rest) = key.split_first_chunk()?;
    Some((
        RegionId(u64::from_be_bytes(*region)),
        NamespaceId(u32::from_be_bytes(*rest.first_chunk()?)),
    ))
}

/// The key of a namespace's local state row.
pub fn state(region: RegionId, namespace: NamespaceId) -> Bytes {
    let mut key = BytesMut::from(&states(region)[..]);
    key.put_u32(namespace.0);
    key.freeze()
}

/// The namespace in the key of [`state`].
pub fn namespace_of(key: &[u8]) -> Option<NamespaceId> {
    // Skip region 0, the row name and the region id.
    key.get(16 + STATES.len()..)?
        .try_into()
        .ok()
        .map(|bytes| NamespaceId(u32::from_be_bytes(bytes)))
}

/// The key of the request id table's state row.
pub fn ids(region: RegionId) -> Bytes {
    let mut key = BytesMut::from(&rdb_runtime::store_keys::row("eventual-ids/")[..]);
    key.put_u64(region.0);
    key.freeze()
}

fn namespace_prefix(region: RegionId, namespace: NamespaceId, extra_capacity: usize) -> BytesMut {
    let mut key = BytesMut::with_capacity(12 + extra_capacity);
    key.put_u64(region.0);
    key.put_u32(namespace.0);
    key
}

/// An entry of an origin's log.
pub fn entry(region: RegionId, namespace: NamespaceId, dot: Dot) -> Bytes {
    let mut key = namespace_prefix(region, namespace, 10);
    key.put_u16(dot.origin.get());
    key.put_u64(dot.sequence);
    key.freeze()
}

/// The entries of one origin from `first` to `last`, both included.
pub fn entries(
    region: RegionId,
    namespace: NamespaceId,
    origin: StoreId,
    first: u64,
    last: u64,
) -> KeyRange {
    let at = |sequence| entry(region, namespace, Dot { origin, sequence });
    KeyRange::new(at(first), at(last.saturating_add(1)))
}

/// The sequence in the key of an entry.
pub fn sequence_of(key: &[u8]) -> Option<u64> {
    key.get(14..22)?.try_into().ok().map(u64::from_be_bytes)
}

/// Parses the key of an [`entry`].
pub fn entry_of(key: &[u8]) -> Option<(RegionId, NamespaceId, Dot)> {
    let region = key.get(..8)?.try_into().ok().map(u64::from_be_bytes)?;
    let namespace = key.get(8..12)?.try_into().ok().map(u32::from_be_bytes)?;
    let origin = key.get(12..14)?.try_into().ok().map(u16::from_be_bytes)?;
    let dot = Dot { origin: StoreId::new(u64::from(origin))?, sequence: sequence_of(key)? };
    Some((RegionId(region), NamespaceId(namespace), dot))
}

fn by_timestamp_prefix(region: RegionId, namespace: NamespaceId) -> BytesMut {
    let mut key = namespace_prefix(region, namespace, 64);
    key.put_u8(BY_TIMESTAMP);
    key
}

/// The key of a conflict row, ordered by timestamp.
pub fn conflict(
    region: RegionId,
    namespace: NamespaceId,
    timestamp: Timestamp,
    user_key: &[u8],
) -> Bytes {
    let mut key = by_timestamp_prefix(region, namespace);
    key.put_u64(timestamp.0);
    key.put_slice(user_key);
    key.freeze()
}

/// All conflict rows, oldest first.
pub fn conflicts(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&by_timestamp_prefix(region, namespace))
}

/// The ranges of a replica's three lists after a write: replicated quarantine, unreported quarantine and conflicts.
/// Each is ordered by timestamp and key.
pub(crate) fn lists_after(
    region: RegionId,
    namespace: NamespaceId,
    after: Option<(Timestamp, &[u8])>,
) -> [KeyRange; 3] {
    let mut lists = [
        all_quarantined(region, namespace),
        all_unreported(region, namespace),
        conflicts(region, namespace),
    ];
    if let Some((timestamp, user_key)) = after {
        let rows = [quarantined, unreported, conflict];
        for (list, row) in lists.iter_mut().zip(rows) {
            list.start = key_after(&row(region, namespace, timestamp, user_key));
        }
    }
    lists
}

/// The smallest key greater than `key`.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn by_key_prefix(region: RegionId, namespace: NamespaceId, user_key: &[u8]) -> BytesMut {
    let mut key = namespace_prefix(region, namespace, 13 + user_key.len());
    key.put_u8(BY_KEY);
    // The length comes first, so that a key's range excludes longer keys with the same prefix.
    key.put_u32(user_key.len() as u32);
    key.put_slice(user_key);
    key
}

/// The key of a conflict's by-key index row.
pub(crate) fn conflict_of_key(
    region: RegionId,
    namespace: NamespaceId,
    user_key: &[u8],
    timestamp: Timestamp,
) -> Bytes {
    let mut key = by_key_prefix(region, namespace, user_key);
    key.put_u64(timestamp.0);
    key.freeze()
}

/// The index rows of one key.
pub(crate) fn conflicts_of_key(
    region: RegionId,
    namespace: NamespaceId,
    user_key: &[u8],
) -> KeyRange {
    KeyRange::prefix(&by_key_prefix(region, namespace, user_key))
}

/// The timestamp at the end of an index row's key.
pub(crate) fn timestamp_of(key: &[u8]) -> Option<Timestamp> {
    let at = key.len().checked_sub(8)?;
    key.get(at..)?.try_into().ok().map(|bytes| Timestamp(u64::from_be_bytes(bytes)))
}

/// The key of a row in the replicated quarantine list.
pub fn quarantined(
    region: RegionId,
    namespace: NamespaceId,
    timestamp: Timestamp,
    user_key: &[u8],
) -> Bytes {
    conflict(with_top_bit(region), namespace, timestamp, user_key)
}

/// A namespace's replicated quarantine list, oldest first.
pub(crate) fn all_quarantined(region: RegionId, namespace: NamespaceId) -> KeyRange {
    conflicts(with_top_bit(region), namespace)
}

/// The replicated quarantine lists of all of a region's namespaces.
pub(crate) fn quarantined_in(region: RegionId) -> KeyRange {
    KeyRange::prefix(&with_top_bit(region).0.to_be_bytes())
}

/// The key of a locally quarantined write that is not in the Raft log yet.
pub fn unreported(
    region: RegionId,
    namespace: NamespaceId,
    timestamp: Timestamp,
    user_key: &[u8],
) -> Bytes {
    let mut key = namespace_prefix(region, namespace, 9 + user_key.len());
    key.put_u8(UNREPORTED);
    key.put_u64(timestamp.0);
    key.put_slice(user_key);
    key.freeze()
}

/// All of a namespace's unreported quarantined writes, oldest first.
pub fn all_unreported(region: RegionId, namespace: NamespaceId) -> KeyRange {
    let mut key = namespace_prefix(region, namespace, 1);
    key.put_u8(UNREPORTED);
    KeyRange::prefix(&key)
}

/// Parses a key made by [`unreported`].
pub fn parse_unreported(key: &Bytes) -> Option<(Timestamp, Bytes)> {
    let timestamp = key.get(13..21)?.try_into().ok().map(u64::from_be_bytes)?;
    Some((Timestamp(timestamp), key.slice(21..)))
}

/// All of a namespace's local rows in `conflicts`: conflicts and unreported quarantined writes.
pub(crate) fn all_conflicts(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&namespace_prefix(region, namespace, 0))
}

/// All entries of a namespace's logs.
pub fn all_entries(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&namespace_prefix(region, namespace, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: RegionId = RegionId(2);
    const NAMESPACE: NamespaceId = NamespaceId(7);

    #[test]
    fn keys_round_trip() {
        let origin = StoreId::new(3).unwrap();
        let dot = Dot { origin, sequence: 300 };
        let key = entry(REGION, NAMESPACE, dot);
        assert_eq!(sequence_of(&key), Some(300));
        assert_eq!(entry_of(&key), Some((REGION, NAMESPACE, dot)));
        assert_eq!(entry_of(&key[..21]), None);
        let row = conflict_of_key(REGION, NAMESPACE, b"k", Timestamp(5));
        assert_eq!(timestamp_of(&row), Some(Timestamp(5)));
        let mark = unreported(REGION, NAMESPACE, Timestamp(5), b"k");
        assert!(all_unreported(REGION, NAMESPACE).contains(&mark));
        assert!(!conflicts(REGION, NAMESPACE).contains(&mark));
        assert_eq!(parse_unreported(&mark), Some((Timestamp(5), Bytes::from_static(b"k"))));
    }

    #[test]
    fn ranges_are_exact() {
        let origin = StoreId::new(3).unwrap();
        let at = |sequence| Dot { origin, sequence };
        let range = entries(REGION, NAMESPACE, origin, 5, 7);
        for (sequence, inside) in [(4, false), (5, true), (7, true), (8, false)] {
            let key = entry(REGION, NAMESPACE, at(sequence));
            assert_eq!(range.contains(&key), inside);
            assert!(all_entries(REGION, NAMESPACE).contains(&key));
        }
        let range = conflicts_of_key(REGION, NAMESPACE, b"k");
        assert!(range.contains(&conflict_of_key(REGION, NAMESPACE, b"k", Timestamp(u64::MAX))));
        assert!(!range.contains(&conflict_of_key(REGION, NAMESPACE, b"kk", Timestamp(1))));
    }

    #[test]
    fn a_page_of_a_list_starts_after_the_previous_one() {
        let rows = [quarantined, unreported, conflict];
        let lists = lists_after(REGION, NAMESPACE, Some((Timestamp(5), b"k")));
        let whole = lists_after(REGION, NAMESPACE, None);
        for (at, row) in rows.iter().enumerate() {
            let at_list = |timestamp, key| row(REGION, NAMESPACE, Timestamp(timestamp), key);
            for (row, inside) in [
                (at_list(4, b"z"), false),
                (at_list(5, b"k"), false),
                (at_list(5, b"k\0"), true),
                (at_list(5, b"l"), true),
                (at_list(6, b"a"), true),
                (conflict_of_key(REGION, NAMESPACE, b"k", Timestamp(9)), false),
            ] {
                assert_eq!(lists[at].contains(&row), inside, "{at} {row:?}");
            }
            let first = at_list(0, b"");
            let holding = whole.iter().filter(|list| list.contains(&first));
            assert_eq!(holding.count(), 1);
            assert!(whole[at].contains(&first));
            let is_replicated = quarantined_in(REGION).contains(&first);
            assert_eq!(is_replicated, at == 0);
            assert_eq!(all_conflicts(REGION, NAMESPACE).contains(&first), at > 0);
        }
    }
}
