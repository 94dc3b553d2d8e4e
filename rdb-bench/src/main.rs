//! The `rdb-bench` command. Exit codes: 0 measured (however slow), 1 could not run, 2 usage error.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command talks to the terminal"
)]

use clap::Parser;
use rdb_bench::convergence::Buckets;
use rdb_bench::etcd::Etcd;
use rdb_bench::flaredb::FlareDb;
use rdb_bench::plan::{Op, Plan, Workload};
use rdb_bench::redis::Redis;
use rdb_bench::report::{self, Measured, Results};
use rdb_bench::run::{self, Sample};
use rdb_bench::target::{Kind, Target};
use rdb_bench::{backup, churn, failover, summary, switching};
use rdb_testkit::Error;
use rdb_testkit::process::{find_on_path, find_server, run_until_signal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// Benchmarks put and get on local three-node FlareDB and etcd clusters, and reports the ratios.
#[derive(Parser, Debug)]
#[command(name = "rdb-bench", version, args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    other: Option<Other>,
    /// Run the stores with TLS and auth
    #[arg(long)]
    secure: bool,
    /// Database to measure [default: both if etcd is installed]
    #[arg(long, value_enum, value_name = "STORE")]
    target: Option<Which>,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 3.0, value_parser = seconds)]
    seconds: f64,
    /// Number of times to repeat all measurements
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Numbers of concurrent callers to measure
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,64,256", value_parser = clap::value_parser!(u32).range(1..=4096))]
    callers: Vec<u32>,
    /// Operations to measure
    #[arg(
        long,
        value_name = "OP,...",
        value_delimiter = ',',
        value_enum,
        default_value = "put,get"
    )]
    ops: Vec<Op>,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    /// Number of keys to preload and use
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// FlareDB: a plain gRPC call for each operation, instead of the client's shared stream
    #[arg(long)]
    unary: bool,
    /// The rdb-server to measure [default: next to this program]
    #[arg(long, value_name = "FILE")]
    rdb_server: Option<PathBuf>,
    /// Directory for the JSON results
    #[arg(long, value_name = "DIR", default_value = "bench/results")]
    results: PathBuf,
}

/// What else can be measured.
#[derive(clap::Subcommand, Debug)]
enum Other {
    /// Measure the time and memory of a backup, a join and a restore, and put latency during a backup
    Backup(backup::Args),
    /// Measure disk use, idle CPU and read latency after data is removed
    ///
    /// FlareDB only. Namespaces are deleted, and keys expire, are deleted or are overwritten, in both
    /// modes. Each result is shown beside that of a fresh cluster with the same live data.
    Churn(churn::Plan),
    /// Measure how long writes are unavailable after kill -9 of the leader
    ///
    /// FlareDB only. The killed store restarts and catches up before the next kill. Exits with 1 if
    /// a write fails or an acknowledged write is lost.
    Failover {
        /// Number of repetitions
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
        times: u32,
        /// The rdb-server to measure [default: next to this program]
        #[arg(long, value_name = "FILE")]
        rdb_server: Option<PathBuf>,
    },
    /// Measure write pauses while a namespace switches to strong and back under load
    ///
    /// FlareDB only. Exits with 1 if a write fails or an acknowledged write is lost.
    Switch {
        /// Number of repetitions
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
        times: u32,
        /// Namespace sizes to measure, in increasing order
        #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1000,100000,1000000", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
        keys: Vec<u64>,
        /// Size of each value that is written meanwhile
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        value_bytes: u32,
        /// The rdb-server to measure [default: next to this program]
        #[arg(long, value_name = "FILE")]
        rdb_server: Option<PathBuf>,
    },
    /// Compare puts in strong, eventual and relaxed namespaces with Redis
    ///
    /// Redis runs with two replicas and syncs every second. It is skipped unless redis-server is
    /// installed. Also reports the replication delay of eventual writes.
    Eventual {
        /// Round-trip times between stores to measure, such as 40 between data centres. Client
        /// traffic is not delayed. Redis is measured only at 0
        #[arg(long, value_name = "MS,...", value_delimiter = ',', default_value = "0,40", value_parser = clap::value_parser!(u32).range(0..=1000))]
        apart: Vec<u32>,
        /// Duration of each measurement in seconds
        #[arg(long, value_name = "N", default_value_t = 3.0, value_parser = seconds)]
        seconds: f64,
        /// Number of times to repeat all measurements
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
        rounds: u32,
        /// Numbers of concurrent callers to measure
        #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,64,256", value_parser = clap::value_parser!(u32).range(1..=4096))]
        callers: Vec<u32>,
        /// The rdb-server to measure [default: next to this program]
        #[arg(long, value_name = "FILE")]
        rdb_server: Option<PathBuf>,
        /// Directory for the JSON results
        #[arg(long, value_name = "DIR", default_value = "bench/results")]
        results: PathBuf,
    },
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Which {
    Flaredb,
    Etcd,
    Both,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number from 0.1 to 3600".to_owned()),
    }
}

fn main() -> ExitCode {
    match run_until_signal(bench(&Args::parse())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rdb-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn bench(args: &Args) -> Result<(), Error> {
    let _certificates = args
        .secure
        .then(rdb_testkit::security::secure_everything)
        .transpose()?;
    if let Some(Other::Backup(args)) = &args.other {
        return backup::measure(args, |line| println!("{line}")).await;
    }
    if let Some(Other::Churn(plan)) = &args.other {
        return churn::measure(plan, |line| println!("{line}")).await;
    }
    if let Some(Other::Failover { times, rdb_server }) = &args.other {
        let program = find_server(rdb_server.as_deref())?;
        let failovers = failover::measure(&program, *times, |line| println!("{line}")).await?;
        println!("\n{failovers}");
        return Ok(());
    }
    if let Some(Other::Switch {
        times,
        keys,
        value_bytes,
        rdb_server,
    }) = &args.other
    {
        let program = find_server(rdb_server.as_deref())?;
        let progress = |line| println!("{line}");
        let found =
            switching::measure(&program, *times, keys, *value_bytes as usize, progress).await?;
        println!();
        for switches in found {
            println!("{switches}");
        }
        return Ok(());
    }
    if let Some(Other::Eventual {
        apart,
        seconds,
        rounds,
        callers,
        rdb_server,
        results,
    }) = &args.other
    {
        let plan = Plan {
            workloads: callers
                .iter()
                .map(|&callers| Workload {
                    op: Op::Put,
                    callers: callers as usize,
                })
                .collect(),
            rounds: *rounds as usize,
            seconds: *seconds,
            keys: 100_000,
            value_bytes: 256,
        };
        let program = find_server(rdb_server.as_deref())?;
        for (number, apart) in apart.iter().enumerate() {
            let line = if number == 0 { "" } else { "\n" };
            println!("{line}stores {apart} ms apart:");
            let apart = Duration::from_millis(u64::from(*apart));
            eventual(plan.clone(), &program, apart, results).await?;
        }
        return Ok(());
    }
    let plan = Plan {
        workloads: args
            .ops
            .iter()
            .flat_map(|&op| {
                args.callers.iter().map(move |&callers| Workload {
                    op,
                    callers: callers as usize,
                })
            })
            .collect(),
        rounds: args.rounds as usize,
        seconds: args.seconds,
        keys: args.keys,
        value_bytes: args.value_bytes as usize,
    };
    let flaredb = match args.target {
        Some(Which::Etcd) => None,
        Some(Which::Flaredb | Which::Both) | None => Some(find_server(args.rdb_server.as_deref())?),
    };
    let etcd = match (args.target, find_on_path("etcd")) {
        (Some(Which::Flaredb), _) => None,
        (_, Some(program)) => Some(program),
        (Some(Which::Etcd | Which::Both), None) => {
            return Err(Error::Harness("etcd is not on the PATH; install it (Debian: etcd-server), or measure --target flaredb".to_owned()));
        }
        (None, None) => {
            println!(
                "etcd is not installed (Debian: etcd-server): FlareDB is measured alone, without ratios"
            );
            None
        }
    };
    let mut measured = Vec::new();
    let flaredb = match flaredb {
        Some(program) => Some(
            loaded(
                FlareDb::start(&program, !args.unary).await?,
                &plan,
                &mut measured,
            )
            .await?,
        ),
        None => None,
    };
    let etcd = match etcd {
        Some(program) => Some(loaded(Etcd::start(&program).await?, &plan, &mut measured).await?),
        None => None,
    };

    let mut samples = Vec::new();
    for round in 1..=plan.rounds {
        for &workload in &plan.workloads {
            if let Some(target) = &flaredb {
                samples.push(progress(
                    run::measure(target, &plan, workload, round).await?,
                ));
            }
            if let Some(target) = &etcd {
                samples.push(progress(
                    run::measure(target, &plan, workload, round).await?,
                ));
            }
        }
    }
    for target in &mut measured {
        target.resident_end_bytes = match target.kind {
            Kind::FlareDb => flaredb.as_ref().map(Target::resident_bytes),
            Kind::Etcd => etcd.as_ref().map(Target::resident_bytes),
            Kind::Eventual | Kind::Relaxed | Kind::Redis => None,
        }
        .unwrap_or_default();
    }
    let results = Results {
        lines: summary::lines(&samples),
        ratios: summary::ratios(&samples, Kind::FlareDb, Kind::Etcd),
        plan,
        targets: measured,
        samples,
        processors: std::thread::available_parallelism().map_or(0, usize::from),
    };
    println!("\n{}", report::table(&results));
    let path = report::write(&results, &args.results, "put-get")?;
    println!("\nwritten to {}", path.display());
    Ok(())
}

/// Strong, eventual, relaxed and Redis by turns.
async fn eventual(
    plan: Plan,
    program: &Path,
    apart: Duration,
    results: &Path,
) -> Result<(), Error> {
    let whole = FlareDb::start_apart(program, true, apart).await?;
    let namespace = whole.namespace(Kind::Eventual).await?;
    let relaxed = whole.namespace(Kind::Relaxed).await?;
    let redis = match find_on_path("redis-server") {
        // Its replicas are asked nothing before a write is answered: a distance would tell nothing.
        _ if !apart.is_zero() => None,
        Some(program) => Some(Redis::start(&program).await?),
        None => {
            println!(
                "redis-server is not installed (Debian: redis-server): FlareDB is measured alone"
            );
            None
        }
    };
    let counted = async || Ok::<_, Error>(Buckets::of(&whole.metrics().await?, "eventual"));
    let mut converged = vec![Buckets::default(); plan.workloads.len()];
    let mut samples = Vec::new();
    for round in 1..=plan.rounds {
        for (&workload, converged) in plan.workloads.iter().zip(&mut converged) {
            let before = counted().await?;
            samples.push(progress(
                run::measure(&whole, &plan, workload, round).await?,
            ));
            samples.push(progress(
                run::measure(&namespace, &plan, workload, round).await?,
            ));
            samples.push(progress(
                run::measure(&relaxed, &plan, workload, round).await?,
            ));
            if let Some(redis) = &redis {
                samples.push(progress(run::measure(redis, &plan, workload, round).await?));
            }
            // Only now: the writes that took longest arrived after their measurement had ended.
            converged.add(&counted().await?.since(&before));
        }
    }
    let told = |target: &dyn Fn() -> (Kind, String, Vec<u64>)| {
        let (kind, version, resident_end_bytes) = target();
        Measured {
            kind,
            version,
            load_seconds: 0.0,
            resident_loaded_bytes: Vec::new(),
            resident_end_bytes,
        }
    };
    let mut targets = vec![told(&|| {
        (whole.kind(), whole.version(), whole.resident_bytes())
    })];
    if let Some(redis) = &redis {
        targets.push(told(&|| {
            (redis.kind(), redis.version(), redis.resident_bytes())
        }));
    }
    let pairs = [
        (Kind::Eventual, Kind::FlareDb),
        (Kind::Relaxed, Kind::FlareDb),
        (Kind::Relaxed, Kind::Redis),
        (Kind::Eventual, Kind::Redis),
    ];
    let all = Results {
        lines: summary::lines(&samples),
        ratios: pairs
            .into_iter()
            .flat_map(|(ours, theirs)| summary::ratios(&samples, ours, theirs))
            .collect(),
        plan,
        targets,
        samples,
        processors: std::thread::available_parallelism().map_or(0, usize::from),
    };
    println!("\n{}", report::table(&all));
    println!("\neventual writes applied elsewhere (upper bounds of buckets):");
    for (workload, converged) in all.plan.workloads.iter().zip(converged) {
        println!("  {workload}: {converged}");
    }
    let path = report::write(&all, results, "eventual")?;
    println!("written to {}", path.display());
    Ok(())
}

/// Loads the keys, and notes how long that took and what it cost.
async fn loaded<T: Target>(
    target: T,
    plan: &Plan,
    measured: &mut Vec<Measured>,
) -> Result<T, Error> {
    println!(
        "{} {} runs; loading {} keys",
        target.kind(),
        target.version(),
        plan.keys
    );
    let took = run::load(&target, plan).await?;
    measured.push(Measured {
        kind: target.kind(),
        version: target.version(),
        load_seconds: took.as_secs_f64(),
        resident_loaded_bytes: target.resident_bytes(),
        resident_end_bytes: Vec::new(),
    });
    Ok(target)
}

/// A line for a sample as it comes.
fn progress(sample: Sample) -> Sample {
    println!(
        "round {} {:>16} {:>8} {:>9.0} ops/s  p50 {:>8.2} ms  p99 {:>8.2} ms",
        sample.round,
        sample.workload.to_string(),
        sample.kind.to_string(),
        sample.per_second,
        sample.p50_us as f64 / 1e3,
        sample.p99_us as f64 / 1e3
    );
    if let Some(error) = &sample.error {
        println!("  {} calls failed, the first: {error}", sample.errors);
    }
    sample
}
