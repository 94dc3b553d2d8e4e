//! The default run: its flags and sections.
//!
//! Each group of sections starts its own servers and stops them before the next begins.

mod cpu;
mod fairness;
mod grpc;
mod large;
mod redis;
mod types;

use crate::flaredb::Server;
use crate::record::{Record, Rounds};
use crate::resp::Driver;
use crate::{floor, report};
use clap::{ValueEnum, value_parser};
use rdb_load::Workload;
use rdb_testkit::Error;
use rdb_testkit::process::find_on_path;
use rdb_testkit::security::secure_everything;
use std::path::PathBuf;

/// The flags of the default run.
#[derive(clap::Args, Debug)]
pub struct Suite {
    /// Sections to measure [default: all but types and cpu; only strong if --target, --ops, --callers, --unary or --secure is given]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_enum)]
    sections: Vec<Section>,
    /// Systems to measure [default: FlareDB and every peer that is installed]
    #[arg(long, value_enum, value_name = "SYSTEM")]
    target: Option<Systems>,
    #[command(flatten)]
    rounds: Rounds,
    /// Numbers of concurrent callers in the strong section; the others use the highest [default: 1,64,256, and each section's own]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = value_parser!(u32).range(1..=4096))]
    callers: Vec<u32>,
    /// Workloads of the strong, latency and scale sections [default: put,get]
    #[arg(long, value_name = "OP,...", value_delimiter = ',', value_enum)]
    ops: Vec<Workload>,
    /// Commands of the eventual, redis and large sections [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', ignore_case = true, value_parser = ["set", "get", "incr"])]
    commands: Vec<String>,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    /// Number of keys to preload and use
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Number of keys that the scale section compares with --keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    scale_keys: u64,
    /// FlareDB: a plain gRPC call for each operation, instead of the client's shared stream
    #[arg(long)]
    unary: bool,
    /// Run the stores with TLS and auth
    #[arg(long)]
    secure: bool,
    /// Another rdb-server to measure beside this one in the types and cpu sections, such as an earlier release (repeatable)
    #[arg(long, value_name = "FILE")]
    baseline: Vec<PathBuf>,
    #[command(flatten)]
    types: types::Flags,
    #[command(flatten)]
    cpu: cpu::Flags,
    #[command(flatten)]
    server: Server,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    /// Strong puts and linearizable gets, against etcd
    Strong,
    /// Strong puts as unary gRPC calls with 64 callers, against etcd
    Unary,
    /// YCSB A to F with 64 callers, against etcd
    Ycsb,
    /// Open-loop latency at 70% of each system's throughput with 256 callers, against etcd
    Latency,
    /// Relaxed SET and eventual GET with 64 connections, against Kvrocks and Valkey
    Eventual,
    /// Strong SET, GET and INCR with 64 connections, against one Valkey that syncs every write
    Redis,
    /// Relaxed SET and eventual GET of 1 MB values with 32 connections, against Kvrocks and Valkey
    Large,
    /// Write latency of a quiet namespace while another is flooded, strong and relaxed
    Fairness,
    /// Strong puts and gets with 256 callers at --scale-keys, against the same at --keys
    Scale,
    /// Redis collections, pub/sub and BullMQ, against Valkey and Kvrocks and against their targets; see --parts
    Types,
    /// The CPU time of a command, by protocol, mode and number of stores, against a Valkey and a Kvrocks that sync
    Cpu,
}

/// The systems that a run measures.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Systems {
    /// Only FlareDB
    Flaredb,
    /// Only etcd
    Etcd,
    /// FlareDB and its peers; fails without etcd
    Both,
}

impl Systems {
    /// Whether `chosen` includes FlareDB, and whether it includes its peers.
    pub(crate) fn included(chosen: Option<Systems>) -> Result<(bool, bool), Error> {
        if matches!(chosen, Some(Systems::Etcd | Systems::Both)) && find_on_path("etcd").is_none() {
            let remedy = "install it (Debian: etcd-server), or measure --target flaredb";
            return Err(Error::because("etcd is not on the PATH", remedy));
        }
        Ok((chosen != Some(Systems::Etcd), chosen != Some(Systems::Flaredb)))
    }
}

impl Suite {
    /// Measures the chosen sections, prints the report and writes its files.
    ///
    /// # Errors
    /// A server does not start or rejects its keys. The samples taken until then are still reported.
    pub async fn measure(&self) -> Result<(), Error> {
        let (ours, peers) = Systems::included(self.target)?;
        if self.secure
            && [Section::Large, Section::Fairness, Section::Cpu].into_iter().any(|it| self.runs(it))
        {
            let problem = "the large, fairness and cpu sections do not use TLS";
            return Err(Error::because(problem, "leave out --secure"));
        }
        let certificates = self.secure.then(secure_everything).transpose()?;
        let ca = certificates.as_ref().map(|dir| dir.path().join("ca.crt"));
        let mut record = Record::default();
        let measuring = async {
            grpc::against_etcd(self, ours, peers, &mut record).await?;
            if ours {
                redis::measure(self, peers, ca.as_deref(), &mut record).await?;
                if self.runs(Section::Large) {
                    large::measure(self, peers, &mut record).await?;
                }
                if self.runs(Section::Fairness) {
                    fairness::measure(self, &mut record).await?;
                }
                grpc::scale(self, &mut record).await?;
                if self.sections.contains(&Section::Types) {
                    types::measure(self, peers, &mut record).await?;
                }
                if self.sections.contains(&Section::Cpu) {
                    cpu::measure(self, peers, &mut record).await?;
                }
            }
            Ok(())
        };
        let measured = measuring.await;
        if record.samples.is_empty() && record.floors.is_empty() {
            return measured.and(Err(Error::Harness("nothing was measured".to_owned())));
        }
        // The targets assume the default values and transport.
        if self.value_bytes == 256 && !self.unary && !self.secure {
            record.floors.extend(floor::standard(&record.samples));
        }
        let value_bytes = match self.sections[..] {
            [Section::Cpu] => cpu::VALUE_BYTES,
            _ => self.value_bytes as usize,
        };
        let mut data = format!("{} keys of {value_bytes} bytes", self.keys);
        for (is_set, text) in [(self.unary, ", unary calls"), (self.secure, ", TLS and auth")] {
            data.extend(is_set.then_some(text));
        }
        report::publish("bench", &record, &self.rounds, &data).and(measured)
    }

    fn runs(&self, section: Section) -> bool {
        if !self.sections.is_empty() {
            return self.sections.contains(&section);
        }
        let has_lists = !self.ops.is_empty() || !self.callers.is_empty();
        let is_experiment = has_lists || self.target.is_some() || self.unary || self.secure;
        section == Section::Strong || !is_experiment
    }

    /// Whether `--commands` includes this Redis command.
    fn sends(&self, command: &str) -> bool {
        self.commands.is_empty() || self.commands.iter().any(|it| it.eq_ignore_ascii_case(command))
    }

    fn ops(&self) -> &[Workload] {
        match &self.ops[..] {
            [] => &[Workload::Put, Workload::Get],
            ops => ops,
        }
    }

    fn driver(&self, program: PathBuf) -> Driver {
        Driver {
            program,
            connections: self.callers_or(64),
            keys: self.keys,
            value_bytes: self.value_bytes,
            seconds: self.rounds.seconds.ceil() as u64,
        }
    }

    /// The highest of `--callers`, or else `default`.
    fn callers_or(&self, default: usize) -> usize {
        self.callers.iter().max().map_or(default, |it| *it as usize)
    }
}
