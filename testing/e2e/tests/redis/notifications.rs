//! Tests keyspace notifications. [`super::differential`] compares the events of each command with Valkey's.

use super::Redis;
use rdb_e2e::cluster::DATA;
use rdb_e2e::wait::eventually;
use rdb_testkit::http;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_reach_another_store_and_database_in_both_modes() {
    let redis = Redis::start(3, &[]).await;
    let (mut writer, mut listener) = (redis.select(0, "1").await, redis.connect(1).await);
    listener.expect(&[("PSUBSCRIBE __keyevent@*", "[")]).await;
    let setting = ("CONFIG GET notify*", r#"["notify-keyspace-events", "AnE"]"#);
    writer.expect(&[("CONFIG SET notify-keyspace-events EnA", "+OK"), setting]).await;
    redis.cluster.client().put("unnumbered", "silent", "v", Default::default()).await.unwrap();
    for mode in [Mode::Eventual, Mode::Strong, Mode::Eventual] {
        switch(&redis.cluster.client(), "cart", mode).await.unwrap();
        redis.cluster.client().put("cart", "grpc", "v", Default::default()).await.unwrap();
        listener.expect_events("new grpc, set grpc").await;
        writer.until_within("EXISTS grpc", 1..=1).await;
        writer.pipeline(&[("SADD z m", ":1"), ("SREM z m", ":1"), ("DEL grpc none", ":1")]).await;
        listener.expect_events("new z, sadd z, srem z, del z, del grpc").await;
        writer.expect(&[("SET t v PX 1000", "+OK")]).await;
        listener.expect_events("new t, set t, expire t, expired t").await;
    }
    let evict = "CONFIG SET maxmemory 1 maxmemory-policy allkeys-lru";
    writer.expect(&[("SET e v", "+OK"), (evict, "+OK")]).await;
    listener.expect_events("new e, set e, evicted e").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_gets_each_event_once_through_a_leader_kill_and_a_lost_quorum() {
    let mut redis = Redis::start(3, &[]).await;
    redis.cluster.move_leader(DATA, 2).await;
    let (mut writer, mut listener) = (redis.connect(0).await, redis.connect(1).await);
    writer.expect(&[("CONFIG SET notify-keyspace-events Es", "+OK")]).await;
    listener.expect(&[("PSUBSCRIBE *", "[")]).await;
    for at in 0..60 {
        if at == 20 {
            redis.cluster.kill(2);
        } else if at == 40 {
            redis.cluster.mesh().isolate(1);
            redis.connect(1).await.expect(&[("GET k", "-")]).await;
            redis.cluster.mesh().heal();
        }
        writer.until_within(&format!("SADD k{at} m"), 0..=1).await;
    }
    listener
        .expect_events(&Vec::from_iter((0..60).map(|at| format!("sadd k{at}"))).join(", "))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_subscriber_that_has_missed_events_is_disconnected() {
    let redis = Redis::start(1, &[]).await;
    let [mut writer, mut listener, mut other] =
        [redis.connect(0).await, redis.connect(0).await, redis.connect(0).await];
    writer.expect(&[("CONFIG SET notify-keyspace-events Egx", "+OK")]).await;
    other.expect(&[("PSUBSCRIBE news* __keyevent@1__:*", "[")]).await;
    other.reply().await;
    listener.expect(&[("SUBSCRIBE __keyevent@0__:expired", "[")]).await;
    // With this many keys, `FLUSHDB` leaves no history.
    assert_eq!(writer.run_with("MSET", 0..12_000, |at| format!("{at} v")).await, "+OK");
    writer.expect(&[("FLUSHDB", "+OK")]).await;
    assert_eq!(listener.reply().await, "closed");
    other.expect(&[("PING", r#"["pong""#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_setting_can_be_declared_and_changed_over_http() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[namespaces.pages]\nmode = 'strong'\nkeyspace_events = 'E$'").unwrap();
    let redis = Redis::start(3, &["--config", file.path().to_str().unwrap()]).await;
    let client = redis.cluster.client();
    let setting = async || client.describe_namespace("pages").await.unwrap().keyspace_events;
    let send = async |method, path, body: &str| {
        let json = [("content-type".to_owned(), "application/json".to_owned())];
        http::send(redis.cluster.http_addr(0), method, path, &json, body.as_bytes())
            .await
            .unwrap()
            .status
    };
    assert_eq!(setting().await, "$E");
    for (classes, status, expected) in [("Kg", 200, "gK"), ("k", 400, "gK"), ("", 200, "")] {
        let body = format!(r#"{{"keyspace_events":"{classes}"}}"#);
        assert_eq!(send("PUT", "/v1/namespaces/pages/notifications", &body).await, status);
        assert_eq!(setting().await, expected);
    }
    eventually(
        std::time::Duration::from_secs(60),
        "a new namespace follows its declaration",
        async || {
            send("DELETE", "/v1/namespaces/pages", "").await;
            let status = send("POST", "/v1/namespaces", r#"{"name":"pages"}"#).await;
            ensure(status == 201 && setting().await == "$E", status.to_string())
        },
    )
    .await;
}
