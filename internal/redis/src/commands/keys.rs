//! Commands that delete, find, copy and rename keys of any type.

pub mod across;
pub(crate) mod object;
pub(crate) mod random;
pub(crate) mod serialized;

use super::lists::list::List;
use super::streams::{format::State, id::StreamId};
use crate::changes::{Intent, Needs, WRITE_OVERHEAD_BYTES};
use crate::collection::{Collection, commit_bytes, tag};
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err};
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::Deadline;
use rdb_types::collection::{Kind, MEMBER_AT};
use rdb_types::deadlines::parse_subkey;
use std::collections::BTreeMap;
use std::ops::Range;

pub(crate) fn del(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut deleted = 0;
    for key in &args[1..] {
        let exists = db.exists(key)?;
        deleted += usize::from(exists);
        // In an eventual namespace, another store may have the key.
        if exists || (db.merges() && !key.is_empty()) {
            db.delete(key)?;
        }
    }
    Ok(deleted.into())
}

pub(crate) fn exists(db: &mut Db, args: &[Bytes]) -> Outcome {
    let found = args[1..].iter().map(|key| db.exists(key).map(usize::from));
    Ok(found.sum::<Result<usize, _>>()?.into())
}

pub(crate) fn key_type(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(Reply::Status(db.get_any(&args[1])?.map_or("none", |value| value.kind.as_str()).to_owned()))
}

/// The ranges of subkeys that hold a collection, without its trimmed elements. The last holds each element once.
fn live_ranges(of: &Collection) -> Result<Vec<Range<Bytes>>, Abort> {
    Ok(match of.kind {
        Kind::Hash if of.deadlines().count > 0 => {
            vec![of.deadlines().subkeys_through(u64::MAX), tag::all(tag::HASH_FIELD)]
        }
        Kind::Hash => vec![tag::all(tag::HASH_FIELD)],
        Kind::Set => vec![tag::all(tag::SET_MEMBER)],
        Kind::SortedSet => [tag::SORTED_BY_SCORE, tag::SORTED_MEMBER].map(tag::all).to_vec(),
        Kind::List => vec![List::of(of.clone())?.subkeys(0..of.count)],
        Kind::Stream => {
            let groups = [tag::STREAM_GROUP, tag::STREAM_CONSUMER, tag::STREAM_PENDING];
            let entries = State::decode(of.fields.clone())?.entry_keys(StreamId::ALL);
            groups.map(tag::all).into_iter().chain([entries]).collect()
        }
        Kind::String | Kind::Row => Vec::new(),
    })
}

/// Reads a collection's rows, unless one commit could not write them under the key `to`.
fn rows_to_copy(db: &Db, of: &Collection, to: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Abort> {
    let check = |bytes: usize| match bytes <= crate::storage::MAX_BYTES {
        true => db.check_size(bytes),
        false => Err(Abort::Rejected(format!(
            "the {} is too large to copy or rename: the limit is {} MiB, so write its elements to the new key in several commands",
            of.kind.as_str(),
            crate::storage::MAX_BYTES >> 20
        ))),
    };
    check(commit_bytes(to, of.kind, of.count, 0))?;
    let (overhead, mut bytes) = (WRITE_OVERHEAD_BYTES + to.len(), 0);
    let rows = live_ranges(of)?.into_iter().flat_map(|subkeys| db.rows(of, subkeys, false));
    let rows = rows.map(|row| {
        let (subkey, mut value) = row?;
        // The index rows of a hash carry the deadlines to the copy. Only the field's row says whether it has a date.
        if let Some((_, field)) = parse_subkey(&subkey).filter(|_| of.kind == Kind::Hash) {
            value = db.row_with_deadline(of, &field)?.unwrap_or_default().1.encode();
        }
        bytes += overhead + subkey.len() + value.len();
        check(bytes).map(|()| (subkey, value))
    });
    rows.collect()
}

/// Replaces the value of `to` with that of another key, including its expiry.
fn transfer(db: &mut Db, [from, to]: [&Bytes; 2], value: Value, is_move: bool) -> Outcome<()> {
    let source = value.kind.is_collection().then(|| Collection::of(from, value.clone()));
    let source = source.transpose()?;
    let rows = source.as_ref().map_or(Ok(Vec::new()), |source| rows_to_copy(db, source, to))?;
    if is_move {
        db.delete(from)?;
    }
    store(db, to, value, rows)
}

/// Replaces the value of `to` with a string, or with a collection's header and rows.
fn store(db: &mut Db, to: &Bytes, value: Value, rows: Vec<(Bytes, Bytes)>) -> Outcome<()> {
    if !value.kind.is_collection() {
        return Ok(db.write(to, Some(value), Intent::Overwrite)?);
    }
    let Collection { kind, count, fields, expiry, .. } = Collection::of(to, value)?;
    let mut copy = db.create(to, kind)?;
    copy.expiry = expiry;
    if kind == Kind::Hash && !fields.is_empty() {
        let deadlines =
            BTreeMap::from_iter(rows.iter().map_while(|(subkey, value)| {
                Some((parse_subkey(subkey)?.1, Deadline::decode(value)))
            }));
        for (subkey, value) in rows.into_iter().skip(deadlines.len()) {
            let field = (value, deadlines.get(&subkey).copied().unwrap_or_default());
            db.write_field(&mut copy, &subkey[MEMBER_AT..], Some(field), Intent::Overwrite)?;
        }
        return Ok(db.save_hash(copy)?);
    }
    (copy.count, copy.fields) = (count, fields);
    rows.into_iter().try_for_each(|(subkey, value)| db.put_row(&copy, subkey, value))?;
    Ok(db.save(&copy)?)
}

pub(crate) fn rename(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let Some(value) = db.get_any(&args[1])? else {
        return err("no such key");
    };
    if args[1] != args[2] {
        transfer(db, [&args[1], &args[2]], value, true)?;
    }
    Ok(Reply::ok())
}

pub(crate) fn renamenx(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    if db.exists(&args[1])? && db.exists(&args[2])? {
        return Ok(false.into());
    }
    rename(db, args).map(|_| true.into())
}

pub(crate) fn copy(db: &mut Db, args: &[Bytes]) -> Outcome {
    let across::Options { replaces, database } = across::Options::parse(args)?;
    if database.is_some() {
        return err("a transaction or script uses one database: it cannot COPY with the DB option");
    }
    if args[1] == args[2] {
        return err("source and destination objects are the same");
    }
    db.require(Needs::Atomics)?;
    match db.get_any(&args[1])? {
        Some(value) if replaces || !db.exists(&args[2])? => {
            transfer(db, [&args[1], &args[2]], value, false).map(|()| true.into())
        }
        _ => Ok(false.into()),
    }
}
