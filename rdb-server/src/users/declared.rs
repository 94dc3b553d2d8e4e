//! The users that a store's configuration declares: `requirepass`, the ACL file and `auth.users`.
//!
//! A store applies each one when it differs from what the store last applied, so a restart does not undo a later `ACL SETUSER`.

use super::{Editor, Given, MAX_PASSWORD_BYTES, closes_default, current, requirepass};
use crate::config::AuthConfig;
use crate::inputs;
use bytes::Bytes;
use rdb_proto::raft::{DeclaredUsers, SetUsers, TokenRow};
use rdb_region::meta::auth::{AuthState, DEFAULT_USER, revoked};
use rdb_request::context::hash;
use rdb_request::passwords::{self, Hash};
use rdb_types::Grant;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The declared users.
#[derive(Clone, Default)]
pub(crate) struct Declarations {
    /// The rules of each user.
    users: BTreeMap<String, Vec<Bytes>>,
    /// Empty if there is none.
    password: Vec<u8>,
}

/// Which declarations a change applies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Apply {
    /// Those that the store has not applied yet.
    Changed,
    /// All, and other users are deleted.
    All,
    /// None, because the file has just been written from the users.
    Nothing,
}

/// Whether a line of an ACL file can describe the token in full.
fn is_plain_user(row: &TokenRow) -> bool {
    row.hash.is_empty() && row.user.iter().any(|it| it.grants == [Grant::Root.to_string()])
}

/// Replaces the ACL file with the present users, apart from those that `auth.users` declares.
pub(crate) fn write_file(path: &Path, config: &AuthConfig, auth: &AuthState) -> io::Result<()> {
    if inputs::is_stream(path) {
        return Err(io::Error::other("it is a pipe"));
    }
    let elsewhere = config.users.iter().filter_map(|it| words_of(it.reveal()).next());
    let (elsewhere, path) = (Vec::from_iter(elsewhere), path.canonicalize()?);
    let directory = path.parent().unwrap_or(&path);
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    let rows = auth.tokens().map(|it| &it.row).filter(|it| is_plain_user(it));
    for row in rows.filter(|it| !elsewhere.contains(&it.name.as_bytes())) {
        let Some(user) = &row.user else { continue };
        let state = if user.is_off { "off" } else { "on" };
        let any = if user.takes_any_password { " nopass" } else { "" };
        let passwords = String::from_iter(user.passwords.iter().map(|it| format!(" #{it}")));
        writeln!(file, "user {} {state}{any}{passwords} {}", row.name, user.rules)?;
    }
    if file.as_file().metadata()?.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("it would be larger than 1 MiB"));
    }
    file.as_file().set_permissions(path.metadata()?.permissions())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    std::fs::File::open(directory)?.sync_all()
}

/// The row that these rules give a new user, without the cost of a slow hash.
fn preview(name: &str, words: &[Bytes]) -> Result<TokenRow, String> {
    let new_salt = &|| passwords::salt([0; 16]);
    Editor { now_ms: 0, new_salt, slow_hash: &|_, sha| *sha }.edit(name, None, words)
}

fn words_of(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty())
}

fn read(path: &Path, what: &str) -> Result<Vec<u8>, String> {
    let why = match inputs::read(path) {
        Err(error) => error.to_string(),
        Ok(bytes) if bytes.len() as u64 > MAX_FILE_BYTES => "it is larger than 1 MiB".to_owned(),
        Ok(bytes) if bytes.contains(&0) => "it is not text: save it as UTF-8".to_owned(),
        Ok(bytes) => return Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec()),
    };
    Err(format!("cannot use the {what} {}: {why}", path.display()))
}

/// Reads a file that holds a password. Only its line ending is removed.
///
/// # Errors
/// It cannot be read, or does not have exactly one line.
pub fn read_password(path: &Path) -> Result<Vec<u8>, String> {
    let mut password = read(path, "password file")?;
    while password.pop_if(|it| b"\r\n".contains(it)).is_some() {}
    match (1..=MAX_PASSWORD_BYTES).contains(&password.len())
        && !password.iter().any(|it| b"\r\n".contains(it))
    {
        true => Ok(password),
        false => Err(format!(
            "cannot use the password file {}: it must have one line of 1 to {MAX_PASSWORD_BYTES} bytes",
            path.display()
        )),
    }
}

impl Declarations {
    /// Reads the files, and checks every rule.
    pub(crate) fn load(config: &AuthConfig) -> Result<Declarations, String> {
        let mut declared = Declarations::default();
        if let Some(path) = &config.aclfile {
            declared
                .add_file(&read(path, "ACL file")?)
                .map_err(|(line, why)| format!("{}:{line}: {why}", path.display()))?;
        }
        for line in &config.users {
            declared.add(line.reveal()).map_err(|why| format!("auth.users: {why}"))?;
        }
        declared.password = match (&config.requirepass, &config.requirepass_file) {
            (_, Some(path)) => read_password(path)?,
            (password, None) => {
                password.as_ref().map(|it| it.reveal().to_vec()).unwrap_or_default()
            }
        };
        Ok(declared)
    }

    pub(super) fn add_file(&mut self, text: &[u8]) -> Result<(), (usize, String)> {
        for (number, line) in inputs::lines(text) {
            let added = match line.split_at_checked(4) {
                Some((b"user", rest @ [b' ' | b'\t', ..])) => self.add(rest),
                _ => Err("expected `user NAME RULE...`".to_owned()),
            };
            added.map_err(|why| (number, why))?;
        }
        Ok(())
    }

    /// Adds `NAME RULE...`.
    fn add(&mut self, line: &[u8]) -> Result<(), String> {
        let mut words = words_of(line);
        let name = words.next().filter(|it| it.len() <= 128 && it.iter().all(u8::is_ascii_graphic));
        let name = name.ok_or("a user name has 1 to 128 visible ASCII characters")?;
        let name = String::from_utf8_lossy(name).into_owned();
        let words =
            Vec::from_iter([&b"reset"[..]].into_iter().chain(words).map(Bytes::copy_from_slice));
        preview(&name, &words)?;
        match self.users.insert(name.clone(), words) {
            Some(_) => Err(format!("the user {name} is declared twice")),
            None => Ok(()),
        }
    }

    /// Whether nothing is declared.
    pub(crate) fn is_empty(&self) -> bool {
        self.users.is_empty() && self.password.is_empty()
    }

    /// Whether they turn auth on.
    pub(crate) fn restrict_default(&self) -> bool {
        let open = rdb_region::meta::auth::default_user().user;
        let is_restricted = |words| !preview(DEFAULT_USER, words).is_ok_and(|row| row.user == open);
        !self.password.is_empty()
            || self.users.get(DEFAULT_USER).is_some_and(|it| is_restricted(it))
    }

    /// Whether they keep a caller without a password from being `default`.
    pub(crate) fn close_default(&self) -> bool {
        let row = self.users.get(DEFAULT_USER).and_then(|words| preview(DEFAULT_USER, words).ok());
        !self.password.is_empty() || row.as_ref().is_some_and(closes_default)
    }

    /// Whether `auth.users` or the ACL file leaves `default` with a password.
    fn has_default_password(&self) -> bool {
        let row = self.users.get(DEFAULT_USER).and_then(|words| preview(DEFAULT_USER, words).ok());
        row.and_then(|it| it.user).is_some_and(|it| !it.passwords.is_empty())
    }

    /// The password of `requirepass`, if there is one.
    pub(crate) fn password(&self) -> Option<&[u8]> {
        Some(&*self.password).filter(|it| !it.is_empty())
    }

    /// The rules of each user. As in Redis, `requirepass` gives way to the passwords of a declared `default`.
    fn rules(&self, auth: &AuthState) -> BTreeMap<String, Vec<Bytes>> {
        let mut users = self.users.clone();
        match (self.password(), users.get_mut(DEFAULT_USER)) {
            (Some(password), Some(words)) if !self.has_default_password() => {
                words.push([b">", password].concat().into());
            }
            (Some(password), None) => {
                users.insert(DEFAULT_USER.to_owned(), requirepass(auth, password));
            }
            _ => {}
        }
        users
    }

    /// The change that applies them on a store. It is empty, and costs one slow hash, if nothing has changed.
    ///
    /// A store that is new to a cluster with declared users only adds users, because its configuration may be out of date.
    ///
    /// The record's fingerprint is a slow hash of everything, followed by a hash for each name. The salts of new users derive from
    /// its salt, so that each password has one slow hash, however often the change is derived.
    pub(crate) fn change(
        &self,
        auth: &AuthState,
        (store_id, apply): (u32, Apply),
        editor: &Editor,
    ) -> Result<SetUsers, String> {
        let old = auth.row.declared.iter().find(|it| it.store_id == store_id);
        let mut old_prints = old.iter().flat_map(|it| it.fingerprint.split(' '));
        let old_whole = old_prints.next();
        let applied = BTreeMap::from_iter(old.iter().flat_map(|it| &it.names).zip(old_prints));
        let salt = old_whole.and_then(passwords::parse_stored);
        let salt = salt.map_or_else(editor.new_salt, |(salt, _)| salt.to_owned());
        let lines = self.users.iter();
        let lines = lines.map(|(name, words)| [name.as_bytes(), &words.join(&b' ')].join(&b' '));
        let text = Vec::from_iter(lines.chain([self.password.clone()])).join(&b'\n');
        let mut fingerprint = passwords::stored(&salt, &(editor.slow_hash)(&salt, &hash(&text)));
        // As in Redis, a start brings back a password that was removed at run time.
        let has_password = self.password().is_some() || self.has_default_password();
        let restores_password =
            (auth.is_open() && has_password) || (!auth.row.enabled && self.restrict_default());
        if apply == Apply::Changed && old_whole == Some(&fingerprint) && !restores_password {
            return Ok(SetUsers::default());
        }
        let only_adds = old.is_none() && !auth.row.declared.is_empty();
        let (users, mut rows) = (self.rules(auth), Vec::new());
        for (name, words) in &users {
            let seed = hash(format!("{salt} {name}").as_bytes());
            let salt = passwords::salt(std::array::from_fn(|at| seed[at]));
            // The other rules of `requirepass` depend on whether the user exists.
            let skipped = if self.users.contains_key(name) { 0 } else { words.len() - 1 };
            let print = print_of(&words[skipped..], |sha| (editor.slow_hash)(&salt, sha));
            let is_open_default = name == DEFAULT_USER && (!auth.row.enabled || restores_password);
            let is_known =
                (auth.named(name).is_some() || auth.was_revoked(name)) && !is_open_default;
            let is_new = applied.get(name) != Some(&&*print) && !(only_adds && is_known);
            let is_due = is_new || (is_open_default && restores_password);
            if apply == Apply::All || (apply == Apply::Changed && is_due) {
                let editor = Editor { new_salt: &|| salt.clone(), ..*editor };
                rows.push(editor.edit(name, current(auth, name), words)?);
            }
            fingerprint = format!("{fingerprint} {print}");
        }
        let is_dropped = |row: &&TokenRow| {
            let is_ours =
                applied.contains_key(&row.name) || (apply == Apply::All && is_plain_user(row));
            let is_kept = row.name == DEFAULT_USER || users.contains_key(&row.name);
            is_ours && !is_kept && apply != Apply::Nothing
        };
        rows.extend(auth.tokens().map(|it| &it.row).filter(is_dropped).map(revoked));
        let declared = DeclaredUsers { store_id, fingerprint, names: users.into_keys().collect() };
        Ok(SetUsers { rows, declared: Some(declared), ..SetUsers::default() })
    }
}

/// A short hash of a user's rules, which is as slow to guess as its passwords.
fn print_of(words: &[Bytes], slow_hash: impl Fn(&Hash) -> Hash) -> String {
    let words = words.iter().map(|word| match &word[..] {
        [sign @ (b'>' | b'<' | b'#' | b'!'), rest @ ..] => {
            match Given::parse(b"#!".contains(sign), rest) {
                Ok(Given::Sha(sha)) => [&[*sign], &slow_hash(&sha)[..]].concat(),
                _ => word.to_vec(),
            }
        }
        _ => word.to_vec(),
    });
    let sha = hash(&Vec::from_iter(words).join(&b' '));
    hex::encode(&sha[..12])
}
