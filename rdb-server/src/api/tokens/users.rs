//! Changes Redis users, for `ACL` and for the store's configuration.

use super::{POLL_INTERVAL, TokenService, not_applied};
use crate::reload::Reloader;
use crate::security::check_users;
use crate::startup::Step;
use crate::users::{self, Apply, Declarations, Editor};
use bytes::Bytes;
use rdb_proto::raft::change_auth::Change;
use rdb_proto::raft::{SetUsers, TokenRow};
use rdb_redis_server::store::UserChange;
use rdb_region::meta::auth::{AuthState, DEFAULT_USER, default_user, is_outdated, revoked};
use rdb_region::meta::members::refused;
use rdb_request::access::{Authorize, RECHECK_INTERVAL};
use rdb_request::context::{Caller, RequestContext, hash};
use rdb_request::operation::{Call, Operation};
use rdb_request::passwords::{self, Hash};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Grant, Reason};
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Derives a change from the table. Only its rows and declarations count.
type Derive = Arc<dyn Fn(&AuthState, &Editor) -> Result<SetUsers, String> + Send + Sync>;

type Rules = Arc<dyn Fn(&AuthState) -> Vec<Bytes> + Send + Sync>;

/// Who asks for a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asker {
    Client,
    /// Nobody could be told of a rejection, which would leave every store open.
    Configuration,
}

fn of_rows(rows: Vec<TokenRow>) -> SetUsers {
    SetUsers { rows, ..SetUsers::default() }
}

/// Describes rules for the audit log.
fn without_passwords(rules: &[Bytes]) -> String {
    Vec::from_iter(rules.iter().take(100).map(|rule| users::without_password(rule))).join(" ")
}

impl TokenService {
    /// The tokens that are not revoked, and `default`.
    pub(crate) async fn list_users(
        &self,
        context: &RequestContext,
    ) -> Result<Vec<TokenRow>, Error> {
        let work = |deadline| async move {
            let auth = &self.namespaces.refresh(deadline).await?.auth;
            let default =
                users::current(auth, DEFAULT_USER).filter(|_| auth.named(DEFAULT_USER).is_none());
            let mut rows = Vec::from_iter(auth.tokens().map(|it| it.row.clone()).chain(default));
            rows.sort_by(|one, other| one.name.cmp(&other.name));
            Ok(rows)
        };
        self.gate.run(context, Operation::ListTokens, work).await.map_err(|failed| failed.error)
    }

    /// Applies a change, and waits for the stores that respond. Returns the new rows.
    pub(crate) async fn change_users(
        &self,
        context: &RequestContext,
        change: UserChange,
    ) -> Result<Vec<TokenRow>, Error> {
        let edit = |name: String, rules: Rules| -> Derive {
            Arc::new(move |auth, editor| {
                Ok(of_rows(vec![editor.edit(&name, users::current(auth, &name), &rules(auth))?]))
            })
        };
        let (detail, derive) = match change {
            UserChange::Set { name, rules } => (
                format!("name={name} rules={}", without_passwords(&rules)),
                Some(edit(name, Arc::new(move |_| rules.clone()))),
            ),
            UserChange::Requirepass(password) => (
                "requirepass".to_owned(),
                Some(edit(
                    DEFAULT_USER.into(),
                    Arc::new(move |auth| users::requirepass(auth, &password)),
                )),
            ),
            UserChange::Delete(names) => {
                let detail = format!("delete={names:?}");
                let derive: Derive = Arc::new(move |auth, _| {
                    let known = names.iter().filter_map(|name| auth.named(name));
                    Ok(of_rows(known.map(|token| revoked(&token.row)).collect()))
                });
                (detail, Some(derive))
            }
            UserChange::Load => ("load".to_owned(), None),
            UserChange::Save => return self.save_users(context).await.map(|()| Vec::new()),
        };
        let work = |deadline| async move {
            let derive = match derive {
                Some(derive) => derive,
                None if self.gate.config().auth.aclfile.is_none() => {
                    return Err(refused(
                        "This instance is not configured to use an ACL file.".into(),
                    ));
                }
                None => self.declare(self.read_declarations().await?, Apply::All),
            };
            let rows = self.commit_users(derive, Asker::Client, deadline).await?;
            let pending = self.await_confirmation("", None, deadline, false).await.pending_stores;
            if !pending.is_empty() {
                tracing::warn!(stores = ?pending, "these stores use the users that they last knew until they reconnect");
            }
            Ok(rows)
        };
        let call = Call::from(Operation::ChangeUsers).detail(detail);
        self.gate.run(context, call, work).await.map_err(|failed| failed.error)
    }

    /// Users are durable without an ACL file, so nothing needs to be written then.
    async fn save_users(&self, context: &RequestContext) -> Result<(), Error> {
        let work = |deadline| async move {
            let config = self.gate.config();
            let Some(path) = config.auth.aclfile.clone() else { return Ok(()) };
            let turn = self.user_changes.lock().await;
            let auth = self.namespaces.refresh(deadline).await?.auth.clone();
            let written =
                passwords::off_worker(move || users::write_file(&path, &config.auth, &auth));
            written
                .await?
                .map_err(|error| refused(format!("cannot write the ACL file: {error}")))?;
            let derive = self.declare(self.read_declarations().await?, Apply::Nothing);
            drop(turn);
            self.commit_users(derive, Asker::Client, deadline).await.map(drop)
        };
        let call = Call::from(Operation::ChangeUsers).detail("save".to_owned());
        self.gate.run(context, call, work).await.map_err(|failed| failed.error)
    }

    /// Derives and commits a change, again if another came first.
    async fn commit_users(
        &self,
        derive: Derive,
        asker: Asker,
        deadline: Instant,
    ) -> Result<Vec<TokenRow>, Error> {
        // Hashing is limited to one thread, and this store's changes do not make each other start again.
        let _turn = self.user_changes.lock().await;
        loop {
            let tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
            let change = self.derive(tables.auth.clone(), derive.clone()).await?;
            let (revision, has_tls) = (tables.auth.row.revision, self.access.has_tls());
            let change = SetUsers { revision, has_tls, ..change };
            let rows = change.rows.clone();
            // The revision makes this hold where the change is applied. A configuration can be edited to get back in.
            let is_managed =
                |rows| users::has_administrator(&tables.auth, rows, self.router.unix_ms());
            if change.declared.is_none() && is_managed(&[]) && !is_managed(&rows) {
                let text = "nobody could manage the users afterwards: first create one with `on >PASSWORD ~* +@all`";
                return Err(refused(text.to_owned()));
            }
            let starts_auth = |row: &TokenRow| match tables.auth.row.enabled {
                true => tables.auth.is_open() && users::closes_default(row),
                false => row.name == DEFAULT_USER && row.user != default_user().user,
            };
            if asker == Asker::Client && has_tls && rows.iter().any(starts_auth) {
                self.require_every_member().await?;
            }
            if tables.stores.len() == 1 && rows.iter().any(|it| it.name == DEFAULT_USER) {
                self.access.shut_out_stores(true);
            }
            let result = self.commit_auth(Change::SetUsers(change), deadline).await;
            if !result.as_ref().is_err_and(Error::is_unknown)
                && !self.access.startup().awaits(Step::Users)
            {
                self.access.shut_out_stores(self.namespaces.tables().auth.row.enabled);
            }
            match result {
                Err(error) if is_outdated(&error) && Instant::now() < deadline => {}
                result => return result.map(|()| self.warn_without_root()).map(|()| rows),
            }
        }
    }

    fn warn_without_root(&self) {
        let auth = &self.namespaces.tables().auth;
        if auth.row.enabled && !auth.tokens().any(|it| it.grants.contains(&Grant::Root)) {
            tracing::warn!(
                "no user may run every command, so nobody can use /metrics, flaredb status or flaredb backup: add one with `on >PASSWORD ~* +@all`"
            );
        }
    }

    async fn derive(&self, auth: Arc<AuthState>, derive: Derive) -> Result<SetUsers, Error> {
        let (access, now_ms) = (self.access.clone(), self.router.unix_ms());
        let derived = passwords::off_worker(move || {
            let slow_hash = &|salt: &str, password: &Hash| {
                let known = access.verifier.known(salt, password);
                let hash = known.unwrap_or_else(|| passwords::slow_hash(salt, password));
                access.verifier.remember(salt, password, hash);
                hash
            };
            let new_salt = &|| passwords::salt(rand::random());
            derive(&auth, &Editor { now_ms, new_salt, slow_hash })
        });
        derived.await?.map_err(|why: String| {
            Error::new(Reason::InvalidArgument, why).outcome(Outcome::NotApplied)
        })
    }

    async fn read_declarations(&self) -> Result<Declarations, Error> {
        let config = self.gate.config();
        passwords::off_worker(move || check_users(&config)).await?.map_err(refused)
    }

    fn declare(&self, declared: Declarations, apply: Apply) -> Derive {
        let (store_id, salt) =
            (u32::from(self.gate.config().store.id), passwords::salt(rand::random()));
        Arc::new(move |auth, editor| {
            declared.change(
                auth,
                (store_id, apply),
                &Editor { new_salt: &|| salt.clone(), ..*editor },
            )
        })
    }

    /// Whether the configuration declares users, or has stopped declaring some that it did.
    fn has_declarations(&self) -> bool {
        let (config, tables) = (self.gate.config(), self.namespaces.tables());
        let mut records = tables.auth.row.declared.iter();
        config.auth.declares_users()
            || records.any(|it| it.store_id == u32::from(config.store.id) && !it.names.is_empty())
    }

    /// Applies the users of the configuration at the start, and after each reload.
    pub(in crate::api) async fn keep_declared_users(self: Arc<Self>, reloader: Arc<Reloader>) {
        let mut last_error = None;
        loop {
            let reloads = reloader.count();
            match self.apply_declarations().await {
                Ok(()) => {
                    self.access.startup().finish(Step::Users);
                    let auth = self.namespaces.tables().auth.clone();
                    let needs_password = auth.row.is_by_default_user && auth.anonymous().is_none();
                    if needs_password && !self.gate.config().auth.declares_users() {
                        tracing::warn!(
                            "no password is configured, but the stored one is still required: `CONFIG SET requirepass \"\"` removes it"
                        );
                    }
                    while reloads == reloader.count() {
                        sleep(RECHECK_INTERVAL).await;
                    }
                }
                Err(error) if error.is_transient() => sleep(2 * POLL_INTERVAL).await,
                Err(error) => {
                    if last_error.replace(error.message.clone()).as_ref() != Some(&error.message) {
                        tracing::error!(%error, "cannot apply the users of the configuration");
                    }
                    sleep(2 * RECHECK_INTERVAL).await;
                }
            }
        }
    }

    async fn apply_declarations(&self) -> Result<(), Error> {
        if self.access.startup().awaits(Step::Users) && self.namespaces.tables().cluster.is_none() {
            return Err(Error::joining());
        }
        if !self.has_declarations() {
            return Ok(());
        }
        let declared = self.read_declarations().await?;
        if declared.is_empty() && self.namespaces.tables().auth.row.declared.is_empty() {
            return self.namespaces.refresh(self.gate.default_deadline()).await.map(drop);
        }
        // A store whose declarations are in effect needs no quorum to start.
        let derive = self.declare(declared.clone(), Apply::Changed);
        tracing::info!(
            "checking the users of the configuration; each new password takes a slow hash"
        );
        // This also computes the slow hashes before the deadline starts.
        let local = self.derive(self.namespaces.tables().auth.clone(), derive.clone()).await?;
        if local.declared.is_some() {
            let rows = self
                .commit_users(derive, Asker::Configuration, self.gate.default_deadline())
                .await?;
            let names = Vec::from_iter(rows.iter().map(|it| &*it.name)).join(",");
            let call = Call::from(Operation::ChangeUsers).detail(format!("declared={names}"));
            let context = RequestContext::new(Caller::Local, None);
            self.access.audit.begin(&context, None, &call).finish(None);
        }
        if let Some(password) = declared.password() {
            self.warn_if_replaced(hash(password)).await?;
        }
        Ok(())
    }

    /// Also spares the first client the slow hash.
    async fn warn_if_replaced(&self, password: Hash) -> Result<(), Error> {
        let check: Derive = Arc::new(move |auth, editor| {
            let user = auth.named(DEFAULT_USER).and_then(|it| it.row.user.as_ref());
            let stored = user.iter().flat_map(|it| &it.passwords);
            let mut stored = stored.filter_map(|it| passwords::parse_stored(it));
            if !stored.any(|(salt, hash)| (editor.slow_hash)(salt, &password) == hash) {
                tracing::warn!(
                    "the configured requirepass is not in effect, because the user default is declared with another password, or its password has been changed since"
                );
            }
            Ok(SetUsers::default())
        });
        self.derive(self.namespaces.tables().auth.clone(), check).await.map(drop)
    }
}
