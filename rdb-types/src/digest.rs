//! An incremental digest of a namespace's live records, updated in O(1) per write.
//!
//! The digest is the wrapping 128-bit sum of the record hashes (key, timestamp, expiry, value). It
//! is independent of order, and an overwrite subtracts the old hash and adds the new one. Two
//! replicas at the same checkpoint have equal digests exactly when their records are equal, barring
//! hash collisions. The digest does not resist deliberate collisions.
//!
//! The hash of a collection's header or row also covers its kind. That of a header leaves out `cleared_at`.

use crate::Record;
use crate::collection::{CLEARED_AT_BYTES, Kind};
use std::fmt;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// The sum of record hashes. The default is the digest of no records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Digest(pub u128);

impl Digest {
    /// The hash of one record under its user key.
    fn of(key: &[u8], record: &Record) -> u128 {
        let kind = [record.kind as u8];
        let skipped = if record.kind.is_collection() { CLEARED_AT_BYTES } else { 0 };
        hash_of(&[
            // Prefix the key with its length, so that the boundary between key and value affects the hash.
            &(key.len() as u64).to_le_bytes(),
            key,
            &record.timestamp.0.to_le_bytes(),
            &record.expires_at_ms.to_le_bytes(),
            if record.kind == Kind::String { &[] } else { &kind },
            record.value.get(skipped..).unwrap_or_default(),
        ])
    }

    /// Adds a record.
    pub fn add(&mut self, key: &[u8], record: &Record) {
        self.0 = self.0.wrapping_add(Self::of(key, record));
    }

    /// Removes a record that was added before.
    pub fn remove(&mut self, key: &[u8], record: &Record) {
        self.0 = self.0.wrapping_sub(Self::of(key, record));
    }

    /// Removes the records of `old` and adds those of `new`.
    pub fn replace(&mut self, old: Digest, new: Digest) {
        self.0 = self.0.wrapping_sub(old.0).wrapping_add(new.0);
    }

    /// Adds a record in its encoded form, to compare the stored bytes of two replicas, including tombstones. Do not mix
    /// it with [`Digest::add`] in one digest.
    pub fn add_stored(&mut self, key: &[u8], record: &[u8]) {
        self.0 = self.0.wrapping_add(hash_of(&[&(key.len() as u64).to_le_bytes(), key, record]));
    }

    /// 16 bytes, big endian.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// The inverse of [`Digest::to_bytes`]. Returns `None` for any other length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Digest> {
        bytes.try_into().ok().map(|array| Digest(u128::from_be_bytes(array)))
    }
}

/// The hash of the concatenated parts. Short input is joined on the stack, because a streaming hasher is slow to set up.
fn hash_of(parts: &[&[u8]]) -> u128 {
    const SHORT_BYTES: usize = 512;
    if parts.iter().map(|part| part.len()).sum::<usize>() > SHORT_BYTES {
        let mut hash = Xxh3::new();
        parts.iter().for_each(|part| hash.update(part));
        return hash.digest128();
    }
    let (mut joined, mut length) = ([0; SHORT_BYTES], 0);
    for part in parts {
        joined[length..][..part.len()].copy_from_slice(part);
        length += part.len();
    }
    xxh3_128(&joined[..length])
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;
    use crate::collection::Header;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn record(timestamp: u64, value: &[u8]) -> Record {
        Record {
            timestamp: Timestamp(timestamp),
            value: Bytes::copy_from_slice(value),
            ..Record::default()
        }
    }

    /// Stored digests were computed with the streaming hasher.
    #[test]
    fn short_and_long_input_hash_as_a_stream_does() {
        let bytes: Vec<u8> = (0..=255).cycle().take(600).collect();
        for length in 0..bytes.len() {
            let (first, second) = bytes[..length].split_at(length / 3);
            let mut stream = Xxh3::new();
            stream.update(first);
            stream.update(second);
            assert_eq!(hash_of(&[first, second]), stream.digest128(), "{length} bytes");
        }
    }

    #[test]
    fn every_field_affects_the_hash() {
        let base = Digest::of(b"k", &record(1, b"v"));
        assert_ne!(base, Digest::of(b"j", &record(1, b"v")));
        assert_ne!(base, Digest::of(b"k", &record(2, b"v")));
        assert_ne!(base, Digest::of(b"k", &record(1, b"w")));
        assert_ne!(base, Digest::of(b"k", &Record { expires_at_ms: 5, ..record(1, b"v") }));
        assert_ne!(Digest::of(b"ab", &record(1, b"c")), Digest::of(b"a", &record(1, b"bc")));
    }

    #[test]
    fn the_hash_of_a_header_covers_its_kind_but_not_cleared_at() {
        let of = |kind, cleared_at, count| {
            let header = Header { cleared_at: Timestamp(cleared_at), count, ..Header::default() };
            Digest::of(b"k", &Record { kind, ..record(1, &header.encode()) })
        };
        assert_eq!(of(Kind::Hash, 1, 1), of(Kind::Hash, 2, 1));
        assert_ne!(of(Kind::Hash, 1, 1), of(Kind::Hash, 1, 2));
        assert_ne!(of(Kind::Hash, 1, 1), of(Kind::Set, 1, 1));
        assert_ne!(of(Kind::String, 1, 1), of(Kind::String, 2, 1));
    }

    proptest! {
        #[test]
        fn order_does_not_matter_and_removal_undoes(
            records in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..4), any::<u64>()), 0..20),
            gone in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..4), any::<u64>()), 0..20),
        ) {
            let (mut forward, mut backward) = (Digest::default(), Digest::default());
            for (key, timestamp) in &records { forward.add(key, &record(*timestamp, b"x")); }
            for (key, timestamp) in &gone { backward.add(key, &record(*timestamp, b"x")); }
            for (key, timestamp) in records.iter().rev() { backward.add(key, &record(*timestamp, b"x")); }
            for (key, timestamp) in &gone { backward.remove(key, &record(*timestamp, b"x")); }
            prop_assert_eq!(forward, backward);
            prop_assert_eq!(Digest::from_bytes(&forward.to_bytes()), Some(forward));
        }
    }
}
