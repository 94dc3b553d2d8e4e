//! Tests large values, commands and replies with the default limits.

use super::Redis;
use futures::future::join_all;
use rdb_client::PolicyChange;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::{Resp, encode};
use rdb_e2e::wait::eventually;
use rdb_proto::raft::SetQuota;
use rdb_testkit::wait::ensure;

/// Other tests share the machine.
pub(super) const TIMEOUTS: [&str; 4] = ["--request-timeout", "1m", "--script-timeout", "1m"];

fn id(number: usize) -> String {
    format!("{number:036}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_and_long_commands_work_in_both_modes() {
    let (redis, large) = (Redis::start(1, &TIMEOUTS).await, "x".repeat(10_000_000));
    for database in ["0", "1"] {
        let mut resp = redis.select(0, database).await;
        assert_eq!(resp.call(&["SET", "large", &large]).await, "+OK");
        // They exceed one batch of reads.
        resp.write("GET large\r\n".repeat(6).as_bytes()).await;
        resp.skip(6 * ("$10000000\r\n\r\n".len() + large.len())).await;
        assert_eq!(
            resp.run_with("MSET", 0..1000, |at| format!("{at} {}", &large[..5000])).await,
            "+OK"
        );
        assert_eq!(resp.run_with("SADD ids", 0..100_000, id).await, ":100000");
        assert_eq!(resp.run_with("MSET", 0..70_000, |at| format!("{at} v")).await, "+OK");
        assert_eq!(resp.run_with("DEL", 0..70_000, |at| at.to_string()).await, ":70000");
        resp.expect(&[("DBSIZE", ":2"), (&format!("SISMEMBER ids {}", id(99_999)), ":1")]).await;
    }
    let mut resp = redis.connect(0).await;
    assert_eq!(resp.call(&["RPUSH", "list", &large]).await, ":1");
    assert_eq!(resp.run("LPOP list").await.len(), large.len() + 2);
    resp.expect(&[("SETBIT bits 10000000 1", ":0"), ("BITPOS bits 1", ":10000000")]).await;
    resp.expect(&[("COPY large a", ":1"), ("COPY large b", ":1"), ("COPY large c", ":1")]).await;
    for refused in [vec!["APPEND", "large", &large], vec!["SETBIT", "large", "999999999", "1"]] {
        assert!(resp.call(&refused).await.ends_with("(limits.max_value)"));
    }
    resp.expect(&[("STRLEN large", ":10000000"), ("DEL large a b c", ":4")]).await;
    resp.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$20000000\r\n").await;
    assert!(resp.reply().await.ends_with("(limits.max_request)"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_may_change_more_than_a_log_entry_holds() {
    let redis = Redis::start(1, &TIMEOUTS).await;
    let (mut resp, item) = (redis.connect(0).await, |at| format!("{at:01000}"));
    for first in (0..40_000).step_by(5000) {
        resp.run_with("RPUSH list", first..first + 5000, item).await;
        resp.run_with("ZADD scores", first..first + 5000, |at| format!("{at} {at:0500}")).await;
    }
    resp.expect(&[
        (&format!("LREM list 1 {}", item(20_000)), ":1"),
        (&format!("LPOS list {}", item(30_000)), ":29999"),
        ("LSET list 35000 new", "+OK"),
        ("LPOS list new RANK -1", ":35000"),
        ("ZREMRANGEBYSCORE scores 10000 29999", ":20000"),
        (&format!("ZADD scores 7.5 {:0500}", 20_000), ":1"),
        (&format!("ZRANK scores {:0500}", 30_000), ":10001"),
        ("ZCOUNT scores 9999 30000", ":2"),
        ("MULTI", "+OK"),
        ("COPY list a", "+QUEUED"),
        ("COPY list b", "+QUEUED"),
        ("EXEC", "-"),
        ("EXISTS a b", ":0"),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_namespace_applies_large_commands_and_transactions() {
    let redis = Redis::start(1, &TIMEOUTS).await;
    redis
        .cluster
        .client()
        .change_policies("cart", PolicyChange::default().with_atomics(rdb_types::Atomics::Local))
        .await
        .unwrap();
    let mut resp = redis.select(0, "1").await;
    for first in (0..12_000).step_by(2000) {
        resp.run_with("ZADD from", first..first + 2000, |at| format!("{at} {at:01000}")).await;
    }
    resp.expect(&[
        ("EXPIRE from 5999", ":1"),
        ("ZADD to 1 replaced", ":1"),
        ("MULTI", "+OK"),
        ("RENAME from to", "+QUEUED"),
        ("EXEC", "[+OK]"),
        ("EXISTS from", ":0"),
        ("ZCARD to", ":12000"),
        ("TTL to", ":5"),
        ("COPY to copy", ":1"),
        ("RENAMENX copy to", ":0"),
        ("RENAMENX copy other", ":1"),
        ("ZREMRANGEBYSCORE to 1000 10999", ":10000"),
        ("ZCARD to", ":2000"),
        ("ZCOUNT to 999 11000", ":2"),
        ("TTL to", ":5"),
        ("ZREMRANGEBYRANK other 0 -1", ":12000"),
        ("KEYS *", r#"["to"]"#),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_rename_applies_whole_and_once_when_its_leader_is_killed() {
    let mut redis = Redis::start(3, &TIMEOUTS).await;
    let mut resp = redis.connect(1).await;
    for first in (0..20_000).step_by(1000) {
        assert_eq!(
            resp.run_with("HSET from", first..first + 1000, |at| format!("{at} {at:01000}")).await,
            ":1000"
        );
    }
    redis.cluster.move_leader(DATA, 0).await;
    let fields = resp.run("HKEYS from").await;
    let applied = async || redis.cluster.report(0, DATA).await.unwrap().applied_index;
    let before = applied().await;
    resp.write(&encode(&["RENAME", "from", "to"])).await;
    eventually(START, "the upload has begun", async || {
        ensure(applied().await > before, "no entry")
    })
    .await;
    redis.cluster.kill(0);
    assert_eq!(resp.reply().await, "+OK");
    assert!(redis.connect(2).await.run("HKEYS to").await == fields);
    resp.expect(&[("EXISTS from", ":0"), ("HGET to 7", &format!("\"{:01000}\"", 7))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_clients_read_a_large_hash_in_order() {
    let redis = Redis::start(1, &TIMEOUTS).await;
    let mut resp = redis.connect(0).await;
    assert_eq!(resp.run_with("HSET h", 0..10_000, |at| format!("{} {at}", id(at))).await, ":10000");
    let pairs = Vec::from_iter((0..10_000).map(|at| format!(r#""{}", "{at}""#, id(at)))).join(", ");
    let replies =
        join_all((0..16).map(async |_| redis.connect(0).await.run("HGETALL h").await)).await;
    assert!(replies.iter().all(|it| *it == format!("[{pairs}]")));
    resp.expect(&[
        ("HVALS h", r#"["0", "1", "2""#),
        ("EVAL return#redis.call('hgetall','h') 0", ":20000"),
        ("HELLO 3", "%"),
    ])
    .await;
    assert!(resp.run("HGETALL h").await == format!("%[{pairs}]"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_admits_a_large_write_whole_or_not_at_all_in_both_modes() {
    let (redis, value) = (Redis::start(1, &TIMEOUTS).await, "x".repeat(1000));
    let client = redis.cluster.client();
    client
        .change_policies("cart", PolicyChange::default().with_atomics(rdb_types::Atomics::Local))
        .await
        .unwrap();
    for namespace in ["default", "cart"] {
        let mut resp = redis.select(0, namespace).await;
        for first in [0, 10_000] {
            resp.run_with("HSET a", first..first + 10_000, |at| format!("{at} {value}")).await;
        }
        let quota = SetQuota {
            namespace: namespace.to_owned(),
            max_bytes: Some(50_000_000),
            ..Default::default()
        };
        client.set_quota(quota).await.unwrap();
        resp.expect(&[
            ("HSET c kept v", ":1"),
            ("COPY a b", ":1"),
            ("COPY a c REPLACE", "-QUOTAEXCEEDED"),
            ("HKEYS c", r#"["kept"]"#),
            ("RENAME a c", "+OK"),
            // The old elements still count.
            ("SET unrelated v", "+OK"),
            ("HLEN c", ":20000"),
            ("EXISTS a", ":0"),
        ])
        .await;
    }
}

pub(super) async fn fill(
    resp: &mut Resp,
    command: &str,
    count: usize,
    element: impl Fn(usize) -> String,
) {
    for first in (0..count).step_by(10_000) {
        let reply = resp.run_with(command, first..first + 10_000, &element).await;
        assert!(reply.starts_with(':'), "{reply}");
    }
}

/// Runs `commands` on a store with the caches that a limit of 1 GiB gives. Its other budgets are at least as large.
async fn assert_fits_in_1_gib(database: &str, commands: impl AsyncFnOnce(&Redis, &mut Resp)) {
    let redis = Redis::start(1, &[&TIMEOUTS[..], &["--memory", "256MiB"]].concat()).await;
    redis
        .cluster
        .client()
        .change_policies("cart", PolicyChange::default().with_atomics(rdb_types::Atomics::Local))
        .await
        .unwrap();
    let mut resp = redis.select(0, database).await;
    commands(&redis, &mut resp).await;
    let peak = resp.info("used_memory_peak:").await;
    assert!(peak < 900 << 20, "{} MiB", peak >> 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_eventual_removal_of_short_members_fits_in_1_gib() {
    assert_fits_in_1_gib("1", async |_, resp| {
        fill(resp, "ZADD z", 310_000, |at| format!("{at} {at}")).await;
        let reply = resp.run("ZREMRANGEBYSCORE z 1 300001").await;
        assert!(reply.contains("600000 elements") && reply.contains("several commands"), "{reply}");
        resp.expect(&[("ZREMRANGEBYSCORE z 1 300000", ":300000"), ("ZCARD z", ":10000")]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_eventual_rename_fits_in_1_gib() {
    assert_fits_in_1_gib("1", async |_, resp| {
        fill(resp, "HSET a", 60_000, |at| format!("{at} {at:01080}")).await;
        resp.expect(&[("RENAME a b", "+OK"), ("HLEN b", ":60000")]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixteen_replies_of_500_000_fields_fit_in_1_gib() {
    assert_fits_in_1_gib("0", async |redis, resp| {
        fill(resp, "HSET h", 500_000, |at| format!("{at:010} {at:010}")).await;
        let read = async |_| {
            let mut resp = redis.connect(0).await;
            resp.write(b"HGETALL h\r\nPING\r\n").await;
            resp.skip("*1000000\r\n".len() + 1_000_000 * "$10\r\n0123456789\r\n".len()).await;
            assert_eq!(resp.reply().await, "+PONG");
        };
        join_all((0..16).map(read)).await;
    })
    .await;
}
