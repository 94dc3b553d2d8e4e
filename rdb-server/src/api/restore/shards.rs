//! Runs one step of a restore in the shards of a namespace. They may split meanwhile: a child inherits the restore's phase.

use super::RestoreService;
use bytes::Bytes;
use rdb_proto::backup::restore_request::Step;
use rdb_proto::backup::{Conflicts, Records, RestoreRequest};
use rdb_proto::raft::{NamespaceRow, RestoreReply};
use rdb_runtime::error::Error;
use rdb_types::element::user_key;
use tokio::time::Instant;

/// The shards that one step loads at a time.
const CONCURRENT_SHARDS: usize = 8;

impl RestoreService {
    pub(super) async fn restore_shards(
        &self,
        root: &NamespaceRow,
        request: Option<RestoreRequest>,
        deadline: Instant,
    ) -> Result<RestoreReply, Error> {
        let mut request = request;
        let step = request.as_mut().and_then(|request| request.step.take());
        let with =
            |step: Option<Step>| request.clone().map(|request| RestoreRequest { step, ..request });
        let replies = match step {
            Some(Step::Records(Records { records })) => {
                let items = records.into_iter().map(|it| (it.key.clone(), it)).collect();
                self.load_shards(
                    root,
                    items,
                    |records| with(Some(Step::Records(Records { records }))),
                    deadline,
                )
                .await?
            }
            Some(Step::Conflicts(Conflicts { conflicts })) => {
                let items = conflicts.into_iter().map(|it| (user_key(&it.key), it)).collect();
                self.load_shards(
                    root,
                    items,
                    |conflicts| with(Some(Step::Conflicts(Conflicts { conflicts }))),
                    deadline,
                )
                .await?
            }
            step => {
                let request = &with(step);
                let run = |shard| async move {
                    self.restore_shard(&shard, request.clone(), deadline).await
                };
                self.router
                    .at_each_shard(root, deadline, run)
                    .await?
                    .into_iter()
                    .map(|(reply, _)| reply)
                    .collect()
            }
        };
        Ok(replies.into_iter().reduce(add).unwrap_or_default())
    }

    async fn load_shards<I: Clone>(
        &self,
        root: &NamespaceRow,
        items: Vec<(Bytes, I)>,
        request_of: impl Fn(Vec<I>) -> Option<RestoreRequest>,
        deadline: Instant,
    ) -> Result<Vec<RestoreReply>, Error> {
        let load = |shard, items: Vec<I>| {
            let (count, request) = (items.len(), request_of(items));
            async move {
                // The first item carries the reply.
                let mut result = self.restore_shard(&shard, request, deadline).await.map(Some);
                Vec::from_iter(
                    (0..count)
                        .map(|_| result.as_mut().map(Option::take).map_err(|error| error.clone())),
                )
            }
        };
        let results = self.router.divide(root, items, (CONCURRENT_SHARDS, deadline), load).await;
        results.into_iter().filter_map(Result::transpose).collect()
    }
}

fn add(mut sum: RestoreReply, reply: RestoreReply) -> RestoreReply {
    if let Some((sum, more)) = sum.response.as_mut().zip(reply.response) {
        sum.expired += more.expired;
        sum.leftover_keys += more.leftover_keys;
    }
    if let Some((sum, more)) = sum.target.as_mut().zip(reply.target) {
        sum.keys += more.keys;
        if more.restoring && !sum.restoring {
            (sum.restoring, sum.source) = (true, more.source);
        }
    }
    sum
}
