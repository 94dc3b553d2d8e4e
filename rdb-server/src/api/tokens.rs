//! Enables auth, and manages tokens.
//!
//! Invariant: a secret is hashed before it reaches the Raft log, and appears only in the response.

mod users;

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::router::Router;
use crate::security::{hash_chosen, read_root_token};
use crate::stores::Stores;
use crate::users::{MAX_PASSWORD_BYTES, has_administrator};
use bytes::Bytes;
use rdb_proto::auth::{self, TokenChange};
use rdb_proto::raft::change_auth::{Change, Rotate};
use rdb_proto::raft::{ChangeAuth, SecurityStatus, TokenRow, command};
use rdb_region::meta::auth::ROOT;
use rdb_region::meta::members::refused;
use rdb_request::access::Authorize;
use rdb_request::context::{Caller, RequestContext, hash};
use rdb_request::operation::{Call, Operation};
use rdb_request::passwords;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Grant, Reason, RegionId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// 100 years.
const MAX_TTL_MS: u64 = 36_500 * 86_400_000;
/// How long a change of a token waits for stores that respond but have not applied it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Manages tokens.
pub(crate) struct TokenService {
    gate: Arc<Gate>,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
    access: Arc<Access>,
    user_changes: tokio::sync::Mutex<()>,
}

impl TokenService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
            user_changes: Default::default(),
        })
    }

    /// Reports whether auth is on, and the caller's token.
    pub(crate) async fn auth_status(
        &self,
        context: &RequestContext,
    ) -> ApiResult<auth::StatusResponse> {
        let (caller, ()) =
            self.gate.run_as(context, Operation::AuthStatus, async |_| Ok(())).await?;
        Ok(auth::StatusResponse {
            enabled: self.namespaces.tables().auth.row.enabled,
            caller: caller.token().map(|token| without_secrets(&token.row)),
        })
    }

    /// Turns auth on, and waits until every member has synced that.
    pub(crate) async fn enable_auth(
        &self,
        context: &RequestContext,
        request: auth::EnableRequest,
    ) -> ApiResult<TokenChange> {
        let work = |deadline| async move {
            let (secret, hash) = secret_of(request.secret)?;
            if !self.access.has_tls() {
                let text = "auth needs TLS, or anyone could pose as a store: restart all stores with --tls-ca, --tls-cert and --tls-key. A lone store can use --requirepass instead";
                return Err(refused(text.to_owned()));
            }
            let tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
            if tables.auth.row.is_by_default_user {
                let text = "auth follows the password and the rules of the user default, which may admit anyone. To require a token, restart a store with --root-token-file";
                return Err(refused(text.to_owned()));
            }
            if !tables.auth.row.enabled {
                self.require_every_member().await?;
            }
            self.commit_auth(Change::Enable(hash.clone()), deadline).await?;
            let change = self.await_confirmation(ROOT, Some((secret, hash)), deadline, true).await;
            if change.pending_stores.is_empty() {
                return Ok(change);
            }
            let text = format!(
                "auth is enabled, but stores {:?} have not confirmed it and may still serve anyone: reconnect or stop them, then repeat the call with the root token",
                change.pending_stores
            );
            Err(Error::new(Reason::OutcomeUnknown, text).outcome(Outcome::Unknown))
        };
        self.gate.run(context, Operation::EnableAuth, work).await
    }

    /// Fails unless every member responds over TLS. One that missed the start of auth would serve anyone when it returns.
    async fn require_every_member(&self) -> Result<(), Error> {
        let mut unsecured = self.security_statuses().await;
        unsecured.retain(|_, status| !status.as_ref().is_some_and(|status| status.tls));
        match Vec::from_iter(unsecured.into_keys()).as_slice() {
            [] => Ok(()),
            stores => Err(refused(format!(
                "auth must reach every member, but stores {stores:?} do not respond over TLS: start or remove them first"
            ))),
        }
    }

    /// Creates a token.
    pub(crate) async fn create_token(
        &self,
        context: &RequestContext,
        request: auth::CreateTokenRequest,
    ) -> ApiResult<TokenChange> {
        let auth::CreateTokenRequest { name, grants, ttl_ms, client_certificate, secret, password } =
            request;
        let detail = format!(
            "name={name} grants={grants:?} ttl_ms={ttl_ms} client_certificate={client_certificate}"
        );
        let work = |deadline| async move {
            let (salt, (secret, hash)) = match password.is_empty() {
                true => (String::new(), secret_of(secret)?),
                false => self
                    .hash_chosen(&password, deadline)
                    .await
                    .map(|(salt, hash)| (salt, (String::new(), hash)))?,
            };
            let now_ms = self.router.unix_ms();
            let grants =
                grants.iter().map(|grant| grant.parse().map(|grant: Grant| grant.to_string()));
            let row = TokenRow {
                name: name.clone(),
                grants: grants
                    .collect::<Result<_, _>>()
                    .map_err(|why| not_applied(Error::invalid("grants", why)))?,
                hash: hash.clone(),
                created_at_ms: now_ms,
                ttl_ms: check_duration_ms("ttl_ms", ttl_ms)?,
                expires_at_ms: if ttl_ms == 0 { 0 } else { now_ms + ttl_ms },
                client_certificate,
                salt,
                ..TokenRow::default()
            };
            self.commit_auth(Change::Create(row), deadline).await?;
            Ok(self.await_confirmation(&name, Some((secret, hash)), deadline, false).await)
        };
        self.gate.run(context, Call::from(Operation::CreateToken).detail(detail), work).await
    }

    /// The salt and the slow hash of a secret that a person chose.
    async fn hash_chosen(
        &self,
        secret: &[u8],
        deadline: Instant,
    ) -> Result<(String, Bytes), Error> {
        if secret.len() > MAX_PASSWORD_BYTES {
            let (limit, size) = (MAX_PASSWORD_BYTES as u64, secret.len() as u64);
            return Err(not_applied(Error::over_limit("password", limit, size)));
        }
        let tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
        let salt = tables
            .auth
            .salts()
            .next()
            .map_or_else(|| passwords::salt(rand::random()), str::to_owned);
        let (sha, owned) = (hash(secret), salt.clone());
        let slow_hash = passwords::off_worker(move || passwords::slow_hash(&owned, &sha)).await?;
        self.access.verifier.remember(&salt, &sha, slow_hash);
        Ok((salt, Bytes::copy_from_slice(&slow_hash)))
    }

    /// Gives a token a new secret. With `created_at_ms`, a later token of that name is left as it is.
    pub(crate) async fn rotate_token(
        &self,
        context: &RequestContext,
        request: auth::RotateTokenRequest,
        created_at_ms: Option<u64>,
    ) -> ApiResult<TokenChange> {
        let auth::RotateTokenRequest { name, overlap_ms, secret } = request;
        let call = Call::from(Operation::RotateToken)
            .detail(format!("name={name} overlap_ms={overlap_ms}"));
        let work = |deadline| async move {
            let (secret, hash) = secret_of(secret)?;
            let rotate = Rotate {
                name: name.clone(),
                hash: hash.clone(),
                overlap_ms: check_duration_ms("overlap_ms", overlap_ms)?,
            };
            let expected = created_at_ms.map(|it| (name.as_str(), it));
            self.commit_auth_if(Change::Rotate(rotate), expected, deadline).await?;
            Ok(self.await_confirmation(&name, Some((secret, hash)), deadline, false).await)
        };
        self.gate.run(context, call, work).await
    }

    /// Revokes a token. `created_at_ms` is as in a rotation.
    pub(crate) async fn revoke_token(
        &self,
        context: &RequestContext,
        name: &str,
        created_at_ms: Option<u64>,
    ) -> ApiResult<TokenChange> {
        let work = |deadline| async move {
            let expected = created_at_ms.map(|it| (name, it));
            self.commit_auth_if(Change::Revoke(name.to_owned()), expected, deadline).await?;
            Ok(self.await_confirmation(name, None, deadline, false).await)
        };
        self.gate
            .run(context, Call::from(Operation::RevokeToken).detail(format!("name={name}")), work)
            .await
    }

    /// Adds a token from a backup.
    pub(crate) async fn restore_token(
        &self,
        context: &RequestContext,
        row: TokenRow,
    ) -> ApiResult<TokenChange> {
        let call = Call::from(Operation::RestoreToken)
            .detail(format!("name={} grants={:?}", row.name, row.grants));
        let work = |deadline| async move {
            let name = row.name.clone();
            self.commit_auth(Change::Restore(TokenRow { revoked: false, ..row }), deadline).await?;
            Ok(self.await_confirmation(&name, None, deadline, false).await)
        };
        self.gate.run(context, call, work).await
    }

    /// Lists the tokens that are not revoked.
    pub(crate) async fn list_tokens(
        &self,
        context: &RequestContext,
    ) -> ApiResult<auth::ListTokensResponse> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh(deadline).await?;
            let tokens = tables.auth.tokens().map(|token| self.access.beyond_redis(token));
            let tokens = tokens.map(|token| without_secrets(&token.row)).collect();
            Ok(auth::ListTokensResponse { tokens })
        };
        self.gate.run(context, Operation::ListTokens, work).await
    }

    /// Makes the secret in the root token file the root token, unless the cluster has applied that secret before.
    pub(super) async fn apply_root_token_file(self: Arc<Self>, path: PathBuf) {
        let hash = match read_root_token(&path) {
            Ok(hash) => Bytes::copy_from_slice(&hash),
            Err(error) => return tracing::error!(error, "cannot apply the root token file"),
        };
        while !self.namespaces.tables().auth.row.root_files.contains(&hash) {
            match self
                .commit_auth(Change::RootFile(hash.clone()), self.gate.default_deadline())
                .await
            {
                Ok(()) => {
                    let call = Call::from(Operation::EnableAuth)
                        .detail(format!("root_token_file={}", path.display()));
                    self.access
                        .audit
                        .begin(&RequestContext::new(Caller::Local, None), None, &call)
                        .finish(None);
                }
                Err(error) if error.reason == Reason::InvalidArgument => {
                    return tracing::error!(%error, "cannot apply the root token file");
                }
                Err(error) => {
                    tracing::debug!(%error, "could not apply the root token file yet");
                    sleep(10 * POLL_INTERVAL).await;
                }
            }
        }
        match self.namespaces.tables().auth.named(ROOT).is_some_and(|root| root.row.hash == hash) {
            true => {
                tracing::info!(file = %path.display(), "auth is enabled with the root token from a file")
            }
            false => {
                tracing::warn!(file = %path.display(), "the root token file is ignored: its secret was applied before and has been replaced; only a new secret resets the root token")
            }
        }
    }

    async fn commit_auth(&self, change: Change, deadline: Instant) -> Result<(), Error> {
        self.commit_auth_if(change, None, deadline).await
    }

    /// `expected` is the name of a token, and the creation time that it must have.
    async fn commit_auth_if(
        &self,
        change: Change,
        expected: Option<(&str, u64)>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
        if let Some((name, created_at_ms)) = expected
            && tables.auth.named(name).is_some_and(|it| it.row.created_at_ms != created_at_ms)
        {
            return Err(refused(format!(
                "another token has taken the name {name}, so nothing was changed: list the tokens again"
            )));
        }
        // Checked here and not in apply, which must replay the entries of release 0.2.0 as that did.
        if let Change::Create(row) = &change
            && row.client_certificate
            && tables.auth.was_revoked(&row.name)
        {
            return Err(refused(format!(
                "a token named {} was revoked, and certificates with that name would log in again: choose another name",
                row.name
            )));
        }
        if let Change::Revoke(name) = &change
            && let Some(token) = tables.auth.named(name).filter(|_| tables.auth.has_users())
        {
            let is_managed = |rows| has_administrator(&tables.auth, rows, self.router.unix_ms());
            let changed = [rdb_region::meta::auth::revoked(&token.row)];
            if is_managed(&[]) && !is_managed(&changed) {
                return Err(refused(format!(
                    "{name} is the last one with the root grant that can log in: create another first"
                )));
            }
        }
        // These checks must hold where the change is applied.
        let is_checked =
            expected.is_some() || (matches!(change, Change::Revoke(_)) && tables.auth.has_users());
        let revision = is_checked.then_some(tables.auth.row.revision);
        let change = ChangeAuth { now_ms: self.router.unix_ms(), revision, change: Some(change) };
        // Keeps an invalid or oversized change out of the log.
        (*tables).clone().change_auth(&change)?;
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::ChangeAuth(change), deadline)
            .await
    }

    /// Waits until the stores have synced this store's auth state: all of them, or those that respond.
    async fn await_confirmation(
        &self,
        name: &str,
        secret: Option<(String, Bytes)>,
        deadline: Instant,
        needs_all: bool,
    ) -> TokenChange {
        let tables = self.namespaces.tables();
        let deadline =
            if needs_all { deadline } else { deadline.min(Instant::now() + APPLY_TIMEOUT) };
        let mut pending: Vec<u32> = tables.stores.keys().map(|id| u32::from(id.get())).collect();
        let wait = async {
            loop {
                let statuses = self.security_statuses().await;
                let has_synced =
                    |status: &SecurityStatus| status.auth_revision >= tables.auth.row.revision;
                pending.retain(|store| {
                    statuses
                        .get(store)
                        .is_some_and(|status| !status.as_ref().is_some_and(has_synced))
                });
                if !pending.iter().any(|store| needs_all || statuses[store].is_some()) {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout_at(deadline, wait).await;
        let row = tables.auth.named(name).map(|token| &token.row);
        let secret = secret.filter(|(_, hash)| row.is_some_and(|row| row.hash == *hash));
        TokenChange {
            token: row.map(without_secrets),
            secret: secret.map(|(secret, _)| secret).unwrap_or_default(),
            pending_stores: pending,
        }
    }

    /// By store id; `None` for a store that does not respond.
    async fn security_statuses(&self) -> BTreeMap<u32, Option<SecurityStatus>> {
        let statuses = self.stores.statuses(&self.namespaces.tables()).await.into_iter();
        statuses
            .map(|(id, status)| {
                (u32::from(id.get()), status.ok().map(|it| it.security.unwrap_or_default()))
            })
            .collect()
    }
}

/// The chosen secret, or a new one, with its hash.
fn secret_of(chosen: String) -> Result<(String, Bytes), Error> {
    let secret = if chosen.is_empty() { rdb_types::grant::secret(rand::random()) } else { chosen };
    let hash = hash_chosen(&secret).map_err(|why| not_applied(Error::invalid("secret", why)))?;
    Ok((secret, Bytes::copy_from_slice(&hash)))
}

fn check_duration_ms(field: &str, ms: u64) -> Result<u64, Error> {
    match ms {
        ..=MAX_TTL_MS => Ok(ms),
        _ => Err(not_applied(Error::invalid(field, format!("{field} is at most 100 years")))),
    }
}

fn without_secrets(row: &TokenRow) -> auth::Token {
    auth::Token {
        name: row.name.clone(),
        grants: row.grants.clone(),
        created_at_ms: row.created_at_ms,
        expires_at_ms: row.expires_at_ms,
        old_secret_until_ms: if row.old_hash.is_empty() { 0 } else { row.old_until_ms },
        client_certificate: row.client_certificate,
        redis_rules: row.user.as_ref().map_or_else(String::new, |user| {
            format!("{} {}", if user.is_off { "off" } else { "on" }, user.rules)
        }),
    }
}

fn not_applied(error: Error) -> Error {
    error.outcome(Outcome::NotApplied)
}
