//! Measures the CPU time for each key of every way to fill one store, beside Kvrocks.
//!
//! A figure is that of the server, and of the `flaredb` command if there is one. That of `valkey-benchmark` does not count.

use crate::cost::{Cost, SAMPLE};
use crate::flaredb::{FlareDb, Server, Setup};
use crate::floor::{Bound, Floor};
use crate::host;
use crate::import::require_keys;
use crate::resp::{Database, Driver};
use crate::valkey::{SINGLE_KVROCKS, VOLATILE_VALKEY};
use clap::value_parser;
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::ports::Port;
use std::path::Path;
use std::time::{Duration, Instant};

const MSET_KEYS: u64 = 100;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Numbers of keys
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [100_000, 10_000_000], value_parser = value_parser!(u64).range(1000..=1_000_000_000))]
    keys: Vec<u64>,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    #[command(flatten)]
    server: Server,
}

/// Includes the commands that this process has waited for.
fn cpu_time(servers: &[u32]) -> Duration {
    host::cpu_time(&[servers, &[std::process::id()]].concat()).unwrap_or_default()
}

/// Runs the benchmark and passes each line of its report to `print`.
///
/// # Errors
/// Valkey or Kvrocks is not installed, a server does not start, a command fails, or a namespace lacks keys.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let missing = || Error::Harness("the load benchmark needs Valkey and Kvrocks".to_owned());
    let program = host::find_or_report("valkey-benchmark").ok_or_else(missing)?;
    let cli = args.server.program()?.with_file_name("flaredb");
    let start = || {
        FlareDb::start_with(&args.server, Setup { is_alone: true, resp: true, ..Setup::default() })
    };
    for &keys in &args.keys {
        let driver = Driver {
            program: program.clone(),
            connections: 16,
            keys,
            value_bytes: args.value_bytes,
            seconds: 0,
        };
        let report = |name: &str, cpu: Duration, cost: Cost| {
            let (micros, seconds) =
                (cpu.as_secs_f64() * 1e6 / keys as f64, cost.took.as_secs_f64());
            let memory = [("store", cost.store_bytes), ("command", cost.command_bytes)].into_iter();
            let memory = String::from_iter(
                memory
                    .filter(|it| it.1 > 0)
                    .map(|(of, bytes)| format!(", {of} {} MiB", bytes >> 20)),
            );
            print(format!("{keys} keys, {name}: {micros:.2} µs a key, {seconds:.1} s{memory}"));
            micros
        };
        let database = |addr| Database { addr, number: 0, ca: None };
        let source = VOLATILE_VALKEY.start().await?.ok_or_else(missing)?;
        driver.preload(database(source.addr())).await?;
        let file = source.save_as("source.rdb").await?;
        source.run(redis::pipe().cmd("FLUSHALL")).await?;

        let kvrocks = SINGLE_KVROCKS.start().await?.ok_or_else(missing)?;
        let (value, began) = (vec![b'x'; args.value_bytes as usize], Instant::now());
        for first in (0..keys).step_by(16 * MSET_KEYS as usize) {
            let mut pipeline = redis::pipe();
            for number in first..keys.min(first + 16 * MSET_KEYS) {
                if number.is_multiple_of(MSET_KEYS) {
                    pipeline.cmd("MSET");
                }
                // A file has its keys in the order of a hash table.
                pipeline.arg(format!("key:{:012}", number * 2_654_435_761 % keys)).arg(&value);
            }
            kvrocks.run(&pipeline).await?;
        }
        let cpu = host::cpu_time(&kvrocks.servers.pids).unwrap_or_default();
        let mset = report("Kvrocks MSET", cpu, Cost { took: began.elapsed(), ..Cost::default() });
        drop(kvrocks);

        let store = start().await?;
        let (pids, began) = (store.servers("").pids, Instant::now());
        driver.preload(database(store.resp_addrs().await?[0])).await?;
        let cpu = host::cpu_time(&pids).unwrap_or_default();
        let set = report("pipelined SET", cpu, Cost { took: began.elapsed(), ..Cost::default() });
        drop(store);

        let [rdb, backup] =
            [&file, &file.with_extension("backup")].map(|it| it.display().to_string());
        let mut figures = Vec::new();
        for (name, command) in [
            ("import", &["import", &rdb, "-n", "copy"][..]),
            ("restore", &["backup", "restore", &backup]),
        ] {
            let store = start().await?;
            let pids = store.servers("").pids;
            let before = cpu_time(&pids);
            let cost = Cost::of_command(&cli, &store, command).await?;
            figures.push(report(name, cpu_time(&pids) - before, cost));
            require_keys(&store.client, "copy", keys).await?;
            if name == "import" {
                Cost::of_command(&cli, &store, &["backup", "create", &backup, "-n", "copy"])
                    .await?;
            }
        }
        let (cpu, cost) = first_load(&args.server, &file, keys).await?;
        let first = report("first load of dump.rdb", cpu, cost);
        for (name, ratio, most) in [
            ("import, over Kvrocks's MSET", figures[0] / mset, 3.0),
            ("first load, over pipelined SET", first / set, 1.5),
        ] {
            print(
                Floor::new(
                    format!("{keys} keys: CPU time of {name}"),
                    ratio,
                    "x",
                    Bound::AtMost(most),
                )
                .to_string(),
            );
        }
    }
    print(format!("Values of {} bytes. Machine: {}.", args.value_bytes, host::describe()));
    Ok(())
}

/// Starts a store beside an RDB file, and waits until it serves the keys.
async fn first_load(server: &Server, file: &Path, keys: u64) -> Result<(Duration, Cost), Error> {
    let (mut cluster, port) =
        (Cluster::prepare(&server.program()?, 1, &server.args())?, Port::take()?);
    let dir = cluster.dir().to_owned();
    std::fs::copy(file, dir.join("dump.rdb")).map_err(|error| Error::because("dump.rdb", error))?;
    let node = cluster.node_mut(0);
    node.set_flag("--resp-addr", &port.addr().to_string());
    node.set_flag("--dir", &dir.display().to_string());
    node.set_flag("--save", "");
    let (began, mut cost) = (Instant::now(), Cost::default());
    node.launch()?;
    let count = async || {
        let client = redis::Client::open(format!("redis://{}", port.addr()))?;
        redis::cmd("DBSIZE")
            .query_async::<u64>(&mut client.get_multiplexed_async_connection().await?)
            .await
    };
    while count().await.ok() != Some(keys) {
        node.check_running()?;
        cost.store_bytes = cost.store_bytes.max(node.resident_bytes().unwrap_or(0));
        tokio::time::sleep(SAMPLE).await;
    }
    cost.took = began.elapsed();
    Ok((host::cpu_time(node.pid().as_slice()).unwrap_or_default(), cost))
}
