//! Tests `--reads lease`.

use super::Redis;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::cluster::DATA;
use rdb_testkit::wait::ensure;
use rdb_types::{Policies, Reads};

/// Runs `flaredb`, and returns its output.
async fn flaredb(cluster: &Cluster, line: &str) -> String {
    let mut command = tokio::process::Command::new(rdb_e2e::process::cli());
    command.env("FLAREDB_ENDPOINTS", cluster.endpoints().join(",")).args(line.split(' '));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

impl Redis {
    /// The requests that the leader sends to other stores during 200 reads.
    async fn requests_of_reads(&self, command: &str) -> f64 {
        let leader = self.cluster.leader_of(DATA).await;
        let mut redis = self.connect(leader).await;
        let sent = async || self.cluster.metric(leader, "flaredb_peer_requests_total").await;
        let before = sent().await.unwrap();
        for _ in 0..200 {
            redis.expect(&[(command, r#""old""#)]).await;
        }
        sent().await.unwrap() - before
    }

    async fn until_reads_use_a_lease(&self, command: &str) {
        eventually(START, "most reads send nothing", async || {
            let requests = self.requests_of_reads(command).await;
            ensure(requests < 100.0, requests)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_opt_in_and_a_frozen_or_former_leader_reads_nothing_stale() {
    let stores = Redis::start(3, &[]).await;
    let cluster = &stores.cluster;
    stores.connect(0).await.expect(&[("SET k old", "+OK"), ("HSET h f old", ":1")]).await;
    assert!(stores.requests_of_reads("GET k").await >= 200.0);
    flaredb(cluster, "ns update default --reads lease").await;
    stores.until_reads_use_a_lease("GET k").await;
    stores.until_reads_use_a_lease("HGET h f").await;

    for is_frozen in [true, false] {
        let old = cluster.leader_of(DATA).await;
        let (mut reader, new) = (stores.connect(old).await, cluster.other_than(&[old]));
        reader.run("GET k").await;
        match is_frozen {
            true => cluster.pause(old),
            false => cluster.move_leader(DATA, new).await,
        }
        eventually(START, "the others take a write", async || {
            let reply = stores.connect(new).await.run(&format!("SET k {is_frozen}")).await;
            ensure(reply == "+OK", reply)
        })
        .await;
        reader.send("GET k").await;
        cluster.resume(old);
        let reply = reader.reply().await;
        assert!(reply == format!(r#""{is_frozen}""#) || reply.starts_with('-'), "{reply}");
    }

    flaredb(cluster, "ns update default --reads quorum").await;
    eventually(START, "every read takes a round trip", async || {
        let requests = stores.requests_of_reads("HGET h f").await;
        ensure(requests >= 200.0, requests)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_policy_survives_other_updates_both_switches_and_a_backup() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    let reads_of = async |name| {
        let described = client.describe_namespace(name).await.unwrap();
        rdb_proto::convert::reads(described.policies.as_ref())
    };
    let created = flaredb(&cluster, "-o json ns create shop --reads lease").await;
    assert!(created.replace(' ', "").contains(r#""reads":"lease""#), "{created}");
    // This is how the clients of earlier releases update a namespace.
    client
        .update_namespace("shop", Policies { ttl_ms: 60_000, ..Policies::default() })
        .await
        .unwrap();
    let file = cluster.dir().join("shop.backup").display().to_string();
    for line in [
        "-n shop put k v",
        "ns set-mode shop eventual",
        "ns set-mode shop strong",
        &format!("backup create {file}"),
        &format!("backup restore {file} -n shop --as copy"),
    ] {
        flaredb(&cluster, line).await;
    }
    assert_eq!([reads_of("shop").await, reads_of("copy").await], [Reads::Lease; 2]);
    assert_eq!(flaredb(&cluster, "-n copy get k").await.trim(), "v");
    client.set_reads("shop", Reads::Quorum).await.unwrap();
    assert_eq!(reads_of("shop").await, Reads::Quorum);
}
