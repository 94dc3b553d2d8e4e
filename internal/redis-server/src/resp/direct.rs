//! Runs the commands that are a single API operation, and batches neighbours in a pipeline.
//!
//! They read no snapshot and never conflict, so a hot counter needs no retries. The shard's owner groups the writes with those of
//! other connections.
//!
//! Invariant: a batch holds only reads or only writes, and its replies equal those of [`super::atomic`].

use super::atomic;
use super::failure::{Failure, Outcome};
use super::session::Session;
use crate::jobs::{GROUP_WRITES, Job};
use crate::store::UNREAD;
use rdb_proto::kv::{TxnOp, TxnRequest, TxnResult};
use rdb_redis::Now;
use rdb_redis::commands::strings::{Set, increment_of};
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_redis::table;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_types::Expiry;
use std::collections::VecDeque;

const MAX_READS: usize = 32;

type ToReply = fn(&TxnResult) -> Reply;

/// Runs a batch from the front of `commands`. Returns no replies if the first command is of another kind.
pub(super) async fn run(session: &mut Session, commands: &mut VecDeque<Args>) -> Vec<Reply> {
    let redis = &session.shared.redis;
    let reads = commands.iter().take(MAX_READS).take_while(|args| is_get(args)).count();
    if reads > 0 {
        return get_all(session, commands, reads).await;
    }
    let now_ms = redis.store.cluster_ms();
    let writes = commands.iter().take(GROUP_WRITES).map_while(|args| write_of(args, now_ms));
    let (writes, to_replies): (Vec<Write>, Vec<ToReply>) = writes.unzip();
    if writes.is_empty() {
        return Vec::new();
    }
    let count = writes.len();
    let results =
        redis.write_plain(session.context(), (&session.namespace, &commands[0][1]), writes).await;
    session.require_latest();
    for (args, result) in commands.drain(..count).zip(&results) {
        if result.as_ref().err().is_none_or(Error::is_unknown) {
            session.record_write(&args[1]);
            session.shared.redis.invalidate_early(&session.namespace, &args[1], 0);
        }
    }
    let replies = results.into_iter().zip(to_replies).map(|(result, to_reply)| match result {
        Ok(result) => to_reply(&result),
        Err(error) => Failure::Api(error).into(),
    });
    replies.collect()
}

/// Runs up to `count` commands, and fewer if their values are large.
async fn get_all(session: &mut Session, commands: &mut VecDeque<Args>, count: usize) -> Vec<Reply> {
    let redis = &session.shared.redis;
    let mut keys: Vec<_> = commands.iter().take(count).map(|args| args[1].clone()).collect();
    let mut records = loop {
        let mut records =
            redis.store.get_all(&session.read_context(), &session.namespace, &keys).await;
        if let Some(read) = records
            .iter()
            .position(|it| it.as_ref().is_err_and(|it| it.metadata.contains_key(UNREAD)))
        {
            keys.truncate(read.max(1));
            records.truncate(read);
            if read == 0 {
                continue;
            }
        }
        let found = records.iter().flatten().flatten();
        let bytes = found.map(|record| record.value.len()).sum();
        let Err(error) = session.reservation.cover(bytes) else {
            break records;
        };
        drop(records);
        let recovery = session.reservation.recover(error, redis.default_deadline());
        if let Err(error) = Box::pin(recovery).await {
            commands.drain(..keys.len());
            return vec![Failure::Api(error).into(); keys.len()];
        }
    };
    let has_expiry = records.iter().flatten().flatten().any(|it| it.expires_at_ms != 0);
    let now_ms = if has_expiry { redis.store.cluster_ms().unsigned_abs() } else { 0 };
    let is_due = |record: &rdb_types::Record| (1..=now_ms).contains(&record.expires_at_ms);
    if records.iter().flatten().flatten().any(is_due)
        && let Some(get) = table::named(b"get")
    {
        let gets = Vec::from_iter(commands.drain(..keys.len()));
        let commands = gets.iter().map(|args| (get, args.clone())).collect();
        if let Ok(Some(replies)) = Box::pin(atomic::run(session, Job::of(commands))).await {
            return replies;
        }
        // The keys may be in several shards.
        for (args, record) in gets.into_iter().zip(&mut records) {
            if record.iter().flatten().any(is_due)
                && matches!(Box::pin(atomic::run_one(session, get, args)).await, Ok(Reply::Nil))
            {
                *record = Ok(None);
            }
        }
    } else {
        commands.drain(..keys.len());
    }
    let count =
        |is_hit| records.iter().flatten().filter(|it| it.is_some() == is_hit).count() as u64;
    session.shared.redis.stats.count_lookups(count(true), count(false));
    let values = records.into_iter().map(|record| match record? {
        Some(record) if record.kind.is_collection() => Err(Error::wrong_type(record.kind).into()),
        record => Ok(record.map(|record| record.value).into()),
    });
    values.map(|outcome: Outcome| outcome.unwrap_or_else(Reply::from)).collect()
}

/// The commands that share a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Batch {
    Reads,
    Writes,
}

/// The batch in which [`run`] takes this command, if it does.
pub(super) fn batch_of(args: &Args, now_ms: i64) -> Option<Batch> {
    match is_get(args) {
        true => Some(Batch::Reads),
        false => (is_plain_set(args) || write_of(args, now_ms).is_some()).then_some(Batch::Writes),
    }
}

fn is_get(args: &Args) -> bool {
    args.len() == 2 && args[0].eq_ignore_ascii_case(b"get") && !args[1].is_empty()
}

/// The commonest write needs no lookup and has no options.
fn is_plain_set(args: &Args) -> bool {
    args.len() == 3 && args[0].eq_ignore_ascii_case(b"set")
}

fn write_of(args: &Args, now_ms: i64) -> Option<(Write, ToReply)> {
    if is_plain_set(args) {
        let put = Write::Put(args[1].clone(), args[2].clone(), Expiry::Default);
        return Some((put, |_| Reply::ok()));
    }
    let name = table::find(args).ok()?.name;
    let key = args.get(1).filter(|key| !key.is_empty())?.clone();
    let txn = |op| Write::Txn(TxnRequest::of([op]));
    Some(match name {
        "set" | "setex" | "psetex" => {
            // A deadline is left to a job.
            let set =
                Set::parse(args, Now::without_lead(now_ms)).ok().filter(Set::is_unconditional)?;
            let expiry = set.expiry.filter(|expiry| !matches!(expiry, Expiry::At(_)))?;
            (Write::Put(key, set.value, expiry), |_| Reply::ok())
        }
        "del" | "unlink" if args.len() == 2 => (Write::Delete(key), |result| result.existed.into()),
        "incr" | "decr" | "incrby" | "decrby" => {
            (txn(TxnOp::increment(key, increment_of(args).ok()?)), |result| {
                Reply::Integer(result.value)
            })
        }
        "append" => (txn(TxnOp::append(key, args[2].clone())), |result| {
            Reply::Integer(result.length as i64)
        }),
        _ => return None,
    })
}
