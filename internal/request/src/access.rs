//! Callers, and the checks of their grants.

use crate::context::{Credentials, RequestContext};
use crate::operation::{Call, Need, Operation};
use futures::future::BoxFuture;
use rdb_proto::raft::{RedisUser, TokenRow};
use rdb_region::meta::auth::Token;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Grant, Keys, Level, NamespaceName, Reason};
use std::sync::Arc;
use std::time::Duration;

/// How often the token of an idle stream or a blocked client is checked.
pub const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An authenticated caller.
#[derive(Clone, Debug)]
pub enum Principal {
    /// Auth is off, or the caller is in this process.
    Unrestricted,
    /// The caller has this token's grants.
    Token(Arc<Token>),
}

impl Principal {
    /// The caller of a Redis job, which another store has authenticated.
    pub fn of(row: TokenRow) -> Principal {
        Principal::Token(Arc::new(Token::of(row)))
    }

    /// The inverse of [`Principal::of`]. `None` if the caller is unrestricted.
    pub fn to_wire(&self) -> Option<TokenRow> {
        let token = self.token()?;
        let user = token.rules().map(|it| RedisUser { rules: it.into(), ..RedisUser::default() });
        let (name, grants) = (token.row.name.clone(), token.row.grants.clone());
        Some(TokenRow { name, grants, user, ..TokenRow::default() })
    }

    /// Returns `None` if the caller is unrestricted.
    pub fn token(&self) -> Option<&Token> {
        match self {
            Principal::Unrestricted => None,
            Principal::Token(token) => Some(token),
        }
    }

    /// The name and the ACL rules of a caller that has any.
    pub fn rules(&self) -> Option<(&str, &str)> {
        self.token().and_then(|token| Some((&*token.row.name, token.rules()?)))
    }

    /// Whether the caller may make this call.
    pub fn may(&self, call: &Call<'_>) -> bool {
        let Principal::Token(token) = self else {
            return true;
        };
        let name = call.name();
        token.grants.iter().any(|grant| match call.operation.need() {
            Need::Nothing | Need::AnyToken => true,
            Need::Store => false,
            Need::AnyGrant => grant.prefix_for(Level::Read, name).is_some(),
            Need::AnyGrantOrMonitor => {
                *grant == Grant::Monitor || grant.prefix_for(Level::Read, name).is_some()
            }
            Need::Keys(level) => call.namespace.is_some() && grant.allows(level, name, call.keys),
            Need::AdminOfAll => grant.allows(Level::Admin, "*", Keys::Prefix(&[])),
            Need::Monitor => matches!(grant, Grant::Monitor | Grant::Root),
            Need::Root => *grant == Grant::Root,
        })
    }

    /// The prefixes that the caller's token may read in a namespace.
    pub fn readable_prefixes(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let grants = self.token().into_iter().flat_map(|token| &token.grants);
        grants.filter_map(move |grant| grant.prefix_for(Level::Read, name))
    }

    /// Whether the caller has a grant on no namespace.
    pub fn only_monitors(&self) -> bool {
        self.token().is_some_and(|token| token.grants.iter().all(|it| *it == Grant::Monitor))
    }

    /// Whether listings show this namespace to the caller.
    pub fn can_list(&self, namespace: &str) -> bool {
        self.may(&Operation::DescribeNamespace.on(namespace))
    }
}

/// Identifies callers and checks their calls.
pub trait Authorize: Send + Sync {
    /// Whether the store has TLS.
    fn has_tls(&self) -> bool;

    /// Whether a caller could be denied anything at present. If not, nothing needs to be polled.
    fn may_deny(&self) -> bool;

    /// Resolves once the store has applied the users of its configuration, or at the request's deadline.
    fn await_users<'a>(&'a self, context: &'a RequestContext) -> BoxFuture<'a, ()>;

    /// Checks the context's secret as the password of a user, or of `default`, and returns the credentials for later calls.
    /// The secret of a token needs no name. With auth off, gRPC and HTTP ignore a secret that names no user.
    fn log_in<'a>(
        &'a self,
        context: &'a RequestContext,
        user: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<Credentials, Error>>;

    /// Identifies the caller.
    fn authenticate(
        &self,
        context: &RequestContext,
        operation: Operation,
    ) -> Result<Principal, Error>;

    /// Authenticates the caller and checks the call. Denials are audited.
    fn authorize(&self, context: &RequestContext, call: &Call<'_>) -> Result<Principal, Error>;

    /// Audits an error if it is a denial, and returns it.
    fn deny(
        &self,
        context: &RequestContext,
        token: Option<&Token>,
        call: &Call<'_>,
        error: Error,
    ) -> Error;

    /// Checks a call of an authenticated caller.
    fn check(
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
            Need::AnyGrant => format!("a grant on namespace {name}"),
            Need::AnyGrantOrMonitor => format!("a grant on namespace {name}, or monitor"),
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

    /// Fails unless the caller still has the grants of `opened_as`. A read calls it after any wait, before it returns data.
    fn recheck(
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

    /// Checks that the caller has a valid token, if one is needed.
    fn connect(&self, context: &RequestContext) -> Result<(), Error> {
        self.authorize(context, &Operation::Connect.into()).map(drop)
    }

    /// Like [`Authorize::connect`], but a denial is not audited.
    fn is_authenticated(&self, context: &RequestContext) -> bool {
        // As for monitoring, the token need not be confirmed by a quorum.
        self.authenticate(context, Operation::Metrics).is_ok()
    }

    /// The name of the caller's token, if it has a valid one.
    fn token_name(&self, context: &RequestContext) -> Option<String> {
        let caller = self.authenticate(context, Operation::Metrics).ok()?;
        Some(caller.token()?.row.name.clone())
    }

    /// Whether the caller has the grant `monitor`, or needs none.
    fn may_monitor(&self, context: &RequestContext) -> bool {
        let caller = self.authenticate(context, Operation::Metrics);
        caller.is_ok_and(|caller| caller.may(&Operation::Metrics.into()))
    }
}
