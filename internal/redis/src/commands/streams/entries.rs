//! `XADD`, `XLEN`, `XRANGE`, `XREVRANGE`, `XDEL`, `XTRIM` and `XSETID`.

use super::format::encode_entry;
use super::id::{self, StreamId};
use super::stream::{Keep, Stream, array, entry_reply};
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::Db;
use crate::reply::{Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;

/// The most entries that a trim with `~` removes, unless it has a `LIMIT`.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

/// The id that `XADD` was given.
#[derive(Clone, Copy, PartialEq)]
enum NewId {
    Automatic,
    InMillisecond(u64),
    Exact(StreamId),
}

impl NewId {
    fn parse(arg: &[u8]) -> Outcome<NewId> {
        match arg.strip_suffix(b"-*") {
            _ if arg == b"*" => Ok(NewId::Automatic),
            Some(ms) if !ms.contains(&b'-') => Ok(NewId::InMillisecond(id::strict(ms)?.ms)),
            _ => id::strict(arg).map(NewId::Exact),
        }
    }

    /// The id to use after `last`, which is greater whatever the clock says.
    fn after(self, last: StreamId, now_ms: i64) -> Outcome<StreamId> {
        let Some(next) = last.next() else {
            return err("The stream has exhausted the last possible ID, unable to add more items");
        };
        match self {
            NewId::Automatic => Ok(next.max(StreamId { ms: now_ms.max(0) as u64, sequence: 0 })),
            NewId::InMillisecond(ms) if ms >= next.ms => Ok(next.max(StreamId { ms, sequence: 0 })),
            NewId::Exact(id) if id >= next => Ok(id),
            _ => {
                err("The ID specified in XADD is equal or smaller than the target stream top item")
            }
        }
    }
}

/// The options of `XADD` and `XTRIM`.
struct Options<'a> {
    /// With the most entries to remove.
    trim: Option<(Keep, u64)>,
    may_create: bool,
    id: NewId,
    fields: &'a [Bytes],
}

fn not_negative(arg: &[u8], option: &str) -> Outcome<u64> {
    u64::try_from(integer(arg)?)
        .or_else(|_| err(format_args!("The {option} argument must be >= 0.")))
}

fn parse_options(args: &[Bytes], is_add: bool) -> Outcome<Options<'_>> {
    let (mut keep, mut is_approximate, mut limit) = (None, false, None);
    let (mut may_create, mut id, mut rest) = (true, NewId::Automatic, &args[2..]);
    while let [option, tail @ ..] = rest {
        rest = tail;
        match (&*word(option), tail) {
            ("maxlen" | "minid", [_, ..]) if keep.is_some() => {
                return err(
                    "syntax error, MAXLEN and MINID options at the same time are not compatible",
                );
            }
            (name @ ("maxlen" | "minid"), [sign, ..]) => {
                let has_sign = tail.len() > 1 && (sign == "~" || sign == "=");
                let threshold = &tail[usize::from(has_sign)];
                keep = Some(match name {
                    "maxlen" => Keep::Newest(not_negative(threshold, "MAXLEN")?),
                    _ => Keep::From(id::strict(threshold)?),
                });
                (is_approximate, rest) = (sign == "~", &tail[1 + usize::from(has_sign)..]);
            }
            ("limit", [count, tail @ ..]) => {
                (limit, rest) = (Some(not_negative(count, "LIMIT")?), tail)
            }
            _ if !is_add => return syntax_error(),
            ("nomkstream", _) => may_create = false,
            _ => {
                id = NewId::parse(option)?;
                break;
            }
        }
    }
    let limit = match (keep, limit) {
        (None, Some(1..)) => {
            return err(
                "syntax error, LIMIT cannot be used without specifying a trimming strategy",
            );
        }
        (None, _) if !is_add => {
            return err("syntax error, XTRIM must be called with a trimming strategy");
        }
        (_, Some(_)) if !is_approximate => {
            return err("syntax error, LIMIT cannot be used without the special ~ option");
        }
        (_, None) if is_approximate => DEFAULT_TRIM_LIMIT,
        (_, None | Some(0)) => u64::MAX,
        (_, Some(limit)) => limit,
    };
    Ok(Options { trim: keep.map(|keep| (keep, limit)), may_create, id, fields: rest })
}

pub(super) fn xadd(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Options { trim, may_create, id, fields } = parse_options(args, true)?;
    if fields.is_empty() || fields.len() % 2 == 1 {
        return wrong_arity("xadd");
    }
    if id == NewId::Exact(StreamId::MIN) {
        return err("The ID specified in XADD must be greater than 0-0");
    }
    db.require(Needs::Strong)?;
    fields.iter().try_for_each(|part| db.check_element(part))?;
    let stream = Stream::open(db, &args[1])?;
    let id =
        id.after(stream.as_ref().map_or(StreamId::MIN, |it| it.state.last), db.now.wall_ms())?;
    let mut stream = match stream {
        Some(stream) => stream,
        None if may_create => Stream::create(db, &args[1])?,
        None => return Ok(Reply::Nil),
    };
    stream.push(db, id, encode_entry(fields))?;
    stream.state.entries_added = stream.state.entries_added.saturating_add(1);
    if let Some((keep, limit)) = trim {
        stream.trim(db, keep, limit)?;
    }
    stream.save(db)?;
    Ok(id.into())
}

pub(super) fn xtrim(db: &mut Db, args: &[Bytes]) -> Outcome {
    let trim = parse_options(args, false)?.trim;
    db.require(Needs::Strong)?;
    let (Some(mut stream), Some((keep, limit))) = (Stream::open(db, &args[1])?, trim) else {
        return Ok(Reply::Integer(0));
    };
    let removed = stream.trim(db, keep, limit)?;
    if removed > 0 {
        stream.save(db)?;
    }
    Ok(removed.into())
}

pub(super) fn xdel(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let Some(mut stream) = Stream::open(db, &args[1])? else {
        return Ok(Reply::Integer(0));
    };
    let removed = stream.delete(db, &id::all_strict(&args[2..])?)?;
    if removed > 0 {
        stream.save(db)?;
    }
    Ok(removed.into())
}

pub(super) fn xlen(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(Stream::open(db, &args[1])?.map_or(0, |stream| stream.len()).into())
}

/// `XRANGE` and `XREVRANGE`.
pub(super) fn xrange(db: &mut Db, args: &[Bytes]) -> Outcome {
    let is_reverse = word(&args[0]) == "xrevrange";
    let (first, last) = if is_reverse { (&args[3], &args[2]) } else { (&args[2], &args[3]) };
    let (ids, mut count) = (id::range(first, last)?, i64::MAX);
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if word(name) == "count" => count = integer(value)?,
            _ => return syntax_error(),
        }
    }
    match Stream::open(db, &args[1])? {
        None => Ok(Reply::Array(Vec::new())),
        Some(_) if count <= 0 => Ok(Reply::NilArray),
        Some(stream) => {
            let entries = stream.entries(db, ids, is_reverse).take(count as usize);
            Ok(array(db, entries.map(|entry| entry_reply(entry?)))?)
        }
    }
}

pub(super) fn xsetid(db: &mut Db, args: &[Bytes]) -> Outcome {
    let too_small = |what| err(format_args!("The ID specified in XSETID is smaller than {what}"));
    let (last, mut entries_added, mut max_deleted) = (id::strict(&args[2])?, None, StreamId::MIN);
    for option in args[3..].chunks(2) {
        match (&*word(&option[0]), option.get(1)) {
            ("entriesadded", Some(count)) => match u64::try_from(integer(count)?) {
                Ok(count) => entries_added = Some(count),
                Err(_) => return err("entries_added must be positive"),
            },
            ("maxdeletedid", Some(id)) => max_deleted = id::strict(id)?,
            _ => return syntax_error(),
        }
        if last < max_deleted {
            return too_small("the provided max_deleted_entry_id");
        }
    }
    db.require(Needs::Strong)?;
    let Some(mut stream) = Stream::open(db, &args[1])? else {
        return err("no such key");
    };
    if last < stream.state.max_deleted {
        return too_small("current max_deleted_entry_id");
    }
    if last < stream.state.top {
        return too_small("the target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return err(
            "The entries_added specified in XSETID is smaller than the target stream length",
        );
    }
    stream.set_last(last);
    stream.state.entries_added = entries_added.unwrap_or(stream.state.entries_added);
    if max_deleted != StreamId::MIN {
        stream.state.max_deleted = max_deleted;
    }
    stream.save(db)?;
    Ok(Reply::ok())
}
