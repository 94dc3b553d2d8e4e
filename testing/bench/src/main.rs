//! The `rdb-bench` command. Exit codes: 0 measured (however slow), 1 could not run, 2 usage error.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command prints its results and errors"
)]

use clap::Parser;
use rdb_bench::{
    archive, backup, churn, console, eventual, failover, import, load, memory, redis_failover,
    scale, sites, soak, suite, switching, upgrade,
};
use rdb_testkit::Error;
use rdb_testkit::process::run_until_signal;
use std::process::ExitCode;

/// A fast allocator, because the load generator shares the cores with the servers. It benefits every system equally.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks local clusters of FlareDB, etcd, Kvrocks and Valkey, and reports the ratios.
#[derive(Parser, Debug)]
#[command(name = "rdb-bench", version, args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    suite: suite::Suite,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Measure the cost, lag and size of `flaredb backup follow`, and a restore beside that of a full backup
    ///
    /// Needs flaredb next to the rdb-server.
    Archive(archive::Args),
    /// Measure the time and memory of a backup, a join and a restore, and put latency during a backup
    ///
    /// Needs flaredb next to the rdb-server.
    Backup(backup::Args),
    /// Measure disk use, idle CPU and read latency after data is removed
    ///
    /// FlareDB only. Namespaces are deleted, and keys expire, are deleted or are overwritten, in both
    /// modes. Each result is shown beside that of a fresh cluster with the same live data.
    Churn(churn::Plan),
    /// Measure how soon the web console shows its pages and a partition
    ///
    /// Needs Chromium and Playwright, from scripts/test-setup.sh.
    Console(console::Args),
    /// Measure how long writes are unavailable after kill -9 of the leader, in FlareDB and etcd
    ///
    /// Both use their default timers. The killed server restarts and catches up before the next kill.
    /// Exits with 1 if a FlareDB write fails or an acknowledged one is lost.
    Failover(failover::Args),
    /// Measure an import from Valkey, against pipelined SETs into the same cluster
    ///
    /// Needs valkey-server, valkey-benchmark, and flaredb next to the rdb-server.
    Import(import::Args),
    /// Measure the CPU time of an import, a restore and a first dump.rdb in one store, beside Kvrocks
    ///
    /// Needs valkey-server, valkey-benchmark, kvrocks, and flaredb next to the rdb-server.
    Load(load::Args),
    /// Measure the peak memory of one store under a budget, and its restart after kill -9
    Memory(memory::Args),
    /// Measure the writes that redis-py loses, and its longest pause, when the primary fails
    ///
    /// Compares FlareDB and Valkey, each with Sentinel and with Cluster. make bench-failover installs
    /// redis-py and Valkey. Exits with 1 if FlareDB loses an acknowledged write.
    RedisFailover(redis_failover::Args),
    /// Measure each store's work in clusters of 3, 6 and 9 stores, idle replicas, splits and moves
    ///
    /// FlareDB only. Network bytes need ss, from iproute2.
    Scale(scale::Args),
    /// Measure redis-py's latency in three distant zones, and its failed writes when the preferred zone changes
    ///
    /// Needs flaredb next to the rdb-server. make bench-sites installs redis-py and Valkey. Exits with 1
    /// if a write fails.
    Sites(sites::Args),
    /// Check that memory, disk use, open files and latency level off under a queue, a cache and sessions
    ///
    /// Needs flaredb next to the rdb-server. Exits with 1 if a command fails or a store stops.
    Soak(soak::Args),
    /// Measure write pauses while a namespace switches to strong and back under load
    ///
    /// FlareDB only. Exits with 1 if a write fails or an acknowledged write is lost.
    Switch(switching::Args),
    /// Measure how long writes pause when all stores of the previous release are restarted with this one
    ///
    /// Exits with 1 if an acknowledged write is lost.
    Upgrade(upgrade::Args),
    /// Compare puts in relaxed, eventual and strong namespaces with Valkey
    ///
    /// Valkey runs with two replicas and syncs every second. It is skipped unless it is installed.
    /// Also reports the replication delay of eventual writes.
    Eventual(eventual::Args),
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
    let print = |line| println!("{line}");
    match &args.command {
        None => args.suite.measure().await,
        Some(Command::Archive(args)) => archive::measure(args, print).await,
        Some(Command::Backup(args)) => backup::measure(args, print).await,
        Some(Command::Churn(plan)) => churn::measure(plan, print).await,
        Some(Command::Console(args)) => console::measure(args, print).await,
        Some(Command::Failover(args)) => failover::measure(args).await,
        Some(Command::Load(args)) => load::measure(args, print).await,
        Some(Command::Import(args)) => import::measure(args, print).await,
        Some(Command::Memory(args)) => memory::measure(args, print).await,
        Some(Command::RedisFailover(args)) => redis_failover::measure(args).await,
        Some(Command::Scale(args)) => scale::measure(args).await,
        Some(Command::Sites(args)) => sites::measure(args).await,
        Some(Command::Soak(args)) => soak::measure(args, print).await,
        Some(Command::Switch(args)) => switching::measure(args, print).await,
        Some(Command::Upgrade(args)) => upgrade::measure(args).await,
        Some(Command::Eventual(args)) => eventual::measure(args).await,
    }
}
