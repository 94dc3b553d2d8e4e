//! Findings about namespaces that are at or near a quota.

use super::namespaces::{Findings, Kind};
use crate::text;
use crate::view::{keys, total};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::raft::NamespaceRow;

/// As in the alert `FlareDBQuotaNearlyFull`.
const NEARLY_FULL: f64 = 0.9;
/// How long a rejection by `max_rate` is reported.
const THROTTLED_MS: u64 = 60_000;

pub(super) fn of_quota(answer: &ClusterStatusResponse, row: &NamespaceRow) -> Findings {
    let (name, mut found) = (&row.name, Findings::new());
    let Some(quota) = row.quota else {
        return found;
    };
    let keys = keys(answer, row.id);
    let bytes = total(answer, row.id, |report| report.bytes);
    // Writes are rejected before the last byte is used, so a quota is reached once an average record no longer fits.
    let record_bytes = bytes.checked_div(keys).unwrap_or(0);
    let count: fn(u64) -> String = |keys| keys.to_string();
    for (unit, used, next, limit, format) in [
        ("keys", keys, 1, quota.max_keys, count),
        ("bytes", bytes, record_bytes, quota.max_bytes, text::bytes),
    ] {
        let (kind, state, verb) = match limit {
            0 => continue,
            // A cache is meant to be full.
            _ if quota.evicts() && used <= limit => continue,
            _ if used + next > limit => (Kind::QuotaFull, "at", "are"),
            _ if used as f64 / limit as f64 >= NEARLY_FULL => {
                (Kind::QuotaNearlyFull, "near", "will be")
            }
            _ => continue,
        };
        let text = format!(
            "namespace {name} is {state} its quota ({} of max_{unit} {}), and writes that exceed it {verb} \
             rejected (QUOTA_EXCEEDED): delete keys, or raise it with `flaredb ns update {name} --max-{unit}`",
            format(used),
            format(limit)
        );
        found.push((kind, text));
    }
    let statuses = answer.stores.iter().flat_map(|store| &store.status);
    let served = statuses.flat_map(|status| &status.served);
    let mut throttled =
        served.filter(|it| it.namespace == *name).filter_map(|it| it.throttled_ago_ms);
    if quota.max_rate > 0 && throttled.any(|ago_ms| ago_ms < THROTTLED_MS) {
        let text = format!(
            "namespace {name} has exceeded max_rate ({} per second on each store) in the last minute, and requests were \
             rejected (QUOTA_EXCEEDED): slow its clients down, or raise it with `flaredb ns update {name} --max-rate`",
            quota.max_rate
        );
        found.push((Kind::QuotaFull, text));
    }
    found
}
