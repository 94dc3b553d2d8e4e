//! Tests `CLIENT TRACKING`.

use super::Redis;
use rdb_e2e::cluster::DATA;
use rdb_e2e::resp::Resp;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

const ALL: &str = r#">["invalidate", _]"#;

async fn tracking(redis: &Redis, (store, database): (usize, &str), options: &str) -> Resp {
    let mut client = redis.select(store, database).await;
    client
        .expect(&[("HELLO 3", "%"), (format!("CLIENT TRACKING ON {options}").trim(), "+OK")])
        .await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_option_selects_its_invalidations() {
    let redis = Redis::start(1, &[]).await;
    let (mut writer, track) =
        (redis.connect(0).await, async |options| tracking(&redis, (0, "0"), options).await);
    writer
        .expect(&[
            ("CLIENT TRACKING ON PREFIX a", "-ERR PREFIX"),
            ("CLIENT TRACKING ON BCAST PREFIX a PREFIX ab", "-ERR Prefix 'a' overlaps"),
            ("CLIENT TRACKING ON REDIRECT 0", "-ERR The client ID"),
            ("CLIENT CACHING YES", "-ERR"),
            ("CLIENT GETREDIR", ":-1"),
            ("SET first v", "+OK"),
        ])
        .await;
    let (mut plain, mut opt_in, mut opt_out) =
        (track("").await, track("OPTIN").await, track("OPTOUT").await);
    let (mut broadcast, mut own) = (track("BCAST PREFIX b NOLOOP").await, track("NOLOOP").await);
    let mut target = redis.connect(0).await;
    let redirect = format!("REDIRECT {}", &target.run("CLIENT ID").await[1..]);
    target.expect(&[("SUBSCRIBE __redis__:invalidate", "[")]).await;
    let mut redirected = tracking(&redis, (0, "0"), &redirect).await;
    redirected.expect(&[("MGET b", "[_]")]).await;
    plain.expect(&[("EVAL return(redis.call('GET','b')) 0", "_")]).await;
    opt_in.pipeline(&[("CLIENT CACHING YES", "+OK"), ("GET b", "_"), ("GET a", "_")]).await;
    opt_out
        .pipeline(&[
            ("CLIENT CACHING NO", "+OK"),
            ("MULTI", "+"),
            ("GET a", "+"),
            ("EXEC", "[_]"),
            ("GET b", "_"),
        ])
        .await;
    broadcast
        .expect(&[
            ("SET b2 v", "+OK"),
            (
                "CLIENT TRACKINGINFO",
                r#"%["flags", ~["on", "bcast", "noloop"], "redirect", :0, "prefixes", ["b"]]"#,
            ),
        ])
        .await;
    own.expect(&[("MGET a b", "[_, _]"), ("SET a v", "+OK")]).await;
    redis.cluster.client().put("default", "b", "v", Default::default()).await.unwrap();
    for client in [&mut plain, &mut opt_in, &mut opt_out, &mut broadcast, &mut own] {
        client.expect_invalidation("b").await;
    }
    assert_eq!(target.reply().await, r#"["message", "__redis__:invalidate", ["b"]]"#);
    assert_eq!(writer.info("tracking_clients:").await, 6);

    // A connection's own write invalidates before its next reply.
    plain
        .expect(&[("GET a", "\"v\""), ("SET a w", "+OK"), ("PING", r#">["invalidate", ["a"]]"#)])
        .await;
    own.expect_invalidation("a").await;
    opt_in.expect(&[("CLIENT TRACKING OFF", "+OK")]).await;
    // The store still holds this connection, because the client has not closed its side.
    target.expect(&[("QUIT", "+OK")]).await;
    assert_eq!(target.reply().await, "closed");
    assert!(redirected.run("CLIENT TRACKINGINFO").await.contains("broken"));
    writer.expect(&[("FLUSHDB", "+OK")]).await;
    assert_eq!(own.reply().await, ALL);
    assert!(redirected.reply().await.starts_with(r#">["tracking-redir-broken""#));
    opt_in.expect(&[("PING", "+PONG")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_value_outlives_a_remote_write_an_expiry_a_switch_or_a_partition() {
    let redis = Redis::start(3, &[]).await;
    redis.cluster.move_leader(DATA, 0).await;
    let (mut writer, mut near) = (redis.select(0, "1").await, redis.select(1, "1").await);
    writer.expect(&[("SET first v", "+OK")]).await;
    near.until_within("EXISTS first", 1..=1).await;

    // An older field arrives last, and leaves the key's timestamp as it was.
    let mut reader = tracking(&redis, (1, "1"), "").await;
    redis.cluster.mesh().isolate(1);
    writer.expect(&[("HSET h older v", ":1")]).await;
    super::modes::tick(&mut near).await;
    near.expect(&[("HSET h newer v", ":1"), ("SADD s m", ":1"), ("PEXPIRE s 2000", ":1")]).await;
    super::modes::tick(&mut near).await;
    reader.pipeline(&[("SCARD s", ":1"), ("HLEN h", ":1")]).await;
    reader.expect_invalidation("s").await;
    redis.cluster.mesh().heal();
    reader.expect_invalidation("h").await;

    switch(&redis.cluster.client(), "cart", Mode::Strong).await.unwrap();
    assert_eq!(reader.reply().await, ALL);
    let mut reader = tracking(&redis, (1, "0"), "").await;
    reader.expect(&[("GET k", "_")]).await;
    writer.expect(&[("SELECT 0", "+OK"), ("SET k v", "+OK")]).await;
    reader.expect_invalidation("k").await;
    redis.cluster.mesh().isolate(1);
    assert_eq!(reader.reply().await, ALL);
}
