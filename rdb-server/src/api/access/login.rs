//! Turns a password into credentials that later calls can check without a slow hash.

use super::Access;
use rdb_region::meta::auth::{AuthState, DEFAULT_USER, Token};
use rdb_request::access::Authorize;
use rdb_request::context::{Caller, Credentials, Login, RequestContext};
use rdb_request::operation::Operation;
use rdb_request::passwords::{self, Hash};
use rdb_runtime::error::{Error, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FIRST_REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// `secret_hash` is the stored hash that matched, if any had to.
fn as_user(context: &RequestContext, token: &Token, secret_hash: Option<Hash>) -> Credentials {
    let login = Login { name: token.row.name.clone(), created_at_ms: token.row.created_at_ms };
    let origin = context.credentials.origin.clone();
    Credentials { origin, secret_hash, user: Some(Arc::new(login)) }
}

/// Whether a user would still accept a login that matched this stored hash.
pub(super) fn accepts(auth: &AuthState, token: &Token, hash: Option<Hash>, now_ms: u64) -> bool {
    let user = token.row.user.as_ref();
    let stored = user.iter().flat_map(|it| &it.passwords);
    auth.takes_any_password(&token.row)
        || stored.filter_map(|it| passwords::parse_stored(it)).any(|it| Some(it.1) == hash)
        || hash
            .and_then(|it| auth.with_hash(&it, now_ms))
            .is_some_and(|it| it.row.name == token.row.name)
}

impl Access {
    /// Whether [`Authorize::log_in`] could change these credentials. If not, a call can be checked at once.
    pub(in crate::api) fn needs_login(&self, credentials: &Credentials, is_named: bool) -> bool {
        let auth = &self.namespaces.tables().auth;
        let is_unknown = |hash: Hash| auth.with_hash(&hash, self.now_ms()).is_none();
        let has_passwords = auth.has_users() || auth.salts().next().is_some();
        self.startup().awaits(crate::startup::Step::Users)
            || (has_passwords && (is_named || credentials.secret_hash.is_some_and(is_unknown)))
    }

    /// A Redis login outlasts its password, so a store that has just started must not accept one that was replaced meanwhile.
    /// Nor may it serve a database that has been mapped elsewhere. Without a quorum it goes on with what it knows.
    pub(in crate::api) async fn refresh_after_start(&self) {
        let deadline = Instant::now() + FIRST_REFRESH_TIMEOUT;
        while self.namespaces.refresh(deadline).await.is_err() && Instant::now() < deadline {
            sleep(FIRST_REFRESH_TIMEOUT / 50).await;
        }
    }

    /// See [`Authorize::log_in`].
    pub(super) async fn verify(
        &self,
        context: &RequestContext,
        name: Option<&[u8]>,
    ) -> Result<Credentials, Error> {
        self.await_users(context).await;
        if self.namespaces.tables().auth.has_users() {
            self.startup().users_refreshed.get_or_init(|| self.refresh_after_start()).await;
        }
        let auth = self.namespaces.tables().auth.clone();
        if let Some(credentials) = self.find(&auth, context, name).await? {
            return Ok(credentials);
        }
        let is_named = name.is_some_and(|it| it != DEFAULT_USER.as_bytes());
        let is_wrong = match context.caller {
            // As in Redis, only `AUTH default PASSWORD` takes any password while auth is off.
            Caller::Resp => is_named || name.is_none() || auth.row.enabled,
            _ => auth.has_users() && (is_named || auth.row.enabled),
        };
        if is_wrong && !auth.row.enabled && self.is_unsure_of_tokens() {
            return Err(Error::joining().outcome(Outcome::NotApplied));
        }
        if is_wrong {
            let error = Error::unauthenticated(match name {
                Some(_) if auth.has_users() => {
                    "the user is unknown or disabled, or its password is wrong"
                }
                _ if auth.has_users() => {
                    "the password is wrong, or the token is unknown or revoked, or was rotated"
                }
                _ => "the token is unknown or revoked, or was rotated",
            });
            return Err(self.deny(context, None, &Operation::Connect.into(), error));
        }
        Ok(context.credentials.clone())
    }

    /// Whether a valid secret may be missing from this store's tables, because it is starting.
    fn is_unsure_of_tokens(&self) -> bool {
        self.namespaces.tables().cluster.is_none() || self.is_required()
    }

    /// The credentials of the token or user that has the context's secret.
    async fn find(
        &self,
        auth: &AuthState,
        context: &RequestContext,
        name: Option<&[u8]>,
    ) -> Result<Option<Credentials>, Error> {
        let Some(secret) = context.credentials.secret_hash else { return Ok(None) };
        let of_token = |hash: &Hash| {
            let token = auth.with_hash(hash, self.now_ms()).filter(|it| !it.is_off())?;
            // While auth is off, only rules are enforced.
            Some(match token.row.user.is_some() && !auth.row.enabled {
                true => as_user(context, token, Some(*hash)),
                false => Credentials { secret_hash: Some(*hash), ..context.credentials.clone() },
            })
        };
        if let Some(credentials) = of_token(&secret) {
            return Ok(Some(credentials));
        }
        let token = str::from_utf8(name.unwrap_or(DEFAULT_USER.as_bytes())).ok();
        let token = token.and_then(|name| auth.named(name)).filter(|it| !it.is_off());
        let user = token.and_then(|it| it.row.user.as_ref());
        if name.is_some() && token.is_some_and(|it| auth.takes_any_password(&it.row)) {
            return Ok(token.map(|token| as_user(context, token, None)));
        }
        let stored = user.iter().flat_map(|it| &it.passwords);
        let stored = Vec::from_iter(stored.filter_map(|it| passwords::parse_stored(it)));
        let is_checked = auth.row.enabled || auth.has_users() || context.caller == Caller::Resp;
        let of_secrets = auth.salts().filter(|_| is_checked);
        let mut salts = Vec::from_iter(stored.iter().map(|it| it.0).chain(of_secrets));
        salts.dedup();
        let accept = |salt: &str, hash: &Hash| match stored.contains(&(salt, *hash)) {
            true => token.map(|token| as_user(context, token, Some(*hash))),
            false => of_token(hash),
        };
        let from = context.credentials.origin.as_ref().map(|it| it.address.ip());
        self.verifier.verify((from, self.deadline_of(context)), &salts, secret, accept).await
    }
}
