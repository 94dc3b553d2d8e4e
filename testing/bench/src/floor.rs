//! Compares results with the project's performance targets. A miss is reported, and is not an error.

use crate::record::Sample;
use crate::summary;
use serde::Serialize;
use std::fmt;

/// A result and its target.
#[derive(Debug, Serialize)]
pub(crate) struct Floor {
    name: String,
    value: f64,
    unit: &'static str,
    bound: Bound,
    is_met: bool,
}

/// The target of a [`Floor`].
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Floor {
    pub(crate) fn new(name: String, value: f64, unit: &'static str, bound: Bound) -> Floor {
        let is_met = match bound {
            Bound::AtLeast(limit) => value >= limit,
            Bound::AtMost(limit) => value <= limit,
        };
        Floor { name, value, unit, bound, is_met }
    }

    /// Evaluates the throughput of the workload's first system over that of `system`. Without samples, it is missed.
    pub(crate) fn of_ratio(
        name: String,
        samples: &[Sample],
        workload: &str,
        system: &str,
        bound: Bound,
    ) -> Floor {
        let mut lines = summary::lines(samples).into_iter();
        let line = lines.find(|it| it.workload == workload && it.system == system);
        let ratio = line.and_then(|it| it.ratio).map_or(f64::NAN, |it| it.median);
        Floor::new(name, ratio, "x", bound)
    }
}

impl fmt::Display for Floor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Floor { name, value, unit, .. } = self;
        let verdict = if self.is_met { "met" } else { "MISSED" };
        let (side, limit) = match self.bound {
            Bound::AtLeast(limit) => ("at least", limit),
            Bound::AtMost(limit) => ("at most", limit),
        };
        write!(f, "{verdict:<6}  {name}: {value:.2}{unit} (target: {side} {limit}{unit})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floor_is_missed_beyond_its_bound_or_without_samples() {
        let show = |value, bound| Floor::new("pop".to_owned(), value, "x", bound).to_string();
        assert_eq!(show(0.5, Bound::AtLeast(0.5)), "met     pop: 0.50x (target: at least 0.5x)");
        assert_eq!(show(2.1, Bound::AtMost(2.0)), "MISSED  pop: 2.10x (target: at most 2x)");
        assert!(!Floor::of_ratio(String::new(), &[], "pop", "old", Bound::AtMost(2.0)).is_met);
    }
}
