//! The workloads: which operation comes next, and on which key.
//!
//! A to F have the operation mixes and key distributions of YCSB's core workloads. A record is a
//! single value rather than ten fields.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand_distr::Zipf;
use std::fmt;

/// YCSB's zipfian constant.
const SKEW: f64 = 0.99;
/// The most keys that a scan reads.
const LONGEST_SCAN: u64 = 100;
/// A prime above any key count. Multiplying by it permutes the keys, which spreads the popular ones.
const SCATTER: u128 = 11_400_714_819_323_198_549;

/// A mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Overwrite uniformly chosen keys
    Put,
    /// Read uniformly chosen keys
    Get,
    /// YCSB A: 50% reads, 50% updates, zipfian keys
    A,
    /// YCSB B: 95% reads, 5% updates, zipfian keys
    B,
    /// YCSB C: only reads, zipfian keys
    C,
    /// YCSB D: 95% reads that favor the latest keys, 5% inserts
    D,
    /// YCSB E: 95% scans of 1 to 100 keys, 5% inserts
    E,
    /// YCSB F: 50% reads, 50% read-modify-writes, zipfian keys
    F,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Workload::Put => f.write_str("put"),
            Workload::Get => f.write_str("get"),
            ycsb => write!(f, "YCSB {ycsb:?}"),
        }
    }
}

/// One operation. Keys are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(u64),
    /// Reads the key that has this many newer ones.
    ReadLatest(u64),
    Update(u64),
    Insert,
    Scan {
        start: u64,
        length: u64,
    },
    ReadModifyWrite(u64),
}

/// Draws the operations of one caller.
pub(crate) struct Operations {
    workload: Workload,
    keys: u64,
    ranks: Zipf<f64>,
    random: SmallRng,
}

impl Operations {
    /// `keys` is at least 1.
    pub(crate) fn new(workload: Workload, keys: u64, random: SmallRng) -> Operations {
        let Ok(ranks) = Zipf::new(keys as f64, SKEW) else {
            unreachable!("a generator has at least one key");
        };
        Operations { workload, keys, ranks, random }
    }

    pub(crate) fn next(&mut self) -> Operation {
        let percent = self.random.random_range(0..100);
        match (self.workload, percent) {
            (Workload::Put, _) => Operation::Update(self.random.random_range(0..self.keys)),
            (Workload::Get, _) => Operation::Read(self.random.random_range(0..self.keys)),
            (Workload::A, ..50) | (Workload::B, ..5) => Operation::Update(self.zipfian()),
            (Workload::D | Workload::E, ..5) => Operation::Insert,
            (Workload::F, ..50) => Operation::ReadModifyWrite(self.zipfian()),
            (Workload::D, _) => Operation::ReadLatest(self.rank()),
            (Workload::E, _) => Operation::Scan {
                start: self.zipfian(),
                length: self.random.random_range(1..=LONGEST_SCAN),
            },
            (Workload::A | Workload::B | Workload::C | Workload::F, _) => {
                Operation::Read(self.zipfian())
            }
        }
    }

    /// A popularity rank, from 0.
    fn rank(&mut self) -> u64 {
        (self.random.sample(self.ranks) as u64).clamp(1, self.keys) - 1
    }

    fn zipfian(&mut self) -> u64 {
        (u128::from(self.rank()) * SCATTER % u128::from(self.keys)) as u64
    }
}

/// The key with this number. Keys sort like their numbers.
pub(crate) fn key(number: u64) -> Bytes {
    format!("key/{number:010}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn draw(workload: Workload) -> impl Iterator<Item = Operation> {
        let mut operations = Operations::new(workload, 1000, SmallRng::seed_from_u64(1));
        (0..100_000).map(move |_| operations.next())
    }

    #[test]
    fn each_workload_has_its_mix() {
        // Percent of reads, reads of the latest, updates, inserts, scans and read-modify-writes.
        for (workload, expected) in [
            (Workload::Put, [0, 0, 100, 0, 0, 0]),
            (Workload::Get, [100, 0, 0, 0, 0, 0]),
            (Workload::A, [50, 0, 50, 0, 0, 0]),
            (Workload::B, [95, 0, 5, 0, 0, 0]),
            (Workload::C, [100, 0, 0, 0, 0, 0]),
            (Workload::D, [0, 95, 0, 5, 0, 0]),
            (Workload::E, [0, 0, 0, 5, 95, 0]),
            (Workload::F, [50, 0, 0, 0, 0, 50]),
        ] {
            let mut counts = [0; 6];
            for operation in draw(workload) {
                counts[match operation {
                    Operation::Read(_) => 0,
                    Operation::ReadLatest(_) => 1,
                    Operation::Update(_) => 2,
                    Operation::Insert => 3,
                    Operation::Scan { .. } => 4,
                    Operation::ReadModifyWrite(_) => 5,
                }] += 1;
            }
            assert_eq!(counts.map(|n| (n + 500) / 1000), expected, "{workload}");
        }
    }

    #[test]
    fn zipfian_keys_are_skewed_and_scattered_and_uniform_keys_are_not() {
        let by_popularity = |workload| {
            let mut counts = Vec::from_iter((0..1000).map(|key| (0, key)));
            for operation in draw(workload) {
                if let Operation::Read(key) = operation {
                    counts[key as usize].0 += 1;
                }
            }
            counts.sort_by(|a, b| b.cmp(a));
            counts
        };
        // The top key of 1,000 gets 12.9% of the reads, and the second 6.5%.
        let zipfian: Vec<(u32, u64)> = by_popularity(Workload::C);
        assert!((12_400..13_400).contains(&zipfian[0].0), "{:?}", zipfian[0]);
        assert!((6_100..6_900).contains(&zipfian[1].0), "{:?}", zipfian[1]);
        assert!(zipfian[0].1.abs_diff(zipfian[1].1) > 1);
        assert!(zipfian[999].0 > 0);
        assert!(by_popularity(Workload::Get)[0].0 < 150);
    }
}
