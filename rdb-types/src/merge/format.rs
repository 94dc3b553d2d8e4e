//! The stored form of a [`MergeState`].
//!
//! ```text
//! state       newest, assigned write, added write, kind u8, cleared_at u64, expiry timestamp u64, expiry u64,
//!             expiry of the assigned value u64, assigned value, count u16, (origin u16, sequence u64)...,
//!             count u16, increment..., and optionally an earlier change tag u64
//! kind        with the top bit set, `deadline_set_at` u64 follows. With the next bit set, `moved_at` u64 then follows, and
//!             the clock leads i64 of both expiries, each -1 unless it is a date
//! write       timestamp u64, sequence u64
//! value       0: none; 1: the same as the record's; 2, length u32, bytes
//! increment   began u64, write, integer i128, float u64, basis u64, length u32, result
//! ```
//!
//! Integers are big endian. The earlier tag is no part of the state: see [`Record::renew_change_tag`].

use super::increment::Amount;
use super::{Assignment, Increment, MergeState, WriteId};
use crate::collection::Kind;
use crate::{Deadline, Record, StoreId, Timestamp};
use bytes::{Buf, BufMut, Bytes};

const NO_VALUE: u8 = 0;
const RECORD_VALUE: u8 = 1;
const OWN_VALUE: u8 = 2;
const HAS_DEADLINE_WRITE: u8 = 0x80;
const HAS_DATES: u8 = 0x40;
const NO_DATE: i64 = -1;

impl MergeState {
    /// The stored form. It does not repeat `record_value`, which is stored beside it.
    pub fn encode(&self, record_value: Option<&Bytes>) -> Bytes {
        let mut out = Vec::with_capacity(192);
        for write in [self.newest, self.assigned.write, self.added] {
            put_write(&mut out, write);
        }
        let leads = [self.deadline, self.assigned.deadline].map(Deadline::date_lead_ms);
        let has_write =
            if self.deadline_set_at == Timestamp::ZERO { 0 } else { HAS_DEADLINE_WRITE };
        let has_dates = if leads == [None; 2] { 0 } else { HAS_DATES };
        out.put_u8(self.added_kind as u8 | has_write | has_dates);
        if has_write != 0 {
            out.put_u64(self.deadline_set_at.0);
        }
        if has_dates != 0 {
            out.put_u64(self.moved_at.0);
            leads.iter().for_each(|lead_ms| out.put_i64(lead_ms.unwrap_or(NO_DATE)));
        }
        out.put_u64(self.cleared_at.0);
        out.put_u64(self.expiry_timestamp.0);
        out.put_u64(self.deadline.at_ms);
        out.put_u64(self.assigned.deadline.at_ms);
        match &self.assigned.value {
            None => out.put_u8(NO_VALUE),
            Some(value) if Some(value) == record_value => out.put_u8(RECORD_VALUE),
            Some(value) => {
                out.put_u8(OWN_VALUE);
                put_bytes(&mut out, value);
            }
        }
        out.put_u16(self.writes.iter().count() as u16);
        for (origin, sequence) in self.writes.iter() {
            out.put_u16(origin.get());
            out.put_u64(sequence);
        }
        out.put_u16(self.increments.len() as u16);
        for increment in &self.increments {
            out.put_u64(increment.began.0);
            put_write(&mut out, increment.write);
            out.put_i128(increment.total.integer);
            out.put_u64(increment.total.float_bits);
            out.put_u64(increment.basis);
            put_bytes(&mut out, &increment.result);
        }
        out.into()
    }

    /// The inverse of [`MergeState::encode`]. Returns `None` for malformed input.
    pub fn decode(mut input: Bytes, record_value: &Bytes) -> Option<MergeState> {
        let input = &mut input;
        let (newest, assigned, added) = (write(input)?, write(input)?, write(input)?);
        let kind = input.try_get_u8().ok()?;
        let added_kind = Kind::from_number((kind & !(HAS_DEADLINE_WRITE | HAS_DATES)).into())?;
        let deadline_set_at =
            Timestamp(if kind & HAS_DEADLINE_WRITE == 0 { 0 } else { number(input)? });
        let (moved_at, own_lead_ms, value_lead_ms) = match kind & HAS_DATES {
            0 => (0, None, None),
            _ => (number(input)?, lead_ms(input)?, lead_ms(input)?),
        };
        let (cleared_at, expiry_timestamp) = (Timestamp(number(input)?), Timestamp(number(input)?));
        let deadline = Deadline::new(number(input)?, own_lead_ms);
        let value_deadline = Deadline::new(number(input)?, value_lead_ms);
        let value = match input.try_get_u8().ok()? {
            NO_VALUE => None,
            RECORD_VALUE => Some(record_value.clone()),
            OWN_VALUE => Some(bytes(input)?),
            _ => return None,
        };
        let writes = (0..input.try_get_u16().ok()?)
            .map(|_| Some((StoreId::new(input.try_get_u16().ok()?.into())?, number(input)?)))
            .collect::<Option<_>>()?;
        let increments =
            (0..input.try_get_u16().ok()?).map(|_| increment(input)).collect::<Option<_>>()?;
        [0, size_of::<u64>()].contains(&input.len()).then_some(MergeState {
            newest,
            writes,
            assigned: Assignment { write: assigned, value, deadline: value_deadline },
            cleared_at,
            added,
            added_kind,
            deadline_set_at,
            expiry_timestamp,
            deadline,
            moved_at: Timestamp(moved_at),
            increments,
        })
    }
}

impl Record {
    /// Gives this record a [change tag](Record::change_tag) other than that of `earlier`, which has the same state.
    pub fn renew_change_tag(&mut self, earlier: &Record) {
        if !self.merge_state.is_empty() {
            let tag = earlier.change_tag().to_be_bytes();
            self.merge_state = [&self.merge_state[..], &tag].concat().into();
        }
    }
}

fn put_write(out: &mut Vec<u8>, write: WriteId) {
    out.put_u64(write.timestamp.0);
    out.put_u64(write.sequence);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn number(input: &mut Bytes) -> Option<u64> {
    input.try_get_u64().ok()
}

fn lead_ms(input: &mut Bytes) -> Option<Option<i64>> {
    input.try_get_i64().ok().map(|ms| (ms != NO_DATE).then_some(ms))
}

fn write(input: &mut Bytes) -> Option<WriteId> {
    Some(WriteId { timestamp: Timestamp(number(input)?), sequence: number(input)? })
}

fn bytes(input: &mut Bytes) -> Option<Bytes> {
    let length = input.try_get_u32().ok()? as usize;
    (length <= input.len()).then(|| input.split_to(length))
}

fn increment(input: &mut Bytes) -> Option<Increment> {
    Some(Increment {
        began: Timestamp(number(input)?),
        write: write(input)?,
        total: Amount { integer: input.try_get_i128().ok()?, float_bits: number(input)? },
        basis: number(input)?,
        result: bytes(input)?,
    })
}
