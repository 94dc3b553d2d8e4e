//! The sections of `INFO`, for this store. A field that the store does not measure is left out.
//!
//! Every caller gets the fields that client libraries and job queues read. Those about the machine and about other
//! clients' traffic need `monitor`, and the keyspace section has only what the caller may read.

use super::session::Session;
use super::{Shared, databases};
use bytes::Bytes;
use futures::future::join_all;
use rdb_redis::commands::server::{is_wanted, select_sections};
use rdb_redis::reply::Reply;
use rdb_runtime::host;
use rdb_runtime::permits::Kind;

use std::fmt::Display;

/// The Redis release whose commands these are. Clients choose features by it.
pub(super) const REDIS_VERSION: &str = "7.4.0";

/// Titles, and the lines under each.
type Sections = Vec<(&'static str, String)>;

/// Formats `name: value` pairs as lines.
macro_rules! lines {
    ($($name:ident: $value:expr),* $(,)?) => {
        [$(line(stringify!($name), $value)),*].concat()
    };
}

fn line(name: &str, value: impl Display) -> String {
    format!("{name}:{value}\n")
}

fn size(name: &str, bytes: Option<u64>) -> String {
    let human = |bytes| match bytes {
        0..1024 => format!("{bytes}B"),
        _ => format!("{:.2}M", bytes as f64 / f64::from(1 << 20)),
    };
    let lines = bytes.map(|it| line(name, it) + &line(&format!("{name}_human"), human(it)));
    lines.unwrap_or_default()
}

pub(super) async fn run(session: &Session, args: &[Bytes]) -> Reply {
    let (redis, context) = (&session.shared.redis, &session.context());
    let mut sections = for_any_caller(&session.shared, super::config::memory_settings(session));
    if let Some((_, lines)) =
        sections.iter_mut().find(|it| it.0 == "Memory" && is_wanted(it.0, args))
    {
        let shards = session.own_shards().await.unwrap_or_default();
        let used = redis.control.visible_size(context, &session.namespace, shards).await;
        lines.extend(used.map(|[_, bytes]| line("used_memory_dataset", bytes)));
    }
    if redis.access.may_monitor(context) {
        for (title, lines) in for_monitors(&session.shared) {
            match sections.iter_mut().find(|section| section.0 == title) {
                Some(section) => section.1 += &lines,
                // Redis lists the cluster last.
                None => sections.insert(sections.len() - 1, (title, lines)),
            }
        }
    }
    let keyspace = databases::known(redis).into_iter().map(|(number, namespace)| async move {
        // A port that divides slots has only database 0.
        let is_served = number == 0 || session.shared.slot_namespace().is_none();
        let shards = session.visible_shards().await.ok().filter(|_| is_served)?;
        let [keys, _] =
            redis.control.visible_size(context, &namespace, shards).await.filter(|it| it[0] > 0)?;
        let expiring = redis.control.expiring_keys(&namespace, shards).await;
        let avg_ttl = (expiring.total_ttl_ms / expiring.keys.max(1) as f64) as u64;
        Some(format!(
            "db{number}:keys={keys},expires={},avg_ttl={avg_ttl}\n",
            expiring.keys.min(keys)
        ))
    });
    if is_wanted("Keyspace", args) {
        sections.push(("Keyspace", join_all(keyspace).await.into_iter().flatten().collect()));
    }
    select_sections(&sections, args)
}

/// The resident memory of the process and its peak, where the system reports them.
pub(super) fn resident_bytes() -> [Option<u64>; 2] {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    ["VmRSS:", "VmHWM:"].map(|field| {
        let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        kib.and_then(|kib| kib.trim().parse().ok()).map(|kib: u64| kib << 10)
    })
}

fn memory((max_bytes, policy): (u64, &str)) -> String {
    let [resident, peak] = resident_bytes();
    let fields =
        [("used_memory", resident), ("used_memory_rss", resident), ("used_memory_peak", peak)];
    let sizes = fields.map(|(name, bytes)| size(name, bytes));
    sizes.concat() + &size("maxmemory", Some(max_bytes)) + &lines! { maxmemory_policy: policy }
}

/// The sections of a caller without `monitor`, and of a script. `settings` are `maxmemory` and its policy.
pub(super) fn for_any_caller(shared: &Shared, settings: (u64, &str)) -> Sections {
    let (redis, uptime) = (&shared.redis, shared.started.elapsed().as_secs());
    let [channels, patterns, shards] = redis.hub.local_topics();
    let server = lines! {
        redis_version: REDIS_VERSION,
        redis_mode: shared.kind.mode(),
        server_name: "flaredb",
        flaredb_version: env!("CARGO_PKG_VERSION"),
        flaredb_store_id: redis.store_id,
        arch_bits: usize::BITS,
        run_id: &shared.run_id,
        tcp_port: shared.port,
        server_time_usec: redis.unix_ms().saturating_mul(1000),
        uptime_in_seconds: uptime,
        uptime_in_days: uptime / 86_400,
        availability_zone: redis.control.zone(),
    };
    let [trackers, tracked_reads, tracked_keys, tracked_prefixes] = redis.tracking_counts();
    let clients = lines! {
        connected_clients: shared.permits.open(Kind::Client),
        maxclients: shared.permits.max_clients(),
        blocked_clients: redis.blocked_clients(),
        tracking_clients: trackers,
        pubsub_clients: redis.hub.stats().subscribers,
    };
    let is_durable = redis.store.settings().is_durable;
    let saves = redis.control.saves();
    let (took, has_failed) = saves.last_attempt.unzip();
    let seconds = |time: Option<std::time::Duration>| time.map_or(-1, |it| it.as_secs() as i64);
    let persistence = lines! {
        loading: u8::from(saves.is_loading),
        async_loading: 0,
        rdb_changes_since_last_save: saves.unsaved.unwrap_or(1),
        rdb_bgsave_in_progress: u8::from(saves.running_since.is_some()),
        rdb_last_save_time: saves.last_at,
        rdb_last_bgsave_status: if has_failed == Some(true) { "err" } else { "ok" },
        rdb_last_bgsave_time_sec: seconds(took),
        rdb_current_bgsave_time_sec: seconds(saves.running_since.map(|it| it.elapsed())),
        rdb_saves: saves.count,
        aof_enabled: u8::from(is_durable),
        aof_rewrite_in_progress: 0,
    };
    let stats = lines! {
        pubsub_channels: channels,
        pubsub_patterns: patterns,
        pubsubshard_channels: shards,
        evicted_keys: redis.control.removals().evicted(),
        tracking_total_keys: tracked_keys,
        tracking_total_items: tracked_reads,
        tracking_total_prefixes: tracked_prefixes,
    };
    let replication = match shared.replica_of() {
        None => lines! { role: "master", connected_slaves: 0 },
        Some((host, port)) => lines! {
            role: "slave", master_host: host, master_port: port, master_link_status: "up", connected_slaves: 0,
        },
    };
    vec![
        ("Server", server),
        ("Clients", clients),
        ("Memory", memory(settings)),
        ("Persistence", persistence),
        ("Stats", stats),
        ("Replication", replication),
        ("Modules", String::new()),
        ("Cluster", lines! { cluster_enabled: u8::from(shared.kind == super::Port::Cluster) }),
    ]
}

/// The further lines for a caller with `monitor`.
fn for_monitors(shared: &Shared) -> Sections {
    let (redis, (commands, latencies)) = (&shared.redis, shared.redis.stats.commands.sections());
    let (totals, errors) = (redis.stats.totals(redis), Vec::from_iter(redis.stats.errors()));
    let [hits, misses] = redis.stats.lookups();
    let os = format!("{} {}", std::env::consts::OS, std::env::consts::ARCH);
    let stats = lines! {
        total_connections_received: totals.connections,
        total_commands_processed: totals.commands,
        instantaneous_ops_per_sec: redis.stats.commands_per_second(),
        total_net_input_bytes: totals.received_bytes,
        total_net_output_bytes: totals.sent_bytes,
        rejected_connections: shared.permits.refused(),
        expired_keys: redis.control.removals().expired(),
        keyspace_hits: hits,
        keyspace_misses: misses,
        total_error_replies: errors.iter().map(|(_, count)| count).sum::<u64>(),
        flaredb_repeated_jobs: redis.jobs.repeated.load(std::sync::atomic::Ordering::Relaxed),
        flaredb_commits_ahead: redis.jobs.commits_ahead.load(std::sync::atomic::Ordering::Relaxed),
    };
    let cpu = host::cpu_seconds().map(|[user, system]| {
        lines! { used_cpu_sys: format!("{system:.6}"), used_cpu_user: format!("{user:.6}") }
    });
    let errors = errors.iter().map(|(code, count)| format!("errorstat_{code}:count={count}\n"));
    vec![
        ("Server", lines! { os: os, process_id: std::process::id() }),
        ("Memory", size("total_system_memory", shared.memory_limit_bytes)),
        ("Stats", stats),
        ("CPU", cpu.unwrap_or_default()),
        ("Commandstats", commands),
        ("Errorstats", errors.collect()),
        ("Latencystats", latencies),
    ]
}
