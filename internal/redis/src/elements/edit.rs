//! Changes one element for a viewer, unless it differs from what the user has seen.

use crate::args::integer;
use crate::changes::Intent;
use crate::collection::Collection;
use crate::command::{Command, ONE, write};
use crate::commands::streams::format::State;
use crate::commands::streams::id::StreamId;
use crate::db::Db;
use crate::parse::Args;
use crate::reply::{Failure, Outcome, Reply, err};
use crate::table;
use bytes::Bytes;
use rand::RngExt;
use rdb_types::collection::{Kind, member_subkey};

/// Takes [`Edit::into_args`], and replies with whether it was applied. It is not in the table.
pub static EDIT: Command = write("edit", 7, ONE, run);

/// A change of one element. Its value is that of a field or item, a score, or else empty.
#[derive(Clone, Debug)]
pub struct Edit {
    /// The type of the collection.
    pub kind: Kind,
    /// A field, a member, the index of an item, or the id of a stream entry.
    pub name: Bytes,
    /// The value that it must have. `None` adds an element, at the end of a list.
    pub old: Option<Bytes>,
    /// `None` removes it.
    pub new: Option<Bytes>,
    /// The version of the collection that the user has seen. The element must not have been written or moved since.
    pub version: Option<u64>,
}

/// An optional argument.
pub(super) fn marked(value: Option<Bytes>) -> Bytes {
    value.map_or_else(Bytes::new, |it| [b"=", &it[..]].concat().into())
}

/// The inverse of [`marked`].
pub(super) fn unmarked(argument: &Bytes) -> Option<Bytes> {
    (!argument.is_empty()).then(|| argument.slice(1..))
}

/// An optional number as an argument.
pub(super) fn encode_number(number: Option<u64>) -> Bytes {
    number.map_or_else(Bytes::new, |it| Bytes::copy_from_slice(&it.to_be_bytes()))
}

/// The inverse of [`encode_number`].
pub(super) fn decode_number(argument: &[u8]) -> Option<u64> {
    argument.try_into().ok().map(u64::from_be_bytes)
}

impl Edit {
    /// The arguments of [`EDIT`].
    pub fn into_args(self, key: Bytes) -> Args {
        vec![
            EDIT.name.into(),
            key,
            (self.kind as u8).to_string().into(),
            self.name,
            marked(self.old),
            marked(self.new),
            encode_number(self.version),
        ]
    }
}

/// Whether a name may now stand for another element than it did in this version of its collection.
fn has_changed(db: &Db, collection: &Collection, name: &[u8], version: u64) -> Outcome<bool> {
    let subkey = match (collection.kind.member_tag(), collection.kind) {
        (Some(tag), _) => Some(member_subkey(tag, name)),
        (None, Kind::Stream) => {
            let state = State::decode(collection.fields.clone())?;
            StreamId::parse(name).map(|id| state.entry_key(id))
        }
        // Any write of a list may move its items, and equal ones cannot be told apart.
        (None, _) => None,
    };
    if db.storage.get(&collection.key)?.is_some_and(|it| it.timestamp.0 == version) {
        return Ok(false);
    }
    let Some(subkey) = subkey else { return Ok(true) };
    Ok(db.storage.row(&collection.key, &subkey)?.is_none_or(|row| row.timestamp.0 > version))
}

fn run(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (key, kind, name) =
        (&args[1], Kind::from_number(integer(&args[2])? as u32).unwrap_or_default(), &args[3]);
    let [old, new] = [&args[4], &args[5]].map(unmarked);
    let Some(mut collection) = db.open(key, kind)? else { return Ok(false.into()) };
    let is_addition = old.is_none() && new.is_some();
    if let Some(version) = decode_number(&args[6]).filter(|_| !is_addition)
        && has_changed(db, &collection, name, version)?
    {
        return Ok(false.into());
    }
    if kind == Kind::Hash {
        let (found, deadline) = db.field(Some(&collection), name)?.unzip();
        if found == old {
            db.changes.notify(key, if new.is_some() { "hset" } else { "hdel" });
            db.write_field(
                &mut collection,
                name,
                new.map(|it| (it, deadline.unwrap_or_default())),
                Intent::Overwrite,
            )?;
            db.save_hash(collection)?;
        }
        return Ok((found == old).into());
    }
    let marker = Bytes::from(db.rng.random::<u128>().to_string());
    let mut call = |command: &'static str, rest: &[&Bytes]| {
        let args =
            Vec::from_iter([&command.into(), key].iter().chain(rest).map(|it| (*it).clone()));
        match table::find(&args)?.run(db, &args)? {
            Reply::Error(text) => Err(Failure::Command(text)),
            reply => Ok(reply),
        }
    };
    let score =
        |text: &Bytes| Reply::Double(String::from_utf8_lossy(text).parse().unwrap_or(f64::NAN));
    let is_unchanged = match kind {
        Kind::Set => call("sismember", &[name])? == old.is_some().into(),
        Kind::SortedSet => call("zscore", &[name])? == old.as_ref().map_or(Reply::Nil, score),
        Kind::List => old.is_none() || call("lindex", &[name])? == old.clone().into(),
        _ if new.is_none() => return call("xdel", &[name]),
        _ => return err("the entries of a stream can only be deleted"),
    };
    match (kind, &new) {
        _ if !is_unchanged || old == new => return Ok(is_unchanged.into()),
        (Kind::Set, Some(_)) => call("sadd", &[name]),
        (Kind::Set, None) => call("srem", &[name]),
        (Kind::SortedSet, Some(score)) => call("zadd", &[score, name]),
        (Kind::SortedSet, None) => call("zrem", &[name]),
        (_, Some(item)) if old.is_none() => call("rpush", &[item]),
        (_, Some(item)) => call("lset", &[name, item]),
        // No command removes an item by its index.
        (_, None) => {
            call("lset", &[name, &marker]).and_then(|_| call("lrem", &[&"1".into(), &marker]))
        }
    }?;
    Ok(true.into())
}
