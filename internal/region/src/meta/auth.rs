//! The token table, and the commands that change it.
//!
//! # Invariants
//!
//! - Only hashes of secrets are stored: SHA-256 for a random one, and a slow hash for a chosen one. A hash belongs to one
//!   token.
//! - Auth is turned off only by the user `default`, if that turned it on. A revocation leaves a valid root token.
//! - Every command is idempotent.

mod users;

pub use users::{DEFAULT_USER, UNRESTRICTED_RULES, default_user, is_outdated};

use super::members::refused;
use super::{MetaState, Rows, not_initialised};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::change_auth::{Change, Rotate};
use rdb_proto::raft::{AuthRow, ChangeAuth, TokenRow};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Grant, NamespaceName, Reason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const AUTH: &[u8] = b"auth";
pub(super) const TOKEN: &[u8] = b"token/";

/// The name of the token that enabling auth creates.
pub const ROOT: &str = "root";
const MAX_TOKENS: usize = 10_000;
const MAX_GRANTS: usize = 64;
const MAX_GRANT_BYTES: usize = 4 << 10;

/// A token with its grants parsed.
#[derive(Debug, PartialEq)]
pub struct Token {
    /// The stored row.
    pub row: TokenRow,
    /// The grants, omitting any that this release does not know.
    pub grants: Vec<Grant>,
    /// The token as the Redis ports see it, if it has ACL rules.
    pub on_redis: Option<Arc<Token>>,
}

impl Token {
    /// A token that has the row's `grants` on every port.
    pub fn of(row: TokenRow) -> Token {
        let grants = row.grants.iter().filter_map(|grant| grant.parse().ok()).collect();
        Token { row, grants, on_redis: None }
    }

    /// The ACL rules, unless they allow everything.
    pub fn rules(&self) -> Option<&str> {
        Some(&*self.row.user.as_ref()?.rules).filter(|it| *it != UNRESTRICTED_RULES)
    }

    /// Whether new logins are rejected.
    pub fn is_off(&self) -> bool {
        self.row.user.as_ref().is_some_and(|it| it.is_off)
    }

    /// Whether the token's TTL has elapsed.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.row.expires_at_ms)
    }
}

/// Whether auth is on, and the tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuthState {
    /// The cluster-wide settings.
    pub row: AuthRow,
    /// Including revoked tokens, which have no hashes or grants.
    by_name: BTreeMap<String, Arc<Token>>,
    by_hash: BTreeMap<Bytes, Arc<Token>>,
    /// The salts of the chosen secrets. New ones share the first, so that a secret finds its token with one slow hash.
    salts: BTreeSet<String>,
    has_users: bool,
}

impl AuthState {
    /// The tokens that are not revoked, by name.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.by_name.values().filter(|token| !token.row.revoked)
    }

    /// A token that is not revoked.
    pub fn named(&self, name: &str) -> Option<&Arc<Token>> {
        self.by_name.get(name).filter(|token| !token.row.revoked)
    }

    /// Whether the last token of this name was revoked.
    pub fn was_revoked(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|token| token.row.revoked)
    }

    /// The token whose current secret has this hash, or whose old one does during the overlap.
    pub fn with_hash(&self, hash: &[u8], now_ms: u64) -> Option<&Arc<Token>> {
        let token = self.by_hash.get(hash);
        token.filter(|token| token.row.hash == hash || now_ms < token.row.old_until_ms)
    }

    /// The salts of the tokens whose secrets were chosen.
    pub fn salts(&self) -> impl Iterator<Item = &str> {
        self.salts.iter().map(String::as_str)
    }

    /// Whether any token has ACL rules, or had them when it was revoked.
    pub fn has_users(&self) -> bool {
        self.has_users
    }

    pub(super) fn insert(&mut self, row: TokenRow) {
        let on_redis = row.user.as_ref().map(|user| {
            Arc::new(Token::of(TokenRow { grants: user.grants.clone(), ..row.clone() }))
        });
        let token = Arc::new(Token { on_redis, ..Token::of(row) });
        if let Some(old) = self.by_name.insert(token.row.name.clone(), token.clone()) {
            self.by_hash.remove(&old.row.hash);
            self.by_hash.remove(&old.row.old_hash);
            // Every store must derive the same as one that has just loaded the table.
            let mut rows = self.by_name.values().map(|it| &it.row);
            self.has_users = rows.clone().any(|it| it.user.is_some());
            if !rows.any(|it| it.salt == old.row.salt) {
                self.salts.remove(&old.row.salt);
            }
        }
        self.has_users |= token.row.user.is_some();
        self.salts.extend(Some(token.row.salt.clone()).filter(|it| !it.is_empty()));
        for hash in [&token.row.hash, &token.row.old_hash] {
            self.by_hash.extend((!hash.is_empty()).then(|| (hash.clone(), token.clone())));
        }
    }

    /// The token's row after a change, or `None` if it stays as it is.
    fn changed(&self, change: &Change, now_ms: u64) -> Result<Option<TokenRow>, Error> {
        let root = |hash: &Bytes| TokenRow {
            name: ROOT.to_owned(),
            grants: vec![Grant::Root.to_string()],
            hash: hash.clone(),
            created_at_ms: now_ms,
            ..TokenRow::default()
        };
        match change {
            Change::Enable(hash) => Ok((!self.row.enabled).then(|| root(hash))),
            Change::RootFile(hash) => Ok((!self.row.root_files.contains(hash)).then(|| root(hash))),
            Change::SetUsers(_) => unreachable!("it changes several rows"),
            Change::Restore(row)
                if row.user.is_some() && row.name == DEFAULT_USER && !self.row.enabled =>
            {
                Err(Error::new(Reason::AlreadyExists, "the user default already exists"))
            }
            Change::Create(row) | Change::Restore(row) => match self.by_name.get(&row.name) {
                Some(known)
                    if known.row.hash == row.hash
                        && known.row.grants == row.grants
                        && known.row.user == row.user =>
                {
                    Ok(None)
                }
                Some(known) if !known.row.revoked || matches!(change, Change::Restore(_)) => {
                    let state = if known.row.revoked { "was revoked" } else { "already exists" };
                    Err(Error::new(Reason::AlreadyExists, format!("token {} {state}", row.name)))
                }
                _ if self.tokens().count() >= MAX_TOKENS => Err(refused(format!(
                    "a cluster has at most {MAX_TOKENS} tokens: revoke some first"
                ))),
                _ => Ok(Some(row.clone())),
            },
            Change::Rotate(Rotate { name, hash, overlap_ms }) => {
                let row = &self.named(name).ok_or_else(|| unknown(name))?.row;
                if row
                    .user
                    .as_ref()
                    .is_some_and(|it| it.takes_any_password || !it.passwords.is_empty())
                {
                    return Err(refused(format!(
                        "{name} logs in with passwords, which a rotation would leave valid: use ACL SETUSER"
                    )));
                }
                let overlap_ends = now_ms.saturating_add(*overlap_ms);
                let expires = |ttl_ms| {
                    if ttl_ms == 0 { 0 } else { now_ms.saturating_add(ttl_ms) }
                };
                Ok((row.hash != *hash).then(|| TokenRow {
                    hash: hash.clone(),
                    expires_at_ms: expires(row.ttl_ms),
                    // Without an overlap, no store's clock can keep the old secret valid.
                    old_hash: if *overlap_ms == 0 { Bytes::new() } else { row.hash.clone() },
                    old_until_ms: if row.expires_at_ms == 0 {
                        overlap_ends
                    } else {
                        overlap_ends.min(row.expires_at_ms)
                    },
                    ..row.clone()
                }))
            }
            Change::Revoke(name) => {
                let token = self.by_name.get(name).ok_or_else(|| unknown(name))?;
                let is_root = |token: &Token| {
                    token.grants.contains(&Grant::Root) && !token.has_expired(now_ms)
                };
                let last_valid_ms = |token: &Token| token.row.expires_at_ms.wrapping_sub(1);
                if self.row.enabled
                    && is_root(token)
                    && !self.tokens().any(|other| {
                        other.row.name != *name
                            && is_root(other)
                            && last_valid_ms(other) >= last_valid_ms(token)
                    })
                {
                    return Err(refused(format!(
                        "token {name} is the last one with the root grant, or the last to expire: create another without a TTL first, or rotate it with --overlap 0"
                    )));
                }
                Ok((!token.row.revoked).then(|| revoked(&token.row)))
            }
        }
    }

    fn validate(&self, row: &TokenRow) -> Result<(), Error> {
        if row.user.is_some() {
            users::validate(row)?;
        } else if NamespaceName::parse(&row.name).is_err() {
            return Err(Error::invalid(
                "name",
                "a token name has 1 to 64 of a-z 0-9 _ . -, and starts with a letter",
            ));
        }
        if row.revoked {
            return Ok(());
        }
        let grant_bytes: usize = row.grants.iter().map(String::len).sum();
        let least = usize::from(row.user.is_none());
        if !(least..=MAX_GRANTS).contains(&row.grants.len()) || grant_bytes > MAX_GRANT_BYTES {
            return Err(Error::invalid(
                "grants",
                format!("a token has 1 to {MAX_GRANTS} grants, of {MAX_GRANT_BYTES} bytes in all"),
            ));
        }
        let is_taken =
            |hash| self.by_hash.get(hash).is_some_and(|owner| owner.row.name != row.name);
        if (row.hash.len() != 32 && (row.user.is_none() || !row.hash.is_empty()))
            || ![0, 32].contains(&row.old_hash.len())
            || is_taken(&row.hash)
            || is_taken(&row.old_hash)
        {
            return Err(Error::invalid(
                "secret",
                "the secret belongs to another token, or its hash is malformed",
            ));
        }
        Ok(())
    }
}

/// The row of a token after its revocation.
pub fn revoked(row: &TokenRow) -> TokenRow {
    let user = row.user.as_ref().map(|_| Default::default());
    TokenRow { name: row.name.clone(), revoked: true, user, ..TokenRow::default() }
}

fn encode(row: &TokenRow) -> (Bytes, Bytes) {
    ([TOKEN, row.name.as_bytes()].concat().into(), row.encode_to_vec().into())
}

fn unknown(name: &str) -> Error {
    let name: String = name.chars().take(100).collect();
    Error::invalid("name", format!("there is no token {name:?}; see `flaredb token list`"))
}

impl MetaState {
    /// Applies a change of the auth state.
    pub fn change_auth(&mut self, command: &ChangeAuth) -> Result<Rows, Error> {
        self.cluster.as_ref().ok_or_else(not_initialised)?;
        let change =
            command.change.as_ref().ok_or_else(|| Error::invalid("change", "it is empty"))?;
        let not_applied = |error: Error| error.outcome(Outcome::NotApplied);
        if command.revision.is_some_and(|it| it != self.auth.row.revision) {
            return Err(not_applied(Error::new(
                Reason::NotReady,
                "another change of the users came first; try again",
            )));
        }
        if let Change::SetUsers(change) = change {
            return self.set_users(change).map_err(not_applied);
        }
        let Some(row) = self.auth.changed(change, command.now_ms).map_err(not_applied)? else {
            return Ok(Rows::new());
        };
        self.auth.validate(&row).map_err(not_applied)?;
        let auth = Arc::make_mut(&mut self.auth);
        auth.row.revision += 1;
        auth.row.enabled |= matches!(change, Change::Enable(_) | Change::RootFile(_));
        if let Change::RootFile(hash) = change {
            auth.row.root_files.push(hash.clone());
            auth.row.is_by_default_user = false;
        }
        let rows = vec![(Bytes::from_static(AUTH), auth.row.encode_to_vec().into()), encode(&row)];
        auth.insert(row);
        Ok(rows)
    }
}

#[cfg(test)]
mod tests;
