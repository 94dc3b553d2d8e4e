//! The `rdb-chaos` command. Exit codes: 0 passed, 1 a check failed or could not run, 2 usage error.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command prints its results and errors"
)]

use clap::Parser;
use rdb_chaos::control;
use rdb_chaos::faults::Kind;
use rdb_chaos::heal::{HealOptions, heal};
use rdb_chaos::run::{Ended, RunOptions, run};
use rdb_chaos::testbed::{NetworkKind, TestbedOptions};
use rdb_testkit::Error;
use rdb_testkit::process::{find_server, run_until_signal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Injects faults into real FlareDB stores and checks what their clients observed.
#[derive(Parser, Debug)]
#[command(name = "rdb-chaos", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
    /// Run the stores with TLS and auth
    #[arg(long, global = true)]
    secure: bool,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Inject faults into a three-store cluster under load; exit with 1 on a violation
    Run(Run),
    /// Validate the harness: a healthy etcd must pass and a faulty client must fail
    Control {
        /// Seed of the workload
        #[arg(long, value_name = "S", default_value_t = 1)]
        seed: u64,
        /// Skip etcd instead of failing if it is not installed
        #[arg(long)]
        etcd_if_installed: bool,
        #[command(flatten)]
        on: On,
    },
    /// Write to an eventual namespace on both sides of a partition, then measure convergence
    ///
    /// Exits with 1 unless all replicas converge in time and hold the acknowledged data.
    Heal(Heal),
}

#[derive(clap::Args, Debug)]
struct Heal {
    /// Records that each side writes; one key in ten is written on both sides
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    /// Time limit for convergence after healing
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    within: u32,
    /// Resident memory limit for each store [default: no limit]
    #[arg(long, value_name = "MIB")]
    resident_mib: Option<u64>,
    #[command(flatten)]
    on: On,
}

#[derive(clap::Args, Debug)]
struct Run {
    /// Duration of the run; the last round always completes [default: 10, unless --rounds is given]
    #[arg(long, value_name = "N", value_parser = minutes)]
    minutes: Option<f64>,
    /// Number of faults, including skipped ones
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Number of faults before placement is enabled and the sharded namespaces start
    #[arg(long, value_name = "N", default_value_t = 5)]
    unplaced_rounds: u32,
    /// Seed of the fault schedule [default: random, and printed]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Inject only these faults
    #[arg(long, value_name = "FAULT,...", value_delimiter = ',', value_enum)]
    only: Vec<Kind>,
    /// Maximum duration of a freeze, a partition or the interruption of a membership change (changes the schedule)
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    longest: u32,
    /// Timeouts as a multiple of the recovery targets; raise it on a slow machine
    #[arg(long, alias = "patience", value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    timeout_factor: u32,
    #[command(flatten)]
    on: On,
}

#[derive(clap::Args, Debug)]
struct On {
    /// The rdb-server to run [default: next to this program]
    #[arg(long, value_name = "FILE")]
    rdb_server: Option<PathBuf>,
    /// Parent directory for logs and data, which are kept after a failure
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// How the stores are connected
    #[arg(long, value_enum, default_value_t)]
    network: NetworkKind,
}

fn minutes(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(minutes) if (0.01..=100_000.0).contains(&minutes) => Ok(minutes),
        _ => Err("expected a number from 0.01 to 100000".to_owned()),
    }
}

fn main() -> ExitCode {
    // The stores must be spawned by the main thread: they are killed when their parent thread exits.
    match run_until_signal(execute(Args::parse())) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("rdb-chaos: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn execute(args: Args) -> Result<bool, Error> {
    let _certificates = args.secure.then(rdb_testkit::security::secure_everything).transpose()?;
    match args.command {
        Command::Run(args) => chaos(args).await,
        Command::Control { seed, etcd_if_installed, on } => {
            controls(seed, etcd_if_installed, on).await
        }
        Command::Heal(args) => healed(args).await,
    }
}

impl On {
    fn options(self) -> Result<TestbedOptions, Error> {
        let program = find_server(self.rdb_server.as_deref())?;
        Ok(TestbedOptions { program, parent: self.dir, network: self.network, own_disks: true })
    }
}

async fn chaos(args: Run) -> Result<bool, Error> {
    let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let minutes = args.minutes.or(args.rounds.is_none().then_some(10.0));
    let options = RunOptions {
        seed,
        kinds: if args.only.is_empty() { Kind::ALL.to_vec() } else { args.only },
        longest: Duration::from_secs(args.longest.into()),
        time: minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        rounds: args.rounds,
        unplaced_rounds: args.unplaced_rounds,
        timeout_factor: args.timeout_factor,
        cluster: args.on.options()?,
    };
    println!("seed {seed}: repeat this schedule with --seed {seed}");
    Ok(match run(&options, &|line| println!("{line}")).await {
        Ended::Held(summary) => {
            println!("\n{summary}");
            println!(
                "\n{} rounds, {} skipped: everything held (seed {seed})",
                summary.rounds(),
                summary.skipped()
            );
            // A run that injected no fault proves nothing.
            summary.rounds() > 0
        }
        Ended::Broken { error, kept } => {
            eprintln!("\nrdb-chaos: {error}");
            eprintln!("rdb-chaos: repeat this schedule with --seed {seed}");
            if let Some(kept) = kept {
                eprintln!(
                    "rdb-chaos: kept in {}: store-N.log, history.txt, and the data in store-N or, as images of \
                     file systems (mount -o loop), in disk-N.img",
                    kept.display()
                );
            }
            false
        }
    })
}

async fn healed(args: Heal) -> Result<bool, Error> {
    let options = HealOptions {
        records: args.records,
        value_bytes: args.value_bytes as usize,
        within: Duration::from_secs(args.within.into()),
        resident_mib: args.resident_mib,
        cluster: TestbedOptions { own_disks: false, ..args.on.options()? },
    };
    match heal(&options, &|line| println!("{line}")).await {
        Ok(healed) => {
            let ((listed, dropped), [one, two, three]) = (healed.conflicts, healed.resident_mib);
            println!(
                "every acknowledged write is there or lost to a newer one: {} keys, {listed} conflicts listed, \
                 {dropped} evicted; resident at most {one} {two} {three} MiB; equal after {:.2} s",
                healed.keys,
                healed.equal_after.as_secs_f64()
            );
            Ok(true)
        }
        Err((error, kept)) => {
            if let Some(kept) = kept {
                eprintln!("rdb-chaos: kept in {}", kept.display());
            }
            Err(error)
        }
    }
}

async fn controls(seed: u64, etcd_if_installed: bool, on: On) -> Result<bool, Error> {
    let options = on.options()?;
    let mut held = true;
    println!("a healthy etcd of three nodes must pass");
    match control::healthy_etcd(seed).await {
        Ok(Some(summary)) => println!("passed: {summary}"),
        Ok(None) => {
            let why =
                "etcd is not on the PATH (Debian: etcd-server; scripts/chaos-setup.sh installs it)";
            if etcd_if_installed {
                println!("SKIPPED: {why}");
            } else {
                held = false;
                eprintln!("rdb-chaos: control FAILED: {why}");
            }
        }
        Err(error) => {
            held = false;
            eprintln!("rdb-chaos: control FAILED: {error}");
        }
    }
    println!("FlareDB through clients that treat stale reads as linearizable must be caught");
    let mut report = |outcome: Result<String, Error>| match outcome {
        Ok(summary) => println!("caught: {summary}"),
        Err(error) => {
            held = false;
            eprintln!("rdb-chaos: control FAILED: {error}");
        }
    };
    report(control::stale_reads(seed, &options).await);
    println!("bank transfers with planted bugs must be caught");
    report(control::broken_transfers(seed, &options).await);
    Ok(held)
}
