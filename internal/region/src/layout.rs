//! Key layout of a region's rows.
//!
//! ```text
//! data         namespace u32, user key                        -> Record
//! region       region u64                                     -> RegionRow
//!              region u64, namespace u32                      -> RegionNamespaceRow
//! request_ids  region u64, generation u64, namespace u32, id  -> RequestIdRow
//! expiry       region u64, namespace u32, 0, expires_at_ms u64, global key    -> nothing
//!              region u64, namespace u32, 1, origin u16, sequence u64         -> global key
//!              region u64, namespace u32, 2, global key                       -> epoch u64, timestamp u64
//!              region u64, namespace u32, 3, upload u64, last subkey          -> RowChunk
//!              region u64, namespace u32, 4, clock lead u64, expires_at_ms u64, global key    -> nothing
//! ```
//! Integers are big-endian, so keys sort by their components. Kind 1 of `expiry` indexes the dead records of a
//! namespace that is or was eventual: tombstones and expired records still in `data`. Kind 2 holds removal markers
//! ([`crate::removals`]), kind 3 [deferred rows](crate::deferred), and kind 4 indexes [dates](crate::dates).
//!
//! Like `data`, all kinds are grouped by namespace, so a mode switch transfers ownership without rewriting them.
//! So does a split: only the `region` family uses a region's own id, and the others use its [`home`].

pub mod eventual;
pub mod ranges;

use bytes::{BufMut, Bytes, BytesMut};
use rdb_proto::raft::{RegionDescriptor, Shard};
use rdb_storage::{Family, KeyRange};
use rdb_types::collection::{Kind, PREFIX, parse_row_key, row_key};
use rdb_types::deadlines;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, RegionId, Shift, StoreId};
use std::collections::BTreeSet;

/// The id that prefixes a region's namespace rows, and that clients see.
pub fn home(descriptor: &RegionDescriptor) -> RegionId {
    RegionId(if descriptor.home_id == 0 { descriptor.id } else { descriptor.home_id })
}

/// The descriptor of a region that is not in the bootstrap config. Its namespaces decide its keys, so its range is all data.
pub fn descriptor(id: u64, home_id: u64) -> RegionDescriptor {
    let start = GlobalKey::namespace_start(NamespaceId::DEFAULT);
    RegionDescriptor { id, start, generation: 1, home_id, ..RegionDescriptor::default() }
}

/// The keys of a shard.
pub fn shard_range(shard: &Shard) -> KeyRange {
    KeyRange {
        start: shard.start.clone(),
        end: Some(shard.end.clone()).filter(|it| !it.is_empty()),
    }
}

fn key(parts: &[&[u8]]) -> Bytes {
    let mut key = BytesMut::with_capacity(parts.iter().map(|part| part.len()).sum());
    for part in parts {
        key.put_slice(part);
    }
    key.freeze()
}

/// The key of the region's own row, and the prefix of its rows outside `data`.
pub fn region(region: RegionId) -> Bytes {
    key(&[&region.0.to_be_bytes()])
}

/// A namespace's row within a region.
pub fn region_namespace(region: RegionId, namespace: NamespaceId) -> Bytes {
    key(&[&region.0.to_be_bytes(), &namespace.0.to_be_bytes()])
}

/// The namespace of a key that [`region_namespace`] made; `None` for the region's own row.
pub fn namespace_of(key: &[u8]) -> Option<NamespaceId> {
    key.get(8..12)?.try_into().ok().map(|bytes| NamespaceId(u32::from_be_bytes(bytes)))
}

/// The prefix of one generation of the request id table.
pub fn request_ids(region: RegionId, generation: u64) -> Bytes {
    key(&[&region.0.to_be_bytes(), &generation.to_be_bytes()])
}

/// One remembered request id.
pub fn request_id(region: RegionId, generation: u64, namespace: NamespaceId, id: &[u8]) -> Bytes {
    key(&[&region.0.to_be_bytes(), &generation.to_be_bytes(), &namespace.0.to_be_bytes(), id])
}

/// The region, generation and id in the key of a [`request_id`].
pub(crate) fn parse_request_id(key: &[u8]) -> Option<(RegionId, u64, &[u8])> {
    let (region, rest) = key.split_first_chunk()?;
    let (generation, rest) = rest.split_first_chunk()?;
    let id = rest.get(PREFIX_BYTES..)?;
    Some((RegionId(u64::from_be_bytes(*region)), u64::from_be_bytes(*generation), id))
}

/// The time in the expiry index of work that is due at once.
pub(crate) const AT_ONCE_MS: u64 = 1;

const EXPIRING: u8 = 0;
const DEAD: u8 = 1;
const REMOVED: u8 = 2;
const DEFERRED: u8 = 3;
const DATE: u8 = 4;

fn index_prefix(
    region: RegionId,
    namespace: NamespaceId,
    kind: u8,
    extra_capacity: usize,
) -> BytesMut {
    let mut key = BytesMut::with_capacity(13 + extra_capacity);
    key.put_u64(region.0);
    key.put_u32(namespace.0);
    key.put_u8(kind);
    key
}

/// The index row of a record that will expire.
pub fn expiring(region: RegionId, expires_at_ms: u64, global: &GlobalKey) -> Bytes {
    let bytes = global.as_bytes();
    let mut key = index_prefix(region, global.namespace(), EXPIRING, 8 + bytes.len());
    key.put_u64(expires_at_ms);
    key.put_slice(bytes);
    key.freeze()
}

/// All index rows of a live record.
pub fn index_rows(
    region: RegionId,
    global: &GlobalKey,
    record: &Record,
) -> impl Iterator<Item = Bytes> + use<> {
    expiry_rows(region, global, record).chain(date_row(region, global, record))
}

fn date_prefix(region: RegionId, namespace: NamespaceId, lead: Shift, at_ms: u64) -> BytesMut {
    let mut key = index_prefix(region, namespace, DATE, 16);
    key.put_i64(lead.0);
    key.put_u64(at_ms);
    key
}

/// The index row of a key or a field whose deadline is a date.
pub(crate) fn date_row(region: RegionId, global: &GlobalKey, record: &Record) -> Option<Bytes> {
    let prefix = date_prefix(region, global.namespace(), record.date_lead?, record.expires_at_ms);
    Some(key(&[&prefix, global.as_bytes()]))
}

/// The record's key, the clock lead and the time in the index row of a date. `None` for any other index row.
pub fn parse_date(row: &Bytes) -> Option<(GlobalKey, Shift, u64)> {
    if *row.get(12)? != DATE {
        return None;
    }
    let &[lead, at] = row.get(13..29)?.as_chunks().0 else { return None };
    let key = GlobalKey::from_bytes(row.slice(29..))?;
    Some((key, Shift(i64::from_be_bytes(lead)), u64::from_be_bytes(at)))
}

/// The end of the dates that have a clock lead, up to and including a time.
pub(crate) fn dates_end(region: RegionId, namespace: NamespaceId, lead: Shift, ms: u64) -> Bytes {
    key(&[&date_prefix(region, namespace, lead, ms), KEY_SPACE_END])
}

/// The index rows of all of a namespace's dates.
pub(crate) fn all_dates(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&index_prefix(region, namespace, DATE, 0))
}

/// The rows that make a live record expire. The fields of a hash share one, which belongs to the header.
pub(crate) fn expiry_rows(
    region: RegionId,
    global: &GlobalKey,
    record: &Record,
) -> impl Iterator<Item = Bytes> + use<> {
    let is_field = || record.kind == Kind::Row && parse_row_key(&global.user_key()).is_some();
    let own = (record.expires_at_ms != 0 && !is_field())
        .then(|| expiring(region, record.expires_at_ms, global));
    let first_ms = record.deadlines().first_ms;
    own.into_iter().chain((first_ms != 0).then(|| expiring_fields(region, first_ms, global)))
}

/// The index row that has a hash's fields checked at a time. Its key is under the prefix of the rows, so it is no user's.
pub(crate) fn expiring_fields(region: RegionId, at_ms: u64, hash: &GlobalKey) -> Bytes {
    let key = row_key(&hash.user_key(), &deadlines::subkey(at_ms, &[]));
    expiring(region, at_ms, &GlobalKey::new(hash.namespace(), &key))
}

/// The time and the hash in the global key of [`expiring_fields`]. `None` for that of any other index row.
pub(crate) fn parse_expiring_fields(global: &GlobalKey) -> Option<(u64, GlobalKey)> {
    let (hash, subkey) = parse_row_key(&global.user_key())?;
    Some((deadlines::parse_subkey(&subkey)?.0, GlobalKey::new(global.namespace(), &hash)))
}

/// The global keys of a range of a collection's subkeys.
pub(crate) fn subkey_range(owner: &GlobalKey, subkeys: &std::ops::Range<Bytes>) -> KeyRange {
    let key = |subkey| row_key(&owner.user_key(), subkey);
    global_range(owner.namespace(), &KeyRange::new(key(&subkeys.start), key(&subkeys.end)))
}

/// The global key of a row.
pub(crate) fn row_of(owner: &GlobalKey, subkey: &[u8]) -> GlobalKey {
    GlobalKey::new(owner.namespace(), &row_key(&owner.user_key(), subkey))
}

/// The records of a namespace that expire up to and including `through_ms`.
pub(crate) fn expiring_through(
    region: RegionId,
    namespace: NamespaceId,
    through_ms: u64,
) -> KeyRange {
    let prefix = index_prefix(region, namespace, EXPIRING, 8);
    let mut end = prefix.clone();
    end.put_u64(through_ms.saturating_add(1));
    KeyRange::new(prefix.freeze(), end.freeze())
}

/// A region's index rows, starting at a namespace.
pub(crate) fn index_from(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange {
        start: key(&[&region.0.to_be_bytes(), &namespace.0.to_be_bytes()]),
        end: Some(key(&[&(region.0 + 1).to_be_bytes()])),
    }
}

/// Parses an expiring record's index key. `None` for other kinds of index row.
pub(crate) fn parse_expiring(key: &Bytes) -> Option<(u64, GlobalKey)> {
    if *key.get(12)? != EXPIRING {
        return None;
    }
    let at = key.get(13..21)?.try_into().ok().map(u64::from_be_bytes)?;
    Some((at, GlobalKey::from_bytes(key.slice(21..))?))
}

/// The index row of a tombstone or an expired record.
pub fn dead(region: RegionId, namespace: NamespaceId, dot: Dot) -> Bytes {
    let mut key = index_prefix(region, namespace, DEAD, 10);
    key.put_u16(dot.origin.get());
    key.put_u64(dot.sequence);
    key.freeze()
}

/// The index rows of one origin's dead records, up to and including `last`.
pub(crate) fn dead_through(
    region: RegionId,
    namespace: NamespaceId,
    origin: StoreId,
    last: u64,
) -> KeyRange {
    let at = |sequence| dead(region, namespace, Dot { origin, sequence });
    KeyRange::new(at(0), at(last.saturating_add(1)))
}

/// The index rows of all of a namespace's dead records.
pub(crate) fn all_dead(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&index_prefix(region, namespace, DEAD, 0))
}

/// The key of a removal marker.
pub fn removed(region: RegionId, global: &GlobalKey) -> Bytes {
    let bytes = global.as_bytes();
    let mut key = index_prefix(region, global.namespace(), REMOVED, bytes.len());
    key.put_slice(bytes);
    key.freeze()
}

/// All of a namespace's removal markers.
pub(crate) fn all_removed(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&index_prefix(region, namespace, REMOVED, 0))
}

/// The key of the chunk of deferred rows that ends with `subkey`.
pub(crate) fn chunk(region: RegionId, namespace: NamespaceId, upload: u64, subkey: &[u8]) -> Bytes {
    let mut key = index_prefix(region, namespace, DEFERRED, 8 + subkey.len());
    key.put_u64(upload);
    key.put_slice(subkey);
    key.freeze()
}

/// All of a namespace's chunks of deferred rows.
pub(crate) fn all_chunks(region: RegionId, namespace: NamespaceId) -> KeyRange {
    KeyRange::prefix(&index_prefix(region, namespace, DEFERRED, 0))
}

/// The namespace of a [`chunk`]. `None` for the key of any other index row.
pub(crate) fn namespace_of_chunk(key: &[u8]) -> Option<NamespaceId> {
    namespace_of(key).filter(|_| key.get(12) == Some(&DEFERRED))
}

/// The end of the global key space. The last namespace id is never assigned.
const KEY_SPACE_END: &[u8] = &[0xff; 4];

/// The range of a region's data.
pub fn data_range(descriptor: &RegionDescriptor) -> KeyRange {
    let end = if descriptor.end.is_empty() {
        Bytes::from_static(KEY_SPACE_END)
    } else {
        descriptor.end.clone()
    };
    KeyRange { start: descriptor.start.clone(), end: Some(end) }
}

/// The part of a range of global keys that lies in a region.
pub fn intersect(descriptor: &RegionDescriptor, range: &KeyRange) -> KeyRange {
    let region_range = data_range(descriptor);
    let end = match (region_range.end, range.end.clone()) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    };
    KeyRange { start: region_range.start.max(range.start.clone()), end }
}

/// The ranges that a region's snapshot may have rows in, except for the eventual namespaces in `kept`. Other regions may
/// have rows there too; see [`crate::owned`].
pub(crate) fn replicated_ranges(
    descriptor: &RegionDescriptor,
    kept: &BTreeSet<NamespaceId>,
) -> Vec<(Family, KeyRange)> {
    let id = home(descriptor);
    let prefix = region(id);
    let without = |family: Family, whole: KeyRange, range_of: &dyn Fn(NamespaceId) -> KeyRange| {
        let parts = subtract_ranges(whole, kept.iter().map(|namespace| range_of(*namespace)));
        parts.into_iter().map(move |range| (family, range))
    };
    let data = |namespace| KeyRange {
        start: GlobalKey::namespace_start(namespace),
        end: GlobalKey::namespace_end(namespace),
    };
    let index = |namespace| KeyRange::prefix(&region_namespace(id, namespace));
    let state = |namespace| KeyRange::prefix(&eventual::state(id, namespace));
    let mut ranges: Vec<_> = without(Family::Data, data_range(descriptor), &data).collect();
    ranges.extend(without(Family::Expiry, KeyRange::prefix(&prefix), &index));
    ranges.push((Family::RequestIds, KeyRange::prefix(&prefix)));
    ranges.push((Family::Conflicts, eventual::quarantined_in(id)));
    ranges.push((Family::Region, KeyRange::prefix(&region(RegionId(descriptor.id)))));
    let states = KeyRange::prefix(&eventual::states(id));
    ranges.extend(without(Family::Region, states, &state));
    ranges
}

/// The further ranges of a new replica's first snapshot: the source's own conflict logs and eventual request ids.
pub(crate) fn local_ranges(descriptor: &RegionDescriptor) -> Vec<(Family, KeyRange)> {
    let id = home(descriptor);
    vec![
        (Family::RequestIds, KeyRange::prefix(&region(eventual::with_top_bit(id)))),
        (Family::Conflicts, KeyRange::prefix(&region(id))),
        (Family::Region, KeyRange::prefix(&eventual::ids(RegionId(descriptor.id)))),
    ]
}

/// Subtracts the sorted ranges `without` from `whole`.
fn subtract_ranges(whole: KeyRange, without: impl Iterator<Item = KeyRange>) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut remaining = Some(whole);
    for excluded in without {
        let Some(range) = remaining.take() else { break };
        let before = KeyRange {
            start: range.start.clone(),
            end: Some(match &range.end {
                Some(end) => end.clone().min(excluded.start.clone()),
                None => excluded.start.clone(),
            }),
        };
        parts.push(before);
        remaining =
            excluded.end.map(|end| KeyRange { start: range.start.max(end), end: range.end });
    }
    parts.extend(remaining);
    parts.retain(|range| !range.is_empty());
    parts
}

/// Whether a region's range covers a global key.
pub fn covers(descriptor: &RegionDescriptor, global: &[u8]) -> bool {
    global >= &descriptor.start[..] && (descriptor.end.is_empty() || global < &descriptor.end[..])
}

/// The global keys of a range of user keys.
pub fn global_range(namespace: NamespaceId, keys: &KeyRange) -> KeyRange {
    let global = |key: &Bytes| GlobalKey::new(namespace, key).into_bytes();
    KeyRange {
        start: global(&keys.start),
        end: keys.end.as_ref().map(global).or_else(|| GlobalKey::namespace_end(namespace)),
    }
}

/// The global keys of a namespace's rows of collections.
pub fn rows(namespace: NamespaceId) -> KeyRange {
    global_range(namespace, &KeyRange::prefix(PREFIX))
}

/// Whether a global key is in [`rows`].
pub(crate) fn is_row(global: &[u8]) -> bool {
    global.get(PREFIX_BYTES..).is_some_and(|key| key.starts_with(PREFIX))
}

/// The parts of a range of global keys that hold users' keys, in order. A scan of these never passes a row.
pub fn user_ranges(namespace: NamespaceId, range: KeyRange, has_rows: bool) -> Vec<KeyRange> {
    subtract_ranges(range, has_rows.then(|| rows(namespace)).into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_keys_round_trip_and_ranges_are_exact() {
        let (region, namespace) = (RegionId(3), NamespaceId(7));
        let global = GlobalKey::new(namespace, b"k");
        let row = expiring(region, 99, &global);
        assert_eq!(parse_expiring(&row), Some((99, global)));
        assert_eq!(parse_expiring(&row.slice(..15)), None);
        assert!(expiring_through(region, namespace, 99).contains(&row));
        assert!(!expiring_through(region, namespace, 98).contains(&row));
        let origin = StoreId::new(3).unwrap();
        let at = |sequence| dead(region, namespace, Dot { origin, sequence });
        assert_eq!(parse_expiring(&at(300)), None);
        let range = dead_through(region, namespace, origin, 7);
        assert!(range.contains(&at(7)) && !range.contains(&at(8)));
        assert!(all_dead(region, namespace).contains(&at(8)));
        assert!(!all_dead(region, namespace).contains(&row));
        assert!(index_from(region, NamespaceId(7)).contains(&at(1)));
        assert!(!index_from(region, NamespaceId(8)).contains(&at(1)));
    }

    #[test]
    fn region_prefixes_do_not_overlap() {
        let prefix = region(RegionId(3));
        assert!(region_namespace(RegionId(3), NamespaceId(u32::MAX)).starts_with(&prefix));
        assert!(!region_namespace(RegionId(4), NamespaceId(0)).starts_with(&prefix));
        assert_eq!(namespace_of(&prefix), None);
        assert_eq!(
            namespace_of(&region_namespace(RegionId(3), NamespaceId(5))),
            Some(NamespaceId(5))
        );
    }

    #[test]
    fn kept_namespaces_are_excluded_from_replicated_ranges() {
        let descriptor = RegionDescriptor {
            id: 2,
            start: GlobalKey::namespace_start(NamespaceId(1)),
            end: Bytes::new(),
            generation: 1,
            ..Default::default()
        };
        let region = RegionId(2);
        let holds = |kept: &[u32], namespace| {
            let kept = kept.iter().copied().map(NamespaceId).collect();
            let namespace = NamespaceId(namespace);
            let key = GlobalKey::new(namespace, b"k");
            let origin = StoreId::new(1).unwrap();
            let dot = Dot { origin, sequence: 1 };
            let ranges = replicated_ranges(&descriptor, &kept);
            [
                (Family::Data, key.as_bytes().clone()),
                (Family::Expiry, expiring(region, 5, &key)),
                (Family::Expiry, dead(region, namespace, dot)),
                (Family::Region, eventual::state(region, namespace)),
            ]
            .map(|(wanted_family, key)| {
                let found = ranges.iter();
                found
                    .filter(|(family, range)| *family == wanted_family && range.contains(&key))
                    .count()
            })
        };
        for namespace in [1, 2, 3, 4, 5] {
            assert_eq!(holds(&[], namespace), [1; 4]);
            let others = usize::from(namespace % 2 == 1);
            assert_eq!(holds(&[2, 4], namespace), [others; 4]);
            assert_eq!(holds(&[1], namespace), [usize::from(namespace != 1); 4]);
        }
        // Keeping a namespace outside the region changes nothing.
        assert_eq!(holds(&[0], 1), [1; 4]);
        // The replicated state of the region and its namespaces is always replaced.
        let ranges = replicated_ranges(&descriptor, &[NamespaceId(2)].into());
        let row = region_namespace(region, NamespaceId(2));
        assert!(
            ranges.iter().any(|(family, range)| *family == Family::Region && range.contains(&row))
        );
        // The replicated quarantine list is replaced too, but the local lists never are.
        let lists = eventual::lists_after(region, NamespaceId(2), None);
        let replaced = lists.map(|list| {
            let mut ranges = ranges.iter();
            ranges
                .any(|(family, range)| *family == Family::Conflicts && range.contains(&list.start))
        });
        assert_eq!(replaced, [true, false, false]);
    }

    #[test]
    fn an_open_end_covers_everything_above() {
        let open = RegionDescriptor {
            id: 2,
            start: Bytes::from_static(b"b"),
            end: Bytes::new(),
            generation: 1,
            ..Default::default()
        };
        assert!(covers(&open, b"b") && covers(&open, &[0xff; 9]) && !covers(&open, b"a"));
        let closed = RegionDescriptor { end: Bytes::from_static(b"d"), ..open };
        assert!(covers(&closed, b"czz") && !covers(&closed, b"d"));
    }
}
