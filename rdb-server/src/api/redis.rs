//! Implements the Redis server's [`Store`] with the other services.

mod administration;
mod connections;
mod copies;
mod feeds;
mod routing;
mod watch;

use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::kv::KeyService;
use super::namespaces::NamespaceService;
use super::primary::PrimaryService;
use super::rdb::Saver;
use super::slow::SlowLogService;
use super::tokens::TokenService;
use crate::config::{EngineKind, LiveConfig};
use crate::namespace::Namespaces;
use crate::region::{Region, Regions};
use crate::router::Router;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use crate::telemetry::metrics::{Metrics, Timed};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt};
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::Timeline;
use rdb_diagnostics::usage;
use rdb_proto::kv::{ScanRequest, TxnResponse, TxnResult};
use rdb_proto::raft;
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{ChangeLibraries, ClientFilter, JobRecord, Library, SetQuota};
use rdb_proto::slowlog::SlowRequest;
use rdb_redis::glob::Glob;
use rdb_redis_server::Reservation;
use rdb_redis_server::store::{
    Admission, Control, Copies, Environment, Keys, Operations, Pending, Replica, Settings,
    Snapshot, Store, Watch, WrittenRanges,
};
use rdb_region::change::Removals;
use rdb_region::expiring::Expiring;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::{MAX_TIMEOUT, RequestContext};
use rdb_request::operation::{Call, Operation};
use rdb_request::order::{Role, Scope, Ticket};
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::RegionId;
use rdb_types::ShardSet;
use std::time::Duration;

use rdb_types::collection::Kind;
use rdb_types::{Record, StoreId};
use std::sync::Arc;
use tokio::time::Instant;
use watch::Followed;

/// This store, as its Redis server sees it.
pub(crate) struct RedisStore {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    keys: Arc<KeyService>,
    slow_log: Arc<SlowLogService>,
    primary: Arc<PrimaryService>,
    tokens: Arc<TokenService>,
    saver: Arc<Saver>,
    reloader: Arc<crate::reload::Reloader>,
    store_id: StoreId,
    config: LiveConfig,
    router: Router,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
    metrics: Arc<Metrics>,
    access: Arc<Access>,
}

impl RedisStore {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
        keys: &Arc<KeyService>,
        slow_log: &Arc<SlowLogService>,
        primary: &Arc<PrimaryService>,
        (tokens, saver): (&Arc<TokenService>, Arc<Saver>),
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            keys: keys.clone(),
            slow_log: slow_log.clone(),
            primary: primary.clone(),
            tokens: tokens.clone(),
            saver,
            reloader: handles.reloader.clone(),
            store_id: handles.store_id,
            config: handles.config.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            metrics: handles.metrics.clone(),
            access: handles.access.clone(),
        })
    }

    /// This store's replica of the region whose leader runs a namespace's jobs and queues its blocked clients. For a
    /// namespace that does not exist, that is the first data region.
    fn job_region(&self, shard: &ShardRef) -> Result<Region, Error> {
        let tables = self.namespaces.tables();
        if let Some(row) = shard.row(&tables) {
            return self.regions.serving(row);
        }
        shard.check_not_merged(&tables)?;
        self.regions
            .get(RegionId::FIRST_DATA)
            .ok_or_else(|| Error::joining().outcome(Outcome::NotApplied))
    }
}

impl Store for RedisStore {}

impl Control for RedisStore {}

impl Environment for RedisStore {
    fn settings(&self) -> Settings {
        let config = self.config.load();
        Settings {
            request_timeout: config.consistency.request_timeout.min(MAX_TIMEOUT),
            script_timeout: config.resp.script_timeout,
            slow_threshold: config.slowlog.threshold,
            max_key_bytes: config.limits.max_key.as_bytes(),
            max_value_bytes: config.limits.max_value.as_bytes(),
            max_request_bytes: config.limits.max_request.as_bytes(),
            max_inflight: self.regions.context().max_inflight,
            slow_requests: config.slowlog.max_len,
            latency_threshold: config.resp.latency_threshold,
            is_durable: config.store.engine == EngineKind::Rocksdb,
            is_sentinel_anonymous: config.resp.sentinel_anonymous,
            allows_plaintext: config.resp.plaintext,
            is_protected: config.protects_redis_ports(),
            allows_stale_reads: config.resp.stale_reads,
            idle_timeout: config.resp.timeout,
        }
    }

    fn databases(&self) -> Option<std::collections::BTreeMap<u32, String>> {
        self.access.startup().databases_refreshed.get()?;
        let me = self.regions.context().me;
        crate::namespace::databases(&self.config.load(), me, &self.namespaces.tables())
    }

    fn databases_revision(&self) -> Option<u64> {
        self.access.startup().databases_refreshed.get()?;
        let tables = self.namespaces.tables();
        Some(tables.cluster.as_ref()?.databases.as_ref().map_or(0, |it| it.revision))
    }

    fn cluster_ms(&self) -> i64 {
        i64::try_from(self.router.cluster_ms()).unwrap_or(i64::MAX)
    }

    fn clock_lead(&self) -> rdb_types::Shift {
        self.router.clock_lead()
    }

    fn new_request_id(&self) -> Bytes {
        self.keys.new_request_id()
    }

    fn is_leaving(&self) -> bool {
        self.namespaces.is_store_leaving()
    }
}

impl Admission for RedisStore {
    fn admit<'a>(
        &'a self,
        context: &'a RequestContext,
        demand: Demand<'a>,
    ) -> Pending<'a, Admitted> {
        Box::pin(self.gate.admit_keys(context, demand))
    }

    fn admit_now(&self, context: &RequestContext, demand: &Demand<'_>) -> Result<Admitted, Error> {
        self.gate.admit_keys_now(context, demand)
    }

    fn audit(&self, context: &RequestContext, call: &Call<'_>, error: Option<&Error>) {
        self.access.record_result(context, call, error);
    }

    fn count_job(&self, namespace: &str, started: Instant, has_written: Result<bool, &Error>) {
        let timed =
            |kind: Operation, since| Timed::since(&self.metrics, kind.name(), namespace, since);
        match has_written {
            Ok(false) => timed(Operation::Get, started).done(None),
            Ok(true) => {
                timed(Operation::Get, Instant::now()).done(None);
                timed(Operation::Txn, started).done(None);
                // It has been applied, so an exceeded rate affects only the next job.
                self.gate.charge(namespace, 1);
            }
            Err(error) => timed(Operation::Txn, started).done(Some(error)),
        }
    }

    fn count_usage(
        &self,
        context: &RequestContext,
        namespace: &str,
        kinds: &mut dyn Iterator<Item = usage::Kind>,
    ) {
        self.gate.count_usage_of(context, namespace, kinds);
    }

    fn log_slow(
        &self,
        context: &RequestContext,
        subject: &Subject,
        timeline: &Timeline,
        result: &str,
        client_name: &str,
    ) {
        self.gate.log_slow(context, subject, timeline, result, client_name);
    }
}

impl Keys for RedisStore {
    fn get_all<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        keys: &'a [Bytes],
    ) -> BoxFuture<'a, Vec<Result<Option<Record>, Error>>> {
        Box::pin(self.keys.get_all(context, namespace, keys))
    }

    fn write_all<'a>(
        &'a self,
        namespace: &'a str,
        requests: Vec<(RequestContext, Vec<Write>)>,
    ) -> BoxFuture<'a, Vec<Result<TxnResult, Error>>> {
        Box::pin(self.keys.write_all(namespace, requests))
    }

    fn list_keys<'a>(
        &'a self,
        context: &'a RequestContext,
        range: (ScanRequest, ShardSet),
        pattern: Option<&'a Glob>,
        reservation: &'a Reservation,
    ) -> Pending<'a, Vec<(Bytes, Kind)>> {
        Box::pin(self.keys.list_keys(context, range, pattern, |bytes| reservation.cover(bytes)))
    }

    fn count_keys<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> Pending<'a, u64> {
        Box::pin(self.keys.count_keys(context, namespace, shards))
    }

    fn clear_large<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> Pending<'a, ()> {
        Box::pin(self.keys.clear_large(context, namespace, shards))
    }

    fn mark<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        keys: &'a [Bytes],
    ) -> Pending<'a, Vec<Option<Mark>>> {
        Box::pin(self.keys.mark(context, namespace, keys))
    }
}

impl Replica for RedisStore {
    fn snapshot<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        needs_strong: bool,
    ) -> Pending<'a, Box<dyn Snapshot>> {
        Box::pin(self.keys.snapshot(context, shard, needs_strong).map_ok(|it| Box::new(it) as _))
    }

    fn leader_snapshot<'a>(
        &'a self,
        shard: &'a ShardRef,
        needs_barrier: bool,
        deadline: Instant,
    ) -> Pending<'a, Box<dyn Snapshot>> {
        Box::pin(
            self.keys
                .leader_snapshot(shard, needs_barrier, deadline)
                .map_ok(|it| Box::new(it) as _),
        )
    }

    fn write_in_epochs<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        writes: Vec<(Write, u64)>,
    ) -> BoxFuture<'a, Vec<Result<TxnResponse, Error>>> {
        Box::pin(self.keys.write_in_epochs(context, shard, writes))
    }

    fn commit_jobs<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        write: Write,
        jobs: Vec<JobRecord>,
        epoch_and_id: (u64, Bytes),
    ) -> Pending<'a, TxnResponse> {
        Box::pin(self.keys.commit_jobs(context, shard, write, jobs, epoch_and_id))
    }

    fn advance_time<'a>(
        &'a self,
        shard: &'a ShardRef,
        key: &'a Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.keys.advance_time(shard, key, deadline))
    }

    fn take_ticket(&self, shard: &ShardRef, role: Role, scope: Scope) -> Ticket {
        let tables = self.namespaces.tables();
        let replica =
            shard.row(&tables).and_then(|row| Some((self.regions.of_namespace(row)?, row.id)));
        replica.map(|(region, id)| region.order().enter(id, role, scope)).unwrap_or_default()
    }

    fn watch(&self, shard: &ShardRef) -> Box<dyn Watch> {
        Box::new(Followed::new(self.namespaces.clone(), self.regions.clone(), shard))
    }
}

impl Operations for RedisStore {
    fn zone(&self) -> String {
        self.regions.zone()
    }

    fn removals(&self) -> &Removals {
        &self.regions.context().removals
    }

    fn visible_size<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> BoxFuture<'a, Option<[u64; 2]>> {
        Box::pin(self.keys.visible_size(context, namespace, shards))
    }

    fn expiring_keys<'a>(
        &'a self,
        namespace: &'a str,
        shards: ShardSet,
    ) -> BoxFuture<'a, Expiring> {
        Box::pin(
            async move { self.keys.expiring_keys(namespace, shards).await.unwrap_or_default() },
        )
    }

    fn check_namespace<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
    ) -> Pending<'a, ()> {
        Box::pin(self.keys.check_namespace(context, namespace))
    }

    fn check_quota(&self, change: SetQuota) -> Result<(), Error> {
        self.namespaces.tables().check_quota(&change.into())
    }

    fn set_quota<'a>(&'a self, context: &'a RequestContext, change: SetQuota) -> Pending<'a, ()> {
        Box::pin(
            self.catalog.set_quota(context, change).map_ok(drop).map_err(|failed| failed.error),
        )
    }

    fn libraries(&self, namespace: &str) -> Arc<[Library]> {
        self.namespaces.tables().libraries_of(namespace)
    }

    fn change_libraries<'a>(
        &'a self,
        context: &'a RequestContext,
        change: ChangeLibraries,
    ) -> Pending<'a, ()> {
        Box::pin(
            self.catalog
                .change_libraries(context, change)
                .map_ok(drop)
                .map_err(|failed| failed.error),
        )
    }

    fn move_primary<'a>(&'a self, context: &'a RequestContext) -> Pending<'a, bool> {
        Box::pin(self.primary.fail_over(context))
    }

    fn list_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(self.list_clients(context, filters))
    }

    fn kill_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Pending<'a, u64> {
        Box::pin(self.kill_clients(context, filters))
    }

    fn slow_log<'a>(
        &'a self,
        context: &'a RequestContext,
        reset: bool,
    ) -> Pending<'a, Vec<SlowRequest>> {
        Box::pin(async move {
            let store = self.store_id.get().into();
            let logs = match reset {
                true => self.slow_log.reset_slow_log(context, store).await,
                false => self.slow_log.list_slow_requests(context, store).await,
            };
            let logs = logs.map_err(|failed| failed.error)?.stores;
            Ok(logs.into_iter().flat_map(|log| log.requests).collect())
        })
    }

    fn other_stores(&self) -> Vec<rdb_types::StoreId> {
        let mut others = self.store.context().cluster.others();
        others.retain(|store| !self.regions.is_silent(*store));
        others
    }

    fn share_caches(
        &self,
        store: rdb_types::StoreId,
        request: raft::ShareCaches,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<raft::CacheEntries>> {
        let reply = self.stores.send(
            store,
            rdb_raft::transport::Lane::Forward,
            raft::peer_request::Body::ShareCaches(request),
            timeout,
        );
        Box::pin(reply.map(|reply| match reply {
            Ok(raft::peer_response::Body::CacheEntries(entries)) => Some(entries),
            _ => None,
        }))
    }

    fn count_copies<'a>(
        &'a self,
        context: &'a RequestContext,
        written: &'a WrittenRanges,
    ) -> Pending<'a, BoxStream<'a, (Copies, usize)>> {
        Box::pin(self.count_copies(context, written).map_ok(StreamExt::boxed))
    }
}
