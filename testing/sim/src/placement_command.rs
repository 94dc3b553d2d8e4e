//! The `placement` command: runs seeds.

use crate::controls::name;
use clap::Args;
use rdb_sim::placement::bugs::Bug;
use rdb_sim::placement::{Options, REQUIRED, REQUIRED_OF_SHARDS, run};
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

#[derive(Args)]
pub(crate) struct Arguments {
    /// The number of seeds. With more than one, the search fails if it exercises no move, split, missed split, return,
    /// backup, watch or sleeping region.
    #[arg(long, default_value_t = 10)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Time limit in minutes.
    #[arg(long, default_value_t = 1_440)]
    minutes: u64,
    /// Number of stores.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u64).range(4..=200))]
    stores: u64,
    /// Namespaces without clients. With six for each store, namespaces with three replicas share regions.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=2_000))]
    idle: u64,
    /// Simulated seconds of faults.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(2..=300))]
    seconds: u64,
    /// Shard five namespaces, and race their splits by key with the other events.
    #[arg(long)]
    sharded: bool,
    /// Print the messages and metadata of the idle cluster at the end.
    #[arg(long)]
    measure: bool,
    /// Plant this bug.
    #[arg(long)]
    bug: Option<Bug>,
    /// Print every event to standard error.
    #[arg(long)]
    events: bool,
    /// Print the stores' logs to standard error, filtered by RUST_LOG.
    #[arg(long)]
    logs: bool,
}

fn list(counts: &BTreeMap<&str, u64>) -> String {
    Vec::from_iter(counts.iter().map(|(what, count)| format!("{count} {what}"))).join(", ")
}

impl Arguments {
    /// Returns whether everything held.
    pub(crate) fn run(&self) -> io::Result<bool> {
        if self.logs {
            super::print_logs();
        }
        self.search()
    }

    fn options(&self, seed: u64) -> Options {
        let Arguments { stores, idle, seconds, measure, events, bug, .. } = *self;
        Options {
            seed,
            stores,
            idle,
            fault_s: seconds,
            sharded: self.sharded || bug.is_some_and(Bug::needs_shards),
            bug,
            measures: measure,
            print: events,
        }
    }

    fn search(&self) -> io::Result<bool> {
        let (began, limit) = (Instant::now(), Duration::from_secs(self.minutes * 60));
        let (mut seeds, mut failed, mut simulated_ms) = (0, 0, 0);
        let mut counts = BTreeMap::from(REQUIRED.map(|what| (what, 0)));
        counts.extend(REQUIRED_OF_SHARDS.iter().filter(|_| self.sharded).map(|what| (*what, 0)));
        while seeds < self.seeds && began.elapsed() < limit {
            let seed = self.first + seeds;
            let report = run(&self.options(seed))?;
            (seeds, simulated_ms) = (seeds + 1, simulated_ms + report.simulated_ms);
            report
                .counts
                .iter()
                .for_each(|(what, count)| *counts.entry(what).or_default() += count);
            let (time_s, (hash, events)) = (report.simulated_ms / 1_000, report.trace);
            println!("seed {seed}: {time_s} s simulated, trace {hash:016x} of {events} events");
            report.traffic.iter().for_each(|traffic| println!("{traffic}"));
            report.violations.iter().for_each(|violation| println!("  BROKEN {violation}"));
            if !report.violations.is_empty() {
                failed += 1;
                let Arguments { stores, idle, seconds, .. } = self;
                let bug = self.bug.map_or_else(String::new, |bug| format!(" --bug {}", name(bug)));
                let sharded = if self.sharded { " --sharded" } else { "" };
                println!(
                    "  replay: rdb-sim placement --first {seed} --seeds 1 --stores {stores} --idle {idle} --seconds {seconds}{sharded}{bug}"
                );
            }
        }
        println!("{}", list(&counts));
        let (first, real_s) = (self.first, began.elapsed().as_secs_f64());
        println!(
            "{seeds} seeds from {first}, {failed} failed; {} s simulated in {real_s:.1} s",
            simulated_ms / 1_000
        );
        counts.retain(|_, count| *count == 0 && self.seeds > 1);
        if !counts.is_empty() {
            eprintln!("rdb-sim: the search had {}; increase --seeds", list(&counts));
        }
        Ok(failed == 0 && seeds > 0 && counts.is_empty())
    }
}
