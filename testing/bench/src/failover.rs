//! Measures how long writes are unavailable after the leader is killed.
//!
//! The timed write starts with the kill, so it cannot be answered by the old leader. Other callers
//! write through the same client throughout. The run fails if any of their writes fails or is lost.
//!
//! etcd gets the same background load, unchecked. It drops a write that was forwarded to a dead leader,
//! so its timed write is sent again at short intervals until one is acknowledged.

use crate::etcd::{Etcd, EtcdCaller};
use crate::flaredb::{FlareDb, NAMESPACE, Server};
use crate::suite::Systems;
use crate::{NODES, host};
use rdb_client::{ClientOptions, PutOptions, ReadOptions};
use rdb_load::Caller;
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::security;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::{Workload, WorkloadOptions, registers};
use std::path::Path;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The number of callers that write while leaders are killed.
const WRITERS: usize = 4;
/// The pause between a caller's writes. It keeps the load from saturating the machine.
const PAUSE: Duration = Duration::from_millis(5);
/// Time limit for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a restarted store to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between a store's recovery and the next kill. It is random, so that kills occur at every point of the
/// heartbeat interval.
const CALM_MS: std::ops::Range<u64> = 1000..1500;
/// The interval between attempts of etcd's timed write.
const RESEND: Duration = Duration::from_millis(10);

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of repetitions
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    times: u32,
    /// Systems to measure [default: FlareDB, and etcd if it is installed]
    #[arg(long, value_enum, value_name = "SYSTEM")]
    target: Option<Systems>,
    #[command(flatten)]
    server: Server,
}

/// The time from each kill to the next acknowledged write, sorted.
#[derive(Default)]
struct Failovers {
    times: Vec<Duration>,
}

impl Failovers {
    fn add(&mut self, system: &str, killed: usize, took: Duration) {
        self.times.push(took);
        self.times.sort();
        let (count, ms) = (self.times.len(), took.as_millis());
        println!(
            "{count:>3}  {system} server {} killed, next write acknowledged after {ms} ms",
            killed + 1
        );
    }

    /// The nearest-rank quantile. `share` is between 0 and 1.
    fn quantile(&self, share: f64) -> Duration {
        let rank = (share * self.times.len() as f64).ceil() as usize;
        self.times[rank.clamp(1, self.times.len()) - 1]
    }
}

impl std::fmt::Display for Failovers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "failover over {} kills: median {} ms, p90 {} ms, worst {} ms",
            self.times.len(),
            self.quantile(0.5).as_millis(),
            self.quantile(0.9).as_millis(),
            self.quantile(1.0).as_millis(),
        )
    }
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// A cluster does not start or recover, or a FlareDB write failed or was lost.
pub async fn measure(args: &Args) -> Result<(), Error> {
    let (ours, peers) = Systems::included(args.target)?;
    let mut lines = Vec::new();
    if ours {
        lines.push(flaredb(&args.server, args.times).await?);
    }
    if peers && let Some(program) = host::find_or_report("etcd") {
        lines.push(etcd(&program, args.times).await?);
    }
    println!("\n{}\nMachine: {}.", lines.join("\n"), host::describe());
    Ok(())
}

async fn flaredb(server: &Server, times: u32) -> Result<String, Error> {
    let mut stores = FlareDb::start(server).await?;
    let version = stores.servers("FlareDB").version;
    let cluster = &mut stores.cluster;
    cluster.timeout = CATCH_UP_TIMEOUT;
    let client = security::client(
        ClientOptions::new(cluster.endpoints()).with_request_timeout(WRITE_TIMEOUT),
    )?;
    let writer = registers::FlareDb::new(client.clone(), NAMESPACE);
    let options = WorkloadOptions { keys: 0, pace: PAUSE, ..WorkloadOptions::default() };
    let load = Workload::start(vec![writer.clone(); WRITERS], options);
    let mut failovers = Failovers::default();
    for round in 1..=times {
        sleep(Duration::from_millis(rand::random_range(CALM_MS))).await;
        let (leader, key) = (cluster.leader_of(DATA).await?, format!("probe/{round}"));
        let began = Instant::now();
        cluster.kill(leader);
        client.put(NAMESPACE, key.clone(), "x", PutOptions::default()).await?;
        failovers.add("FlareDB", leader, began.elapsed());
        cluster.restart(leader).await?;
        let restarted = client.on_endpoint(leader);
        let probe = async || {
            let read = restarted.get(NAMESPACE, key.clone(), ReadOptions::stale());
            let found = read.await.map_err(|error| error.to_string())?.found;
            ensure(found, "it lacks the latest write")
        };
        cluster.wait_for(&NODES, "the restarted store catches up", probe).await?;
        if !load.errors().is_empty() {
            break;
        }
    }
    let history = load.stop().await?;
    let errors = history.errors();
    ensure(errors.is_empty(), format!("writes failed: {errors:?}")).map_err(Error::Broken)?;
    history.check_unique(&[writer]).await?;
    let acknowledged = history.observed().acks.count();
    Ok(format!(
        "FlareDB {version}: {failovers}; {acknowledged} other writes acknowledged, none failed, none lost"
    ))
}

async fn etcd(program: &Path, times: u32) -> Result<String, Error> {
    let mut etcd = Etcd::start(program).await?;
    etcd.cluster.timeout = CATCH_UP_TIMEOUT;
    let callers = etcd.caller_at_each_node().await?;
    let mut writers = JoinSet::new();
    for (writer, caller) in callers.iter().cloned().cycle().take(WRITERS).enumerate() {
        writers.spawn(async move {
            for number in 0..=u64::MAX {
                // Failures are expected while its node is down.
                let _ = caller.put(format!("{writer}/{number}").into(), "x".into()).await;
                sleep(PAUSE).await;
            }
        });
    }
    let mut failovers = Failovers::default();
    for _ in 0..times {
        sleep(Duration::from_millis(rand::random_range(CALM_MS))).await;
        let probe = async || Etcd::find_leader(&etcd.endpoints).await;
        let (endpoint, _) = etcd.cluster.wait_for(&NODES, "etcd has a leader", probe).await?;
        let leader = etcd.endpoints.iter().take_while(|it| **it != endpoint).count();
        let began = Instant::now();
        etcd.cluster.kill(leader);
        timeout(WRITE_TIMEOUT, first_write(&callers[(leader + 1) % NODES.len()]))
            .await
            .map_err(|error| Error::because("etcd accepts no write", error))?;
        failovers.add("etcd", leader, began.elapsed());
        etcd.cluster.launch(leader)?;
        // A node answers a linearizable read only when it has caught up.
        let probe = async || callers[leader].get("probe".into()).await;
        etcd.cluster.wait_for(&NODES, "the restarted node catches up", probe).await?;
    }
    Ok(format!("etcd {}: {failovers}", etcd.servers().version))
}

/// Starts a write every [`RESEND`], and returns when the first one is acknowledged.
async fn first_write(caller: &EtcdCaller) {
    let (mut attempts, mut resend) = (JoinSet::new(), tokio::time::interval(RESEND));
    loop {
        tokio::select! {
            _ = resend.tick() => {
                let caller = caller.clone();
                attempts.spawn(async move { caller.put("probe".into(), "x".into()).await });
            }
            Some(Ok(Ok(()))) = attempts.join_next() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_median_p90_and_worst() {
        let failovers = |count: u64| Failovers {
            times: (1..=count).map(|n| Duration::from_millis(n * 100)).collect(),
        };
        let text = failovers(20).to_string();
        assert!(text.contains("median 1000 ms, p90 1800 ms, worst 2000 ms"), "{text}");
        let text = failovers(1).to_string();
        assert!(text.contains("median 100 ms, p90 100 ms, worst 100 ms"), "{text}");
    }
}
