//! Authenticates callers and audits denials: the store's implementation of [`Authorize`].
//!
//! Decisions use this store's copy of the token table, so they need no quorum. A request that is forwarded to another
//! store was checked here.
//!
//! # Invariants
//!
//! - Every operation has a [`Need`], and is denied unless a grant meets it.
//! - A store with TLS serves nothing until it knows whether auth is on, and no store before it has applied the users of its
//!   configuration.
//! - With auth on and without TLS, no caller is taken for a store.
//! - While callers need no secret, those on other hosts get only the probes, unless the configuration lifts that.
//! - A stream delivers nothing once its token is invalid, and ends within [`RECHECK_INTERVAL`].

mod login;
mod reach;

use super::ApiError;
use super::audit::AuditLog;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::startup::{Startup, Step};
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use rdb_raft::transport::tcp::check_plaintext_store;
use rdb_region::meta::auth::{AuthState, DEFAULT_USER, Token};
use rdb_request::access::{Authorize, Principal, RECHECK_INTERVAL};
use rdb_request::context::{Caller, Credentials, RequestContext};
use rdb_request::operation::{Call, Need, Operation};
use rdb_request::passwords::Verifier;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_tls::{Identity, Origin};
use rdb_types::{Reason, RegionId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::{Instant, timeout_at};

pub(super) struct Access {
    namespaces: Namespaces,
    regions: Regions,
    store: LocalStore,
    pub(super) audit: AuditLog,
    pub(super) verifier: Verifier,
    reaches: reach::Cache,
    /// Whether another host has been served on a Redis port only because protected mode was off. It can be turned on again.
    has_unprotected_clients: AtomicBool,
}

impl Access {
    pub(super) fn new(core: &StoreCore) -> Access {
        Access {
            namespaces: core.namespaces().clone(),
            regions: core.regions(),
            store: LocalStore::new(core),
            audit: AuditLog::new(&core.config().load(), core.has_data_dir()),
            verifier: Verifier::default(),
            reaches: reach::Cache::default(),
            has_unprotected_clients: AtomicBool::new(false),
        }
    }

    /// What the store must do before it serves.
    pub(super) fn startup(&self) -> &Startup {
        &self.store.security().startup
    }

    fn now_ms(&self) -> u64 {
        self.store.context().clock.unix_ms()
    }

    fn deadline_of(&self, context: &RequestContext) -> Instant {
        let timeout = || self.store.context().config.load().consistency.request_timeout;
        context.deadline.unwrap_or_else(|| Instant::now() + timeout())
    }

    /// Stops or resumes taking callers for stores. It has no effect with TLS, where certificates decide.
    pub(super) fn shut_out_stores(&self, is_shut: bool) {
        let config = self.store.context().config.load();
        let is_shut = is_shut || config.is_unwanted_port(config.store.addr);
        self.store.context().cluster.shut_out_stores(is_shut && !self.has_tls());
    }

    /// Whether auth is on, or is about to be.
    pub(super) fn is_required(&self) -> bool {
        self.namespaces.tables().auth.row.enabled
            || self.startup().awaits(Step::Users)
            || self.store.context().config.load().auth.root_token_file.is_some()
    }

    /// Checks the host of a request that needs no token. For the others, that is part of authenticating them.
    pub(super) fn check_host(&self, context: &RequestContext) -> Result<(), Error> {
        self.check_host_by(&self.namespaces.tables().auth, context)
    }

    /// Rejects a caller on another host while no secret is needed: auth is off, or `default` has no password.
    fn check_host_by(&self, auth: &AuthState, context: &RequestContext) -> Result<(), Error> {
        let is_trusted = |origin: &Origin| {
            origin.is_loopback() || matches!(origin.identity(), Some(Identity::Store(_)))
        };
        if context.credentials.origin.as_deref().is_none_or(is_trusted) || !auth.is_open() {
            return Ok(());
        }
        let config = self.store.context().config.load();
        if config.auth.insecure {
            return Ok(());
        }
        if context.caller == Caller::Resp && !config.resp.protected_mode {
            if !self.has_unprotected_clients.load(Relaxed) {
                self.has_unprotected_clients.store(true, Relaxed);
            }
            return Ok(());
        }
        Err(Error::permission_denied(
            "this store needs no password or token, so it serves only its own host, on a loopback address: start it with --requirepass, or with TLS and --root-token-file, or open it to everyone with --insecure",
        ))
    }

    fn authenticate_store(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
    ) -> Result<Principal, Error> {
        match context.credentials.identity() {
            Some(identity) if identity.is_store(call.store_id) => Ok(Principal::Unrestricted),
            _ if !self.has_tls() => {
                let store = self.store.context();
                store.cluster.check_open()?;
                let origin = context.credentials.origin.as_deref();
                check_plaintext_store(origin, store.config.load().auth.insecure)?;
                Ok(Principal::Unrestricted)
            }
            _ => Err(Error::permission_denied(format!(
                "joining as store {} needs that store's certificate",
                call.store_id
            ))),
        }
    }

    /// Audits an allowed call that has turned out to need it.
    pub(super) fn record(&self, context: &RequestContext, call: &Call<'_>) {
        self.record_result(context, call, None);
    }

    pub(super) fn record_result(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
        error: Option<&Error>,
    ) {
        let caller = self.authenticate(context, Operation::Metrics).ok();
        self.audit.begin(context, caller.as_ref().and_then(Principal::token), call).finish(error);
    }

    /// Keeps the tokens confirmed on an idle store, for `auth.max_grant_age`.
    pub(super) async fn confirm_tokens(self: Arc<Self>) {
        loop {
            let max_age = self.store.context().config.load().auth.max_grant_age;
            if let Some(meta) = self.regions.get(RegionId::META).filter(|_| !max_age.is_zero()) {
                meta.staleness();
            }
            tokio::time::sleep(RECHECK_INTERVAL / 2).await;
        }
    }

    /// Ends a stream with an error once the caller is no longer `opened_as`.
    pub(super) fn guard<
        T: Send,
        E: From<ApiError> + Send,
        S: Stream<Item = Result<T, E>> + Send + Unpin,
    >(
        self: &Arc<Self>,
        context: &RequestContext,
        (operation, opened_as): (Operation, Principal),
        stream: S,
    ) -> impl Stream<Item = Result<T, E>> + Send + use<T, E, S> {
        let state = Some((stream, self.clone(), context.clone(), opened_as));
        let guarded = futures::stream::unfold(state, move |state| async move {
            let (mut stream, access, context, opened_as) = state?;
            loop {
                // A password can be set at any time, so every item is checked.
                let item = match access.may_deny() {
                    true => tokio::time::timeout(RECHECK_INTERVAL, stream.next()).await.ok(),
                    false => Some(stream.next().await),
                };
                let item = match item {
                    Some(item) => Some(item?),
                    None => None,
                };
                if let Err(error) = access.recheck(&context, operation, &opened_as) {
                    return Some((Err(ApiError::idempotent(error).into()), None));
                }
                if let Some(item) = item {
                    return Some((item, Some((stream, access, context, opened_as))));
                }
            }
        });
        guarded.fuse()
    }
}

impl Authorize for Access {
    fn has_tls(&self) -> bool {
        self.store.security().tls.get().is_some()
    }

    fn may_deny(&self) -> bool {
        self.has_tls()
            || self.startup().pending().is_some()
            || self.store.context().cluster.is_shut()
            || self.namespaces.tables().auth.has_users()
            || (self.has_unprotected_clients.load(Relaxed)
                && self.store.context().config.load().resp.protected_mode)
    }

    fn await_users<'a>(&'a self, context: &'a RequestContext) -> BoxFuture<'a, ()> {
        Box::pin(async {
            // After the deadline, the caller is told that the store is not ready.
            let _ = timeout_at(self.deadline_of(context), self.startup().short_steps_done()).await;
        })
    }

    fn log_in<'a>(
        &'a self,
        context: &'a RequestContext,
        user: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<Credentials, Error>> {
        Box::pin(self.verify(context, user))
    }

    fn authenticate(
        &self,
        context: &RequestContext,
        operation: Operation,
    ) -> Result<Principal, Error> {
        if context.caller == Caller::Local {
            return Ok(context.principal.clone().unwrap_or(Principal::Unrestricted));
        }
        // The progress of a load can be monitored, and a client can log in meanwhile.
        let needs_data = operation.needs_replica()
            || !matches!(operation.need(), Need::Monitor | Need::AnyToken | Need::Root);
        if let Some(step) = self.startup().pending().filter(|it| needs_data || *it == Step::Users) {
            return Err(step.error());
        }
        let (tables, config) = (self.namespaces.tables(), self.store.context().config.load());
        if !tables.auth.row.enabled && context.caller != Caller::Resp {
            let is_grpc = context.caller == Caller::Grpc;
            if config.is_unwanted_port(if is_grpc {
                config.store.addr
            } else {
                config.store.http_addr
            }) {
                let text = "this store serves only its Unix socket: set a password, or open this port with --addr or --http-addr";
                return Err(Error::unauthenticated(text));
            }
        }
        let is_unchecked = !tables.auth.row.enabled && context.credentials.user.is_none();
        if is_unchecked
            && self.has_tls()
            && (tables.cluster.is_none() || config.auth.root_token_file.is_some())
        {
            return Err(Error::joining().outcome(Outcome::NotApplied));
        }
        self.check_host_by(&tables.auth, context)?;
        if is_unchecked {
            return Ok(Principal::Unrestricted);
        }
        let token = match find_token(&tables.auth, context, self.now_ms()) {
            // `default` has no row once it has turned auth off.
            Err(_) if !tables.auth.row.enabled && context.credentials.is_default_user() => {
                return Ok(Principal::Unrestricted);
            }
            token => token?,
        };
        // Monitoring must work in an outage.
        if operation.need() != Need::Monitor && !config.auth.max_grant_age.is_zero() {
            let age = self.regions.get(RegionId::META).and_then(|meta| meta.staleness());
            if age.is_none_or(|age| age > config.auth.max_grant_age) {
                let text = "this store has not confirmed its tokens with a quorum within auth.max_grant_age; use another store";
                return Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied));
            }
        }
        Ok(Principal::Token(match context.caller {
            Caller::Resp => token.on_redis.as_ref().unwrap_or(token).clone(),
            _ => self.beyond_redis(token),
        }))
    }

    fn authorize(&self, context: &RequestContext, call: &Call<'_>) -> Result<Principal, Error> {
        let principal = match call.operation.need() {
            Need::Nothing => Ok(Principal::Unrestricted),
            Need::Store => self.authenticate_store(context, call),
            _ => self.authenticate(context, call.operation),
        };
        let principal = principal.map_err(|error| self.deny(context, None, call, error))?;
        self.check(context, &principal, call).map(|()| principal)
    }

    fn deny(
        &self,
        context: &RequestContext,
        token: Option<&Token>,
        call: &Call<'_>,
        error: Error,
    ) -> Error {
        if error.is_denial() && !context.is_forwarded {
            self.audit.deny(context, token, call, &error);
        }
        error
    }
}

/// A bearer token takes precedence over a client certificate.
fn find_token<'a>(
    auth: &'a AuthState,
    context: &RequestContext,
    now_ms: u64,
) -> Result<&'a Arc<Token>, Error> {
    let Credentials { secret_hash, user, .. } = &context.credentials;
    let token = match (secret_hash, context.credentials.identity()) {
        _ if user.is_some() => user
            .as_ref()
            .and_then(|user| auth.named(&user.name).filter(|it| it.row.created_at_ms == user.created_at_ms))
            .ok_or("the user has been deleted"),
        (Some(hash), _) => {
            auth.with_hash(hash, now_ms).ok_or("the token is unknown or revoked, or was rotated")
        }
        (None, Some(Identity::Client(name))) => auth
            .named(name)
            .filter(|token| token.row.client_certificate)
            .ok_or("no token was sent, and no token allows login with this client certificate"),
        (None, _) => Ok(auth.anonymous().ok_or_else(|| {
            let text = match auth.row.is_by_default_user {
                true => "this store requires a password: send `Authorization: Bearer PASSWORD`, or give flaredb --password-file",
                false => "this cluster requires a token: send `Authorization: Bearer SECRET`, or give flaredb --token-file",
            };
            Error::unauthenticated(text).kind(Kind::NoCredentials)
        })?),
    };
    let token = token.map_err(Error::unauthenticated)?;
    // As in Redis, a Redis connection that has logged in with a password stays logged in.
    let is_unproven = secret_hash.is_none()
        && token.row.name == DEFAULT_USER
        && auth.row.enabled
        && !auth.row.is_by_default_user;
    let is_lasting = user.is_some() && context.caller == Caller::Resp && !is_unproven;
    match token.has_expired(now_ms) {
        true => Err(Error::unauthenticated(format!("token {} has expired", token.row.name))),
        false if is_lasting => Ok(token),
        false if token.is_off() => {
            Err(Error::unauthenticated(format!("user {} is disabled", token.row.name)))
        }
        false if user.is_some() && !login::accepts(auth, token, *secret_hash, now_ms) => Err(
            Error::unauthenticated(format!("the password of user {} has changed", token.row.name)),
        ),
        false => Ok(token),
    }
}
