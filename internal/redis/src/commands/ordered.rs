//! The arguments and the blocking that lists and sorted sets share.

use crate::args::{at_least, integer, timeout, word};
use crate::changes::Needs;
use crate::collection::Collection;
use crate::db::{Db, Wait};
use crate::reply::{Outcome, Reply, syntax_error};
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::ops::Range;

/// An end of a list or sorted set. The front is the left end, or the lowest score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Front,
    Back,
}

impl End {
    /// Parses `LEFT` or `RIGHT` for a list, and otherwise `MIN` or `MAX`.
    pub(super) fn parse(kind: Kind, arg: &[u8]) -> Outcome<End> {
        match (kind, &*word(arg)) {
            (Kind::List, "left") | (Kind::SortedSet, "min") => Ok(End::Front),
            (Kind::List, "right") | (Kind::SortedSet, "max") => Ok(End::Back),
            _ => syntax_error(),
        }
    }

    /// Converts positions counted from this end to positions from the front, or back again.
    pub(super) fn positions(self, range: Range<u64>, len: u64) -> Range<u64> {
        match self {
            End::Front => range,
            End::Back => len - range.end..len - range.start,
        }
    }
}

/// A first and a last position, of which a negative one counts from the end.
#[derive(Clone, Copy)]
pub(super) struct Positions(i64, i64);

impl Positions {
    pub(super) fn parse(first: &[u8], last: &[u8]) -> Outcome<Positions> {
        Ok(Positions(integer(first)?, integer(last)?))
    }

    /// The positions that exist among `len` elements.
    pub(super) fn within(self, len: u64) -> Range<u64> {
        let len = i128::from(len);
        let absolute = |at: i64| i128::from(at) + if at < 0 { len } else { 0 };
        let start = absolute(self.0).clamp(0, len);
        start as u64..(absolute(self.1) + 1).clamp(start, len) as u64
    }
}

/// Parses the optional count of a pop.
pub(super) fn pop_count(args: &[Bytes]) -> Outcome<Option<u64>> {
    args.get(2).map(|arg| at_least(0, arg, "value is out of range, must be positive")).transpose()
}

/// A pop from the first of several keys that exists.
pub(super) struct MultiPop<'a> {
    kind: Kind,
    keys: &'a [Bytes],
    pub(super) end: End,
    pub(super) count: u64,
    /// Not yet parsed. `None` does not block.
    timeout: Option<&'a Bytes>,
}

impl<'a> MultiPop<'a> {
    /// The arguments of `BLPOP`, `BZPOPMIN` or their opposites: keys, then a timeout.
    pub(super) fn blocking(kind: Kind, args: &'a [Bytes], end: End) -> MultiPop<'a> {
        MultiPop { kind, keys: &args[1..args.len() - 1], end, count: 1, timeout: args.last() }
    }

    /// Parses `LMPOP`, `ZMPOP` or their blocking forms, which start with a timeout.
    pub(super) fn parse(kind: Kind, args: &'a [Bytes], blocks: bool) -> Outcome<MultiPop<'a>> {
        let (timeout, args) = (blocks.then(|| &args[1]), &args[1 + usize::from(blocks)..]);
        let key_count = at_least(1, &args[0], "numkeys should be greater than 0")?;
        let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(key_count as usize)
        else {
            return syntax_error();
        };
        let end = End::parse(kind, end)?;
        let (count, rest) = match options {
            [name, count, rest @ ..] if word(name) == "count" => {
                (at_least(1, count, "count should be greater than 0")?, rest)
            }
            rest => (1, rest),
        };
        if rest.is_empty() {
            Ok(MultiPop { kind, keys, end, count, timeout })
        } else {
            syntax_error()
        }
    }

    /// Replies with the first key that exists, followed by the result of `pop` on it.
    pub(super) fn run(
        &self,
        db: &mut Db,
        args: &[Bytes],
        pop: impl FnOnce(&mut Db, Collection) -> Outcome<Vec<Reply>>,
    ) -> Outcome {
        db.require(Needs::Strong)?;
        let timeout = self.timeout.map(|arg| timeout(arg)).transpose()?;
        for key in self.keys {
            if let Some(collection) = db.open(key, self.kind)? {
                let mut reply = pop(db, collection)?;
                reply.insert(0, Reply::Bulk(key.clone()));
                return Ok(Reply::Array(reply));
            }
        }
        if let Some(timeout) = timeout {
            let (keys, repeat) = (self.keys.to_vec(), args.to_vec());
            db.wait = Some(Wait { keys, kind: self.kind, timeout, repeat });
        }
        Ok(Reply::NilArray)
    }
}
