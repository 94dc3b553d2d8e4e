//! Following through broken connections and failovers. Each test copies from Valkey to the stores and on to another Valkey.

use super::following::Follower;
use super::{Valkey, start, until};
use crate::cli::collections::run_all;
use crate::cli::real_stores::{self, endpoints, json};
use rdb_e2e::resp::Resp;
use rustix::process::Signal;

impl Valkey {
    pub(super) fn host_and_port(&self) -> String {
        self.node.addr().to_string().replace(':', " ")
    }

    pub(super) async fn replica(&self) -> Valkey {
        let mut replica = Valkey::start(&[("--replicaof", &self.host_and_port())]).await.unwrap();
        until(&mut replica.redis, "INFO replication", "master_link_status:up").await;
        replica
    }
}

async fn follow(at: &str, from: &Valkey, to: &Valkey) -> [Follower; 2] {
    [
        Follower::start(at, &["import", &from.url()]).await,
        Follower::start(at, &["export", &to.url()]).await,
    ]
}

async fn finish(followers: [Follower; 2], source: &mut Valkey, target: &mut Valkey) {
    for follower in followers {
        follower.finish(0).await;
    }
    let digest =
        async |of: &mut Valkey| Resp::connect(of.node.addr()).await.run("DEBUG DIGEST").await;
    assert_eq!(digest(target).await, digest(source).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_not_lost_while_the_connections_are_closed_as_idle() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let mut target = Valkey::start(&[]).await.unwrap();
    let (cluster, _ports, _) = start(&[]).await;
    run_all(&mut source.redis, &["MSET changed 1 deleted 1"]).await;
    let followers = follow(&endpoints(&cluster), &source, &target).await;
    followers.iter().for_each(|it| it.signal(Signal::STOP));
    for Valkey { redis, .. } in [&mut source, &mut target] {
        run_all(redis, &["CONFIG SET timeout 2", "CLIENT KILL TYPE pubsub"]).await;
        until(redis, "INFO clients", "connected_clients:1").await;
        run_all(redis, &["CONFIG SET timeout 0"]).await;
    }
    run_all(&mut source.redis, &["INCR changed", "DEL deleted"]).await;
    followers.iter().for_each(|it| it.signal(Signal::CONT));
    until(&mut target.redis, "MGET changed deleted", r#"["2", $-1]"#).await;
    // The signal follows the failure at once.
    run_all(
        &mut source.redis,
        &["CLIENT KILL TYPE normal", "CLIENT KILL TYPE pubsub", "INCR changed"],
    )
    .await;
    finish(followers, &mut source, &mut target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_survives_the_failure_of_each_store() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let mut target = Valkey::start(&[]).await.unwrap();
    let mut cluster = real_stores::start(3, &[]).await;
    let followers = follow(&endpoints(&cluster), &source, &target).await;
    for store in 0..3 {
        source
            .lua(&format!("for i = 1, 200 do redis.call('RPUSH', 'list' .. i, {store}) end"))
            .await;
        cluster.kill(store);
        until(&mut target.redis, "LLEN list200", &format!(":{}", store + 1)).await;
        cluster.restart(store).await.unwrap();
    }
    finish(followers, &mut source, &mut target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_moves_to_a_promoted_target_and_stops_at_a_source_that_lacks_writes() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let mut target = Valkey::start(&[]).await.unwrap();
    let (next_source, mut next_target) = tokio::join!(source.replica(), target.replica());
    let config = source.dir.path().join("sentinel.conf");
    let monitor = format!(
        "sentinel monitor app {} 1\nsentinel down-after-milliseconds app 3000\n",
        source.host_and_port()
    );
    std::fs::write(&config, monitor).unwrap();
    let mut sentinel =
        Valkey::start_as(&[config.display().to_string(), "--sentinel".to_owned()], &[])
            .await
            .unwrap();
    until(&mut sentinel.redis, "SENTINEL REPLICAS app", r#""master-link-status", "ok""#).await;
    let (cluster, _ports, mut store) = start(&[]).await;
    let [import, export] = follow(&endpoints(&cluster), &sentinel, &target).await;

    run_all(
        &mut source.redis,
        &[
            "SET kept 1",
            "WAIT 1 0",
            "ACL SETUSER default -psync -sync",
            "CLIENT KILL TYPE replica",
            "SET lost 1",
        ],
    )
    .await;
    until(&mut target.redis, "EXISTS kept lost", ":2").await;
    source.node.kill();
    target.node.kill();
    run_all(&mut next_target.redis, &["REPLICAOF NO ONE", "DEL kept"]).await;
    until(
        &mut sentinel.redis,
        "SENTINEL GET-MASTER-ADDR-BY-NAME app",
        &next_source.node.addr().port().to_string(),
    )
    .await;
    run_all(&mut Resp::connect(next_source.node.addr()).await, &["SET new 1"]).await;
    // The cluster has the only copy of a write.
    assert!(import.ends(1).await.contains("--delete --yes"));
    until(&mut next_target.redis, "MGET kept lost new", r#"["1", "1", $-1]"#).await;
    let args = ["import", &sentinel.url(), "--delete", "--yes"];
    export.finish(0).await;
    Follower::start(&endpoints(&cluster), &args).await.finish(0).await;
    store.expect(&[("MGET kept lost new", r#"["1", $-1, "1"]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_primary_of_a_redis_cluster_is_followed_and_written() {
    let flags = [("--cluster-enabled", "yes"), ("--cluster-announce-ip", "127.0.0.1")];
    let Some(mut low) = Valkey::start(&flags).await else { return };
    let (mut high, mut replica) =
        (Valkey::start(&flags).await.unwrap(), Valkey::start(&flags).await.unwrap());
    let meet =
        |it: &Valkey| format!("CLUSTER MEET {} {}", it.host_and_port(), it.node.http_addr().port());
    run_all(&mut low.redis, &["CLUSTER ADDSLOTSRANGE 0 8191", &meet(&high), &meet(&replica)]).await;
    run_all(&mut high.redis, &["CLUSTER ADDSLOTSRANGE 8192 16383", &meet(&replica)]).await;
    let id = low.redis.run("CLUSTER MYID").await.replace('"', "");
    until(&mut replica.redis, &format!("CLUSTER REPLICATE {id}"), "+OK").await;
    // Key a has a high slot, and b a low one.
    until(&mut high.redis, "SET a 1", "+OK").await;
    until(&mut low.redis, "SET b 1", "+OK").await;
    until(&mut replica.redis, "DBSIZE", ":1").await;
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    let follower = Follower::start(&at, &["import", &low.url()]).await;
    store.expect(&[("MGET a b", r#"["1", "1"]"#)]).await;

    low.node.kill();
    run_all(&mut replica.redis, &["CLUSTER FAILOVER TAKEOVER"]).await;
    until(&mut replica.redis, "SET b 2", "+OK").await;
    until(&mut high.redis, "SET a 2", "+OK").await;
    until(&mut store, "MGET a b", r#"["2", "2"]"#).await;
    follower.finish(0).await;

    run_all(&mut store, &["DEL a b", "RPUSH a 3", "SADD b 3"]).await;
    assert_eq!(json(&at, &["export", &high.url()])["records"], "2");
    high.redis.expect(&[("LPOP a", "\"3\"")]).await;
    replica.redis.expect(&[("SPOP b", "\"3\"")]).await;

    // One transaction covers keys of many slots.
    run_all(&mut store, &["MSET c 1 d 1 e 1 f 1 g 1", "XADD h 1-1 a b"]).await;
    let follower = Follower::start(&at, &["export", &high.url()]).await;
    run_all(&mut store, &["MSET c 2 d 2 e 2 f 2", "DEL g h"]).await;
    let output = follower.finish(0).await;
    assert!(!output.contains("warning") && !output.contains("retrying"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_a_replica_stops_when_its_primary_restarts_empty() {
    let Some(mut primary) = Valkey::start(&[]).await else { return };
    run_all(&mut primary.redis, &["SET k v"]).await;
    let (replica, (cluster, _ports, mut store)) = (primary.replica().await, start(&[]).await);
    let follower = Follower::start(&endpoints(&cluster), &["import", &replica.url()]).await;
    primary.node.kill();
    follower.wait_for("retrying").await;
    primary.node.launch().unwrap();
    assert!(follower.ends(1).await.contains("--delete --yes"));
    store.expect(&[("GET k", r#""v""#)]).await;
}
