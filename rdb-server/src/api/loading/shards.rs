//! Takes a step of a load to a replica of each shard. They may split meanwhile: a child inherits its parent's state.

use super::LoadingService;
use crate::region::Search;
use crate::router::give_up;
use bytes::Bytes;
use rdb_proto::backup::{self, Conflicts, Records, load_request};
use rdb_proto::raft::load_step::Step;
use rdb_proto::raft::{LoadReply, LoadStep, NamespaceRow, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_region::meta::shards;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::element::user_key;
use rdb_types::{NamespaceId, RegionId};
use tokio::time::Instant;

/// The shards that one step loads at a time.
const CONCURRENT_SHARDS: usize = 8;

/// The keys of a shard.
pub(super) fn gap_of(row: &NamespaceRow) -> backup::Gap {
    let span = shards::span(row);
    crate::api::backup::gap(row, span.start, span.end.unwrap_or_default())
}

impl LoadingService {
    /// Also returns the shards' rows.
    pub(super) async fn at_each_shard(
        &self,
        root: &NamespaceRow,
        id: u64,
        step: Option<Step>,
        deadline: Instant,
    ) -> Result<Vec<(LoadReply, NamespaceRow)>, Error> {
        let step = &step;
        let run = |shard| async move { self.at_shard(&shard, id, step.clone(), deadline).await };
        let replies = Box::pin(self.router.at_each_shard(root, deadline, run)).await;
        replies.map_err(|error| if step.is_some() { partly_applied(error) } else { give_up(error) })
    }

    /// Returns the number of keys that have expired.
    pub(super) async fn load_shards(
        &self,
        root: &NamespaceRow,
        id: u64,
        data: load_request::Step,
        deadline: Instant,
    ) -> Result<u64, Error> {
        match data {
            load_request::Step::Records(Records { records }) => {
                let step = |records| Step::Records(Records { records });
                self.divide((root, id), records, |it| it.key.clone(), step, deadline).await
            }
            load_request::Step::Conflicts(Conflicts { conflicts }) => {
                let step = |conflicts| Step::Conflicts(Conflicts { conflicts });
                self.divide((root, id), conflicts, |it| user_key(&it.key), step, deadline).await
            }
            _ => unreachable!("the other steps have no data"),
        }
    }

    async fn divide<I: Clone>(
        &self,
        (root, id): (&NamespaceRow, u64),
        items: Vec<I>,
        key_of: fn(&I) -> Bytes,
        step_of: fn(Vec<I>) -> Step,
        deadline: Instant,
    ) -> Result<u64, Error> {
        if root.shard.is_none() {
            let reply = self.at_shard(root, id, Some(step_of(items)), deadline).await;
            return reply.map(|it| it.expired).map_err(give_up);
        }
        let load = |shard, items: Vec<I>| async move {
            let count = items.len();
            let reply = self.at_shard(&shard, id, Some(step_of(items)), deadline).await;
            // The first item carries the reply.
            let mut expired = reply.map(|it| it.expired);
            Vec::from_iter(
                (0..count).map(|_| expired.as_mut().map(std::mem::take).map_err(|it| it.clone())),
            )
        };
        let items = items.into_iter().map(|it| (key_of(&it), it)).collect();
        let results =
            Box::pin(self.router.divide(root, items, (CONCURRENT_SHARDS, deadline), load)).await;
        results.into_iter().sum::<Result<u64, Error>>().map_err(partly_applied)
    }

    async fn at_shard(
        &self,
        row: &NamespaceRow,
        load_id: u64,
        step: Option<Step>,
        deadline: Instant,
    ) -> Result<LoadReply, Error> {
        let shard_end = row.shard.as_ref().map(|shard| shard.end.clone());
        let step =
            peer_request::Body::Load(LoadStep { namespace_id: row.id, load_id, shard_end, step });
        let mut search = Search::new(&self.regions, true, deadline);
        loop {
            let tables = self.namespaces.tables();
            tables.check_not_merged(&row.name, NamespaceId(row.id))?;
            let row = tables.row(NamespaceId(row.id)).unwrap_or(row);
            let next = search.next(self.regions.region_of(row), None).await;
            let Some(store) = next.map_err(|error| search.earlier.conclude(error))? else {
                continue;
            };
            let timeout = deadline.saturating_duration_since(Instant::now());
            match self.regions.call(store, Lane::Forward, RegionId(0), step.clone(), timeout).await
            {
                Ok(peer_response::Body::Load(reply)) => return Ok(reply),
                Ok(_) => return Err(Error::joining()),
                Err(failure) => search.failed(store, failure)?,
            }
        }
    }
}

/// Other shards may have taken the step that one has failed.
fn partly_applied(error: Error) -> Error {
    give_up(error).outcome(Outcome::Unknown)
}
