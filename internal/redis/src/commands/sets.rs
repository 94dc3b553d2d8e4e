//! Commands on sets. Each member is a row of [`members`] with an empty value.

use crate::args::{at_least, negatable, word};
use crate::changes::Needs;
use crate::collection::{Collection, check_result, tag, tag::SET_MEMBER};
use crate::command::{ALL, Command, NONE, ONE, TWO, counted_keys, read, write};
use crate::db::Db;
use crate::members::{self, Member, Scan};
use crate::reply::strings::{MANY, Shape};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use rdb_types::collection::{Kind, MEMBER_AT, member_subkey};
use std::collections::BTreeSet;

pub(crate) static COMMANDS: &[Command] = &[
    read("scard", 2, ONE, scard),
    read("sismember", 3, ONE, sismember),
    read("smismember", -3, ONE, smismember),
    read("smembers", 2, ONE, smembers),
    read("srandmember", -2, ONE, srandmember),
    read("sscan", -3, ONE, sscan),
    read("sunion", -2, ALL, |db, args| reply(db, args, union)),
    read("sinter", -2, ALL, |db, args| reply(db, args, intersection)),
    read("sdiff", -2, ALL, |db, args| reply(db, args, difference)),
    read("sintercard", -3, NONE, sintercard).with_keys(counted_keys::<1>),
    write("sadd", -3, ONE, |db, args| Ok(add(db, &args[1], &args[2..])?.into())),
    write("srem", -3, ONE, |db, args| Ok(remove(db, &args[1], &args[2..])?.into())),
    write("smove", 4, TWO, smove),
    write("spop", -2, ONE, spop),
    write("sunionstore", -3, ALL, sunionstore),
    write("sinterstore", -3, ALL, |db, args| store(db, args, intersection)),
    write("sdiffstore", -3, ALL, |db, args| store(db, args, difference)),
];

/// The subkeys of a result, computed as they are read. A union can repeat one.
type Subkeys<'a> = Box<dyn Iterator<Item = Result<Bytes, Abort>> + 'a>;
/// Combines sets. `None` is a missing key.
type Operation = for<'a> fn(&'a Db, &'a [Option<Collection>]) -> Subkeys<'a>;

fn contains(db: &Db, set: Option<&Collection>, member: &[u8]) -> Result<bool, Abort> {
    set.map_or(Ok(false), |set| Ok(db.row(set, &member_subkey(SET_MEMBER, member))?.is_some()))
}

/// Adds members, and returns the number of new ones.
fn add(db: &mut Db, key: &Bytes, names: &[Bytes]) -> Outcome<u64> {
    let (mut set, mut added) = (db.open_or_create(key, Kind::Set)?, 0);
    for name in names {
        db.check_element(name)?;
        let subkey = member_subkey(SET_MEMBER, name);
        let is_new = db.row(&set, &subkey)?.is_none();
        if is_new || db.merges() {
            db.put_row(&set, subkey, Bytes::new())?;
        }
        added += u64::from(is_new);
    }
    if added > 0 || db.merges() {
        set.count += added;
        db.save(&set)?;
    }
    Ok(added)
}

/// Removes members, and returns the number that existed.
fn remove(db: &mut Db, key: &Bytes, names: &[Bytes]) -> Outcome<u64> {
    db.require(Needs::Merging)?;
    let Some(mut collection) = db.open(key, Kind::Set)? else {
        db.remove_absent(key, SET_MEMBER, names)?;
        return Ok(0);
    };
    let mut removed = 0;
    for subkey in names.iter().map(|name| member_subkey(SET_MEMBER, name)) {
        let exists = db.row(&collection, &subkey)?.is_some();
        if exists || db.merges() {
            db.delete_row(&collection, subkey)?;
        }
        removed += u64::from(exists);
    }
    if removed > 0 || db.merges() {
        collection.count = collection.count.saturating_sub(removed);
        db.save(&collection)?;
    }
    Ok(removed)
}

fn scard(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(db.open(&args[1], Kind::Set)?.map_or(0, |set| set.count).into())
}

fn smembers(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(match db.open(&args[1], Kind::Set)? {
        Some(set) if set.count > MANY => {
            members::reply_with_all(db, (&set, SET_MEMBER), Shape::Set, 0..1)?
        }
        Some(set) => set_reply(names(members::all(db, &set, SET_MEMBER)?)),
        None => Reply::Set(Vec::new()),
    })
}

fn sismember(db: &mut Db, args: &[Bytes]) -> Outcome {
    let set = db.open(&args[1], Kind::Set)?;
    Ok(contains(db, set.as_ref(), &args[2])?.into())
}

fn smismember(db: &mut Db, args: &[Bytes]) -> Outcome {
    let set = db.open(&args[1], Kind::Set)?;
    let found = args[2..].iter().map(|name| contains(db, set.as_ref(), name).map(Reply::from));
    Ok(Reply::Array(found.collect::<Result<_, _>>()?))
}

fn smove(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    let Some(source) = db.open(&args[1], Kind::Set)? else {
        return Ok(false.into());
    };
    db.open(&args[2], Kind::Set)?;
    let is_member = contains(db, Some(&source), &args[3])?;
    if is_member && args[1] != args[2] {
        remove(db, &args[1], &args[3..])?;
        add(db, &args[2], &args[3..])?;
    }
    Ok(is_member.into())
}

fn names(members: Vec<Member>) -> Vec<Bytes> {
    members.into_iter().map(|(name, _)| name).collect()
}

fn set_reply(names: Vec<Bytes>) -> Reply {
    Reply::Set(names.into_iter().map(Reply::Bulk).collect())
}

fn srandmember(db: &mut Db, args: &[Bytes]) -> Outcome {
    let count = match &args[2..] {
        [] => 1,
        [count] => negatable(count)?,
        _ => return syntax_error(),
    };
    let mut chosen = match db.open(&args[1], Kind::Set)? {
        Some(set) => names(members::random(db, &set, SET_MEMBER, count.unsigned_abs(), count < 0)?),
        None => Vec::new(),
    };
    Ok(if args.len() == 2 { chosen.pop().into() } else { Reply::bulks(chosen) })
}

fn spop(db: &mut Db, args: &[Bytes]) -> Outcome {
    let count = match &args[2..] {
        [] => 1,
        [count] => at_least(0, count, "value is out of range, must be positive")?,
        _ => return syntax_error(),
    };
    db.require(Needs::Strong)?;
    let mut chosen = Vec::new();
    if let Some(set) = db.open(&args[1], Kind::Set)? {
        chosen = names(members::random(db, &set, SET_MEMBER, count, false)?);
        // A delete costs one write at any size. The store must then search for the rows, which a queue avoids.
        match count >= set.count && set.count > 1024 {
            true => db.delete(&args[1])?,
            false => drop(remove(db, &args[1], &chosen)?),
        }
    }
    Ok(if args.len() == 2 { chosen.pop().into() } else { set_reply(chosen) })
}

fn sscan(db: &mut Db, args: &[Bytes]) -> Outcome {
    Scan::cursor(args)?;
    let Some(set) = db.open(&args[1], Kind::Set)? else {
        return Ok(Scan::reply(0, []));
    };
    let (cursor, page) = Scan::parse(args)?.page(db, &set, SET_MEMBER)?;
    Ok(Scan::reply(cursor, names(page)))
}

/// Opens the first key, and each distinct one after it.
fn open_all(db: &mut Db, keys: &[Bytes]) -> Outcome<Vec<Option<Collection>>> {
    let others = BTreeSet::from_iter(&keys[1..]);
    keys[..1].iter().chain(others).map(|key| db.open(key, Kind::Set)).collect()
}

fn subkeys<'a>(db: &'a Db, set: &Collection) -> Subkeys<'a> {
    let rows = db.rows(set, tag::all(SET_MEMBER), false).take(set.count as usize);
    Box::new(rows.map(|row| Ok(row?.0)))
}

/// The subkeys of `set` that are in all of `others`, or in none.
fn filter<'a>(
    db: &'a Db,
    set: &Collection,
    others: Vec<&'a Collection>,
    is_in: bool,
) -> Subkeys<'a> {
    let check = move |subkey: Result<Bytes, Abort>| {
        let subkey = subkey?;
        for other in &others {
            if db.row(other, &subkey)?.is_some() != is_in {
                return Ok(None);
            }
        }
        Ok(Some(subkey))
    };
    Box::new(subkeys(db, set).map(check).filter_map(Result::transpose))
}

fn union<'a>(db: &'a Db, sets: &'a [Option<Collection>]) -> Subkeys<'a> {
    Box::new(sets.iter().flatten().flat_map(|set| subkeys(db, set)))
}

fn intersection<'a>(db: &'a Db, sets: &'a [Option<Collection>]) -> Subkeys<'a> {
    let sets: Option<Vec<&Collection>> = sets.iter().map(Option::as_ref).collect();
    let mut sets = sets.unwrap_or_default();
    sets.sort_by_key(|set| set.count);
    match sets.split_first() {
        Some((smallest, others)) => filter(db, smallest, others.to_vec(), true),
        None => Box::new(std::iter::empty()),
    }
}

fn difference<'a>(db: &'a Db, sets: &'a [Option<Collection>]) -> Subkeys<'a> {
    match sets {
        [Some(first), others @ ..] => filter(db, first, others.iter().flatten().collect(), false),
        _ => Box::new(std::iter::empty()),
    }
}

/// The distinct subkeys of an operation's result, within the memory limit, and within a commit if it has a destination.
fn compute(
    db: &mut Db,
    keys: &[Bytes],
    operation: Operation,
    destination: Option<&Bytes>,
) -> Outcome<BTreeSet<Bytes>> {
    let sets = open_all(db, keys)?;
    let (mut result, mut bytes) = (BTreeSet::new(), 0);
    for subkey in operation(db, &sets) {
        let subkey = subkey?;
        let size = subkey.len().saturating_sub(MEMBER_AT);
        if result.insert(subkey) {
            bytes += size;
            db.check_size(bytes + result.len() * (MEMBER_AT + size_of::<Bytes>()))?;
            destination
                .map_or(Ok(()), |key| check_result(key, Kind::Set, result.len() as u64, bytes))?;
        }
    }
    Ok(result)
}

fn reply(db: &mut Db, args: &[Bytes], operation: Operation) -> Outcome {
    let rows = compute(db, &args[1..], operation, None)?.into_iter().map(|it| (it, Bytes::new()));
    let mut names = Vec::from_iter(rows.map(|row| members::member_of(row).0));
    names.sort_unstable();
    Ok(set_reply(names))
}

fn store(db: &mut Db, args: &[Bytes], operation: Operation) -> Outcome {
    db.require(Needs::Atomics)?;
    let result = compute(db, &args[2..], operation, Some(&args[1]))?;
    let count = result.len() as u64;
    if count > 0 {
        let mut set = db.create(&args[1], Kind::Set)?;
        result.into_iter().try_for_each(|subkey| db.put_row(&set, subkey, Bytes::new()))?;
        set.count = count;
        db.save(&set)?;
    } else if db.exists(&args[1])? {
        db.delete(&args[1])?;
    }
    Ok(count.into())
}

fn sunionstore(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Atomics)?;
    for set in open_all(db, &args[2..])?.into_iter().flatten() {
        check_result(&args[1], Kind::Set, set.count, 0)?;
    }
    store(db, args, union)
}

fn sintercard(db: &mut Db, args: &[Bytes]) -> Outcome {
    let count = at_least(1, &args[1], "numkeys should be greater than 0")?;
    let Some((keys, options)) = args[2..].split_at_checked(count as usize) else {
        return err("Number of keys can't be greater than number of args");
    };
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if word(name) == "limit" => {
                limit = at_least(0, value, "LIMIT can't be negative")? as usize
            }
            _ => return syntax_error(),
        }
    }
    let sets = open_all(db, keys)?;
    let common = intersection(db, &sets).take(if limit == 0 { usize::MAX } else { limit });
    Ok(common.map(|subkey| subkey.map(|_| 1)).sum::<Result<u64, _>>()?.into())
}
