//! The stored form of a sorted set.
//!
//! ```text
//! header fields   length of first u8, first, last; or nothing, if the bounds are unknown
//! member row      'z', hash, member    ->  score
//! index row       'i', score, member   ->  nothing
//! ```
//!
//! [`rdb_types::collection`] encodes the rows. `first` and `last` are the subkeys of the lowest and highest index rows,
//! cut to [`MAX_BOUND_BYTES`].

use crate::collection::{corrupt, tag::SORTED_BY_SCORE};
use crate::reply::Abort;
use bytes::Bytes;
use rdb_types::collection::{self, encode_score, index_subkey};
use std::ops::Range;

const MEMBER_AT: usize = 1 + size_of::<u64>();
const MAX_BOUND_BYTES: usize = MEMBER_AT + 128;

/// A member and its score.
pub(crate) type Entry = (Bytes, f64);

pub(super) fn decode_score(bytes: &[u8]) -> Result<f64, Abort> {
    collection::decode_score(bytes).ok_or_else(|| corrupt("score"))
}

pub(super) fn index_key(score: f64, member: &[u8]) -> Bytes {
    index_subkey(&encode_score(score), member)
}

pub(crate) fn entry_of(index_key: &Bytes) -> Result<Entry, Abort> {
    let score = decode_score(index_key.get(1..MEMBER_AT).unwrap_or_default())?;
    Ok((index_key.slice(MEMBER_AT..), score))
}

/// The lowest subkey above this one.
pub(super) fn after(subkey: &[u8]) -> Bytes {
    [subkey, &[0]].concat().into()
}

/// The lowest subkey above all that have this prefix, which starts with a tag.
pub(super) fn after_prefix(prefix: &[u8]) -> Bytes {
    let at = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0);
    [&prefix[..at], &[prefix[at] + 1]].concat().into()
}

/// An index key as the header keeps it.
pub(super) fn bound(index_key: &Bytes) -> Bytes {
    index_key.slice(..index_key.len().min(MAX_BOUND_BYTES))
}

/// The header's fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Bounds {
    pub(super) first: Bytes,
    pub(super) last: Bytes,
}

impl Bounds {
    pub(super) fn encode(&self) -> Bytes {
        [&[self.first.len() as u8][..], &self.first, &self.last].concat().into()
    }

    pub(crate) fn decode(fields: &Bytes) -> Option<Bounds> {
        let (len, rest) = fields.split_first()?;
        let (first, last) = rest.split_at_checked(usize::from(*len))?;
        let is_valid = |it: &[u8]| {
            (MEMBER_AT..=MAX_BOUND_BYTES).contains(&it.len()) && it[0] == SORTED_BY_SCORE
        };
        (is_valid(first) && is_valid(last))
            .then(|| Bounds { first: fields.slice_ref(first), last: fields.slice_ref(last) })
    }

    /// A range that has every index row.
    pub(crate) fn range(&self) -> Range<Bytes> {
        let is_cut = self.last.len() == MAX_BOUND_BYTES;
        self.first.clone()..if is_cut { after_prefix(&self.last) } else { after(&self.last) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_keys_sort_by_score_and_parse_back() {
        let scores = [-f64::INFINITY, f64::MIN, -1.5, -5e-324, 0.0, 5e-324, 2.0, f64::INFINITY];
        let keys = scores.map(|score| index_key(score, b"\xff"));
        assert!(keys.is_sorted_by(|a, b| a < b));
        assert_eq!(keys.map(|key| entry_of(&key).unwrap().1), scores);
        assert_eq!(index_key(-0.0, b"m"), b"i\x80\0\0\0\0\0\0\0m"[..]);
    }

    #[test]
    fn bounds_contain_a_long_member_and_reject_truncated_fields() {
        let key = index_key(1.0, &[0xff; 300]);
        let bounds = Bounds { first: bound(&key), last: bound(&key) };
        assert!(bounds.range().contains(&key));
        let fields = bounds.encode();
        assert_eq!(Bounds::decode(&fields), Some(bounds));
        assert!((0..=MAX_BOUND_BYTES).all(|len| Bounds::decode(&fields.slice(..len)).is_none()));
    }
}
