//! Tests collections, counters and the atomics policy in eventual namespaces.

use super::Redis;
use super::modes::tick;
use futures::future::join_all;
use rdb_e2e::calls::channel;
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_proto::collections::collections_client::CollectionsClient;
use rdb_proto::collections::{Element, LoadRequest, element};
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::raft::{Policies, SetQuota, UpdateNamespaceRequest};
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::{Switching, switch};
use rdb_types::Mode;
use std::sync::atomic::{AtomicBool, Ordering};

impl Redis {
    /// Gives `cart` the atomics policy `local`, and waits until every store knows.
    pub(super) async fn allow_atomics(&self) {
        let mut service = RaftServiceClient::new(channel(self.cluster.addr(0)).await);
        let request = UpdateNamespaceRequest {
            name: "cart".to_owned(),
            policies: Some(Policies { atomics: "local".to_owned(), ..Default::default() }),
            only: vec!["atomics".to_owned()],
            ..Default::default()
        };
        eventually(START, "the policy is set", async || {
            service.update_namespace(request.clone()).await.map_err(|error| error.to_string())
        })
        .await;
        self.converges("WATCH k", "+OK").await;
    }

    async fn all_converge(&self, steps: &[(&str, &str)]) {
        for (command, reply) in steps {
            self.converges(command, reply).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_partition_merge_and_survive_switches() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let (mut here, mut there) = (redis.select(0, "cart").await, redis.select(1, "cart").await);
    let before = [
        ("SET n 100", "+OK"),
        ("HSET h n 100", ":1"),
        ("ZADD z 100 n", ":1"),
        ("ZADD trimmed 1 old", ":1"),
        ("SADD deleted old", ":1"),
        ("SADD readded a", ":1"),
    ];
    here.expect(&before).await;
    redis.converges("SCARD readded", ":1").await;

    redis.cluster.mesh().isolate(0);
    let earlier = [
        ("INCRBY n 3", ":103"),
        ("HINCRBY h n 3", ":103"),
        ("ZINCRBY z 3 n", r#""103""#),
        ("HSET h a 1", ":1"),
        ("SADD s a unseen", ":2"),
        ("ZADD z 1 a", ":1"),
        ("ZADD trimmed 2 new", ":1"),
        ("SADD deleted older", ":1"),
        ("SREM readded a", ":1"),
    ];
    here.expect(&earlier).await;
    tick(&mut here).await;
    let later = [
        ("INCRBY n 4", ":104"),
        ("HINCRBY h n 4", ":104"),
        ("ZINCRBY z 4 n", r#""104""#),
        ("HSET h b 2", ":1"),
        ("SREM s unseen", ":0"),
        ("SADD s b", ":1"),
        ("ZADD z 200 b", ":1"),
        ("ZREMRANGEBYRANK trimmed 0 -1", ":1"),
        ("DEL deleted", ":1"),
        ("SADD readded a", ":0"),
    ];
    there.expect(&later).await;
    tick(&mut there).await;
    here.expect(&[("SADD deleted newer", ":1")]).await;
    redis.cluster.mesh().heal();

    let merged = [
        ("GET n", r#""107""#),
        ("HGETALL h", r#"["a", "1", "b", "2", "n", "107"]"#),
        ("SMEMBERS s", r#"["a", "b"]"#),
        ("ZRANGE z 0 -1 WITHSCORES", r#"["a", "1", "n", "107", "b", "200"]"#),
        ("ZRANGE trimmed 0 -1", r#"["new"]"#),
        ("SMEMBERS deleted", r#"["newer"]"#),
        ("SMEMBERS readded", r#"["a"]"#),
        ("DBSIZE", ":7"),
    ];
    redis.all_converge(&merged).await;
    let client = redis.cluster.client();
    switch(&client, "cart", Mode::Strong).await.unwrap();
    redis.all_converge(&merged).await;
    there.expect(&[("ZPOPMAX z", r#"["b", "200"]"#), ("ZADD z 200 b", ":1")]).await;
    switch(&client, "cart", Mode::Eventual).await.unwrap();
    redis.all_converge(&merged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_counts_each_increment_once_on_all_stores_and_across_switches() {
    let redis = Redis::start(3, &["--request-timeout", "25s"]).await;
    redis.allow_atomics().await;
    let is_done = AtomicBool::new(false);
    let count = async |store: usize| {
        let (mut cart, mut rounds) = (redis.select(store, "cart").await, 0_u64);
        while rounds == 0 || !is_done.load(Ordering::Relaxed) {
            cart.expect(&[("HINCRBY h n 1", ":"), ("INCRBYFLOAT n 1", "\""), ("INCR n", ":")])
                .await;
            rounds += 1;
        }
        rounds
    };
    let switches = async {
        let switching = Switching::start(redis.cluster.endpoints(), "cart").unwrap();
        switching.more(4).await.unwrap();
        switching.stop().await.unwrap();
        is_done.store(true, Ordering::Relaxed);
    };
    let (rounds, ()) = tokio::join!(join_all((0..6).map(|client| count(client % 3))), switches);
    let total: u64 = rounds.into_iter().sum();
    redis.converges("HGET h n", &format!("\"{total}\"")).await;
    redis.converges("GET n", &format!("\"{}\"", 2 * total)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_policy_decides_which_commands_run() {
    let redis = Redis::start(1, &[]).await;
    let (mut cart, mut other) = (redis.select(0, "cart").await, redis.select(0, "cart").await);
    let merging = "HSET h a 1 b 2,HDEL h b,SADD s a b,SREM s b,ZADD z 1 a 2 b,ZREM z b,EXPIRE h 999,\
        PERSIST h,ZREMRANGEBYSCORE z 5 6";
    let atomic = "INCR n,HINCRBY h a 1,ZINCRBY z 1 a,HSETNX h c 1,ZADD z GT 9 a,SET k 1 NX,APPEND k 2,\
        SUNIONSTORE t s,SMOVE t u a,RENAME u v,COPY z y,EVAL return 0";
    let strong = "RPUSH l a,XADD x * a b,SPOP s,ZPOPMIN z,BLPOP l 0,XREAD BLOCK 0 STREAMS x 0";
    for command in merging.split(',') {
        cart.expect(&[(command, ":")]).await;
    }
    for command in atomic.split(',').chain(["WATCH k"]) {
        let reply = cart.run(command).await;
        let has_remedy = reply.contains("flaredb ns update cart --atomics local");
        assert!(reply.starts_with("-WRONGMODE") && has_remedy, "{command}: {reply}");
    }
    redis.allow_atomics().await;
    for command in atomic.split(',') {
        let reply = cart.run(command).await;
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
    for command in strong.split(',') {
        cart.expect(&[(command, "-WRONGMODE writes to lists and streams")]).await;
    }
    cart.expect(&[("HGETALL h", r#"["a", "2", "c", "1"]"#), ("ZSCORE y a", r#""9""#)]).await;

    // `WATCH` notices a key that came and went, and nothing else.
    for (key, reply) in [("watched", "*-1"), ("unrelated", "[:1]")] {
        cart.expect(&[("WATCH watched", "+OK"), ("MULTI", "+OK"), ("INCR m", "+QUEUED")]).await;
        other.expect(&[(format!("SET {key} 1").as_str(), "+OK")]).await;
        if key == "watched" {
            other.expect(&[("DEL watched", ":1")]).await;
        }
        cart.expect(&[("EXEC", reply)]).await;
    }

    let (max_keys, max_bytes) = (None, Some(1));
    let quota =
        SetQuota { namespace: "cart".to_owned(), max_keys, max_bytes, ..Default::default() };
    redis.cluster.client().set_quota(quota).await.unwrap();
    let full = [
        ("ZADD z 1 new", "-QUOTAEXCEEDED"),
        ("ZADD z 1 a", ":0"),
        ("SREM s a", ":1"),
        ("FLUSHDB", "+OK"),
        ("DBSIZE", ":0"),
    ];
    cart.expect(&full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_store_hides_an_expired_collection_and_loads_once() {
    let redis = Redis::start(3, &[]).await;
    let mut cart = redis.select(0, "cart").await;
    cart.expect(&[("SADD expires a", ":1")]).await;
    redis.cluster.mesh().isolate(0);
    cart.expect(&[("PEXPIRE expires 20", ":1")]).await;
    eventually(START, "the set expires", async || {
        let reply = cart.run("EXISTS expires").await;
        ensure(reply == ":0", reply)
    })
    .await;
    let hidden =
        [("DBSIZE", ":0"), ("KEYS *", "[]"), ("SCAN 0", r#"["0", []]"#), ("RANDOMKEY", "$-1")];
    cart.expect(&hidden).await;

    let mut service = CollectionsClient::new(channel(redis.cluster.addr(0)).await);
    let member = |name: &'static str| Element { kind: Some(element::Kind::Member(name.into())) };
    let request = LoadRequest {
        namespace: "cart".to_owned(),
        key: "loaded".into(),
        r#type: "set".to_owned(),
        elements: vec![member("a"), member("b")],
        request_id: "once".into(),
        ..Default::default()
    };
    service.load(request.clone()).await.unwrap();
    cart.expect(&[("SREM loaded a", ":1")]).await;
    service.load(request).await.unwrap();
    redis.cluster.mesh().heal();
    redis.converges("SMEMBERS loaded", r#"["b"]"#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_increment_of_a_float_keeps_a_large_integer_in_both_modes() {
    let redis = Redis::start(1, &[]).await;
    redis.cluster.cli_says(0, &["ns", "update", "cart", "--atomics", "local"], "cart").await;
    for database in ["0", "1"] {
        let steps = [
            ("SET k 9007199254740993", "+OK"),
            ("INCRBYFLOAT k 0", r#""9007199254740993""#),
            ("INCRBYFLOAT k 2", r#""9007199254740995""#),
            ("GET k", r#""9007199254740995""#),
            ("HINCRBYFLOAT h f 9007199254740993", r#""9007199254740993""#),
            ("HGET h f", r#""9007199254740993""#),
        ];
        redis.select(0, database).await.expect(&steps).await;
    }
}
