//! `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use super::format::PendingRow;
use super::group::Group;
use super::id::{self, StreamId};
use super::no_key_or_group;
use super::stream::{array, entry_reply};
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err, quoted, syntax_error};
use crate::storage::MAX_BYTES;
use bytes::Bytes;
use rdb_types::counter::parse_integer;

const DEFAULT_AUTOCLAIM_COUNT: usize = 100;
/// `XAUTOCLAIM` returns a cursor after this many entries, which keeps it within the size of a commit.
const MAX_AUTOCLAIM_COUNT: usize = 10_000;
/// `XAUTOCLAIM` looks at this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

fn open(db: &mut Db, args: &[Bytes]) -> Outcome<Group> {
    Group::open(db, &args[1], &args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))
}

fn idle_ms(db: &Db, entry: &PendingRow) -> i64 {
    db.now.wall_ms().saturating_sub(entry.delivered_ms).max(0)
}

pub(super) fn xack(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let Some(mut group) = Group::open(db, &args[1], &args[2])? else {
        return Ok(Reply::Integer(0));
    };
    let mut count = 0;
    for id in id::all_strict(&args[3..])? {
        if let Some(entry) = group.pending_entry(db, id)? {
            group.acknowledge(db, id, &entry)?;
            count += 1;
        }
    }
    group.save(db)?;
    Ok(Reply::Integer(count))
}

pub(super) fn xpending(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (min_idle_ms, rest) = match args.len() {
        3 => return open(db, args).and_then(|group| summary(db, &group)),
        6..=9 if word(&args[3]) == "idle" => (integer(&args[4])?, &args[5..]),
        6..=9 => (0, &args[3..]),
        _ => return syntax_error(),
    };
    let [first, last, count, consumer @ ..] = rest else {
        return syntax_error();
    };
    let (count, ids) = (integer(count)?.max(0) as usize, id::range(first, last)?);
    let group = open(db, args)?;
    let entries = match consumer.first().map(|name| group.consumer(db, name)).transpose()? {
        None => group.pending(db, ids, false),
        Some(Some(consumer)) => group.pending_of(db, &consumer, ids),
        Some(None) => return Ok(Reply::Array(Vec::new())),
    };
    let entries =
        entries.filter(|it| !it.as_ref().is_ok_and(|it| idle_ms(db, &it.1) < min_idle_ms));
    let replies = entries.take(count).map(|entry| {
        let (id, entry) = entry?;
        let idle = Reply::Integer(idle_ms(db, &entry));
        Ok(Reply::Array(vec![
            id.into(),
            Reply::Bulk(entry.consumer),
            idle,
            entry.deliveries.into(),
        ]))
    });
    Ok(array(db, replies)?)
}

fn summary(db: &Db, group: &Group) -> Outcome {
    let pending = group.row.pending;
    let Some((last, _)) = group.pending(db, StreamId::ALL, true).next().transpose()? else {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    };
    let owners = group.consumers(db)?.into_iter().filter(|(_, it)| it.pending.count > 0);
    let owners = owners.map(|(name, it)| Reply::bulks([name, it.pending.count.to_string().into()]));
    let owners = Reply::Array(owners.collect());
    Ok(Reply::Array(vec![pending.count.into(), pending.lowest.into(), last.into(), owners]))
}

/// The options and the results of `XCLAIM` or `XAUTOCLAIM`.
#[derive(Default)]
struct Claim {
    consumer: Bytes,
    min_idle_ms: i64,
    delivered_ms: i64,
    deliveries: Option<u64>,
    is_forced: bool,
    is_ids_only: bool,
    claimed: Vec<Reply>,
    claimed_bytes: usize,
    /// The pending ids whose entries had left the stream.
    dropped: Vec<Reply>,
}

fn claim_integer(arg: &[u8], what: &str, command: &str) -> Outcome<i64> {
    parse_integer(arg)
        .map_or_else(|| err(format_args!("Invalid {what} argument for {command}")), Ok)
}

impl Claim {
    fn new(db: &Db, args: &[Bytes], command: &str) -> Outcome<Claim> {
        let min_idle_ms = claim_integer(&args[4], "min-idle-time", command)?;
        let (consumer, delivered_ms) = (args[3].clone(), db.now.wall_ms());
        Ok(Claim { consumer, min_idle_ms, delivered_ms, ..Claim::default() })
    }

    fn attempt(&mut self, db: &mut Db, group: &mut Group, id: StreamId) -> Result<(), Abort> {
        let old = group.pending_entry(db, id)?;
        let fields = match (group.stream.entry(db, id)?, &old) {
            (None, Some(old)) => {
                self.dropped.push(id.into());
                return group.acknowledge(db, id, old);
            }
            (Some(fields), Some(old)) if idle_ms(db, old) >= self.min_idle_ms => fields,
            (Some(fields), None) if self.is_forced => fields,
            _ => return Ok(()),
        };
        let before = old.as_ref().map_or(1, |old| old.deliveries);
        let deliveries =
            self.deliveries.unwrap_or(before.saturating_add((!self.is_ids_only).into()));
        group.assign(db, id, old.as_ref(), &self.consumer, (self.delivered_ms, deliveries))?;
        let reply = if self.is_ids_only { id.into() } else { entry_reply((id, fields))? };
        self.claimed_bytes += reply.size();
        self.claimed.push(reply);
        db.check_size(self.claimed_bytes)
    }

    fn finish(&self, db: &mut Db, mut group: Group) -> Result<(), Abort> {
        group.see(db, &self.consumer, !self.claimed.is_empty())?;
        group.save(db)
    }
}

pub(super) fn xclaim(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require(Needs::Strong)?;
    let mut group = open(db, args)?;
    let mut claim = Claim::new(db, args, "XCLAIM")?;
    let ids: Vec<_> = args[5..].iter().map_while(|arg| StreamId::parse(arg)).collect();
    let (mut last_delivered, mut options) = (StreamId::MIN, args[5 + ids.len()..].iter());
    while let Some(option) = options.next() {
        let unknown = || err(format_args!("Unrecognized XCLAIM option {}", quoted(option)));
        let mut value = || options.next().map_or_else(unknown, Ok);
        let mut number = |what| claim_integer(value()?, what, "XCLAIM");
        match &*word(option) {
            "force" => claim.is_forced = true,
            "justid" => claim.is_ids_only = true,
            "idle" => claim.delivered_ms = db.now.wall_ms().saturating_sub(number("IDLE option")?),
            "time" => claim.delivered_ms = number("TIME option")?,
            "retrycount" => claim.deliveries = number("RETRYCOUNT option")?.try_into().ok(),
            "lastid" => last_delivered = id::strict(value()?)?,
            _ => drop(unknown()?),
        }
    }
    if !(0..=db.now.wall_ms()).contains(&claim.delivered_ms) {
        claim.delivered_ms = db.now.wall_ms();
    }
    group.row.last_delivered = group.row.last_delivered.max(last_delivered);
    for id in ids {
        claim.attempt(db, &mut group, id)?;
    }
    claim.finish(db, group)?;
    Ok(Reply::Array(claim.claimed))
}

pub(super) fn xautoclaim(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut claim = Claim::new(db, args, "XAUTOCLAIM")?;
    let (start, mut count) = (id::start(&args[5])?, DEFAULT_AUTOCLAIM_COUNT);
    let mut options = args[6..].iter();
    while let Some(option) = options.next() {
        match &*word(option) {
            "justid" => claim.is_ids_only = true,
            "count" => match parse_integer(options.next().map_or_else(syntax_error, Ok)?) {
                Some(given @ 1..0x800_0000_0000_0000) => {
                    count = MAX_AUTOCLAIM_COUNT.min(given as usize)
                }
                _ => return err("COUNT must be > 0"),
            },
            _ => return syntax_error(),
        }
    }
    db.require(Needs::Strong)?;
    let mut group = open(db, args)?;
    let (mut ids, mut cursor) = (Vec::new(), StreamId::MIN);
    for (attempts, entry) in group.pending(db, start..=StreamId::MAX, false).enumerate() {
        let (id, entry) = entry?;
        if ids.len() == count || attempts == count * ATTEMPTS_PER_CLAIM {
            cursor = id;
            break;
        }
        if idle_ms(db, &entry) >= claim.min_idle_ms || group.stream.entry(db, id)?.is_none() {
            ids.push(id);
        }
    }
    for id in ids {
        if claim.claimed_bytes > MAX_BYTES / 2 {
            cursor = id;
            break;
        }
        claim.attempt(db, &mut group, id)?;
    }
    claim.finish(db, group)?;
    Ok(Reply::Array(vec![cursor.into(), Reply::Array(claim.claimed), Reply::Array(claim.dropped)]))
}
