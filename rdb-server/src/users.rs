//! Derives the token of a Redis user from ACL rules. Randomness and the slow hash are arguments.

mod declared;
mod grants;
#[cfg(test)]
mod tests;

pub use declared::read_password;
pub(crate) use declared::{Apply, Declarations, write_file};
pub(crate) use grants::implied_grants;

use bytes::Bytes;
use rdb_proto::raft::{RedisUser, TokenRow};
use rdb_redis::acl::Rules;
use rdb_region::meta::auth::{AuthState, DEFAULT_USER, UNRESTRICTED_RULES, default_user};
use rdb_request::context::hash;
use rdb_request::passwords::{self, Hash};
use rdb_types::Grant;
use std::collections::BTreeMap;

/// The limit of a chosen password.
pub(crate) const MAX_PASSWORD_BYTES: usize = 512;
/// The most passwords that one change may hash.
const MAX_HASHES: usize = 32;

const MALFORMED_HASH: &str = "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";
const UNKNOWN_PASSWORD: &str = "The password you are trying to remove from the user does not exist";

/// What a change needs from its surroundings.
pub(crate) struct Editor<'a> {
    pub(crate) now_ms: u64,
    pub(crate) new_salt: &'a dyn Fn() -> String,
    pub(crate) slow_hash: &'a dyn Fn(&str, &Hash) -> Hash,
}

/// The rules that set the password of `default`, as `requirepass` does. An empty one removes it.
pub(crate) fn requirepass(auth: &AuthState, password: &[u8]) -> Vec<Bytes> {
    let creates = if auth.named(DEFAULT_USER).is_none() { "on ~* &* +@all" } else { "" };
    let last = if password.is_empty() { "nopass".into() } else { [b">", password].concat().into() };
    let first = creates.split_terminator(' ').chain(["resetpass"]).map(Bytes::from);
    first.chain([last]).collect()
}

/// The row of a user. While auth is off, `default` has one that is not stored.
pub(crate) fn current(auth: &AuthState, name: &str) -> Option<TokenRow> {
    let stored = auth.named(name).map(|token| token.row.clone());
    stored.or_else(|| (name == DEFAULT_USER && !auth.row.enabled).then(default_user))
}

/// Whether this is the row of `default`, and keeps out callers without a password.
pub(crate) fn closes_default(row: &TokenRow) -> bool {
    let is_closed = row.user.as_ref().is_some_and(|it| it.is_off || !it.takes_any_password);
    row.name == DEFAULT_USER && is_closed
}

/// Whether somebody can log in and manage the users once `changed` is applied.
pub(crate) fn has_administrator(auth: &AuthState, changed: &[TokenRow], now_ms: u64) -> bool {
    let root = Grant::Root.to_string();
    let is_administrator = |row: &TokenRow| {
        let has_secret = !row.hash.is_empty();
        let may_manage =
            row.user.as_ref().map_or(has_secret && row.grants.contains(&root), |user| {
                (has_secret || auth.takes_any_password(row) || !user.passwords.is_empty())
                    && !user.is_off
                    && user.grants.contains(&root)
                    && Rules::of(&user.rules).allows("acl", "setuser")
            });
        may_manage && !row.revoked && !(1..=now_ms).contains(&row.expires_at_ms)
    };
    let default = current(auth, DEFAULT_USER);
    let kept = auth.tokens().map(|it| &it.row).chain(&default);
    let kept = kept.filter(|row| changed.iter().all(|it| it.name != row.name));
    kept.chain(changed).any(is_administrator)
}

/// A rule as errors and the audit log show it. A word that is no rule may be a password without its `>`.
pub(crate) fn without_password(word: &[u8]) -> String {
    let is_harmless = match &*word.to_ascii_lowercase() {
        [sign @ (b'>' | b'<' | b'#' | b'!'), ..] => return format!("{}...", char::from(*sign)),
        b"on" | b"off" | b"nopass" | b"resetpass" | b"reset" => true,
        // An error must name a misspelled command or permission.
        [b'+' | b'-', name @ ..]
            if name.iter().all(|it| it.is_ascii_lowercase() || b"@|".contains(it)) =>
        {
            true
        }
        [b'%', _, b'~', ..] => true,
        _ => str::from_utf8(word).is_ok_and(|it| Rules::default().add(it).is_ok()),
    };
    let shown = if is_harmless { &word[..word.len().min(128)] } else { b"..." };
    String::from_utf8_lossy(shown).replace(char::is_control, " ")
}

impl Editor<'_> {
    /// Applies the rules of `ACL SETUSER` to a token, or to a new user. An error shows no password.
    pub(crate) fn edit(
        &self,
        name: &str,
        old: Option<TokenRow>,
        words: &[Bytes],
    ) -> Result<TokenRow, String> {
        let mut user = match &old {
            Some(TokenRow { user: Some(user), .. }) => user.clone(),
            Some(token) => RedisUser {
                rules: UNRESTRICTED_RULES.to_owned(),
                grants: token.grants.clone(),
                ..RedisUser::default()
            },
            None => RedisUser {
                grants: vec![Grant::Root.to_string()],
                is_off: true,
                ..RedisUser::default()
            },
        };
        let new = || TokenRow { name: name.to_owned(), ..TokenRow::default() };
        let mut row = old.unwrap_or_else(new);
        if row.created_at_ms == 0 {
            row.created_at_ms = self.now_ms;
        }
        if words.iter().filter(|it| it.first().is_some_and(|it| b"><#!".contains(it))).count()
            > MAX_HASHES
        {
            return Err(format!("one change may name {MAX_HASHES} passwords"));
        }
        // With one salt a login costs one slow hash, and setting a password again changes nothing.
        let salt = user.passwords.first().and_then(|it| passwords::parse_stored(it));
        let salt = salt.map_or_else(self.new_salt, |(salt, _)| salt.to_owned());
        let mut rules = Rules::of(&user.rules);
        for word in words {
            self.apply(word, (&mut row, &mut user, &mut rules), &salt).map_err(|why| {
                format!("Error in ACL SETUSER modifier '{}': {why}", without_password(word))
            })?;
        }
        user.rules = rules.to_string();
        // The stored grants are those that hold whatever the databases are.
        let grants = implied_grants(&user, &BTreeMap::new());
        Ok(TokenRow { grants, user: Some(user), ..row })
    }

    fn apply(
        &self,
        word: &[u8],
        (row, user, rules): (&mut TokenRow, &mut RedisUser, &mut Rules),
        salt: &str,
    ) -> Result<(), &'static str> {
        let stored = |salt: &str, sha: &Hash| passwords::stored(salt, &(self.slow_hash)(salt, sha));
        match (&*word.to_ascii_lowercase(), word) {
            (b"on", _) => user.is_off = false,
            (b"off", _) => user.is_off = true,
            (reset @ (b"nopass" | b"resetpass" | b"reset"), _) => {
                (user.passwords, user.takes_any_password) = (Vec::new(), reset == b"nopass");
                // A token's secret is one of its passwords.
                (row.hash, row.old_hash, row.salt) = Default::default();
                if reset == b"reset" {
                    (user.is_off, *rules) = (true, Rules::default());
                    row.client_certificate = false;
                }
            }
            (_, [b'>', password @ ..]) if password.len() > MAX_PASSWORD_BYTES => {
                return Err("A password has at most 512 bytes");
            }
            (_, [sign @ (b'>' | b'#'), rest @ ..]) => {
                let added = match Given::parse(*sign == b'#', rest)? {
                    Given::Sha(sha) => stored(salt, &sha),
                    Given::Stored(text) => text.to_owned(),
                };
                user.passwords.extend(Some(added).filter(|it| !user.passwords.contains(it)));
                user.takes_any_password = false;
            }
            (_, [sign @ (b'<' | b'!'), rest @ ..]) => {
                let (given, count) = (Given::parse(*sign == b'!', rest)?, user.passwords.len());
                let mut salts = Vec::from_iter(
                    user.passwords.iter().filter_map(|it| Some(passwords::parse_stored(it)?.0)),
                );
                salts.dedup();
                let removed = match given {
                    Given::Sha(sha) => salts.iter().map(|salt| stored(salt, &sha)).collect(),
                    Given::Stored(text) => vec![text.to_owned()],
                };
                user.passwords.retain(|it| !removed.contains(it));
                if user.passwords.len() == count {
                    return Err(UNKNOWN_PASSWORD);
                }
            }
            _ => rules.add(str::from_utf8(word).map_err(|_| "A rule must be valid UTF-8")?)?,
        }
        Ok(())
    }
}

/// A password in a rule.
enum Given<'a> {
    Sha(Hash),
    /// As `ACL LIST` shows it.
    Stored(&'a str),
}

impl Given<'_> {
    fn parse(is_hash: bool, text: &[u8]) -> Result<Given<'_>, &'static str> {
        let sha = if is_hash { passwords::parse_hex(text) } else { Some(hash(text)) };
        let stored =
            || str::from_utf8(text).ok().filter(|it| passwords::parse_stored(it).is_some());
        sha.map(Given::Sha).or_else(|| stored().map(Given::Stored)).ok_or(MALFORMED_HASH)
    }
}
