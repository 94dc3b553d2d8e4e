//! Encodes and decodes journal records. No I/O.
//!
//! ```text
//! bytes 0..8    checksum of bytes 8..40, the segment's name and the record's offset, seeded with the salt
//!       8..16   checksum of the payload
//!      16..24   record number
//!      24..32   the last record that was durable when this one was written
//!      32..36   payload length
//!      36..40   kind
//!      rest     payload, padded to a multiple of 8
//! ```
//!
//! Integers are little endian. A payload is a sequence of operations: a byte with the type and the family, then two
//! strings with LEB128 lengths. A shared put adds the offset and length of earlier payload bytes that end its value.
//!
//! Invariant: a header is valid only at the place where it was written. The old contents of a recycled segment never pass
//! for a record. Neither does a user's value, because the salt is secret.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{Family, Op, WriteBatch};

pub(super) const HEADER_BYTES: usize = 40;
/// Records start at multiples of this.
pub(super) const ALIGNMENT: usize = 8;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;
const SHARED_PUT: u8 = 3;

/// Shorter repetitions are stored twice.
const MIN_SHARED_BYTES: usize = 32;
/// The most bytes that may follow the shared value in an origin log entry.
const MAX_TRAILER_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Batch = 1,
    /// Withdraws the preceding batch, which the base engine rejected.
    Cancel = 2,
    /// Records a completed sync at the end of the journal. The next record overwrites it.
    End = 3,
    /// Ends a segment whose successor exists.
    Seal = 4,
}

/// The position of a record in a store's journal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location {
    pub(super) salt: u64,
    pub(super) segment: u64,
    pub(super) offset: usize,
}

impl Location {
    fn checksum(&self, fields: &[u8]) -> u64 {
        let mut input = [0; HEADER_BYTES + 8];
        input[..8].copy_from_slice(&self.segment.to_le_bytes());
        input[8..16].copy_from_slice(&(self.offset as u64).to_le_bytes());
        input[16..].copy_from_slice(fields);
        xxh3_64_with_seed(&input, self.salt)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) number: u64,
    pub(super) synced: u64,
    pub(super) length: u32,
    pub(super) payload_checksum: u64,
}

impl Header {
    /// The header of a record without a payload.
    pub(super) fn bare(kind: Kind, number: u64, synced: u64) -> Header {
        Header { kind, number, synced, length: 0, payload_checksum: xxh3_64(&[]) }
    }

    pub(super) fn encode(&self, at: Location) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[8..16].copy_from_slice(&self.payload_checksum.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.number.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.synced.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.length.to_le_bytes());
        bytes[36..].copy_from_slice(&(self.kind as u32).to_le_bytes());
        let checksum = at.checksum(&bytes[8..]);
        bytes[..8].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// The valid header at `at` in the contents of its segment, if any.
    pub(super) fn decode(segment: &[u8], at: Location) -> Option<Header> {
        let bytes: &[u8; HEADER_BYTES] = segment.get(at.offset..)?.first_chunk()?;
        let word = |at: usize| bytes[at..].first_chunk().map(|word| u64::from_le_bytes(*word));
        let length_and_kind = word(32)?;
        let kind = match length_and_kind >> 32 {
            1 => Kind::Batch,
            2 => Kind::Cancel,
            3 => Kind::End,
            4 => Kind::Seal,
            _ => return None,
        };
        (word(0)? == at.checksum(&bytes[8..])).then_some(Header {
            kind,
            number: word(16)?,
            synced: word(24)?,
            length: length_and_kind as u32,
            payload_checksum: word(8)?,
        })
    }

    /// The size of the whole record, with its padding.
    pub(super) fn record_bytes(&self) -> usize {
        (HEADER_BYTES + self.length as usize).next_multiple_of(ALIGNMENT)
    }
}

/// An encoded batch whose number and location are not known yet.
pub(super) struct Record {
    pub(super) header: Header,
    /// Space for the header, the payload and the padding.
    pub(super) bytes: Vec<u8>,
    /// See [`WriteBatch::require_watermark`].
    pub(super) needs_watermark: bool,
}

impl Record {
    /// Returns `None` if the batch exceeds 4 GiB.
    pub(super) fn of(batch: &WriteBatch) -> Option<Record> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + batch.size_bytes() + ALIGNMENT);
        bytes.resize(HEADER_BYTES, 0);
        // The latest origin log entry and its payload offset. The record that follows it repeats its value.
        let mut entry: Option<(&[u8], usize)> = None;
        for op in batch.ops() {
            let (mut code, first, mut second) = match op {
                Op::Put { key, value, .. } => (PUT, key, value),
                Op::Delete { key, .. } => (DELETE, key, &[][..]),
                Op::DeleteRange { start, end, .. } => (DELETE_RANGE, start, end),
            };
            let mut shared = None;
            if (code, op.family()) == (PUT, Family::Data)
                && let Some((source, offset)) = entry.take()
                && let Some((start, length)) = find_suffix(source, second)
            {
                (code, second) = (SHARED_PUT, &second[..second.len() - length]);
                shared = Some([offset + start, length]);
            }
            bytes.push((code << 4) | op.family().index() as u8);
            for string in [first, second] {
                put_number(&mut bytes, string.len());
                bytes.extend_from_slice(string);
            }
            if (code, op.family()) == (PUT, Family::OriginLog) {
                entry = Some((second, bytes.len() - second.len() - HEADER_BYTES));
            }
            shared.into_iter().flatten().for_each(|number| put_number(&mut bytes, number));
        }
        let payload = &bytes[HEADER_BYTES..];
        let header = Header {
            length: u32::try_from(payload.len()).ok()?,
            payload_checksum: xxh3_64(payload),
            ..Header::bare(Kind::Batch, 0, 0)
        };
        bytes.resize(header.record_bytes(), 0);
        Some(Record { header, bytes, needs_watermark: batch.needs_watermark() })
    }
}

/// Finds a suffix of `value` near the end of `source`. Returns its start there, and its length.
fn find_suffix(source: &[u8], value: &[u8]) -> Option<(usize, usize)> {
    let probe: &[u8; MIN_SHARED_BYTES] = value.last_chunk()?;
    let mut ends = (0..=source.len()).rev().take(MAX_TRAILER_BYTES);
    let end = ends.find(|end| source[..*end].last_chunk() == Some(probe))?;
    let (source, mut length) = (&source[..end], 0);
    for step in [MIN_SHARED_BYTES, 1] {
        let ours = value[..value.len() - length].rchunks_exact(step);
        let theirs = source[..end - length].rchunks_exact(step);
        length += step * ours.zip(theirs).take_while(|(ours, theirs)| ours == theirs).count();
    }
    Some((end - length, length))
}

fn put_number(bytes: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let mut number = 0_u64;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return usize::try_from(number).ok();
        }
    }
    None
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest)?;
    rest.split_off(..length)
}

/// Returns `None` if the payload is malformed.
pub(super) fn decode_batch(payload: &[u8]) -> Option<WriteBatch> {
    let (mut batch, mut rest) = (WriteBatch::new(), payload);
    // An entry is shared at most once, which bounds the size of the result.
    let mut shareable_bytes = payload.len();
    while let Some(&tag) = rest.split_off_first() {
        let family = *Family::ALL.get(usize::from(tag & 0xf))?;
        let (first, second) = (take_string(&mut rest)?, take_string(&mut rest)?);
        match tag >> 4 {
            PUT => batch.put(family, first, second),
            DELETE => batch.delete(family, first),
            DELETE_RANGE => batch.delete_range(family, first, second),
            SHARED_PUT => {
                let (offset, length) = (take_number(&mut rest)?, take_number(&mut rest)?);
                shareable_bytes = shareable_bytes.checked_sub(length)?;
                let suffix = payload.get(offset..)?.get(..length)?;
                batch.put(family, first, [second, suffix].concat());
            }
            _ => return None,
        }
    }
    Some(batch)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    fn payload(record: &Record) -> &[u8] {
        &record.bytes[HEADER_BYTES..][..record.header.length as usize]
    }

    /// Origin log entries, each followed by a record with the same value, and other operations.
    fn batches() -> impl Strategy<Value = WriteBatch> {
        let bytes = |limit: usize| vec(0..3_u8, 0..limit);
        vec((0..4_u8, 0..8_usize, bytes(20), bytes(300)), 0..8).prop_map(|ops| {
            let mut batch = WriteBatch::new();
            for (code, family, key, value) in ops {
                let family = Family::ALL[family];
                match code {
                    0 => batch.put(family, key, value),
                    1 => batch.delete(family, key),
                    2 => batch.delete_range(family, key, value),
                    _ => {
                        batch.put(Family::OriginLog, &key, [&value[..], &key[..]].concat());
                        batch.put(Family::Data, &key, [&key[..], &value[..]].concat());
                    }
                }
            }
            batch
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(38), ..ProptestConfig::default() })]

        #[test]
        fn batches_round_trip(batch in batches()) {
            let record = Record::of(&batch).unwrap();
            prop_assert_eq!(decode_batch(payload(&record)), Some(batch));
        }
    }

    /// Stores keep these bytes, and the order of [`Family::ALL`] is a part of them.
    #[test]
    fn the_encoding_is_stable() {
        let names = Family::ALL.map(Family::name).join(" ");
        let known = "data raft_log raft_state origin_log region conflicts expiry request_ids";
        assert!(names.starts_with(known) && Family::ALL.len() <= 16, "{names}");
        let mut batch = WriteBatch::new();
        batch.put(Family::OriginLog, "a", [7; 32]);
        batch.put(Family::Data, "b", [&[9][..], &[7; 32]].concat());
        batch.delete(Family::Expiry, "c");
        batch.delete_range(Family::RaftLog, "d", "e");
        let rest = b"\x30\x01b\x01\x09\x04\x20\x16\x01c\x00\x21\x01d\x01e";
        let expected = [&b"\x03\x01a\x20"[..], &[7; 32], rest].concat();
        assert_eq!(payload(&Record::of(&batch).unwrap()), expected);
    }

    #[test]
    fn a_value_in_an_entry_and_its_record_is_stored_once() {
        let value: Vec<u8> = (0..=255).collect();
        let mut batch = WriteBatch::new();
        batch.put(Family::OriginLog, "dot", [&b"entry"[..], &value[..], &b"id"[..]].concat());
        batch.put(Family::Data, "key", [&b"record"[..], &value[..]].concat());
        assert!(payload(&Record::of(&batch).unwrap()).len() < 300);
    }

    #[test]
    fn a_header_is_valid_only_unchanged_and_where_it_was_written() {
        let at = Location { salt: 1, segment: 2, offset: 0 };
        let header = Header::bare(Kind::Cancel, 7, 5);
        let bytes = header.encode(at);
        assert_eq!(Header::decode(&bytes, at), Some(header));
        assert_eq!(Header::decode(&bytes, Location { salt: 2, ..at }), None);
        assert_eq!(Header::decode(&bytes, Location { segment: 3, ..at }), None);
        assert_eq!(Header::decode(&bytes.repeat(2), Location { offset: HEADER_BYTES, ..at }), None);
        for bit in 0..HEADER_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(&flipped, at), None);
        }
    }
}
