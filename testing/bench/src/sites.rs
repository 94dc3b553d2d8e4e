//! Measures a Redis client's latency in each of three distant zones, and its failed writes when the preferred zone changes.
//!
//! Each zone has one server. Proxies delay the traffic between servers, and between a client and the servers of other zones.
//! `sites.py` is the client of both systems.

use crate::flaredb::Server;
use crate::redis_failover::{ask, valkey};
use crate::{NODES, host};
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, DATA, META};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::ports::Port;
use rdb_testkit::process::clean;
use rdb_testkit::proxy::{self, Link};
use rdb_testkit::wait::{ensure, eventually};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The address of the clients' proxies. It is none of [`Mesh::host`].
const FAR_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 100);
/// A zone must have been healthy for 30 s before leaders move there.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);
/// The client's calls in order: their names in FlareDB and in Valkey.
const CALLS: [[&str; 2]; 3] = [
    ["strong write", "write with `WAIT 1`"],
    ["bounded read", "local read, without a bound"],
    ["eventual write", "write without `WAIT`"],
];
/// The most round trips of a strong write in the preferred zone, and of the other calls in any zone.
const TARGETS: [f64; 3] = [1.2, 0.1, 0.1];

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// The round trip between zones
    #[arg(long, value_name = "MS", default_value_t = 40, value_parser = clap::value_parser!(u16).range(1..))]
    round_trip_ms: u16,
    /// Number of calls of each kind in each zone
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..))]
    samples: u16,
    #[command(flatten)]
    server: Server,
}

/// The latencies of each of [`CALLS`], in seconds.
type Latencies = [Vec<f64>; 3];

/// The report of a client that wrote during the change.
#[derive(Deserialize)]
struct Load {
    seconds: Vec<f64>,
    errors: Vec<String>,
}

/// Prints two Markdown tables. Fails if the change of the preferred zone failed a write.
pub async fn measure(args: &Args) -> Result<(), Error> {
    let python = host::find_or_report("python-redis");
    let python = python.ok_or_else(|| Error::Harness("there is no client".to_owned()))?;
    let delay = Duration::from_millis(args.round_trip_ms.into()) / 2;
    let print = |system: usize, zones: Vec<Latencies>| {
        for call in 0..CALLS.len() {
            for (zone, latencies) in zones.iter().enumerate() {
                println!("{}", row((system, call, zone), &latencies[call], 2 * delay));
            }
        }
    };
    let stores = FlareDb::start(&args.server, &python, delay).await?;
    stores.prefer(0).await?;
    println!(
        "| System | Call | Zone | Median | p99 | Target for the median |\n|---|---|---|--:|--:|---|"
    );
    print(0, stores.sites.latencies("flaredb", args.samples).await?);
    let loads = stores.change_zone_under_load().await?;
    drop(stores);
    if host::find_or_report(valkey::PROGRAM).is_some() {
        let mut cluster = Cluster::prepare(Path::new(valkey::PROGRAM), NODES.len(), &[])?;
        let _mesh = Mesh::by_source(&cluster.nodes, delay).await?;
        valkey::start_replicated(&mut cluster, 0).await?;
        let sites = Sites::new(&python, NODES.map(|it| cluster.addr(it)).into(), Vec::new(), delay);
        print(1, sites.await?.latencies("valkey", args.samples).await?);
    }

    println!(
        "\n| Zone | Master name | Failed writes (target: 0) | Slowest write |\n|---|---|--:|--:|"
    );
    for (zone, name, Load { seconds, errors }) in &loads {
        let slowest_ms = 1e3 * seconds.iter().copied().fold(0.0, f64::max);
        println!(
            "| {zone} | {name} | {} of {} | {slowest_ms:.0} ms |",
            errors.len(),
            seconds.len()
        );
    }
    println!(
        "\nA round trip (RT) between zones takes {:?}. Zone a is preferred, and has Valkey's primary. In the second \
         table the preference changes to b, while clients without retries send strong writes.\nMachine: {}.",
        2 * delay,
        host::describe()
    );
    match loads.iter().find_map(|(.., load)| load.errors.first()) {
        None => Ok(()),
        Some(error) => Err(Error::Broken(format!("the change of zone failed a write: {error}"))),
    }
}

struct FlareDb {
    cluster: Cluster,
    cli: PathBuf,
    sites: Sites,
    _mesh: Mesh,
    _ports: Vec<[Port; 2]>,
}

impl FlareDb {
    async fn start(server: &Server, python: &Path, delay: Duration) -> Result<FlareDb, Error> {
        let (program, mut args) = (server.program()?, server.args());
        args.extend(["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"]);
        args.push("--sentinel-list-zones=true");
        let mut cluster = Cluster::prepare(&program, NODES.len(), &args)?;
        let (mesh, mut ports) = (Mesh::between(&mut cluster.nodes, delay).await?, Vec::new());
        for (node, zone) in cluster.nodes.iter_mut().zip(ZONES) {
            let [data, sentinel] = [Port::take()?, Port::take()?];
            node.set_flag("--zone", zone);
            node.set_flag("--resp-addr", &data.addr().to_string());
            node.set_flag("--sentinel-addr", &sentinel.addr().to_string());
            ports.push([data, sentinel]);
        }
        cluster.start_all().await?;
        let [data, sentinels] = [0, 1].map(|at| ports.iter().map(|it| it[at].addr()).collect());
        let (sites, cli) =
            (Sites::new(python, data, sentinels, delay).await?, program.with_file_name("flaredb"));
        let stores = FlareDb { cluster, cli, sites, _mesh: mesh, _ports: ports };
        stores.run("ns update default --max-staleness 1s").await?;
        Ok(stores)
    }

    async fn run(&self, line: &str) -> Result<(), Error> {
        let mut command = Command::from(clean(&self.cli));
        command.args(["--endpoints", &self.cluster.endpoints().join(",")]).args(line.split(' '));
        let output = command.output().await.map_err(|it| Error::because(self.cli.display(), it))?;
        ensure(output.status.success(), String::from_utf8_lossy(&output.stderr))
            .map_err(|error| Error::because(format!("flaredb {line}"), error))
    }

    /// Prefers a zone, and waits until it has the leaders and every Sentinel names its store.
    async fn prefer(&self, zone: usize) -> Result<(), Error> {
        self.run(&format!("cluster prefer-zones {}", ZONES[zone])).await?;
        eventually(MOVE_TIMEOUT, "the preferred zone has the leaders and the primary", async || {
            for region in [META, DATA] {
                let leader = self.cluster.leader_of(region).await.map_err(|it| it.to_string())?;
                ensure(leader == zone, format!("zone {} leads region {region}", ZONES[leader]))?;
            }
            for sentinel in &self.sites.sentinels {
                let (_, port): (String, u16) =
                    ask(*sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
                ensure(
                    port == self.sites.data[zone].port(),
                    format!("the primary has port {port}"),
                )?;
            }
            Ok(())
        })
        .await
    }

    /// Each zone has a client of the cluster's primary, and one of its own.
    async fn change_zone_under_load(&self) -> Result<Vec<(&'static str, String, Load)>, Error> {
        let (mut clients, mut loads) = (Vec::new(), Vec::new());
        for (index, zone) in ZONES.into_iter().enumerate() {
            for name in ["mymaster".to_owned(), format!("mymaster-{zone}")] {
                let mut client = self.sites.client(index, "load", &name)?;
                client.next_line().await?;
                clients.push((zone, name, client));
            }
        }
        self.prefer(1).await?;
        for (zone, name, client) in clients {
            loads.push((zone, name, client.finish().await?));
        }
        Ok(loads)
    }
}

/// The clients' view of one system.
struct Sites {
    python: PathBuf,
    /// The addresses of each zone.
    data: Vec<SocketAddr>,
    sentinels: Vec<SocketAddr>,
    _proxies: JoinSet<()>,
}

impl Sites {
    async fn new(
        python: &Path,
        data: Vec<SocketAddr>,
        sentinels: Vec<SocketAddr>,
        delay: Duration,
    ) -> Result<Sites, Error> {
        let mut proxies = JoinSet::new();
        for target in data.iter().chain(&sentinels) {
            let listener = TcpListener::bind((FAR_HOST, target.port())).await;
            let listener = listener.map_err(|it| Error::because("cannot start a proxy", it))?;
            let link = Link { delay, blocked: watch::channel(false).1 };
            proxies.spawn(proxy::serve(listener, *target, link));
        }
        Ok(Sites { python: python.to_owned(), data, sentinels, _proxies: proxies })
    }

    /// Measures one zone at a time, so that the clients do not compete for the CPU.
    async fn latencies(&self, system: &str, samples: u16) -> Result<Vec<Latencies>, Error> {
        let mut zones = Vec::new();
        for zone in NODES {
            zones.push(self.client(zone, system, &samples.to_string())?.finish().await?);
        }
        Ok(zones)
    }

    fn client(&self, zone: usize, mode: &str, argument: &str) -> Result<Client, Error> {
        let ports = |addrs: &[SocketAddr]| Vec::from_iter(addrs.iter().map(SocketAddr::port));
        let site = serde_json::json!({
            "zone": ZONES[zone],
            "index": zone,
            "ports": ports(&self.data),
            "sentinel_ports": ports(&self.sentinels),
            "far_host": FAR_HOST,
        });
        let mut process = Command::new(&self.python)
            .args(["-c", include_str!("../sites.py"), &site.to_string(), mode, argument])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Error::because("cannot run Python", error))?;
        let Some(stdout) = process.stdout.take() else { unreachable!("stdout is a pipe") };
        Ok(Client { process, lines: BufReader::new(stdout).lines() })
    }
}

/// A running `sites.py`. Each of its calls has a timeout.
struct Client {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Client {
    async fn next_line(&mut self) -> Result<String, Error> {
        let line = self.lines.next_line().await.ok().flatten();
        line.ok_or_else(|| Error::Harness("the client failed".to_owned()))
    }

    async fn finish<T: DeserializeOwned>(mut self) -> Result<T, Error> {
        drop(self.process.stdin.take());
        serde_json::from_str(&self.next_line().await?)
            .map_err(|error| Error::because("cannot read the client's report", error))
    }
}

/// System 0 is FlareDB, and zone 0 is the preferred one.
fn row(
    (system, call, zone): (usize, usize, usize),
    seconds: &[f64],
    round_trip: Duration,
) -> String {
    let mut sorted = seconds.to_vec();
    sorted.sort_by(f64::total_cmp);
    let [median, p99] = [50, 99].map(|rank| sorted[(sorted.len() * rank).div_ceil(100) - 1]);
    let trips = |seconds: f64| seconds / round_trip.as_secs_f64();
    let cell = |seconds: f64| format!("{:.1} ms, {:.2} RT", 1e3 * seconds, trips(seconds));
    let verdict = if trips(median) <= TARGETS[call] { "met" } else { "MISSED" };
    let target = match system == 0 && (call > 0 || zone == 0) {
        true => format!("{} RT: {verdict}", TARGETS[call]),
        false => String::new(),
    };
    let (name, call, zone) = (["FlareDB", "Valkey"][system], CALLS[call][system], ZONES[zone]);
    format!("| {name} | {call} | {zone} | {} | {} | {target} |", cell(median), cell(p99))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_percentiles_in_both_units_and_a_target_where_one_applies() {
        let seconds = Vec::from_iter((1..=100).rev().map(|ms| f64::from(ms) / 1e3));
        let row = |at| row(at, &seconds, Duration::from_millis(50));
        let cells = "50.0 ms, 1.00 RT | 99.0 ms, 1.98 RT";
        assert_eq!(
            row((0, 0, 0)),
            format!("| FlareDB | strong write | a | {cells} | 1.2 RT: met |")
        );
        assert_eq!(row((0, 0, 1)), format!("| FlareDB | strong write | b | {cells} |  |"));
        assert!(row((0, 1, 2)).ends_with("| 0.1 RT: MISSED |"));
        assert!(row((1, 1, 0)).ends_with("RT |  |"));
    }
}
