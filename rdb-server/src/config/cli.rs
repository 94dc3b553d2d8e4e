//! The flags of `rdb-server` and their help. The table in `keys` maps each key to its flag.
//!
//! Values stay as text here, so they are validated and reported together with those of the file.

use std::path::PathBuf;

use clap::Parser;

use super::value::Value;

/// A FlareDB store: one server process with one data directory.
///
/// Without --peer or --join, the store forms a single-store cluster. Flags override environment variables,
/// which override the --config file, which overrides the defaults shown here.
#[derive(Debug, Clone, Default, Parser)]
#[command(name = "rdb-server", version = crate::version::full(), max_term_width = 100, after_long_help = AFTER_HELP)]
pub struct Cli {
    /// Read the configuration from this TOML file (environment: FLAREDB_CONFIG)
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check that a store could start here: the configuration, listen addresses and data directory.
    /// Changes nothing
    #[arg(long)]
    pub check_config: bool,
    /// Print each effective value with its source, as TOML, and exit
    #[arg(long)]
    pub print_config: bool,
    /// After a permanent loss of quorum: report what this data directory holds, make it a new
    /// cluster of one store, and exit
    #[arg(long, conflicts_with_all = ["check_config", "print_config"])]
    pub recover: bool,
    /// With --recover: do not ask for confirmation
    #[arg(long, requires = "recover")]
    pub yes: bool,
    /// With --recover: recover several stores as one cluster. Run it on each to add the store to FILE,
    /// and then on each with --yes
    #[arg(long, requires = "recover", value_name = "FILE")]
    pub survivors: Option<PathBuf>,
    /// With --recover: empty the namespaces that have no surviving replica
    #[arg(long, requires = "recover")]
    pub accept_lost: bool,
    /// With --recover: put the data directory back as it was before its last recovery. What it holds
    /// now is kept in a subdirectory
    #[arg(long, requires = "recover", conflicts_with_all = ["survivors", "accept_lost"])]
    pub undo: bool,

    /// Id of this store, 1 to 1023, fixed for the life of its data directory. With `auto` and --join,
    /// the cluster assigns it [default: 1]
    #[arg(long, value_name = "ID", help_heading = "Store")]
    pub store_id: Option<String>,
    /// gRPC listen address [default: 127.0.0.1:50051]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Store")]
    pub addr: Option<String>,
    /// HTTP listen address, for the API, metrics and probes [default: 127.0.0.1:50061]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Store")]
    pub http_addr: Option<String>,
    /// Address at which clients and other stores reach this store [default: --addr]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Store")]
    pub advertise_addr: Option<String>,
    /// Rack or availability zone; replicas are spread over zones
    #[arg(long, value_name = "NAME", help_heading = "Store")]
    pub zone: Option<String>,
    /// Data directory, created if missing [default: ./data]
    #[arg(long, value_name = "DIR", help_heading = "Store")]
    pub data_dir: Option<String>,
    /// Storage engine: rocksdb, or memory (for tests; data is lost at exit) [default: rocksdb]
    #[arg(long, value_name = "ENGINE", help_heading = "Store")]
    pub engine: Option<String>,
    /// How long to keep serving after SIGTERM while /readyz returns 503, so that load balancers can
    /// react; at most 1m [default: 0ms]
    #[arg(long, value_name = "DURATION", help_heading = "Store")]
    pub shutdown_delay: Option<String>,

    /// Cluster name, used in logs [default: flaredb]
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    pub cluster_name: Option<String>,
    /// An initial cluster member; repeat for each one (this store is optional). Replaces all peers
    /// from the environment and the file
    #[arg(long = "peer", value_name = "ID=HOST:PORT", help_heading = "Cluster")]
    pub peers: Vec<String>,
    /// Join the cluster of the stores at these addresses, with an unused --store-id or auto. A member
    /// looks there for stores that have moved
    #[arg(long, value_name = "HOST:PORT,...", help_heading = "Cluster")]
    pub join: Option<String>,
    /// With --store-id auto: form a new cluster of the stores in --join, which lists at least this many,
    /// once all of them respond and are empty
    #[arg(long, value_name = "STORES", help_heading = "Cluster")]
    pub bootstrap_expect: Option<String>,
    /// With --store-id auto, on an empty directory: remove the dead stores that had this address.
    /// Eventual writes that only they held are lost [default: false]
    #[arg(long, help_heading = "Cluster")]
    pub replace_lost: bool,
    /// With --join: first remove this dead store. Eventual writes that only it held are lost
    #[arg(long, value_name = "ID", help_heading = "Cluster")]
    pub replace: Option<String>,
    /// With --join: hold a replica but do not vote, as at a remote site [default: false]
    #[arg(long, help_heading = "Cluster")]
    pub non_voting: bool,
    /// Keep running although these clusters list this store's id and address as their own member,
    /// or replace the same cluster. After --recover on a copy, name the original cluster to run a clone
    #[arg(long, value_name = "CLUSTER_ID,...", help_heading = "Cluster")]
    pub separate_from: Option<String>,

    /// Declare a namespace's mode, strong or eventual (repeatable)
    #[arg(long, value_name = "NAME=MODE", help_heading = "Consistency")]
    pub namespace_mode: Vec<String>,
    /// Mode of undeclared namespaces: strong or eventual [default: strong]
    #[arg(long, value_name = "MODE", help_heading = "Consistency")]
    pub default_mode: Option<String>,
    /// Return NO_QUORUM after this long without a leader that has a quorum [default: 2s]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub quorum_timeout: Option<String>,
    /// Timeout of requests that set no deadline [default: 10s]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub request_timeout: Option<String>,
    /// Roll back a mode switch that takes longer than this [default: 10s]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub switch_timeout: Option<String>,
    /// How long a switch waits for an unresponsive store while writes are paused [default: 1s]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub seal_timeout: Option<String>,
    /// Report a store that has not applied the cluster's mode after this long [default: 10s]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub mismatch_after: Option<String>,
    /// Maximum clock difference between stores [default: 500ms]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub max_clock_skew: Option<String>,
    /// How long request ids are kept to deduplicate retries [default: 15m]
    #[arg(long, value_name = "DURATION", help_heading = "Consistency")]
    pub request_id_retention: Option<String>,
    /// Whether the first write to an unknown namespace creates it: true or false [default: true]
    #[arg(long, value_name = "BOOL", help_heading = "Consistency")]
    pub auto_create: Option<String>,

    /// Leader heartbeat interval [default: 50ms]
    #[arg(long, value_name = "DURATION", help_heading = "Raft")]
    pub heartbeat: Option<String>,
    /// Lower bound of the random wait that follows the leader lease. A follower that hears no leader
    /// waits for both before it starts an election: 450 to 600 ms by default [default: 150ms]
    #[arg(long, value_name = "DURATION", help_heading = "Raft")]
    pub election_min: Option<String>,
    /// The leader lease, and the upper bound of the random wait that follows it [default: 300ms]
    #[arg(long, value_name = "DURATION", help_heading = "Raft")]
    pub election_max: Option<String>,
    /// Log entries between two snapshots [default: 20000]
    #[arg(long, value_name = "ENTRIES", help_heading = "Raft")]
    pub snapshot_after: Option<String>,
    /// Maximum writes per log entry [default: 512]
    #[arg(long, value_name = "WRITES", help_heading = "Raft")]
    pub max_batch: Option<String>,

    /// Memory for caches and write buffers, 32MiB to 1024GiB; 0 selects a quarter of the host's memory
    /// or of the cgroup limit [default: 0B]
    #[arg(long, value_name = "SIZE", help_heading = "Storage")]
    pub memory: Option<String>,
    /// Disk space reserved for deletes and compaction; with less free, new data is rejected. Capped
    /// at a tenth of the file system; 0 disables it [default: 256MiB]
    #[arg(long, value_name = "SIZE", help_heading = "Storage")]
    pub reserve: Option<String>,
    /// Time between the starts of two background scrubs; 0 disables them [default: 1d]
    #[arg(long, value_name = "DURATION", help_heading = "Storage")]
    pub scrub_interval: Option<String>,
    /// Bytes per second that the background scrub reads; 0 disables it [default: 16MiB]
    #[arg(long, value_name = "SIZE", help_heading = "Storage")]
    pub scrub_rate: Option<String>,
    /// Replace corrupt data with that of the other stores, under a new store id: auto (if no write is
    /// lost), force or off [default: auto]
    #[arg(long, value_name = "WHEN", help_heading = "Storage")]
    pub rebuild: Option<String>,

    /// Replace the voters of a store that is silent for this long [default: 10m]
    #[arg(long, value_name = "DURATION", help_heading = "Placement")]
    pub dead_after: Option<String>,
    /// Split a region above this size: by key if sharded, else by namespace [default: 1GiB]
    #[arg(long, value_name = "SIZE", help_heading = "Placement")]
    pub region_size: Option<String>,
    /// Bytes per second at which this store fetches new replicas; 0 is unlimited [default: 64MiB]
    #[arg(long, value_name = "SIZE", help_heading = "Placement")]
    pub move_rate: Option<String>,
    /// Move leaders to a preferred zone once a store there has been healthy for this long [default: 30s]
    #[arg(long, value_name = "DURATION", help_heading = "Placement")]
    pub return_after: Option<String>,

    /// Maximum key size of new writes [default: 4KiB]
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    pub max_key: Option<String>,
    /// Maximum value size of new writes [default: 12MiB]
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    pub max_value: Option<String>,
    /// Maximum message size, including batches [default: 16MiB]
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    pub max_request: Option<String>,
    /// Maximum concurrent requests [default: 4096]
    #[arg(long, value_name = "REQUESTS", help_heading = "Limits")]
    pub max_inflight: Option<String>,
    /// Maximum client connections, not counting other stores [default: 1024]
    #[arg(long, value_name = "CONNECTIONS", help_heading = "Limits")]
    pub max_connections: Option<String>,
    /// Writes retained for offline replicas, per eventual namespace and region; a replica that
    /// falls further behind needs an anti-entropy sync [default: 1GiB]
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    pub origin_log: Option<String>,
    /// Changes kept in memory for watches, per namespace and region; at most 64 MiB per region
    /// [default: 10000]
    #[arg(long, value_name = "CHANGES", help_heading = "Limits")]
    pub watch_history: Option<String>,

    /// Trusted CA certificates (PEM). With --tls-cert and --tls-key, both ports require TLS
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub tls_ca: Option<String>,
    /// This store's certificate chain, from `flaredb cert store`. Changed files are reloaded
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub tls_cert: Option<String>,
    /// This store's private key
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub tls_key: Option<String>,
    /// Serve other hosts without a password or token, and accept stores there without TLS. Anyone who
    /// can reach a port can then read and change all data [default: false]
    #[arg(long, help_heading = "Security")]
    pub insecure: bool,
    /// Enable auth with the secret in this file as the root token. Each secret is applied once, so a
    /// new one replaces a lost root token
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub root_token_file: Option<String>,
    /// Reject requests once the tokens have not been confirmed with a quorum for this long; 0 for no
    /// limit [default: 0ms]
    #[arg(long, value_name = "DURATION", help_heading = "Security")]
    pub max_grant_age: Option<String>,
    /// The password of the user `default`, which every port then requires. A cluster needs TLS for it
    #[arg(long, value_name = "PASSWORD", allow_hyphen_values = true, help_heading = "Security")]
    pub requirepass: Option<String>,
    /// A file that holds that password
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub requirepass_file: Option<String>,
    /// A file of Redis users and their ACL rules
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub aclfile: Option<String>,
    /// A Redis user, such as 'app on >secret ~app:* +@all'; repeatable
    #[arg(long, value_name = "NAME RULE...", help_heading = "Security")]
    pub acl_user: Vec<String>,
    /// The audit log [default: audit.log in the data directory]
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub audit_file: Option<String>,
    /// Serve only HTTP requests whose Host is one of these
    #[arg(long, value_name = "HOST,...", help_heading = "Security")]
    pub allowed_hosts: Option<String>,

    /// Serve the Redis protocol on this address, such as 127.0.0.1:6379 [default: off]
    #[arg(long, value_name = "ADDR", help_heading = "Redis protocol")]
    pub resp_addr: Option<String>,
    /// Map a database number to a namespace, such as 1=cart, in a new cluster; repeatable. 0 is `default` unless mapped.
    /// `flaredb cluster databases` changes the mapping later
    #[arg(long, value_name = "NUMBER=NAMESPACE", help_heading = "Redis protocol")]
    pub resp_db: Vec<String>,
    /// Whether unmapped databases 1 to 15 are the namespaces db1 to db15, in a new cluster: true or false
    /// [default: true]
    #[arg(long, value_name = "BOOL", help_heading = "Redis protocol")]
    pub numbered_databases: Option<String>,
    /// How long a Lua script may run [default: 5s]
    #[arg(long, value_name = "DURATION", help_heading = "Redis protocol")]
    pub script_timeout: Option<String>,
    /// Answer as a Redis Sentinel on this address, such as 127.0.0.1:26379 [default: off]
    #[arg(long, value_name = "ADDR", help_heading = "Redis protocol")]
    pub sentinel_addr: Option<String>,
    /// The name that Sentinel clients ask for [default: mymaster]
    #[arg(long, value_name = "NAME", help_heading = "Redis protocol")]
    pub sentinel_name: Option<String>,
    /// Whether Sentinel clients may find the primary without a token [default: false]
    #[arg(long, value_name = "BOOL", help_heading = "Redis protocol")]
    pub sentinel_anonymous: Option<String>,
    /// Whether SENTINEL MASTERS also lists the names of the zones, which redis-py needs to use one [default: false]
    #[arg(long, value_name = "BOOL", help_heading = "Redis protocol")]
    pub sentinel_list_zones: Option<String>,
    /// Serve Redis Cluster clients on this address, such as 127.0.0.1:7379 [default: off]
    #[arg(long, value_name = "ADDR", help_heading = "Redis protocol")]
    pub resp_cluster_addr: Option<String>,
    /// Where Sentinel clients reach the Redis port. Its host also applies to the next two [default: the listen address,
    /// or with TLS or a wildcard the host that the store advertises]
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Redis protocol")]
    pub resp_advertise_addr: Option<String>,
    /// Where clients reach the Sentinel port
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Redis protocol")]
    pub sentinel_advertise_addr: Option<String>,
    /// Where clients reach the Cluster port
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Redis protocol")]
    pub resp_cluster_advertise_addr: Option<String>,
    /// With TLS: also accept Redis clients without it [default: false]
    #[arg(long, help_heading = "Redis protocol")]
    pub resp_plaintext: bool,
    /// With false, the Redis ports serve other hosts even while no password is needed [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[arg(help_heading = "Redis protocol")]
    pub resp_protected_mode: Option<String>,
    /// Treat Redis clients as if they had sent READONLY: they read locally from a namespace with
    /// max_staleness [default: false]
    #[arg(long, help_heading = "Redis protocol")]
    pub resp_stale_reads: bool,
    /// Close a Redis connection that is idle for this long; 0 for no limit [default: 0ms]
    #[arg(long, value_name = "DURATION", help_heading = "Redis protocol")]
    pub resp_timeout: Option<String>,
    /// LATENCY records Redis commands that take at least this long; 0 records none [default: 0ms]
    #[arg(long, value_name = "DURATION", help_heading = "Redis protocol")]
    pub resp_latency_threshold: Option<String>,

    /// off, error, warn, info, debug or trace, with optional comma-separated target=level filters
    /// [default: info]
    #[arg(long, value_name = "LEVEL", help_heading = "Log")]
    pub log_level: Option<String>,
    /// text or json [default: text]
    #[arg(long, value_name = "FORMAT", help_heading = "Log")]
    pub log_format: Option<String>,
    /// Record requests that take at least this long; 0 records none [default: 100ms]
    #[arg(long, value_name = "DURATION", help_heading = "Log")]
    pub slowlog_threshold: Option<String>,
    /// How many of those requests are kept [default: 256]
    #[arg(long, value_name = "REQUESTS", help_heading = "Log")]
    pub slowlog_max_len: Option<String>,

    /// The arguments that are for redis-server, if there are any. See [`Cli::from_args`].
    #[arg(skip)]
    pub redis: Option<super::redis::Arguments>,
}

const AFTER_HELP: &str = "\
Like redis-server:
  rdb-server [redis.conf] [--DIRECTIVE VALUE...]
  A first argument that is no flag names a redis.conf. The directives --port, --bind, --dir, --unixsocket, --maxmemory,
  --maxmemory-policy, --databases, --appendonly, --save and the others can be mixed with the flags above.

File:
  Sections [store] [cluster] [consistency] [raft] [namespaces.NAME] [storage] [placement] [limits] [log] [slowlog];
  a key has the name of its flag with underscores: --quorum-timeout is quorum_timeout in [consistency].
  These differ: --store-id is store.id, --cluster-name is cluster.name, --log-level is log.level,
  --log-format is log.format, --slowlog-threshold is slowlog.threshold,
  and --peer is an entry of cluster.peers = { 1 = \"host:port\" }.

  Keys of a namespace that have no flag:
    namespaces.NAME.ttl           default time to live of writes
  For strong namespaces:
    namespaces.NAME.max_staleness  how far Redis reads may be behind after READONLY
  For eventual namespaces:
    namespaces.NAME.durability    sync: acknowledge after the disk sync; relaxed: before
    namespaces.NAME.max_lag       replica lag above this is logged and counted
    namespaces.NAME.max_unreplicated  reject writes while an older one is in no other zone
    namespaces.NAME.conflict_log  size limit of the conflict log
    namespaces.NAME.atomics       reject conditions and increments, or run them locally (local)
    namespaces.NAME.keyspace_events  notifications for Redis clients, such as KEA
  These apply when the namespace is created. Use `flaredb ns update` to change them later.

Environment:
  FLAREDB_SECTION__KEY, with two underscores: FLAREDB_CONSISTENCY__QUORUM_TIMEOUT=2s,
  FLAREDB_NAMESPACES__LOGS__MODE=eventual, FLAREDB_CLUSTER__PEERS=1=host:port,2=host:port

Values:
  Durations need a unit (ms, s, m, h or d): 500ms, 1.5s, 1h30m.
  Sizes are bytes, or have a binary (KiB, MiB, GiB) or decimal (kB, MB, GB) unit: 4MiB.
  Words may have any case. A relative path in the file starts at the file's directory, and ~ is the
  home directory.

Signals:
  SIGHUP reloads the configuration. SIGTERM drains requests and exits.

Example:
  rdb-server --store-id 1 --addr 127.0.0.1:50051 --data-dir ./cluster/1 \\
    --peer 1=127.0.0.1:50051 --peer 2=127.0.0.1:50052 --peer 3=127.0.0.1:50053 \\
    --namespace-mode logs=eventual";

/// The type of a field of [`Cli`] that sets a key.
pub(super) trait Flag {
    /// The raw value, or `None` if the flag was not given.
    fn value(&self) -> Option<Value>;
}

impl Flag for Option<String> {
    fn value(&self) -> Option<Value> {
        self.clone().map(Value::Bare)
    }
}

impl Flag for bool {
    fn value(&self) -> Option<Value> {
        self.then(|| Value::Bare("true".to_owned()))
    }
}

impl Flag for Vec<String> {
    fn value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::List(self.iter().cloned().map(Value::Bare).collect()))
    }
}
