//! The table of keys, with their types, ranges, flags and reload behaviour.
//!
//! Every schema field has exactly one row, except the maps `cluster.peers` and `namespaces`, and `resp.directives`.
//! Flags, parsing, printing and reloading all use that row, so they cannot disagree.
//!
//! Mark a row [`Reload::Live`] only if the server reads the value again on each use.

use rdb_proto::policies::{MAX_STALENESS, MAX_UNREPLICATED};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cli::{Cli, Flag};
use super::domain::{Mode, STORE_IDS, parse_atomics, parse_durability, parse_mode};
use super::error::Problem;
use super::schema::{AUTO_STORE_ID, Config, EngineKind, LogFormat, NamespaceConfig, Rebuild};
use super::secret::Secret;
use super::value::Value;
use rdb_redis_server::directives::{MAX_SCRIPT_TIMEOUT, MAX_SLOW_REQUESTS};
use rdb_runtime::units::{ByteSize, show_duration};

/// The time at which a changed value takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reload {
    /// On reload.
    Live,
    /// When the process starts again.
    Restart,
}

/// One key of `T`: the whole configuration, or one namespace.
pub(crate) struct Key<T: 'static> {
    /// The section; empty for a key of a namespace.
    pub(crate) section: &'static str,
    pub(crate) name: &'static str,
    pub(crate) reload: Reload,
    /// The field of [`Cli`] that sets the key; empty for a key of a namespace.
    pub(crate) flag: &'static str,
    /// The value of that flag, if it was given.
    pub(crate) flag_value: fn(&Cli) -> Option<Value>,
    /// Reads `value` and stores it.
    pub(crate) set: fn(&mut T, &Value) -> Result<(), Problem>,
    /// The value as a TOML literal; `None` where it is not set and has no default.
    pub(crate) show: fn(&T) -> Option<String>,
    /// Copies the value from another `T`.
    pub(crate) copy: fn(&T, &mut T),
}

impl<T> Key<T> {
    /// `section.name`.
    pub(crate) fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }
}

/// The section that holds one table per namespace.
pub(crate) const NAMESPACES: &str = "namespaces";
/// The key of `[cluster]` that holds one entry per store.
pub(crate) const PEERS: &str = "peers";
/// All sections.
pub(crate) const SECTIONS: [&str; 15] = [
    "store",
    "cluster",
    "consistency",
    "raft",
    NAMESPACES,
    "storage",
    "placement",
    "limits",
    "tls",
    "auth",
    "audit",
    "http",
    "resp",
    "log",
    "slowlog",
];

pub(crate) const MODES: &str = "a mode (strong or eventual)";

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const MONTH: Duration = Duration::from_secs(30 * 86_400);
const CENTURY: Duration = Duration::from_secs(36_500 * 86_400);

const ZERO_BYTES: ByteSize = ByteSize::from_bytes(0);
const BYTE: ByteSize = ByteSize::from_bytes(1);
const KIB: ByteSize = ByteSize::from_kib(1);
const MIB: ByteSize = ByteSize::from_mib(1);
const GIB: ByteSize = ByteSize::from_mib(1024);
/// The highest setting of `max_key`, and therefore the longest key that can exist.
pub(crate) const LARGEST_KEY: ByteSize = MIB;
/// A value and its key must fit in one message between stores, regardless of other settings.
pub(super) const LARGEST_VALUE: ByteSize = ByteSize::from_mib(12);
const TIB: ByteSize = ByteSize::from_mib(1024 * 1024);

/// Defines a row: the field, its reload behaviour, its parser and its formatter. `as` names the
/// flag, if its name differs from the field's.
macro_rules! key {
    ($section:ident.$field:ident, $($rest:tt)*) => {
        key!($section.$field as $field, $($rest)*)
    };
    ($section:ident.$field:ident as $flag:ident, $reload:ident, $read:expr, $show:expr) => {
        Key {
            section: stringify!($section),
            name: stringify!($field),
            reload: Reload::$reload,
            flag: stringify!($flag),
            flag_value: |cli: &Cli| cli.$flag.value(),
            set: |config: &mut Config, value: &Value| {
                config.$section.$field = $read(value)?;
                Ok(())
            },
            show: |config: &Config| $show(&config.$section.$field),
            copy: |from: &Config, to: &mut Config| {
                to.$section.$field = from.$section.$field.clone()
            },
        }
    };
}

/// Defines a row for a namespace key. These are all live.
macro_rules! namespace_key {
    ($field:ident, $read:expr, $show:expr) => {
        Key {
            section: "",
            name: stringify!($field),
            reload: Reload::Live,
            flag: "",
            flag_value: |_| None,
            set: |namespace: &mut NamespaceConfig, value: &Value| {
                namespace.$field = $read(value)?;
                Ok(())
            },
            show: |namespace: &NamespaceConfig| $show(&namespace.$field),
            copy: |from: &NamespaceConfig, to: &mut NamespaceConfig| {
                to.$field = from.$field.clone()
            },
        }
    };
}

/// All keys except the maps, in the order of the documentation.
pub(crate) static KEYS: &[Key<Config>] = &[
    key!(store.id as store_id, Restart, store_id_or_auto, |id: &u16| match *id {
        AUTO_STORE_ID => text(&"auto"),
        id => bare(&id),
    }),
    key!(store.addr, Restart, Value::socket_addr, text),
    key!(store.http_addr, Restart, Value::socket_addr, text),
    key!(store.advertise_addr, Restart, |v: &Value| v.host_port().map(Some), optional_text),
    key!(store.zone, Restart, Value::zone, optional_text),
    key!(store.data_dir, Restart, Value::path, path),
    key!(
        store.engine,
        Restart,
        |v: &Value| v.word(EngineKind::parse, "an engine (rocksdb or memory)"),
        text
    ),
    key!(
        store.shutdown_delay,
        Live,
        // Process supervisors wait about this long at most before they kill a process.
        |v: &Value| v.duration(Duration::ZERO..=MINUTE),
        duration
    ),
    key!(cluster.name as cluster_name, Restart, Value::name, text),
    key!(cluster.join, Restart, Value::host_ports, list),
    // A cluster has at most as many stores as there are ids.
    key!(cluster.bootstrap_expect, Restart, |v: &Value| store_id(v).map(Some), optional_bare),
    key!(cluster.replace_lost, Restart, Value::boolean, bare),
    key!(cluster.replace, Restart, |v: &Value| store_id(v).map(Some), optional_bare),
    key!(cluster.non_voting, Restart, Value::boolean, bare),
    key!(cluster.separate_from, Restart, Value::cluster_ids, list),
    key!(consistency.default_mode, Restart, mode, text),
    key!(consistency.quorum_timeout, Live, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(consistency.request_timeout, Live, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(consistency.switch_timeout, Live, |v: &Value| v.duration(MS..=DAY), duration),
    key!(consistency.seal_timeout, Live, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(consistency.mismatch_after, Live, |v: &Value| v.duration(MS..=DAY), duration),
    key!(consistency.max_clock_skew, Restart, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(consistency.request_id_retention, Restart, |v: &Value| v.duration(MS..=MONTH), duration),
    key!(consistency.auto_create, Live, Value::boolean, bare),
    key!(raft.heartbeat, Restart, |v: &Value| v.duration(MS..=MINUTE), duration),
    key!(raft.election_min, Restart, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(raft.election_max, Restart, |v: &Value| v.duration(MS..=HOUR), duration),
    key!(raft.snapshot_after, Restart, |v: &Value| v.integer(1..=1_000_000_000), bare),
    key!(raft.max_batch, Restart, |v: &Value| v.integer(1..=65_536), bare),
    key!(
        storage.memory,
        Restart,
        |v: &Value| v.size(ZERO_BYTES..=ZERO_BYTES).or_else(|_| v.size(super::MIN_MEMORY..=TIB)),
        text
    ),
    key!(storage.reserve, Restart, |v: &Value| v.size(ZERO_BYTES..=TIB), text),
    key!(storage.scrub_interval, Live, |v: &Value| v.duration(Duration::ZERO..=CENTURY), duration),
    key!(storage.scrub_rate, Live, |v: &Value| v.size(ZERO_BYTES..=TIB), text),
    key!(storage.rebuild, Restart, |v: &Value| v.word(Rebuild::parse, "auto, force or off"), text),
    key!(placement.dead_after, Live, |v: &Value| v.duration(SECOND..=CENTURY), duration),
    key!(placement.return_after, Live, |v: &Value| v.duration(SECOND..=CENTURY), duration),
    key!(placement.region_size, Live, |v: &Value| v.size(KIB..=TIB), text),
    key!(
        placement.move_rate,
        Live,
        // A source drops a snapshot that is not read for a minute.
        |v: &Value| v.size(ZERO_BYTES..=ZERO_BYTES).or_else(|_| v.size(MIB..=TIB)),
        text
    ),
    key!(limits.max_key, Live, |v: &Value| v.size(BYTE..=LARGEST_KEY), text),
    key!(limits.max_value, Live, |v: &Value| v.size(BYTE..=LARGEST_VALUE), text),
    key!(limits.max_request, Restart, |v: &Value| v.size(KIB..=GIB), text),
    key!(limits.max_inflight, Restart, |v: &Value| v.integer(1..=1_000_000), bare),
    key!(limits.max_connections, Restart, |v: &Value| v.integer(1..=1_000_000), bare),
    key!(limits.origin_log, Live, |v: &Value| v.size(KIB..=TIB), text),
    key!(limits.watch_history, Restart, |v: &Value| v.integer(1..=100_000_000), bare),
    key!(tls.ca as tls_ca, Restart, optional_file, file),
    key!(tls.cert as tls_cert, Restart, optional_file, file),
    key!(tls.key as tls_key, Restart, optional_file, file),
    key!(auth.insecure, Restart, Value::boolean, bare),
    key!(auth.root_token_file, Restart, optional_file, file),
    key!(auth.max_grant_age, Live, max_grant_age, duration),
    key!(auth.requirepass, Live, Secret::password, optional_text),
    key!(auth.requirepass_file, Live, optional_file, file),
    key!(auth.aclfile, Live, optional_file, file),
    Key {
        set: |config, value| Secret::add_users(&mut config.auth.users, value),
        ..key!(auth.users as acl_user, Live, Secret::list, list)
    },
    key!(audit.file as audit_file, Restart, optional_file, file),
    key!(http.allowed_hosts, Live, Value::hosts, list),
    key!(resp.addr as resp_addr, Restart, |v: &Value| v.socket_addr().map(Some), optional_text),
    Key {
        // Each `--resp-db` may itself be a comma-separated list.
        flag_value: |cli| (!cli.resp_db.is_empty()).then(|| Value::Bare(cli.resp_db.join(","))),
        ..key!(resp.databases as resp_db, Live, Value::databases, databases)
    },
    key!(resp.numbered_databases, Live, |v: &Value| v.boolean().map(Some), optional_bare),
    key!(resp.script_timeout, Live, |v: &Value| v.duration(MS..=MAX_SCRIPT_TIMEOUT), duration),
    key!(resp.sentinel_addr, Restart, |v: &Value| v.socket_addr().map(Some), optional_text),
    key!(resp.sentinel_name, Restart, Value::sentinel_name, text),
    key!(resp.sentinel_anonymous, Live, Value::boolean, bare),
    key!(resp.sentinel_list_zones, Live, Value::boolean, bare),
    key!(
        resp.cluster_addr as resp_cluster_addr,
        Restart,
        |v: &Value| v.socket_addr().map(Some),
        optional_text
    ),
    key!(resp.advertise_addr as resp_advertise_addr, Restart, Value::announced, optional_text),
    key!(resp.sentinel_advertise_addr, Restart, Value::announced, optional_text),
    key!(
        resp.cluster_advertise_addr as resp_cluster_advertise_addr,
        Restart,
        Value::announced,
        optional_text
    ),
    key!(resp.plaintext as resp_plaintext, Live, Value::boolean, bare),
    key!(resp.protected_mode as resp_protected_mode, Live, Value::boolean, bare),
    key!(resp.stale_reads as resp_stale_reads, Live, Value::boolean, bare),
    key!(
        resp.timeout as resp_timeout,
        Live,
        |v: &Value| v.duration(Duration::ZERO..=CENTURY),
        duration
    ),
    key!(
        resp.latency_threshold as resp_latency_threshold,
        Live,
        |v: &Value| v.duration(Duration::ZERO..=MONTH),
        duration
    ),
    key!(log.level as log_level, Live, Value::log_level, text),
    key!(
        log.format as log_format,
        Restart,
        |v: &Value| v.word(LogFormat::parse, "a log format (text or json)"),
        text
    ),
    key!(
        slowlog.threshold as slowlog_threshold,
        Live,
        |v: &Value| v.duration(Duration::ZERO..=HOUR),
        duration
    ),
    key!(
        slowlog.max_len as slowlog_max_len,
        Live,
        |v: &Value| v.integer(0..=MAX_SLOW_REQUESTS),
        bare
    ),
];

/// Every key of `[namespaces.NAME]`.
pub(crate) static NAMESPACE_KEYS: &[Key<NamespaceConfig>] = &[
    namespace_key!(mode, |v: &Value| mode(v).map(Some), optional_text),
    namespace_key!(
        durability,
        |v: &Value| v.word(parse_durability, "a durability (sync or relaxed)"),
        text
    ),
    namespace_key!(max_lag, |v: &Value| v.duration(MS..=MONTH).map(Some), optional_duration),
    namespace_key!(ttl, |v: &Value| v.duration(MS..=CENTURY).map(Some), optional_duration),
    namespace_key!(conflict_log, |v: &Value| v.size(KIB..=TIB).map(Some), optional_text),
    namespace_key!(
        atomics,
        |v: &Value| v.word(parse_atomics, "an atomics policy (reject or local)"),
        text
    ),
    namespace_key!(
        max_staleness,
        |v: &Value| v.duration(MAX_STALENESS).map(Some),
        optional_duration
    ),
    namespace_key!(
        max_unreplicated,
        |v: &Value| v.duration(MAX_UNREPLICATED).map(Some),
        optional_duration
    ),
    namespace_key!(keyspace_events, Value::classes, text),
];

/// The key `name` of `section`.
pub(crate) fn find(section: &str, name: &str) -> Option<&'static Key<Config>> {
    KEYS.iter().find(|key| key.section == section && key.name == name)
}

/// The key `name` of a namespace.
pub(crate) fn find_namespace_key(name: &str) -> Option<&'static Key<NamespaceConfig>> {
    NAMESPACE_KEYS.iter().find(|key| key.name == name)
}

/// The names of the keys that `section` has.
pub(crate) fn names_in(section: &str) -> impl Iterator<Item = &'static str> {
    let peers = (section == "cluster").then_some(PEERS);
    KEYS.iter().filter(move |key| key.section == section).map(|key| key.name).chain(peers)
}

/// The dotted path of a namespace's key, or of the namespace for an empty `key`.
pub(crate) fn namespace_path(name: &str, key: &str) -> String {
    let namespace = format!("{NAMESPACES}.{}", dotted(name));
    if key.is_empty() { namespace } else { format!("{namespace}.{}", dotted(key)) }
}

/// A name as part of a dotted path: quoted unless it is a bare TOML key.
pub(crate) fn dotted(name: &str) -> String {
    let bare = !name.is_empty()
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-'));
    if bare { name.to_owned() } else { super::value::quoted(name) }
}

fn store_id(value: &Value) -> Result<u16, Problem> {
    const IDS: RangeInclusive<u64> = *STORE_IDS.start() as u64..=*STORE_IDS.end() as u64;
    let id = value.integer(IDS)?;
    // The range fits in a u16, so the cast is lossless.
    Ok(id as u16)
}

fn store_id_or_auto(value: &Value) -> Result<u16, Problem> {
    let auto = value.word(|word| (word == "auto").then_some(AUTO_STORE_ID), "auto");
    auto.or_else(|_| store_id(value))
}

fn mode(value: &Value) -> Result<Mode, Problem> {
    value.word(parse_mode, MODES)
}

fn bare(value: &impl ToString) -> Option<String> {
    Some(value.to_string())
}

/// A TOML string. Rust's escapes differ from TOML's in rare control characters only.
fn text(value: &impl Display) -> Option<String> {
    Some(toml::Value::String(value.to_string()).to_string())
}

fn path(value: &Path) -> Option<String> {
    text(&value.display())
}

fn databases(value: &BTreeMap<u32, String>) -> Option<String> {
    list(&Vec::from_iter(value.iter().map(|(number, name)| format!("{number}={name}"))))
}

fn optional_file(value: &Value) -> Result<Option<PathBuf>, Problem> {
    value.path().map(Some)
}

fn file(value: &Option<PathBuf>) -> Option<String> {
    value.as_deref().and_then(path)
}

/// Tokens are confirmed four times a second, so a limit below a second could not be met.
fn max_grant_age(value: &Value) -> Result<Duration, Problem> {
    let off = value.duration(Duration::ZERO..=Duration::ZERO);
    off.or_else(|_| value.duration(Duration::from_secs(1)..=CENTURY))
}

fn optional_bare(value: &Option<impl ToString>) -> Option<String> {
    value.as_ref().and_then(bare)
}

fn optional_text(value: &Option<impl Display>) -> Option<String> {
    value.as_ref().and_then(text)
}

fn duration(value: &Duration) -> Option<String> {
    text(&show_duration(*value))
}

fn optional_duration(value: &Option<Duration>) -> Option<String> {
    value.as_ref().and_then(duration)
}

/// Returns `None` for an empty list, so that a hidden key is not printed.
fn list(values: &[impl Display]) -> Option<String> {
    let items: Vec<String> = values.iter().filter_map(text).collect();
    (!items.is_empty()).then(|| format!("[{}]", items.join(", ")))
}
