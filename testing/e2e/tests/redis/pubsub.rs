//! Tests pub/sub within one store and across several.

use super::{Redis, resp};
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use std::time::Duration;

/// Repeats a command until it has this reply.
async fn until(connection: &mut Resp, command: &str, expected: &str) {
    let polls = async {
        while connection.run(command).await != expected {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(START, polls).await.unwrap_or_else(|_| panic!("{command}: {expected}"));
}

fn message(channel: &str, payload: impl std::fmt::Display) -> String {
    format!(r#"["message", "{channel}", "{payload}"]"#)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_follow_the_rules_of_their_protocol() {
    let redis = Redis::start(1, &["--max-value", "1KiB"]).await;
    let (mut subscriber, mut other) = (redis.connect(0).await, redis.connect(0).await);
    subscriber
        .expect(&[
            ("UNSUBSCRIBE", r#"["unsubscribe", $-1, :0]"#),
            ("SUBSCRIBE a", r#"["subscribe", "a", :1]"#),
            ("SUBSCRIBE a", r#"["subscribe", "a", :1]"#),
            ("PSUBSCRIBE a*", r#"["psubscribe", "a*", :2]"#),
            ("SSUBSCRIBE a", r#"["ssubscribe", "a", :1]"#),
            (&format!("PSUBSCRIBE b {}", "*".repeat(1025)), "-ERR a pattern may have"),
            ("PING", r#"["pong", ""]"#),
            ("PING x", r#"["pong", "x"]"#),
            ("GET a", "-ERR Can't execute 'get'"),
            ("PUBLISH a b", "-ERR Can't execute 'publish'"),
        ])
        .await;
    other
        .expect(&[
            ("PUBSUB CHANNELS", r#"["a"]"#),
            ("PUBSUB CHANNELS b*", "[]"),
            ("PUBSUB NUMSUB a b", r#"["a", :1, "b", :0]"#),
            ("PUBSUB NUMPAT", ":1"),
            ("PUBSUB SHARDNUMSUB a", r#"["a", :1]"#),
            ("PUBSUB HELP", "[+PUBSUB"),
            ("INFO stats", r##""# Stats\r\npubsub_channels:1\r\npubsub_patterns:1"##),
            (&format!("PUBLISH a {}", "x".repeat(1025)), "-ERR message has 1025 bytes"),
            ("PUBLISH a 1", ":2"),
            ("SPUBLISH a 2", ":1"),
        ])
        .await;
    subscriber.write(b"UNSUBSCRIBE\r\nRESET\r\nPING\r\n").await;
    for expected in [
        r#"["message", "a", "1"]"#,
        r#"["pmessage", "a*", "a", "1"]"#,
        r#"["smessage", "a", "2"]"#,
        r#"["unsubscribe", "a", :1]"#,
        "+RESET",
        "+PONG",
    ] {
        assert_eq!(subscriber.reply().await, expected);
    }
    other.expect(&[("PUBLISH a 3", ":0"), ("PUBSUB SHARDCHANNELS", "[]")]).await;

    subscriber
        .expect(&[
            ("HELLO 3", "%["),
            ("SUBSCRIBE a", r#">["subscribe", "a", :1]"#),
            ("PING", "+PONG"),
            ("SET k v", "+OK"),
            ("SELECT 1", "-ERR a subscribed connection keeps its database"),
            ("PUBLISH a own", ":1"),
        ])
        .await;
    assert_eq!(subscriber.reply().await, format!(">{}", message("a", "own")));
    assert_eq!(redis.cluster.metric(0, "flaredb_pubsub_subscribers").await.unwrap(), 1.0);
    drop(subscriber);
    until(&mut other, "PUBSUB CHANNELS", "[]").await;
    assert_eq!(redis.cluster.metric(0, "flaredb_pubsub_delivered_total").await.unwrap(), 4.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_cross_stores_in_order_and_wait_for_their_commit() {
    let mut redis = Redis::start(3, &[]).await;
    // Strong, eventual, and a namespace that does not exist yet.
    for database in ["0", "1", "9"] {
        let mut subscribers = Vec::new();
        for store in 0..3 {
            subscribers.push(redis.select(store, database).await);
            subscribers[store].expect(&[("SUBSCRIBE c", r#"["subscribe""#)]).await;
        }
        for store in 0..3 {
            let mut publisher = redis.select(store, database).await;
            publisher.expect(&[("PUBSUB NUMSUB c", r#"["c", :3]"#)]).await;
            // A transaction may run on another store than its neighbours.
            let pipeline = (0..600).map(|at| match at % 50 {
                49 => format!("MULTI\r\nSETEX k 100 {at}\r\nPUBLISH c {at}\r\nEXEC\r\n"),
                _ => format!("PUBLISH c {at}\r\n"),
            });
            publisher.write(pipeline.collect::<String>().as_bytes()).await;
            let replies = [&[":3"; 49][..], &["+OK", "+QUEUED", "+QUEUED", "[+OK, :3]"]].concat();
            for expected in replies.repeat(12) {
                assert_eq!(publisher.reply().await, expected);
            }
            for subscriber in &mut subscribers {
                for at in 0..600 {
                    assert_eq!(subscriber.reply().await, message("c", at));
                }
            }
        }
        for subscriber in &mut subscribers {
            subscriber.expect(&[("UNSUBSCRIBE", r#"["unsubscribe""#)]).await;
        }
    }

    let (mut subscriber, mut publisher) = (redis.connect(1).await, redis.connect(0).await);
    let mut reader = redis.connect(1).await;
    subscriber.expect(&[("SUBSCRIBE done", r#"["subscribe""#)]).await;
    publisher.expect(&[("WATCH result", "+OK")]).await;
    reader.expect(&[("SET result old", "+OK")]).await;
    publisher
        .expect(&[
            ("MULTI", "+OK"),
            ("PUBLISH done aborted", "+QUEUED"),
            ("EXEC", "*-1"),
            ("EVAL redis.call('publish','done','failed');redis.call('set','',1) 0", "-ERR"),
        ])
        .await;
    let script = "redis.call('publish', 'done', 'new'); return redis.call('set', 'result', 'new')";
    publisher.write(&resp::encode(&["EVAL", script, "0"])).await;
    assert_eq!(subscriber.reply().await, message("done", "new"));
    reader.expect(&[("GET result", r#""new""#)]).await;
    assert_eq!(publisher.reply().await, "+OK");

    // Pub/sub needs no quorum, and a store that is cut off stops being counted.
    let mut remote = redis.connect(2).await;
    remote.expect(&[("SUBSCRIBE done", r#"["subscribe""#)]).await;
    redis.cluster.mesh().isolate(2);
    redis.cluster.kill(1);
    until(&mut publisher, "PUBSUB NUMSUB done", r#"["done", :0]"#).await;
    remote.expect(&[("SUBSCRIBE during", r#"["subscribe""#)]).await;
    redis.connect(2).await.expect(&[("PUBLISH during local", ":1")]).await;
    assert_eq!(remote.reply().await, message("during", "local"));
    redis.cluster.mesh().heal();
    redis.cluster.restart(1).await;
    for store in 0..2 {
        let mut publisher = redis.connect(store).await;
        until(&mut publisher, "PUBSUB NUMSUB during", r#"["during", :1]"#).await;
        publisher.expect(&[("PUBLISH during healed", ":1")]).await;
        assert_eq!(remote.reply().await, message("during", "healed"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_subscriber_is_disconnected_and_many_share_one_message() {
    let redis = Redis::start(1, &[]).await;
    let (mut stalled, mut reading) = (redis.connect(0).await, redis.connect(0).await);
    let (mut publisher, large) = (redis.connect(0).await, "x".repeat(1 << 20));
    for subscriber in [&mut stalled, &mut reading] {
        subscriber.expect(&[("SUBSCRIBE c", r#"["subscribe""#)]).await;
    }
    let mut published = 0;
    while publisher.call(&["PUBLISH", "c", &large]).await == ":2" {
        reading.skip(resp::encode(&["message", "c", &large]).len()).await;
        published += 1;
        assert!(published < 100, "the stalled subscriber is still connected");
    }
    assert!(published >= 31);
    let counted = redis.cluster.metric(0, "flaredb_pubsub_published_total").await.unwrap();
    assert_eq!(counted, f64::from(published + 1));
    assert_eq!(
        redis.cluster.metric(0, "flaredb_pubsub_slow_subscribers_total").await.unwrap(),
        1.0
    );

    // If each of these had its own copy of the messages, they would take 1.6 GiB.
    let mut subscribers = Vec::new();
    for _ in 0..200 {
        let mut subscriber = redis.connect(0).await;
        subscriber.expect(&[("SUBSCRIBE many", r#"["subscribe""#)]).await;
        subscribers.push(subscriber);
    }
    let before = redis.cluster.resident_bytes()[0];
    for _ in 0..8 {
        assert_eq!(publisher.call(&["PUBLISH", "many", &large]).await, ":200");
    }
    assert!(redis.cluster.resident_bytes()[0] < before + (100 << 20));
    assert_eq!(subscribers[199].reply().await, message("many", &large));
}
