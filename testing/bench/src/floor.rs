//! Compares results with the project's performance targets. A miss is reported, and is not an error.

use crate::record::Sample;
use crate::summary;
use serde::Serialize;
use std::fmt;

/// A workload, a peer, and the lowest acceptable ratio of FlareDB's throughput to the peer's.
const RATIOS: [(&str, &str, f64); 8] = [
    ("put, 1 caller", "etcd", 1.2),
    ("put, 256 callers", "etcd", 4.0),
    ("unary put, 64 callers", "etcd", 1.5),
    ("get, 256 callers", "etcd", 9.0),
    ("YCSB E, 64 callers", "etcd", 1.8),
    (RELAXED_SET, "Kvrocks", 1.2),
    (RELAXED_SET, "Valkey", 0.55),
    ("strong SET, 64 connections", "Valkey, 1 node", 0.35),
];
const RELAXED_SET: &str = "relaxed SET, 64 connections";

/// The floors of the default workloads. A floor is left out unless all of its systems were measured.
pub(crate) fn standard(samples: &[Sample]) -> Vec<Floor> {
    let lines = summary::lines(samples);
    let find = |workload: &str, system: &str| {
        lines.iter().find(|it| it.workload == workload && it.system == system)
    };
    let ratios = RATIOS.into_iter().filter_map(|(workload, peer, limit)| {
        let ratio = find(workload, peer)?.ratio?.median;
        Some(Floor::new(format!("{workload}, over {peer}"), ratio, "x", Bound::AtLeast(limit)))
    });
    let disk = find(RELAXED_SET, "FlareDB").and_then(|it| it.disk_bytes_per_op).map(|bytes| {
        let name = "disk writes per relaxed SET, on all stores".to_owned();
        Floor::new(name, bytes / 1e3, " kB", Bound::AtMost(1.6))
    });
    ratios.chain(disk).collect()
}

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

/// Divides one line's median by another's. Each is given by its workload and system.
pub(crate) fn quotient(
    samples: &[Sample],
    lines: [(&str, &str); 2],
    median: fn(&summary::Line) -> Option<f64>,
) -> Option<f64> {
    let all = summary::lines(samples);
    let [above, below] = lines
        .map(|line| all.iter().find(|it| (&*it.workload, &*it.system) == line).and_then(median));
    Some(above? / below?)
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
    fn a_standard_floor_needs_both_systems() {
        let samples = [
            ("put, 1 caller", "FlareDB", 300.0),
            ("put, 1 caller", "etcd", 200.0),
            ("get, 256 callers", "etcd", 200.0),
            (RELAXED_SET, "FlareDB", 100.0),
            (RELAXED_SET, "Valkey", 200.0),
        ];
        let samples = samples.map(|(workload, system, per_second)| {
            let mut sample = Sample {
                workload: workload.to_owned(),
                system: system.to_owned(),
                disk_bytes_per_op: Some(1500.0),
                ..Sample::default()
            };
            sample.measured.per_second = per_second;
            sample
        });
        let found = Vec::from_iter(standard(&samples).iter().map(|it| (it.value, it.is_met)));
        assert_eq!(found, [(1.5, true), (0.5, false), (1.5, true)]);
    }

    #[test]
    fn a_floor_is_missed_beyond_its_bound_or_without_samples() {
        let show = |value, bound| Floor::new("pop".to_owned(), value, "x", bound).to_string();
        assert_eq!(show(0.5, Bound::AtLeast(0.5)), "met     pop: 0.50x (target: at least 0.5x)");
        assert_eq!(show(2.1, Bound::AtMost(2.0)), "MISSED  pop: 2.10x (target: at most 2x)");
        assert!(!Floor::of_ratio(String::new(), &[], "pop", "old", Bound::AtMost(2.0)).is_met);
    }
}
