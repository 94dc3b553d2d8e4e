//! The identity of an element in the conflict log, where its key is that of its [row](crate::collection).

use crate::collection::{Kind, MEMBER_AT, member_subkey, parse_row_key, row_key};
use bytes::Bytes;

/// The tags of parts. No stored row has them.
const PART_TAGS: [(Kind, u8); 2] = [(Kind::List, b'L'), (Kind::Stream, b'X')];

/// A field of a hash, a member of a set or a sorted set, or a part of a list or a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    /// The key of its collection.
    pub owner: Bytes,
    /// The kind of that collection.
    pub kind: Kind,
    /// The subkey of its member row.
    pub subkey: Bytes,
}

impl Element {
    /// A run of the elements of a list or a stream, which have no names. Returns `None` for any other kind.
    pub fn part(owner: Bytes, kind: Kind, number: u64) -> Option<Element> {
        let (_, tag) = PART_TAGS.into_iter().find(|it| it.0 == kind)?;
        Some(Element {
            owner,
            kind,
            subkey: member_subkey(tag, format!("part {number}").as_bytes()),
        })
    }

    /// Returns `None` unless the key is that of a member row or of a part.
    pub fn of_key(key: &Bytes) -> Option<Element> {
        let (owner, subkey) = parse_row_key(key)?;
        let tag = *subkey.first()?;
        let of_part = PART_TAGS.into_iter().find_map(|it| (it.1 == tag).then_some(it.0));
        let kind = Kind::of_member(&subkey).or(of_part)?;
        // A namespace from an earlier release can have a user's key under the prefix of the rows.
        let is_member = member_subkey(tag, subkey.get(MEMBER_AT..)?) == subkey;
        is_member.then_some(Element { owner, kind, subkey })
    }

    /// The key of its row.
    pub fn key(&self) -> Bytes {
        row_key(&self.owner, &self.subkey)
    }

    /// A hash that tells it from the other elements of its key.
    pub fn fingerprint(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.subkey)
    }

    /// The field or the member.
    pub fn name(&self) -> Bytes {
        self.subkey.slice(MEMBER_AT.min(self.subkey.len())..)
    }
}

/// The user's key that a stored key belongs to: an element's owner, or else the key itself.
pub fn user_key(key: &Bytes) -> Bytes {
    Element::of_key(key).map_or_else(|| key.clone(), |element| element.owner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::{SORTED_MEMBER, index_subkey};

    #[test]
    fn only_a_member_row_is_an_element() {
        let key = row_key(b"a\0b", &member_subkey(SORTED_MEMBER, b"ada"));
        let element = Element::of_key(&key).unwrap();
        assert_eq!((element.kind, element.name()), (Kind::SortedSet, "ada".into()));
        assert_eq!((element.key(), user_key(&key)), (key, "a\0b".into()));
        let index = row_key(b"k", &index_subkey(&[0; 8], b"ada"));
        for other in ["k".into(), index, row_key(b"k", b"h"), row_key(b"k", b"h123456ada")] {
            assert_eq!((Element::of_key(&other), user_key(&other)), (None, other));
        }
    }
}
