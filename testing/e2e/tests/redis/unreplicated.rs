//! Tests `--max-unreplicated`.

use super::Redis;
use super::leases::flaredb;
use crate::placement::{settled, shards::split};
use rdb_client::PolicyChange;
use rdb_e2e::calls::{Plain, refused};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::resp;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::PutRequest;
use rdb_testkit::http;
use rdb_testkit::wait::ensure;
use std::time::Duration;
use tonic::Code;

const BOUND: Duration = Duration::from_secs(1);
const REJECTED: &str = "-NOREPLICAS";

impl Redis {
    /// Starts a store in each of `zones`, where an empty name is none. `cart` has the bound, if there is one.
    async fn in_zones(zones: [&str; 3], bound: Duration) -> Redis {
        let cart = ["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"];
        let mut cluster = Cluster::prepare(3, &cart);
        for (store, zone) in zones.iter().enumerate().filter(|(_, zone)| !zone.is_empty()) {
            cluster.node_mut(store).set_flag("--zone", zone);
        }
        let ports = resp::add_ports(&mut cluster);
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        let stores = Redis { cluster, ports };
        flaredb(&stores.cluster, "ns update cart --atomics local").await;
        stores.set_bound(0, bound).await;
        for store in 0..3 {
            // A linearizable read of the metadata makes the store apply the policies.
            stores.cluster.client().on_endpoint(store).describe_namespace("cart").await.unwrap();
            stores.until_reply(store, &format!("INCR warm{store}"), ":").await;
        }
        for (store, origin) in (0..9).map(|pair| (pair / 3, pair % 3)) {
            stores.until_reply(store, &format!("EXISTS warm{origin}"), ":1").await;
        }
        stores
    }

    async fn set_bound(&self, store: usize, bound: Duration) {
        let client = self.cluster.client().on_endpoint(store);
        eventually(START, "the policy is set", async || {
            client
                .change_policies("cart", PolicyChange::default().with_max_unreplicated(bound))
                .await
                .map_err(|error| error.to_string())
        })
        .await;
    }

    /// Repeats a command in `cart` until its reply begins with `prefix`.
    async fn until_reply(&self, store: usize, command: &str, prefix: &str) -> String {
        eventually(START, &format!("store {store} answers {command} with {prefix}"), async || {
            let reply = self.select(store, "1").await.run(command).await;
            ensure(reply.starts_with(prefix), &reply).map(|()| reply)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_store_rejects_every_kind_of_write_until_it_has_replicated() {
    let stores = Redis::in_zones([""; 3], BOUND).await;
    let (cluster, plain) = (&stores.cluster, Plain::on(&stores.cluster, 0).await.namespace("cart"));
    let put = PutRequest {
        namespace: "cart".into(),
        key: "first".into(),
        request_id: "id".into(),
        ..Default::default()
    };
    let version = plain.put_as(put.clone()).await.unwrap().version;
    cluster.mesh().isolate(0);
    let reply = stores.until_reply(0, "SET k v", REJECTED).await;
    for words in ["1s", "stores 2, 3", "not applied", "ns update cart --max-unreplicated off"] {
        assert!(reply.contains(words), "{reply}");
    }

    cluster.cli_says(0, &["status"], "store 1 rejects writes in namespace cart").await;

    let mut redis = stores.select(0, "1").await;
    let script = "EVAL return(redis.call('set',KEYS[1],1)) 1 new";
    let metric = r#"flaredb_unreplicated_rejections_total{namespace="cart"}"#;
    for command in ["MSET new 1 b 2", "INCR new", "HSET new f v", "DEL first", "FLUSHDB", script] {
        let before = cluster.metric(0, metric).await.unwrap();
        let reply = redis.run(command).await;
        assert!(reply.starts_with(REJECTED), "{command}: {reply}");
        assert!(cluster.metric(0, metric).await.unwrap() > before, "{command} is not counted");
    }
    redis.expect(&[("MULTI", "+OK"), ("SET new 1", "+QUEUED")]).await;
    assert!(redis.run("EXEC").await.starts_with(REJECTED));
    let error = refused(plain.put("new", "v").await);
    error.is(Code::Unavailable, "NOT_READY").outcome("not_applied");
    let metadata = ["unreplicated", "namespace", "stores"].map(|key| error.meta(key));
    assert_eq!(metadata, ["true", "cart", "2,3"]);
    let path = "/v1/kv/cart/new";
    let response = http::send(cluster.http_addr(0), "PUT", path, &[], b"v").await.unwrap();
    assert_eq!((response.status, response.header("retry-after")), (503, "1"));

    assert_eq!(plain.put_as(put).await.unwrap().version, version, "a retry gets its response");
    redis.expect(&[("EXISTS first", ":1"), ("EXISTS new", ":0")]).await;
    // The client begins with the isolated store.
    cluster.client().put("cart", "elsewhere", "v", Default::default()).await.unwrap();
    redis.expect(&[("EXISTS elsewhere", ":0")]).await;

    cluster.mesh().reconnect(0, 1);
    stores.until_reply(0, "SET k v", "+OK").await;
    stores.select(1, "1").await.expect(&[("EXISTS first", ":1"), ("EXISTS new", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_neighbours_write_counts_and_the_policy_changes_during_a_partition() {
    let stores = Redis::in_zones(["a", "a", "b"], Duration::ZERO).await;
    stores.cluster.mesh().isolate(2);
    stores.select(0, "1").await.expect(&[("SET before v", "+OK")]).await;
    stores.until_reply(1, "EXISTS before", ":1").await;
    // Once this key has expired, store 1 has held the write for longer than the bound.
    stores.select(0, "1").await.expect(&[("SET timer v PX 1100", "+OK")]).await;
    stores.until_reply(0, "EXISTS timer", ":0").await;
    stores.set_bound(1, BOUND).await;
    let reply = stores.until_reply(1, "SET k v", REJECTED).await;
    assert!(reply.contains("has not reached store 3"), "{reply}");
    // It has accepted no write of its own. A command that writes nothing is answered.
    stores.select(1, "1").await.expect(&[("EXISTS k", ":0"), ("SETNX before v", ":0")]).await;

    for (bound, reply) in [(3600 * BOUND, "+OK"), (BOUND, REJECTED), (Duration::ZERO, "+OK")] {
        stores.set_bound(0, bound).await;
        stores.until_reply(0, "SET k v", reply).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restart_unreplicated_writes_are_too_old() {
    let mut stores = Redis::in_zones(["a", "a", "b"], 3600 * BOUND).await;
    stores.cluster.pause(2);
    stores.select(0, "1").await.expect(&[("SET before v", "+OK")]).await;
    stores.cluster.kill(0);
    stores.cluster.restart(0).await;
    stores.until_reply(0, "SET after v", REJECTED).await;
    stores.select(0, "1").await.expect(&[("EXISTS before", ":1"), ("EXISTS after", ":0")]).await;
    stores.cluster.resume(2);
    stores.until_reply(0, "SET after v", "+OK").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_to_strong_ends_the_rejections_and_each_shard_has_its_own_bound() {
    let stores = Redis::in_zones(["a", "a", "b"], Duration::ZERO).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    client.enable_placement(Default::default()).await.unwrap();
    client.set_placement_paused(true).await.unwrap();
    client.shard_namespace("cart", false).await.unwrap();
    settled(&client, "cart").await;
    split(&client, "cart", "x").await;
    stores.set_bound(0, BOUND).await;

    cluster.mesh().isolate(2);
    stores.until_reply(0, "SET z v", REJECTED).await;
    // The other shard has been idle for longer than the bound.
    stores.select(0, "1").await.expect(&[("SET a v", "+OK")]).await;
    flaredb(cluster, "ns set-mode cart strong --accept-missing 3").await;
    stores.until_reply(0, "SET z strong", "+OK").await;

    flaredb(cluster, "ns set-mode cart eventual").await;
    stores.until_reply(0, "SET z v", REJECTED).await;
    cluster.mesh().heal();
    stores.until_reply(0, "SET z v", "+OK").await;
}
