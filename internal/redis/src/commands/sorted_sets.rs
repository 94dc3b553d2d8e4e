//! Commands on sorted sets. [`mod@format`] has the stored form.

mod combine;
pub(crate) mod format;
pub(crate) mod geo;
mod range;
mod set;

use super::ordered::End::{self, Back, Front};
use super::ordered::{MultiPop, pop_count};
use crate::args::{negatable, word};
use crate::changes::{Intent, Needs};
use crate::collection::{Collection, tag::SORTED_MEMBER};
use crate::command::{Command, NONE, ONE, TWO, counted_keys, read, write};
use crate::db::Db;
use crate::float;
use crate::members::{self, Member, Scan};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;
use combine::Operation::{Difference, Intersection, Union};
use format::{Entry, decode_score, index_key};
use range::By::{Lex, Rank, Score};
use rdb_types::collection::{Kind, encode_score};
use set::SortedSet;

pub(crate) static COMMANDS: &[Command] = &[
    read("zcard", 2, ONE, zcard),
    read("zscore", 3, ONE, |db, args| Ok(scores(db, args)?.pop().unwrap_or(Reply::Nil))),
    read("zmscore", -3, ONE, |db, args| scores(db, args).map(Reply::Array)),
    read("zrank", -3, ONE, |db, args| zrank(db, args, Front)),
    read("zrevrank", -3, ONE, |db, args| zrank(db, args, Back)),
    read("zrandmember", -2, ONE, zrandmember),
    read("zscan", -3, ONE, zscan),
    write("zadd", -4, ONE, |db, args| zadd(db, args, false)),
    write("zincrby", 4, ONE, |db, args| zadd(db, args, true)),
    write("zrem", -3, ONE, zrem),
    write("zpopmin", -2, ONE, |db, args| pop(db, args, Front)),
    write("zpopmax", -2, ONE, |db, args| pop(db, args, Back)),
    write("bzpopmin", -3, [1, -2, 1], |db, args| blocking_pop(db, args, Front)),
    write("bzpopmax", -3, [1, -2, 1], |db, args| blocking_pop(db, args, Back)),
    write("zmpop", -4, NONE, |db, args| zmpop(db, args, false)).with_keys(counted_keys::<1>),
    write("bzmpop", -5, NONE, |db, args| zmpop(db, args, true)).with_keys(counted_keys::<2>),
    read("zrange", -4, ONE, |db, args| range::read(db, args, None)),
    read("zrevrange", -4, ONE, |db, args| range::read(db, args, Some((Rank, Back)))),
    read("zrangebyscore", -4, ONE, |db, args| range::read(db, args, Some((Score, Front)))),
    read("zrevrangebyscore", -4, ONE, |db, args| range::read(db, args, Some((Score, Back)))),
    read("zrangebylex", -4, ONE, |db, args| range::read(db, args, Some((Lex, Front)))),
    read("zrevrangebylex", -4, ONE, |db, args| range::read(db, args, Some((Lex, Back)))),
    read("zcount", 4, ONE, |db, args| range::count(db, args, Score)),
    read("zlexcount", 4, ONE, |db, args| range::count(db, args, Lex)),
    write("zrangestore", -5, TWO, range::store),
    write("zremrangebyrank", 4, ONE, |db, args| range::remove(db, args, Rank)),
    write("zremrangebyscore", 4, ONE, |db, args| range::remove(db, args, Score)),
    write("zremrangebylex", 4, ONE, |db, args| range::remove(db, args, Lex)),
    read("zunion", -3, NONE, |db, args| combine::reply(db, args, Union))
        .with_keys(counted_keys::<1>),
    read("zinter", -3, NONE, |db, args| combine::reply(db, args, Intersection))
        .with_keys(counted_keys::<1>),
    read("zdiff", -3, NONE, |db, args| combine::reply(db, args, Difference))
        .with_keys(counted_keys::<1>),
    read("zintercard", -3, NONE, combine::zintercard).with_keys(counted_keys::<1>),
    write("zunionstore", -4, ONE, |db, args| combine::store(db, args, Union))
        .with_keys(counted_keys::<2>),
    write("zinterstore", -4, ONE, |db, args| combine::store(db, args, Intersection))
        .with_keys(counted_keys::<2>),
    write("zdiffstore", -4, ONE, |db, args| combine::store(db, args, Difference))
        .with_keys(counted_keys::<2>),
];

/// Parses a score or a weight. A number that rounds to infinity or to zero is an error.
pub(super) fn parse_score(arg: &[u8]) -> Outcome<f64> {
    let score = str::from_utf8(arg).ok().and_then(|text| text.parse::<f64>().ok());
    let score =
        score.filter(|it| !it.is_nan()).map_or_else(|| err("value is not a valid float"), Ok)?;
    let mut mantissa = arg.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    match (score == 0.0 || score.is_infinite()) && mantissa.any(|it| matches!(it, b'1'..=b'9')) {
        true => err("value is not a valid float"),
        false => Ok(score),
    }
}

fn sort(entries: &mut [Entry]) {
    entries.sort_unstable_by(|a, b| (encode_score(a.1), &a.0).cmp(&(encode_score(b.1), &b.0)));
}

fn decode(members: Vec<Member>) -> Result<Vec<Entry>, Abort> {
    members.into_iter().map(|(member, score)| Ok((member, decode_score(&score)?))).collect()
}

fn pair((member, score): Entry) -> [Reply; 2] {
    [Reply::Bulk(member), Reply::Double(score)]
}

fn entries_reply(entries: Vec<Entry>, has_scores: bool) -> Reply {
    match has_scores {
        true => Reply::Pairs(entries.into_iter().map(|entry| pair(entry).into()).collect()),
        false => Reply::bulks(entries.into_iter().map(|(member, _)| member)),
    }
}

/// The members of a sorted set, by rank.
pub(super) fn ranked_members(db: &Db, set: Collection) -> Result<Vec<Bytes>, Abort> {
    let set = SortedSet::of(db, set)?;
    Ok(set.ranked(db, 0..set.len(), Front)?.into_iter().map(|(member, _)| member).collect())
}

fn zcard(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.open(&args[1], Kind::SortedSet)?.map_or(0, |set| set.count).into())
}

fn scores(db: &mut Db, args: &[Bytes]) -> Outcome<Vec<Reply>> {
    let set = db.open(&args[1], Kind::SortedSet)?;
    let scores = args[2..].iter().map(|member| {
        let score = set.as_ref().map_or(Ok(None), |set| set::score_of(db, set, member))?;
        Ok(score.map_or(Reply::Nil, Reply::Double))
    });
    scores.collect()
}

fn zrank(db: &mut Db, args: &[Bytes], from: End) -> Outcome {
    let (has_score, missing) = match &args[3..] {
        [] => (false, Reply::Nil),
        [option] if word(option) == "withscore" => (true, Reply::NilArray),
        [_] => return syntax_error(),
        _ => return wrong_arity(&word(&args[0])),
    };
    let Some(set) = SortedSet::open(db, &args[1])? else {
        return Ok(missing);
    };
    let Some(score) = set.score(db, &args[2])? else {
        return Ok(missing);
    };
    let below = set.count(db, set.whole().start..index_key(score, &args[2]))?;
    let rank = Reply::from(if from == Front { below } else { set.len().saturating_sub(below + 1) });
    Ok(if has_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

fn zrandmember(db: &mut Db, args: &[Bytes]) -> Outcome {
    let count = args.get(2).map(|count| negatable(count)).transpose()?;
    let has_scores = match args.get(3..).unwrap_or_default() {
        [] => false,
        [option] if word(option) == "withscores" => true,
        _ => return syntax_error(),
    };
    let wanted = count.unwrap_or(1);
    if has_scores && wanted.abs() > i64::MAX / 2 {
        return err("value is out of range");
    }
    let mut chosen = match db.open(&args[1], Kind::SortedSet)? {
        Some(set) => members::random(db, &set, SORTED_MEMBER, wanted.unsigned_abs(), wanted < 0)?,
        None => Vec::new(),
    };
    Ok(match count {
        None => chosen.pop().map(|(member, _)| member).into(),
        Some(_) => entries_reply(decode(chosen)?, has_scores),
    })
}

fn zscan(db: &mut Db, args: &[Bytes]) -> Outcome {
    Scan::cursor(args)?;
    let Some(set) = db.open(&args[1], Kind::SortedSet)? else {
        return Ok(Scan::reply(0, []));
    };
    let scan = Scan::parse(args)?;
    let (cursor, page) = scan.page(db, &set, SORTED_MEMBER)?;
    let mut entries = decode(page)?;
    sort(&mut entries);
    let items = entries.into_iter().flat_map(|(member, score)| {
        [Some(member), (!scan.is_members_only).then(|| float::format(score).into())]
    });
    Ok(Scan::reply(cursor, items.flatten()))
}

fn zadd(db: &mut Db, args: &[Bytes], is_zincrby: bool) -> Outcome {
    const OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];

    let (mut given, mut rest) = ([false; OPTIONS.len()], &args[2..]);
    while let Some(option) = rest.first().map(|arg| word(arg))
        && let Some(at) = OPTIONS.iter().position(|name| *name == option)
    {
        (given[at], rest) = (true, &rest[1..]);
    }
    let [nx, xx, gt, lt, ch, incr] = given;
    let incr = incr || is_zincrby;
    let (needs, intent) = match incr {
        true => (Needs::Increments, Intent::Increment),
        false => (Needs::Merging, Intent::Overwrite),
    };
    db.require(if nx || xx || gt || lt { Needs::Atomics } else { needs })?;
    let (pairs @ [_, ..], []) = rest.as_chunks::<2>() else {
        return syntax_error();
    };
    if nx && xx {
        return err("XX and NX options at the same time are not compatible");
    }
    if (nx && (gt || lt)) || (gt && lt) {
        return err("GT, LT, and/or NX options at the same time are not compatible");
    }
    if incr && pairs.len() > 1 {
        return err("INCR option supports a single increment-element pair");
    }
    let scores = pairs.iter().map(|[score, _]| parse_score(score)).collect::<Outcome<Vec<_>>>()?;
    let mut set = match SortedSet::open(db, &args[1])? {
        Some(set) => set,
        None if xx => return Ok(if incr { Reply::Nil } else { Reply::Integer(0) }),
        None => SortedSet::create(db, &args[1])?,
    };
    let (mut counted, mut last_score) = (0u64, Reply::Nil);
    for ([_, member], score) in pairs.iter().zip(scores) {
        let old = set.score(db, member)?;
        if if old.is_some() { nx } else { xx } {
            continue;
        }
        let score = old.filter(|_| incr).map_or(score, |old| old + score);
        if score.is_nan() {
            // Only `INCR` gets here, and it has one pair, so nothing has been written.
            return err("resulting score is not a number (NaN)");
        }
        if old.is_some_and(|old| (gt && score <= old) || (lt && score >= old)) {
            continue;
        }
        last_score = Reply::Double(score);
        if old != Some(score) || db.merges() {
            set.put(db, member, old, score, intent)?;
        }
        counted += u64::from(old.is_none() || (ch && old != Some(score)));
    }
    set.save(db)?;
    Ok(if incr { last_score } else { counted.into() })
}

fn zrem(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Merging)?;
    let Some(mut set) = SortedSet::open(db, &args[1])? else {
        db.remove_absent(&args[1], SORTED_MEMBER, &args[2..])?;
        return Ok(Reply::Integer(0));
    };
    let before = set.len();
    for member in &args[2..] {
        match set.score(db, member)? {
            Some(score) => set.remove(db, member, score)?,
            None => set.remove_absent(db, member)?,
        }
    }
    let removed = before - set.len();
    set.save(db)?;
    Ok(removed.into())
}

fn pop(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    if args.len() > 3 {
        return syntax_error();
    }
    db.require(Needs::Strong)?;
    let count = pop_count(args)?;
    let entries = match SortedSet::open(db, &args[1])? {
        Some(set) => set.pop(db, end, count.unwrap_or(1))?,
        None => Vec::new(),
    };
    Ok(match count {
        Some(_) => entries_reply(entries, true),
        None => Reply::Array(entries.into_iter().flat_map(pair).collect()),
    })
}

fn blocking_pop(db: &mut Db, args: &[Bytes], end: End) -> Outcome {
    MultiPop::blocking(Kind::SortedSet, args, end).run(db, args, |db, set| {
        Ok(SortedSet::of(db, set)?.pop(db, end, 1)?.into_iter().flat_map(pair).collect())
    })
}

fn zmpop(db: &mut Db, args: &[Bytes], blocks: bool) -> Outcome {
    let pop = MultiPop::parse(Kind::SortedSet, args, blocks)?;
    pop.run(db, args, |db, set| {
        let entries = SortedSet::of(db, set)?.pop(db, pop.end, pop.count)?.into_iter();
        Ok(vec![Reply::Array(entries.map(|entry| Reply::Array(pair(entry).into())).collect())])
    })
}
