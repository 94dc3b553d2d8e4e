//! Tests the writes and reads that meet a large eventual command between its steps.

use super::Redis;
use super::large::TIMEOUTS;
use rdb_e2e::resp::Resp;

/// A little over the size of one commit.
const ELEMENTS: usize = 9000;

/// Starts two stores that have a large collection. Returns two connections to the first, and one to the second.
async fn start(command: &str, element: impl Fn(usize) -> String) -> (Redis, [Resp; 3]) {
    let redis = Redis::start(2, &TIMEOUTS).await;
    redis.allow_atomics().await;
    let mut all =
        [redis.select(0, "1").await, redis.select(0, "1").await, redis.select(1, "1").await];
    for first in (0..ELEMENTS).step_by(1000) {
        assert_eq!(all[0].run_with(command, first..first + 1000, &element).await, ":1000");
    }
    all[0].expect(&[("WAIT 1 0", ":1")]).await;
    (redis, all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_spares_the_members_that_another_store_raises_meanwhile() {
    let (redis, [mut large, mut here, mut there]) =
        start("ZADD z", |at| format!("1 {at:01000}")).await;
    large.send("ZREMRANGEBYSCORE z 0 10").await;
    there.until_within("ZCARD z", 0..=ELEMENTS as u64 - 1).await;
    there.run_with("ZADD z", 0..200, |at| format!("1000 {at:01000}")).await;
    let left = here.run("ZCOUNT z 0 10").await;
    assert_eq!(large.reply().await, format!(":{ELEMENTS}"));
    redis.converges("ZCARD z", ":200").await;
    assert_eq!(left, ":0", "a read on the command's store waits for it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_a_rename_follow_all_of_it() {
    let (redis, [mut large, mut here, mut there]) =
        start("HSET a", |at| format!("{at} {at:02000}")).await;
    large.send("RENAME a b").await;
    there.until_within("EXISTS b", 1..=1).await;
    there.run_with("HDEL b", 0..100, |at| at.to_string()).await;
    there.expect(&[("HSET b 100 newer 101 newer", ":"), ("HSET a late 1", ":1")]).await;
    assert_eq!(large.reply().await, "+OK");
    redis.converges("HLEN b", &format!(":{}", ELEMENTS - 100)).await;
    redis.converges("HMGET b 100 101", r#"["newer", "newer"]"#).await;
    redis.converges("HKEYS a", r#"["late"]"#).await;

    large.send("RENAME b c").await;
    there.until_within("EXISTS c", 1..=1).await;
    here.expect(&[("SET c x", "+OK"), ("DEL b", ":0")]).await;
    assert_eq!(large.reply().await, "+OK");
    redis.converges("MGET b c", r#"[$-1, "x"]"#).await;
    redis.converges("DBSIZE", ":2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_waits_for_a_rename() {
    let (redis, [mut large, mut here, mut there]) =
        start("HSET a", |at| format!("{at} {at:04000}")).await;
    large.send("RENAME a b").await;
    there.until_within("EXISTS b", 1..=1).await;
    crate::placement::shards::switch(&redis.cluster.client(), "cart", rdb_types::Mode::Strong)
        .await;
    assert_eq!(large.reply().await, "+OK");
    here.expect(&[("HLEN b", &format!(":{ELEMENTS}")), ("EXISTS a", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_finds_a_gap_between_renames() {
    let (redis, [mut large, ..]) = start("HSET a", |at| format!("{at} {at:02000}")).await;
    let client = redis.cluster.client();
    let switched = std::cell::Cell::new(false);
    let switch = async {
        crate::placement::shards::switch(&client, "cart", rdb_types::Mode::Strong).await;
        switched.set(true);
    };
    large.send("RENAME a b").await;
    let renames = async {
        for command in
            ["RENAME b a", "RENAME a b"].into_iter().cycle().take_while(|_| !switched.get())
        {
            large.send(command).await;
            assert_eq!(large.reply().await, "+OK");
        }
    };
    tokio::join!(switch, renames);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_of_the_store_waits_for_a_rename() {
    let (redis, [mut large, _, mut there]) = start("HSET a", |at| format!("{at} {at:04000}")).await;
    let client = redis.cluster.client();
    large.send("RENAME a b").await;
    there.until_within("EXISTS b", 1..=1).await;
    let removal = rdb_proto::admin::RemoveMemberRequest { store_id: 1, ..Default::default() };
    client.remove_member(removal).await.unwrap();
    assert_eq!(large.reply().await, "+OK");
    there.until_within("EXISTS a", 0..=0).await;
    there.expect(&[("HLEN b", &format!(":{ELEMENTS}"))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_waits_for_a_rename() {
    let (mut redis, [mut large, _, mut there]) =
        start("HSET a", |at| format!("{at} {at:04000}")).await;
    large.send("RENAME a b").await;
    there.until_within("EXISTS b", 1..=1).await;
    assert!(redis.cluster.stop(0).await.success());
    assert_eq!(large.reply().await, "+OK");
    redis.cluster.restart(0).await;
    there.until_within("EXISTS a", 0..=0).await;
    there.expect(&[("HLEN b", &format!(":{ELEMENTS}"))]).await;
}
