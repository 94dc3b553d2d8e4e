//! Tests eventual namespaces, mode switches and leader changes.

use super::Redis;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::Switching;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

impl Redis {
    pub(super) async fn converges(&self, command: &str, reply: &str) {
        for store in 0..self.ports.len() {
            eventually(START, command, async || {
                let found = self.select(store, "cart").await.run(command).await;
                ensure(found == reply, found)
            })
            .await;
        }
    }
}

/// Waits until a write on any store is newer than all writes so far.
pub(crate) async fn tick(connection: &mut Resp) {
    // The clocks of two stores can differ by a millisecond, and their timestamps are rounded to one.
    const MARGIN_US: u64 = 3000;
    let mut now_us = async || {
        let time = connection.run("TIME").await;
        let parts = time.split('"').filter_map(|it| it.parse::<u64>().ok());
        parts.fold(0, |seconds, part| seconds * 1_000_000 + part)
    };
    let until = now_us().await + MARGIN_US;
    eventually(START, "the clock moves on", async || ensure(now_us().await >= until, until)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_store_serves_unconditional_commands_of_an_eventual_namespace() {
    let redis = Redis::start(3, &[]).await;
    let mut cart = redis.select(0, "cart").await;
    cart.expect(&[("SET first 1", "+OK")]).await;
    redis.cluster.mesh().isolate(0);
    let steps = [
        ("MSET a 1 b 0", "+OK"),
        ("MSETEX 2 b 2 c 3 EXAT 4000000000", ":1"),
        ("EXPIRETIME c", ":4000000000"),
        ("SET d 4 PXAT 4000000000123", "+OK"),
        ("PEXPIRETIME d", ":4000000000123"),
        ("PERSIST d", ":1"),
        ("TTL d", ":-1"),
        ("GETEX a EX 1000", r#""1""#),
        ("DEL b first none", ":2"),
        ("MULTI", "+OK"),
        ("SET e 5", "+QUEUED"),
        ("EXPIRE e 1000", "+QUEUED"),
        ("GET e", "+QUEUED"),
        ("EXEC", r#"[+OK, :1, "5"]"#),
        ("MULTI", "+OK"),
        ("SET never 1", "+QUEUED"),
        ("INCR a", "+QUEUED"),
        ("EXEC", "-WRONGMODE"),
    ];
    cart.expect(&steps).await;
    let conditional = "SET a 2 NX,SET a 2 XX,SET a 2 GET,SET a 2 KEEPTTL,SETNX z 1,MSETNX z 1,GETSET a 2,GETDEL a,INCR a,DECRBY a 2,INCRBYFLOAT a 1,\
        MSETEX 1 z 1 NX,DELIFEQ a 1,APPEND a 2,SETRANGE a 0 2,RENAME a z,RENAMENX a z,EXPIRE a 1 NX,WATCH a,EVAL return 0";
    for command in conditional.split(',') {
        let reply = cart.run(command).await;
        assert!(
            reply.starts_with("-WRONGMODE") && reply.contains("flaredb ns set-mode cart strong"),
            "{command}: {reply}"
        );
    }
    let strong = redis.connect(0).await.run("INCR n").await;
    assert!(strong.starts_with("-NOQUORUM") || strong.starts_with("-OUTCOMEUNKNOWN"), "{strong}");
    redis.cluster.mesh().heal();
    redis
        .converges("MGET a b c d e never z first", r#"["1", $-1, "3", "4", "5", $-1, $-1, $-1]"#)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_an_expiry_keeps_a_concurrent_write_or_delete() {
    let redis = Redis::start(3, &[]).await;
    let (mut isolated, mut other) = (redis.select(0, "cart").await, redis.select(1, "cart").await);
    other.expect(&[("MSET written old deleted old", "+OK")]).await;
    redis.converges("EXISTS written deleted", ":2").await;
    redis.cluster.mesh().isolate(0);
    other.expect(&[("SET written new", "+OK"), ("DEL deleted", ":1")]).await;
    tick(&mut other).await;
    isolated.expect(&[("EXPIRE written 1000", ":1"), ("EXPIRE deleted 1000", ":1")]).await;
    redis.cluster.mesh().heal();
    redis.converges("MGET written deleted", r#"["new", $-1]"#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switches_and_leader_kills_show_only_as_pauses() {
    let args = [
        "--namespace-mode",
        "moving=strong",
        "--quorum-timeout",
        "15s",
        "--request-timeout",
        "25s",
    ];
    let mut redis = Redis::start(3, &args).await;
    redis.cluster.move_leader(DATA, 1).await;
    let (mut counter, mut moving) = (redis.connect(0).await, redis.select(0, "moving").await);
    let (is_done, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let count = async {
        for n in (0..).step_by(3).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            counter.write(b"INCR n\r\nINCR n\r\nINCRBYFLOAT n 1\r\n").await;
            for expected in [format!(":{}", n + 1), format!(":{}", n + 2), format!("\"{}\"", n + 3)]
            {
                assert_eq!(counter.reply().await, expected);
            }
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    };
    let write = async {
        let mut increments = 0;
        for n in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            moving
                .write(
                    format!(
                        "SET a {n}\r\nMSET b {n} c {n}\r\nEXPIRE c 1000\r\nMGET a b c\r\nINCR i\r\n"
                    )
                    .as_bytes(),
                )
                .await;
            for expected in ["+OK", "+OK", ":1", &format!(r#"["{n}", "{n}", "{n}"]"#)] {
                assert_eq!(moving.reply().await, expected);
            }
            let reply = moving.reply().await;
            increments += u64::from(!reply.starts_with("-WRONGMODE"));
            assert!(
                reply.starts_with("-WRONGMODE") || reply == format!(":{increments}"),
                "{reply}"
            );
        }
    };
    let faults = async {
        let switching = Switching::start(redis.cluster.endpoints(), "moving").unwrap();
        for leader in [1, 2] {
            switching.more(4).await.unwrap();
            redis.cluster.move_leader(DATA, leader).await;
            redis.cluster.kill(leader);
            let goal = rounds.load(Ordering::Relaxed) + 5;
            eventually(START, "the counter goes on", async || {
                ensure(rounds.load(Ordering::Relaxed) >= goal, goal)
            })
            .await;
            redis.cluster.restart(leader).await;
        }
        switching.more(2).await.unwrap();
        switching.stop().await.unwrap();
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(count, write, faults);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_finishes_while_a_client_keeps_deleting_large_sets() {
    let redis = Redis::start(3, &["--switch-timeout", "30s", "--request-timeout", "30s"]).await;
    let (client, mut cart) = (redis.cluster.client(), redis.select(0, "cart").await);
    // Each round leaves more members to sweep than a seal allows.
    let mut rewrite = async || {
        assert_eq!(cart.run_with("SADD s", 0..5000, |at| at.to_string()).await, ":5000");
        cart.expect(&[("DEL s", ":1")]).await;
    };
    for _ in 0..5 {
        rewrite().await;
    }
    let switched = AtomicBool::new(false);
    let switch = async {
        crate::placement::shards::switch(&client, "cart", rdb_types::Mode::Strong).await;
        switched.store(true, Ordering::Relaxed);
    };
    let rewrites = async {
        while !switched.load(Ordering::Relaxed) {
            rewrite().await;
        }
    };
    tokio::join!(switch, rewrites);
    cart.expect(&[("INCR s", ":1")]).await;
}
