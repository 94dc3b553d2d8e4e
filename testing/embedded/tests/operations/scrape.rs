//! Accumulates metric values and labels across scrapes.

use rdb_server::metrics::catalog::{CATALOG, Exported, Kind};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use rdb_testkit::metrics::Sample;

/// Parses a page, and panics if it is malformed.
pub(crate) fn samples(page: &str) -> Vec<Sample> {
    rdb_testkit::metrics::parse(page).unwrap()
}

/// Finds the catalog entry that a sample name belongs to.
pub(crate) fn metric_of(sample: &str) -> Option<&'static Exported> {
    CATALOG.iter().find(|it| it.series().iter().any(|name| name == sample))
}

/// Values and labels seen across scrapes of several stores.
#[derive(Default)]
pub(crate) struct Seen {
    /// Every value seen, by store, metric and labels.
    values: BTreeMap<(usize, String, String), BTreeSet<String>>,
    /// The sets of label names seen for each metric.
    labels: BTreeMap<&'static str, BTreeSet<Vec<String>>>,
}

impl Seen {
    /// Records one scrape.
    pub(crate) fn add(&mut self, store: usize, page: &str) {
        for sample in samples(page) {
            let metric = metric_of(&sample.name);
            let metric = metric.unwrap_or_else(|| panic!("not in the catalogue: {sample:?}"));
            let mut names: Vec<String> = sample.labels.iter().map(|it| it.0.clone()).collect();
            if metric.kind == Kind::Histogram {
                names.retain(|name| name != "le");
            }
            self.labels.entry(metric.name).or_default().insert(names);
            // A histogram has changed if its `_count` has.
            if metric.kind != Kind::Histogram || sample.name.ends_with("_count") {
                let series = format!("{:?}", sample.labels);
                let key = (store, metric.name.to_owned(), series);
                self.values.entry(key).or_default().insert(sample.value);
            }
        }
    }

    /// Returns the sets of label names seen for a metric.
    pub(crate) fn labels(&self, metric: &str) -> BTreeSet<Vec<String>> {
        self.labels.get(metric).cloned().unwrap_or_default()
    }

    /// Whether any series of a metric changed its value.
    pub(crate) fn moved(&self, metric: &str) -> bool {
        let mut of = self.values.iter().filter(|((_, name, _), _)| name == metric);
        of.any(|(_, values)| values.len() > 1)
    }

    /// Whether any store exported a series of this metric with at least these labels.
    pub(crate) fn came(&self, metric: &str, labels: &[(&str, &str)]) -> bool {
        let mut of = self.values.keys().filter(|(_, name, _)| name == metric);
        of.any(|(_, _, series)| {
            let has =
                |(label, value): &(&str, &str)| series.contains(&format!("({label:?}, {value:?})"));
            labels.iter().all(has)
        })
    }

    /// Every value that a metric had.
    pub(crate) fn values(&self, metric: &str) -> BTreeSet<&str> {
        let of = self.values.iter().filter(|((_, name, _), _)| name == metric);
        of.flat_map(|(_, values)| values.iter().map(String::as_str)).collect()
    }
}
