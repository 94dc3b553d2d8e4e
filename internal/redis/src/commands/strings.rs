//! Commands that read and write values.

use super::expiry::Unit;
use crate::Now;
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::command::counted_keys;
use crate::db::Db;
use crate::long_double::LongDouble;
use crate::reply::{Abort, Outcome, Reply, err, syntax_error, wrong_arity};
use bytes::Bytes;
use rdb_types::Expiry;
use rdb_types::collection::Kind;

pub(crate) fn get(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.bytes(&args[1])?.into())
}

pub(crate) fn mget(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (mut values, mut bytes) = (Vec::new(), 0);
    for key in &args[1..] {
        let string = db.get_any(key)?.filter(|value| value.kind == Kind::String);
        let value = Reply::from(string.map(|value| value.bytes));
        bytes += value.size();
        db.check_size(bytes)?;
        values.push(value);
    }
    Ok(Reply::Array(values))
}

pub(crate) fn strlen(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.bytes(&args[1])?.unwrap_or_default().len().into())
}

pub(crate) fn getrange(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (start, end) = (integer(&args[2])?, integer(&args[3])?);
    let value = db.bytes(&args[1])?.unwrap_or_default();
    let position = |at: i64| if at < 0 { (at + value.len() as i64).max(0) } else { at } as usize;
    let range = position(start)..value.len().min(position(end) + 1);
    let is_empty = range.is_empty() || (start < 0 && end < 0 && start > end);
    Ok(Reply::Bulk(if is_empty {
        Bytes::new()
    } else {
        // A slice would keep the whole value in memory, and count as its own length.
        Bytes::copy_from_slice(&value[range])
    }))
}

#[derive(Clone, PartialEq, Eq)]
enum Condition {
    Missing,
    Exists,
    Equals(Bytes),
}

/// The arguments of `SET`, `SETEX`, `PSETEX` or `GETSET`.
pub struct Set {
    /// The new value.
    pub value: Bytes,
    /// `None` keeps the current expiry.
    pub expiry: Option<Expiry>,
    condition: Option<Condition>,
    returns_old: bool,
}

/// Sets an option that may be repeated, but excludes its alternatives.
fn choose<T: PartialEq>(chosen: &mut Option<T>, option: T) -> Outcome<()> {
    match chosen.replace(option) {
        Some(before) if Some(&before) != chosen.as_ref() => syntax_error(),
        _ => Ok(()),
    }
}

impl Set {
    fn plain(value: Bytes) -> Set {
        Set { value, expiry: Some(Expiry::Default), condition: None, returns_old: false }
    }

    /// Parses the arguments, including the name.
    pub fn parse(args: &[Bytes], now: Now) -> Outcome<Set> {
        let name = word(&args[0]);
        let set = Set { returns_old: name == "getset", ..Set::plain(args[2].clone()) };
        if let Some(unit) = Unit::named(&name) {
            return Ok(Set {
                value: args[3].clone(),
                expiry: Some(unit.positive(&args[2], &name, now)?),
                ..set
            });
        }
        set.with_options(&args[3..], &name, now)
    }

    fn with_options(mut self, options: &[Bytes], name: &str, now: Now) -> Outcome<Set> {
        let (mut options, mut expiry_option, mut amount) = (options.iter(), None, None);
        while let Some(option) = options.next().map(|option| word(option)) {
            let mut argument = || options.next().map_or_else(syntax_error, Ok);
            match &*option {
                "nx" => choose(&mut self.condition, Condition::Missing)?,
                "xx" => choose(&mut self.condition, Condition::Exists)?,
                "ifeq" | "get" if name == "msetex" => return syntax_error(),
                "ifeq" => choose(&mut self.condition, Condition::Equals(argument()?.clone()))?,
                "get" => self.returns_old = true,
                "keepttl" => choose(&mut expiry_option, option)?,
                "ex" | "px" | "exat" | "pxat" => {
                    amount = Some(argument()?);
                    choose(&mut expiry_option, option)?;
                }
                _ => return syntax_error(),
            }
        }
        if let Some(option) = expiry_option {
            let given = Unit::named(&option).zip(amount);
            self.expiry =
                given.map(|(unit, amount)| unit.positive(amount, name, now)).transpose()?;
        }
        Ok(self)
    }

    /// Whether the command needs no read.
    pub fn is_unconditional(&self) -> bool {
        self.condition.is_none() && !self.returns_old && self.expiry.is_some()
    }

    fn allows(&self, db: &mut Db, key: &Bytes) -> Outcome<bool> {
        Ok(match &self.condition {
            None => true,
            Some(Condition::Missing) => !db.exists(key)?,
            Some(Condition::Exists) => db.exists(key)?,
            Some(Condition::Equals(expected)) => db.bytes(key)?.as_ref() == Some(expected),
        })
    }
}

/// Without an expiry, the key keeps its own.
fn store(db: &mut Db, key: &Bytes, value: Bytes, expiry: Option<Expiry>) -> Result<(), Abort> {
    match expiry {
        Some(expiry) => db.put(key, value, expiry),
        None => {
            let old = db.get_any(key)?;
            db.update(key, old.as_ref(), value)
        }
    }
}

pub(crate) fn set(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (set, key) = (Set::parse(args, db.now)?, &args[1]);
    if !set.is_unconditional() {
        db.require(Needs::Atomics)?;
    }
    let old = if set.returns_old { db.bytes(key)? } else { None };
    if !set.allows(db, key)? {
        return Ok(old.into());
    }
    store(db, key, set.value, set.expiry)?;
    Ok(if set.returns_old { old.into() } else { Reply::ok() })
}

fn pairs(args: &[Bytes]) -> Outcome<&[[Bytes; 2]]> {
    match args[1..].as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => wrong_arity(&word(&args[0])),
    }
}

pub(crate) fn mset(db: &mut Db, args: &[Bytes]) -> Outcome {
    for [key, value] in pairs(args)? {
        db.put(key, value.clone(), Expiry::Default)?;
    }
    Ok(Reply::ok())
}

pub(crate) fn msetnx(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    for [key, _] in pairs(args)? {
        if db.exists(key)? {
            return Ok(false.into());
        }
    }
    mset(db, args).map(|_| true.into())
}

/// The keys and values of `MSETEX`. There are none if their count is wrong.
pub(crate) fn counted_pairs(args: &[Bytes]) -> &[Bytes] {
    args[2..].get(..2 * counted_keys::<1>(args).len()).unwrap_or_default()
}

pub(crate) fn msetex(db: &mut Db, args: &[Bytes]) -> Outcome {
    if !matches!(integer(&args[1]).map(i32::try_from), Ok(Ok(1..))) {
        return err("invalid numkeys value or out of range");
    }
    let given @ [_, ..] = counted_pairs(args) else { return syntax_error() };
    let set = Set::plain(Bytes::new()).with_options(&args[2 + given.len()..], "msetex", db.now)?;
    if !set.is_unconditional() {
        db.require(Needs::Atomics)?;
    }
    for [key, _] in given.as_chunks().0 {
        if !set.allows(db, key)? {
            return Ok(false.into());
        }
    }
    for [key, value] in given.as_chunks().0 {
        store(db, key, value.clone(), set.expiry)?;
    }
    Ok(true.into())
}

pub(crate) fn delifeq(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let is_equal = db.bytes(&args[1])?.as_ref() == Some(&args[2]);
    if is_equal {
        db.delete(&args[1])?;
    }
    Ok(is_equal.into())
}

pub(crate) fn getdel(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let old = db.bytes(&args[1])?;
    if old.is_some() {
        db.delete(&args[1])?;
    }
    Ok(old.into())
}

pub(crate) fn getex(db: &mut Db, args: &[Bytes]) -> Outcome {
    let given = match (args.get(2).map(|option| word(option)).as_deref(), &args[2..]) {
        (None, _) => return get(db, args),
        (Some("persist"), [_]) => None,
        (Some(unit @ ("ex" | "px" | "exat" | "pxat")), [_, amount]) => {
            Unit::named(unit).zip(Some(amount))
        }
        _ => return syntax_error(),
    };
    let expiry =
        given.map_or(Ok(Expiry::Never), |(unit, amount)| unit.positive(amount, "getex", db.now))?;
    let Some(old) = db.get(&args[1])? else {
        return Ok(Reply::Nil);
    };
    if old.expiry != Expiry::Never || expiry != Expiry::Never {
        db.expire(&args[1], old.clone(), expiry)?;
    }
    Ok(Reply::Bulk(old.bytes))
}

/// The amount that `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub fn increment_of(args: &[Bytes]) -> Outcome<i64> {
    let amount = args.get(2).map_or(Ok(1), |amount| integer(amount))?;
    match word(&args[0]).starts_with("decr") {
        true => amount.checked_neg().map_or_else(|| err("decrement would overflow"), Ok),
        false => Ok(amount),
    }
}

pub(crate) fn incr(db: &mut Db, args: &[Bytes]) -> Outcome {
    let by = increment_of(args)?;
    db.require(Needs::Increments)?;
    let old = db.get(&args[1])?;
    let Some(sum) = old.as_ref().map_or(Ok(0), |old| integer(&old.bytes))?.checked_add(by) else {
        return err("increment or decrement would overflow");
    };
    db.increment(&args[1], old.as_ref(), sum.to_string().into())?;
    Ok(Reply::Integer(sum))
}

pub(crate) fn incrbyfloat(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Increments)?;
    let old = db.get(&args[1])?;
    let before = old.as_ref().map_or(Ok(LongDouble::ZERO), |old| LongDouble::parse(&old.bytes))?;
    let sum = before.plus(LongDouble::parse(&args[2])?)?;
    db.increment(&args[1], old.as_ref(), sum.clone())?;
    Ok(Reply::Bulk(sum))
}

/// Fails, before a string is extended, if it would be over the size limit.
pub(super) fn check_length(db: &Db, bytes: usize) -> Result<(), Abort> {
    let limit = db.server.max_value_bytes();
    match bytes as u64 <= limit {
        true => Ok(()),
        false => Err(Abort::Rejected(format!(
            "value has {bytes} bytes; the limit is {limit} (limits.max_value)"
        ))),
    }
}

pub(crate) fn append(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let old = db.get(&args[1])?;
    let value = [old.as_ref().map_or(&[][..], |old| &old.bytes), &args[2]].concat();
    let length = value.len();
    db.update(&args[1], old.as_ref(), value)?;
    Ok(length.into())
}

pub(crate) fn setrange(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Ok(offset) = usize::try_from(integer(&args[2])?) else {
        return err("offset is out of range");
    };
    db.require(Needs::Atomics)?;
    let (old, part) = (db.get(&args[1])?, &args[3]);
    let mut value = old.as_ref().map_or(Vec::new(), |old| old.bytes.to_vec());
    if part.is_empty() {
        return Ok(value.len().into());
    }
    let end = offset + part.len();
    check_length(db, end)?;
    let length = value.len().max(end);
    value.resize(length, 0);
    value[offset..end].copy_from_slice(part);
    db.update(&args[1], old.as_ref(), value)?;
    Ok(length.into())
}
