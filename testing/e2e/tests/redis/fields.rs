//! Tests the expiry of a hash's fields. [`super::differential`] compares the commands with Valkey's.

use super::Redis;
use super::modes::tick;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;

use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_expires_on_another_store_with_its_events_across_both_switches() {
    let redis = Redis::start(3, &[]).await;
    let [mut writer, mut reader, mut listener] =
        [redis.select(0, "1").await, redis.select(1, "1").await, redis.connect(2).await];
    writer
        .expect(&[
            ("HEXPIRE h 9 FIELDS 1 a", "-WRONGMODE"),
            ("CONFIG SET notify-keyspace-events Egx", "+OK"),
        ])
        .await;
    listener.expect(&[("PSUBSCRIBE __keyevent@*", "[")]).await;
    for mode in [Mode::Strong, Mode::Eventual] {
        writer
            .expect(&[
                ("HSETEX h PXAT 4000000000000 FIELDS 1 b 1", ":1"),
                ("HSETEX h EX 2 FIELDS 1 a 1", ":1"),
            ])
            .await;
        switch(&redis.cluster.client(), "cart", mode).await.unwrap();
        listener.expect_events("hexpired h").await;
        reader
            .expect(&[("HPEXPIRETIME h FIELDS 2 a b", "[:-2, :4000000000000]"), ("HLEN h", ":1")])
            .await;
        writer.expect(&[("HSETEX h PX 300 FIELDS 1 b 2", ":1")]).await;
        listener.expect_events("hexpired h, del h").await;
        redis.converges("DBSIZE", ":0").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_partition_due_fields_are_hidden_and_newer_writes_survive() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let [mut here, mut cache, mut there] =
        [redis.select(0, "1").await, redis.select(0, "1").await, redis.select(1, "1").await];
    here.expect(&[("HSET h kept 1 renewed 1 counter 5", ":3")]).await;
    redis.converges("HLEN h", ":3").await;
    cache.expect(&[("HELLO 3", ""), ("CLIENT TRACKING ON", "+OK")]).await;

    redis.cluster.mesh().isolate(0);
    there.expect(&[("HSET other older 1", ":1")]).await;
    here.expect(&[
        ("HSETEX other EX 1 FIELDS 1 f 1", ":1"),
        ("HEXPIRE h 2 FIELDS 2 renewed counter", "[:1, :1]"),
    ])
    .await;
    cache.expect(&[("HGET h counter", r#""5""#)]).await;
    tick(&mut there).await;
    there.expect(&[("HSET h renewed 2", ":0")]).await;
    cache.expect_invalidation("h").await;
    here.until_within("HLEN h", 1..=1).await;
    here.expect(&[
        ("KEYS *", r#"["h"]"#),
        ("DBSIZE", ":1"),
        ("HINCRBY h counter 1", ":1"),
        ("HSET other newer 1", ":1"),
    ])
    .await;
    redis.cluster.mesh().heal();
    redis.converges("HMGET h kept renewed counter", r#"["1", "2", "1"]"#).await;
    redis.converges("HTTL h FIELDS 2 renewed counter", "[:-1, :-1]").await;
    redis.converges("HKEYS other", r#"["newer", "older"]"#).await;
    switch(&redis.cluster.client(), "cart", Mode::Strong).await.unwrap();
    let report = redis.cluster.report(0, DATA).await.unwrap();
    assert_eq!(
        report.namespaces.iter().map(|it| it.conflicts).sum::<u64>(),
        0,
        "a deadline conflicts with no write"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fields_of_a_large_write_expire_and_the_others_stay() {
    let redis = Redis::start(1, &[]).await;
    let mut resp = redis.connect(0).await;
    resp.expect(&[("HSET h kept v", ":1")]).await;
    assert_eq!(
        resp.run_with("HSETEX h PX 300 FIELDS 10000", 0..10_000, |at| format!("{at} v")).await,
        ":1"
    );
    resp.expect(&[("HSET h 7 renewed", ":")]).await;
    resp.until_within("MEMORY USAGE h", 0..=70).await;
    resp.expect(&[("HGETALL h", r#"["7", "renewed", "kept", "v"]"#), ("HLEN h", ":2")]).await;
}

/// A deadline was once written together with the value that its store had, which discarded the other stores' increments.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadline_loses_no_increment() {
    let redis = Redis::start(3, &[]).await;
    redis.allow_atomics().await;
    let count = async |store| {
        let mut resp = redis.select(store, "1").await;
        for _ in 0..50 {
            resp.expect(&[("HINCRBY h f 1", ":"), ("HEXPIRE h 5999 FIELDS 1 f", "[:1]")]).await;
            resp.pipeline(&[("HINCRBY h f 1", ":"), ("HGETEX h EX 5999 FIELDS 1 f", "[")]).await;
        }
    };
    tokio::join!(count(0), count(1), count(2));
    redis.converges("HGET h f", r#""300""#).await;

    let [mut here, mut there] = [redis.select(0, "1").await, redis.select(1, "1").await];
    here.expect(&[("HTTL h FIELDS 1 f", "[:59"), ("HSET h text old gone 1", ":2")]).await;
    here.expect(&[
        ("HSET replaced f 1", ":1"),
        ("HSETEX same EXAT 4000000000 FIELDS 1 f 1", ":1"),
        ("WAIT 2 0", ":2"),
    ])
    .await;
    redis.cluster.mesh().isolate(0);
    there.expect(&[("SET replaced text", "+OK"), ("HEXPIRE same 5999 FIELDS 1 f", "[:1]")]).await;
    there
        .expect(&[("HINCRBY h f 5", ":305"), ("HSET h text new", ":0"), ("HDEL h gone", ":1")])
        .await;
    tick(&mut here).await;
    here.expect(&[
        ("HPERSIST h FIELDS 1 f", "[:1]"),
        ("HEXPIREAT h 4000000000 FIELDS 2 text gone", "[:1, :1]"),
        ("HEXPIRE replaced 5999 FIELDS 1 f", "[:1]"),
        ("HEXPIREAT same 4000000000 FIELDS 1 f", "[:1]"),
    ])
    .await;
    redis.cluster.mesh().heal();
    redis.converges("HMGET h f text gone", r#"["305", "new", $-1]"#).await;
    there.expect(&[("HINCRBY h gone 1", ":1")]).await;
    switch(&redis.cluster.client(), "cart", Mode::Strong).await.unwrap();
    redis.converges("HEXPIRETIME h FIELDS 3 f text gone", "[:-1, :4000000000, :-1]").await;
    redis.converges("GET replaced", r#""text""#).await;
    redis.converges("HEXPIRETIME same FIELDS 1 f", "[:4000000000]").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_that_expires_changes_a_watched_hash() {
    let stores = Redis::start(3, &[]).await;
    stores.allow_atomics().await;
    let mut redis = stores.select(0, "1").await;
    // The field is not removed while a replica is away.
    stores.cluster.mesh().isolate(2);
    eventually(START, "the field is watched before it expires", async || {
        for command in ["UNWATCH", "HSET k a 1 b 1", "HPEXPIRE k 1000 FIELDS 1 a", "WATCH k"] {
            redis.run(command).await;
        }
        ensure(redis.run("HEXISTS k a").await == ":1", "it has expired")
    })
    .await;
    redis.until_within("HEXISTS k a", 0..=0).await;
    redis.expect(&[("MULTI", "+OK"), ("HSET k c 1", "+QUEUED")]).await;
    assert_eq!(redis.run("EXEC").await, "*-1");
}
