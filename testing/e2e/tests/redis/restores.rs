//! Tests what `WAIT` and a restore do with eventual writes that were quarantined or lost a conflict.

use super::Redis;
use super::modes::tick;
use rdb_client::{Client, ClientOptions, ConflictSelection};
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

/// The store that the tests cut off.
const ALONE: usize = 2;

impl Redis {
    fn first_store(&self) -> Client {
        let options = ClientOptions::new([self.cluster.addr(0).to_string()]);
        Client::new(options.with_discover(false)).unwrap()
    }

    async fn switch_without_the_last_store(&self) {
        let request = UpdateNamespaceModeRequest {
            namespace: "cart".to_owned(),
            mode: kv::Mode::Strong.into(),
            accept_missing: vec![ALONE as u32 + 1],
            wait: true,
            ..Default::default()
        };
        let mut changes = self.first_store().update_mode(request).await.unwrap();
        while changes.next().await.unwrap().is_some() {}
    }

    /// Heals the network, and waits until every store lists this many conflicts.
    async fn heal_and_list(&self, count: usize) {
        self.cluster.mesh().heal();
        eventually(START, "the conflicts are listed", async || {
            let listed = self.first_store().list_conflicts("cart", "", 0).await;
            let (mut listed, mut all) = (listed.map_err(|it| it.to_string())?, Vec::new());
            while let Some(conflict) = listed.next().await.map_err(|it| it.to_string())? {
                all.push(conflict);
            }
            ensure(
                all.len() == count && all.iter().all(|it| it.stores.len() == 3),
                format!("{all:?}"),
            )
        })
        .await;
    }

    async fn restore(&self, prefix: &'static str, if_untouched: bool) -> (u64, u64) {
        let done = self
            .first_store()
            .restore_conflicts("cart", ConflictSelection::prefix(prefix), if_untouched)
            .await
            .unwrap();
        (done.count, done.skipped)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_never_confirms_a_quarantined_write() {
    let redis = Redis::start(3, &[]).await;
    let connect = || redis.select(ALONE, "1");
    let [mut kept, mut waiting, mut late, mut later] =
        [connect().await, connect().await, connect().await, connect().await];
    let mut innocent = connect().await;
    innocent.expect(&[("SET other 1", "+OK")]).await;
    kept.expect(&[("SET k old", "+OK")]).await;
    redis.converges("GET k", r#""old""#).await;
    redis.cluster.mesh().isolate(ALONE);
    waiting.expect(&[("SET k new", "+OK")]).await;
    waiting.send("WAIT 2 0").await;
    innocent.send("WAIT 2 0").await;
    late.expect(&[("HSET h f v", ":1")]).await;
    later.expect(&[("MSET a 1 b 2", "+OK")]).await;
    redis.switch_without_the_last_store().await;
    redis.heal_and_list(4).await;
    assert_eq!(innocent.reply().await, ":2");
    let reply = waiting.reply().await;
    assert!(reply.starts_with("-UNBLOCKED"), "{reply}");
    late.expect(&[("WAIT 2 9000", ":0"), ("WAITAOF 1 1 9000", "[:0, :0]")]).await;

    // The store's next write makes the vectors cover the quarantined ones.
    switch(&redis.first_store(), "cart", Mode::Eventual).await.unwrap();
    late.expect(&[("SET next 1", "+OK"), ("WAIT 2 0", ":2")]).await;
    later.expect(&[("WAIT 2 9000", ":0")]).await;
    kept.expect(&[("WAIT 2 0", ":2")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn if_untouched_skips_the_fields_that_were_removed_or_written_since() {
    let redis = Redis::start(3, &super::large::TIMEOUTS).await;
    let [mut one, mut alone] = [redis.select(0, "1").await, redis.select(ALONE, "1").await];
    let keys = ["deleted", "expired", "recreated", "replaced", "untouched", "large"];
    for key in keys {
        alone.expect(&[(&format!("HSET {key} f old other 1"), ":2")]).await;
    }
    alone.expect(&[("WAIT 2 0", ":2")]).await;
    redis.cluster.mesh().isolate(ALONE);
    for key in keys.into_iter().chain(["created"]) {
        alone.expect(&[(&format!("HSET {key} f lost"), ":")]).await;
    }
    alone.run_with("HSET large", 0..20, |at| format!("{at} lost")).await;
    redis.switch_without_the_last_store().await;
    one.expect(&[
        ("HDEL deleted f", ":1"),
        ("HPEXPIRE expired 1 FIELDS 1 f", "["),
        ("DEL recreated", ":1"),
        ("HSET recreated other 2", ":1"),
        ("COPY recreated replaced REPLACE", ":1"),
        ("HDEL untouched other", ":1"),
        ("HSET created other 2", ":1"),
    ])
    .await;
    redis.heal_and_list(27).await;
    // Most of its rows are still deferred.
    one.run_with("HSET large f new", 0..100_000, |at| format!("{at} new")).await;
    assert_eq!(
        [redis.restore("large", true).await, redis.restore("", true).await],
        [(0, 21), (2, 25)]
    );
    one.expect(&[("HGET untouched f", r#""lost""#), ("HGET created f", r#""lost""#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_sketch_is_a_union_and_a_restored_counter_keeps_its_expiry() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let [mut one, mut alone] = [redis.select(0, "1").await, redis.select(ALONE, "1").await];
    let run = async |resp: &mut super::Resp, commands: &str| {
        for prefix in [" e:", " s:"] {
            for command in commands.split("; ") {
                let reply = resp.run(&command.replacen(' ', prefix, 1)).await;
                assert!(!reply.starts_with('-'), "{command}: {reply}");
            }
        }
    };
    redis.cluster.mesh().isolate(ALONE);
    run(&mut alone, "PFADD seen a b c; INCRBY own 7; EXPIREAT own 4000000001; INCRBY shared 7")
        .await;
    run(&mut alone, "HINCRBY h f 7; HEXPIREAT h 4000000003 FIELDS 1 f; HINCRBY whole f 7; EXPIREAT whole 4000000004").await;
    tick(&mut one).await;
    run(
        &mut one,
        "DEL seen; PFADD seen x y; DEL own; SET shared 0 EXAT 4000000002; HDEL h f; DEL whole",
    )
    .await;
    redis.heal_and_list(10).await;
    for prefix in ["e:", "s:"] {
        assert_eq!(redis.restore(prefix, false).await, (5, 0));
        for (command, reply) in [
            ("PFCOUNT *seen", ":5"),
            ("MGET *own *shared", r#"["7", "7"]"#),
            ("EXPIRETIME *own", ":4000000001"),
            ("EXPIRETIME *shared", ":4000000002"),
            ("HEXPIRETIME *h FIELDS 1 f", "[:4000000003]"),
            ("EXPIRETIME *whole", ":4000000004"),
        ] {
            redis.converges(&command.replace('*', prefix), reply).await;
        }
        switch(&redis.first_store(), "cart", Mode::Strong).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_counter_is_restored_with_the_current_expiry() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let [mut one, mut alone] = [redis.select(0, "1").await, redis.select(ALONE, "1").await];
    redis.cluster.mesh().isolate(ALONE);
    alone.expect(&[("INCRBY n 7", ":7")]).await;
    redis.switch_without_the_last_store().await;
    one.expect(&[("SET n 1 EX 5999", "+OK")]).await;
    redis.heal_and_list(1).await;
    assert_eq!(redis.restore("", false).await, (1, 0));
    one.expect(&[("GET n", r#""7""#), ("TTL n", ":59")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_element_leaves_the_expiry_of_its_collection_alone() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let [mut one, mut alone] = [redis.select(0, "1").await, redis.select(ALONE, "1").await];
    redis.cluster.mesh().isolate(ALONE);
    alone.expect(&[("HSET h f lost", ":1"), ("HSET gone f lost", ":1")]).await;
    tick(&mut one).await;
    one.expect(&[("HSET h other 1", ":1"), ("EXPIRE h 8", ":1"), ("HSET h f won", ":1")]).await;
    one.expect(&[
        ("MULTI", "+"),
        ("HSET gone f won", "+"),
        ("EXPIRE gone 8", "+"),
        ("EXEC", "[:1, :1]"),
    ])
    .await;
    redis.heal_and_list(2).await;
    one.expect(&[("PERSIST h", ":1")]).await;
    redis.converges("EXISTS gone", ":0").await;
    assert_eq!(redis.restore("", false).await, (2, 0));
    one.expect(&[("HMGET h f other", r#"["lost", "1"]"#), ("TTL h", ":-1")]).await;
    one.expect(&[("HGET gone f", r#""lost""#), ("TTL gone", ":-1")]).await;
}
