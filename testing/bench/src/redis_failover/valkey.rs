//! Valkey with Sentinel or Cluster. It syncs every write, and detects a failure after one second.
//!
//! Node 0 is the primary, and nodes 1 and 2 are its replicas. The other nodes decide the failover:
//! three Sentinels, or the primaries of two more shards.

use super::{Deployment, System, ask};
use crate::NODES;
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, START};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::wait::{ensure, eventually};
use std::fs;
use std::path::Path;
use std::time::Duration;

pub(crate) const PROGRAM: &str = "valkey-server";
const DETECTION_MS: u32 = 1000;
const DURABLE: &str = "save \"\"\nappendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0";
const REPLICAS: [usize; 2] = [1, 2];
const SENTINELS: [usize; 3] = [3, 4, 5];
/// Each shard's primary, with its first and last slot.
const SHARDS: [(usize, &str); 3] = [(0, "0 5460"), (3, "5461 10922"), (4, "10923 16383")];

pub(super) async fn start(system: System) -> Result<Deployment, Error> {
    let count = if system.is_cluster() { 5 } else { 6 };
    let mut cluster = Cluster::prepare(Path::new(PROGRAM), count, &[])?;
    let mesh = Mesh::by_source(&cluster.nodes, Duration::ZERO).await?;
    let seeds = if system.is_cluster() {
        start_cluster(&mut cluster).await?;
        NODES
    } else {
        start_sentinel(&mut cluster, u8::from(system == System::ValkeyMinReplicas)).await?;
        SENTINELS
    };
    let seeds = seeds.map(|node| cluster.addr(node).port()).to_vec();
    Ok(Deployment { cluster, mesh, primary: 0, seeds, _ports: Vec::new() })
}

/// Waits until the failover is complete. Until then, the old primary may accept writes that it will discard.
pub(super) async fn wait_for_one_primary(cluster: &Cluster) -> Result<(), Error> {
    eventually(START, "exactly one server is the primary", async || {
        let mut primaries = 0;
        for node in NODES.into_iter().filter(|it| cluster.node(*it).is_running()) {
            let info: String = ask(cluster.addr(node), "INFO replication").await?;
            primaries += usize::from(info.contains("role:master"));
        }
        ensure(primaries == 1, format!("there are {primaries}"))
    })
    .await
}

/// Starts the primary and its replicas.
pub(crate) async fn start_replicated(cluster: &mut Cluster, min_replicas: u8) -> Result<(), Error> {
    let primary = announced(cluster, 0);
    for node in NODES {
        let role = if node == 0 { String::new() } else { format!("replicaof {primary}") };
        let config = format!(
            "{DURABLE}\n{role}\nreplica-announce-ip {}\n\
             min-replicas-to-write {min_replicas}\nmin-replicas-max-lag 1",
            Mesh::host(node)
        );
        launch(cluster, node, &config, &[]).await?;
    }
    expect(cluster, 0, "INFO replication", "state=online", REPLICAS.len()).await
}

async fn start_sentinel(cluster: &mut Cluster, min_replicas: u8) -> Result<(), Error> {
    start_replicated(cluster, min_replicas).await?;
    let primary = announced(cluster, 0);
    for node in SENTINELS {
        // With the default failover-timeout, a split vote would delay the failover by six minutes.
        let config = format!(
            "sentinel announce-ip {}\nsentinel monitor mymaster {primary} 2\n\
             sentinel down-after-milliseconds mymaster {DETECTION_MS}\n\
             sentinel failover-timeout mymaster 3000",
            Mesh::host(node)
        );
        launch(cluster, node, &config, &["--sentinel".to_owned()]).await?;
    }
    for node in SENTINELS {
        expect(cluster, node, "INFO sentinel", "slaves=2,sentinels=3", 1).await?;
    }
    Ok(())
}

async fn start_cluster(cluster: &mut Cluster) -> Result<(), Error> {
    for node in 0..cluster.len() {
        let config = format!(
            "{DURABLE}\ncluster-enabled yes\ncluster-node-timeout {DETECTION_MS}\n\
             cluster-allow-replica-migration no\ncluster-port {}\ncluster-announce-ip {}",
            cluster.http_addr(node).port(),
            Mesh::host(node)
        );
        launch(cluster, node, &config, &[]).await?;
        expect(cluster, node, &format!("CLUSTER SET-CONFIG-EPOCH {}", node + 1), "OK", 1).await?;
    }
    for (node, slots) in SHARDS {
        expect(cluster, node, &format!("CLUSTER ADDSLOTSRANGE {slots}"), "OK", 1).await?;
    }
    let meet = format!("CLUSTER MEET {} {}", announced(cluster, 0), cluster.http_addr(0).port());
    for node in 1..cluster.len() {
        expect(cluster, node, &meet, "OK", 1).await?;
    }
    let id: String = ask(cluster.addr(0), "CLUSTER MYID").await.map_err(Error::Harness)?;
    for node in REPLICAS {
        expect(cluster, node, &format!("CLUSTER REPLICATE {id}"), "OK", 1).await?;
    }
    for node in 0..cluster.len() {
        expect(cluster, node, "CLUSTER NODES", "slave", REPLICAS.len()).await?;
        expect(cluster, node, "CLUSTER INFO", "cluster_state:ok", 1).await?;
    }
    expect(cluster, 0, "INFO replication", "state=online", REPLICAS.len()).await
}

/// The host and port at which the other nodes reach a node.
fn announced(cluster: &Cluster, node: usize) -> String {
    format!("{} {}", Mesh::host(node), cluster.addr(node).port())
}

async fn launch(
    cluster: &mut Cluster,
    index: usize,
    config: &str,
    args: &[String],
) -> Result<(), Error> {
    let node = cluster.node_mut(index);
    let (dir, port, host) = (node.data_dir(), node.addr().port(), Mesh::host(index));
    let file = dir.join("valkey.conf");
    let config =
        format!("bind 127.0.0.1\nport {port}\nbind-source-addr {host}\ndir {dir:?}\n{config}\n");
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&file, config));
    written.map_err(|error| Error::because(file.display(), error))?;
    node.replace_flags(&[]);
    node.add_args(&[&[file.display().to_string()], args].concat());
    node.launch()?;
    let addr = node.addr();
    cluster.wait_for(&[index], "Valkey starts", async || ask(addr, "PING").await).await
}

/// Repeats a command until its reply contains `text` exactly `times` times.
async fn expect(
    cluster: &Cluster,
    node: usize,
    command: &str,
    text: &str,
    times: usize,
) -> Result<(), Error> {
    eventually(START, &format!("node {node} answers {command} with {text}"), async || {
        let reply: String = ask(cluster.addr(node), command).await?;
        ensure(reply.matches(text).count() == times, &reply)
    })
    .await
}
