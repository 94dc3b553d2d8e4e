//! Authenticates callers and audits denials: the store's implementation of [`Authorize`].
//!
//! Decisions use this store's copy of the token table, so they need no quorum. A request that is forwarded to another
//! store was checked here.
//!
//! # Invariants
//!
//! - Every operation has a [`Need`], and is denied unless a grant meets it.
//! - A store with TLS serves nothing until it knows whether auth is on.
//! - A stream delivers nothing once its token is invalid, and ends within [`RECHECK_INTERVAL`].

use super::ApiError;
use super::audit::AuditLog;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use futures::{Stream, StreamExt};
use rdb_region::meta::auth::{AuthState, Token};
use rdb_request::access::{Authorize, Principal, RECHECK_INTERVAL};
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::{Call, Need, Operation};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_tls::Identity;
use rdb_types::{Reason, RegionId};
use std::sync::Arc;

pub(super) struct Access {
    namespaces: Namespaces,
    regions: Regions,
    store: LocalStore,
    pub(super) audit: AuditLog,
}

impl Access {
    pub(super) fn new(core: &StoreCore) -> Access {
        Access {
            namespaces: core.namespaces().clone(),
            regions: core.regions(),
            store: LocalStore::new(core),
            audit: AuditLog::new(&core.config().load(), core.has_data_dir()),
        }
    }

    /// Whether auth is on, or is about to be.
    pub(super) fn is_required(&self) -> bool {
        self.namespaces.tables().auth.row.enabled
            || self.store.context().config.load().auth.root_token_file.is_some()
    }

    fn authenticate_store(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
    ) -> Result<Principal, Error> {
        match context.credentials.identity() {
            Some(identity) if identity.is_store(call.store_id) => Ok(Principal::Unrestricted),
            _ if !self.has_tls() => Ok(Principal::Unrestricted),
            _ => Err(Error::permission_denied(format!(
                "joining as store {} needs that store's certificate",
                call.store_id
            ))),
        }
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
        if !self.has_tls() {
            return stream.left_stream();
        }
        let state = Some((stream, self.clone(), context.clone(), opened_as));
        let guarded = futures::stream::unfold(state, move |state| async move {
            let (mut stream, access, context, opened_as) = state?;
            loop {
                let item = match tokio::time::timeout(RECHECK_INTERVAL, stream.next()).await {
                    Ok(item) => Some(item?),
                    Err(_idle) => None,
                };
                if let Err(error) = access.recheck(&context, operation, &opened_as) {
                    return Some((Err(ApiError::idempotent(error).into()), None));
                }
                if let Some(item) = item {
                    return Some((item, Some((stream, access, context, opened_as))));
                }
            }
        });
        guarded.fuse().right_stream()
    }
}

impl Authorize for Access {
    fn has_tls(&self) -> bool {
        self.store.security().tls.get().is_some()
    }

    fn authenticate(
        &self,
        context: &RequestContext,
        operation: Operation,
    ) -> Result<Principal, Error> {
        if context.caller == Caller::Local {
            return Ok(context.principal.clone().unwrap_or(Principal::Unrestricted));
        }
        let (tables, config) = (self.namespaces.tables(), self.store.context().config.load());
        if !tables.auth.row.enabled {
            if self.has_tls() && (tables.cluster.is_none() || config.auth.root_token_file.is_some())
            {
                return Err(Error::joining().outcome(Outcome::NotApplied));
            }
            return Ok(Principal::Unrestricted);
        }
        let token = find_token(&tables.auth, context, self.store.context().clock.unix_ms())?;
        // Monitoring must work in an outage.
        if operation.need() != Need::Monitor && !config.auth.max_grant_age.is_zero() {
            let age = self.regions.get(RegionId::META).and_then(|meta| meta.staleness());
            if age.is_none_or(|age| age > config.auth.max_grant_age) {
                let text = "this store has not confirmed its tokens with a quorum within auth.max_grant_age; use another store";
                return Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied));
            }
        }
        Ok(Principal::Token(token))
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
fn find_token(
    auth: &AuthState,
    context: &RequestContext,
    now_ms: u64,
) -> Result<Arc<Token>, Error> {
    let token = match (&context.credentials.secret_hash, context.credentials.identity()) {
        (Some(hash), _) => {
            auth.with_hash(hash, now_ms).ok_or("the token is unknown or revoked, or was rotated")
        }
        (None, Some(Identity::Client(name))) => auth
            .named(name)
            .filter(|token| token.row.client_certificate)
            .ok_or("no token was sent, and no token allows login with this client certificate"),
        (None, _) => {
            let text = "this cluster requires a token: send `Authorization: Bearer SECRET`, or give flaredb --token-file";
            return Err(Error::unauthenticated(text).kind(Kind::NoCredentials));
        }
    };
    let token = token.map_err(Error::unauthenticated)?;
    match token.has_expired(now_ms) {
        true => Err(Error::unauthenticated(format!("token {} has expired", token.row.name))),
        false => Ok(token.clone()),
    }
}
