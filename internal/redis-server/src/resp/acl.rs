//! The `ACL` command. A user is a token with rules, and the store keeps both.

use super::failure::{Outcome, err};
use super::session::Session;
use crate::store::UserChange;
use bytes::Bytes;
use rand::RngExt;
use rdb_proto::raft::{RedisUser, TokenRow};
use rdb_redis::acl::{Rules, categories};
use rdb_redis::args::{integer, word};
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand};
use rdb_redis::table;
use rdb_region::meta::auth::{DEFAULT_USER, UNRESTRICTED_RULES};
use rdb_request::context::{Credentials, Login};
use std::collections::BTreeSet;
use std::sync::Arc;

const MAX_GENERATED_BITS: i64 = 4096;
/// The most rules of one `ACL SETUSER`.
const MAX_RULES: usize = 4096;

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    List the categories, or the commands of one.",
    "DELUSER <name> [<name> ...]",
    "    Delete users, or revoke tokens.",
    "DRYRUN <name> <command> [<arg> ...]",
    "    Tell whether a user's rules allow a command.",
    "GENPASS [<bits>]",
    "    Generate a password.",
    "GETUSER <name> | LIST | USERS | WHOAMI",
    "    Describe a user or all of them, or name them or the caller.",
    "LOAD",
    "    Apply this store's ACL file again.",
    "SAVE",
    "    Accepted, because every change is stored at once. The ACL file is not written.",
    "SETUSER <name> [<rule> ...]",
    "    Create or change a user, on all stores.",
];

/// A token as a user.
struct User {
    name: String,
    settings: RedisUser,
    /// The grants that limit it beyond its rules.
    limits: Vec<String>,
}

impl User {
    fn of(row: TokenRow) -> User {
        let rules = UNRESTRICTED_RULES.to_owned();
        let settings =
            row.user.unwrap_or(RedisUser { rules, grants: row.grants, ..RedisUser::default() });
        let is_root = settings.grants.iter().any(|it| it == "root");
        let limits = if is_root { Vec::new() } else { settings.grants.clone() };
        User { name: row.name, settings, limits }
    }

    fn flags(&self) -> impl Iterator<Item = &'static str> {
        let RedisUser { is_off, takes_any_password, .. } = self.settings;
        [if is_off { "off" } else { "on" }]
            .into_iter()
            .chain(takes_any_password.then_some("nopass"))
    }

    /// Its line of `ACL LIST`. `ACL SETUSER` rejects the grants, so a copy cannot be wider.
    fn line(&self) -> String {
        let passwords = self.settings.passwords.iter().map(|it| format!("#{it}"));
        let limits = self.limits.iter().map(|it| format!("grant={it}"));
        let words =
            [format!("user {}", self.name)].into_iter().chain(self.flags().map(str::to_owned));
        let words = words.chain(passwords).chain([self.settings.rules.clone()]).chain(limits);
        Vec::from_iter(words).join(" ")
    }

    fn describe(&self) -> Reply {
        let [keys, channels, commands] = Rules::of(&self.settings.rules).describe();
        let texts = |all: &[String]| Reply::Array(all.iter().map(Reply::text).collect());
        let fields = [
            ("flags", Reply::Array(self.flags().map(Reply::text).collect())),
            ("passwords", texts(&self.settings.passwords)),
            ("commands", Reply::text(commands)),
            ("keys", Reply::text(keys)),
            ("channels", Reply::text(channels)),
            ("selectors", Reply::Array(Vec::new())),
        ];
        let limits = (!self.limits.is_empty()).then(|| ("grants", texts(&self.limits)));
        Reply::named(fields.into_iter().chain(limits))
    }
}

fn name_of(name: &[u8]) -> String {
    String::from_utf8_lossy(&name[..name.len().min(256)]).into_owned()
}

fn generate_password(bits: Option<&Bytes>) -> Outcome {
    let bits @ 1..=MAX_GENERATED_BITS = bits.map_or(Ok(256), |it| integer(it))? else {
        return err(format_args!(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to {MAX_GENERATED_BITS}"
        ));
    };
    let mut rng = rand::rng();
    let digits = (0..(bits + 3) / 4).map(|_| format!("{:x}", rng.random_range(0..16)));
    Ok(Reply::text(String::from_iter(digits)))
}

impl Session {
    pub(super) async fn acl(&mut self, args: &[Bytes]) -> Outcome {
        let redis = self.shared.redis.clone();
        Ok(match (&*word(&args[1]), &args[2..]) {
            ("help", []) => help("ACL", HELP),
            ("whoami", []) => Reply::text(
                redis.access.token_name(&self.context()).as_deref().unwrap_or(DEFAULT_USER),
            ),
            ("genpass", bits @ ([] | [_])) => generate_password(bits.first())?,
            ("cat", []) => Reply::bulks(categories::NAMES.map(Bytes::from)),
            ("cat", [name]) => {
                match categories::commands(&word(name)).filter(|_| word(name) != "all") {
                    Some(commands) => Reply::bulks(commands.map(Bytes::from)),
                    None => return err(format_args!("Unknown category {}", quoted(name))),
                }
            }
            ("users", []) => Reply::bulks(self.users().await?.map(|it| it.name.into())),
            ("list", []) => Reply::bulks(self.users().await?.map(|it| it.line().into())),
            ("getuser", [name]) => self.user(name).await?.map_or(Reply::Nil, |it| it.describe()),
            ("dryrun", [name, call @ ..]) if !call.is_empty() => {
                let Some(user) = self.user(name).await? else {
                    return err(format_args!("User {} not found", quoted(name)));
                };
                let checked = Rules::of(&user.settings.rules).check(table::find(call)?, call);
                checked.map_or_else(|it| Reply::text(it.explain(&user.name)), |()| Reply::ok())
            }
            ("setuser", [_, rules @ ..]) if rules.len() > MAX_RULES => {
                return err(format_args!("ACL SETUSER takes at most {MAX_RULES} rules"));
            }
            ("setuser", [name, ..]) if name.first().is_some_and(|it| b"><#!".contains(it)) => {
                return err("the user name is missing: a password stands in its place");
            }
            ("setuser", [name, rules @ ..]) => {
                let change = UserChange::Set { name: name_of(name), rules: rules.to_vec() };
                self.change_users(change).await.map(|_| Reply::ok())?
            }
            ("deluser", names @ [_, ..]) => {
                let names = BTreeSet::from_iter(names.iter().map(|it| name_of(it)));
                if names.contains(DEFAULT_USER) {
                    return err("The 'default' user cannot be removed");
                }
                self.change_users(UserChange::Delete(names)).await?.into()
            }
            ("load", []) => self.change_users(UserChange::Load).await.map(|_| Reply::ok())?,
            ("save", []) => self.change_users(UserChange::Save).await.map(|_| Reply::ok())?,
            _ => unknown_subcommand(args)?,
        })
    }

    async fn users(&self) -> Outcome<impl Iterator<Item = User> + use<>> {
        Ok(self.shared.redis.control.list_users(&self.context()).await?.into_iter().map(User::of))
    }

    async fn user(&self, name: &[u8]) -> Outcome<Option<User>> {
        Ok(self.users().await?.find(|it| it.name.as_bytes() == name))
    }

    /// Returns the number of users that it names. A caller that gives `default` a password stays logged in.
    pub(super) async fn change_users(&mut self, change: UserChange) -> Outcome<usize> {
        let (redis, context) = (&self.shared.redis, self.context());
        let caller = redis.access.token_name(&context);
        let is_default = caller.as_ref().is_none_or(|it| it == DEFAULT_USER);
        // A password that nothing has checked must not pass for a login.
        let secret_hash = caller.and(self.credentials.secret_hash);
        let rows = redis.control.change_users(&context, change).await?;
        let default = rows.iter().find(|it| is_default && it.name == DEFAULT_USER && !it.revoked);
        if let Some(TokenRow { name, created_at_ms, .. }) = default {
            let login = Login { name: name.clone(), created_at_ms: *created_at_ms };
            let (origin, user) = (Some(self.origin.clone()), Some(Arc::new(login)));
            self.credentials = Credentials { origin, secret_hash, user };
        }
        Ok(rows.len())
    }
}
