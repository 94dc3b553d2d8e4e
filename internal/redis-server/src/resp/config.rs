//! `CONFIG`, for the few settings that clients and exporters use.

use super::databases;
use super::failure::{Outcome, err};
use super::session::Session;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::glob::Glob;
use rdb_redis::reply::Reply;
use rdb_request::operation::Operation;

pub(super) async fn run(session: &Session, args: &[Bytes]) -> Outcome {
    let redis = &session.shared.redis;
    match (&*word(&args[1]), &args[2..]) {
        ("get", patterns @ [_, ..]) => get(session, patterns).await,
        ("resetstat", []) => {
            redis.store.audit(&session.context(), Operation::ResetStatistics).await?;
            redis.stats.reset(redis);
            Ok(Reply::ok())
        }
        ("set", [name, ..]) if word(name) == "notify-keyspace-events" => {
            err("FlareDB does not support keyspace notifications; use pub/sub, or a watch")
        }
        _ => err(
            "only CONFIG GET and RESETSTAT are supported; configure FlareDB with its flags or file",
        ),
    }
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
    let settings = [
        ("appendonly", "yes".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", config.max_connections.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", String::new()),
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
