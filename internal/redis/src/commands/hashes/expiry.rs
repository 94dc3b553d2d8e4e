//! The commands that take `FIELDS`: they read and change the deadlines of a hash's fields.
//!
//! In an eventual namespace, a new deadline merges with the concurrent writes of its field.

use crate::Now;
use crate::args::{integer, word};
use crate::changes::{Intent, Needs};
use crate::command::{Command, ONE, read, write};
use crate::commands::expiry::{Condition, Unit};
use crate::db::Db;
use crate::fields::Field;
use crate::reply::{Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use rdb_types::Deadline;
use rdb_types::collection::Kind;
use rdb_types::deadlines::is_due;

pub(crate) static COMMANDS: &[Command] = &[
    read("httl", -5, ONE, httl),
    read("hpttl", -5, ONE, httl),
    read("hexpiretime", -5, ONE, httl),
    read("hpexpiretime", -5, ONE, httl),
    write("hexpire", -6, ONE, hexpire),
    write("hpexpire", -6, ONE, hexpire),
    write("hexpireat", -6, ONE, hexpire),
    write("hpexpireat", -6, ONE, hexpire),
    write("hpersist", -5, ONE, hpersist),
    write("hgetex", -5, ONE, hgetex),
    write("hgetdel", -5, ONE, hgetdel),
    write("hsetex", -6, ONE, hsetex),
];

const NO_FIELD: Reply = Reply::Integer(-2);
const NO_DEADLINE: Reply = Reply::Integer(-1);

fn miscounted<T>() -> Outcome<T> {
    err("numfields should be greater than 0 and match the provided number of fields")
}

/// Splits arguments into the options before `FIELDS`, and the count and fields after it.
fn split(args: &[Bytes]) -> Outcome<(&[Bytes], &[Bytes])> {
    let at = args[..args.len() - 1].iter().position(|it| it.eq_ignore_ascii_case(b"fields"));
    at.map_or_else(miscounted, |at| Ok((&args[..at], &args[at + 1..])))
}

/// The count and fields of a command without options.
fn after_keyword(args: &[Bytes]) -> Outcome<&[Bytes]> {
    if word(&args[2]) == "fields" { Ok(&args[3..]) } else { syntax_error() }
}

/// The arguments after a count, of which each field has `width`.
fn counted(args: &[Bytes], width: i64) -> Outcome<&[Bytes]> {
    match integer(&args[0])? {
        count @ 1.. if count.checked_mul(width) == Some(args.len() as i64 - 1) => Ok(&args[1..]),
        _ => miscounted(),
    }
}

/// The options of `HGETEX` and `HSETEX`. Of each group, only one can be given.
#[derive(Default)]
struct Options<'a> {
    expiry: &'static str,
    amount: &'a [u8],
    of_key: &'static str,
    of_fields: &'static str,
}

impl Options<'_> {
    fn parse<'a>(args: &'a [Bytes], known: &'static str) -> Outcome<Options<'a>> {
        let (mut options, mut args) = (Options::default(), args.iter());
        while let Some(given) = args.next() {
            let name =
                known.split(' ').find(|it| *it == word(given)).map_or_else(syntax_error, Ok)?;
            let group = match name {
                "nx" | "xx" => &mut options.of_key,
                "fnx" | "fxx" => &mut options.of_fields,
                _ => &mut options.expiry,
            };
            if !["", name].contains(&std::mem::replace(group, name)) {
                return syntax_error();
            }
            if Unit::named(name).is_some() {
                options.amount = args.next().map_or_else(syntax_error, Ok)?;
            }
        }
        Ok(options)
    }

    fn deadline(&self, command: &str, now: Now) -> Outcome<Deadline> {
        Unit::named(self.expiry)
            .map_or(Ok(Deadline::NEVER), |unit| unit.deadline(self.amount, command, now))
    }
}

/// What happens to a field.
#[derive(Clone, Copy)]
enum Change {
    Deadline(Deadline),
    /// With the name of the event.
    Remove(&'static str),
}

impl Change {
    fn to(deadline: Deadline, now_ms: u64) -> Change {
        if is_due(deadline.at_ms, now_ms) {
            Change::Remove("hexpired")
        } else {
            Change::Deadline(deadline)
        }
    }
}

/// Replies for each field with `missing` or with the result of `decide`, and makes the changes that it asks for.
fn update(
    db: &mut Db,
    key: &Bytes,
    names: &[Bytes],
    missing: &Reply,
    decide: impl Fn(Field) -> (Reply, Option<Change>),
) -> Outcome {
    let Some(mut hash) = db.open(key, Kind::Hash)? else {
        return Ok(Reply::Array(vec![missing.clone(); names.len()]));
    };
    let (mut replies, mut bytes, mut event) = (Vec::new(), 0, None);
    for name in names {
        let field = db.field(Some(&hash), name)?;
        let (reply, change) = field.clone().map_or((missing.clone(), None), &decide);
        if let Some((change, (value, _))) = change.zip(field) {
            let (new, name_of_event) = match change {
                Change::Deadline(deadline) => (
                    Some((value, deadline)),
                    if deadline.at_ms == 0 { "hpersist" } else { "hexpire" },
                ),
                Change::Remove(event) => (None, event),
            };
            let merges = new.is_some() && db.merges();
            let intent = if merges { Intent::SetExpiry } else { Intent::Overwrite };
            db.write_field(&mut hash, name, new, intent)?;
            event = Some(name_of_event);
        }
        bytes += reply.size();
        db.check_size(bytes)?;
        replies.push(reply);
    }
    if let Some(event) = event {
        db.save_hash(hash)?;
        db.changes.notify(key, event);
    }
    Ok(Reply::Array(replies))
}

fn httl(db: &mut Db, args: &[Bytes]) -> Outcome {
    integer(&after_keyword(args)?[0])?;
    let names = counted(&args[3..], 1).or_else(|_| syntax_error())?;
    let (unit, now) = (Unit::of(&word(&args[0])[1..]), db.now.at(db.field_clock_ms(&args[1])));
    update(db, &args[1], names, &NO_FIELD, |(_, deadline)| match deadline.at_ms {
        0 => (NO_DEADLINE, None),
        _ => (Reply::Integer(unit.show(deadline.signed_ms(), now)), None),
    })
}

fn hexpire(db: &mut Db, args: &[Bytes]) -> Outcome {
    let ((options, names), command, now_ms) =
        (split(&args[3..])?, word(&args[0]), db.field_clock_ms(&args[1]));
    let (condition, names) = (Condition::parse(options)?, counted(names, 1)?);
    let deadline = Unit::of(&command[1..]).deadline(&args[2], &command, db.now.at(now_ms))?;
    db.require(Needs::Atomics)?;
    update(db, &args[1], names, &NO_FIELD, |(_, before)| {
        match condition.skips(Some(before.at_ms).filter(|ms| *ms != 0), Some(deadline.at_ms)) {
            true => (Reply::Integer(0), None),
            false => (
                Reply::Integer(if deadline.at_ms > now_ms { 1 } else { 2 }),
                Some(Change::to(deadline, now_ms)),
            ),
        }
    })
}

fn hpersist(db: &mut Db, args: &[Bytes]) -> Outcome {
    let names = counted(after_keyword(args)?, 1)?;
    db.require(Needs::Atomics)?;
    update(db, &args[1], names, &NO_FIELD, |(_, deadline)| match deadline.at_ms {
        0 => (NO_DEADLINE, None),
        _ => (Reply::Integer(1), Some(Change::Deadline(Deadline::NEVER))),
    })
}

fn hgetdel(db: &mut Db, args: &[Bytes]) -> Outcome {
    let names = counted(after_keyword(args)?, 1)?;
    db.require(Needs::Atomics)?;
    update(db, &args[1], names, &Reply::Nil, |(value, _)| {
        (Reply::Bulk(value), Some(Change::Remove("hdel")))
    })
}

fn hgetex(db: &mut Db, args: &[Bytes]) -> Outcome {
    let ((options, names), now_ms) = (split(&args[2..])?, db.field_clock_ms(&args[1]));
    let (options, names) =
        (Options::parse(options, "ex px exat pxat persist")?, counted(names, 1)?);
    db.open(&args[1], Kind::Hash)?;
    let (deadline, writes) =
        (options.deadline("hgetex", db.now.at(now_ms))?, !options.expiry.is_empty());
    db.require(if writes { Needs::Atomics } else { Needs::Nothing })?;
    update(db, &args[1], names, &Reply::Nil, |(value, before)| {
        (
            Reply::Bulk(value),
            (writes && before.at_ms.max(deadline.at_ms) != 0).then(|| Change::to(deadline, now_ms)),
        )
    })
}

fn hsetex(db: &mut Db, args: &[Bytes]) -> Outcome {
    let ((options, pairs), key, now_ms) =
        (split(&args[2..])?, &args[1], db.field_clock_ms(&args[1]));
    let options = Options::parse(options, "ex px exat pxat keepttl nx xx fnx fxx")?;
    let (pairs, keeps) = (counted(pairs, 2)?.as_chunks().0, options.expiry == "keepttl");
    if keeps || [options.of_key, options.of_fields] != [""; 2] {
        db.require(Needs::Atomics)?;
    }
    let hash = db.open(key, Kind::Hash)?;
    if options.of_key == if hash.is_some() { "nx" } else { "xx" } {
        return Ok(false.into());
    }
    let deadline = options.deadline("hsetex", db.now.at(now_ms))?;
    for [name, _] in pairs.iter().take_while(|_| !options.of_fields.is_empty()) {
        if db.field(hash.as_ref(), name)?.is_some() != (options.of_fields == "fxx") {
            return Ok(false.into());
        }
    }
    let (mut hash, has_passed) =
        (db.open_or_create(key, Kind::Hash)?, is_due(deadline.at_ms, now_ms));
    for [name, value] in pairs {
        let deadline = db.field(keeps.then_some(&hash), name)?.map_or(deadline, |(_, kept)| kept);
        db.write_field(
            &mut hash,
            name,
            (!has_passed).then(|| (value.clone(), deadline)),
            Intent::Overwrite,
        )?;
    }
    db.save_hash(hash)?;
    for event in &["hset", "hexpire", "hexpired"]
        [..=usize::from(deadline.at_ms != 0) + usize::from(has_passed)]
    {
        db.changes.notify(key, event);
    }
    Ok(true.into())
}
