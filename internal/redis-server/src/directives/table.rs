//! The table that says of each directive whether it is mapped, needless or refused.

/// These set a key of FlareDB's configuration, or decide how the process starts.
pub(super) const MAPPED: &str = "\
    aclfile appenddirname appendfilename availability-zone bind busy-reply-threshold \
    commandlog-execution-slower-than commandlog-slow-execution-max-len daemonize databases \
    dbfilename dir include latency-monitor-threshold logfile loglevel lua-time-limit maxclients \
    maxmemory maxmemory-policy notify-keyspace-events pidfile port protected-mode \
    proto-max-bulk-len requirepass slowlog-log-slower-than slowlog-max-len supervised timeout \
    unixsocket unixsocketperm user";

/// These are accepted with one of the harmless values, and are otherwise refused for this reason.
pub(super) const REFUSED: &[(&str, &[&str], &str)] = &[
    ("acl-pubsub-default", &["resetchannels"], "give each user its channels, or `allchannels`"),
    (
        "cluster-enabled",
        &["no"],
        "use --resp-cluster-addr for Redis Cluster clients, and --peer to form a cluster",
    ),
    ("import-mode", &["no"], "use `flaredb import`"),
    ("loadmodule", &[], "FlareDB has no modules"),
    (
        "min-replicas-to-write",
        &["0"],
        "form a cluster with --peer, where a strong write needs a majority of the stores",
    ),
    (
        "min-slaves-to-write",
        &["0"],
        "form a cluster with --peer, where a strong write needs a majority of the stores",
    ),
    ("rdma-port", &["0"], "FlareDB has no RDMA"),
    (
        "rename-command",
        &[],
        "forbid the command with an ACL rule instead, such as `user default on >PASSWORD ~* &* +@all -flushall`, and add `user admin on >PASSWORD ~* &* +@all` for the CLI and for metrics",
    ),
    (
        "replicaof",
        &["", "no one"],
        "copy a running server with `flaredb import --follow`, or join a cluster with --join",
    ),
    ("sentinel", &[], "every store can answer as a Sentinel: use --sentinel-addr"),
    (
        "slaveof",
        &["", "no one"],
        "copy a running server with `flaredb import --follow`, or join a cluster with --join",
    ),
    ("syslog-enabled", &["no"], "FlareDB logs to standard error or to `logfile`"),
    (
        "tls-port",
        &["0"],
        "use --tls-ca, --tls-cert and --tls-key, with a certificate from `flaredb cert store`",
    ),
    (
        "unixsocketgroup",
        &[""],
        "put the socket into a directory that has this group and the setgid bit",
    ),
];

/// The directives without effect that take one of these words. Any other has the type of its first value in [`NEEDLESS`].
pub(super) const CHOICES: &[(&str, &str)] = &[
    ("appendfsync", "always everysec no"),
    ("enable-debug-command", "yes no local"),
    ("enable-module-command", "yes no local"),
    ("enable-protected-configs", "yes no local"),
    ("oom-score-adj", "yes no relative absolute"),
    ("sanitize-dump-payload", "yes no clients"),
    ("supervised", "no auto systemd upstart"),
    ("tls-auth-clients", "yes no optional"),
];

/// The needless directives that take several values: numbers, or these words.
pub(super) const LISTS: &[(&str, &str)] = &[
    ("client-output-buffer-limit", "normal pubsub replica slave"),
    ("latency-tracking-info-percentiles", ""),
    ("oom-score-adj-values", ""),
    ("save", ""),
    ("shutdown-on-sigint", "default save nosave now force safe failover"),
    ("shutdown-on-sigterm", "default save nosave now force safe failover"),
];

/// These tune something that FlareDB lacks or does by itself, or apply only with a refused directive. Each has the value that
/// `CONFIG GET` shows at first.
pub(super) const NEEDLESS: &str = "\
    acllog-max-len=128;active-defrag-cycle-max=25;active-defrag-cycle-min=1;\
    active-defrag-cycle-us=500;active-defrag-ignore-bytes=104857600;\
    active-defrag-max-scan-fields=1000;active-defrag-threshold-lower=10;\
    active-defrag-threshold-upper=100;active-expire-effort=1;activedefrag=no;activerehashing=yes;\
    always-show-logo=no;aof-load-corrupt-tail-max-size=0;aof-load-truncated=yes;\
    aof-rewrite-cpulist=;aof-rewrite-incremental-fsync=yes;aof-timestamp-enabled=no;\
    aof-use-rdb-preamble=yes;aof_rewrite_cpulist=;appendfsync=always;appendonly=yes;\
    auto-aof-rewrite-min-size=67108864;auto-aof-rewrite-percentage=100;bgsave-cpulist=;\
    bgsave_cpulist=;bind-source-addr=;bio-cpulist=;bio_cpulist=;\
    client-output-buffer-limit=normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60;\
    client-query-buffer-limit=1073741824;cluster-allow-pubsubshard-when-down=yes;\
    cluster-allow-reads-when-down=no;cluster-allow-replica-migration=yes;\
    cluster-announce-bus-port=0;cluster-announce-client-ipv4=;cluster-announce-client-ipv6=;\
    cluster-announce-client-port=0;cluster-announce-client-tls-port=0;cluster-announce-hostname=;\
    cluster-announce-human-nodename=;cluster-announce-ip=;cluster-announce-port=0;\
    cluster-announce-tls-port=0;cluster-blacklist-ttl=60;cluster-compatibility-sample-ratio=0;\
    cluster-config-file=nodes.conf;cluster-config-save-behavior=sync;cluster-databases=1;\
    cluster-link-sendbuf-limit=0;cluster-manual-failover-timeout=5000;\
    cluster-migration-barrier=1;cluster-node-timeout=15000;cluster-port=0;\
    cluster-preferred-endpoint-type=ip;cluster-replica-no-failover=no;\
    cluster-replica-validity-factor=10;cluster-require-full-coverage=yes;\
    cluster-slave-no-failover=no;cluster-slave-validity-factor=10;\
    cluster-slot-migration-log-max-len=1000;cluster-slot-stats-enabled=no;\
    commandlog-large-reply-max-len=128;commandlog-large-request-max-len=128;\
    commandlog-reply-larger-than=1048576;commandlog-request-larger-than=1048576;\
    crash-log-enabled=yes;crash-memcheck-enabled=yes;disable-thp=yes;\
    dual-channel-replication-enabled=no;dynamic-hz=yes;enable-debug-command=no;\
    enable-module-command=no;enable-protected-configs=no;events-per-io-thread=2;\
    extended-redis-compatibility=no;gopher-enabled=no;hash-max-listpack-entries=512;\
    hash-max-listpack-value=64;hash-max-ziplist-entries=512;hash-max-ziplist-value=64;hash-seed=;\
    hide-user-data-from-log=yes;hll-sparse-max-bytes=3000;hz=10;ignore-warnings=;io-threads=1;\
    io-threads-do-reads=no;jemalloc-bg-thread=yes;key-load-delay=0;latency-tracking=yes;\
    latency-tracking-info-percentiles=50 99 99.9;lazyfree-lazy-eviction=yes;\
    lazyfree-lazy-expire=yes;lazyfree-lazy-server-del=yes;lazyfree-lazy-user-del=yes;\
    lazyfree-lazy-user-flush=yes;lfu-decay-time=1;lfu-log-factor=10;list-compress-depth=0;\
    list-max-listpack-size=-2;list-max-ziplist-entries=512;list-max-ziplist-size=-2;\
    list-max-ziplist-value=64;locale-collate=;log-format=legacy;log-timestamp-format=legacy;\
    lookahead=16;masterauth=;masteruser=;max-new-connections-per-cycle=10;\
    max-new-tls-connections-per-cycle=1;maxmemory-clients=0;maxmemory-eviction-tenacity=10;\
    maxmemory-samples=5;min-replicas-max-lag=10;min-slaves-max-lag=10;mptcp=no;\
    no-appendfsync-on-rewrite=no;oom-score-adj=no;oom-score-adj-values=0 200 800;\
    prefetch-batch-max-size=16;primaryauth=;primaryuser=;\
    proc-title-template={title} {listen-addr} {server-mode};propagation-error-behavior=ignore;\
    rdb-del-sync-files=no;rdb-key-save-delay=0;rdb-save-incremental-fsync=yes;\
    rdb-version-check=strict;rdbchecksum=yes;rdbcompression=yes;rdma-bind=;\
    rdma-completion-vector=-1;rdma-rx-size=1048576;repl-backlog-size=10485760;\
    repl-backlog-ttl=3600;repl-disable-tcp-nodelay=no;repl-diskless-load=disabled;\
    repl-diskless-sync=yes;repl-diskless-sync-delay=5;repl-diskless-sync-max-replicas=0;\
    repl-mptcp=no;repl-ping-replica-period=10;repl-ping-slave-period=10;repl-timeout=60;\
    replica-announce-ip=;replica-announce-port=0;replica-announced=yes;\
    replica-full-sync-buffer-limit=0;replica-ignore-disk-write-errors=no;\
    replica-ignore-maxmemory=yes;replica-lazy-flush=yes;replica-priority=100;\
    replica-read-only=yes;replica-serve-stale-data=yes;sanitize-dump-payload=no;save=;\
    server-cpulist=;server_cpulist=;set-max-intset-entries=512;set-max-listpack-entries=128;\
    set-max-listpack-value=64;set-proc-title=yes;shutdown-on-sigint=default;\
    shutdown-on-sigterm=default;shutdown-timeout=10;slave-announce-ip=;slave-announce-port=0;\
    slave-ignore-maxmemory=yes;slave-lazy-flush=yes;slave-priority=100;slave-read-only=yes;\
    slave-serve-stale-data=yes;slot-migration-max-failover-repl-bytes=0;socket-mark-id=0;\
    stop-writes-on-bgsave-error=yes;stream-node-max-bytes=4096;stream-node-max-entries=100;\
    syslog-facility=local0;syslog-ident=valkey;tcp-backlog=511;tcp-keepalive=300;\
    tls-auth-clients=yes;tls-auth-clients-user=off;tls-auto-reload-interval=0;tls-ca-cert-dir=;\
    tls-ca-cert-file=;tls-cert-file=;tls-ciphers=;tls-ciphersuites=;tls-client-cert-file=;\
    tls-client-key-file=;tls-client-key-file-pass=;tls-cluster=no;tls-dh-params-file=;\
    tls-key-file=;tls-key-file-pass=;tls-prefer-server-ciphers=no;tls-protocols=;\
    tls-replication=no;tls-session-cache-size=20480;tls-session-cache-timeout=300;\
    tls-session-caching=yes;tracking-table-max-keys=1000000;zset-max-listpack-entries=128;\
    zset-max-listpack-value=64;zset-max-ziplist-entries=128;zset-max-ziplist-value=64";
