//! The metrics and log events that the story must produce.

/// Metrics that need not change in this test, and their allowed values. An empty list allows any.
pub(super) const MAY_STAY_CONSTANT: &[(&str, &[&str])] = &[
    ("flaredb_build_info", &["1"]),
    ("flaredb_clock_max_skew_ms", &["500"]),
    // corruption.rs covers corruption.
    ("flaredb_storage_damaged_reads_total", &["0"]),
    // testing/e2e/tests/disk_faults covers these.
    ("flaredb_storage_corrupt", &["0"]),
    ("flaredb_storage_disk_slow", &[]),
    // rdb-storage/tests/recovery.rs covers a lost directory.
    ("flaredb_storage_background_errors_total", &["0"]),
    ("flaredb_storage_pending_compaction_bytes", &["0"]),
    // Too little is written and deleted here: rdb-storage/tests/recovery/ and full_disk/churn.rs cover these.
    ("flaredb_storage_write_stalled", &["0"]),
    ("flaredb_storage_write_stall_seconds_total", &["0.0"]),
    ("flaredb_storage_skipped_tombstones_total", &[]),
    // redis/indexes.rs covers large collections.
    ("flaredb_storage_collection_index_bytes", &["0"]),
    ("flaredb_storage_collection_cache_bytes", &[]),
    // redis/bounded.rs covers max_staleness.
    ("flaredb_local_reads_total", &["0"]),
    ("flaredb_local_read_fallbacks_total", &["0"]),
    // tampered.rs covers diverged replicas.
    ("flaredb_replica_repairs_total", &["0"]),
    ("flaredb_connections_refused_total", &["0"]),
    // The log is a file here. log_reader.rs covers an unread pipe.
    ("flaredb_log_dropped_lines_total", &["0"]),
    ("flaredb_conflicts_dropped_total", &["0"]),
    // redis/unreplicated.rs covers max_unreplicated.
    ("flaredb_unreplicated_rejections_total", &["0"]),
    // full_disk.rs covers full disks.
    ("flaredb_no_space_rejections_total", &["0"]),
    ("flaredb_storage_room_level", &["0"]),
    ("flaredb_storage_reserve_bytes", &[]),
    ("flaredb_storage_reserve_held_bytes", &[]),
    // testing/e2e/tests/cli/scrub.rs runs background scrubs.
    ("flaredb_last_scrub_timestamp_seconds", &["0"]),
    // testing/e2e/tests/cli/backup.rs makes backups.
    ("flaredb_last_backup_timestamp_seconds", &["0"]),
    // consistency/watch.rs covers watches.
    ("flaredb_watch_streams", &["0"]),
    ("flaredb_watch_events_total", &["0"]),
    ("flaredb_watch_cuts_total", &["0"]),
    // Nonzero too briefly for a scrape to catch.
    ("flaredb_waiting_writes", &["0"]),
    ("flaredb_storage_queued_bytes", &["0"]),
    // Exported only while it applies, so its presence is enough.
    ("flaredb_replication_lag_objective_seconds", &["0.3"]),
    // These depend on the machine.
    ("flaredb_storage_total_bytes", &[]),
    ("flaredb_process_max_files", &[]),
    ("flaredb_storage_table_reader_bytes", &[]),
    ("flaredb_storage_cache_bytes", &[]),
    ("flaredb_storage_free_bytes", &[]),
    ("flaredb_process_threads", &[]),
];

/// A metric that is checked by presence, and the label sets that must appear.
pub(super) type RequiredSeries = (&'static str, &'static [&'static [(&'static str, &'static str)]]);
pub(super) const REQUIRED_SERIES: &[RequiredSeries] = &[
    (
        "flaredb_namespace_mode",
        &[
            &[("namespace", "cart"), ("mode", "eventual")],
            &[("namespace", "cart"), ("mode", "strong")],
            &[("namespace", "bank"), ("mode", "strong")],
            &[("namespace", "orders"), ("mode", "strong")],
        ],
    ),
    ("flaredb_replication_lag_breaches_total", &[&[("namespace", "cart"), ("store", "3")]]),
    (
        "flaredb_mode_switches_total",
        &[
            &[("from", "eventual"), ("to", "strong"), ("outcome", "done")],
            &[("from", "strong"), ("to", "eventual"), ("outcome", "done")],
            &[("from", "eventual"), ("to", "strong"), ("outcome", "aborted")],
        ],
    ),
    (
        "flaredb_mode_switch_write_pause_seconds",
        &[&[("namespace", "cart"), ("from", "eventual"), ("outcome", "done")]],
    ),
    // Rejected requests are counted under their own status code.
    (
        "flaredb_requests_total",
        &[
            &[("method", "Put"), ("namespace", "bank"), ("code", "OK")],
            &[("method", "CompareAndSwap"), ("namespace", "bank")],
            &[("method", "Scan"), ("namespace", "bank")],
            &[("method", "Delete"), ("namespace", "bank")],
            &[("namespace", "bank"), ("code", "UNAVAILABLE")],
            &[("namespace", "unknown"), ("code", "NOT_FOUND")],
        ],
    ),
];

/// An optional event, with the fields it must have if logged. It occurs only if a replica is observed between two
/// leaders, which may be too brief.
pub(super) const OPTIONAL_EVENT: (&str, &[&str]) = ("leader lost", &["region", "term", "lost"]);

/// Events that must be logged: the message and its required fields.
pub(super) const EVENTS: &[(&str, &[&str])] = &[
    ("listening", &["store", "addr", "http_addr"]),
    ("member of the cluster", &["cluster", "members", "regions"]),
    ("discovered a member store", &["store", "address", "version"]),
    ("leader elected", &["region", "term", "leader", "here"]),
    (
        "no leader with a quorum: writes and linearizable reads are refused",
        &["region", "term", "reached", "needed"],
    ),
    ("quorum restored", &["region", "term", "reached", "needed"]),
    ("a store is unreachable", &["store", "address", "silent_ms"]),
    ("the store is reachable again", &["store", "address"]),
    ("namespace created or already present", &["namespace", "id", "mode"]),
    ("namespace policies changed", &["namespace", "id"]),
    ("mode switch requested", &["namespace", "asked", "mode", "target", "attempt"]),
    ("mode switch started", &["namespace", "from", "to", "attempt"]),
    ("the namespace becomes strong", &["region", "term", "namespace_id", "epoch", "attempt"]),
    ("mode switch complete", &["namespace", "from", "to", "attempt", "took", "write_pause"]),
    ("mode switch aborted; rolling back", &["namespace", "to", "attempt", "why"]),
    ("mode switch rolled back", &["namespace", "from", "to", "attempt", "why"]),
    (
        "a replica is further behind than the namespace's max_lag",
        &[
            "region",
            "namespace",
            "namespace_id",
            "epoch",
            "store",
            "writes",
            "lag_ms",
            "objective_ms",
        ],
    ),
    (
        "replica lag is within max_lag again",
        &["region", "namespace", "namespace_id", "epoch", "store"],
    ),
    (
        "a store disagrees with the cluster about a namespace's mode",
        &["namespace", "store", "declared", "applied", "epoch"],
    ),
    (
        "the store agrees with the cluster about the namespace's mode again",
        &["namespace", "store", "declared", "applied", "epoch"],
    ),
    ("sending a snapshot", &["region", "term", "to", "snapshot"]),
    ("snapshot sent and installed", &["region", "term", "to", "snapshot", "bytes"]),
    ("installed a snapshot", &["region", "index"]),
    ("configuration changed", &["change"]),
    ("leaving", &["signal"]),
    ("stopped", &[]),
];
