//! Runs one step of a restore in the shards of a namespace. They may split meanwhile: a child inherits the restore's phase.

use super::{RestoreService, progress};
use bytes::Bytes;
use rdb_proto::backup::restore_request::Step;
use rdb_proto::backup::{Conflicts, Records, RestoreRequest, RestoreResponse, Target};
use rdb_proto::raft::{NamespaceRow, RestoreReply};
use rdb_region::meta::shards;
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::KeyRange;
use rdb_types::Reason;
use rdb_types::collection::Kind;
use rdb_types::element::user_key;
use std::ops::Bound;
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
        let (tables, only_lost) =
            (self.namespaces.tables(), request.as_ref().is_some_and(|it| it.only_lost));
        let is_wanted = |key: &Bytes| {
            !only_lost
                || tables
                    .last_shard(root.id, Bound::Included(root.sharding().position(key)), |_| true)
                    .is_some_and(shards::is_lost)
        };
        let mut left_out = 0;
        let with =
            |step: Option<Step>| request.clone().map(|request| RestoreRequest { step, ..request });
        let replies = match step {
            Some(Step::Records(Records { mut records })) => {
                left_out = records
                    .extract_if(.., |it| !is_wanted(&it.key))
                    .filter(|it| it.stored_kind() != Kind::Row as u32)
                    .count();
                let items = records.into_iter().map(|it| (it.key.clone(), it)).collect();
                self.load_shards(
                    root,
                    items,
                    |records| with(Some(Step::Records(Records { records }))),
                    deadline,
                )
                .await?
            }
            Some(Step::Conflicts(Conflicts { mut conflicts })) => {
                left_out = conflicts.extract_if(.., |it| !is_wanted(&user_key(&it.key))).count();
                let items = conflicts.into_iter().map(|it| (user_key(&it.key), it)).collect();
                self.load_shards(
                    root,
                    items,
                    |conflicts| with(Some(Step::Conflicts(Conflicts { conflicts }))),
                    deadline,
                )
                .await?
            }
            Some(step @ Step::Begin(_)) => {
                self.step_checked(root, with(Some(step)), deadline).await?
            }
            Some(step @ Step::Finish(_)) => {
                let request = with(Some(step));
                match self.step_shards(root, request.clone(), &[], deadline).await {
                    // An abort may have left that shard out.
                    Err(error) if error.reason == Reason::AlreadyExists => {
                        self.step_checked(root, request, deadline).await?
                    }
                    finished => finished?.0,
                }
            }
            None => self.step_shards(root, None, &[], deadline).await?.0,
        };
        let responses = || replies.iter().filter_map(|reply| reply.response);
        let response = RestoreResponse {
            left_out: left_out as u64,
            leftover_keys: responses().map(|it| it.leftover_keys).sum(),
            expired: responses().map(|it| it.expired).sum(),
        };
        let parts = Vec::from_iter(replies.iter().filter_map(|reply| reply.target));
        Ok(RestoreReply { response: Some(response), target: Some(progress::combine(&parts)) })
    }

    /// The state of the shards that a recovery has emptied, if only they can be restored.
    pub(super) async fn inspect_lost(
        &self,
        root: &NamespaceRow,
        deadline: Instant,
    ) -> Result<Option<Target>, Error> {
        let (replies, rows) = self.step_shards(root, None, &[], deadline).await?;
        let parts = |is_lost| {
            let selected =
                replies.iter().zip(&rows).filter(|(_, row)| shards::is_lost(row) == is_lost);
            progress::combine(&Vec::from_iter(selected.filter_map(|(reply, _)| reply.target)))
        };
        let (lost, others) = (parts(true), parts(false));
        let is_one_restore =
            lost.restoring && lost.restore_id != 0 && lost.restore_id == others.restore_id;
        // The mark outlasts the restore, so these shards are empty for another reason.
        let is_flushed = lost.source != 0 && !lost.restoring && lost.keys == 0;
        Ok((others.keys > 0 && !others.restoring && !is_one_restore && !is_flushed).then_some(lost))
    }

    /// Inspects all shards, and then sends a first or last step to those that must take it.
    async fn step_checked(
        &self,
        root: &NamespaceRow,
        request: Option<RestoreRequest>,
        deadline: Instant,
    ) -> Result<Vec<RestoreReply>, Error> {
        let (replies, rows) = self.step_shards(root, None, &[], deadline).await?;
        let Some(RestoreRequest { restore_id, step: Some(step), only_lost, .. }) = &request else {
            return Ok(replies);
        };
        let wanted =
            replies.iter().zip(&rows).filter(|(_, row)| !only_lost || shards::is_lost(row));
        let (parts, ranges): (Vec<_>, Vec<_>) =
            wanted.map(|(it, row)| (it.target.unwrap_or_default(), shards::span(row))).unzip();
        let left_out = progress::left_out(*restore_id, step, &parts)?.into_iter().zip(ranges);
        let left_out = Vec::from_iter(left_out.filter_map(|(is, keys)| is.then_some(keys)));
        Ok(self.step_shards(root, request, &left_out, deadline).await?.0)
    }

    /// Sends a request to each shard, but only inspects those in `left_out`. Also returns their rows.
    async fn step_shards(
        &self,
        root: &NamespaceRow,
        request: Option<RestoreRequest>,
        left_out: &[KeyRange],
        deadline: Instant,
    ) -> Result<(Vec<RestoreReply>, Vec<NamespaceRow>), Error> {
        let run = |shard: NamespaceRow| {
            let is_left_out = left_out.iter().any(|keys| keys.contains(&shards::position(&shard)));
            let request = request
                .clone()
                .filter(|it| !is_left_out && (!it.only_lost || shards::is_lost(&shard)));
            async move { self.restore_shard(&shard, request, deadline).await }
        };
        let replies = self.router.at_each_shard(root, deadline, run).await;
        let replies = replies.map_err(|error| match request {
            Some(_) => partly_applied(error),
            None => error,
        })?;
        Ok(replies.into_iter().unzip())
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
        results.into_iter().filter_map(|it| it.map_err(partly_applied).transpose()).collect()
    }
}

/// Other shards may have taken the step that one has failed.
fn partly_applied(error: Error) -> Error {
    error.outcome(Outcome::Unknown)
}
