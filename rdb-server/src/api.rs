//! Every client operation, implemented once and independent of any protocol.
//!
//! A front end decodes a request, builds a [`RequestContext`], calls one method of [`Api`] and
//! encodes the result. Validation, admission, deadlines and request metrics belong here. The
//! protobuf messages serve as plain data types; no tonic or axum type appears in this module.
//!
//! | Module | Operations |
//! |---|---|
//! | [`kv`] | get, put, delete, compare-and-swap, scan, watch, batch |
//! | [`namespaces`] | create, update, delete, describe, list, replication status |
//! | [`modes`] | show and switch consistency modes |
//! | [`conflicts`] | list, restore and dismiss writes that lost a conflict |
//! | [`backup`], [`restore`] | stream a backup, and load one |
//! | [`scrub`] | check a namespace on the disks of all stores |
//! | [`admin`] | cluster status, leadership transfer, reload, log level, clock |
//! | [`members`] | add, list, remove, promote and demote stores |
//! | [`health`] | readiness and metrics |
//!
//! Invariant: every operation passes through [`Api::admit`] before it reads or changes any data.

mod admin;
mod backup;
mod conflicts;
mod context;
mod error;
mod health;
mod kv;
mod members;
mod modes;
mod namespaces;
mod operation;
mod replication;
mod restore;
mod scrub;

pub(crate) use context::MAX_TIMEOUT;
pub use context::{Caller, RequestContext};
pub use error::{ApiError, ApiResult, ApiStream};
pub(crate) use health::Health;

use crate::config::LiveConfig;
use crate::namespace::Namespaces;
use crate::peer_manager::PeerManager;
use crate::router::Router;
use crate::store::StoreCore;
use crate::store::reload::Reloader;
use crate::stores::Stores;
use crate::telemetry::metrics::Metrics;
use operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use std::sync::Arc;
use tokio::time::Instant;

/// The operations of one store.
pub struct Api {
    store_id: StoreId,
    config: LiveConfig,
    router: Router,
    manager: Arc<PeerManager>,
    namespaces: Namespaces,
    stores: Stores,
    reloader: Arc<Reloader>,
    metrics: Arc<Metrics>,
    health: Health,
}

impl Api {
    /// Creates the API of a store. All front ends must share one instance, because it holds the
    /// limits on concurrent reads and scans.
    pub fn new(core: &StoreCore) -> Arc<Api> {
        Arc::new(Api {
            store_id: core.me(),
            config: core.config().clone(),
            router: core.router(),
            manager: core.manager().clone(),
            namespaces: core.namespaces().clone(),
            stores: Stores::new(core.me(), core.manager().clone(), core.transport().clone()),
            reloader: core.reloader().clone(),
            metrics: core.metrics().clone(),
            health: Health::new(core),
        })
    }

    /// The deadline of a request that starts now and has no timeout of its own.
    pub(crate) fn default_deadline(&self) -> Instant {
        Instant::now()
            + self
                .config
                .load()
                .consistency
                .request_timeout
                .min(MAX_TIMEOUT)
    }

    /// Decides whether an operation may start, and returns its deadline.
    ///
    /// `namespace` is the unvalidated name from the request, or `None` if the operation is not
    /// about a single namespace.
    fn admit(
        &self,
        context: &RequestContext,
        operation: Operation,
        namespace: Option<&str>,
    ) -> Result<Instant, Error> {
        tracing::trace!(caller = ?context.caller, operation = operation.name(), namespace, "request");
        if operation.needs_replica() {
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

    /// Admits an operation and runs `work` with its deadline.
    async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        operation: Operation,
        namespace: Option<&str>,
        work: impl FnOnce(Instant) -> F,
    ) -> ApiResult<T> {
        let failed = |error| ApiError::new(error, operation.is_idempotent());
        let deadline = self.admit(context, operation, namespace).map_err(failed)?;
        work(deadline).await.map_err(failed)
    }
}
