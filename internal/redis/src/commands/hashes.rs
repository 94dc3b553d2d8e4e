//! Commands on hashes. Each field is a row of [`members`], and holds its value.

pub(crate) mod expiry;

use crate::args::{integer, negatable, word};
use crate::changes::{Intent, Needs};
use crate::collection::tag::HASH_FIELD;
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::fields::Field;
use crate::long_double::LongDouble;
use crate::members::{self, Scan};
use crate::reply::strings::{MANY, Shape};
use crate::reply::{Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;
use rdb_types::Deadline;
use rdb_types::collection::Kind;

pub(crate) static COMMANDS: &[Command] = &[
    read("hget", 3, ONE, |db, args| Ok(field(db, args)?.into())),
    read("hexists", 3, ONE, |db, args| Ok(field(db, args)?.is_some().into())),
    read("hstrlen", 3, ONE, |db, args| Ok(field(db, args)?.unwrap_or_default().len().into())),
    read("hmget", -3, ONE, hmget),
    read("hlen", 2, ONE, hlen),
    read("hgetall", 2, ONE, hgetall),
    read("hkeys", 2, ONE, hgetall),
    read("hvals", 2, ONE, hgetall),
    read("hrandfield", -2, ONE, hrandfield),
    read("hscan", -3, ONE, hscan),
    write("hset", -4, ONE, hset),
    write("hmset", -4, ONE, |db, args| hset(db, args).map(|_| Reply::ok())),
    write("hsetnx", 4, ONE, hsetnx),
    write("hdel", -3, ONE, hdel),
    write("hincrby", 4, ONE, hincrby),
    write("hincrbyfloat", 4, ONE, hincrbyfloat),
];

/// The field that the arguments name.
fn entry(db: &mut Db, args: &[Bytes]) -> Outcome<Option<Field>> {
    let hash = db.open(&args[1], Kind::Hash)?;
    Ok(db.field(hash.as_ref(), &args[2])?)
}

fn field(db: &mut Db, args: &[Bytes]) -> Outcome<Option<Bytes>> {
    Ok(entry(db, args)?.map(|(value, _)| value))
}

/// Writes fields, and returns the number of new ones.
pub(crate) fn put<'a>(
    db: &mut Db,
    key: &Bytes,
    fields: impl IntoIterator<Item = (&'a Bytes, Field)>,
    intent: Intent,
) -> Outcome<u64> {
    let (mut hash, mut added) = (db.open_or_create(key, Kind::Hash)?, 0);
    for (name, field) in fields {
        added += u64::from(!db.write_field(&mut hash, name, Some(field), intent)?);
    }
    db.save_hash(hash)?;
    Ok(added)
}

fn hmget(db: &mut Db, args: &[Bytes]) -> Outcome {
    let hash = db.open(&args[1], Kind::Hash)?;
    let (mut values, mut bytes) = (Vec::new(), 0);
    for field in &args[2..] {
        let value = Reply::from(db.field(hash.as_ref(), field)?.map(|(value, _)| value));
        bytes += value.size();
        db.check_size(bytes)?;
        values.push(value);
    }
    Ok(Reply::Array(values))
}

fn hlen(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.open(&args[1], Kind::Hash)?.map_or(Ok(0), |hash| db.count_fields(&hash))?.into())
}

fn bulk_pair((field, value): members::Member) -> (Reply, Reply) {
    (Reply::Bulk(field), Reply::Bulk(value))
}

fn hgetall(db: &mut Db, args: &[Bytes]) -> Outcome {
    let hash = db.open(&args[1], Kind::Hash)?;
    if let Some(hash) = hash.as_ref().filter(|it| it.count > MANY) {
        let (shape, parts) = match &*word(&args[0]) {
            "hkeys" => (Shape::Array, 0..1),
            "hvals" => (Shape::Array, 1..2),
            _ => (Shape::Map, 0..2),
        };
        return Ok(members::reply_with_all(db, (hash, HASH_FIELD), shape, parts)?);
    }
    let all = hash.map_or(Ok(Vec::new()), |hash| members::all(db, &hash, HASH_FIELD))?.into_iter();
    Ok(match &*word(&args[0]) {
        "hkeys" => Reply::bulks(all.map(|(field, _)| field)),
        "hvals" => Reply::bulks(all.map(|(_, value)| value)),
        _ => Reply::Map(all.map(bulk_pair).collect()),
    })
}

fn hrandfield(db: &mut Db, args: &[Bytes]) -> Outcome {
    let count = args.get(2).map(|count| negatable(count)).transpose()?;
    let has_values = match args.get(3..).unwrap_or_default() {
        [] => false,
        [option] if word(option) == "withvalues" => true,
        _ => return syntax_error(),
    };
    let wanted = count.unwrap_or(1);
    if has_values && wanted.abs() > i64::MAX / 2 {
        return err("value is out of range");
    }
    let chosen = match db.open(&args[1], Kind::Hash)? {
        Some(mut hash) => {
            hash.count = db.count_fields(&hash)?;
            members::random(db, &hash, HASH_FIELD, wanted.unsigned_abs(), wanted < 0)?
        }
        None => Vec::new(),
    };
    let mut chosen = chosen.into_iter();
    Ok(match count {
        None => chosen.next().map(|(field, _)| field).into(),
        Some(_) if has_values => Reply::Pairs(chosen.map(bulk_pair).collect()),
        Some(_) => Reply::bulks(chosen.map(|(field, _)| field)),
    })
}

fn hscan(db: &mut Db, args: &[Bytes]) -> Outcome {
    Scan::cursor(args)?;
    let Some(hash) = db.open(&args[1], Kind::Hash)? else {
        return Ok(Scan::reply(0, []));
    };
    let scan = Scan::parse(args)?;
    let (cursor, page) = scan.page(db, &hash, HASH_FIELD)?;
    let width = if scan.is_members_only { 1 } else { 2 };
    let items = page.into_iter().flat_map(|(field, value)| [field, value].into_iter().take(width));
    Ok(Scan::reply(cursor, items))
}

fn hset(db: &mut Db, args: &[Bytes]) -> Outcome {
    match args[2..].as_chunks() {
        (pairs, []) => {
            let fields = pairs.iter().map(|[name, value]| (name, (value.clone(), Deadline::NEVER)));
            Ok(put(db, &args[1], fields, Intent::Overwrite)?.into())
        }
        _ => wrong_arity(&word(&args[0])),
    }
}

fn hsetnx(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    match field(db, args)? {
        Some(_) => Ok(false.into()),
        None => hset(db, args),
    }
}

fn hdel(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Merging)?;
    let mut removed = 0_u64;
    let Some(mut hash) = db.open(&args[1], Kind::Hash)? else {
        db.remove_absent(&args[1], HASH_FIELD, &args[2..])?;
        return Ok(removed.into());
    };
    let stored = hash.count;
    for name in &args[2..] {
        removed += u64::from(db.write_field(&mut hash, name, None, Intent::Overwrite)?);
    }
    if hash.count < stored || db.merges() {
        db.save_hash(hash)?;
    }
    Ok(removed.into())
}

fn hincrby(db: &mut Db, args: &[Bytes]) -> Outcome {
    let by = integer(&args[3])?;
    db.require(Needs::Increments)?;
    let (old, deadline) =
        entry(db, args)?.map_or((Ok(0), Deadline::NEVER), |(old, at)| (integer(&old), at));
    let Some(sum) = old.or_else(|_| err("hash value is not an integer"))?.checked_add(by) else {
        return err("increment or decrement would overflow");
    };
    put(db, &args[1], [(&args[2], (sum.to_string().into(), deadline))], Intent::Increment)?;
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(db: &mut Db, args: &[Bytes]) -> Outcome {
    let by = LongDouble::parse(&args[3])?;
    if !by.is_finite() {
        return err("value is NaN or Infinity");
    }
    db.require(Needs::Increments)?;
    let (old, deadline) = entry(db, args)?
        .map_or((Ok(LongDouble::ZERO), Deadline::NEVER), |(old, at)| (LongDouble::parse(&old), at));
    let sum = old.or_else(|_| err("hash value is not a float"))?.plus(by)?;
    put(db, &args[1], [(&args[2], (sum.clone(), deadline))], Intent::Increment)?;
    Ok(Reply::Bulk(sum))
}
