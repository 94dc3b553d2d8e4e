//! Records the keyspace events of commands, and which connection wrote each key.

use crate::args::word;
use crate::collection::Collection;
use crate::commands::expiry::Unit;
use crate::commands::streams::format::State;
use crate::commands::strings::counted_pairs;
use crate::db::Db;
use crate::reply::{Abort, Reply};
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind};
use rdb_types::keyspace::Event;
use std::collections::{BTreeMap, BTreeSet};

/// What the transactions of one commit report about their writes.
#[derive(Debug, Default)]
pub struct Notices {
    /// Whether events are recorded.
    pub is_on: bool,
    /// The connection of the latest transaction, if it has asked for `NOLOOP`. Otherwise 0.
    pub writer: u64,
    /// The events with their keys, in order.
    pub events: Vec<(Bytes, Event)>,
    /// The keys that only one such connection has written.
    pub writers: BTreeMap<Bytes, u64>,
    /// The writes of the running command, each with the key's earlier uncommitted value, if it had one.
    written: Vec<(Bytes, Option<Option<Value>>)>,
}

impl Notices {
    /// Whether the commit needs notices.
    pub fn are_needed(&self) -> bool {
        self.is_on || !self.writers.is_empty()
    }

    pub(crate) fn note_write(&mut self, key: &Bytes, before: &Option<Option<Value>>) {
        if self.is_on {
            self.written.push((key.clone(), before.clone()));
        }
        if before.is_none() && self.writer != 0 {
            self.writers.insert(key.clone(), self.writer);
        } else if self.writers.get(key).is_some_and(|it| *it != self.writer) {
            self.writers.remove(key);
        }
    }

    /// Keeps the first `count` events.
    pub(crate) fn roll_back(&mut self, count: usize) {
        self.events.truncate(count);
        self.written.clear();
    }
}

/// A command that has written a key.
struct Write<'a> {
    name: &'a str,
    args: &'a [Bytes],
    reply: &'a Reply,
    key: &'a Bytes,
    is_deleted: bool,
}

impl<'a> Write<'a> {
    /// The names of its events. Those that Redis does not have are ignored.
    fn events(&self) -> Vec<&'a str> {
        let Write { name, args, reply, key, is_deleted } = *self;
        let words = |from: usize| args.iter().skip(from).map(|it| word(it));
        let has_expiry = |from| words(from).any(|it| Unit::named(&it).is_some());
        let is_first_key = args.get(1) == Some(key);
        let removal = match name {
            "rename" | "renamenx" => {
                return vec![if is_first_key { "rename_from" } else { "rename_to" }];
            }
            // These record their own events, and only share the names.
            "hexpire" | "hpersist" => return Vec::from_iter(is_deleted.then_some("del")),
            // The time has passed already.
            "set" | "msetex" | "getex" | "expire" | "pexpire" | "expireat" | "pexpireat"
                if is_deleted =>
            {
                return vec!["expired"];
            }
            // An eventual namespace writes even then.
            "hdel" | "sadd" | "srem" | "zrem" if *reply == Reply::Integer(0) => return Vec::new(),
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => {
                let is_left = |at: usize| {
                    if name.ends_with("move") { word(&args[at]) == "left" } else { at == 4 }
                };
                let push = (args[2] == key).then(|| if is_left(4) { "lpush" } else { "rpush" });
                let pop = is_first_key.then(|| if is_left(3) { "lpop" } else { "rpop" });
                return [push, pop, is_deleted.then_some("del")].into_iter().flatten().collect();
            }
            "lmpop" | "blmpop" | "zmpop" | "bzmpop" => words(3).rev().find_map(|it| match &*it {
                "left" => Some("lpop"),
                "right" => Some("rpop"),
                "min" => Some("zpopmin"),
                "max" => Some("zpopmax"),
                _ => None,
            }),
            "smove" if is_first_key => Some("srem"),
            "hdel" | "ltrim" => Some(name),
            _ => {
                (name.contains("pop") || name.contains("rem")).then(|| name.trim_start_matches('b'))
            }
        };
        if is_deleted || removal.is_some() {
            return removal.into_iter().chain(is_deleted.then_some("del")).collect();
        }
        vec![match name {
            "setex" | "psetex" => return vec!["set", "expire"],
            "set" if has_expiry(3) => return vec!["set", "expire"],
            "msetex" if has_expiry(2 + counted_pairs(args).len()) => return vec!["set", "expire"],
            "getset" | "setnx" | "mset" | "msetex" | "msetnx" | "bitop" => "set",
            "getex" if !has_expiry(2) => "persist",
            "getex" | "pexpire" | "expireat" | "pexpireat" => "expire",
            "incr" | "decr" | "decrby" => "incrby",
            "bitfield" => "setbit",
            "restore-asking" => "restore",
            "pfmerge" => "pfadd",
            "copy" | "copy|write" => "copy_to",
            "lpushx" | "rpushx" => name.trim_end_matches('x'),
            "hmset" | "hsetnx" => "hset",
            "smove" => "sadd",
            "zadd" | "zincrby" if matches!(reply, Reply::Double(_)) => "zincr",
            "geoadd" => "zadd",
            "georadius" | "georadiusbymember" => "georadiusstore",
            "sort" => "sortstore",
            name => name,
        }]
    }
}

impl Db<'_> {
    /// Records the events of a command that has just run. Those of a script's commands have been recorded already.
    pub(crate) fn record_events(
        &mut self,
        name: &str,
        args: &[Bytes],
        reply: &Reply,
    ) -> Result<(), Abort> {
        let (mut written, mut seen) =
            (std::mem::take(&mut self.changes.notices.written), BTreeSet::new());
        written.retain(|(key, _)| name.starts_with("mset") || seen.insert(key.clone()));
        if name.ends_with("lmove") || name.ends_with("rpoplpush") {
            written.reverse();
        }
        for (key, before) in written {
            let after = self.changes.writes.get(&key).cloned().flatten();
            match (&before, &after) {
                (Some(None), None) => continue,
                (Some(None), Some(_)) => self.changes.notify(&key, "new"),
                _ => {}
            }
            let write = Write { name, args, reply, key: &key, is_deleted: after.is_none() };
            write.events().into_iter().for_each(|event| self.changes.notify(&key, event));
            if let Some(stream) =
                after.filter(|it| it.kind == Kind::Stream && name.starts_with('x'))
            {
                let before = before.map_or_else(|| self.read(&key), Ok)?;
                self.record_stream_event(&write, before, Collection::of(&key, stream)?)?;
            }
        }
        self.check_size(0)
    }

    /// Records an event that the command's name does not give.
    fn record_stream_event(
        &mut self,
        write: &Write,
        before: Option<Value>,
        after: Collection,
    ) -> Result<(), Abort> {
        let before = before.and_then(|it| Header::decode(it.bytes)).unwrap_or_default();
        let last_number = |fields: &Bytes| State::decode(fields.clone()).map(|it| it.last_number);
        let event = match write.name {
            "xgroup" => &format!("xgroup-{}", word(&write.args[1])),
            "xadd" if after.count <= before.count => "xtrim",
            "xreadgroup" | "xclaim" | "xautoclaim"
                if last_number(&before.fields)? < last_number(&after.fields)? =>
            {
                "xgroup-createconsumer"
            }
            _ => return Ok(()),
        };
        self.changes.notify(write.key, event);
        Ok(())
    }
}
