//! Command-line interface of the simulator.
#![allow(clippy::print_stdout, reason = "a command prints its results")]
#![allow(clippy::print_stderr, reason = "a command prints its errors")]

mod controls;
mod search_command;

use clap::{Args, Parser, Subcommand};
use rdb_sim::bugs::Bug;
use rdb_sim::features::Selection;
use rdb_sim::search::shrink;
use rdb_sim::world::{Report, RunOptions, run};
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
        /// Print the messages and metadata of the idle cluster at the end.
        #[arg(long)]
        measure: bool,
        #[command(flatten)]
        size: RunArgs,
    },
    /// Run consecutive seeds on all cores. Prints a replay command for each failure, and the pairs of features that never met. Exits
    /// with 1 if a seed fails or a pair never met.
    Search(search_command::Arguments),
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
    /// For each planted bug, find the first seed that fails with it and passes without it. Exits with 1 if any bug
    /// is missed.
    Bugs(controls::Arguments),
}

#[derive(Args)]
struct RunArgs {
    /// Plant this bug. `bugs --help` lists them.
    #[arg(long, hide_possible_values = true)]
    bug: Option<Bug>,
    #[command(flatten)]
    selection: Selection,
    /// Simulated seconds of faults.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Namespaces without clients, in a run with placement. With six for each store, namespaces share regions.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=2_000))]
    idle: u64,
}

impl RunArgs {
    fn options(&self, seed: u64) -> std::io::Result<RunOptions> {
        self.selection.check().map_err(std::io::Error::other)?;
        Ok(RunOptions {
            bug: self.bug,
            fault_s: self.seconds,
            idle: self.idle,
            ..RunOptions::new(seed, &self.selection)
        })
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
        Command::Run { seed, without, events, logs, measure, size } => {
            if logs {
                print_logs();
            }
            let options = RunOptions {
                without: without.into_iter().collect(),
                print: events,
                measures: measure,
                ..size.options(seed)?
            };
            println!("{}", options.replay_command());
            let began = Instant::now();
            let report = run(&options)?;
            for (number, planned) in report.plan.iter().enumerate() {
                let out = if options.without.contains(&number) { "left out " } else { "" };
                println!("fault {number:>3} {out}{planned}");
            }
            print(&report, began.elapsed());
            Ok(code(report.violations.is_empty()))
        }
        Command::Search(arguments) => arguments.run().map(code),
        Command::Speed => {
            let began = Instant::now();
            let report = run(&RunOptions::steady())?;
            print(&report, began.elapsed());
            Ok(code(report.violations.is_empty()))
        }
        Command::Shrink { seed, runs, size } => {
            Ok(code(print_minimized(&size.options(seed)?, runs)?))
        }
        Command::Bugs(arguments) => arguments.run().map(code),
    }
}

/// Minimizes the faults of a failing run and prints those that remain. Returns whether all invariants held.
fn print_minimized(failing: &RunOptions, runs: usize) -> std::io::Result<bool> {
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
    println!("replay: {}", smallest.replay_command());
    Ok(report.violations.is_empty())
}

fn print_logs() {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .without_time()
        .init();
}

fn code(good: bool) -> ExitCode {
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list(counts: &std::collections::BTreeMap<&str, u64>) -> String {
    Vec::from_iter(counts.iter().map(|(what, count)| format!("{count} {what}"))).join(", ")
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
        "switched: {} writes acknowledged as strong, {} as eventual; {} calls checked after a seal",
        report.switched_acknowledged.0, report.switched_acknowledged.1, switches.checked_calls
    );
    println!("events: {}", list(&report.counts));
    println!(
        "exercised: {}",
        Vec::from_iter(report.exercised.iter().map(ToString::to_string)).join(", ")
    );
    report.traffic.iter().for_each(|traffic| println!("{traffic}"));
    println!("trace: {:016x}, {} events", report.trace.0, report.trace.1);
    if report.violations.is_empty() {
        println!("everything held");
    }
    for violation in &report.violations {
        println!("BROKEN {violation}");
    }
}
