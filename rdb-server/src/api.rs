//! Every client operation, implemented once and independent of any protocol.
//!
//! A front end decodes a request, builds a [`RequestContext`], calls one method of [`Api`] and
//! encodes the result. Authorization ([`access`]), the [`audit`] log, validation, admission, deadlines and request
//! metrics belong here. The
//! protobuf messages serve as plain data types; no tonic or axum type appears in this module.
//!
//! | Module | Operations |
//! |---|---|
//! | [`kv`] | get, put, delete, compare-and-swap, scan, watch, batch, transactions; read, export and load collections |
//! | [`pubsub`] | publish and subscribe |
//! | [`connections`], [`copies`] | list and close Redis connections, list databases; count the stores that hold a write |
//! | [`redis`] | Redis commands, transactions and scripts; blocking |
//! | [`forwarded`] | the requests of stores that have no replica of a namespace |
//! | [`namespaces`] | create, update, delete, describe, list, replication status |
//! | [`modes`] | show and switch consistency modes |
//! | [`conflicts`] | list, restore and dismiss writes that lost a conflict |
//! | [`backup`], [`restore`] | stream a backup, and load one |
//! | [`scrub`] | check a namespace on the disks of its stores |
//! | [`slow`] | record, list and reset slow requests |
//! | [`admin`] | cluster status, leadership transfer, reload, log level, clock |
//! | [`events`] | list the cluster's events |
//! | [`members`] | add, list, remove, promote and demote stores |
//! | [`placement`] | enable and pause placement, set a number of replicas, list and move regions |
//! | [`tokens`] | enable auth; create, list, rotate and revoke tokens |
//! | [`health`] | readiness and metrics |
//!
//! Invariant: every operation passes through [`Api::admit`] before it reads or changes any data.

mod access;
mod admin;
mod audit;
mod backup;
mod bounds;
mod conflicts;
mod error;
mod events;
mod forwarded;
mod health;
mod kv;
mod members;
mod modes;
mod namespaces;
mod placement;
mod rate;
mod replication;
mod restore;
mod scrub;
mod sharding;
mod slow;
mod tokens;
mod walk;

pub use conflicts::element_of;
pub(crate) use crate::api::redis::copies::{Copies};
pub use error::{ApiError, ApiResult, ApiStream};
pub(crate) use health::Health;
pub(crate) use kv::{FolderRequest, Snapshot};
pub(crate) use rdb_redis_server::channels::{Channels, Subscriber};
pub use rdb_request::context::{Caller, RequestContext};

use crate::config::{Config, LiveConfig};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::reload::Reloader;
use crate::router::Router;
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use crate::telemetry::metrics::{Metrics, Timed};
use access::Access;
use rdb_diagnostics::subject::Subject;
use rdb_proto::raft::peer_request::Body;
use rdb_request::access::{Authorize, Principal};
use rdb_request::client_buffers::{ClientBuffers, budget_for};
use rdb_request::context::{Credentials, MAX_TIMEOUT, require_tls};
use rdb_request::operation::{Call, Operation};
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::time::Instant;

/// The operations of one store.
pub struct Api {
    store_id: StoreId,
    config: LiveConfig,
    router: Router,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
    reloader: Arc<Reloader>,
    metrics: Arc<Metrics>,
    health: Health,
    access: Arc<Access>,
    quotas: kv::Quotas,
    combiner: kv::Combiner,
    jobs: redis::Jobs,
    cursors: forwarded::Cursors,
    backups: backup::Sessions,
    paused_restores: conflicts::PausedRestores,
    slow_lines: slow::LogLines,
    buffers: Arc<ClientBuffers>,
    /// The counter in the request ids that this store makes. It starts at a random number.
    next_request: AtomicU64,
}

impl Api {
    /// Creates the API of a store. All front ends must share one instance, because it holds the
    /// limits on concurrent reads and scans, and on the memory of clients.
    pub fn new(core: &StoreCore) -> Arc<Api> {
        let access = Arc::new(Access::new(core));
        if access.has_tls() {
            core.tasks().spawn(access.clone().confirm_tokens());
        }
        let api = Arc::new(Api {
            access,
            quotas: kv::Quotas::default(),
            combiner: kv::Combiner::default(),
            jobs: redis::Jobs::default(),
            cursors: forwarded::Cursors::default(),
            backups: backup::Sessions::default(),
            paused_restores: conflicts::PausedRestores::default(),
            slow_lines: slow::LogLines::default(),
            buffers: ClientBuffers::new(budget_for(rdb_runtime::host::memory_limit_bytes())),
            next_request: AtomicU64::new(rand::random()),
            store_id: core.me(),
            config: core.config().clone(),
            router: core.router(),
            regions: core.regions(),
            store: LocalStore::new(core),
            namespaces: core.namespaces().clone(),
            stores: Stores::new(core.me(), core.manager().clone(), core.transport().clone()),
            reloader: core.reloader().clone(),
            metrics: core.metrics().clone(),
            health: Health::new(core),
        });
        let weak = Arc::downgrade(&api);
        core.manager().serve_jobs(Box::new(move |from, request, timeout| {
            let api = weak.upgrade()?;
            Some(match request {
                Body::HoldWrites(_) | Body::Backup(_) | Body::Restore(_) => {
                    api.handle_backup_peer(from, request, timeout)
                }
                request => api.handle_peer(from, request, timeout),
            })
        }));
        if let Some(path) =
            api.config().auth.root_token_file.clone().filter(|_| api.access.has_tls())
        {
            core.tasks().spawn(api.clone().apply_root_token_file(path));
        }
        api
    }

    /// The deadline of a request that starts now and has no timeout of its own.
    pub(crate) fn default_deadline(&self) -> Instant {
        Instant::now() + self.config.load().consistency.request_timeout.min(MAX_TIMEOUT)
    }

    /// The configuration in force.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.load_full()
    }

    /// The memory budget that all front ends share.
    pub(crate) fn buffers(&self) -> &Arc<ClientBuffers> {
        &self.buffers
    }

    /// Rejects a caller without a valid token. Front ends call this before they parse a request, and
    /// the operation checks the caller again, with its grants.
    ///
    /// `describe` is called after an error. It returns the request's gRPC method, or the equivalent
    /// one if there is any, and a text for the audit log.
    pub(crate) fn authenticate<'a>(
        &self,
        context: &RequestContext,
        describe: impl FnOnce() -> (&'a str, String),
    ) -> Result<(), Error> {
        use Operation::{Batch, CompareAndSwap, Delete, Get, Put, Scan, Txn, Watch};
        // Auth needs TLS.
        if !self.access.has_tls() {
            return Ok(());
        }
        // Monitoring has the weakest conditions: it works with tokens that no quorum has confirmed.
        let Err(error) = self.access.authenticate(context, Operation::Metrics) else {
            return Ok(());
        };
        let (method, detail) = describe();
        let counted = [Get, Put, Delete, CompareAndSwap, Scan, Watch, Txn, Batch];
        let operation = counted.into_iter().find(|it| it.name() == method);
        if let Some(operation) = operation {
            Timed::start(&self.metrics, operation.name(), "").done(Some(&error));
        }
        let call = Call::from(operation.unwrap_or(Operation::Connect)).detail(detail);
        Err(self.access.deny(context, None, &call, error))
    }

    /// See [`require_tls`].
    pub(crate) fn check_encrypted(&self, origin: Option<&rdb_tls::Origin>) -> Result<(), Error> {
        require_tls(self.access.has_tls(), origin)
    }

    /// Audits a request that the HTTP front end rejects before routing it, and returns its error.
    pub(crate) fn deny_http(&self, context: &RequestContext, detail: String, why: &str) -> Error {
        let call = Call::from(Operation::HttpRequest).detail(detail);
        self.access.deny(context, None, &call, Error::permission_denied(why))
    }

    /// Decides whether a call may start, and returns its caller and deadline.
    fn admit(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
    ) -> Result<(Principal, Instant), Error> {
        tracing::trace!(caller = ?context.caller, operation = call.operation.name(), namespace = call.namespace, "request");
        let principal = self.access.authorize(context, call)?;
        // Only a store may address a shard.
        if let Some(name) =
            call.namespace.filter(|it| it.contains(rdb_region::meta::shards::SEPARATOR))
        {
            namespaces::explicit_name(name)?;
        }
        Ok((principal, self.start(context, call.operation)?))
    }

    /// The part of [`Api::admit`] that follows authorization.
    fn start(&self, context: &RequestContext, operation: Operation) -> Result<Instant, Error> {
        if operation.needs_replica() && !context.is_forwarded {
            self.namespaces.check_serving()?;
        }
        let Some(deadline) = context.deadline else {
            return Ok(self.default_deadline());
        };
        // Other operations may still succeed from local state, without waiting.
        if operation.accesses_keys() && deadline <= Instant::now() {
            let text = "the deadline had passed when the request arrived; use a longer timeout";
            return Err(Error::new(Reason::DeadlineExceeded, text).outcome(Outcome::NotApplied));
        }
        Ok(deadline)
    }

    /// Admits a call and runs `work` with its deadline.
    async fn run<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        call: impl Into<Call<'a>>,
        work: impl FnOnce(Instant) -> F,
    ) -> ApiResult<T> {
        Ok(self.run_as(context, call, work).await?.1)
    }

    /// Like [`Api::run`], and also returns the caller.
    async fn run_as<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        call: impl Into<Call<'a>>,
        work: impl FnOnce(Instant) -> F,
    ) -> ApiResult<(Principal, T)> {
        let call = call.into();
        let failed = |error| ApiError::new(error, call.operation.is_idempotent());
        let (principal, deadline) = self.admit(context, &call).map_err(failed)?;
        let record =
            call.is_audited.then(|| self.access.audit.begin(context, principal.token(), &call));
        let result = work(deadline).await;
        if let Some(record) = record {
            record.finish(result.as_ref().err());
        }
        Ok((principal, result.map_err(failed)?))
    }
}
