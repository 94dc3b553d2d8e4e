//! A labelled metric family whose series can be removed.
//!
//! The library's own family cannot enumerate its series, so it cannot drop those of a deleted namespace.
//! Adding or removing a series copies the table, so that requests find theirs without a lock.

use arc_swap::ArcSwap;
use foldhash::HashMap;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};
use std::borrow::Borrow;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

/// A metric family. Clones share its series.
pub(super) struct Series<L, M> {
    all: Arc<ArcSwap<HashMap<L, M>>>,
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

impl<L: Clone + Eq + Hash, M: Clone> Series<L, M> {
    /// Creates an empty family. `new` constructs each series.
    pub(super) fn new(new: fn() -> M) -> Series<L, M> {
        Series { all: Arc::default(), new }
    }

    /// The series with these labels, created on first use.
    pub(super) fn get_or_create(&self, labels: L) -> M {
        self.get(&labels).unwrap_or_else(|| {
            let new = (self.new)();
            let before = self.all.rcu(|all| {
                let mut all = HashMap::clone(all);
                all.entry(labels.clone()).or_insert_with(|| new.clone());
                all
            });
            before.get(&labels).cloned().unwrap_or(new)
        })
    }

    /// The series with these labels, if it exists.
    pub(super) fn get<Q: Eq + Hash + ?Sized>(&self, labels: &Q) -> Option<M>
    where
        L: Borrow<Q>,
    {
        self.all.load().get(labels).cloned()
    }

    /// All series, by their labels.
    pub(super) fn all(&self) -> Arc<HashMap<L, M>> {
        self.all.load_full()
    }

    /// Removes the series for which `should_keep` is false.
    pub(super) fn retain(&self, should_keep: impl Fn(&L) -> bool) {
        if !self.all().keys().all(&should_keep) {
            self.all.rcu(|all| {
                let mut all = HashMap::clone(all);
                all.retain(|labels, _| should_keep(labels));
                all
            });
        }
    }
}

impl<L, M> EncodeMetric for Series<L, M>
where
    L: EncodeLabelSet,
    M: EncodeMetric + TypedMetric,
{
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in self.all.load_full().iter() {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.all.load().is_empty()
    }
}
