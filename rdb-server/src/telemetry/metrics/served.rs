//! Counts and latencies of client operations, for a store's status.
//!
//! These aggregate `flaredb_requests_total` and `flaredb_request_seconds`. The caller derives rates from two samples.
//!
//! Invariant: there is one entry for each namespace, and one for all unknown names.

use parking_lot::{Mutex, RwLock};
use rdb_proto::raft::{LatencyBucket, ServedRequests};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug, Default)]
struct Counts {
    reads: AtomicU64,
    writes: AtomicU64,
    refused: AtomicU64,
    throttled_at: Mutex<Option<Instant>>,
}

/// Operation counts per namespace since startup.
#[derive(Debug, Default)]
pub(super) struct Served(RwLock<BTreeMap<String, Counts>>);

impl Served {
    /// Counts `answered` operations of a method, of which `refused` failed.
    pub(super) fn count(&self, namespace: &str, method: &str, answered: u64, refused: u64) {
        self.update(namespace, |counts| counts.add(method, answered, refused));
    }

    /// Records that `max_rate` rejected an operation.
    pub(super) fn throttled(&self, namespace: &str) {
        self.update(namespace, |counts| *counts.throttled_at.lock() = Some(Instant::now()));
    }

    fn update(&self, namespace: &str, change: impl FnOnce(&Counts)) {
        let known = self.0.read();
        if let Some(counts) = known.get(namespace) {
            return change(counts);
        }
        drop(known);
        change(self.0.write().entry(namespace.to_owned()).or_default());
    }

    /// Removes the namespaces for which `should_keep` is false.
    pub(super) fn retain(&self, should_keep: impl Fn(&str) -> bool) {
        if !self.0.read().keys().all(|name| should_keep(name)) {
            self.0.write().retain(|name, _| should_keep(name));
        }
    }

    /// The counts, ordered by namespace name.
    pub(super) fn all(&self) -> Vec<ServedRequests> {
        let all = self.0.read();
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        all.iter()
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

/// A histogram of all requests, with bounds that double from 50 µs to 13 s.
#[derive(Debug, Default)]
pub(super) struct Latency([AtomicU64; 19]);

impl Latency {
    const FIRST_BOUND_US: u64 = 50;

    pub(super) fn observe(&self, took: Duration) {
        let multiple = took.as_micros().div_ceil(Self::FIRST_BOUND_US.into());
        let bucket = multiple.next_power_of_two().ilog2() as usize;
        self.0[bucket.min(self.0.len() - 1)].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn buckets(&self) -> Vec<LatencyBucket> {
        let bucket = |(at, count): (usize, &AtomicU64)| LatencyBucket {
            up_to_us: Self::FIRST_BOUND_US << at,
            count: count.load(Ordering::Relaxed),
        };
        self.0.iter().enumerate().map(bucket).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_in_the_first_bucket_that_holds_it() {
        let latency = Latency::default();
        for us in [0, 50, 51, 100, 101, u64::MAX] {
            latency.observe(Duration::from_micros(us));
        }
        let buckets = latency.buckets().into_iter().filter(|it| it.count > 0);
        let counts = Vec::from_iter(buckets.map(|it| (it.up_to_us, it.count)));
        assert_eq!(counts, [(50, 2), (100, 2), (200, 1), (13_107_200, 1)]);
    }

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
