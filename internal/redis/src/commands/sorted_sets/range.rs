//! The commands that read, count, store or remove a range of a sorted set.

use super::entries_reply;
use super::format::{Entry, after, after_prefix, entry_of, index_key};
use super::set::SortedSet;
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::collection::check_result;
use crate::commands::ordered::{End, Positions};
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::ops::Range;

const EVERY: Range<u64> = 0..u64::MAX;

/// The meaning of a range's two arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// A point between members.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum LexBound {
    /// Just below this member.
    Below(Bytes),
    Top,
}

impl LexBound {
    fn parse(arg: &Bytes, is_max: bool) -> Outcome<LexBound> {
        Ok(match (&arg[..], is_max) {
            (b"-", _) => LexBound::Below(Bytes::new()),
            (b"+", _) => LexBound::Top,
            ([b'[', ..], false) | ([b'(', ..], true) => LexBound::Below(arg.slice(1..)),
            ([b'[' | b'(', member @ ..], _) => LexBound::Below(after(member)),
            _ => return err("min or max not valid string range item"),
        })
    }

    fn index_key(&self, score: f64) -> Bytes {
        match self {
            LexBound::Below(member) => index_key(score, member),
            LexBound::Top => after_prefix(&index_key(score, &[])),
        }
    }
}

/// Parses a score, which `(` excludes, as a point in the index.
fn score_bound(arg: &[u8], is_max: bool) -> Outcome<Bytes> {
    let (text, is_excluded) = arg.strip_prefix(b"(").map_or((arg, false), |text| (text, true));
    let score = match text {
        [] => Some(0.0),
        _ => std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok()),
    };
    let Some(score) = score.filter(|score| !score.is_nan()) else {
        return err("min or max is not a float");
    };
    let prefix = index_key(score, &[]);
    Ok(if is_max == is_excluded { prefix } else { after_prefix(&prefix) })
}

enum Selection {
    Ranks(Positions),
    Values(Interval),
}

enum Interval {
    Scores(Range<Bytes>),
    Members(Range<LexBound>),
}

impl Selection {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Outcome<Selection> {
        match by {
            By::Rank => Positions::parse(min, max).map(Selection::Ranks),
            _ => Interval::parse(by, min, max).map(Selection::Values),
        }
    }
}

impl Interval {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Outcome<Interval> {
        Ok(match by {
            By::Lex => Interval::Members(LexBound::parse(min, false)?..LexBound::parse(max, true)?),
            _ => Interval::Scores(score_bound(min, false)?..score_bound(max, true)?),
        })
    }

    fn index_range(&self, db: &Db, set: &SortedSet, from: End) -> Result<Range<Bytes>, Abort> {
        match (self, set.only_score()?) {
            (Interval::Scores(range), _) => Ok(range.clone()),
            (Interval::Members(it), Some(score)) => {
                Ok(it.start.index_key(score)..it.end.index_key(score))
            }
            (Interval::Members(members), None) => scan_for(db, set, members, from),
        }
    }
}

/// Finds a range of members among different scores, for which Redis specifies no result. As in a small set of
/// Valkey's, the range starts at the first member that passes the near bound, and stops at the far one.
fn scan_for(
    db: &Db,
    set: &SortedSet,
    members: &Range<LexBound>,
    from: End,
) -> Result<Range<Bytes>, Abort> {
    // Whether a row is past the minimum, and whether it is short of the maximum.
    let compare = |key: &Bytes| {
        let member = LexBound::Below(entry_of(key)?.0);
        Ok::<_, Abort>((member >= members.start, member < members.end))
    };
    let at_end = |end| match set.index(db, set.whole(), end).next() {
        Some(row) => compare(&row?.0),
        None => Ok((false, false)),
    };
    let mut found: Option<Range<Bytes>> = None;
    if at_end(End::Back)?.0 && at_end(End::Front)?.1 {
        for row in set.index(db, set.whole(), from) {
            let (key, _) = row?;
            let (is_past_near, is_short_of_far) = match (compare(&key)?, from) {
                ((min, max), End::Front) => (min, max),
                ((min, max), End::Back) => (max, min),
            };
            match &mut found {
                None if !is_past_near => {}
                _ if !is_short_of_far => break,
                None => found = Some(key.clone()..after(&key)),
                Some(range) if from == End::Front => range.end = after(&key),
                Some(range) => range.start = key,
            }
        }
    }
    Ok(found.unwrap_or_default())
}

/// The arguments of `ZRANGE` and its relatives.
struct Query {
    selection: Selection,
    from: End,
    /// The positions that `LIMIT` selects.
    limit: Range<u64>,
    has_scores: bool,
}

impl Query {
    /// `args` starts with the range. `form` is given for a command whose name implies it.
    fn parse(args: &[Bytes], form: Option<(By, End)>, is_store: bool) -> Outcome<Query> {
        let (mut by, mut from) = form.unzip();
        let (mut offset, mut count, mut has_scores) = (0, -1, false);
        let mut options = args[2..].iter();
        while let Some(option) = options.next() {
            match (&*word(option), options.as_slice()) {
                ("withscores", _) if !is_store => has_scores = true,
                ("limit", [first, second, rest @ ..]) => {
                    (offset, count) = (integer(first)?, integer(second)?);
                    options = rest.iter();
                }
                ("rev", _) if from.is_none() => from = Some(End::Back),
                ("byscore", _) if by.is_none() => by = Some(By::Score),
                ("bylex", _) if by.is_none() => by = Some(By::Lex),
                _ => return syntax_error(),
            }
        }
        let (by, from) = (by.unwrap_or(By::Rank), from.unwrap_or(End::Front));
        if by == By::Rank && count != -1 {
            return err(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            );
        }
        if by == By::Lex && has_scores {
            return err("syntax error, WITHSCORES not supported in combination with BYLEX");
        }
        let selection = match (by, from) {
            (By::Score | By::Lex, End::Back) => Selection::parse(by, &args[1], &args[0])?,
            _ => Selection::parse(by, &args[0], &args[1])?,
        };
        // A negative offset selects nothing, and a negative count has no limit.
        let [offset, count] = [offset, count].map(|it| u64::try_from(it).unwrap_or(u64::MAX));
        Ok(Query { selection, from, limit: offset..offset.saturating_add(count), has_scores })
    }

    fn run(&self, db: &mut Db, key: &Bytes) -> Outcome<Vec<Entry>> {
        let Some(set) = SortedSet::open(db, key)? else {
            return Ok(Vec::new());
        };
        Ok(match &self.selection {
            Selection::Ranks(ranks) => set.ranked(db, ranks.within(set.len()), self.from)?,
            Selection::Values(interval) => {
                let range = interval.index_range(db, &set, self.from)?;
                set.entries(db, range, self.from, self.limit.clone())?
            }
        })
    }
}

pub(super) fn read(db: &mut Db, args: &[Bytes], form: Option<(By, End)>) -> Outcome {
    let query = Query::parse(&args[2..], form, false)?;
    Ok(entries_reply(query.run(db, &args[1])?, query.has_scores))
}

pub(super) fn store(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let query = Query::parse(&args[3..], None, true)?;
    if let (Selection::Ranks(ranks), Some(set)) = (&query.selection, SortedSet::open(db, &args[2])?)
    {
        let Range { start, end } = ranks.within(set.len());
        check_result(&args[1], Kind::SortedSet, end - start, 0)?;
    }
    let entries = query.run(db, &args[2])?;
    Ok(SortedSet::store(db, &args[1], &entries)?.into())
}

pub(super) fn count(db: &mut Db, args: &[Bytes], by: By) -> Outcome {
    let interval = Interval::parse(by, &args[2], &args[3])?;
    let Some(set) = SortedSet::open(db, &args[1])? else {
        return Ok(Reply::Integer(0));
    };
    Ok(set.count(db, interval.index_range(db, &set, End::Front)?)?.into())
}

pub(super) fn remove(db: &mut Db, args: &[Bytes], by: By) -> Outcome {
    db.require(Needs::Merging)?;
    let selection = Selection::parse(by, &args[2], &args[3])?;
    let Some(mut set) = SortedSet::open(db, &args[1])? else {
        return Ok(Reply::Integer(0));
    };
    let len = set.len();
    // Rebuilding replaces the key, which would hide the members that other stores have added.
    let may_rebuild = !db.merges();
    let keeps_few = |removed| may_rebuild && (removed == len || set.is_cheaper_to_rebuild(removed));
    // The entries to keep if they are few, and otherwise those to remove.
    let (entries, is_kept) = match selection {
        Selection::Ranks(ranks) => match ranks.within(len) {
            ranks if keeps_few(ranks.end - ranks.start) => {
                let [below, above] =
                    [0..ranks.start, ranks.end..len].map(|it| set.ranked(db, it, End::Front));
                ([below?, above?].concat(), true)
            }
            ranks => (set.ranked(db, ranks, End::Front)?, false),
        },
        Selection::Values(interval) => {
            let range = interval.index_range(db, &set, End::Front)?;
            match set.count(db, range.clone())? {
                removed if keeps_few(removed) => {
                    let [below, above] =
                        set.outside(&range).map(|it| set.entries(db, it, End::Front, EVERY));
                    ([below?, above?].concat(), true)
                }
                removed => (set.entries(db, range, End::Front, 0..removed)?, false),
            }
        }
    };
    if is_kept {
        set.rebuild(db, &entries)?;
        return Ok(len.saturating_sub(entries.len() as u64).into());
    }
    entries.iter().try_for_each(|(member, score)| set.remove(db, member, *score))?;
    set.save(db)?;
    Ok(entries.len().into())
}
