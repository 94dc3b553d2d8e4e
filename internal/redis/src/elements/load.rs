//! Writes elements to a key.

use super::{Element, StreamId};
use crate::changes::{Intent, Needs};
use crate::commands::hashes;
use crate::commands::streams::format::encode_entry;
use crate::commands::streams::group::Group;
use crate::commands::streams::stream::Stream;
use crate::db::Db;
use crate::reply::{Abort, Failure, Outcome, Reply, quoted};
use crate::{float, table};
use bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::{Deadline, Expiry};

/// Elements for one key.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The type of the collection, and of every element.
    pub kind: Kind,
    /// Items and entries are appended. Any other element replaces the one with its name. Deadlines are in wall time.
    pub elements: &'a [Element],
    /// Whether to delete the key's value first, whatever its type.
    pub is_replacing: bool,
    /// `None` keeps the expiry, or gives a new collection the namespace's default.
    pub expiry: Option<Expiry>,
    /// Whether the deadlines of the fields stand for lifetimes instead of dates.
    pub has_lifetimes: bool,
}

fn reject<T>(text: String) -> Outcome<T> {
    Err(Abort::Rejected(text).into())
}

/// Adds a batch to the collection at a key, which it creates if necessary. A key of another type is a command failure,
/// with nothing written. An invalid element aborts the transaction.
pub fn load(db: &mut Db, key: &Bytes, batch: Batch) -> Outcome<()> {
    let Batch { kind, elements, is_replacing, expiry, has_lifetimes } = batch;
    if !kind.is_collection() {
        return reject(format!("a {} has no elements", kind.as_str()));
    }
    if let Some(other) = elements.iter().map(Element::kind).find(|other| *other != kind) {
        return reject(format!(
            "a {} cannot hold an element of a {}",
            kind.as_str(),
            other.as_str()
        ));
    }
    db.require(Needs::of(kind))?;
    if is_replacing {
        db.delete(key)?;
    }
    db.open(key, kind)?;
    match kind {
        Kind::Stream => elements.iter().try_for_each(|it| load_into_stream(db, key, it))?,
        _ if elements.is_empty() => {}
        Kind::Hash => {
            let lead = db.now.lead;
            let fields = elements.iter().filter_map(|it| match it {
                Element::Field { name, value, expires_at_ms } => {
                    let wall_ms = i64::MAX.unsigned_abs().min(*expires_at_ms);
                    Some((name, (value.clone(), Deadline::loaded(wall_ms, lead, has_lifetimes))))
                }
                _ => None,
            });
            hashes::put(db, key, fields, Intent::Overwrite)?;
            db.changes.notify(key, "hset");
        }
        _ => load_with_command(db, key, kind, elements)?,
    }
    if let Some(expiry) = expiry
        && let Some(value) = db.get_any(key)?
    {
        db.expire(key, value, expiry)?;
    }
    Ok(())
}

/// Replaces a key with a string, in a commit that can carry the load's request id.
pub fn load_string(db: &mut Db, key: &Bytes, value: Bytes, expiry: Option<Expiry>) -> Outcome<()> {
    db.require(Needs::Merging)?;
    Ok(db.put(key, value, expiry.unwrap_or(Expiry::Default))?)
}

/// Whether a key has this version, which is 0 if it is missing. The commit depends on the answer.
pub fn has_version(db: &mut Db, key: &Bytes, version: u64) -> Outcome<bool> {
    db.read(key)?;
    let stored = db.storage.get(key)?.map_or(0, |it| it.timestamp.0);
    Ok(stored == version && !db.changes.writes.contains_key(key))
}

/// Whether the collection exists, and the batch would replace no field's value and no member's score.
pub fn only_extends(db: &mut Db, key: &Bytes, batch: Batch) -> Outcome<bool> {
    if db.get_any(key)?.is_none_or(|it| it.kind != batch.kind) {
        return Ok(false);
    }
    let name = if batch.kind == Kind::Hash { "hmget" } else { "zmscore" };
    let mut args = vec![name.into(), key.clone()];
    args.extend(batch.elements.iter().filter_map(|it| match it {
        Element::Field { name, .. } | Element::Scored { member: name, .. } => Some(name.clone()),
        _ => None,
    }));
    Ok(args.len() == 2
        || table::find(&args)?.run(db, &args)? == Reply::Array(vec![Reply::Nil; args.len() - 2]))
}

fn load_with_command(db: &mut Db, key: &Bytes, kind: Kind, elements: &[Element]) -> Outcome<()> {
    let name = match kind {
        Kind::List => "rpush",
        Kind::Set => "sadd",
        _ => "zadd",
    };
    let mut args = vec![name.into(), key.clone()];
    for element in elements.iter().cloned() {
        match element {
            Element::Item(value) | Element::Member(value) => args.push(value),
            Element::Scored { member, score } => args.extend([float::format(score).into(), member]),
            _ => {}
        }
    }
    match table::find(&args)?.run(db, &args)? {
        Reply::Error(text) => reject(text.trim_start_matches("ERR ").to_owned()),
        _ => Ok(()),
    }
}

fn open_stream(db: &mut Db, key: &Bytes) -> Outcome<Stream> {
    Ok(Stream::open(db, key)?.map_or_else(|| Stream::create(db, key), Ok)?)
}

fn open_group(db: &mut Db, key: &Bytes, name: &Bytes) -> Outcome<Group> {
    Group::open(db, key, name)?.ok_or_else(|| {
        let text = format!("group {} must come before its consumers and entries", quoted(name));
        Failure::Abort(Abort::Rejected(text))
    })
}

fn load_into_stream(db: &mut Db, key: &Bytes, element: &Element) -> Outcome<()> {
    match *element {
        Element::State { last_id, max_deleted_id, entries_added } => {
            let mut stream = open_stream(db, key)?;
            let greatest = stream.state.top.max(max_deleted_id);
            if last_id < greatest {
                return reject(format!(
                    "the stream's last id {last_id} is smaller than {greatest}"
                ));
            }
            stream.set_last(last_id);
            stream.state.max_deleted = max_deleted_id;
            stream.state.entries_added = entries_added.max(stream.len());
            stream.save(db)?;
        }
        Element::Entry { id, ref fields } => load_entry(db, key, id, fields)?,
        Element::Group { ref name, last_delivered_id, entries_read } => {
            db.check_element(name)?;
            let mut group = match Group::open(db, key, name)? {
                Some(group) => group,
                None => Group::create(open_stream(db, key)?, name),
            };
            (group.row.last_delivered, group.row.entries_read) = (last_delivered_id, entries_read);
            group.save(db)?;
        }
        Element::Consumer { ref group, ref name, seen_at_ms, active_at_ms } => {
            let mut group = open_group(db, key, group)?;
            let consumer = group.consumer_mut(db, name)?;
            (consumer.seen_ms, consumer.active_ms) = (seen_at_ms, active_at_ms);
            group.save(db)?;
        }
        Element::Pending { ref group, id, ref consumer, delivered_at_ms, deliveries } => {
            let mut group = open_group(db, key, group)?;
            let old = group.pending_entry(db, id)?;
            group.assign(db, id, old.as_ref(), consumer, (delivered_at_ms, deliveries))?;
            group.save(db)?;
        }
        _ => {}
    }
    Ok(())
}

fn load_entry(db: &mut Db, key: &Bytes, id: StreamId, fields: &[(Bytes, Bytes)]) -> Outcome<()> {
    let mut stream = open_stream(db, key)?;
    if id <= stream.state.top {
        return reject(format!("the id of entry {id} must be greater than {}", stream.state.top));
    }
    if fields.is_empty() {
        return reject(format!("entry {id} has no fields"));
    }
    let parts = || fields.iter().flat_map(|(name, value)| [name, value]);
    parts().try_for_each(|part| db.check_element(part))?;
    // A state that came first has already counted the entries up to its last id.
    let added = stream.state.entries_added.saturating_add((id > stream.state.last).into());
    stream.push(db, id, encode_entry(parts()))?;
    stream.state.entries_added = added.max(stream.len());
    Ok(stream.save(db)?)
}
