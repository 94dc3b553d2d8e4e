//! A histogram of request latencies. Unlike the library's, it takes no lock.

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};
use rdb_proto::raft::LatencyBucket;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The bounds double from 50 µs to 13 s.
const FIRST_BOUND_US: u64 = 50;
const BOUNDS: usize = 19;

/// Clones share their counts.
#[derive(Clone, Debug, Default)]
pub(super) struct Latency(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The last has no bound.
    buckets: [AtomicU64; BOUNDS + 1],
    sum_us: AtomicU64,
}

impl Latency {
    pub(super) fn observe(&self, took: Duration) {
        let took_us = took.as_nanos().div_ceil(1000);
        let bucket = took_us.div_ceil(FIRST_BOUND_US.into()).next_power_of_two().ilog2() as usize;
        self.0.buckets[bucket.min(BOUNDS)].fetch_add(1, Relaxed);
        self.0.sum_us.fetch_add(took_us as u64, Relaxed);
    }

    /// The sum of several histograms, for a store's status. Its last bucket also counts what exceeds it.
    pub(super) fn total<'a>(all: impl Iterator<Item = &'a Latency>) -> Vec<LatencyBucket> {
        let empty = |at| LatencyBucket { up_to_us: FIRST_BOUND_US << at, count: 0 };
        let mut total = Vec::from_iter((0..BOUNDS).map(empty));
        for (at, count) in all.flat_map(|it| it.0.buckets.iter().enumerate()) {
            total[at.min(BOUNDS - 1)].count += count.load(Relaxed);
        }
        total
    }
}

impl TypedMetric for Latency {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Latency {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds =
            (0..BOUNDS).map(|at| (FIRST_BOUND_US << at) as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = Vec::from_iter(bounds.zip(self.0.buckets.iter().map(|it| it.load(Relaxed))));
        let (sum, count) =
            (self.0.sum_us.load(Relaxed) as f64 / 1e6, buckets.iter().map(|it| it.1).sum());
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{encoding::text, registry::Registry};

    fn text_of(metric: impl prometheus_client::registry::Metric) -> String {
        let (mut registry, mut out) = (Registry::default(), String::new());
        registry.register("latency", "", metric);
        text::encode(&mut out, &registry).unwrap();
        out
    }

    #[test]
    fn a_latency_is_counted_in_the_first_bucket_that_holds_it() {
        let latency = Latency::default();
        for us in [0, 50, 51, 100, 101, u64::MAX] {
            latency.observe(Duration::from_micros(us));
        }
        let buckets =
            Latency::total([&latency; 2].into_iter()).into_iter().filter(|it| it.count > 0);
        let counts = Vec::from_iter(buckets.map(|it| (it.up_to_us, it.count)));
        assert_eq!(counts, [(50, 4), (100, 4), (200, 2), (13_107_200, 2)]);
    }

    #[test]
    fn it_is_exported_like_the_histogram_of_the_library() {
        let (ours, theirs) = (Latency::default(), super::super::latency_histogram());
        for took in [0, 125, 500, 20_000].map(Duration::from_millis) {
            ours.observe(took);
            theirs.observe(took.as_secs_f64());
        }
        assert_eq!(text_of(ours), text_of(theirs));
    }
}
