//! Commands on hashes. Each field is a row of [`members`], and holds its value.

use super::strings::{add_floats, parse_float};
use crate::args::{integer, negatable, word};
use crate::changes::{Intent, Needs};
use crate::collection::{Collection, tag::HASH_FIELD};
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::members::{self, Scan};
use crate::reply::strings::{MANY, Shape};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;
use rdb_types::collection::{Kind, member_subkey};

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

pub(super) fn get(
    db: &Db,
    hash: Option<&Collection>,
    field: &[u8],
) -> Result<Option<Bytes>, Abort> {
    hash.map_or(Ok(None), |hash| db.row(hash, &member_subkey(HASH_FIELD, field)))
}

/// The value of the field that the arguments name.
fn field(db: &mut Db, args: &[Bytes]) -> Outcome<Option<Bytes>> {
    let hash = db.open(&args[1], Kind::Hash)?;
    Ok(get(db, hash.as_ref(), &args[2])?)
}

/// Writes fields, and returns the number of new ones.
fn put(db: &mut Db, key: &Bytes, pairs: &[[Bytes; 2]], intent: Intent) -> Outcome<u64> {
    let mut hash = db.open_or_create(key, Kind::Hash)?;
    let before = hash.count;
    for [field, value] in pairs {
        db.check_element(field)?;
        db.check_element(value)?;
        let subkey = member_subkey(HASH_FIELD, field);
        hash.count += u64::from(db.row(&hash, &subkey)?.is_none());
        db.write_row(&hash, subkey, value.clone(), intent)?;
    }
    db.save(&hash)?;
    Ok(hash.count - before)
}

fn hmget(db: &mut Db, args: &[Bytes]) -> Outcome {
    let hash = db.open(&args[1], Kind::Hash)?;
    let (mut values, mut bytes) = (Vec::new(), 0);
    for field in &args[2..] {
        let value = Reply::from(get(db, hash.as_ref(), field)?);
        bytes += value.size();
        db.check_size(bytes)?;
        values.push(value);
    }
    Ok(Reply::Array(values))
}

fn hlen(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.open(&args[1], Kind::Hash)?.map_or(0, |hash| hash.count).into())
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
        Some(hash) => members::random(db, &hash, HASH_FIELD, wanted.unsigned_abs(), wanted < 0)?,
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
        (pairs, []) => Ok(put(db, &args[1], pairs, Intent::Overwrite)?.into()),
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
    Ok(super::sets::remove(db, &args[1], (Kind::Hash, HASH_FIELD), &args[2..])?.into())
}

fn hincrby(db: &mut Db, args: &[Bytes]) -> Outcome {
    let by = integer(&args[3])?;
    db.require(Needs::Increments)?;
    let old = field(db, args)?.map_or(Ok(0), |old| integer(&old));
    let Some(sum) = old.or_else(|_| err("hash value is not an integer"))?.checked_add(by) else {
        return err("increment or decrement would overflow");
    };
    put(db, &args[1], &[[args[2].clone(), sum.to_string().into()]], Intent::Increment)?;
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(db: &mut Db, args: &[Bytes]) -> Outcome {
    let by = parse_float(&args[3])?;
    if !by.is_finite() {
        return err("value is NaN or Infinity");
    }
    db.require(Needs::Increments)?;
    let old = field(db, args)?.map_or(Ok(0.0), |old| parse_float(&old));
    let sum = add_floats(old.or_else(|_| err("hash value is not a float"))?, by)?;
    put(db, &args[1], &[[args[2].clone(), sum.clone()]], Intent::Increment)?;
    Ok(Reply::Bulk(sum))
}
