//! Authenticates callers and checks their grants. This is the only place that does.
//!
//! Decisions use this store's copy of the token table, so they need no quorum. A request that is forwarded to another
//! store was checked here.
//!
//! # Invariants
//!
//! - Every operation has a [`Need`], and is denied unless a grant meets it.
//! - A store with TLS serves nothing until it knows whether auth is on.
//! - A stream delivers nothing once its token is invalid, and ends within [`RECHECK_INTERVAL`].

use super::audit::AuditLog;
use super::operation::{Call, Need, Operation};
use super::{ApiError, Caller, RequestContext};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use futures::{Stream, StreamExt};
use rdb_proto::raft::TokenRow;
use rdb_region::meta::auth::{AuthState, Token};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_tls::Identity;
use rdb_types::{Grant, Keys, Level, NamespaceName, Reason, RegionId};
use std::sync::Arc;
use std::time::Duration;

pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An authenticated caller.
#[derive(Clone, Debug)]
pub(super) enum Principal {
    /// Auth is off, or the caller is in this process.
    Unrestricted,
    Token(Arc<Token>),
}

impl Principal {
    /// The caller of a Redis job, which another store has authenticated.
    pub(super) fn of(row: TokenRow) -> Principal {
        let grants = row.grants.iter().filter_map(|grant| grant.parse().ok()).collect();
        Principal::Token(Arc::new(Token { row, grants }))
    }

    /// The inverse of [`Principal::of`]. `None` if the caller is unrestricted.
    pub(super) fn to_wire(&self) -> Option<TokenRow> {
        let TokenRow { name, grants, .. } = &self.token()?.row;
        Some(TokenRow { name: name.clone(), grants: grants.clone(), ..TokenRow::default() })
    }

    pub(super) fn token(&self) -> Option<&Token> {
        match self {
            Principal::Unrestricted => None,
            Principal::Token(token) => Some(token),
        }
    }

    /// Whether the caller may make this call.
    pub(super) fn may(&self, call: &Call<'_>) -> bool {
        let Principal::Token(token) = self else {
            return true;
        };
        let name = call.name();
        token.grants.iter().any(|grant| match call.operation.need() {
            Need::Nothing | Need::AnyToken => true,
            Need::Store => false,
            Need::AnyGrant => {
                *grant == Grant::Monitor || grant.prefix_for(Level::Read, name).is_some()
            }
            Need::Keys(level) => call.namespace.is_some() && grant.allows(level, name, call.keys),
            Need::AdminOfAll => grant.allows(Level::Admin, "*", Keys::Prefix(&[])),
            Need::Monitor => matches!(grant, Grant::Monitor | Grant::Root),
            Need::Root => *grant == Grant::Root,
        })
    }

    /// The prefixes that the caller's token may read in a namespace.
    pub(super) fn readable_prefixes(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let grants = self.token().into_iter().flat_map(|token| &token.grants);
        grants.filter_map(move |grant| grant.prefix_for(Level::Read, name))
    }

    /// Whether listings show this namespace to the caller.
    pub(super) fn can_list(&self, namespace: &str) -> bool {
        self.may(&Operation::DescribeNamespace.on(namespace))
    }
}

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

    pub(super) fn has_tls(&self) -> bool {
        self.store.security().tls.get().is_some()
    }

    /// Authenticates the caller and checks the call. Denials are audited.
    pub(super) fn authorize(
        &self,
        context: &RequestContext,
        call: &Call<'_>,
    ) -> Result<Principal, Error> {
        let principal = match call.operation.need() {
            Need::Nothing => Ok(Principal::Unrestricted),
            Need::Store => self.authenticate_store(context, call),
            _ => self.authenticate(context, call.operation),
        };
        let principal = principal.map_err(|error| self.deny(context, None, call, error))?;
        self.check(context, &principal, call).map(|()| principal)
    }

    /// Checks a call of an authenticated caller.
    pub(super) fn check(
        &self,
        context: &RequestContext,
        principal: &Principal,
        call: &Call<'_>,
    ) -> Result<(), Error> {
        let Some(token) = principal.token().filter(|_| !principal.may(call)) else {
            return Ok(());
        };
        let name: String = call
            .name()
            .chars()
            .take(NamespaceName::MAX_BYTES)
            .flat_map(char::escape_default)
            .collect();
        let needed = match call.operation.need() {
            Need::Keys(level) if call.keys == Keys::Prefix(&[]) => {
                format!("the grant {}:{name}", level.as_str())
            }
            Need::Keys(level) => format!(
                "the grant {}:{name}, or one with a prefix that covers the keys",
                level.as_str()
            ),
            Need::AnyGrant => format!("a grant on namespace {name}, or monitor"),
            Need::AdminOfAll => "the grant admin:*".to_owned(),
            Need::Monitor => "the grant monitor".to_owned(),
            Need::Nothing | Need::AnyToken | Need::Store | Need::Root => {
                "the grant root".to_owned()
            }
        };
        let text = format!(
            "{} needs {needed}; token {} has {}",
            call.operation.name(),
            token.row.name,
            token.row.grants.join(" ")
        );
        Err(self.deny(context, Some(token), call, Error::permission_denied(text)))
    }

    /// Audits an error if it is a denial, and returns it.
    pub(super) fn deny(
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

    /// Whether auth is on, or is about to be.
    pub(super) fn is_required(&self) -> bool {
        self.namespaces.tables().auth.row.enabled
            || self.store.context().config.load().auth.root_token_file.is_some()
    }

    /// Identifies the caller.
    pub(super) fn authenticate(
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

    /// Fails unless the caller still has the grants of `opened_as`. A read calls it after any wait, before it returns data.
    pub(super) fn recheck(
        &self,
        context: &RequestContext,
        operation: Operation,
        opened_as: &Principal,
    ) -> Result<(), Error> {
        let current = self.authenticate(context, operation);
        let current = current
            .map_err(|error| self.deny(context, opened_as.token(), &operation.into(), error))?;
        if current.token().map(|token| &token.grants)
            == opened_as.token().map(|token| &token.grants)
        {
            return Ok(());
        }
        let text = "the caller's grants have changed; try again";
        Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied))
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
