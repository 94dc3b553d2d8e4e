//! Translates ACL rules to grants.
//!
//! On the Redis ports a user has the grants of its token, or `root`, narrowed by its rules. gRPC and HTTP have no commands
//! that rules could name, so there it has only the grants that are safe whichever command an operation stands for.

use rdb_proto::raft::RedisUser;
use rdb_redis::acl::Rules;
use rdb_types::counter::parse_integer;
use rdb_types::{Grant, Level, NamespaceName};
use std::collections::{BTreeMap, BTreeSet};

/// A token has at most 64 grants, of 4 KiB in all.
const MAX_GRANTS: usize = 32;
const MAX_GRANT_BYTES: usize = 128;

/// The part of a user's grants that gives nothing beyond its rules. `databases` has the namespace of each number.
pub(crate) fn implied_grants(user: &RedisUser, databases: &BTreeMap<u32, String>) -> Vec<String> {
    let rules = Rules::of(&user.rules);
    // A dangerous command, such as KEYS or FLUSHDB, reaches no key that the others do not. A delete of every key checks the
    // rules itself.
    let may = |category| rules.allows_category(category, Some("dangerous"));
    if user.is_off || !may("read") {
        return Vec::new();
    }
    if rules.allows_category("all", None) && rules.readable_prefixes().any(|it| it == ("", true)) {
        return user.grants.clone();
    }
    let most = if may("write") { Level::Write } else { Level::Read };
    let selectable = selectable(&rules, databases);
    let mut implied = Vec::new();
    for grant in user.grants.iter().filter_map(|it| it.parse().ok()) {
        let (level, granted_namespace, granted) = match &grant {
            Grant::Root => (Level::Write, "*", ""),
            Grant::Monitor => continue,
            Grant::Namespace { level, namespace, prefix } => (*level, &**namespace, &**prefix),
        };
        let namespaces = selectable.iter().filter_map(|it| match (*it, granted_namespace) {
            ("*", name) | (name, "*") => Some(name),
            (name, granted) => (name == granted).then_some(name),
        });
        for namespace in namespaces {
            for (prefix, is_writable) in rules.readable_prefixes() {
                let level = level.min(if is_writable { most } else { Level::Read });
                let longer = if prefix.len() > granted.len() { prefix } else { granted };
                let narrowed = Grant::Namespace {
                    level,
                    namespace: namespace.to_owned(),
                    prefix: longer.into(),
                };
                let text = narrowed.to_string();
                if longer.starts_with(prefix)
                    && longer.starts_with(granted)
                    && text.len() <= MAX_GRANT_BYTES
                    && text.parse() == Ok(narrowed)
                {
                    implied.push(text);
                }
            }
        }
    }
    implied.truncate(MAX_GRANTS);
    implied
}

/// The namespaces that a Redis connection can be in, or `*` for all.
fn selectable<'a>(rules: &'a Rules, databases: &'a BTreeMap<u32, String>) -> BTreeSet<&'a str> {
    if rules.allows("select", "") {
        return BTreeSet::from(["*"]);
    }
    let namespace_of = |argument: &'a str| match parse_integer(argument.as_bytes()) {
        Some(number) => databases.get(&u32::try_from(number).ok()?).map(String::as_str),
        None => NamespaceName::parse(argument).is_ok().then_some(argument),
    };
    rules.allowed_arguments("select").chain(["0"]).filter_map(namespace_of).collect()
}
