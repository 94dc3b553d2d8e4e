//! The typed configuration of a store, with its defaults.
//!
//! [`super::load`] validates a `Config`. One that is built directly, as in tests and the demo, is
//! not validated.

use rdb_redis_server::Port;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::domain::{Atomics, Classes, Durability, Mode};
use super::redis::Directives;
use super::secret::Secret;
use rdb_runtime::units::ByteSize;

/// Everything that can be configured about one store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    /// This store's id, addresses and data directory.
    pub store: StoreConfig,
    /// Cluster membership.
    pub cluster: ClusterConfig,
    /// Consistency modes and timeouts.
    pub consistency: ConsistencyConfig,
    /// Timing and batching of consensus.
    pub raft: RaftConfig,
    /// Namespaces that this store declares, by name.
    pub namespaces: BTreeMap<String, NamespaceConfig>,
    /// Memory, disk space and scrubs.
    pub storage: StorageConfig,
    /// Bounds on what clients may send and hold.
    pub limits: LimitsConfig,
    /// Certificates.
    pub tls: TlsConfig,
    /// Tokens.
    pub auth: AuthConfig,
    /// The audit log.
    pub audit: AuditConfig,
    /// The HTTP port.
    pub http: HttpConfig,
    /// The Redis port.
    pub resp: RespConfig,
    /// Log level and format.
    pub log: LogConfig,
    /// Moves and splits of regions.
    pub placement: PlacementConfig,
    /// The log of slow requests.
    pub slowlog: SlowlogConfig,
}

/// The value of `store.id` that stands for `auto`: the id of the data directory, which the cluster assigns to an empty one.
pub const AUTO_STORE_ID: u16 = 0;

/// `[store]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// The id of this store, 1 to 1023, or [`AUTO_STORE_ID`]; fixed for the life of a data directory.
    pub id: u16,
    /// The gRPC listen address, for clients and other stores.
    pub addr: SocketAddr,
    /// The HTTP listen address, for the API, metrics and probes.
    pub http_addr: SocketAddr,
    /// The `host:port` at which others reach this store, if it differs from `addr`.
    pub advertise_addr: Option<String>,
    /// The failure domain, such as a rack or an availability zone, over which replicas are spread.
    pub zone: Option<String>,
    /// The data directory, created if missing.
    pub data_dir: PathBuf,
    /// The storage engine.
    pub engine: EngineKind,
    /// How long the store keeps serving after a shutdown request, while `/readyz` reports it as unready.
    pub shutdown_delay: Duration,
}

/// A storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// RocksDB, on disk.
    Rocksdb,
    /// In memory, for tests. Data is lost at exit.
    Memory,
}

/// `[cluster]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The name of the cluster, for logs and status pages.
    pub name: String,
    /// The initial members as configured, from store id to `host:port`. This store may be omitted; [`Config::members`]
    /// adds it.
    pub peers: BTreeMap<u16, String>,
    /// `host:port` of members of a cluster to join. After joining, they are used to find stores whose address changed.
    pub join: Vec<String>,
    /// With [`AUTO_STORE_ID`]: form a cluster of the stores in `join`, at least this many, if all of them are empty.
    pub bootstrap_expect: Option<u16>,
    /// With [`AUTO_STORE_ID`]: remove the dead members that had this store's address.
    pub replace_lost: bool,
    /// With `join`: a dead store to remove.
    pub replace: Option<u16>,
    /// With `join`: whether this store joins as a replica that does not vote.
    pub non_voting: bool,
    /// Ids of other clusters that still list this store's id and address. Their handshakes do not stop this store.
    pub separate_from: Vec<String>,
}

/// `[consistency]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsistencyConfig {
    /// The mode of undeclared namespaces.
    pub default_mode: Mode,
    /// The store returns `NO_QUORUM` after this long without a leader that has a quorum.
    pub quorum_timeout: Duration,
    /// The timeout of requests that set no deadline.
    pub request_timeout: Duration,
    /// The time that a mode switch may wait for the stores before it is aborted.
    pub switch_timeout: Duration,
    /// The time that a switch waits for an unresponsive store while writes are paused.
    pub seal_timeout: Duration,
    /// After this long a store that has not applied the cluster's mode is reported.
    pub mismatch_after: Duration,
    /// The maximum clock difference between stores.
    pub max_clock_skew: Duration,
    /// The time for which request ids are kept to deduplicate retries.
    pub request_id_retention: Duration,
    /// Whether the first write to an unknown namespace creates it.
    pub auto_create: bool,
}

/// `[raft]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// A follower that hears no leader campaigns after `election_max` plus a random time between
    /// this and `election_max`.
    pub election_min: Duration,
    /// The leader lease, and the upper bound of the random wait that follows it.
    pub election_max: Duration,
    /// Log entries between two snapshots.
    pub snapshot_after: u64,
    /// Maximum writes per log entry.
    pub max_batch: u64,
}

/// `[namespaces.NAME]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceConfig {
    /// The mode that this store declares; `None` declares none (see [`Config::mode_of`]).
    pub mode: Option<Mode>,
    /// The point at which an eventual write is acknowledged.
    pub durability: Durability,
    /// The replication lag beyond which a replica of an eventual namespace is logged and counted; `None` for
    /// no bound.
    pub max_lag: Option<Duration>,
    /// The TTL of records written without one. `None` means that they never expire.
    pub ttl: Option<Duration>,
    /// The size limit of the conflict log in each region. `None` means a share of the disk.
    pub conflict_log: Option<ByteSize>,
    /// Whether an eventual namespace runs conditions, increments and transactions on the receiving store.
    pub atomics: Atomics,
    /// How far a Redis read of a strong namespace may be behind after `READONLY`; `None` keeps it linearizable.
    pub max_staleness: Option<Duration>,
    /// The age of an eventual write that no other zone has synced, at which its store rejects writes; `None` for no bound.
    pub max_unreplicated: Option<Duration>,
    /// The keyspace notifications for Redis clients.
    pub keyspace_events: Classes,
}

/// The smallest `storage.memory`.
pub const MIN_MEMORY: ByteSize = ByteSize::from_mib(32);

/// `[storage]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    /// Memory for caches and write buffers. 0 selects a quarter of the host's memory or of the cgroup limit.
    pub memory: ByteSize,
    /// Disk space reserved for deletes and compaction. With less free, the store rejects new data.
    /// Capped at a tenth of the file system; 0 disables it.
    pub reserve: ByteSize,
    /// Time between the starts of two background scrubs; 0 disables them.
    pub scrub_interval: Duration,
    /// Bytes per second that the background scrub reads; 0 disables it.
    pub scrub_rate: ByteSize,
    /// Whether `rdb-server` replaces corrupt data with that of the other stores. An embedded store never does.
    pub rebuild: Rebuild,
}

/// When a corrupt store rebuilds itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rebuild {
    /// If that loses no acknowledged write.
    Auto,
    /// Even if it loses eventual writes that only this store held.
    Force,
    /// Never.
    Off,
}

/// `[limits]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitsConfig {
    /// The longest key.
    pub max_key: ByteSize,
    /// The largest value.
    pub max_value: ByteSize,
    /// The largest message, a batch included.
    pub max_request: ByteSize,
    /// Maximum concurrent requests per store. Further ones get `OVERLOADED`.
    pub max_inflight: u64,
    /// Maximum client connections, not counting other stores.
    pub max_connections: u64,
    /// Bytes of writes that an eventual namespace retains per region for offline replicas.
    pub origin_log: ByteSize,
    /// Past changes that a namespace keeps in a region for watches.
    pub watch_history: u64,
}

/// `[tls]`: PEM files. All three are set, or none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsConfig {
    /// The trusted CA certificates.
    pub ca: Option<PathBuf>,
    /// This store's certificate chain.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
}

/// `[auth]`
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthConfig {
    /// Whether other hosts are served while callers need no password or token, and may join as stores without TLS.
    pub insecure: bool,
    /// Enables auth, with the secret in this file as the root token. Each secret is applied once, so a new one replaces
    /// a lost root token.
    pub root_token_file: Option<PathBuf>,
    /// The time for which the store uses tokens that it cannot confirm with a quorum. Zero means no limit.
    pub max_grant_age: Duration,
    /// The password of the user `default`.
    pub requirepass: Option<Secret>,
    /// A file that holds that password.
    pub requirepass_file: Option<PathBuf>,
    /// A file of users, in the format of Redis.
    pub aclfile: Option<PathBuf>,
    /// Further users, each as `NAME RULE...`.
    pub users: Vec<Secret>,
}

impl AuthConfig {
    /// Whether it sets any password or user.
    pub(crate) fn declares_users(&self) -> bool {
        self.requirepass.is_some()
            || self.requirepass_file.is_some()
            || self.aclfile.is_some()
            || !self.users.is_empty()
    }
}

impl Config {
    /// Whether the Redis ports reject other hosts while no password is needed.
    pub(crate) fn protects_redis_ports(&self) -> bool {
        self.resp.protected_mode && !self.auth.insecure
    }
}

/// `[audit]`
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuditConfig {
    /// Replaces `audit.log` in the data directory.
    pub file: Option<PathBuf>,
}

/// `[http]`
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HttpConfig {
    /// If not empty, the only names that a request's `Host` may have.
    pub allowed_hosts: Vec<String>,
}

/// `[resp]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RespConfig {
    /// The listen address for the Redis protocol. `None` disables it.
    pub addr: Option<SocketAddr>,
    /// The namespaces of database numbers. 0 is `default` unless it is listed.
    pub databases: BTreeMap<u32, String>,
    /// Whether unmapped databases 1 to 15 are the namespaces `db1` to `db15`. `None` uses the cluster's default.
    pub numbered_databases: Option<bool>,
    /// How long a Lua script may run.
    pub script_timeout: Duration,
    /// The listen address for Sentinel clients. `None` disables it.
    pub sentinel_addr: Option<SocketAddr>,
    /// The name that Sentinel clients ask for.
    pub sentinel_name: String,
    /// Whether discovery on the Sentinel port needs no token.
    pub sentinel_anonymous: bool,
    /// Whether Sentinel lists the names of the zones too. It resolves them either way.
    pub sentinel_list_zones: bool,
    /// The listen address for Cluster clients. `None` disables it.
    pub cluster_addr: Option<SocketAddr>,
    /// The `host` or `host:port` announced for `addr`. Its host is the default for the other two ports.
    pub advertise_addr: Option<String>,
    /// The `host` or `host:port` announced for `sentinel_addr`.
    pub sentinel_advertise_addr: Option<String>,
    /// The `host` or `host:port` announced for `cluster_addr`.
    pub cluster_advertise_addr: Option<String>,
    /// Whether the Redis ports of a store with TLS also accept connections without it.
    pub plaintext: bool,
    /// If false, the Redis ports serve other hosts even while no password is needed.
    pub protected_mode: bool,
    /// Whether connections read as after `READONLY`, until they send `READWRITE`.
    pub stale_reads: bool,
    /// How long a connection may be idle. Zero means no limit.
    pub timeout: Duration,
    /// A batch of commands that takes this long is a sample of `LATENCY`. Zero records none.
    pub latency_threshold: Duration,
    /// What only the directives of Redis can set.
    pub directives: Directives,
}

impl RespConfig {
    /// The ports that are on, each with its listen address, key and flag.
    pub(crate) fn ports(&self) -> Vec<(Port, (SocketAddr, &'static str, &'static str))> {
        let all = [
            (Port::Data, self.addr, "resp.addr", "resp-addr"),
            (Port::Sentinel, self.sentinel_addr, "resp.sentinel_addr", "sentinel-addr"),
            (Port::Cluster, self.cluster_addr, "resp.cluster_addr", "resp-cluster-addr"),
        ];
        all.into_iter()
            .filter_map(|(port, addr, key, flag)| Some((port, (addr?, key, flag))))
            .collect()
    }
}

impl Default for RespConfig {
    fn default() -> RespConfig {
        RespConfig {
            addr: None,
            databases: BTreeMap::new(),
            numbered_databases: None,
            script_timeout: Duration::from_secs(5),
            sentinel_addr: None,
            sentinel_name: "mymaster".to_owned(),
            sentinel_anonymous: false,
            sentinel_list_zones: false,
            cluster_addr: None,
            advertise_addr: None,
            sentinel_advertise_addr: None,
            cluster_advertise_addr: None,
            plaintext: false,
            protected_mode: true,
            stale_reads: false,
            timeout: Duration::ZERO,
            latency_threshold: Duration::ZERO,
            directives: Directives::default(),
        }
    }
}

/// `[log]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// `off`, `error`, `warn`, `info`, `debug` or `trace`, optionally followed by comma-separated `target=level` pairs.
    pub level: String,
    /// The format of log lines.
    pub format: LogFormat,
}

/// `[placement]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementConfig {
    /// A store that is silent for this long has its voters replaced.
    pub dead_after: Duration,
    /// A shared region above this size gives its largest namespace a region of its own.
    pub region_size: ByteSize,
    /// The bytes per second at which this store fetches new replicas. Zero means no limit.
    pub move_rate: ByteSize,
    /// Leaders and the announced primary move to a preferred zone once a store there has been healthy for this long.
    pub return_after: Duration,
}

impl Default for PlacementConfig {
    fn default() -> PlacementConfig {
        PlacementConfig {
            dead_after: Duration::from_secs(600),
            region_size: ByteSize::from_mib(1024),
            move_rate: ByteSize::from_mib(64),
            return_after: Duration::from_secs(30),
        }
    }
}

/// `[slowlog]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowlogConfig {
    /// A request that takes at least this long is recorded. Zero records none.
    pub threshold: Duration,
    /// The number of requests that the log keeps.
    pub max_len: u64,
}

impl Default for SlowlogConfig {
    fn default() -> SlowlogConfig {
        SlowlogConfig {
            threshold: Duration::from_millis(100),
            max_len: rdb_diagnostics::slow_log::MAX_REQUESTS as u64,
        }
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// The `host:port` at which other stores and clients reach this store.
    ///
    /// This is `advertise_addr` if set. Otherwise it is this store's peer entry if `addr` listens on all interfaces,
    /// and else `addr`.
    #[must_use]
    pub fn advertised_addr(&self) -> String {
        if let Some(addr) = &self.store.advertise_addr {
            return addr.clone();
        }
        match self.cluster.peers.get(&self.store.id) {
            Some(local) if self.store.addr.ip().is_unspecified() => local.clone(),
            _ => self.store.addr.to_string(),
        }
    }

    /// All initial members, including this store, from store id to `host:port`.
    #[must_use]
    pub fn members(&self) -> BTreeMap<u16, String> {
        let mut members = self.cluster.peers.clone();
        members.insert(self.store.id, self.advertised_addr());
        members
    }

    /// The mode that this store declares for a namespace, or else the default.
    ///
    /// The mode that the cluster has committed takes precedence.
    #[must_use]
    pub fn mode_of(&self, namespace: &str) -> Mode {
        self.namespaces
            .get(namespace)
            .and_then(|declared| declared.mode)
            .unwrap_or(self.consistency.default_mode)
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            id: 1,
            addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 50051)),
            http_addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 50061)),
            advertise_addr: None,
            zone: None,
            data_dir: PathBuf::from("./data"),
            engine: EngineKind::Rocksdb,
            shutdown_delay: Duration::ZERO,
        }
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            name: "flaredb".to_owned(),
            peers: BTreeMap::new(),
            join: Vec::new(),
            replace: None,
            bootstrap_expect: None,
            replace_lost: false,
            non_voting: false,
            separate_from: Vec::new(),
        }
    }
}

impl Default for ConsistencyConfig {
    fn default() -> Self {
        Self {
            default_mode: Mode::Strong,
            quorum_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(10),
            switch_timeout: Duration::from_secs(10),
            seal_timeout: Duration::from_secs(1),
            mismatch_after: Duration::from_secs(10),
            max_clock_skew: Duration::from_millis(500),
            request_id_retention: Duration::from_secs(15 * 60),
            auto_create: true,
        }
    }
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
            snapshot_after: 20_000,
            max_batch: 512,
        }
    }
}

impl Default for NamespaceConfig {
    fn default() -> Self {
        Self {
            mode: None,
            durability: Durability::Sync,
            max_lag: None,
            ttl: None,
            conflict_log: None,
            atomics: Atomics::Reject,
            max_staleness: None,
            max_unreplicated: None,
            keyspace_events: Classes::default(),
        }
    }
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            memory: ByteSize::from_bytes(0),
            // Must fit a compaction, which rewrites a 16 MiB file and the ten below it.
            reserve: ByteSize::from_mib(256),
            scrub_interval: Duration::from_secs(24 * 3600),
            scrub_rate: ByteSize::from_mib(16),
            rebuild: Rebuild::Auto,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            max_key: ByteSize::from_kib(4),
            max_value: ByteSize::from_mib(12),
            max_request: ByteSize::from_mib(16),
            max_inflight: 4096,
            max_connections: 1024,
            origin_log: ByteSize::from_mib(1024),
            watch_history: 10_000,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: "info".to_owned(), format: LogFormat::Text }
    }
}

impl EngineKind {
    /// The engine that is spelled `text`, if there is one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "rocksdb" => Some(Self::Rocksdb),
            "memory" => Some(Self::Memory),
            _ => None,
        }
    }
}

impl Rebuild {
    pub(super) fn parse(text: &str) -> Option<Self> {
        [Self::Auto, Self::Force, Self::Off].into_iter().find(|it| it.to_string() == text)
    }
}

impl fmt::Display for Rebuild {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Force => "force",
            Self::Off => "off",
        })
    }
}

impl LogFormat {
    /// The format that is spelled `text`, if there is one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "text" => Some(Self::Text),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rocksdb => "rocksdb",
            Self::Memory => "memory",
        })
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}
