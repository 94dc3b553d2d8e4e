//! Plain writes, such as `SET` and `INCR`. They read no snapshot, so the shard's [owner](super::owner) only groups them.

use super::owner::Item;
use crate::Redis;
use bytes::Bytes;
use prost::Message;
use rdb_diagnostics::timeline::{self, Phase, Phases, Timeline, Timing};
use rdb_proto::kv::TxnResult;
use rdb_request::context::RequestContext;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The most writes in one call to the router.
pub(crate) const GROUP_WRITES: usize = 512;
const GROUP_BYTES: usize = 256 << 10;
/// A request with more writes or bytes is a group by itself. It would gain little from others, and would delay them.
const MEMBER_WRITES: usize = GROUP_WRITES / 8;
const MEMBER_BYTES: usize = GROUP_BYTES / 4;

type Results = Vec<Result<TxnResult, Error>>;

/// The writes of one connection.
pub(super) struct Plain {
    context: RequestContext,
    writes: Vec<Write>,
    bytes: usize,
    answer: oneshot::Sender<(Results, Phases)>,
}

fn bytes_of(write: &Write) -> usize {
    match write {
        Write::Put(key, value, _) => key.len() + value.len(),
        Write::Delete(key) => key.len(),
        Write::Txn(txn) | Write::Collections(txn, _) => txn.encoded_len(),
    }
}

/// Takes the leading requests that fit in a group, and at least one.
pub(super) fn take_group(waiting: &mut VecDeque<Plain>, max_inflight: usize) -> Vec<Plain> {
    let (mut writes, mut bytes) = (0, 0);
    let fits = |it: &&Plain| {
        (writes, bytes) = (writes + it.writes.len(), bytes + it.bytes);
        writes <= GROUP_WRITES.min(max_inflight) && bytes <= GROUP_BYTES
    };
    let count = waiting.iter().take_while(fits).count();
    waiting.drain(..count.max(1)).collect()
}

impl Redis {
    /// Applies a connection's writes in order, but not atomically. `key` is that of the first.
    pub(crate) async fn write_plain(
        self: &Arc<Self>,
        context: RequestContext,
        (namespace, key): (&str, &Bytes),
        writes: Vec<Write>,
    ) -> Results {
        let (count, bytes) = (writes.len(), writes.iter().map(bytes_of).sum());
        let whole = ShardRef::whole(namespace);
        let shard = match self.store.namespace(&whole).map(|it| it.sharding) {
            _ if count > MEMBER_WRITES || bytes > MEMBER_BYTES => None,
            // The caller's own grants decide whether it may create the namespace.
            None => None,
            Some(None) => Some(whole),
            // A shard without a quorum must not hold up the group of another.
            Some(Some(_)) => (count == 1).then(|| self.store.map().shard_for(&whole, key)),
        };
        let Some(shard) = shard else {
            return self.store.write_all(namespace, vec![(context, writes)]).await;
        };
        let (answer, answered) = oneshot::channel();
        self.enqueue(&shard, Item::Plain(Plain { context, writes, bytes, answer }));
        let Ok((results, phases)) = answered.during(Phase::Unanswered).await else {
            let text = "this store is shutting down, or had an internal error";
            return vec![
                Err(Error::new(Reason::OutcomeUnknown, text).outcome(Outcome::Unknown));
                count
            ];
        };
        timeline::divide(Phase::Unanswered, phases, Phase::Queue);
        results
    }

    pub(super) async fn write_group(self: Arc<Self>, shard: ShardRef, group: Vec<Plain>) {
        let split = |it: Plain| ((it.answer, it.writes.len()), (it.context, it.writes));
        let (callers, requests): (Vec<_>, Vec<_>) = group.into_iter().map(split).unzip();
        let mut timeline = Timeline::start(Instant::now());
        let results = self.store.write_all(shard.name(), requests).recorded(&mut timeline).await;
        let (mut results, (_, phases)) = (results.into_iter(), timeline.finish());
        for (answer, count) in callers {
            let _ = answer.send((results.by_ref().take(count).collect(), phases)); // it may have disconnected
        }
    }
}
