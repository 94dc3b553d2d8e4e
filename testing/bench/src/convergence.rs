//! Reads the replication delay of eventual writes from the stores' histograms.

use rdb_testkit::metrics::Sample;
use std::collections::BTreeMap;
use std::fmt;

/// Cumulative histogram counts, keyed by the bucket's upper bound in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Buckets(BTreeMap<u64, u64>);

impl Buckets {
    /// Sums a namespace's `flaredb_convergence_seconds` buckets over all stores.
    pub(crate) fn of(samples: &[Sample], namespace: &str) -> Buckets {
        let mut all: BTreeMap<u64, u64> = BTreeMap::new();
        for sample in samples {
            if sample.name == "flaredb_convergence_seconds_bucket"
                && sample.label("namespace") == Some(namespace)
                && let Some(Ok(bound)) = sample.label("le").map(str::parse::<f64>)
            {
                // Non-negative floats sort like their bit patterns.
                *all.entry(bound.to_bits()).or_default() += sample.number as u64;
            }
        }
        Buckets(all)
    }

    /// The increase since `before`.
    #[must_use]
    pub(crate) fn since(&self, before: &Buckets) -> Buckets {
        let earlier = |bound| before.0.get(bound).copied().unwrap_or(0);
        Buckets(
            self.0
                .iter()
                .map(|(bound, count)| (*bound, count.saturating_sub(earlier(bound))))
                .collect(),
        )
    }

    pub(crate) fn add(&mut self, more: &Buckets) {
        for (bound, count) in &more.0 {
            *self.0.entry(*bound).or_default() += count;
        }
    }

    /// The total number of writes.
    pub(crate) fn count(&self) -> u64 {
        self.0.values().next_back().copied().unwrap_or(0)
    }

    /// The upper bound, in seconds, of the bucket that holds the quantile. `None` if the histogram is empty.
    pub(crate) fn quantile(&self, part: f64) -> Option<f64> {
        let wanted = (self.count() as f64 * part).ceil() as u64;
        let found = self.0.iter().find(|(_, count)| **count >= wanted);
        (wanted > 0).then(|| found.map(|(bound, _)| f64::from_bits(*bound))).flatten()
    }
}

impl fmt::Display for Buckets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Some(half), Some(most)) = (self.quantile(0.5), self.quantile(0.99)) else {
            return f.write_str("none");
        };
        let (count, half, most) = (self.count(), half * 1e3, most * 1e3);
        write!(f, "{count}, p50 within {half:.0} ms, p99 within {most:.0} ms")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_sum_over_stores_and_quantiles_are_upper_bounds() {
        let text = |counts: [u64; 3]| {
            let mut text = String::from("# TYPE flaredb_convergence_seconds histogram\n");
            for (bound, count) in ["0.0125", "0.05", "+Inf"].iter().zip(counts) {
                text += &format!(
                    "flaredb_convergence_seconds_bucket{{le=\"{bound}\",namespace=\"cart\"}} {count}\n"
                );
            }
            text += "flaredb_convergence_seconds_bucket{le=\"0.05\",namespace=\"other\"} 9\n";
            rdb_testkit::metrics::parse(&(text + "# EOF\n")).unwrap()
        };
        let before = Buckets::of(&text([1, 1, 1]), "cart");
        let after = Buckets::of(&[text([90, 100, 100]), text([1, 10, 11])].concat(), "cart");
        let counted = after.since(&before);
        assert_eq!(counted.count(), 110);
        assert_eq!(counted.quantile(0.5), Some(0.0125));
        assert_eq!(counted.quantile(0.99), Some(0.05));
        assert_eq!(counted.quantile(1.0), Some(f64::INFINITY));
        assert_eq!(Buckets::of(&[], "cart").quantile(0.5), None);
    }
}
