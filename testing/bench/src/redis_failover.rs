//! Measures what a Sentinel or Cluster client loses, and how long it waits, when its primary fails.
//!
//! Each run starts new servers and injects one fault. `redis_failover.py` is the client of every system.
//! The fault is FlareDB's worst case: the store also leads both regions, and is one of the Sentinels.
//! Valkey's Sentinels all stay up.

pub(crate) mod valkey;

use crate::flaredb::Server;
use crate::{NODES, host};
use clap::ValueEnum;
use rdb_client::{ClientOptions, NamespaceOptions, Sharding};
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, DATA, META, START};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::ports::Port;
use rdb_testkit::security;
use rdb_testkit::wait::{ensure, eventually};
use redis::FromRedisValue;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// The duration of a freeze or a partition. A killed server stays down.
const FAULT: Duration = Duration::from_secs(5);
/// The pause before the fault. It is random, so that faults occur at every point of the heartbeat intervals.
const CALM_MS: std::ops::Range<u64> = 0..1000;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Systems to measure
    #[arg(long, value_delimiter = ',')]
    #[arg(
        default_value = "flaredb-sentinel,valkey-sentinel,flaredb-cluster,flaredb-slots,valkey-cluster"
    )]
    systems: Vec<System>,
    /// What happens to the primary
    #[arg(long, value_delimiter = ',', default_value = "killed,frozen,partitioned")]
    faults: Vec<Fault>,
    /// Number of runs for each system and fault
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// The client's timeout for a connection or a reply
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    client_timeout_ms: u16,
    #[command(flatten)]
    server: Server,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum System {
    FlaredbSentinel,
    FlaredbCluster,
    /// flaredb-cluster with 16 shards of slots; the owner of the client's key fails
    FlaredbSlots,
    ValkeySentinel,
    ValkeyCluster,
    /// valkey-sentinel with min-replicas-to-write 1 and min-replicas-max-lag 1
    ValkeyMinReplicas,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::FlaredbSentinel => "FlareDB, Sentinel",
            System::FlaredbCluster => "FlareDB, Cluster",
            System::FlaredbSlots => "FlareDB, Cluster, 16 shards",
            System::ValkeySentinel => "Valkey, Sentinel",
            System::ValkeyCluster => "Valkey, Cluster",
            System::ValkeyMinReplicas => "Valkey, Sentinel, `min-replicas-to-write 1`",
        }
    }

    fn is_flaredb(self) -> bool {
        matches!(self, System::FlaredbSentinel | System::FlaredbCluster | System::FlaredbSlots)
    }

    fn is_cluster(self) -> bool {
        matches!(self, System::FlaredbCluster | System::FlaredbSlots | System::ValkeyCluster)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Fault {
    /// SIGKILL
    Killed,
    /// SIGSTOP, then SIGCONT
    Frozen,
    /// The client reaches it, but the other servers do not
    Partitioned,
}

/// The servers of one run.
struct Deployment {
    cluster: Cluster,
    mesh: Mesh,
    primary: usize,
    /// The ports that the client is configured with.
    seeds: Vec<u16>,
    _ports: Vec<[Port; 3]>,
}

/// The client's report of one run.
#[derive(Deserialize)]
struct Outcome {
    acknowledged: u64,
    lost: u64,
    gap_seconds: f64,
    surviving_gap_seconds: f64,
}

/// Prints each run, and then a Markdown table. Fails if FlareDB lost an acknowledged write.
pub async fn measure(args: &Args) -> Result<(), Error> {
    let python = host::find_or_report("python-redis");
    let python = python.ok_or_else(|| Error::Harness("there is no client".to_owned()))?;
    let mut systems = args.systems.clone();
    systems.retain(|it| it.is_flaredb() || host::find_or_report(valkey::PROGRAM).is_some());
    let (mut rows, mut lost_by_flaredb) = (Vec::new(), 0);
    for &fault in &args.faults {
        let mut outcomes = Vec::from_iter(systems.iter().map(|it| (*it, Vec::new())));
        for round in 0..usize::from(args.runs) {
            for (system, outcomes) in &mut outcomes {
                let outcome = run(args, &python, *system, fault, round).await;
                let outcome = outcome.map_err(|error| error.within(system.name()))?;
                lost_by_flaredb += if system.is_flaredb() { outcome.lost } else { 0 };
                outcomes.push(outcome);
                println!("run {} {}", round + 1, row(fault, *system, &outcomes[round..]));
            }
        }
        rows.extend(outcomes.iter().map(|(system, outcomes)| row(fault, *system, outcomes)));
    }
    println!(
        "\n| Primary | System | Acknowledged writes lost | Longest gap | Between surviving writes |\n\
         |---|---|--:|--:|--:|\n{}\n\n\
         Writes are totals of {} runs, and gaps are medians with their range. Faults last {FAULT:?}, \
         and the client's timeout is {} ms.\nMachine: {}.",
        rows.join("\n"),
        args.runs,
        args.client_timeout_ms,
        host::describe()
    );
    match lost_by_flaredb {
        0 => Ok(()),
        lost => Err(Error::Broken(format!("FlareDB lost {lost} acknowledged writes"))),
    }
}

async fn run(
    args: &Args,
    python: &Path,
    system: System,
    fault: Fault,
    round: usize,
) -> Result<Outcome, Error> {
    let mut servers = if system.is_flaredb() {
        start_flaredb(&args.server, system).await?
    } else {
        valkey::start(system).await?
    };
    // Clients try their seeds in order, so each one comes first in turn.
    servers.seeds.rotate_left(round % NODES.len());
    let mut client = Command::new(python)
        .args(["-c", include_str!("../redis_failover.py")])
        .arg(if system.is_cluster() { "cluster" } else { "sentinel" })
        .arg(args.client_timeout_ms.to_string())
        .args(servers.seeds.iter().map(u16::to_string))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| Error::because("cannot run Python", error))?;
    let Some(stdout) = client.stdout.take() else { unreachable!("stdout is a pipe") };
    let mut lines = BufReader::new(stdout).lines();
    let mut next_line = async || match timeout(START, lines.next_line()).await {
        Ok(Ok(Some(line))) => Ok(line),
        Ok(_) => Err(Error::Harness("the client failed".to_owned())),
        Err(_) => Err(Error::Broken(format!("the client still cannot write after {START:?}"))),
    };

    next_line().await?;
    sleep(Duration::from_millis(rand::random_range(CALM_MS))).await;
    servers.inject(fault).await?;
    if !system.is_flaredb() {
        valkey::wait_for_one_primary(&servers.cluster).await?;
    } else if fault != Fault::Killed {
        servers.cluster.wait_all_ready().await?;
    }
    drop(client.stdin.take());
    serde_json::from_str(&next_line().await?)
        .map_err(|error| Error::because("cannot read the client's report", error))
}

impl Deployment {
    async fn inject(&mut self, fault: Fault) -> Result<(), Error> {
        let primary = self.cluster.node_mut(self.primary);
        match fault {
            Fault::Killed => primary.kill(),
            Fault::Frozen => {
                primary.signal("STOP")?;
                sleep(FAULT).await;
                primary.signal("CONT")?;
            }
            Fault::Partitioned => {
                self.mesh.isolate(self.primary);
                sleep(FAULT).await;
                self.mesh.heal();
            }
        }
        Ok(())
    }
}

async fn start_flaredb(server: &Server, system: System) -> Result<Deployment, Error> {
    let mut cluster = Cluster::prepare(&server.program()?, NODES.len(), &server.args())?;
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await?;
    let (mut ports, mut seeds) = (Vec::new(), Vec::new());
    for node in &mut cluster.nodes {
        let [data, sentinel, shard] = [Port::take()?, Port::take()?, Port::take()?];
        node.set_flag("--resp-addr", &data.addr().to_string());
        node.set_flag("--sentinel-addr", &sentinel.addr().to_string());
        node.set_flag("--resp-cluster-addr", &shard.addr().to_string());
        if system == System::FlaredbSlots {
            node.set_flag("--resp-db", "0=app");
        }
        seeds.push(if system.is_cluster() { &shard } else { &sentinel }.addr().port());
        ports.push([data, sentinel, shard]);
    }
    cluster.start_all().await?;
    if system == System::FlaredbSlots {
        let primary = shard_by_slot(&cluster, ports[0][2].addr(), &seeds).await?;
        seeds.rotate_left(primary);
        return Ok(Deployment { cluster, mesh, primary, seeds, _ports: ports });
    }
    let announced = async || {
        let [_, sentinel, _] = &ports[0];
        let (_, port): (String, u16) =
            ask(sentinel.addr(), "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
        let primary = ports.iter().position(|[data, ..]| data.addr().port() == port);
        primary.ok_or_else(|| format!("no store has port {port}"))
    };
    let primary = eventually(START, "the announced primary leads both regions", async || {
        let primary = announced().await?;
        for region in [META, DATA] {
            cluster.move_leader(region, primary).await.map_err(|error| error.to_string())?;
        }
        ensure(announced().await? == primary, "it changed").map(|()| primary)
    })
    .await?;
    seeds.rotate_left(primary);
    Ok(Deployment { cluster, mesh, primary, seeds, _ports: ports })
}

/// Creates database 0. Returns the store that owns and leads the client's key, and leads the meta region too.
async fn shard_by_slot(cluster: &Cluster, seed: SocketAddr, ports: &[u16]) -> Result<usize, Error> {
    let client = security::client(ClientOptions::new(cluster.endpoints()))?;
    let options = NamespaceOptions::default().with_sharding(Sharding::of(16));
    eventually(START, "the owner leads both regions", async || {
        let prepared = async {
            client.enable_placement(Default::default()).await?;
            client.create_namespace("app", options.clone()).await?;
            let receipt = client.put("app", "{b}probe", "", Default::default()).await?.receipt;
            let leader = cluster.leader_of(receipt.unwrap_or_default().region_id).await?;
            client.set_placement_paused(true).await?;
            cluster.move_leader(META, leader).await.map(|()| leader)
        };
        let leader = prepared.await.map_err(|error: Error| error.to_string())?;
        let owner = SocketAddr::new(seed.ip(), ports[leader]);
        let nodes: String = ask(owner, "CLUSTER NODES").await?;
        ensure(!nodes.contains(" 0-16383"), "no owners are announced")?;
        ask::<u64>(owner, "DEL {b}probe").await.map(|_| leader)
    })
    .await
}

/// Runs a command, whose arguments are separated by spaces, on a new connection.
pub(crate) async fn ask<T: FromRedisValue>(addr: SocketAddr, command: &str) -> Result<T, String> {
    let reply = async {
        let client = redis::Client::open(format!("redis://{addr}"))?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).query_async(&mut connection).await
    };
    reply.await.map_err(|error| error.to_string())
}

fn row(fault: Fault, system: System, outcomes: &[Outcome]) -> String {
    let lost: u64 = outcomes.iter().map(|it| it.lost).sum();
    let acknowledged: u64 = outcomes.iter().map(|it| it.acknowledged).sum();
    let gap = median_and_range(outcomes.iter().map(|it| it.gap_seconds).collect());
    let surviving = median_and_range(outcomes.iter().map(|it| it.surviving_gap_seconds).collect());
    let surviving = if surviving == gap { "same" } else { &surviving };
    format!("| {fault:?} | {} | {lost} of {acknowledged} | {gap} | {surviving} |", system.name())
}

fn median_and_range(mut seconds: Vec<f64>) -> String {
    seconds.sort_by(f64::total_cmp);
    let median = seconds[(seconds.len() - 1) / 2].midpoint(seconds[seconds.len() / 2]);
    match seconds[..] {
        [min, .., max] => format!("{median:.2} s ({min:.2}-{max:.2})"),
        _ => format!("{median:.2} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_total_writes_and_median_gaps() {
        let runs = [(0, 3.0, 3.0), (7, 1.0, 9.0), (2, 1.5, 2.0)];
        let runs = runs.map(|(lost, gap_seconds, surviving_gap_seconds)| Outcome {
            acknowledged: 100,
            lost,
            gap_seconds,
            surviving_gap_seconds,
        });
        assert_eq!(
            row(Fault::Frozen, System::ValkeyCluster, &runs),
            "| Frozen | Valkey, Cluster | 9 of 300 | 1.50 s (1.00-3.00) | 3.00 s (2.00-9.00) |"
        );
        assert_eq!(
            row(Fault::Killed, System::FlaredbSentinel, &runs[..1]),
            "| Killed | FlareDB, Sentinel | 0 of 100 | 3.00 s | same |"
        );
    }
}
