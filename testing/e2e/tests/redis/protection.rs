//! Tests `--protect`.

use super::Redis;
use super::leases::flaredb;
use crate::placement::{outsider, settled, shards::split};
use rdb_client::PolicyChange;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::txn_op::{Op, Range};
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::raft::SetQuota;
use rdb_testkit::http;
use rdb_testkit::wait::ensure;
use rdb_types::Reason;

const SCRIPT: &str = "redis.call('set','new',1); redis.pcall('flushdb')";

#[track_caller]
fn assert_protected(text: &str, name: &str) {
    assert!(text.contains(&format!("flaredb ns update {name} --no-protect")), "{text}");
}

/// Tries every form of `FLUSHDB`. The namespace must have the key `k`.
async fn assert_refuses_flushes(redis: &mut Resp, name: &str) {
    for command in ["FLUSHDB", "FLUSHDB ASYNC", "FLUSHALL"] {
        assert_protected(&redis.run(command).await, name);
    }
    assert_protected(&redis.call(&["EVAL", SCRIPT, "0"]).await, name);
    let library =
        format!("#!lua name=lib\nredis.register_function('wipe', function() {SCRIPT} end)");
    assert_eq!(redis.call(&["FUNCTION", "LOAD", "REPLACE", &library]).await, r#""lib""#);
    assert_protected(&redis.run("FCALL wipe 0").await, name);
    redis.expect(&[("MULTI", "+OK"), ("SET new 1", "+QUEUED"), ("FLUSHDB", "+QUEUED")]).await;
    assert_protected(&redis.run("EXEC").await, name);
    redis.expect(&[("EXISTS k", ":1"), ("EXISTS new", ":0")]).await;
}

fn delete_range(start: &'static [u8], end: &'static [u8]) -> TxnOp {
    Op::DeleteRange(Range { start: start.into(), end: end.into(), ..Default::default() }).into()
}

async fn is_protected(cluster: &Cluster, name: &str) -> bool {
    let described = flaredb(cluster, &format!("-o json ns describe {name}")).await;
    let described: serde_json::Value = serde_json::from_str(&described).unwrap();
    described["policies"]["protect"].as_bool().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_empties_a_protected_namespace_in_either_mode() {
    let stores = Redis::start(1, &[]).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    let (mut other, mut redis) = (stores.connect(0).await, stores.select(0, "1").await);
    other.expect(&[("SET k v", "+OK")]).await;
    redis.expect(&[("SET k v", "+OK")]).await;
    flaredb(cluster, "ns update cart --protect").await;
    // Without local atomics, a blind transaction does not run in a batch.
    redis.expect(&[("MULTI", "+OK"), ("FLUSHDB", "+QUEUED")]).await;
    assert_protected(&redis.run("EXEC").await, "cart");
    redis.expect(&[("CONFIG SET maxmemory-policy allkeys-lru", "+OK")]).await;
    assert_protected(&redis.run("CONFIG SET maxmemory 1").await, "cart");

    for change in ["ns update cart --atomics local", "ns set-mode cart strong"] {
        flaredb(cluster, change).await;
        assert_refuses_flushes(&mut redis, "cart").await;
        for request in [
            TxnRequest::of([delete_range(b"\0", b"")]),
            TxnRequest::of([delete_range(b"", b"\xff")]),
            TxnRequest::of([delete_range(b"m", b""), delete_range(b"", b"m")]),
            TxnRequest::of([]).or_else([delete_range(b"\0", b"")]),
        ] {
            let error = client.txn("cart", request, Default::default()).await.unwrap_err();
            assert_protected(&error.message, "cart");
            assert_eq!(
                (error.reason, &*error.metadata["outcome"]),
                (Some(Reason::Refused), "not_applied")
            );
        }
        let part = TxnRequest::of([delete_range(b"", b"a"), delete_range(b"m", b"")]);
        client.txn("cart", part, Default::default()).await.unwrap();
        assert_protected(&client.delete_namespace("cart").await.unwrap_err().message, "cart");
    }
    let send = async |method, path, body: &[u8]| {
        let json = [("content-type".to_owned(), "application/json".to_owned())];
        http::send(cluster.http_addr(0), method, path, &json, body).await.unwrap().status
    };
    assert_eq!(send("DELETE", "/v1/namespaces/cart", b"").await, 409);
    other.expect(&[("EXISTS k", ":1"), ("FLUSHDB", "+OK")]).await;
    redis.expect(&[("EXISTS k", ":1")]).await;

    let body = br#"{"policies":{"protect":false}}"#;
    assert_eq!(send("PATCH", "/v1/namespaces/cart", body).await, 200);
    redis.expect(&[("FLUSHALL", "+OK"), ("DBSIZE", ":0")]).await;
    client.delete_namespace("cart").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protection_survives_an_older_client_and_a_restore() {
    let cluster = Cluster::start(1, &[]).await;
    let file = cluster.dir().join("all.backup").display().to_string();
    for line in [
        "ns create shop --mode eventual --protect",
        "ns create empty --protect",
        "-n shop put k v",
        "put k v",
        &format!("backup create {file}"),
        &format!("backup restore {file} -n shop --as copy"),
    ] {
        flaredb(&cluster, line).await;
    }
    let replace = ["backup", "restore", &file, "-n", "shop", "--replace"];
    cluster.cli_says(0, &replace, "is protected").await;
    flaredb(&cluster, &format!("backup restore {file} -n default --as empty")).await;
    rdb_e2e::modes::replace_policies(&cluster, "shop").await;
    for name in ["shop", "copy", "empty"] {
        assert!(is_protected(&cluster, name).await, "{name}");
        assert_eq!(flaredb(&cluster, &format!("-n {name} get k")).await.trim(), "v");
    }
    flaredb(&cluster, "ns update copy --no-protect").await;
    assert!(!is_protected(&cluster, "copy").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_misses_the_change_refuses_a_flush_or_is_named() {
    let stores = Redis::start(3, &["--request-timeout", "2s"]).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client().on_endpoint(0));
    let (mut strong, mut eventual) = (stores.connect(2).await, stores.select(2, "1").await);
    strong.expect(&[("SET k v", "+OK")]).await;
    eventual.expect(&[("SET k v", "+OK")]).await;
    cluster.move_leader(1, 0).await;
    cluster.mesh().isolate(2);
    // A namespace without protection stays available.
    eventual.expect(&[("FLUSHDB", "+OK"), ("SET k v", "+OK")]).await;

    client.change_policies("default", PolicyChange::default().with_protect(true)).await.unwrap();
    assert!(strong.run("FLUSHDB").await.starts_with('-'));
    let error = client
        .change_policies("cart", PolicyChange::default().with_protect(true))
        .await
        .unwrap_err();
    assert!(error.message.contains("now protected, except on store 3"), "{error}");

    cluster.mesh().heal();
    eventually(START, "every store confirms", async || {
        client
            .change_policies("cart", PolicyChange::default().with_protect(true))
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    cluster.mesh().isolate(2);
    assert_protected(&eventual.run("FLUSHDB").await, "cart");
    stores.connect(0).await.expect(&[("EXISTS k", ":1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_replica_refuses_and_so_does_a_sharded_namespace() {
    let stores = Redis::start(3, &["--resp-db", "2=shop"]).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    client.enable_placement(Default::default()).await.unwrap();
    flaredb(cluster, "ns create shop --replicas 1 --protect").await;
    let store = outsider(cluster, &settled(&client, "shop").await) as usize - 1;
    let mut redis = stores.select(store, "2").await;
    redis.expect(&[("MSET k v z v", "+OK")]).await;
    assert_refuses_flushes(&mut redis, "shop").await;

    client.shard_namespace("shop", false).await.unwrap();
    settled(&client, "shop").await;
    split(&client, "shop", "x").await;
    assert_protected(&redis.run("FLUSHDB").await, "shop");
    assert!(redis.call(&["EVAL", "redis.call('flushdb')", "1", "z"]).await.starts_with('-'));
    eventually(START, "both shards have their key", async || {
        let size = redis.run("DBSIZE").await;
        ensure(size == ":2", size)
    })
    .await;
    flaredb(cluster, "ns update shop --no-protect").await;
    redis.expect(&[("FLUSHDB", "+OK"), ("EXISTS k z", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_protected_cache_does_not_start_to_evict_keys_without_an_expiry() {
    let stores = Redis::start(1, &[]).await;
    let mut redis = stores.connect(0).await;
    redis.expect(&[("CONFIG SET maxmemory 10mb maxmemory-policy volatile-lru", "+OK")]).await;
    flaredb(&stores.cluster, "ns update default --protect").await;
    assert_protected(&redis.run("CONFIG SET maxmemory-policy allkeys-lru").await, "default");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_or_restore_makes_a_protected_namespace_evict() {
    let stores = Redis::start(1, &[]).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    let file = cluster.dir().join("all.backup").display().to_string();
    for line in [
        "ns create pages --protect --max-keys 100 --evict allkeys-lru",
        "ns create pages --protect --max-keys 100 --evict allkeys-lru",
        "ns create bank --protect",
        "ns update default --protect",
        "-n pages put k v",
        &format!("backup create {file}"),
        &format!("backup restore {file} -n pages --as copy"),
        "-n bank put k v",
    ] {
        flaredb(cluster, line).await;
    }
    let evicts = async |name| {
        client.describe_namespace(name).await.unwrap().quota.is_some_and(|it| it.evicts())
    };
    for (name, is_cache) in [("pages", true), ("copy", true), ("bank", false)] {
        assert_eq!(
            (is_protected(cluster, name).await, evicts(name).await),
            (true, is_cache),
            "{name}"
        );
        assert_eq!(flaredb(cluster, &format!("-n {name} get k")).await.trim(), "v");
        let quota = SetQuota { namespace: name.into(), max_keys: Some(1), ..Default::default() };
        let error = client.set_quota(quota.with_policy("allkeys-lru").unwrap()).await.unwrap_err();
        assert_protected(&error.message, name);
    }

    flaredb(cluster, "ns create tiny --protect").await;
    let restore = format!("backup restore {file} -n pages --as tiny");
    let args = Vec::from_iter(restore.split(' '));
    cluster.cli_says(0, &args, "--no-protect").await;
    assert!(!client.get("tiny", "k", Default::default()).await.unwrap().found);
    flaredb(cluster, "ns update tiny --no-protect").await;
    flaredb(cluster, &restore).await;
    assert_eq!(flaredb(cluster, "-n tiny get k").await.trim(), "v");

    let json = [("content-type".to_owned(), "application/json".to_owned())];
    let (path, body) = ("/v1/namespaces/pages/quota", br#"{"max_keys":200,"max_bytes":1}"#);
    assert_eq!(
        http::send(cluster.http_addr(0), "PATCH", path, &json, body).await.unwrap().status,
        409
    );

    let mut redis = stores.connect(0).await;
    let all = "CONFIG SET timeout 77 maxmemory 1 maxmemory-policy allkeys-lru";
    assert_protected(&redis.run(all).await, "default");
    redis.expect(&[("CONFIG GET timeout", r#"["timeout", "0"]"#)]).await;

    flaredb(cluster, "ns update bank --no-protect --max-keys 100 --evict allkeys-lru").await;
    assert!(evicts("bank").await);
}
