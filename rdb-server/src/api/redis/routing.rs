//! Routes Redis jobs to leaders and replicas.

use super::RedisStore;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use rdb_proto::WIRE_MINOR_COLLECTIONS;
use rdb_proto::raft::forward::{LocalJob, Request};
use rdb_proto::raft::{
    self, CacheEntries, JobResult, RunJobs, RunJobsReply, ShareCaches, peer_request, peer_response,
};
use rdb_redis_server::store::{Handler, Namespace, Pending, Routing, Support};
use rdb_request::locate::{Locate, is_moved};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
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
            atomics: row.atomics(),
            is_sharded: row.shard.is_some(),
            quota: row.quota.unwrap_or_default(),
            keyspace_events: rdb_types::keyspace::Classes(row.keyspace_events),
        })
    }

    fn is_eventual(&self, shard: &ShardRef) -> bool {
        shard.row(&self.namespaces.tables()).is_some_and(|row| !self.router.is_strong(row))
    }

    fn shards<'a>(&'a self, namespace: &'a str, deadline: Instant) -> Pending<'a, Vec<ShardRef>> {
        Box::pin(async move {
            let root = self.namespaces.find(namespace, deadline).await?;
            Ok(self.router.shards_in(&root, &KeyRange::all()).iter().map(ShardRef::of).collect())
        })
    }

    fn support(&self) -> Support {
        let tables = self.namespaces.tables();
        match &tables.cluster {
            None => Support::LocalJobs,
            Some(_) if tables.require_wire_minor(WIRE_MINOR_COLLECTIONS, "forward").is_err() => {
                Support::LocalJobs
            }
            Some(cluster) if cluster.regions.len() > 2 => Support::Waiters,
            Some(_) => Support::Batches,
        }
    }

    fn has_message_ids(&self) -> bool {
        self.namespaces
            .tables()
            .require_wire_minor(rdb_proto::WIRE_MINOR_DISCOVERY, "order messages")
            .is_ok()
    }

    fn other_stores(&self) -> Vec<rdb_types::StoreId> {
        let mut others = self.store.context().cluster.others();
        others.retain(|store| !self.regions.is_silent(*store));
        others
    }

    fn share_caches(
        &self,
        store: rdb_types::StoreId,
        request: ShareCaches,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<CacheEntries>> {
        let reply = self.stores.send(
            store,
            rdb_raft::transport::Lane::Forward,
            peer_request::Body::ShareCaches(request),
            timeout,
        );
        Box::pin(reply.map(|reply| match reply {
            Ok(peer_response::Body::CacheEntries(entries)) => Some(entries),
            _ => None,
        }))
    }

    fn is_leader(&self, shard: &ShardRef) -> bool {
        self.job_region(shard).is_ok_and(|it| it.leads_quorum())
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

    fn forward_eventual(
        &self,
        shard: &ShardRef,
        job: &(dyn Fn() -> raft::Job + Sync),
        timeout: Duration,
    ) -> Option<Pending<'_, RunJobsReply>> {
        let row =
            shard.row(&self.namespaces.tables()).filter(|row| !self.router.is_local(row))?.clone();
        let jobs = RunJobs { namespace: shard.to_wire(), jobs: vec![job()] };
        let (request, deadline) = (Request::EventualJobs(jobs), Instant::now() + timeout);
        Some(Box::pin(
            async move { self.router.forward(&row, request, deadline).await?.only().await },
        ))
    }

    fn until_deposed<'a>(
        &'a self,
        shard: &'a ShardRef,
        deadline: Instant,
        interval: Duration,
    ) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            match self.job_region(shard) {
                Ok(region) => region.until_replaced(self.store_id, deadline, interval).await,
                Err(_) => rdb_request::retry::no_answer(),
            }
        })
    }

    fn forward_job<'a>(
        &'a self,
        shard: &'a ShardRef,
        job: LocalJob,
        deadline: Instant,
    ) -> Pending<'a, Pending<'a, JobResult>> {
        let answer = self.router.find_and_forward(shard, Request::LocalJob(job), deadline);
        Box::pin(answer.map_ok(|answer| answer.only().boxed()))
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
