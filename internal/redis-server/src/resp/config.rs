//! `CONFIG`, for the few settings that clients and exporters use.

use super::databases;
use super::failure::{Outcome, err};
use super::session::Session;
use crate::store::Namespace;
use bytes::Bytes;
use rdb_proto::raft::{Eviction, SetQuota};
use rdb_redis::args::word;
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, quoted, wrong_arity};
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_types::keyspace::Classes;

pub(super) const NO_EVICTION: &str = "noeviction";

pub(super) async fn run(session: &Session, args: &[Bytes]) -> Outcome {
    let redis = &session.shared.redis;
    match (&*word(&args[1]), &args[2..]) {
        ("get", patterns @ [_, ..]) => get(session, patterns).await,
        ("resetstat", []) => {
            redis.store.audit(&session.context(), Operation::ResetStatistics).await?;
            redis.stats.reset(redis);
            Ok(Reply::ok())
        }
        ("set", settings) => set(session, settings).await,
        _ => err("only CONFIG GET, SET and RESETSTAT are supported"),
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
    (
        quota.max_bytes,
        if quota.evict() == Eviction::None { NO_EVICTION } else { quota.evict().as_str() },
    )
}

/// Parses a size with the units of Redis, where `k` is 1,000 and `kb` 1,024.
fn parse_size(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" => 1 << 10,
        "mb" => 1 << 20,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}

/// Checks all of the settings before it applies any.
async fn set(session: &Session, settings: &[Bytes]) -> Outcome {
    let (pairs @ [_, ..], []) = settings.as_chunks() else { return Ok(wrong_arity("config|set")?) };
    let mut change = SetQuota { namespace: session.namespace.clone(), ..SetQuota::default() };
    let mut events = None;
    for [name, value] in pairs {
        let invalid = |why| {
            err(format_args!(
                "CONFIG SET failed (possibly related to argument {}) - {why}",
                quoted(name)
            ))
        };
        match (&*word(name), &*word(value)) {
            ("maxmemory", size) => match parse_size(size) {
                None => return invalid("argument must be a memory value"),
                bytes => change.max_bytes = bytes,
            },
            ("maxmemory-policy", NO_EVICTION) => change.set_evict(Eviction::None),
            ("maxmemory-policy", policy) => match Eviction::named(policy) {
                Some(policy) => change.set_evict(policy),
                None => {
                    return invalid(
                        "argument(s) must be one of the following: allkeys-lru, volatile-lru, volatile-ttl, noeviction",
                    );
                }
            },
            ("notify-keyspace-events", _) => {
                match String::from_utf8_lossy(value).parse::<Classes>() {
                    Ok(classes) => events = Some(classes),
                    Err(why) => return invalid(why),
                }
            }
            _ => {
                return invalid(
                    "only maxmemory, maxmemory-policy and notify-keyspace-events can be set; configure FlareDB with its flags or file",
                );
            }
        }
    }
    let redis = &session.shared.redis;
    if change.max_bytes.is_some() || change.evict.is_some() {
        redis.store.set_quota(&session.context(), change).await?;
    }
    if let Some(classes) = events {
        redis.store.admit_retrying(&session.context(), &session.namespace).await?;
        redis.store.refresh_metadata(redis.default_deadline()).await?;
        // Applications set it whenever they start, which needs no `admin` if nothing changes.
        if classes != keyspace_events(session) {
            redis
                .store
                .set_keyspace_events(&session.context(), &session.namespace, &classes.to_string())
                .await?;
        }
    }
    Ok(Reply::ok())
}

async fn get(session: &Session, patterns: &[Bytes]) -> Outcome {
    let config = session.shared.redis.store.settings();
    let databases = databases::all(&session.shared.redis).await?;
    let databases = databases.last_key_value().map_or(1, |(last, _)| u64::from(*last) + 1);
    // In Redis, 0 records every command and a negative number none.
    let slower_than = match config.slow_threshold.as_micros() {
        0 => "-1".to_owned(),
        micros => micros.to_string(),
    };
    let (max_bytes, policy) = memory_settings(session);
    let settings = [
        ("appendonly", "yes".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", config.max_connections.to_string()),
        ("maxmemory", max_bytes.to_string()),
        ("maxmemory-policy", policy.to_owned()),
        ("notify-keyspace-events", keyspace_events(session).to_string()),
        ("proto-max-bulk-len", config.max_value_bytes.to_string()),
        ("save", String::new()),
        ("slowlog-log-slower-than", slower_than),
        ("slowlog-max-len", rdb_diagnostics::slow_log::MAX_REQUESTS.to_string()),
        ("timeout", "0".to_owned()),
    ];
    let patterns = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let wanted = settings
        .into_iter()
        .filter(|(name, _)| patterns.iter().any(|it| it.matches(name.as_bytes())));
    Ok(Reply::named(wanted.map(|(name, value)| (name, Reply::text(value)))))
}
