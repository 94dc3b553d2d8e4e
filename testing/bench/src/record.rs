//! Takes samples: a measurement with the CPU time and disk writes that it cost the servers.

use crate::floor::Floor;
use crate::host;
use rdb_load::Measurement;
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::node::Node;
use serde::Serialize;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The longest that a sample waits for the replication and compaction that it caused, so that their
/// cost is attributed to it and does not slow the next. A short sample waits at most half its own duration.
const SETTLE: Duration = Duration::from_secs(1);
/// The longest wait after writing the keys.
pub(crate) const SETTLE_AFTER_PRELOAD: Duration = Duration::from_secs(5);

/// The flags of every run that has rounds.
#[derive(clap::Args, Debug)]
pub(crate) struct Rounds {
    /// Duration of each measurement in seconds; valkey-benchmark rounds it up
    #[arg(long, value_name = "N", default_value_t = 3.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Number of times to repeat all measurements
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Directory for the JSON results and the plots
    #[arg(long, value_name = "DIR", default_value = "bench/results")]
    pub(crate) results: PathBuf,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number from 0.1 to 3600".to_owned()),
    }
}

impl Rounds {
    pub(crate) fn each(&self) -> RangeInclusive<u32> {
        1..=self.rounds
    }

    pub(crate) fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

/// The processes of one system.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Servers {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) durability: &'static str,
    /// One value per process, as of the last sample.
    pub(crate) peak_resident_bytes: Vec<u64>,
    #[serde(skip)]
    pub(crate) pids: Vec<u32>,
}

impl Servers {
    pub(crate) fn of(
        cluster: &Cluster,
        name: &str,
        version: &str,
        durability: &'static str,
    ) -> Servers {
        Servers {
            name: name.to_owned(),
            version: version.to_owned(),
            durability,
            peak_resident_bytes: Vec::new(),
            pids: cluster.nodes.iter().filter_map(Node::pid).collect(),
        }
    }
}

/// One measurement of one system.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Sample {
    /// Starts at 1.
    pub(crate) round: u32,
    /// Samples of the same workload are compared with each other.
    pub(crate) workload: String,
    pub(crate) system: String,
    #[serde(flatten)]
    pub(crate) measured: Measurement,
    /// Summed over the system's servers. `None` without `/proc`, or if nothing succeeded.
    pub(crate) cpu_us_per_op: Option<f64>,
    /// Summed like `cpu_us_per_op`, and `None` in the same cases.
    pub(crate) disk_bytes_per_op: Option<f64>,
}

/// The samples of a run, and the servers that they come from.
#[derive(Default)]
pub(crate) struct Record {
    pub(crate) samples: Vec<Sample>,
    pub(crate) servers: Vec<Servers>,
    pub(crate) floors: Vec<Floor>,
    /// Further results, a line each.
    pub(crate) notes: Vec<String>,
}

impl Record {
    /// Awaits `measuring`, then stores and prints its sample.
    pub(crate) async fn sample(
        &mut self,
        round: u32,
        workload: &str,
        system: &str,
        servers: &Servers,
        measuring: impl Future<Output = Result<Measurement, Error>>,
    ) -> Result<(), Error> {
        let pids = &servers.pids;
        let (cpu, disk) = (host::cpu_time(pids), host::disk_bytes(pids));
        let began = Instant::now();
        let measured = measuring.await.map_err(|error| error.within(system))?;
        host::wait_idle(pids, SETTLE.min(began.elapsed() / 2)).await;
        let cpu = cpu.and_then(|before| host::cpu_time(pids)?.checked_sub(before));
        let disk = disk.and_then(|before| host::disk_bytes(pids)?.checked_sub(before));
        let each =
            |total: f64| (measured.operations > 0).then(|| total / measured.operations as f64);
        self.add(Sample {
            round,
            workload: workload.to_owned(),
            system: system.to_owned(),
            cpu_us_per_op: cpu.and_then(|time| each(time.as_micros() as f64)),
            disk_bytes_per_op: disk.and_then(|bytes| each(bytes as f64)),
            measured,
        });
        let peaks = pids.iter().copied().filter_map(host::peak_resident_bytes);
        self.servers.retain(|it| it.name != servers.name);
        self.servers.push(Servers { peak_resident_bytes: peaks.collect(), ..servers.clone() });
        Ok(())
    }

    /// Stores and prints a sample.
    pub(crate) fn add(&mut self, sample: Sample) {
        let Sample { round, workload, system, measured, .. } = &sample;
        println!(
            "round {round} {workload:>16} {system:>8} {:>9.0} ops/s  p50 {:>8.2} ms  p99 {:>8.2} ms",
            measured.per_second,
            measured.p50_us as f64 / 1e3,
            measured.p99_us as f64 / 1e3
        );
        if let Some(error) = &measured.error {
            println!("  {} calls failed, for example: {error}", measured.errors);
        }
        self.samples.push(sample);
    }
}
