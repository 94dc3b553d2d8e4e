//! Entry ids, and their forms in arguments.

use crate::reply::{Outcome, Reply, err};
use bytes::Bytes;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;

const MAX_TEXT_BYTES: usize = 127;

/// The id of a stream entry. It is displayed as `ms-sequence`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Usually a Unix time in milliseconds.
    pub ms: u64,
    /// The position within that millisecond.
    pub sequence: u64,
}

impl StreamId {
    pub(crate) const MIN: StreamId = StreamId { ms: 0, sequence: 0 };
    pub(crate) const MAX: StreamId = StreamId { ms: u64::MAX, sequence: u64::MAX };
    pub(crate) const ALL: RangeInclusive<StreamId> = StreamId::MIN..=StreamId::MAX;

    /// Parses `ms-sequence`, or `ms` alone with the sequence 0.
    pub fn parse(text: &[u8]) -> Option<StreamId> {
        StreamId::parse_or(text, 0)
    }

    fn parse_or(text: &[u8], sequence: u64) -> Option<StreamId> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_TEXT_BYTES)?;
        let number = |text: &str| text.trim_ascii_start().parse().ok();
        Some(match text.split_once('-') {
            Some((ms, sequence)) => StreamId { ms: number(ms)?, sequence: number(sequence)? },
            None => StreamId { ms: number(text)?, sequence },
        })
    }

    pub(crate) fn from_bits(bits: u128) -> StreamId {
        StreamId { ms: (bits >> 64) as u64, sequence: bits as u64 }
    }

    pub(crate) fn bits(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.sequence)
    }

    pub(crate) fn next(self) -> Option<StreamId> {
        self.bits().checked_add(1).map(StreamId::from_bits)
    }

    pub(crate) fn previous(self) -> Option<StreamId> {
        self.bits().checked_sub(1).map(StreamId::from_bits)
    }

    /// The greater ids.
    pub(crate) fn successors(self) -> RangeInclusive<StreamId> {
        self.next().map_or(StreamId::MAX..=StreamId::MIN, |next| next..=StreamId::MAX)
    }
}

impl Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl From<StreamId> for Reply {
    fn from(id: StreamId) -> Reply {
        Reply::text(id)
    }
}

pub(super) fn invalid<T>() -> Outcome<T> {
    err("Invalid stream ID specified as stream command argument")
}

/// An id in digits.
pub(super) fn strict(arg: &[u8]) -> Outcome<StreamId> {
    StreamId::parse(arg).map_or_else(invalid, Ok)
}

pub(super) fn all_strict(args: &[Bytes]) -> Outcome<Vec<StreamId>> {
    args.iter().map(|arg| strict(arg)).collect()
}

/// An id in digits, `-` or `+`. `sequence` replaces a missing one.
pub(super) fn inclusive(arg: &[u8], sequence: u64) -> Outcome<StreamId> {
    match arg {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => StreamId::parse_or(arg, sequence).map_or_else(invalid, Ok),
    }
}

/// The first id of a range. `(` excludes the id that follows it.
pub(super) fn start(arg: &[u8]) -> Outcome<StreamId> {
    let Some(excluded) = arg.strip_prefix(b"(") else {
        return inclusive(arg, 0);
    };
    strict(excluded)?.next().map_or_else(|| err("invalid start ID for the interval"), Ok)
}

pub(super) fn range(first: &[u8], last: &[u8]) -> Outcome<RangeInclusive<StreamId>> {
    let first = start(first)?;
    let Some(excluded) = last.strip_prefix(b"(") else {
        return Ok(first..=inclusive(last, u64::MAX)?);
    };
    match StreamId::parse_or(excluded, u64::MAX).map_or_else(invalid, Ok)?.previous() {
        Some(last) => Ok(first..=last),
        None => err("invalid end ID for the interval"),
    }
}
