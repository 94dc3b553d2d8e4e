//! Catalog of all exported metrics, with their query names and labels.
//!
//! `testing/embedded` checks the dashboards, alert rules, documentation and a live cluster against it.
//!
//! Invariant: a store exports exactly these metrics and labels. Labels never contain keys, and name only namespaces
//! that exist.

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Goes up and down.
    Gauge,
    /// Only increases, from zero at the store's start.
    Counter,
    /// `_bucket`, `_sum` and `_count`.
    Histogram,
    /// Always 1. The labels carry the information.
    Info,
}

/// A metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exported {
    /// The name in queries. For a histogram, without the suffix.
    pub name: &'static str,
    /// The metric type.
    pub kind: Kind,
    /// The labels in order, without a histogram's `le`.
    pub labels: &'static [&'static str],
}

const fn metric(name: &'static str, kind: Kind, labels: &'static [&'static str]) -> Exported {
    Exported { name, kind, labels }
}

use Kind::{Counter, Gauge, Histogram, Info};

/// All exported metrics.
pub const CATALOG: &[Exported] = &[
    metric("flaredb_build_info", Info, &["version", "commit"]),
    metric("flaredb_uptime_seconds", Gauge, &[]),
    metric("flaredb_namespace_mode", Gauge, &["namespace", "mode"]),
    metric("flaredb_namespace_epoch", Gauge, &["namespace"]),
    metric("flaredb_namespace_mode_mismatch", Gauge, &["namespace"]),
    metric("flaredb_namespace_keys", Gauge, &["namespace"]),
    metric("flaredb_namespace_bytes", Gauge, &["namespace"]),
    metric("flaredb_namespace_quota_keys", Gauge, &["namespace"]),
    metric("flaredb_namespace_quota_bytes", Gauge, &["namespace"]),
    metric("flaredb_namespace_quota_rate", Gauge, &["namespace"]),
    metric("flaredb_namespace_evicts", Gauge, &["namespace"]),
    metric("flaredb_quota_rejections_total", Counter, &["namespace", "quota"]),
    metric("flaredb_token_expiry_timestamp_seconds", Gauge, &["token"]),
    metric("flaredb_token_ttl_seconds", Gauge, &["token"]),
    metric("flaredb_replication_lag_seconds", Gauge, &["namespace", "store"]),
    metric("flaredb_replication_lag_writes", Gauge, &["namespace", "store"]),
    metric("flaredb_replication_lag_objective_seconds", Gauge, &["namespace"]),
    metric("flaredb_replication_lag_breaches_total", Counter, &["namespace", "store"]),
    metric("flaredb_convergence_seconds", Histogram, &["namespace"]),
    metric("flaredb_quorum_available", Gauge, &["region"]),
    metric("flaredb_raft_is_leader", Gauge, &["region"]),
    metric("flaredb_raft_term", Gauge, &["region"]),
    metric("flaredb_raft_commit_index", Gauge, &["region"]),
    metric("flaredb_raft_applied_index", Gauge, &["region"]),
    metric("flaredb_raft_follower_lag_entries", Gauge, &["region", "store"]),
    metric("flaredb_waiting_writes", Gauge, &["region"]),
    metric("flaredb_placement_paused", Gauge, &[]),
    metric("flaredb_placement_regions", Gauge, &[]),
    metric("flaredb_placement_under_replicated_regions", Gauge, &[]),
    metric("flaredb_placement_moving_regions", Gauge, &[]),
    metric("flaredb_placement_unreachable_regions", Gauge, &[]),
    metric("flaredb_requests_total", Counter, &["method", "namespace", "code"]),
    metric("flaredb_request_seconds", Histogram, &["method", "mode"]),
    metric("flaredb_quorum_rejections_total", Counter, &["namespace"]),
    metric("flaredb_no_space_rejections_total", Counter, &["namespace"]),
    metric("flaredb_unreplicated_rejections_total", Counter, &["namespace"]),
    metric("flaredb_conflicts_total", Counter, &["namespace"]),
    metric("flaredb_conflicts_listed", Gauge, &["namespace"]),
    metric("flaredb_conflicts_dropped_total", Counter, &["namespace"]),
    metric("flaredb_clock_skew_rejections_total", Counter, &["namespace"]),
    metric("flaredb_held_streams", Gauge, &["namespace", "store"]),
    metric("flaredb_replica_repairs_total", Counter, &["namespace"]),
    metric("flaredb_mode_switches_total", Counter, &["namespace", "from", "to", "outcome"]),
    metric(
        "flaredb_mode_switch_write_pause_seconds",
        Histogram,
        &["namespace", "from", "to", "outcome"],
    ),
    metric("flaredb_mode_switch_under_way_seconds", Gauge, &["namespace", "from", "to"]),
    metric("flaredb_store_contact_age_seconds", Gauge, &["store"]),
    metric("flaredb_last_backup_timestamp_seconds", Gauge, &[]),
    metric("flaredb_archive_lag_seconds", Gauge, &["archive"]),
    metric("flaredb_archive_interval_seconds", Gauge, &["archive"]),
    metric("flaredb_clock_off", Gauge, &[]),
    metric("flaredb_clock_skew_ms", Gauge, &[]),
    metric("flaredb_clock_max_skew_ms", Gauge, &[]),
    metric("flaredb_connections", Gauge, &["kind"]),
    metric("flaredb_connections_refused_total", Counter, &[]),
    metric("flaredb_local_reads_total", Counter, &[]),
    metric("flaredb_local_read_fallbacks_total", Counter, &[]),
    metric("flaredb_peer_requests_total", Counter, &[]),
    metric("flaredb_task_polls_total", Counter, &[]),
    metric("flaredb_watch_streams", Gauge, &[]),
    metric("flaredb_watch_events_total", Counter, &[]),
    metric("flaredb_watch_cuts_total", Counter, &[]),
    metric("flaredb_pubsub_subscribers", Gauge, &[]),
    metric("flaredb_pubsub_published_total", Counter, &[]),
    metric("flaredb_pubsub_delivered_total", Counter, &[]),
    metric("flaredb_pubsub_dropped_total", Counter, &[]),
    metric("flaredb_pubsub_slow_subscribers_total", Counter, &[]),
    metric("flaredb_storage_corrupt", Gauge, &["region"]),
    metric("flaredb_storage_disk_slow", Gauge, &[]),
    metric("flaredb_storage_damaged_reads_total", Counter, &["region"]),
    metric("flaredb_last_scrub_timestamp_seconds", Gauge, &[]),
    metric("flaredb_tls_expiry_timestamp_seconds", Gauge, &["certificate"]),
    metric("flaredb_storage_disk_bytes", Gauge, &[]),
    metric("flaredb_storage_free_bytes", Gauge, &[]),
    metric("flaredb_storage_total_bytes", Gauge, &[]),
    metric("flaredb_storage_reserve_bytes", Gauge, &[]),
    metric("flaredb_storage_reserve_held_bytes", Gauge, &[]),
    metric("flaredb_storage_room_level", Gauge, &[]),
    metric("flaredb_storage_memtable_bytes", Gauge, &[]),
    metric("flaredb_storage_cache_bytes", Gauge, &[]),
    metric("flaredb_storage_record_cache_bytes", Gauge, &[]),
    metric("flaredb_storage_collection_index_bytes", Gauge, &[]),
    metric("flaredb_storage_collection_cache_bytes", Gauge, &[]),
    metric("flaredb_storage_table_reader_bytes", Gauge, &[]),
    metric("flaredb_storage_queued_bytes", Gauge, &[]),
    metric("flaredb_storage_pending_compaction_bytes", Gauge, &[]),
    metric("flaredb_storage_background_errors_total", Counter, &[]),
    metric("flaredb_storage_write_stalled", Gauge, &[]),
    metric("flaredb_storage_write_stall_seconds_total", Counter, &[]),
    metric("flaredb_storage_skipped_tombstones_total", Counter, &[]),
    metric("flaredb_storage_blocking_reads_total", Counter, &[]),
    metric("flaredb_storage_written_bytes_total", Counter, &[]),
    metric("flaredb_storage_syncs_total", Counter, &[]),
    metric("flaredb_storage_commit_submissions_total", Counter, &[]),
    metric("flaredb_storage_commit_groups_total", Counter, &[]),
    metric("flaredb_log_dropped_lines_total", Counter, &[]),
    metric("flaredb_process_resident_memory_bytes", Gauge, &[]),
    metric("flaredb_process_anonymous_memory_bytes", Gauge, &[]),
    metric("flaredb_process_cpu_seconds_total", Counter, &[]),
    metric("flaredb_process_open_files", Gauge, &[]),
    metric("flaredb_process_max_files", Gauge, &[]),
    metric("flaredb_process_threads", Gauge, &[]),
];

impl Exported {
    /// The names that queries use.
    pub fn series(&self) -> Vec<String> {
        match self.kind {
            Histogram => ["_bucket", "_sum", "_count"]
                .iter()
                .map(|suffix| format!("{}{suffix}", self.name))
                .collect(),
            Gauge | Counter | Info => vec![self.name.to_owned()],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_suffixes_match_kinds() {
        let names: BTreeSet<_> = CATALOG.iter().map(|it| it.name).collect();
        assert_eq!(names.len(), CATALOG.len());
        for it in CATALOG {
            assert_eq!(it.name.ends_with("_total"), it.kind == Counter, "{}", it.name);
            assert!(!it.labels.contains(&"key"), "{}", it.name);
        }
    }
}
