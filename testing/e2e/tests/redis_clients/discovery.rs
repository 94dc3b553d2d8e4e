//! Runs Sentinel and Cluster clients, which find the announced primary by themselves.
//!
//! Invariants: while one store is down, every client makes progress. No acknowledged write is lost, which the client
//! programs check when they stop.

use super::workload::Workload;
use super::{NODE, PYTHON, TIMEOUT, Tool};
use futures::future::join_all;
use rdb_client::{Client, ClientOptions};
use rdb_e2e::cluster::{Cluster, SLOW_ELECTIONS, START};
use rdb_e2e::process::{program, server};
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::wait::eventually;
use rdb_proto::auth::CreateTokenRequest;
use rdb_testkit::ports::Port;
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::ensure;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::Command;
use std::time::{Duration, Instant};

const DIR: &str = "testing/e2e/tests/redis_clients";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Frozen,
    Isolated,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_keep_working_while_each_store_is_killed_frozen_and_isolated() {
    let (Some(python), Some(node)) = (Tool::find(PYTHON), Tool::find(NODE)) else {
        return;
    };
    let mut stores = Stores::prepare(&[]);
    stores.cluster.add_mesh(Duration::ZERO).await;
    stores.start().await;
    let ports = [list(&stores.sentinel_ports), list(&stores.cluster_ports)];
    let mut worker = python.command(&[&format!("{DIR}/discovery.py")]);
    let _celery_worker = worker.args(&ports).arg("worker").spawn().unwrap();
    let mut workloads = [(&python, "discovery.py"), (&node, "discovery.js")]
        .map(|(interpreter, file)| Workload::start(interpreter, file, &ports));
    all_progress(&mut workloads, "at the start", None).await;

    for fault in [Fault::Killed, Fault::Frozen, Fault::Isolated] {
        let mut spared = BTreeSet::from([0, 1, 2]);
        while !spared.is_empty() {
            // The primary fails, unless it has had its turn.
            let primary = stores.primary().await;
            let store = spared.take(&primary).or_else(|| spared.pop_first()).unwrap();
            let role = if store == primary { "the primary" } else { "not the primary" };
            stores.inject(fault, store);
            let when = format!("while store {} ({role}) is {fault:?}", store + 1);
            // Its topology check waits for a frozen node without a timeout, also on Valkey.
            let except = matches!(fault, Fault::Frozen).then_some("valkey-glide");
            all_progress(&mut workloads, &when, except).await;
            stores.repair(fault, store).await;
        }
    }
    all_progress(&mut workloads, "at the end", None).await;
    for (client, outcomes) in join_all(workloads.map(Workload::stop)).await.iter().flatten() {
        println!("{client}: {outcomes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_clients_count_each_key_once_and_use_scripts_streams_and_pipelines() {
    let (Some(python), Some(node)) = (Tool::find(PYTHON), Tool::find(NODE)) else {
        return;
    };
    let mut stores = Stores::prepare(&SLOW_ELECTIONS);
    let primary = stores.start().await;
    let replica = &stores.cluster_ports[stores.cluster.other_than(&[primary])];
    let sharded =
        crate::placement::slots::Stores::start(3, &SLOW_ELECTIONS, "--slot-shards 6").await;
    for seed in [replica, &sharded.nodes[0]].map(|port| port.addr().port().to_string()) {
        for (interpreter, file) in [(&python, "cluster_mode.py"), (&node, "cluster_mode.js")] {
            interpreter.run(&[&format!("{DIR}/{file}"), &seed], b"").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_outlives_the_store_that_owns_every_shard() {
    let Some(python) = Tool::find(PYTHON) else { return };
    let mut stores =
        crate::placement::slots::Stores::start(3, &["--return-after", "1s"], "--slot-shards 6")
            .await;
    stores.admin.set_placement_paused(false).await.unwrap();
    stores.cluster.cli_says(0, &["cluster", "prefer-zones", "a,b", "-o", "raw"], "a,b").await;
    eventually(TIMEOUT, "one store owns every shard", async || {
        let owners = stores.owners().await;
        ensure(owners == [0; 6], format!("{owners:?}"))
    })
    .await;
    let args = [list(&stores.nodes[..1]), stores.cluster.dir().display().to_string()];
    let mut workloads = [Workload::start(&python, "slots.py", &args)];
    all_progress(&mut workloads, "at the start", None).await;
    stores.cluster.kill(0);
    all_progress(&mut workloads, "without the owner", None).await;
    join_all(workloads.map(Workload::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_finds_the_primary_with_tls_and_a_token() {
    let Some(python) = Tool::find(PYTHON) else {
        return;
    };
    let mut stores = Stores::prepare(&SLOW_ELECTIONS);
    let authority = Authority::create(stores.cluster.dir().join("certs")).unwrap();
    for node in &mut stores.cluster.nodes {
        authority.secure(node).unwrap();
        authority.require_token(node);
        node.launch().unwrap();
    }
    let options = ClientOptions::new(stores.cluster.endpoints());
    let root = Client::with_credentials(options, &authority.anonymous().with_token(ROOT_TOKEN));
    let (root, mut attempt) = (root.unwrap(), 0);
    let token = eventually(START, "a token is created", async || {
        attempt += 1;
        let (name, grants) = (format!("app{attempt}"), vec!["write:default".to_owned()]);
        let request = CreateTokenRequest { name, grants, ..Default::default() };
        root.create_token(request).await.map_err(|error| error.to_string())
    })
    .await;
    let (file, ca) = (format!("{DIR}/discovery_tls.py"), authority.path("ca.crt"));
    let ports = [list(&stores.sentinel_ports), list(&stores.cluster_ports)];
    python.run(&[&file, &ports[0], &ports[1], ca.to_str().unwrap(), &token.secret], b"").await;
}

#[test]
fn the_failover_benchmark_reports_no_lost_write() {
    if Tool::find(PYTHON).is_none() {
        return;
    }
    let args = "redis-failover --systems=flaredb-sentinel --faults=killed --runs=1 \
                --client-timeout-ms=5000 --rdb-server";
    let mut bench = Command::new(program("rdb-bench"));
    bench.args(args.split(' ')).arg(server());
    let run = bench.args(SLOW_ELECTIONS.map(|arg| format!("--server-arg={arg}"))).output().unwrap();
    let has_row =
        String::from_utf8_lossy(&run.stdout).contains("\n| Killed | FlareDB, Sentinel | 0 of ");
    assert!(run.status.success() && has_row, "{run:?}");
}

/// The outcomes by client.
pub(crate) type Report = BTreeMap<String, Outcomes>;

#[derive(Deserialize)]
pub(crate) struct Outcomes {
    acknowledged: u64,
    failed: u64,
    last_error: String,
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acknowledged, {} failed {}", self.acknowledged, self.failed, self.last_error)
    }
}

/// Waits until every client has completed operations that it began after this call.
pub(crate) async fn all_progress(
    workloads: &mut [Workload<Report>],
    when: &str,
    except: Option<&str>,
) {
    let mut report = async || {
        let reports = join_all(workloads.iter_mut().map(Workload::report)).await;
        Report::from_iter(reports.into_iter().flatten())
    };
    let (before, started, mut slowest) = (report().await, Instant::now(), Vec::new());
    eventually(TIMEOUT, &format!("progress {when}"), async || {
        let mut stalled = report().await;
        stalled.retain(|client, _| Some(client.as_str()) != except);
        // A client has one operation in flight.
        stalled.retain(|client, now| now.acknowledged < before[client].acknowledged + 3);
        if !stalled.is_empty() {
            slowest = Vec::from_iter(stalled.keys().cloned());
        }
        let states = Vec::from_iter(stalled.iter().map(|(client, now)| format!("{client}: {now}")));
        ensure(states.is_empty(), states.join("\n"))
    })
    .await;
    println!("{when}: waited {:.1?} for {}", started.elapsed(), slowest.join(", "));
}

/// Port numbers, separated by commas.
fn list(ports: &[Port]) -> String {
    Vec::from_iter(ports.iter().map(|port| port.addr().port().to_string())).join(",")
}

/// Three stores with both kinds of discovery.
struct Stores {
    cluster: Cluster,
    data_ports: Vec<Port>,
    sentinel_ports: Vec<Port>,
    cluster_ports: Vec<Port>,
}

impl Stores {
    fn prepare(args: &[&str]) -> Stores {
        let mut cluster = Cluster::prepare(3, args);
        let [data_ports, sentinel_ports, cluster_ports] =
            resp::DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut cluster, flag));
        Stores { cluster, data_ports, sentinel_ports, cluster_ports }
    }

    /// Returns the first primary.
    async fn start(&mut self) -> usize {
        self.cluster.start_all().await.unwrap();
        self.primary().await
    }

    /// Waits until all stores announce the same primary.
    async fn primary(&self) -> usize {
        eventually(START, "the stores agree on a primary", async || {
            let mut replies = Vec::new();
            for port in &self.sentinel_ports {
                let mut sentinel = Resp::connect(port.addr()).await;
                replies.push(sentinel.run("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await);
            }
            let is_announced = |port: &Port| {
                let address = format!(r#"["127.0.0.1", "{}"]"#, port.addr().port());
                replies.iter().all(|reply| *reply == address)
            };
            self.data_ports.iter().position(is_announced).ok_or_else(|| replies.join(", "))
        })
        .await
    }

    fn inject(&mut self, fault: Fault, store: usize) {
        match fault {
            Fault::Killed => self.cluster.kill(store),
            Fault::Frozen => self.cluster.pause(store),
            Fault::Isolated => self.cluster.mesh().isolate(store),
        }
    }

    async fn repair(&mut self, fault: Fault, store: usize) {
        match fault {
            Fault::Killed => self.cluster.launch(store),
            Fault::Frozen => self.cluster.resume(store),
            Fault::Isolated => self.cluster.mesh().heal(),
        }
        self.cluster.wait_all_ready().await;
    }
}
