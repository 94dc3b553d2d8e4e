//! The record stored under a key, and its on-disk encoding.
//!
//! ```text
//! byte 0       format (1)
//! byte 1       flags: 1 tombstone, 2 has an expiry; bits 2 to 4 hold the kind; 32 has a merge state; 64 the expiry is a date
//! bytes 2..10  timestamp
//!      10..18  sequence number at the origin store (eventual; otherwise 0)
//!      18..26  namespace epoch at the time of the write
//!      26..34  region revision of the write (strong; otherwise 0)
//!      34..42  revision at which the key was created
//!      42..50  expiry in Unix milliseconds; present only with flag 2
//!      50..58  the clock lead of the date; present only with flag 64
//!      then    length u32 and merge state; present only with flag 32
//!      rest    value
//! ```
//!
//! Integers are big endian. `decode` is the inverse of `encode` and rejects unknown formats.

use crate::collection::{Header, Kind};
use crate::deadlines::{Deadlines, is_due};
use crate::{Deadline, Epoch, Shift, Timestamp};
use bytes::{Buf, BufMut, Bytes};

const FORMAT: u8 = 1;
const TOMBSTONE: u8 = 1;
const EXPIRES: u8 = 2;
const KIND_SHIFT: u8 = 2;
const HAS_MERGE_STATE: u8 = 32;
const IS_DATE: u8 = 64;
const FIXED_BYTES: usize = 2 + 5 * 8;

/// The value and metadata stored under a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Whether this record marks a deletion. Strong namespaces keep no tombstones.
    pub tombstone: bool,
    /// Whether the value is a string, or part of a [collection](crate::collection).
    pub kind: Kind,
    /// The version.
    pub timestamp: Timestamp,
    /// The write's sequence number at its origin, or 0 for writes that came through the Raft log.
    pub origin_sequence: u64,
    /// Epoch of the namespace when this was written.
    pub epoch: Epoch,
    /// The region's revision of this write; 0 for eventual writes.
    pub revision: u64,
    /// The region's revision at which the key was created.
    pub create_revision: u64,
    /// The expiry time in Unix milliseconds, or 0 for none.
    pub expires_at_ms: u64,
    /// See [`Deadline::date_lead`].
    pub date_lead: Option<Shift>,
    /// The user's bytes; empty in a tombstone.
    pub value: Bytes,
    /// An encoded [`MergeState`](crate::merge::MergeState), of which the other fields are the view. Usually empty.
    pub merge_state: Bytes,
}

/// A stored record that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record was written by a newer build, or is corrupt.
    #[error(
        "record format {0} is not known to this build (it supports {FORMAT}): the record was \
         written by a newer build or is corrupt"
    )]
    Format(u8),
    /// The record is shorter than its header requires.
    #[error("record of {0} bytes is too short: it is corrupt")]
    Short(usize),
    /// The record has unknown flags.
    #[error(
        "record flags {0:#x} are not known to this build: the record was written by a newer build \
         or is corrupt"
    )]
    Flags(u8),
}

impl Record {
    /// The stored form.
    pub fn encode(&self) -> Bytes {
        // Reserve the exact size, because the conversion allocates again if there is spare capacity.
        let expiry_bytes =
            8 * (usize::from(self.expires_at_ms != 0) + usize::from(self.date_lead.is_some()));
        let state_bytes = if self.merge_state.is_empty() { 0 } else { 4 + self.merge_state.len() };
        let mut out =
            Vec::with_capacity(FIXED_BYTES + expiry_bytes + state_bytes + self.value.len());
        self.encode_into(&mut out);
        out.into()
    }

    /// Appends the stored form to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        let has_state = if self.merge_state.is_empty() { 0 } else { HAS_MERGE_STATE };
        out.put_u8(FORMAT);
        let expires = if self.expires_at_ms != 0 { EXPIRES } else { 0 };
        let tombstone = if self.tombstone { TOMBSTONE } else { 0 };
        let is_date = if self.date_lead.is_some() { IS_DATE } else { 0 };
        out.put_u8(is_date | has_state | (self.kind as u8) << KIND_SHIFT | expires | tombstone);
        out.put_u64(self.timestamp.0);
        out.put_u64(self.origin_sequence);
        out.put_u64(self.epoch.0);
        out.put_u64(self.revision);
        out.put_u64(self.create_revision);
        if self.expires_at_ms != 0 {
            out.put_u64(self.expires_at_ms);
        }
        if let Some(lead) = self.date_lead {
            debug_assert_ne!(self.expires_at_ms, 0, "a date is a deadline");
            out.put_i64(lead.0);
        }
        if has_state != 0 {
            out.put_u32(self.merge_state.len() as u32);
            out.put_slice(&self.merge_state);
        }
        out.put_slice(&self.value);
    }

    /// Decodes a stored record. The value is a slice of `bytes`, not a copy.
    pub fn decode(mut bytes: Bytes) -> Result<Record, RecordError> {
        let (mut record, state, value) = Record::decode_borrowed(&bytes)?;
        let (state_bytes, value_bytes) = (state.len(), value.len());
        bytes.advance(bytes.len() - state_bytes - value_bytes);
        if state_bytes > 0 {
            record.merge_state = bytes.split_to(state_bytes);
        }
        record.value = bytes;
        Ok(record)
    }

    /// Decodes a stored record without its merge state and its value, which are returned beside it in that order.
    #[inline]
    pub fn decode_borrowed(mut bytes: &[u8]) -> Result<(Record, &[u8], &[u8]), RecordError> {
        let length = bytes.len();
        if let Some(&format) = bytes.first().filter(|format| **format != FORMAT) {
            return Err(RecordError::Format(format));
        }
        if length < FIXED_BYTES {
            return Err(RecordError::Short(length));
        }
        bytes.advance(1);
        let flags = bytes.get_u8();
        let kind = Kind::from_number(((flags & !(HAS_MERGE_STATE | IS_DATE)) >> KIND_SHIFT).into())
            .ok_or(RecordError::Flags(flags))?;
        let mut record = Record {
            kind,
            tombstone: flags & TOMBSTONE != 0,
            timestamp: Timestamp(bytes.get_u64()),
            origin_sequence: bytes.get_u64(),
            epoch: Epoch(bytes.get_u64()),
            revision: bytes.get_u64(),
            create_revision: bytes.get_u64(),
            ..Record::default()
        };
        if flags & EXPIRES != 0 {
            if bytes.remaining() < 8 {
                return Err(RecordError::Short(length));
            }
            record.expires_at_ms = bytes.get_u64();
        }
        if flags & IS_DATE != 0 {
            let lead_ms = bytes.try_get_i64().map_err(|_| RecordError::Short(length))?;
            record.date_lead = Deadline::new(record.expires_at_ms, Some(lead_ms)).date_lead;
        }
        let state_bytes = match flags & HAS_MERGE_STATE {
            0 => 0,
            _ => bytes.try_get_u32().map_or(usize::MAX, |it| it as usize),
        };
        let (state, value) =
            bytes.split_at_checked(state_bytes).ok_or(RecordError::Short(length))?;
        Ok((record, state, value))
    }

    /// Whether the record has expired at `now`, the highest applied timestamp. The wall clock is never used, so an
    /// expired record never reappears and all replicas agree.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.is_expired_at(now.unix_ms())
    }

    /// Like [`Record::is_expired`], at a Unix time. A hash also expires with the last of its fields.
    pub fn is_expired_at(&self, now_ms: u64) -> bool {
        let has_no_field = |it: Header| Deadlines::decode(&it.fields).cover(it.count, now_ms);
        is_due(self.expires_at_ms, now_ms)
            || (self.deadlines().are_due(now_ms) && self.header().is_some_and(has_no_field))
    }

    /// When the record expires.
    pub fn deadline(&self) -> Deadline {
        Deadline { at_ms: self.expires_at_ms, date_lead: self.date_lead }
    }

    /// The record with another deadline.
    #[must_use]
    pub fn with_deadline(self, Deadline { at_ms, date_lead }: Deadline) -> Record {
        Record { expires_at_ms: at_ms, date_lead, ..self }
    }

    /// A live key with its date [postponed](Deadline::postponed). A field's row stays as it is, because a writer finds its
    /// index row by it.
    #[must_use]
    pub fn with_clock_lead(self, lead: impl FnOnce() -> Shift) -> Record {
        if self.date_lead.is_none() || self.kind == Kind::Row {
            return self;
        }
        let deadline = self.deadline().postponed(lead());
        self.with_deadline(deadline)
    }

    /// The deadlines of a hash's fields. Any other record has none.
    pub fn deadlines(&self) -> Deadlines {
        let fields = self.value.get(Header::FIELDS_AT..).filter(|_| self.kind == Kind::Hash);
        fields.map(Deadlines::decode).unwrap_or_default()
    }

    /// Whether the record is in its namespace's digest and counts, given the expiry watermark. An expired collection
    /// stays in them until a write or a tick removes it with its rows.
    pub fn is_counted(&self, expired_through_ms: u64) -> bool {
        !self.tombstone
            && (self.kind != Kind::String
                || !(1..=expired_through_ms).contains(&self.expires_at_ms))
    }

    /// A number other than 0 that changes with every write. The timestamp does not when an older write is merged.
    pub fn change_tag(&self) -> u64 {
        match self.merge_state.is_empty() {
            true => self.timestamp.0,
            false => xxhash_rust::xxh3::xxh3_64(&self.merge_state) | 1,
        }
    }

    /// The [change tag](Record::change_tag) that a conditional write compares. In a strong namespace, it is the timestamp.
    pub fn compared_tag(&self, is_strong: bool) -> u64 {
        if is_strong { self.timestamp.0 } else { self.change_tag() }
    }

    /// The header, if the record is a collection's.
    pub fn header(&self) -> Option<Header> {
        self.kind.is_collection().then(|| Header::decode(self.value.clone()))?
    }

    /// The record's contribution to its namespace's `keys`.
    pub fn key_count(&self) -> u64 {
        u64::from(self.kind != Kind::Row)
    }

    /// The record's contribution to its namespace's `bytes`.
    pub fn size_bytes(&self, user_key: &[u8]) -> u64 {
        (user_key.len() + self.value.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encoding_round_trips(
            tombstone in any::<bool>(), kind in prop::sample::select(&Kind::ALL[..]),
            numbers in any::<[u64; 6]>(), value in prop::collection::vec(any::<u8>(), 0..64),
            merge_state in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let record = Record {
                tombstone,
                kind,
                timestamp: Timestamp(numbers[0]),
                origin_sequence: numbers[1],
                epoch: Epoch(numbers[2]),
                revision: numbers[3],
                create_revision: numbers[4],
                expires_at_ms: if numbers[5] % 2 == 0 { 0 } else { numbers[5] },
                date_lead: (numbers[5] % 4 == 1).then_some(Shift(numbers[4].cast_signed())),
                value: value.into(),
                merge_state: merge_state.into(),
            };
            prop_assert_eq!(Record::decode(record.encode()), Ok(record));
        }

        #[test]
        fn garbage_is_an_error_or_a_record_but_never_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if let Ok(record) = Record::decode(bytes.clone().into()) {
                prop_assert!(bytes[0] == FORMAT && record.value.len() < bytes.len());
            }
        }
    }

    #[test]
    fn a_reader_sees_the_date_of_a_key_before_it_is_moved_to_a_larger_lead() {
        let date = |lead| Deadline::date(500, Shift(lead));
        for (kind, stored, lead, seen) in [
            (Kind::String, date(0), 70, date(70)),
            (Kind::String, date(70), 0, date(70)),
            (Kind::Row, date(0), 70, date(0)),
            (Kind::Hash, Deadline::at(500), 70, Deadline::at(500)),
        ] {
            let record = Record { kind, ..Record::default() }.with_deadline(stored);
            assert_eq!(record.with_clock_lead(|| Shift(lead)).deadline(), seen);
        }
    }

    #[test]
    fn unknown_format_and_truncated_record_are_rejected() {
        let record =
            Record { expires_at_ms: 9, value: Bytes::from_static(b"v"), ..Record::default() };
        let good = record.encode();
        let mut newer = good.to_vec();
        newer[0] = 2;
        assert_eq!(Record::decode(newer.into()), Err(RecordError::Format(2)));
        assert_eq!(Record::decode(good.slice(..20)), Err(RecordError::Short(20)));
        assert_eq!(Record::decode(good.slice(..45)), Err(RecordError::Short(45)));
        let mut flagged = good.to_vec();
        flagged[1] = 0x80;
        assert_eq!(Record::decode(flagged.into()), Err(RecordError::Flags(0x80)));
    }
}
