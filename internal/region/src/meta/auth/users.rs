//! Applies changes of Redis users, which are tokens with ACL rules.
//!
//! While auth is off, every caller is the user `default`, which has no row. Restricting that user turns auth on, and lifting
//! all of its restrictions turns it off again.
//!
//! Invariant: auth is turned on only with TLS or in a cluster of one store, because anyone could pose as another store.

use super::super::members::refused;
use super::{AUTH, AuthState, MAX_TOKENS, MetaState, Rows, Token, encode, revoked};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{RedisUser, SetUsers, TokenRow};
use rdb_runtime::error::Error;
use rdb_types::{Grant, Reason};
use std::sync::Arc;

/// The user of a caller that gives no name.
pub const DEFAULT_USER: &str = "default";
/// The rules that allow everything.
pub const UNRESTRICTED_RULES: &str = "~* &* +@all";

const MAX_NAME_BYTES: usize = 128;
const MAX_RULE_BYTES: usize = 16 << 10;
const MAX_PASSWORDS: usize = 16;
/// The metadata key of [`is_outdated`].
const OUTDATED: &str = "outdated_users";

/// The user `default` while auth is off.
pub fn default_user() -> TokenRow {
    let grants = vec![Grant::Root.to_string()];
    let user = RedisUser {
        rules: UNRESTRICTED_RULES.to_owned(),
        grants: grants.clone(),
        takes_any_password: true,
        ..RedisUser::default()
    };
    TokenRow { name: DEFAULT_USER.to_owned(), grants, user: Some(user), ..TokenRow::default() }
}

/// Whether a change failed because another came first. It can be derived again.
pub fn is_outdated(error: &Error) -> bool {
    error.metadata.contains_key(OUTDATED)
}

pub(super) fn validate(row: &TokenRow) -> Result<(), Error> {
    let (name, user) = (&row.name, row.user.as_ref());
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(|it| it.is_ascii_graphic())
    {
        let text = format!("a user name has 1 to {MAX_NAME_BYTES} visible ASCII characters");
        return Err(Error::invalid("name", text));
    }
    if user.is_some_and(|it| it.rules.len() > MAX_RULE_BYTES || it.passwords.len() > MAX_PASSWORDS)
    {
        let text = format!(
            "a user has at most {MAX_PASSWORDS} passwords, and {MAX_RULE_BYTES} bytes of rules"
        );
        return Err(Error::invalid("rules", text));
    }
    Ok(())
}

impl AuthState {
    /// The user of callers without credentials, while auth is on.
    pub fn anonymous(&self) -> Option<&Arc<Token>> {
        self.named(DEFAULT_USER)
            .filter(|it| self.row.enabled && self.takes_any_password(&it.row) && !it.is_off())
    }

    /// Whether a caller without credentials is served.
    pub fn is_open(&self) -> bool {
        !self.row.enabled || self.anonymous().is_some()
    }

    /// Whether a user has `nopass`. That of `default` does not count beside a root token, even if its row is older than that.
    pub fn takes_any_password(&self, row: &TokenRow) -> bool {
        let follows_user = !self.row.enabled || self.row.is_by_default_user;
        row.user.as_ref().is_some_and(|it| it.takes_any_password)
            && (follows_user || row.name != DEFAULT_USER)
    }

    /// The row to store for a change of `default`, which may turn auth on or off.
    fn change_default(&mut self, row: &TokenRow) -> Result<TokenRow, Error> {
        let follows_user = !self.row.enabled || self.row.is_by_default_user;
        // One that it has already admits nobody, and is in a saved ACL file.
        let had_any = self
            .named(DEFAULT_USER)
            .iter()
            .flat_map(|it| &it.row.user)
            .any(|it| it.takes_any_password);
        if !follows_user
            && !had_any
            && row.user.iter().any(|it| it.takes_any_password && !it.is_off)
        {
            let text = "auth was enabled with a root token, and cannot be turned off: the user default needs a password";
            return Err(refused(text.to_owned()));
        }
        let is_open = row.user == default_user().user;
        if follows_user {
            (self.row.enabled, self.row.is_by_default_user) = (!is_open, !is_open);
        }
        Ok(if is_open { revoked(row) } else { row.clone() })
    }
}

impl MetaState {
    pub(super) fn set_users(&mut self, change: &SetUsers) -> Result<Rows, Error> {
        let (mut auth, mut rows) = (AuthState::clone(&self.auth), Rows::new());
        for row in &change.rows {
            let is_default = row.name == DEFAULT_USER && !row.revoked;
            let row = if is_default { auth.change_default(row)? } else { row.clone() };
            auth.validate(&row)?;
            if auth.named(&row.name).map_or(!row.revoked, |known| known.row != row) {
                rows.push(encode(&row));
                auth.insert(row);
            }
        }
        if let Some(declared) =
            change.declared.as_ref().filter(|it| !auth.row.declared.contains(it))
        {
            auth.row.declared.retain(|it| it.store_id != declared.store_id);
            auth.row.declared.push(declared.clone());
        }
        if rows.is_empty() && auth.row == self.auth.row {
            return Ok(rows);
        }
        if change.revision != auth.row.revision {
            let text = "another change of the users came first; try again";
            return Err(Error::new(Reason::NotReady, text).with(OUTDATED, true));
        }
        if auth.row.enabled && !change.has_tls && self.stores.len() > 1 {
            let text = "in a cluster, passwords need TLS between the stores, or anyone could pose as one: restart all stores with --tls-ca, --tls-cert and --tls-key, and with --resp-plaintext for Redis clients without TLS";
            return Err(refused(text.to_owned()));
        }
        if auth.tokens().count() > MAX_TOKENS {
            return Err(refused(format!("a cluster has at most {MAX_TOKENS} users and tokens")));
        }
        auth.row.revision += 1;
        rows.push((Bytes::from_static(AUTH), auth.row.encode_to_vec().into()));
        self.auth = Arc::new(auth);
        Ok(rows)
    }
}
