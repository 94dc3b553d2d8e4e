//! Computes medians and ratios from samples.
//!
//! Ratios are computed within a round. The summary gives their median, minimum and maximum, which
//! shows how noisy the machine was.

use crate::record::Sample;
use serde::Serialize;

/// The median and range of some numbers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

/// One workload on one system: the medians over all rounds.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    pub(crate) workload: String,
    pub(crate) system: String,
    pub(crate) per_second: Option<f64>,
    pub(crate) p50_us: Option<f64>,
    pub(crate) p99_us: Option<f64>,
    pub(crate) cpu_us_per_op: Option<f64>,
    pub(crate) disk_bytes_per_op: Option<f64>,
    /// The total of all rounds.
    pub(crate) errors: u64,
    /// The throughput of the workload's first system over this one's. `None` for the first.
    pub(crate) ratio: Option<Spread>,
    /// The same ratio for p99 latency.
    pub(crate) p99_ratio: Option<Spread>,
}

impl Spread {
    /// Ignores numbers that are not finite. Returns `None` if none is left.
    pub(crate) fn of(numbers: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut numbers = Vec::from_iter(numbers.into_iter().filter(|it| it.is_finite()));
        numbers.sort_by(f64::total_cmp);
        let (min, max, count) = (*numbers.first()?, *numbers.last()?, numbers.len());
        let median = f64::midpoint(numbers[(count - 1) / 2], numbers[count / 2]);
        Some(Spread { min, median, max })
    }
}

/// A line for each workload and system, in the order of their first samples.
pub(crate) fn lines(samples: &[Sample]) -> Vec<Line> {
    let mut lines = Vec::new();
    for workload in groups(samples, |it| &it.workload) {
        let systems = groups(workload, |it| &it.system);
        lines.push(line(&systems[0], &[]));
        lines.extend(systems[1..].iter().map(|it| line(it, &systems[0])));
    }
    lines
}

fn groups<'a>(
    samples: impl IntoIterator<Item = &'a Sample>,
    key: fn(&Sample) -> &String,
) -> Vec<Vec<&'a Sample>> {
    let mut groups: Vec<Vec<&Sample>> = Vec::new();
    for sample in samples {
        match groups.iter_mut().find(|group| key(group[0]) == key(sample)) {
            Some(group) => group.push(sample),
            None => groups.push(vec![sample]),
        }
    }
    groups
}

fn line(samples: &[&Sample], first: &[&Sample]) -> Line {
    let median = |number: fn(&Sample) -> Option<f64>| {
        Some(Spread::of(samples.iter().filter_map(|it| number(it)))?.median)
    };
    let ratio = |number: fn(&Sample) -> f64| {
        Spread::of(samples.iter().filter_map(|this| {
            let first = first.iter().find(|it| it.round == this.round)?;
            Some(number(first) / number(this))
        }))
    };
    Line {
        workload: samples[0].workload.clone(),
        system: samples[0].system.clone(),
        per_second: median(|it| Some(it.measured.per_second)),
        p50_us: median(|it| Some(it.measured.p50_us as f64)),
        p99_us: median(|it| Some(it.measured.p99_us as f64)),
        cpu_us_per_op: median(|it| it.cpu_us_per_op),
        disk_bytes_per_op: median(|it| it.disk_bytes_per_op),
        errors: samples.iter().map(|it| it.measured.errors).sum(),
        ratio: ratio(|it| it.measured.per_second),
        p99_ratio: ratio(|it| it.measured.p99_us as f64),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Three rounds in which the machine's speed varies, and one workload without a peer.
    pub(crate) fn example() -> Vec<Line> {
        let samples = [
            (1, "put", "FlareDB", 30_000.0),
            (1, "put", "etcd", 10_000.0),
            (1, "YCSB A", "FlareDB", 7.0),
            (2, "put", "FlareDB", 2_000.0),
            (2, "put", "etcd", 1_000.0),
            (3, "put", "FlareDB", 20_000.0),
            (3, "put", "etcd", 4_000.0),
        ];
        lines(&samples.map(|(round, workload, system, per_second)| {
            let mut sample = Sample {
                round,
                workload: workload.to_owned(),
                system: system.to_owned(),
                cpu_us_per_op: Some(55.0),
                ..Sample::default()
            };
            sample.measured.per_second = per_second;
            sample.measured.p99_us = 1234;
            sample
        }))
    }

    #[test]
    fn the_median_of_an_even_count_is_the_mean_of_the_middle_two() {
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 9.0]).unwrap().median, 3.0);
        assert_eq!(Spread::of([f64::NAN, f64::INFINITY]), None);
    }

    #[test]
    fn ratios_are_taken_within_a_round() {
        let lines = example();
        let rates = Vec::from_iter(lines.iter().map(|it| it.per_second.unwrap()));
        assert_eq!(rates, [20_000.0, 4_000.0, 7.0]);
        // The ratio of the medians would be 5.
        let Spread { min, median, max } = lines[1].ratio.unwrap();
        assert_eq!([min, median, max], [2.0, 3.0, 5.0]);
        assert_eq!([lines[0].ratio, lines[2].ratio], [None, None]);
    }
}
