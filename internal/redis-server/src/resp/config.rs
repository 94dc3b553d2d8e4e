//! `CONFIG`, over the table of [`directives`].
//!
//! `maxmemory`, its policy and the notifications belong to the selected database, and the password to the cluster. The other
//! settings belong to this store, and last until it restarts or reloads its configuration.

use super::databases;
use super::failure::{Outcome, err};
use super::session::Session;
use crate::directives::{self, MAX_SCRIPT_TIMEOUT, Setting, Treatment};
use crate::store::{Namespace, UserChange};
use bytes::Bytes;
use rdb_proto::policies::redis_policy;
use rdb_proto::raft::SetQuota;
use rdb_redis::args::word;
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand, wrong_arity};
use rdb_request::admitted::Demand;
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_types::keyspace::Classes;
use std::collections::BTreeMap;

const MAX_VALUE_BYTES: usize = 1024;
/// These describe how FlareDB stores data, whatever has been set.
const FIXED: [&str; 2] = ["appendfsync", "appendonly"];
/// Shown in place of a password.
const HIDDEN: &str = "<hidden>";

const HELP: &[&str] = &[
    "GET <pattern> [<pattern> ...]",
    "    Show the matching directives.",
    "SET <directive> <value> [<directive> <value> ...]",
    "    Change them. Paths and addresses cannot be changed.",
    "RESETSTAT",
    "    Reset the statistics of INFO.",
];

pub(super) async fn run(session: &mut Session, args: &[Bytes]) -> Outcome {
    let redis = &session.shared.redis;
    match (&*word(&args[1]), &args[2..]) {
        ("get", patterns @ [_, ..]) => get(session, patterns).await,
        ("resetstat", []) => {
            redis.admit_audited(&session.context(), Operation::ResetStatistics)?;
            redis.stats.reset(redis);
            Ok(Reply::ok())
        }
        ("set", settings) => set(session, settings).await,
        ("help", []) => Ok(help("CONFIG", HELP)),
        ("rewrite", []) => err(
            "FlareDB does not write its configuration file. It has stored maxmemory, maxmemory-policy, notify-keyspace-events and the users; add other settings to the file",
        ),
        _ => Ok(unknown_subcommand(args)?),
    }
}

/// The selected database, if the caller has a grant on it.
fn selected(session: &Session) -> Option<Namespace> {
    let (redis, call) =
        (&session.shared.redis, Operation::DescribeNamespace.on(&session.namespace));
    let is_allowed =
        redis.access.authenticate(&session.context(), call.operation).is_ok_and(|it| it.may(&call));
    redis.store.namespace(&ShardRef::whole(&session.namespace)).filter(|_| is_allowed)
}

fn keyspace_events(session: &Session) -> Classes {
    selected(session).map(|it| it.keyspace_events).unwrap_or_default()
}

/// `maxmemory` and `maxmemory-policy` of the selected database.
pub(super) fn memory_settings(session: &Session) -> (u64, &'static str) {
    let quota = selected(session).map(|it| it.quota).unwrap_or_default();
    (quota.max_bytes, redis_policy(quota.policy()))
}

/// The value of each directive that has one. The store's paths and addresses need `monitor`, and the password is never shown.
async fn values(session: &Session) -> Outcome<BTreeMap<&'static str, String>> {
    let redis = &session.shared.redis;
    let (config, changed) = (redis.store.settings(), redis.needless.lock().clone());
    let unmapped = directives::all().filter_map(|(name, treatment)| match treatment {
        Treatment::Mapped => None,
        Treatment::Needless(value) => {
            Some((name, changed.get(name).cloned().unwrap_or_else(|| value.to_string())))
        }
        Treatment::Refused { harmless, .. } => Some((name, (*harmless.first()?).to_owned())),
    });
    let mut values = BTreeMap::from_iter(unmapped);
    let databases = databases::all(redis).await?;
    let databases = databases.last_key_value().map_or(1, |(last, _)| u64::from(*last) + 1);
    // In Redis, 0 records every command and a negative number none.
    let slower_than = match config.slow_threshold.is_zero() {
        true => "-1".to_owned(),
        false => config.slow_threshold.as_micros().to_string(),
    };
    let (max_bytes, policy) = memory_settings(session);
    let script_ms = config.script_timeout.as_millis().to_string();
    values.extend([
        ("busy-reply-threshold", script_ms.clone()),
        ("commandlog-execution-slower-than", slower_than.clone()),
        ("commandlog-slow-execution-max-len", config.slow_requests.to_string()),
        ("databases", databases.to_string()),
        ("latency-monitor-threshold", config.latency_threshold.as_millis().to_string()),
        ("lua-time-limit", script_ms),
        ("maxclients", session.shared.permits.max_clients().to_string()),
        ("maxmemory", max_bytes.to_string()),
        ("maxmemory-policy", policy.to_owned()),
        ("notify-keyspace-events", keyspace_events(session).to_string()),
        ("port", session.shared.port.to_string()),
        ("protected-mode", if config.is_protected { "yes" } else { "no" }.to_owned()),
        ("proto-max-bulk-len", config.max_value_bytes.to_string()),
        ("requirepass", if session.needs_no_password() { "" } else { HIDDEN }.to_owned()),
        ("save", redis.control.save_rules().to_string()),
        ("slowlog-log-slower-than", slower_than),
        ("slowlog-max-len", config.slow_requests.to_string()),
        ("timeout", config.idle_timeout.as_secs().to_string()),
    ]);
    if redis.access.may_monitor(&session.context()) {
        values.extend(redis.control.directives());
    }
    Ok(values)
}

async fn get(session: &Session, patterns: &[Bytes]) -> Outcome {
    let patterns = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let is_wanted = |name: &str| patterns.iter().any(|it| it.matches(name.as_bytes()));
    let is_costly = patterns.len() > 16;
    let mut wanted = values(session).await?;
    rdb_runtime::tasks::in_place(is_costly, || wanted.retain(|name, _| is_wanted(name)));
    Ok(Reply::named(wanted.into_iter().map(|(name, value)| (name, Reply::text(value)))))
}

/// The settings of one `CONFIG SET`, by their owners.
#[derive(Default)]
struct Changes {
    quota: SetQuota,
    events: Option<Classes>,
    password: Option<Bytes>,
    of_store: Vec<Setting>,
    needless: Vec<(&'static str, String)>,
}

impl Changes {
    fn add(
        &mut self,
        (name, treatment): (&'static str, Treatment),
        value: &Bytes,
    ) -> Result<(), String> {
        if value.len() > MAX_VALUE_BYTES {
            return Err("the value is too long".to_owned());
        }
        let text = String::from_utf8_lossy(value);
        directives::check(name, treatment, &[&text])?;
        match (treatment, Setting::parse(name, &text)?) {
            (Treatment::Needless(_), _) if FIXED.contains(&name) => {}
            (Treatment::Needless(_), _) if name.ends_with("auth") || name.ends_with("-pass") => {
                self.needless.push((name, HIDDEN.to_owned()));
            }
            (Treatment::Needless(_), _) => self.needless.push((name, text.into_owned())),
            (Treatment::Refused { .. }, _) => {}
            (_, None) if name == "requirepass" => self.password = Some(value.clone()),
            (_, None) => return Err("can't set immutable config".to_owned()),
            (_, Some(Setting::MaxMemory(bytes))) => self.quota.max_bytes = Some(bytes),
            (_, Some(Setting::Policy(name))) => {
                self.quota = self.quota.clone().with_policy(&name).unwrap_or_default();
            }
            (_, Some(Setting::Events(classes))) => self.events = Some(classes),
            (_, Some(Setting::ScriptTimeout(it))) if it.is_zero() || it > MAX_SCRIPT_TIMEOUT => {
                return Err(
                    "a script is stopped at this limit, which must be between 1 and 60000".into()
                );
            }
            (_, Some(setting)) => self.of_store.push(setting),
        }
        Ok(())
    }
}

fn may_update(session: &Session, namespace: &str) -> bool {
    let call = Operation::UpdateNamespace.on(namespace);
    let caller = session.shared.redis.access.authenticate(&session.context(), call.operation);
    caller.is_ok_and(|it| it.may(&call))
}

/// Sets the notifications of the selected database, and of each other one that the caller may change. They are created first, or
/// the events of their first writes would be lost.
async fn set_keyspace_events(session: &Session, classes: Classes) -> Outcome<()> {
    let (redis, text) = (&session.shared.redis, classes.to_string());
    let set = async |namespace: &String| {
        let present = redis.store.namespace(&ShardRef::whole(namespace));
        match present.map(|it| it.keyspace_events).unwrap_or_default() == classes {
            true => Ok(()),
            false => redis.control.set_keyspace_events(&session.context(), namespace, &text).await,
        }
    };
    set(&session.namespace).await?;
    let mut others = redis.other_databases(&session.namespace);
    others.retain(|it| may_update(session, it));
    for result in futures::future::join_all(others.iter().map(&set)).await {
        match result {
            // It has been deleted, or only an operator creates namespaces.
            Err(error) if error.reason == rdb_types::Reason::NamespaceNotFound => {}
            result => result?,
        }
    }
    Ok(())
}

/// Checks all of the settings before it applies any. One that has its present value needs no grant.
async fn set(session: &mut Session, settings: &[Bytes]) -> Outcome {
    let (pairs @ [_, ..], []) = settings.as_chunks() else { return Ok(wrong_arity("config|set")?) };
    let (redis, context) = (session.shared.redis.clone(), session.context());
    // What another store has changed must not pass for the present value. Without a quorum, only local settings can be set.
    let of_database = |[name, _]: &[Bytes; 2]| {
        ["maxmemory", "notify"].iter().any(|it| word(name).starts_with(it))
    };
    if pairs.iter().any(of_database) {
        redis.store.admit(&context, Demand::command(&session.namespace)).await?;
        redis.control.refresh_metadata(redis.default_deadline()).await?;
    }
    let (present, mut changes, mut seen) = (values(session).await?, Changes::default(), Vec::new());
    for [given, value] in pairs {
        let Some((name, treatment)) = directives::find(&String::from_utf8_lossy(given)) else {
            return err(format_args!(
                "Unknown option or number of arguments for CONFIG SET - {}",
                quoted(given)
            ));
        };
        let parse = |text: &str| Setting::parse(name, text).ok().flatten();
        let is_present = present.get(name).is_some_and(|it| {
            *value == it.as_bytes()
                || parse(it)
                    .is_some_and(|it| Some(it) == str::from_utf8(value).ok().and_then(parse))
        });
        // Other databases may still lack it.
        let is_present = is_present
            && !(name == "notify-keyspace-events" && may_update(session, &session.namespace));
        let added = match seen.contains(&name) {
            true => Err("duplicate parameter".to_owned()),
            false if is_present => Ok(()),
            false => changes.add((name, treatment), value),
        };
        if let Err(why) = added {
            return err(format_args!(
                "CONFIG SET failed (possibly related to argument {}) - {why}",
                quoted(given)
            ));
        }
        seen.push(name);
    }
    let Changes { quota, events, password, of_store, needless } = changes;
    let quota = (quota != SetQuota::default())
        .then(|| SetQuota { namespace: session.namespace.clone(), ..quota });
    if let Some(quota) = &quota {
        redis.control.check_quota(quota.clone())?;
    }
    if !of_store.is_empty() || !needless.is_empty() {
        redis.control.configure(&context, of_store.clone()).await?;
        redis.needless.lock().extend(needless);
        redis.clients.wake_all();
    }
    for setting in of_store {
        if let Setting::MaxClients(most) = setting {
            session.shared.permits.set_max_clients(most as usize);
        }
    }
    if let Some(quota) = quota {
        redis.control.set_quota(&context, quota).await?;
    }
    if let Some(classes) = events {
        set_keyspace_events(session, classes).await?;
    }
    if let Some(password) = password {
        session.change_users(UserChange::Requirepass(password)).await?;
    }
    Ok(Reply::ok())
}
