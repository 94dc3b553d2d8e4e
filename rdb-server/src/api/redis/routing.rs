//! Routes Redis jobs to leaders and replicas.

use super::RedisStore;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_redis_server::store::{Handler, Namespace, Pending, Routing};
use rdb_request::locate::{Locate, is_moved};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;

use std::time::Duration;
use tokio::time::Instant;

impl Routing for RedisStore {
    fn map(&self) -> &dyn Locate {
        &self.router
    }

    fn namespace(&self, shard: &ShardRef) -> Option<Namespace> {
        let tables = self.namespaces.tables();
        let row = shard.row(&tables)?;
        Some(Namespace {
            id: row.id,
            region: row.region_id,
            atomics: row.atomics(),
            sharding: row.shard.as_ref().map(|it| it.sharding()),
            quota: row.quota.unwrap_or_default(),
            keyspace_events: rdb_types::keyspace::Classes(row.keyspace_events),
        })
    }

    fn is_eventual(&self, shard: &ShardRef) -> bool {
        shard.row(&self.namespaces.tables()).is_some_and(|row| !self.router.is_strong(row))
    }

    fn is_within_staleness(&self, shard: &ShardRef) -> bool {
        let (tables, regions) = (self.namespaces.tables(), self.router.regions());
        shard.row(&tables).is_some_and(|row| regions.is_within_staleness(&tables, row))
    }

    fn leadership(
        &self,
        shard: &ShardRef,
        deadline: Instant,
        interval: Duration,
    ) -> Option<BoxFuture<'_, Error>> {
        let region = self.job_region(shard).ok().filter(|it| it.leads_quorum())?;
        Some(Box::pin(
            async move { region.until_replaced(self.store_id, deadline, interval).await },
        ))
    }

    fn commit_round_trip(&self, shard: &ShardRef) -> Option<Duration> {
        Some(self.job_region(shard).ok()?.commit_round_trip())
    }

    fn check_leader(&self, shard: &ShardRef) -> Result<(), Error> {
        self.job_region(shard)?.not_leader_error().map_or(Ok(()), Err)
    }

    fn ask_leader<'a>(
        &'a self,
        shard: &'a ShardRef,
        request: peer_request::Body,
        timeout: Duration,
        interval: Duration,
        here: &'a Handler<'a>,
    ) -> Pending<'a, peer_response::Body> {
        match self.job_region(shard) {
            Err(error) if is_moved(&error) => Box::pin(self.find_leader(shard, request, timeout)),
            region => Box::pin(async move {
                let transport = &self.regions.context().transport;
                region?.ask_leader(transport, request, timeout, interval, here).await
            }),
        }
    }

    fn forward<'a>(
        &'a self,
        shard: &'a ShardRef,
        request: Request,
        deadline: Instant,
    ) -> Pending<'a, Pending<'a, Bytes>> {
        Box::pin(
            self.router
                .find_and_forward(shard, request, deadline)
                .map_ok(|it| it.only_encoded().boxed()),
        )
    }
}

impl RedisStore {
    /// Like [`Routing::ask_leader`], on a store without a replica.
    async fn find_leader(
        &self,
        shard: &ShardRef,
        request: peer_request::Body,
        timeout: Duration,
    ) -> Result<peer_response::Body, Error> {
        let forward =
            |request| self.router.find_and_forward(shard, request, Instant::now() + timeout);
        match request {
            peer_request::Body::RunJobs(jobs) => forward(Request::StrongJobs(jobs))
                .await?
                .only()
                .await
                .map(peer_response::Body::RunJobs),
            peer_request::Body::SyncWaiters(sync) => forward(Request::SyncWaiters(sync))
                .await?
                .only()
                .await
                .map(peer_response::Body::Turns),
            _ => unreachable!("only jobs and waiters go to a leader"),
        }
    }
}
