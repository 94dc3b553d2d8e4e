//! Admits, audits, times and counts the calls of every service. Requests for keys pass through [`keys`].

mod keys;
mod timer;
mod usage;

use super::access::Access;
use super::handles::Handles;
use super::{ApiError, ApiResult, namespaces};
use crate::config::{Config, LiveConfig};
use crate::namespace::Namespaces;
use crate::store::local::LocalStore;
use crate::telemetry::metrics::{Metrics, Timed};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::BoxFuture;
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::client_buffers::ClientBuffers;
use rdb_request::context::{Caller, Credentials, MAX_TIMEOUT, RequestContext, require_tls};
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::Arc;
use tokio::time::Instant;

/// The checks that every call passes.
pub(crate) struct Gate {
    config: LiveConfig,
    store: LocalStore,
    namespaces: Namespaces,
    metrics: Arc<Metrics>,
    access: Arc<Access>,
    buffers: Arc<ClientBuffers>,
    rates: keys::Rates,
    slow_lines: timer::LogLines,
}

impl Gate {
    pub(super) fn new(handles: &Handles) -> Arc<Self> {
        Arc::new(Self {
            config: handles.config.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            metrics: handles.metrics.clone(),
            access: handles.access.clone(),
            buffers: handles.buffers.clone(),
            rates: keys::Rates::default(),
            slow_lines: timer::LogLines::default(),
        })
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

    /// Reads the header `Authorization`. The future is `None` unless a password must be verified, and yields the credentials
    /// to use instead.
    ///
    /// `Basic` is ignored unless it names a user or a token, because a proxy may pass on its own.
    pub(crate) fn credentials(
        &self,
        caller: Caller,
        origin: Option<Arc<rdb_tls::Origin>>,
        authorization: Option<&[u8]>,
    ) -> (Credentials, Option<BoxFuture<'static, Result<Credentials, Error>>>) {
        let credentials = Credentials::new(origin, authorization);
        let basic = authorization.and_then(parse_basic);
        if !self.access.needs_login(&credentials, basic.is_some()) {
            return (credentials, None);
        }
        let (access, namespaces) = (self.access.clone(), self.namespaces.clone());
        let mut context = RequestContext::new(caller, None).with_credentials(credentials.clone());
        let login = async move {
            access.await_users(&context).await;
            let basic = basic.filter(|(name, _)| namespaces.tables().auth.named(name).is_some());
            if let Some((_, password)) = &basic {
                context.credentials = context.credentials.with_secret(password);
            }
            match context.credentials.secret_hash {
                Some(_) => access.log_in(&context, basic.as_ref().map(|it| it.0.as_bytes())).await,
                None => Ok(context.credentials),
            }
        };
        (credentials, Some(Box::pin(login)))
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

    /// Checks a request that needs no token but is no probe, such as one for the console's files.
    pub(crate) fn check_host(&self, context: &RequestContext) -> Result<(), Error> {
        self.access.check_host(context)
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
    pub(super) fn admit(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
    ) -> Result<(Principal, Instant), Error> {
        self.admit_as(context, call, None)
    }

    /// Like [`Gate::admit`]. `known` is the caller, if it has been authenticated already.
    fn admit_as(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
        known: Option<&Principal>,
    ) -> Result<(Principal, Instant), Error> {
        tracing::trace!(caller = ?context.caller, operation = call.operation.name(), namespace = call.namespace, "request");
        let principal = match known {
            Some(caller) => self.access.check(context, caller, call).map(|()| caller.clone())?,
            None => self.access.authorize(context, call)?,
        };
        // Only a store may address a shard.
        if let Some(name) =
            call.namespace.filter(|it| it.contains(rdb_region::meta::shards::SEPARATOR))
        {
            namespaces::explicit_name(name)?;
        }
        Ok((principal, self.start(context, call.operation)?))
    }

    /// Checks that the store can serve the operation, and returns its deadline.
    fn start(&self, context: &RequestContext, operation: Operation) -> Result<Instant, Error> {
        if operation.needs_replica() && !context.is_forwarded {
            self.namespaces.check_serving()?;
        }
        let store = self.store.context();
        // A hung store may have missed the revocation of the caller's token.
        let is_unfit = || {
            store.disk_health.withdrawn().is_some()
                || (!operation.needs_replica() && store.disk_health.state().is_hung)
        };
        if !context.is_forwarded && operation.needs_disk() && is_unfit() {
            return Err(rdb_runtime::disk_health::rejection(store.me));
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
    pub(super) async fn run<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        call: impl Into<Call<'a>>,
        work: impl FnOnce(Instant) -> F,
    ) -> ApiResult<T> {
        Ok(self.run_as(context, call, work).await?.1)
    }

    /// Like [`Gate::run`], and also returns the caller.
    pub(super) async fn run_as<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        call: impl Into<Call<'a>>,
        work: impl FnOnce(Instant) -> F,
    ) -> ApiResult<(Principal, T)> {
        let work = |admitted: Admitted| work(admitted.policy.deadline);
        self.run_admitted(context, &Demand::of(call), work).await
    }

    /// Admits a request, runs it, and audits it if its call says so.
    async fn run_admitted<T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        demand: &Demand<'_>,
        work: impl FnOnce(Admitted) -> F,
    ) -> ApiResult<(Principal, T)> {
        let call = &demand.call;
        let failed = |error| ApiError::new(error, call.operation.is_idempotent());
        let admitted = self.admit_keys_now(context, demand).map_err(failed)?;
        let caller = admitted.caller.clone();
        let record =
            call.is_audited.then(|| self.access.audit.begin(context, caller.token(), call));
        let result = work(admitted).await;
        if let Some(record) = record {
            record.finish(result.as_ref().err());
        }
        Ok((caller, result.map_err(failed)?))
    }
}

/// The user and the password of HTTP's scheme `Basic`.
fn parse_basic(authorization: &[u8]) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = authorization.split_at_checked("Basic ".len())?;
    let encoded = scheme.eq_ignore_ascii_case(b"Basic ").then_some(encoded.trim_ascii())?;
    let both = BASE64_STANDARD.decode(encoded).ok()?;
    let (name, password) = both.split_at(both.iter().position(|it| *it == b':')?);
    let name = if name.is_empty() {
        rdb_region::meta::auth::DEFAULT_USER
    } else {
        str::from_utf8(name).ok()?
    };
    Some((name.to_owned(), password[1..].to_vec()))
}
