//! The stored form of hashes, lists, sets, sorted sets and streams.
//!
//! A collection is a header, which is the record at the user's key, and rows, which are records of the same namespace.
//!
//! ```text
//! header value   cleared_at u64, expiry timestamp u64, count u64, the type's own fields
//! row key        PREFIX, the owner with each 00 written as 00 ff, 00 01, subkey
//! member subkey  tag, the top 48 bits of the member's XXH3 hash, member
//! index subkey   'i', score, member
//! score          the IEEE 754 bits, with the sign bit flipped, or all bits if it was set
//! ```
//!
//! Integers are big endian, and scores sort as bytes. Hashes, sets and sorted sets have a row for each member, and a
//! sorted set also an index row. [`crate::deadlines`] and `rdb-redis` define the other subkeys, and each type's fields.
//!
//! # Invariants
//!
//! - A row is visible only if its owner is a live header, and its timestamp is above that header's `cleared_at`.
//! - Row keys sort by (owner, subkey), and the rows of one owner are contiguous.

use crate::Timestamp;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The start of every row key. It is not UTF-8, and sorts after almost every other key.
pub const PREFIX: &[u8; 16] = b"\xff\xff\xff\xff\x00flare\x00rows\x01";

/// The size of `cleared_at`, with which a stored header begins.
pub(crate) const CLEARED_AT_BYTES: usize = 8;

/// The tag of a hash's fields.
pub const HASH_FIELD: u8 = b'h';
/// The tag of a set's members.
pub const SET_MEMBER: u8 = b's';
/// The tag of a sorted set's members.
pub const SORTED_MEMBER: u8 = b'z';
/// The tag of a sorted set's index.
pub const SORTED_BY_SCORE: u8 = b'i';
/// The offset of the member in a member subkey.
pub const MEMBER_AT: usize = 1 + 6;

const SIGN: u64 = 1 << 63;
const ESCAPED_ZERO: u8 = 0xff;
const END_OF_OWNER: u8 = 1;

/// The kind of a record. The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A plain value, or a tombstone.
    #[default]
    String = 0,
    /// The header of a hash.
    Hash = 1,
    /// The header of a list.
    List = 2,
    /// The header of a set.
    Set = 3,
    /// The header of a sorted set.
    SortedSet = 4,
    /// The header of a stream.
    Stream = 5,
    /// A record under [`PREFIX`] that belongs to the store, and is no user's key.
    Row = 6,
}

impl Kind {
    /// Every kind, by number.
    pub const ALL: [Kind; 7] =
        [Kind::String, Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream, Kind::Row];

    /// The kind with a stored number.
    pub fn from_number(number: u32) -> Option<Kind> {
        Kind::ALL.get(number as usize).copied()
    }

    /// The name, as in the reply of the Redis command `TYPE`.
    pub fn as_str(self) -> &'static str {
        ["string", "hash", "list", "set", "zset", "stream", "row"][self as usize]
    }

    /// The kind of a user's key with this name.
    pub fn named(name: &[u8]) -> Option<Kind> {
        Kind::ALL.into_iter().find(|it| *it != Kind::Row && it.as_str().as_bytes() == name)
    }

    /// The tag of the member rows of a hash, a set or a sorted set.
    pub fn member_tag(self) -> Option<u8> {
        match self {
            Kind::Hash => Some(HASH_FIELD),
            Kind::Set => Some(SET_MEMBER),
            Kind::SortedSet => Some(SORTED_MEMBER),
            _ => None,
        }
    }

    /// The kind whose member row has this subkey.
    pub fn of_member(subkey: &[u8]) -> Option<Kind> {
        let tag = *subkey.first().filter(|_| subkey.len() >= MEMBER_AT)?;
        Kind::ALL.into_iter().find(|kind| kind.member_tag() == Some(tag))
    }

    /// Whether collections of this kind accept writes in an eventual namespace.
    pub fn merges(self) -> bool {
        self.member_tag().is_some()
    }

    /// Whether records of this kind are headers.
    pub fn is_collection(self) -> bool {
        !matches!(self, Kind::String | Kind::Row)
    }
}

/// The value of a collection's header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Rows with this timestamp or an older one belong to an earlier value of the key.
    pub cleared_at: Timestamp,
    /// The timestamp of the write that last set or removed the expiry.
    pub expiry_timestamp: Timestamp,
    /// The number of elements. Only a stream can have none.
    pub count: u64,
    /// The type's own fields.
    pub fields: Bytes,
}

impl Header {
    pub(crate) const FIELDS_AT: usize = 3 * 8;

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(Header::FIELDS_AT + self.fields.len());
        out.put_u64(self.cleared_at.0);
        out.put_u64(self.expiry_timestamp.0);
        out.put_u64(self.count);
        out.put_slice(&self.fields);
        out.freeze()
    }

    /// Returns `None` if the value is too short.
    pub fn decode(mut value: Bytes) -> Option<Header> {
        Some(Header {
            cleared_at: Timestamp(value.try_get_u64().ok()?),
            expiry_timestamp: Timestamp(value.try_get_u64().ok()?),
            count: value.try_get_u64().ok()?,
            fields: value,
        })
    }
}

/// The subkey of a member's row.
pub fn member_subkey(tag: u8, member: &[u8]) -> Bytes {
    let hash = xxhash_rust::xxh3::xxh3_64(member).to_be_bytes();
    [&[tag], &hash[..MEMBER_AT - 1], member].concat().into()
}

/// The subkey of a sorted set's index row, given the stored score.
pub fn index_subkey(score: &[u8], member: &[u8]) -> Bytes {
    [&[SORTED_BY_SCORE], score, member].concat().into()
}

/// The subkey of the index row that a live member row has, if any.
pub fn index_of(subkey: &[u8], value: &[u8], deadline_ms: u64) -> Option<Bytes> {
    match Kind::of_member(subkey)? {
        Kind::SortedSet => Some(index_subkey(value, &subkey[MEMBER_AT..])),
        _ => {
            (deadline_ms != 0).then(|| crate::deadlines::subkey(deadline_ms, &subkey[MEMBER_AT..]))
        }
    }
}

/// Whether a row is derived from a member row. Each replica of an eventual namespace does that itself.
pub fn is_index(subkey: &[u8]) -> bool {
    matches!(subkey, [SORTED_BY_SCORE | crate::deadlines::BY_DEADLINE, ..])
}

/// The stored form of a score that is not NaN. -0 is stored as 0.
pub fn encode_score(score: f64) -> [u8; 8] {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }.to_be_bytes()
}

/// The inverse of [`encode_score`].
pub fn decode_score(bytes: &[u8]) -> Option<f64> {
    let bits = u64::from_be_bytes(bytes.try_into().ok()?);
    Some(f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN }))
}

/// The key of a row. With an empty subkey, it is the prefix of all of the owner's rows.
pub fn row_key(owner: &[u8], subkey: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(PREFIX.len() + owner.len() + 2 + subkey.len());
    key.extend_from_slice(PREFIX);
    for &byte in owner {
        key.push(byte);
        key.extend((byte == 0).then_some(ESCAPED_ZERO));
    }
    key.extend_from_slice(&[0, END_OF_OWNER]);
    key.extend_from_slice(subkey);
    key.into()
}

/// Splits a row's key into its owner and its subkey. Returns `None` for any key that [`row_key`] cannot produce.
pub fn parse_row_key(key: &Bytes) -> Option<(Bytes, Bytes)> {
    let (mut rest, mut owner) = (key.strip_prefix(PREFIX)?, Vec::new());
    loop {
        rest = match rest {
            [0, END_OF_OWNER, subkey @ ..] => {
                return Some((owner.into(), key.slice(key.len() - subkey.len()..)));
            }
            [byte @ 0, ESCAPED_ZERO, rest @ ..] | [byte @ 1..=0xff, rest @ ..] => {
                owner.push(*byte);
                rest
            }
            _ => return None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn part() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(&[0, 1, 2, 0xff][..]), 0..4)
    }

    proptest! {
        #[test]
        fn row_keys_sort_by_owner_then_subkey_and_parse_back(a in (part(), part()), b in (part(), part())) {
            let (left, right) = (row_key(&a.0, &a.1), row_key(&b.0, &b.1));
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
            prop_assert_eq!(right.starts_with(&row_key(&a.0, &[])), a.0 == b.0);
            prop_assert_eq!(parse_row_key(&left), Some((a.0.into(), a.1.into())));
        }
    }

    #[test]
    fn a_header_round_trips_and_a_short_one_is_rejected() {
        let header = Header {
            cleared_at: Timestamp(1),
            expiry_timestamp: Timestamp(2),
            count: 3,
            fields: "f".into(),
        };
        assert_eq!(Header::decode(header.encode().slice(..23)), None);
        assert_eq!(Header::decode(header.encode()), Some(header));
    }
}
