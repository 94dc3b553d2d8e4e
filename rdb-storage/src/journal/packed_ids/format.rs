//! The key and value of a pack, and scans that expand packs into their rows.
//!
//! ```text
//! id key:     | generation (16) | namespace (4) | UUIDv7: milliseconds (6) | the rest (10) |
//!             |<------------------------ bucket -------------------------->|<-- suffix --->|
//! pack key:   | bucket | zeros, to a length that no id key has |
//! pack value: | count (2) | count times: suffix (10), end of its value (2) | values |
//! ```
//!
//! Numbers are big endian, and suffixes ascend. A suffix starts with the UUID's version, so a pack sorts before its rows.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{KeyRange, Scan, StorageError};

const ID_OFFSET: usize = 20;
const SUFFIX_BYTES: usize = 10;
const PACK_KEY_BYTES: usize = ID_OFFSET + rdb_types::request_id::MAX_BYTES + 1;
/// The size of a row in a pack, without its value.
pub(super) const SLOT_BYTES: usize = SUFFIX_BYTES + 2;

/// The common prefix of the keys in one pack.
pub(super) type Bucket = [u8; ID_OFFSET + 6];
/// A suffix and its value.
pub(super) type Row<'a> = (&'a [u8], &'a [u8]);

pub(super) fn bucket_of(key: &[u8]) -> Option<&Bucket> {
    key.first_chunk()
}

/// The bucket and suffix of a key that can be packed.
pub(super) fn split(key: &[u8]) -> Option<(&Bucket, &[u8])> {
    let (bucket, suffix) = key.split_first_chunk()?;
    (suffix.len() == SUFFIX_BYTES && suffix[0] >> 4 == 7).then_some((bucket, suffix))
}

pub(super) fn pack_key(bucket: &Bucket) -> [u8; PACK_KEY_BYTES] {
    let mut key = [0; PACK_KEY_BYTES];
    key[..bucket.len()].copy_from_slice(bucket);
    key
}

/// Encodes sorted rows that take less than 64 KiB. No rows give no bytes.
pub(super) fn encode(rows: &[Row<'_>]) -> Bytes {
    if rows.is_empty() {
        return Bytes::new();
    }
    let row_bytes: usize = rows.iter().map(|(_, value)| SLOT_BYTES + value.len()).sum();
    let (mut pack, mut end) = (Vec::with_capacity(2 + row_bytes), 0);
    pack.extend_from_slice(&(rows.len() as u16).to_be_bytes());
    for (suffix, value) in rows {
        end += value.len();
        pack.extend_from_slice(suffix);
        pack.extend_from_slice(&(end as u16).to_be_bytes());
    }
    rows.iter().for_each(|(_, value)| pack.extend_from_slice(value));
    pack.into()
}

fn malformed() -> StorageError {
    StorageError::corruption("request_ids", "a pack of request ids is malformed")
}

/// The value of a pack. Empty bytes stand for a pack that does not exist.
#[derive(Default)]
pub(super) struct Pack<'a> {
    slots: &'a [[u8; SLOT_BYTES]],
    values: &'a [u8],
}

impl<'a> Pack<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Pack<'a>, StorageError> {
        if bytes.is_empty() {
            return Ok(Pack::default());
        }
        let (count, rest) = bytes.split_first_chunk().ok_or_else(malformed)?;
        let slot_bytes = usize::from(u16::from_be_bytes(*count)) * SLOT_BYTES;
        let (slots, values) = rest.split_at_checked(slot_bytes).ok_or_else(malformed)?;
        let pack = Pack { slots: slots.as_chunks().0, values };
        if pack.start_of(pack.slots.len()) == values.len() { Ok(pack) } else { Err(malformed()) }
    }

    fn start_of(&self, index: usize) -> usize {
        let end = |&[.., high, low]: &[u8; SLOT_BYTES]| u16::from_be_bytes([high, low]).into();
        self.slots[..index].last().map_or(0, end)
    }

    fn row(&self, index: usize) -> Result<Row<'a>, StorageError> {
        let value = self.values.get(self.start_of(index)..self.start_of(index + 1));
        Ok((&self.slots[index][..SUFFIX_BYTES], value.ok_or_else(malformed)?))
    }

    pub(super) fn rows(&self) -> Result<Vec<Row<'a>>, StorageError> {
        (0..self.slots.len()).map(|index| self.row(index)).collect()
    }

    pub(super) fn get(&self, suffix: &[u8]) -> Result<Option<&'a [u8]>, StorageError> {
        let found = self.slots.binary_search_by(|slot| slot[..SUFFIX_BYTES].cmp(suffix));
        found.ok().map(|index| Ok(self.row(index)?.1)).transpose()
    }
}

/// Expands the packs in `stored`, and keeps the rows in `range`. A forward scan holds one pack at a time, and a reverse
/// scan one bucket.
pub(super) fn unpack(stored: Scan<'_>, range: KeyRange, reverse: bool) -> Scan<'_> {
    let (mut stored, mut has_failed) = (stored.peekable(), false);
    let mut pending: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    Box::new(std::iter::from_fn(move || {
        while !has_failed {
            let next = if reverse { pending.last_key_value() } else { pending.first_key_value() };
            // A row is final once no stored row can precede or replace it.
            let is_final = match (next, stored.peek()) {
                (_, None) => true,
                (None, _) | (_, Some(Err(_))) => false,
                (Some((key, _)), Some(Ok((ahead, _)))) if reverse => {
                    bucket_of(key).is_none_or(|bucket| !ahead.starts_with(bucket))
                }
                (Some((key, _)), Some(Ok((ahead, _)))) => key < ahead,
            };
            if is_final {
                return if reverse { pending.pop_last() } else { pending.pop_first() }.map(Ok);
            }
            if let Err(error) = stored.next()?.and_then(|row| expand(row, &range, &mut pending)) {
                has_failed = true;
                return Some(Err(error));
            }
        }
        None
    }))
}

fn expand(
    (key, value): (Bytes, Bytes),
    range: &KeyRange,
    rows: &mut BTreeMap<Bytes, Bytes>,
) -> Result<(), StorageError> {
    if let Some(bucket) = bucket_of(&key).filter(|bucket| key[..] == pack_key(bucket)) {
        for (suffix, packed) in Pack::parse(&value)?.rows()? {
            let key = [&bucket[..], suffix].concat();
            if range.contains(&key) {
                rows.insert(key.into(), value.slice_ref(packed));
            }
        }
    } else if range.contains(&key) {
        rows.entry(key).or_insert(value);
    }
    Ok(())
}
