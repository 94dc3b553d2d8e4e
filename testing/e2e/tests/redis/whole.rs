//! Tests that an eventual command or transaction applies whole or not at all on its store.

use super::Redis;
use super::large::{TIMEOUTS, fill};
use rdb_e2e::resp::Resp;
use rdb_proto::raft::SetQuota;

/// 18 MB in fields of 2,000 bytes.
const FIELDS: usize = 9000;

/// Starts two stores that have the large hash `a`. Returns a connection to each.
async fn with_large_hash() -> (Redis, [Resp; 2]) {
    let redis = Redis::start(2, &TIMEOUTS).await;
    redis.allow_atomics().await;
    let mut both = [redis.select(0, "1").await, redis.select(1, "1").await];
    for first in (0..FIELDS).step_by(1000) {
        let field = |at| format!("{at} {at:02000}");
        assert_eq!(both[0].run_with("HSET a", first..first + 1000, field).await, ":1000");
    }
    both[0].expect(&[("HSET b old value", ":1"), ("WAIT 1 0", ":1")]).await;
    (redis, both)
}

async fn with_quota(quota: SetQuota) -> (Redis, Resp) {
    let redis = Redis::start(1, &[]).await;
    let quota = SetQuota { namespace: "cart".to_owned(), ..quota };
    redis.cluster.client().set_quota(quota).await.unwrap();
    let resp = redis.select(0, "1").await;
    (redis, resp)
}

/// Each key was written by itself, so the quota admitted the first and rejected the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_size_quota_admits_all_keys_of_a_command_or_none() {
    let (_redis, mut resp) = with_quota(SetQuota { max_keys: Some(1), ..Default::default() }).await;
    resp.expect(&[
        ("MSET a 1 b 1", "-QUOTAEXCEEDED"),
        ("DBSIZE", ":0"),
        ("MULTI", "+OK"),
        ("SET a 1", "+QUEUED"),
        ("SET b 1", "+QUEUED"),
        ("EXEC", "-QUOTAEXCEEDED"),
        ("DBSIZE", ":0"),
        ("SET a 1", "+OK"),
        ("MULTI", "+OK"),
        ("DEL a", "+QUEUED"),
        ("MSET b 1 c 1", "+QUEUED"),
        ("EXEC", "-QUOTAEXCEEDED"),
        ("KEYS *", r#"["a"]"#),
    ])
    .await;
}

/// The keys that fit counted as written until the shards reported their sizes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_command_uses_none_of_a_sharded_quota() {
    let (redis, mut resp) = with_quota(SetQuota { max_keys: Some(1), ..Default::default() }).await;
    redis.cluster.client().shard_namespace("cart", false).await.unwrap();
    for _ in 0..3 {
        resp.expect(&[("MSET {k}a 1 {k}b 1", "-QUOTAEXCEEDED")]).await;
    }
    resp.expect(&[("SET {k}a 1", "+OK")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_quota_admits_all_keys_of_a_command_or_none() {
    let (_redis, mut resp) =
        with_quota(SetQuota { max_rate: Some(50), ..Default::default() }).await;
    assert_eq!(resp.run_with("MSET", 0..200, |at| format!("{at} v")).await, "+OK");
    assert_eq!(resp.run_with("DEL", 0..200, |at| at.to_string()).await, ":200");
}

/// The command was applied in steps, and left a few fields in place of the destination's old value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_leaves_a_large_rename_whole() {
    let (mut redis, [mut here, mut there]) = with_large_hash().await;
    here.send("RENAME a b").await;
    there.until_within("HEXISTS b old", 0..=0).await;
    redis.cluster.kill(0);
    redis.cluster.restart(0).await;
    redis.converges("HLEN b", &format!(":{FIELDS}")).await;
    redis.converges("EXISTS a", ":0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_finds_a_gap_between_large_renames() {
    let (redis, [mut here, _]) = with_large_hash().await;
    let client = redis.cluster.client();
    let switched = std::cell::Cell::new(false);
    let switch = async {
        crate::placement::shards::switch(&client, "cart", rdb_types::Mode::Strong).await;
        switched.set(true);
    };
    here.send("RENAME a b").await;
    let renames = async {
        for command in
            ["RENAME b a", "RENAME a b"].into_iter().cycle().take_while(|_| !switched.get())
        {
            here.send(command).await;
            assert_eq!(here.reply().await, "+OK");
        }
    };
    tokio::join!(switch, renames);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_of_100_000_long_members_replicates() {
    let redis = Redis::start(2, &TIMEOUTS).await;
    let mut resp = redis.select(0, "1").await;
    fill(&mut resp, "ZADD z", 110_000, |at| format!("{at} {at:0100}")).await;
    resp.expect(&[
        ("MULTI", "+OK"),
        ("ZREMRANGEBYRANK z 0 99999", "+QUEUED"),
        ("EXEC", "[:100000]"),
        ("WAIT 1 0", ":1"),
    ])
    .await;
    redis.converges("ZCARD z", ":10000").await;
}

/// Its entry is larger than any client's request, and than the origin log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_write_replicates_and_a_larger_one_changes_nothing() {
    let (redis, value) = (Redis::start(2, &TIMEOUTS).await, "x".repeat(1 << 20));
    redis.allow_atomics().await;
    let mut resp = redis.select(0, "1").await;
    for field in 0..63 {
        assert_eq!(resp.call(&["HSET", "a", &field.to_string(), &value]).await, ":1");
    }
    resp.expect(&[("RENAME a b", "+OK"), ("WAIT 1 0", ":1"), ("SET a old", "+OK")]).await;
    redis.converges("HLEN b", ":63").await;
    assert_eq!(resp.call(&["HSET", "b", "63", &value]).await, ":1");
    let reply = resp.run("RENAME b a").await;
    assert!(reply.contains("64 MiB") && reply.contains("several commands"), "{reply}");
    resp.expect(&[("GET a", r#""old""#), ("HLEN b", ":64")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_may_remove_more_than_a_batch_could_write() {
    let (redis, value) = (Redis::start(1, &TIMEOUTS).await, "x".repeat(10_000_000));
    let mut resp = redis.select(0, "1").await;
    for key in 0..15 {
        assert_eq!(resp.call(&["SET", &key.to_string(), &value]).await, "+OK");
    }
    assert_eq!(resp.run_with("DEL", 0..15, |at| at.to_string()).await, ":15");
}
