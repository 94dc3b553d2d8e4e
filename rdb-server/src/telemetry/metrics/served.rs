//! Counts of client operations, for a store's status.
//!
//! These aggregate `flaredb_requests_total`. The caller derives rates from two samples.
//!
//! Invariant: there is one entry for each namespace, and one for all unknown names.

use super::series::Series;
use parking_lot::Mutex;
use rdb_proto::raft::ServedRequests;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

#[derive(Debug, Default)]
struct Counts {
    reads: AtomicU64,
    writes: AtomicU64,
    refused: AtomicU64,
    throttled_at: Mutex<Option<Instant>>,
}

/// Operation counts per namespace since startup.
pub(super) struct Served(Series<String, Arc<Counts>>);

impl Default for Served {
    fn default() -> Served {
        Served(Series::new(Arc::default))
    }
}

impl Served {
    /// Counts `answered` operations of a method, of which `refused` failed.
    pub(super) fn count(&self, namespace: &str, method: &str, answered: u64, refused: u64) {
        self.of(namespace).add(method, answered, refused);
    }

    /// Records that `max_rate` rejected an operation.
    pub(super) fn throttled(&self, namespace: &str) {
        *self.of(namespace).throttled_at.lock() = Some(Instant::now());
    }

    fn of(&self, namespace: &str) -> Arc<Counts> {
        self.0.get(namespace).unwrap_or_else(|| self.0.get_or_create(namespace.to_owned()))
    }

    /// Removes the namespaces for which `should_keep` is false.
    pub(super) fn retain(&self, should_keep: impl Fn(&str) -> bool) {
        self.0.retain(|name| should_keep(name));
    }

    /// The counts, ordered by namespace name.
    pub(super) fn all(&self) -> Vec<ServedRequests> {
        let all = self.0.all();
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        std::collections::BTreeMap::from_iter(all.iter())
            .into_iter()
            .map(|(namespace, counts)| ServedRequests {
                namespace: namespace.clone(),
                reads: load(&counts.reads),
                writes: load(&counts.writes),
                refused: load(&counts.refused),
                throttled_ago_ms: counts
                    .throttled_at
                    .lock()
                    .map(|at| at.elapsed().as_millis() as u64),
            })
            .collect()
    }
}

impl Counts {
    fn add(&self, method: &str, answered: u64, refused: u64) {
        let kind = match method {
            "Get" | "Scan" | "Watch" => &self.reads,
            _ => &self.writes,
        };
        kind.fetch_add(answered, Ordering::Relaxed);
        self.refused.fetch_add(refused, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_are_counted_separately_and_errors_together() {
        let served = Served::default();
        served.count("cart", "Get", 3, 1);
        served.count("cart", "CompareAndSwap", 2, 2);
        served.count("bank", "Scan", 1, 0);
        let line = |requests: &ServedRequests| {
            (requests.namespace.clone(), requests.reads, requests.writes, requests.refused)
        };
        let all: Vec<_> = served.all().iter().map(line).collect();
        assert_eq!(all, [("bank".into(), 1, 0, 0), ("cart".into(), 3, 2, 3)]);
    }
}
