//! Passes the requests of other stores to the services. The peer manager answers those that need none.

use super::backup::BackupService;
use super::diagnostics::DiagnosticsService;
use super::forwarded::ForwardedService;
use super::loading::LoadingService;
use crate::region::Regions;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use rdb_proto::raft::HoldWritesReply;
use rdb_proto::raft::peer_request::Body as Request;
use rdb_proto::raft::peer_response::Body as Response;
use rdb_redis_server::Redis;
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Dispatcher {
    pub(super) regions: Regions,
    pub(super) keys: Arc<super::kv::KeyService>,
    pub(super) redis: Arc<Redis>,
    pub(super) primary: Arc<super::primary::PrimaryService>,
    pub(super) backup: Arc<BackupService>,
    pub(super) loading: Arc<LoadingService>,
    pub(super) forwarded: Arc<ForwardedService>,
    pub(super) diagnostics: Arc<DiagnosticsService>,
    pub(super) scrub: Arc<super::scrub::ScrubService>,
}

impl Dispatcher {
    pub(super) fn handle(
        self: Arc<Self>,
        from: StoreId,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Response, Error>> {
        let deadline = Instant::now() + timeout;
        match request {
            Request::RunJobs(_) | Request::SyncWaiters(_) => self.redis.lead(from, request),
            Request::ShareCaches(share) => {
                futures::future::ok(Response::CacheEntries(self.redis.serve_caches(share))).boxed()
            }
            Request::CacheReads(reads) => {
                futures::future::ok(Response::CacheReads(self.keys.record_reads(&reads))).boxed()
            }
            Request::SyncSettings(open) => Box::pin(async move {
                let opened =
                    self.redis.sync_settings(deadline).map_ok(|()| Response::SyncSettings(open));
                self.regions.context().tasks.enter(opened.boxed()).await
            }),
            Request::ProbeFitness(_) => {
                futures::future::ok(Response::Fitness(self.primary.serve_probe())).boxed()
            }
            Request::HoldWrites(hold) => {
                let reply = Response::HoldWrites(HoldWritesReply {});
                self.regions.serve_hold(from, &hold).map(|()| Ok(reply)).boxed()
            }
            Request::Scrub(poll) => {
                futures::future::ready(self.scrub.serve_poll(&poll).map(Response::Scrub)).boxed()
            }
            Request::Backup(step) => self.backup.serve_backup(from, step, deadline),
            Request::Load(step) => Box::pin(async move {
                let reply = self.loading.serve_step(step, deadline).map_ok(Response::Load);
                self.regions.context().tasks.enter(reply.boxed()).await
            }),
            Request::StoreReport(request) => Box::pin(async move {
                Ok(Response::StoreReport(self.diagnostics.serve_report(request).await))
            }),
            request => Box::pin(async move {
                let reply = self.forwarded.serve_forwarded(from, request, timeout);
                self.regions.context().tasks.enter(reply.boxed()).await
            }),
        }
    }
}
