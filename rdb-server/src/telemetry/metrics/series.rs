//! A labelled metric family whose series can be removed.
//!
//! The library's own family cannot enumerate its series, so it cannot drop those of a deleted namespace.

use parking_lot::RwLock;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

/// A metric family. Clones share its series.
pub(super) struct Series<L, M> {
    all: Arc<RwLock<HashMap<L, M>>>,
    new: fn() -> M,
}

impl<L, M> Clone for Series<L, M> {
    fn clone(&self) -> Self {
        Series { all: self.all.clone(), new: self.new }
    }
}

impl<L, M> fmt::Debug for Series<L, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Series")
    }
}

impl<L: Eq + Hash, M: Clone> Series<L, M> {
    /// Creates an empty family. `new` constructs each series.
    pub(super) fn new(new: fn() -> M) -> Series<L, M> {
        Series { all: Arc::default(), new }
    }

    /// The series with these labels, created on first use.
    pub(super) fn get_or_create(&self, labels: L) -> M {
        if let Some(metric) = self.all.read().get(&labels) {
            return metric.clone();
        }
        self.all.write().entry(labels).or_insert_with(self.new).clone()
    }

    /// All series.
    pub(super) fn all(&self) -> Vec<M> {
        self.all.read().values().cloned().collect()
    }

    /// Removes the series for which `should_keep` is false.
    pub(super) fn retain(&self, should_keep: impl Fn(&L) -> bool) {
        // Usually nothing is removed, so avoid the write lock, which would block updates.
        if !self.all.read().keys().all(&should_keep) {
            self.all.write().retain(|labels, _| should_keep(labels));
        }
    }
}

impl<L, M> EncodeMetric for Series<L, M>
where
    L: EncodeLabelSet,
    M: EncodeMetric + TypedMetric,
{
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in self.all.read().iter() {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.all.read().is_empty()
    }
}
