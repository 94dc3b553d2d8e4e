//! Command-line interface of the simulator.
#![allow(clippy::print_stdout, reason = "a command prints its results")]
#![allow(clippy::print_stderr, reason = "a command prints its errors")]

mod controls;
mod placement_command;

use clap::{Args, Parser, Subcommand};
use rdb_sim::bugs::Bug;
use rdb_sim::search::{Limits, record_next, resume_from, search, shrink};
use rdb_sim::tcp;
use rdb_sim::world::{Report, RunOptions, run};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The server's allocator. It shortens a run by a fifth.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(
    name = "rdb-sim",
    version,
    about = "Runs a FlareDB cluster under simulated faults generated from a seed"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed and report the result. Exits with 1 if an invariant is violated.
    Run {
        /// The seed.
        #[arg(long)]
        seed: u64,
        /// Omit the faults with these numbers from the plan.
        #[arg(long, value_delimiter = ',')]
        without: Vec<usize>,
        /// Print every event to standard error.
        #[arg(long)]
        events: bool,
        /// Print the stores' logs to standard error, filtered by RUST_LOG. `RUST_LOG=rdb=debug` selects all FlareDB
        /// crates.
        #[arg(long)]
        logs: bool,
        #[command(flatten)]
        size: RunArgs,
    },
    /// Run consecutive seeds. Prints a replay command for each failure, then shrinks the first few. Exits with 1 if
    /// any seed fails.
    Search {
        /// Maximum number of seeds.
        #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
        seeds: u64,
        /// Time limit in minutes.
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// The first seed. By default, the search resumes from --state.
        #[arg(long)]
        first: Option<u64>,
        /// File that records the search position.
        #[arg(long)]
        state: Option<PathBuf>,
        /// Stop at the first failing seed.
        #[arg(long)]
        stop: bool,
        /// Fail if fewer seeds were run.
        #[arg(long, default_value_t = 1)]
        at_least_seeds: u64,
        /// Fail if fewer mode switches completed.
        #[arg(long, default_value_t = 0)]
        at_least_switches: u64,
        #[command(flatten)]
        size: RunArgs,
    },
    /// Measure simulation speed relative to real time, with three stores, 200 strong writes per second and no
    /// faults.
    Speed,
    /// Minimize the faults of a failing seed.
    Shrink {
        /// The seed.
        #[arg(long)]
        seed: u64,
        /// Maximum number of runs.
        #[arg(long, default_value_t = 100)]
        runs: usize,
        #[command(flatten)]
        size: RunArgs,
    },
    /// Run seeds with real gRPC and the real client over simulated TCP. Exits with 1 if any seed fails.
    Tonic {
        /// Maximum number of seeds.
        #[arg(long, default_value_t = 24)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// Plant this bug.
        #[arg(long)]
        bug: Option<tcp::bugs::Bug>,
        /// Simulated seconds of faults.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=86_400))]
        seconds: u64,
        /// Operations per second, assuming zero latency.
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=5_000))]
        rate: u64,
        /// Print every event to standard error.
        #[arg(long)]
        events: bool,
        /// Print the stores' logs to standard error, filtered by RUST_LOG. `RUST_LOG=rdb=debug` selects all FlareDB
        /// crates.
        #[arg(long)]
        logs: bool,
    },
    /// Start stores with --store-id auto in any order, and crash and wipe them. Exits with 1 if a seed fails.
    Forming {
        /// The number of seeds.
        #[arg(long, default_value_t = 20)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// Print the stores' logs to standard error, filtered by RUST_LOG.
        #[arg(long)]
        logs: bool,
    },
    /// Run stores in three zones whose regions move and split. Exits with 1 if a seed fails.
    Placement(placement_command::Arguments),
    /// For each planted bug, find the first seed that fails with it and passes without it. Exits with 1 if any bug
    /// is missed.
    Bugs(controls::Arguments),
}

#[derive(Args)]
struct RunArgs {
    /// Plant this bug.
    #[arg(long)]
    bug: Option<Bug>,
    /// Number of stores.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    stores: u64,
    /// Simulated seconds of faults.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Operations per second, assuming zero latency.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=5_000))]
    rate: u64,
    /// Run only strong clients, with no mode switches.
    #[arg(long)]
    strong: bool,
    /// Add, remove and replace stores during the run.
    #[arg(long)]
    members: bool,
    /// Also make bank transfers in transactions.
    #[arg(long)]
    bank: bool,
    /// Also run Redis commands on collections.
    #[arg(long)]
    collections: bool,
    /// Also run Redis commands that merge in eventual namespaces.
    #[arg(long)]
    merging: bool,
}

impl RunArgs {
    fn options(&self, seed: u64) -> RunOptions {
        let defaults = RunOptions::new(seed);
        let no_clients = (0, 1);
        RunOptions {
            eventual: if self.strong { no_clients } else { defaults.eventual },
            switched: if self.strong { no_clients } else { defaults.switched },
            bug: self.bug,
            stores: self.stores,
            members: self.members || self.bug.is_some_and(Bug::is_about_members),
            bank: self.bank || self.bug.is_some_and(Bug::is_about_transactions),
            collections: self.collections || self.bug.is_some_and(Bug::is_about_collections),
            merging: self.merging || self.bug.is_some_and(Bug::is_about_merging),
            fault_s: self.seconds,
            rate: self.rate,
            ..defaults
        }
    }
}

fn main() -> ExitCode {
    match command(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("rdb-sim: {error}");
            ExitCode::from(2)
        }
    }
}

fn command(command: Command) -> std::io::Result<ExitCode> {
    match command {
        Command::Run { seed, without, events, logs, size } => {
            if logs {
                print_logs();
            }
            let options = RunOptions {
                without: without.into_iter().collect(),
                print: events,
                ..size.options(seed)
            };
            let began = Instant::now();
            let report = run(&options)?;
            for (number, planned) in report.plan.iter().enumerate() {
                let out = if options.without.contains(&number) { "left out " } else { "" };
                println!("fault {number:>3} {out}{planned}");
            }
            print(&report, began.elapsed());
            Ok(code(report.violations.is_empty()))
        }
        Command::Search {
            seeds,
            minutes,
            first,
            state,
            stop,
            at_least_seeds,
            at_least_switches,
            size,
        } => {
            let first = match (&state, first) {
                (_, Some(first)) => first,
                (Some(file), None) => resume_from(file)?,
                (None, None) => 1,
            };
            let limits = Limits { seeds, time: Duration::from_secs(minutes * 60) };
            let began = Instant::now();
            let mut recorded = Ok(());
            let found = search(&size.options(first), first, &limits, |report| {
                if let Some(file) = &state {
                    recorded = record_next(file, report.seed + 1);
                }
                if !report.violations.is_empty() {
                    print_failure(report, &size);
                }
                recorded.is_ok() && (!stop || report.violations.is_empty())
            })?;
            recorded?;
            let (real, simulated) = (began.elapsed(), found.simulated);
            println!(
                "{} seeds from {first}, {} failed; {} switches done, {} seals aborted, {} snapshots; {:.0} s simulated in {:.1} s, {:.0} times real time",
                found.seeds,
                found.failed.len(),
                found.switches,
                found.aborted,
                found.snapshots,
                simulated.as_secs_f64(),
                real.as_secs_f64(),
                simulated.as_secs_f64() / real.as_secs_f64().max(0.001)
            );
            if size.members {
                let [started, departed, fenced] = found.members;
                println!(
                    "{started} stores started to join, {departed} left or were refused; {fenced} seals for removals"
                );
            }
            for failed in found.failed.iter().take(SEEDS_TO_SHRINK) {
                print_minimized(&size.options(failed.seed), RUNS_TO_SHRINK, &size)?;
            }
            let covered_enough =
                found.seeds >= at_least_seeds && found.switches >= at_least_switches;
            if !covered_enough {
                eprintln!(
                    "rdb-sim: the search must cover at least {at_least_seeds} seeds and {at_least_switches} switches; increase --seeds and --minutes"
                );
            }
            Ok(code(found.failed.is_empty() && covered_enough))
        }
        Command::Placement(arguments) => arguments.run().map(code),
        Command::Speed => {
            let began = Instant::now();
            let report = run(&RunOptions::steady())?;
            print(&report, began.elapsed());
            Ok(code(report.violations.is_empty()))
        }
        Command::Shrink { seed, runs, size } => {
            Ok(code(print_minimized(&size.options(seed), runs, &size)?))
        }
        Command::Bugs(arguments) => arguments.run().map(code),
        Command::Forming { seeds, first, logs } => {
            if logs {
                print_logs();
            }
            let results = (first..first + seeds).map(|seed| (seed, rdb_sim::forming::run(seed)));
            let results = results.inspect(|(seed, result)| match result {
                Ok(tally) => println!("seed {seed}: {tally:?}"),
                Err(violation) => println!("seed {seed}: BROKEN {violation}"),
            });
            let failed = results.filter(|(_, result)| result.is_err()).count();
            println!("{seeds} seeds from {first}, {failed} failed");
            Ok(code(failed == 0))
        }
        Command::Tonic { seeds, first, bug, seconds, rate, events, logs } => {
            if logs {
                print_logs();
            }
            let base = tcp::Options {
                bug,
                rate,
                fault_s: seconds,
                print: events,
                ..tcp::Options::new(first)
            };
            Ok(code(tonic(seeds, &base)))
        }
    }
}

/// The number of failing seeds that a search shrinks, and the run limit for each.
const SEEDS_TO_SHRINK: usize = 3;
const RUNS_TO_SHRINK: usize = 50;

/// Minimizes the faults of a failing run and prints those that remain. Returns whether all invariants held.
fn print_minimized(failing: &RunOptions, runs: usize, size: &RunArgs) -> std::io::Result<bool> {
    let smallest = shrink(failing, runs)?;
    let report = run(&smallest)?;
    println!("seed {}: these faults reproduce the failure", failing.seed);
    for (number, planned) in report.plan.iter().enumerate() {
        if !smallest.without.contains(&number) {
            println!("fault {number:>3} {planned}");
        }
    }
    for violation in &report.violations {
        println!("{violation}");
    }
    println!("replay: {}", replay_command(failing.seed, &smallest.without, size));
    Ok(report.violations.is_empty())
}

fn print_logs() {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .without_time()
        .init();
}

/// Runs seeds over simulated TCP. Returns whether all invariants held.
fn tonic(seeds: u64, base: &tcp::Options) -> bool {
    let (mut failed, mut simulated_ms, began) = (0_u64, 0, Instant::now());
    for seed in (base.seed..).take(usize::try_from(seeds).unwrap_or(usize::MAX)) {
        let options = tcp::Options { seed, ..base.clone() };
        let began = Instant::now();
        let report = tcp::run(&options);
        simulated_ms += report.simulated_ms;
        println!(
            "seed {seed}: {} faults, {} restarts, {} writes acknowledged, {} unknown, {} reads, {} entries checked, {:.0} times real time, trace {:016x} of {} events",
            report.plan.len(),
            report.restarts,
            report.tally.acknowledged,
            report.tally.unknown,
            report.tally.read,
            report.coverage.entries,
            report.simulated_ms as f64 / 1_000.0 / began.elapsed().as_secs_f64().max(0.001),
            report.trace.0,
            report.trace.1
        );
        if !report.violations.is_empty() {
            failed += 1;
            for planned in &report.plan {
                println!("  {planned}");
            }
            for violation in &report.violations {
                println!("  BROKEN {violation}");
            }
            println!(
                "  replay: rdb-sim tonic --first {seed} --seeds 1 --seconds {} --rate {}",
                options.fault_s, options.rate
            );
        }
    }
    println!(
        "{seeds} seeds from {}, {failed} failed; {:.0} times real time",
        base.seed,
        simulated_ms as f64 / 1_000.0 / began.elapsed().as_secs_f64().max(0.001)
    );
    failed == 0 && seeds > 0
}

fn code(good: bool) -> ExitCode {
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay_command(seed: u64, without: &BTreeSet<usize>, size: &RunArgs) -> String {
    let mut command = format!("rdb-sim run --seed {seed}");
    if !without.is_empty() {
        let numbers: Vec<_> = without.iter().map(usize::to_string).collect();
        command.push_str(&format!(" --without {}", numbers.join(",")));
    }
    if size.stores != 3 {
        command.push_str(&format!(" --stores {}", size.stores));
    }
    if size.seconds != 60 {
        command.push_str(&format!(" --seconds {}", size.seconds));
    }
    if size.rate != 200 {
        command.push_str(&format!(" --rate {}", size.rate));
    }
    if size.members {
        command.push_str(" --members");
    }
    if size.bank {
        command.push_str(" --bank");
    }
    if size.collections {
        command.push_str(" --collections");
    }
    if size.merging {
        command.push_str(" --merging");
    }
    if size.strong {
        command.push_str(" --strong");
    }
    if let Some(value) = size.bug.and_then(|bug| clap::ValueEnum::to_possible_value(&bug)) {
        command.push_str(&format!(" --bug {}", value.get_name()));
    }
    command
}

fn print_failure(report: &Report, size: &RunArgs) {
    println!("seed {} failed", report.seed);
    for violation in &report.violations {
        println!("  {violation}");
    }
    println!("  replay: {}", replay_command(report.seed, &BTreeSet::new(), size));
}

fn print(report: &Report, took: Duration) {
    let simulated = Duration::from_millis(report.simulated_ms);
    println!(
        "seed {}: {:.1} s simulated in {:.2} s ({:.0} times real time), {} restarts",
        report.seed,
        simulated.as_secs_f64(),
        took.as_secs_f64(),
        simulated.as_secs_f64() / took.as_secs_f64().max(0.001),
        report.restarts,
    );
    println!(
        "writes: {} acknowledged, {} of unknown outcome; reads: {}; errors: {:?}",
        report.tally.acknowledged, report.tally.unknown, report.tally.read, report.tally.refused
    );
    println!(
        "checked: {} leader terms, {} committed entries, {} digests",
        report.coverage.leaders, report.coverage.entries, report.coverage.digests
    );
    let journal = report.journal;
    println!(
        "journals: {} recoveries, {} torn records, {} reused segments, {} spilled rows",
        journal.recoveries, journal.torn_records, journal.reused_segments, journal.spilled_rows
    );
    for (namespace, counts) in &report.collections {
        println!(
            "collections in {namespace}: {} pushes, {} moves, {} increments, {} large sets, {} audits",
            counts.pushes, counts.moves, counts.increments, counts.large_sets, counts.audits
        );
    }
    for (namespace, counts) in &report.merging {
        println!(
            "merging in {namespace}: {} increments, {} elements added, {} removed; {} final reads checked",
            counts.increments, counts.added, counts.removed, counts.checked
        );
    }
    let eventual = &report.eventual;
    println!(
        "eventual: {} acknowledged, {} entries, {} digests; converged after {} ms{}",
        eventual.acknowledged,
        eventual.entries,
        eventual.digests,
        eventual.converged_ms,
        if eventual.held > 0 {
            ", except for streams from a store that was isolated with a skewed clock"
        } else {
            ""
        }
    );
    let switches = &report.switches;
    println!(
        "switches: {} regions became eventual, {} strong, {} seals aborted; {} started by config votes; the last ended {} ms after healing",
        switches.opened, switches.sealed, switches.aborted, report.voted, switches.settled_ms
    );
    println!(
        "switched: {} writes acknowledged as strong, {} as eventual; {} calls checked after a seal, {} writes quarantined",
        report.switched_acknowledged.0,
        report.switched_acknowledged.1,
        switches.checked_calls,
        switches.quarantined
    );
    println!("trace: {:016x}, {} events", report.trace.0, report.trace.1);
    if report.violations.is_empty() {
        println!("everything held");
    }
    for violation in &report.violations {
        println!("BROKEN {violation}");
    }
}
