//! The stored form of a stream.
//!
//! ```text
//!                 subkey                                value
//! header fields                                         first id, top id, last id, max deleted id, entries added u64,
//!                                                       groups u64, generation u64, last number u64
//! entry           'e', generation u64, id               (length u32, bytes) for each field and each value
//! group           'g', name                             number u64, last id, entries read i64, consumers u64,
//!                                                       pending u64, lowest pending id, has orphans u8
//! consumer        'n', group u64, name                  number u64, seen ms i64, active ms i64,
//!                                                       pending u64, lowest pending id
//! pending entry   'p', group u64, 0 u64, id             consumer u64, delivered ms i64, deliveries u64, consumer's name
//! its index row   'p', group u64, consumer u64, id      empty
//! ```
//!
//! Integers are big endian. An id is its milliseconds and its sequence, each a u64. -1 is an unknown count or time.
//!
//! # Invariants
//!
//! Discarded rows stay readable for a while. These rules exclude them:
//!
//! - An entry counts only if it has the header's generation and `first <= id <= top`.
//! - Groups and consumers are numbered from 1, and a stream never reuses a number. A row counts only if the group and
//!   the consumer that it refers to exist with that number. A pending entry without its consumer is an orphan.

use super::id::StreamId;
use crate::collection::{corrupt, tag};
use crate::reply::Abort;
use bytes::{Buf, BufMut, Bytes, TryGetError};
use std::ops::{Range, RangeInclusive};

/// Stands for a consumer's number in the subkeys of the group's own pending entries.
pub(crate) const WHOLE_GROUP: u64 = 0;

/// The header's fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// The id of the oldest entry, or 0-0 in an empty stream.
    pub(crate) first: StreamId,
    /// The id of the newest entry, or 0-0 in an empty stream.
    pub(crate) top: StreamId,
    /// New ids are greater. `top <= last`.
    pub(crate) last: StreamId,
    pub(crate) max_deleted: StreamId,
    pub(crate) entries_added: u64,
    pub(crate) groups: u64,
    /// Changes when the ids of trimmed entries can be used again.
    pub(crate) generation: u64,
    pub(crate) last_number: u64,
}

/// The size and start of a group's or a consumer's pending entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingList {
    pub(crate) count: u64,
    /// No pending entry has a smaller id.
    pub(crate) lowest: StreamId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupRow {
    pub(crate) number: u64,
    pub(crate) last_delivered: StreamId,
    pub(crate) entries_read: Option<u64>,
    pub(crate) consumers: u64,
    pub(crate) pending: PendingList,
    /// Whether some orphans have not been discarded yet.
    pub(crate) has_orphans: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConsumerRow {
    pub(crate) number: u64,
    pub(crate) seen_ms: i64,
    pub(crate) active_ms: Option<i64>,
    pub(crate) pending: PendingList,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingRow {
    pub(crate) consumer_number: u64,
    pub(crate) delivered_ms: i64,
    pub(crate) deliveries: u64,
    pub(crate) consumer: Bytes,
}

fn decode<T>(
    mut bytes: Bytes,
    read: impl FnOnce(&mut Bytes) -> Result<T, TryGetError>,
) -> Result<T, Abort> {
    read(&mut bytes).map_err(|_| corrupt("stream"))
}

fn get_id(bytes: &mut Bytes) -> Result<StreamId, TryGetError> {
    bytes.try_get_u128().map(StreamId::from_bits)
}

impl State {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for id in [self.first, self.top, self.last, self.max_deleted] {
            out.put_u128(id.bits());
        }
        for number in [self.entries_added, self.groups, self.generation, self.last_number] {
            out.put_u64(number);
        }
        out.into()
    }

    pub(crate) fn decode(fields: Bytes) -> Result<State, Abort> {
        decode(fields, |it| {
            Ok(State {
                first: get_id(it)?,
                top: get_id(it)?,
                last: get_id(it)?,
                max_deleted: get_id(it)?,
                entries_added: it.try_get_u64()?,
                groups: it.try_get_u64()?,
                generation: it.try_get_u64()?,
                last_number: it.try_get_u64()?,
            })
        })
    }

    pub(crate) fn entry_key(&self, id: StreamId) -> Bytes {
        subkey(tag::STREAM_ENTRY, &[self.generation], &id.bits().to_be_bytes())
    }

    /// The subkeys of the entries that count, among those with these ids.
    pub(crate) fn entry_keys(&self, ids: RangeInclusive<StreamId>) -> Range<Bytes> {
        let (first, last) = (self.first.max(*ids.start()), self.top.min(*ids.end()));
        match self.top == StreamId::MIN || first > last {
            true => Range::default(),
            false => self.entry_key(first)..after(&self.entry_key(last)),
        }
    }
}

impl PendingList {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.count);
        out.put_u128(self.lowest.bits());
    }

    fn decode(bytes: &mut Bytes) -> Result<PendingList, TryGetError> {
        Ok(PendingList { count: bytes.try_get_u64()?, lowest: get_id(bytes)? })
    }
}

impl GroupRow {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64(self.number);
        out.put_u128(self.last_delivered.bits());
        out.put_u64(self.entries_read.unwrap_or(u64::MAX));
        out.put_u64(self.consumers);
        self.pending.encode(&mut out);
        out.put_u8(self.has_orphans.into());
        out.into()
    }

    pub(crate) fn decode(value: Bytes) -> Result<GroupRow, Abort> {
        decode(value, |it| {
            Ok(GroupRow {
                number: it.try_get_u64()?,
                last_delivered: get_id(it)?,
                entries_read: Some(it.try_get_u64()?).filter(|read| *read != u64::MAX),
                consumers: it.try_get_u64()?,
                pending: PendingList::decode(it)?,
                has_orphans: it.try_get_u8()? != 0,
            })
        })
    }
}

impl ConsumerRow {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64(self.number);
        out.put_i64(self.seen_ms);
        out.put_i64(self.active_ms.unwrap_or(-1));
        self.pending.encode(&mut out);
        out.into()
    }

    pub(crate) fn decode(value: Bytes) -> Result<ConsumerRow, Abort> {
        decode(value, |it| {
            Ok(ConsumerRow {
                number: it.try_get_u64()?,
                seen_ms: it.try_get_i64()?,
                active_ms: Some(it.try_get_i64()?).filter(|ms| *ms != -1),
                pending: PendingList::decode(it)?,
            })
        })
    }
}

impl PendingRow {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64(self.consumer_number);
        out.put_i64(self.delivered_ms);
        out.put_u64(self.deliveries);
        out.put_slice(&self.consumer);
        out.into()
    }

    pub(crate) fn decode(value: Bytes) -> Result<PendingRow, Abort> {
        decode(value, |it| {
            Ok(PendingRow {
                consumer_number: it.try_get_u64()?,
                delivered_ms: it.try_get_i64()?,
                deliveries: it.try_get_u64()?,
                consumer: std::mem::take(it),
            })
        })
    }
}

/// Encodes fields and values, which alternate.
pub(crate) fn encode_entry<'a>(parts: impl IntoIterator<Item = &'a Bytes>) -> Bytes {
    let mut out = Vec::new();
    for part in parts {
        out.put_u32(part.len() as u32);
        out.put_slice(part);
    }
    out.into()
}

pub(crate) fn decode_entry(mut value: Bytes) -> Result<Vec<Bytes>, Abort> {
    let mut parts = Vec::new();
    while !value.is_empty() {
        match value.try_get_u32() {
            Ok(length) if length as usize <= value.len() => {
                parts.push(value.split_to(length as usize))
            }
            _ => return Err(corrupt("stream entry")),
        }
    }
    Ok(parts)
}

fn subkey(tag: u8, numbers: &[u64], rest: &[u8]) -> Bytes {
    let mut out = vec![tag];
    numbers.iter().for_each(|number| out.put_u64(*number));
    out.put_slice(rest);
    out.into()
}

/// The smallest subkey that is greater.
pub(crate) fn after(subkey: &[u8]) -> Bytes {
    [subkey, &[0]].concat().into()
}

pub(crate) fn group_key(name: &[u8]) -> Bytes {
    subkey(tag::STREAM_GROUP, &[], name)
}

pub(crate) fn consumer_key(group: u64, name: &[u8]) -> Bytes {
    subkey(tag::STREAM_CONSUMER, &[group], name)
}

pub(crate) fn pending_key(group: u64, consumer: u64, id: StreamId) -> Bytes {
    subkey(tag::STREAM_PENDING, &[group, consumer], &id.bits().to_be_bytes())
}

pub(crate) fn pending_keys(
    group: u64,
    consumer: u64,
    ids: RangeInclusive<StreamId>,
) -> Range<Bytes> {
    pending_key(group, consumer, *ids.start())..after(&pending_key(group, consumer, *ids.end()))
}

/// The subkeys of a group's consumers, or of its pending entries and their index rows.
pub(crate) fn keys_of_group(tag: u8, group: u64) -> Range<Bytes> {
    subkey(tag, &[group], &[])..subkey(tag, &[group.saturating_add(1)], &[])
}

/// Splits a subkey into the `N` numbers after its tag, and the name or id that follows them.
pub(crate) fn split_key<const N: usize>(subkey: Bytes) -> Result<([u64; N], Bytes), Abort> {
    decode(subkey, |it| {
        it.try_get_u8()?;
        let mut numbers = [0; N];
        for number in &mut numbers {
            *number = it.try_get_u64()?;
        }
        Ok((numbers, std::mem::take(it)))
    })
}

/// The id at the end of the subkey of an entry or a pending entry.
pub(crate) fn id_of(subkey: &[u8]) -> Result<StreamId, Abort> {
    let bits = subkey.last_chunk().ok_or_else(|| corrupt("stream id"))?;
    Ok(StreamId::from_bits(u128::from_be_bytes(*bits)))
}
