//! Measures whether disk use, idle CPU and read latency depend only on the live data.
//!
//! Two clusters hold the same live keys. The churned one also receives data that is then removed. After
//! each removal the benchmark waits for that cluster to recover, and measures both.
//!
//! Writes carry no request ids, because those are retained by design.

use crate::NODES;
use crate::flaredb::{FlareDb, Server};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rand::Rng;
use rdb_client::{
    Client, ClientError, NamespaceOptions, PutOptions, ReadOptions, ScanOptions, WriteOptions,
};
use rdb_testkit::Error;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NAMESPACES: [(&str, Mode); 2] = [("strong", Mode::Strong), ("eventual", Mode::Eventual)];
const SMALL_BYTES: usize = 100;
const LARGE_BYTES: usize = 1_000_000;
const TTL: Duration = Duration::from_secs(2);
/// Attempts per write.
const ATTEMPTS: u32 = 5;
/// Reads per latency measurement.
const READS: u64 = 100;
/// The extra disk space that a recovered store may use compared with a fresh one: a fraction, plus a number of bytes.
const DISK_SLACK: (f64, f64) = (0.25, (4 << 20) as f64);
/// A recovered store skips fewer tombstones per second than this while idle.
const IDLE_TOMBSTONES: f64 = 1000.0;
const MIB: f64 = (1 << 20) as f64;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Plan {
    /// Number of times to repeat every kind of churn
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Number of 1 MB values that are dropped with their namespace, or overwritten
    #[arg(long, value_name = "N", default_value_t = 300)]
    large_values: u64,
    /// Number of small keys that expire, or are deleted
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// Number of small keys that are never removed, in each mode
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    live_keys: u64,
    /// Seconds over which idle CPU is measured
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
    idle_seconds: u64,
    /// Seconds to wait for recovery before measuring anyway
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    recovery_seconds: u64,
    #[command(flatten)]
    server: Server,
}

#[derive(Clone, Copy, Debug)]
enum Churn {
    Drop,
    Expire,
    Delete,
    Overwrite,
}

/// Runs the benchmark and passes each line of its table to `print`.
///
/// # Errors
/// A cluster does not start, or a request fails.
pub async fn measure(plan: &Plan, print: impl Fn(String)) -> Result<(), Error> {
    let churned = FlareDb::start(&plan.server).await?;
    let fresh = FlareDb::start(&plan.server).await?;
    for client in [&churned.client, &fresh.client] {
        for (name, mode) in NAMESPACES {
            client.create_namespace(name, NamespaceOptions::new(mode)).await?;
            put_all(client, name, "live", plan.live_keys, SMALL_BYTES, None).await?;
        }
    }
    print("per store; each pair is churned / fresh; latencies are medians".to_owned());
    print(format!(
        "round {:<8} {:<9} {:>8} {:>9} {:>15} {:>15} {:>15} {:>15}",
        "mode", "churn", "left MiB", "recovery", "disk MiB", "idle CPU %", "get ms", "scan ms"
    ));
    for round in 1..=plan.rounds {
        for (name, mode) in NAMESPACES {
            for churn in [Churn::Drop, Churn::Expire, Churn::Delete, Churn::Overwrite] {
                run(&churned.client, plan, (name, mode), churn).await?;
                let left = disk_bytes(&churned).await? / MIB;
                let recovery = match recovery(&churned, &fresh, plan, name).await? {
                    Some(time) => format!("{:.1} s", time.as_secs_f64()),
                    None => format!("> {} s", plan.recovery_seconds),
                };
                let (ours, theirs) = tokio::try_join!(idle(&churned, plan), idle(&fresh, plan))?;
                let ours = [ours, latencies(&churned.client, plan, name).await?].concat();
                let theirs = [theirs, latencies(&fresh.client, plan, name).await?].concat();
                let pairs = ours.iter().zip(theirs);
                let pairs: Vec<_> = pairs.map(|(a, b)| format!("{a:>7.2} /{b:>6.2}")).collect();
                let (churn, pairs) = (format!("{churn:?}").to_lowercase(), pairs.join(" "));
                print(format!("{round:>5} {name:<8} {churn:<9} {left:>8.1} {recovery:>9} {pairs}"));
            }
        }
    }
    Ok(())
}

/// Writes data and removes it again.
async fn run(
    client: &Client,
    plan: &Plan,
    (name, mode): (&str, Mode),
    churn: Churn,
) -> Result<(), ClientError> {
    match churn {
        Churn::Drop => {
            let name = "dropped";
            client.create_namespace(name, NamespaceOptions::new(mode)).await?;
            put_all(client, name, "large", plan.large_values, LARGE_BYTES, None).await?;
            client.delete_namespace(name).await
        }
        Churn::Expire => {
            put_all(client, name, "expired", plan.keys, SMALL_BYTES, Some(TTL)).await?;
            sleep(TTL).await;
            Ok(())
        }
        Churn::Delete => {
            put_all(client, name, "deleted", plan.keys, SMALL_BYTES, None).await?;
            for_all(plan.keys, SMALL_BYTES, |number| {
                let options = WriteOptions::default().with_no_request_id(true);
                client.delete(name, key("deleted", number), options)
            })
            .await
        }
        Churn::Overwrite => {
            let count = plan.large_values.min(plan.live_keys);
            put_all(client, name, "live", count, LARGE_BYTES, None).await?;
            put_all(client, name, "live", count, SMALL_BYTES, None).await
        }
    }
}

/// Removed keys sort before the live ones, so a scan has to skip them.
fn key(prefix: &str, number: u64) -> String {
    format!("{prefix}/{number:09}")
}

async fn put_all(
    client: &Client,
    namespace: &str,
    prefix: &str,
    count: u64,
    value_bytes: usize,
    ttl: Option<Duration>,
) -> Result<(), ClientError> {
    for_all(count, value_bytes, |number| {
        // Random, so that it does not compress.
        let mut value = vec![0; value_bytes];
        rand::rng().fill_bytes(&mut value);
        let options = PutOptions::default().with_ttl(ttl).with_no_request_id(true);
        client.put(namespace, key(prefix, number), Bytes::from(value), options)
    })
    .await
}

/// Makes `count` writes concurrently. They are idempotent, so failed ones are retried.
async fn for_all<T, F: Future<Output = Result<T, ClientError>>>(
    count: u64,
    value_bytes: usize,
    write: impl Fn(u64) -> F,
) -> Result<(), ClientError> {
    let callers = (2 * LARGE_BYTES / value_bytes).min(256);
    let write = &write;
    let retried = |number| async move {
        for _ in 1..ATTEMPTS {
            if write(number).await.is_ok() {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
        write(number).await.map(drop)
    };
    let numbers = stream::iter(0..count).map(Ok);
    numbers.try_for_each_concurrent(callers, retried).await
}

/// The mean of a series over the stores.
async fn mean(cluster: &FlareDb, series: &str) -> Result<f64, Error> {
    let samples = cluster.metrics().await?;
    let samples = samples.iter().filter(|sample| sample.is(series));
    Ok(samples.map(|sample| sample.number).sum::<f64>() / NODES.len() as f64)
}

async fn disk_bytes(cluster: &FlareDb) -> Result<f64, Error> {
    mean(cluster, "flaredb_storage_disk_bytes").await
}

/// A counter's increase per second over `period`.
async fn rate(cluster: &FlareDb, series: &str, period: Duration) -> Result<f64, Error> {
    let (before, began) = (mean(cluster, series).await?, Instant::now());
    sleep(period).await;
    Ok((mean(cluster, series).await? - before) / began.elapsed().as_secs_f64())
}

/// The time until only the live keys are left, the disk use is near the fresh cluster's, and idle
/// stores skip few tombstones. `None` if that takes too long.
async fn recovery(
    churned: &FlareDb,
    fresh: &FlareDb,
    plan: &Plan,
    namespace: &str,
) -> Result<Option<Duration>, Error> {
    let keys = format!("flaredb_namespace_keys{{namespace=\"{namespace}\"}}");
    let began = Instant::now();
    while began.elapsed().as_secs() < plan.recovery_seconds {
        let series = "flaredb_storage_skipped_tombstones_total";
        let skipped = rate(churned, series, Duration::from_secs(1)).await?;
        let limit_bytes = disk_bytes(fresh).await? * (1.0 + DISK_SLACK.0) + DISK_SLACK.1;
        if skipped < IDLE_TOMBSTONES
            && disk_bytes(churned).await? <= limit_bytes
            && mean(churned, &keys).await? <= plan.live_keys as f64
        {
            return Ok(Some(began.elapsed()));
        }
    }
    Ok(None)
}

/// Disk use in MiB, and idle CPU in percent of a core.
async fn idle(cluster: &FlareDb, plan: &Plan) -> Result<[f64; 2], Error> {
    let period = Duration::from_secs(plan.idle_seconds);
    let cpu = rate(cluster, "flaredb_process_cpu_seconds_total", period).await?;
    Ok([disk_bytes(cluster).await? / MIB, cpu * 100.0])
}

/// Median milliseconds of a get, and of a scan for the first ten keys.
async fn latencies(client: &Client, plan: &Plan, namespace: &str) -> Result<[f64; 2], Error> {
    let (mut gets, mut scans) = (Vec::new(), Vec::new());
    for _ in 0..READS {
        let key = key("live", rand::random_range(0..plan.live_keys));
        let began = Instant::now();
        client.get(namespace, key, ReadOptions::default()).await?;
        gets.push(began.elapsed());
        let options = ScanOptions::default().with_limit(10);
        let began = Instant::now();
        let _: Vec<_> = client.scan(namespace, options).try_collect().await?;
        scans.push(began.elapsed());
    }
    Ok([gets, scans].map(|mut times| {
        times.sort();
        times[times.len() / 2].as_secs_f64() * 1e3
    }))
}
