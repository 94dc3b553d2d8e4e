//! `XREAD` and `XREADGROUP`.

use super::group::Group;
use super::id::{self, StreamId};
use super::stream::{Stream, entry_reply};
use super::{limit, no_key_or_group};
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::{Db, Wait};
use crate::reply::{Abort, Outcome, Reply, err, syntax_error};
use crate::storage::{MAX_BYTES, MAX_COMMIT_BYTES};
use bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::counter::parse_integer;
use std::time::Duration;

/// The size of a pending entry and its index row in a commit, without the consumer's name, rounded up.
const PENDING_BYTES: usize = 128;

#[derive(Default)]
struct Request<'a> {
    /// The group and the consumer.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    count: usize,
    /// 0 waits forever.
    block_ms: Option<u64>,
    is_noack: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

/// The size of a reply and its writes so far. A read stops at half of a transaction's limits, so that a reader with
/// a long backlog makes progress instead of failing.
#[derive(Default)]
struct Usage {
    reply_bytes: usize,
    written_bytes: usize,
}

impl Usage {
    /// Counts one entry, and returns whether another may follow it.
    fn add(&mut self, db: &Db, entry: &Reply, written_bytes: usize) -> Result<bool, Abort> {
        self.reply_bytes += entry.size();
        self.written_bytes += written_bytes;
        db.check_size(self.reply_bytes)?;
        Ok(self.reply_bytes < MAX_BYTES / 2 && self.written_bytes < MAX_COMMIT_BYTES / 2)
    }
}

/// The first half of the arguments after `STREAMS`.
pub(super) fn keys(args: &[Bytes]) -> &[Bytes] {
    let mut rest = &args[1..];
    while let [option, tail @ ..] = rest {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        if is("streams") {
            return &tail[..tail.len() / 2];
        }
        let values = if is("group") { 2 } else { usize::from(is("block") || is("count")) };
        rest = tail.get(values..).unwrap_or_default();
    }
    &[]
}

fn parse(args: &[Bytes], now_ms: i64) -> Outcome<Request<'_>> {
    let name = word(&args[0]);
    let is_group = name == "xreadgroup";
    let (mut request, mut rest) = (Request { count: usize::MAX, ..Request::default() }, &args[1..]);
    loop {
        let Some((option, tail)) = rest.split_first() else {
            return syntax_error();
        };
        rest = match (&*word(option), tail) {
            ("block", [ms, tail @ ..]) => {
                request.block_ms = match parse_integer(ms) {
                    None => return err("timeout is not an integer or out of range"),
                    Some(..0) => return err("timeout is negative"),
                    Some(ms) if ms.checked_add(now_ms).is_none() => {
                        return err("timeout is out of range");
                    }
                    Some(ms) => Some(ms as u64),
                };
                tail
            }
            ("count", [count, tail @ ..]) => {
                request.count = limit(integer(count)?);
                tail
            }
            ("streams", _) if tail.len() % 2 == 1 => {
                let symbol = if is_group { '>' } else { '$' };
                return err(format_args!(
                    "Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
                ));
            }
            ("streams", [_, ..]) if is_group && request.reader.is_none() => {
                return err("Missing GROUP option for XREADGROUP");
            }
            ("streams", [_, ..]) => {
                (request.keys, request.ids) = tail.split_at(tail.len() / 2);
                return Ok(request);
            }
            (option @ "group", [_, _, ..]) | (option @ "noack", _) if !is_group => {
                return err(format_args!(
                    "The {} option is only supported by XREADGROUP. You called XREAD instead.",
                    option.to_uppercase()
                ));
            }
            ("group", [group, consumer, tail @ ..]) => {
                request.reader = Some((group, consumer));
                tail
            }
            ("noack", _) => {
                request.is_noack = true;
                tail
            }
            _ => return syntax_error(),
        };
    }
}

pub(super) fn xread(db: &mut Db, args: &[Bytes]) -> Outcome {
    let request = parse(args, db.now.wall_ms())?;
    let mut repeat = args.to_vec();
    let found = match request.reader {
        Some(reader) => read_as_group(db, &request, reader)?,
        None => read(db, &request, &mut repeat[args.len() - request.ids.len()..])?,
    };
    if !found.is_empty() {
        return Ok(Reply::NestedMap(found));
    }
    if let Some(ms) = request.block_ms {
        let timeout = (ms > 0).then(|| Duration::from_millis(ms));
        db.wait = Some(Wait { keys: request.keys.to_vec(), kind: Kind::Stream, timeout, repeat });
    }
    Ok(Reply::NilArray)
}

/// Returns the keys that have entries, with those entries. It replaces `$` and `+` in `ids`.
fn read(db: &mut Db, request: &Request, ids: &mut [Bytes]) -> Outcome<Vec<(Reply, Reply)>> {
    let (mut found, mut usage) = (Vec::new(), Usage::default());
    for (key, arg) in request.keys.iter().zip(ids) {
        let stream = Stream::open(db, key)?;
        let state = stream.as_ref().map(|it| it.state.clone()).unwrap_or_default();
        let after = match &arg[..] {
            b"$" => state.last,
            b"+" => state.last.previous().unwrap_or_default(),
            b">" => {
                return err(
                    "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                );
            }
            arg => id::strict(arg)?,
        };
        *arg = after.to_string().into();
        let Some(stream) = stream else { continue };
        let mut entries = Vec::new();
        for entry in stream.entries(db, after.successors(), false).take(request.count) {
            let reply = entry_reply(entry?)?;
            let has_more = usage.add(db, &reply, 0)?;
            entries.push(reply);
            if !has_more {
                break;
            }
        }
        if !entries.is_empty() {
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
    }
    Ok(found)
}

fn read_as_group(
    db: &mut Db,
    request: &Request,
    (name, consumer): (&Bytes, &Bytes),
) -> Outcome<Vec<(Reply, Reply)>> {
    db.require(Needs::Strong)?;
    let open = |db: &mut Db, key: &Bytes| {
        let missing = || no_key_or_group(key, name, " in XREADGROUP with GROUP option");
        Group::open(db, key, name)?.ok_or_else(missing)
    };
    let mut positions = Vec::new();
    for (key, arg) in request.keys.iter().zip(request.ids) {
        open(db, key)?;
        positions.push(match arg[..] {
            [b'>'] => StreamId::MAX,
            [symbol @ (b'$' | b'+')] => {
                return err(format_args!(
                    "The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                     consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just \
                     return an empty result set.",
                    char::from(symbol)
                ));
            }
            _ => id::strict(arg)?,
        });
    }
    let (mut found, mut usage) = (Vec::new(), Usage::default());
    for (key, after) in request.keys.iter().zip(positions) {
        // A key can be named twice, so the copy from above may be out of date.
        let (mut group, is_history) = (open(db, key)?, after != StreamId::MAX);
        let entries = match is_history {
            true => deliver_again(db, &mut group, consumer, after, request.count, &mut usage)?,
            false => deliver(db, &mut group, consumer, request, &mut usage)?,
        };
        group.see(db, consumer, !is_history && !request.is_noack && !entries.is_empty())?;
        group.save(db)?;
        if is_history || !entries.is_empty() {
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
    }
    Ok(found)
}

/// Delivers the entries that the group has not read.
fn deliver(
    db: &mut Db,
    group: &mut Group,
    consumer: &Bytes,
    request: &Request,
    usage: &mut Usage,
) -> Result<Vec<Reply>, Abort> {
    let (mut ids, mut replies) = (Vec::new(), Vec::new());
    let written_bytes = if request.is_noack { 0 } else { PENDING_BYTES + consumer.len() };
    let unread = group.row.last_delivered.successors();
    for entry in group.stream.entries(db, unread, false).take(request.count) {
        let entry = entry?;
        ids.push(entry.0);
        let reply = entry_reply(entry)?;
        let has_more = usage.add(db, &reply, written_bytes)?;
        replies.push(reply);
        if !has_more {
            break;
        }
    }
    // New ids are pending already only after `XGROUP SETID` or `XCLAIM FORCE`.
    let may_be_pending = group.row.pending.count > 0;
    for id in ids {
        group.stream.advance(&mut group.row, id);
        if !request.is_noack {
            let old = if may_be_pending { group.pending_entry(db, id)? } else { None };
            group.assign(db, id, old.as_ref(), consumer, (db.now.wall_ms(), 1))?;
        }
    }
    Ok(replies)
}

/// Delivers the consumer's pending entries. One that has left the stream has no fields.
fn deliver_again(
    db: &mut Db,
    group: &mut Group,
    consumer: &Bytes,
    after: StreamId,
    count: usize,
    usage: &mut Usage,
) -> Result<Vec<Reply>, Abort> {
    let (mut delivered, mut replies) = (Vec::new(), Vec::new());
    let Some(row) = group.consumer(db, consumer)? else {
        return Ok(replies);
    };
    for pending in group.pending_of(db, &row, after.successors()).take(count) {
        let (id, old) = pending?;
        let reply = match group.stream.entry(db, id)? {
            Some(fields) => {
                delivered.push((id, old));
                entry_reply((id, fields))?
            }
            None => Reply::Array(vec![id.into(), Reply::NilArray]),
        };
        let has_more = usage.add(db, &reply, PENDING_BYTES + consumer.len())?;
        replies.push(reply);
        if !has_more {
            break;
        }
    }
    for (id, old) in delivered {
        group.assign(
            db,
            id,
            Some(&old),
            consumer,
            (db.now.wall_ms(), old.deliveries.saturating_add(1)),
        )?;
    }
    Ok(replies)
}
