//! Tests that the stores behave as one Redis server: scripts, cursors and the order of messages.

use super::Redis;
use futures::future::join_all;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::encode;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;

fn strings(reply: &str) -> Vec<String> {
    reply.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_run_on_every_store_after_a_rolling_restart_until_they_are_flushed() {
    let mut redis = Redis::start(3, &[]).await;
    let (mut loader, mut digests) = (redis.connect(0).await, Vec::new());
    // They take several messages to copy.
    for number in 0..8 {
        let source = format!("return {number} --{}", "x".repeat(200_000));
        digests.extend(strings(&loader.call(&["SCRIPT", "LOAD", &source]).await));
    }
    // Only its own store caches the script of an `EVAL`.
    loader.call(&["EVAL", "return 1", "0"]).await;
    redis
        .connect(1)
        .await
        .expect(&[("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", ":1")])
        .await;
    for store in 0..3 {
        redis.cluster.kill(store);
        redis.cluster.restart(store).await;
    }
    for (number, digest) in digests.iter().enumerate() {
        assert_eq!(
            redis.connect(number % 3).await.call(&["EVALSHA", digest, "0"]).await,
            format!(":{number}")
        );
    }
    let (mut flusher, mut other) = (redis.connect(0).await, redis.connect(1).await);
    eventually(START, "the last copy has ended and the scripts are gone", async || {
        flusher.expect(&[("SCRIPT FLUSH", "+OK")]).await;
        let reply = other.call(&["EVALSHA", &digests[1], "0"]).await;
        ensure(reply.starts_with("-NOSCRIPT"), reply)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_continues_on_any_store_and_outlives_its_own() {
    let mut redis = Redis::start(4, &[]).await;
    redis.connect(0).await.expect(&[("MSET a 1 b 1 c 1 d 1 e 1", "+OK")]).await;
    let (mut cursor, mut keys) = ("0".to_owned(), String::new());
    // A cursor is copied to the next two stores, so the second call must ask for it.
    for store in [0, 3, 1, 2, 0] {
        if keys == "abcd" {
            redis.cluster.stop(2).await;
        }
        let page =
            strings(&redis.connect(store).await.call(&["SCAN", &cursor, "COUNT", "1"]).await);
        (cursor, keys) = (page[0].clone(), keys + &page[1]);
        if keys == "a" {
            redis
                .select(1, "1")
                .await
                .expect(&[(&format!("SCAN {cursor}"), "-ERR invalid cursor")])
                .await;
        }
    }
    assert_eq!((&*cursor, &*keys), ("0", "abcde"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_commit_order_and_in_the_order_of_their_connection() {
    let redis = Redis::start(
        3,
        &[
            "--election-min",
            "1s",
            "--election-max",
            "2s",
            "--quorum-timeout",
            "10s",
            "--request-timeout",
            "20s",
        ],
    )
    .await;
    redis.cluster.move_leader(DATA, 0).await;
    let mut subscribers = join_all((0..3).map(|store| redis.connect(store))).await;
    for subscriber in &mut subscribers {
        subscriber.run("SUBSCRIBE c").await;
    }
    let mut received = async |count| {
        let all = join_all(subscribers.iter_mut().map(async |subscriber| {
            let mut numbers = Vec::<usize>::new();
            for _ in 0..count {
                numbers.push(strings(&subscriber.reply().await)[2].parse().unwrap());
            }
            numbers
        }))
        .await;
        assert!(all.iter().all(|it| *it == all[0]), "{all:?}");
        all[0].clone()
    };
    let mut clients = join_all((0..6).map(|at| redis.connect(at % 3))).await;
    join_all(clients.iter_mut().map(async |client| {
        for _ in 0..50 {
            client
                .expect(&[("EVAL redis.call('PUBLISH','c',redis.call('INCR','n')) 0", "$-1")])
                .await;
        }
    }))
    .await;
    assert_eq!(received(300).await, Vec::from_iter(1..=300));

    for _ in 0..20 {
        join_all(clients.iter_mut().enumerate().map(async |(at, client)| {
            client
                .expect(&[
                    ("MULTI", "+"),
                    (&format!("SET k {at}"), "+"),
                    (&format!("PUBLISH c {at}"), "+"),
                    ("EXEC", "[+OK"),
                ])
                .await;
        }))
        .await;
        assert_eq!(clients[0].run("GET k").await, format!("\"{}\"", received(6).await[5]));
    }

    let pipeline = (0..200).map(|at: usize| match at % 2 {
        0 => encode(&["PUBLISH", "c", &at.to_string()]),
        _ => encode(&["EVAL", "redis.call('PUBLISH','c',ARGV[1])", "0", &at.to_string()]),
    });
    clients[1].write(&Vec::from_iter(pipeline.flatten())).await;
    assert_eq!(received(200).await, Vec::from_iter(0..200));
}
