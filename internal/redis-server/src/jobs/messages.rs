//! Sends the messages of a strong namespace's jobs from its leader, in commit order.
//!
//! One store's messages arrive in order, so it is enough that the commits with messages take turns. A job's record keeps
//! its messages. If the leader's reply is lost, the client's store sends them again under the same ids.
//!
//! Invariant: a job is answered only once the healthy stores have its messages, so the client's next ones follow them.

use crate::Redis;
use parking_lot::Mutex;
use rdb_proto::raft::JobResult;
use rdb_proto::raft::job_result::Published;
use rdb_redis::changes::Message;
use rdb_request::shard::ShardRef;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

/// A lock for each shard that is committing messages.
#[derive(Default)]
pub(super) struct CommitOrder(Mutex<BTreeMap<ShardRef, Arc<tokio::sync::Mutex<()>>>>);

impl CommitOrder {
    /// Waits for the shard's other commits, if the leader sends messages of these results.
    pub(super) async fn turn(
        &self,
        shard: &ShardRef,
        results: &[JobResult],
    ) -> Option<OwnedMutexGuard<()>> {
        let lock = results.iter().any(|it| it.first_message_id != 0).then(|| {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(shard.clone()).or_default().clone()
        });
        Some(lock?.lock_owned().await)
    }
}

/// The id of a job's first message. It is the same in every attempt, and never 0.
pub(super) fn first_id(job_id: &[u8]) -> u64 {
    (xxhash_rust::xxh3::xxh3_64(job_id) >> 1) + 1
}

pub(super) fn from_wire(published: Vec<Published>) -> Vec<Message> {
    published
        .into_iter()
        .map(|Published { is_shard, channel, payload, also_in }| Message {
            is_shard,
            channel,
            payload,
            also_in,
        })
        .collect()
}

impl Redis {
    /// Sends the messages of validated results, and removes them.
    pub(super) fn send_in_order(&self, shard: &ShardRef, results: &mut [JobResult]) {
        for result in results.iter_mut().filter(|it| it.first_message_id != 0) {
            let messages = from_wire(std::mem::take(&mut result.published));
            self.hub.publish_committed(shard.name(), &messages, result.first_message_id);
            result.sent_messages = messages.len() as u64;
        }
    }
}
