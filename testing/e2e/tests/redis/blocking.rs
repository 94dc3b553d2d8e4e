//! Tests blocking commands across stores.

use super::Redis;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

impl Redis {
    async fn blocked_clients(&self, store: usize) -> usize {
        let info = self.connect(store).await.run("INFO clients").await;
        let (_, rest) = info.split_once("blocked_clients:").unwrap();
        rest.split('\\').next().unwrap().parse().unwrap()
    }

    async fn until_blocked(&self, store: usize, count: usize) {
        eventually(START, "the number of blocked clients", async || {
            let found = self.blocked_clients(store).await;
            ensure(found == count, found)
        })
        .await;
    }

    /// Sends inline commands on a new connection, and returns once it is blocked.
    pub(super) async fn block(&self, store: usize, commands: &str) -> Resp {
        let (before, mut waiter) = (self.blocked_clients(store).await, self.connect(store).await);
        waiter.write(format!("{commands}\r\n").as_bytes()).await;
        self.until_blocked(store, before + 1).await;
        waiter
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_on_all_stores_are_served_in_order_unless_they_leave() {
    let redis = Redis::start(3, &[]).await;
    let mut other = redis.connect(1).await;
    // The first push creates the namespace.
    let mut first = redis.block(2, "PING\r\nBLPOP none q 0\r\nLLEN q").await;
    assert_eq!(first.reply().await, "+PONG");
    other.expect(&[("RPUSH q first", ":1")]).await;
    assert_eq!([first.reply().await, first.reply().await], [r#"["q", "first"]"#, ":0"]);

    let gone = redis.block(0, "BLPOP q 0").await;
    let mut waiters = Vec::new();
    for store in [2, 0, 1, 1, 0, 2] {
        waiters.push(redis.block(store, "BLPOP q 0").await);
    }
    drop(gone);
    redis.until_blocked(0, 2).await;
    other.expect(&[("SET q string", "+OK"), ("DEL q", ":1"), ("RPUSH q 0 1 2 3", ":4")]).await;
    other.expect(&[("RPUSH q 4 5 6", ":")]).await;
    for (n, waiter) in waiters.iter_mut().enumerate() {
        assert_eq!(waiter.reply().await, format!(r#"["q", "{n}"]"#));
    }
    other.expect(&[("LRANGE q 0 -1", r#"["6"]"#), ("BLPOP none 0.01", "*-1")]).await;
    other.expect(&[("MULTI", "+OK"), ("BLPOP none 0", "+QUEUED"), ("EXEC", "[*-1]")]).await;

    let mut mover = redis.block(0, "BLMOVE from to LEFT LEFT 0").await;
    other.expect(&[("SET to string", "+OK"), ("RPUSH from 1", ":1")]).await;
    assert!(mover.reply().await.starts_with("-WRONGTYPE"));

    let mut unblocked = redis.block(1, "CLIENT ID\r\nBZPOPMIN z 0").await;
    let unblock = format!("CLIENT UNBLOCK {} ERROR", &unblocked.reply().await[1..]);
    // A client is counted as blocked just before it can be woken.
    eventually(START, "the client is unblocked", async || {
        let reply = other.run(&unblock).await;
        ensure(reply == ":1", reply)
    })
    .await;
    other.expect(&[(&unblock, ":0")]).await;
    assert!(unblocked.reply().await.starts_with("-UNBLOCKED"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_readers_wake_and_a_switch_or_shutdown_ends_a_wait() {
    let mut redis = Redis::start(3, &[]).await;
    let mut other = redis.connect(1).await;
    other.expect(&[("XGROUP CREATE s g $ MKSTREAM", "+OK")]).await;
    // Creating a consumer wakes the group's waiters, which could then pass each other.
    for consumer in ["first", "second"] {
        assert_eq!(other.run(&format!("XGROUP CREATECONSUMER s g {consumer}")).await, ":1");
    }
    let mut woken = Vec::new();
    for store in 0..3 {
        woken.push(redis.block(store, "XREAD BLOCK 0 STREAMS s $").await);
    }
    woken.push(redis.block(2, "XREADGROUP GROUP g first BLOCK 0 STREAMS s >").await);
    let mut second = redis.block(0, "XREADGROUP GROUP g second BLOCK 0 STREAMS s >").await;
    other.expect(&[("XADD s 1-1 f v", r#""1-1""#)]).await;
    for waiter in &mut woken {
        assert_eq!(waiter.reply().await, r#"[["s", [["1-1", ["f", "v"]]]]]"#);
    }
    other.expect(&[("XGROUP DESTROY s g", ":1")]).await;
    assert!(second.reply().await.starts_with("-NOGROUP"));

    let mut stopped = redis.block(2, "BLPOP q 0").await;
    assert!(redis.cluster.stop(2).await.success());
    assert_eq!(stopped.reply().await, "closed");
    redis.cluster.restart(2).await;

    let waiters =
        [redis.block(0, "BLPOP q 0").await, redis.block(1, "XREAD BLOCK 0 STREAMS s $").await];
    switch(&redis.cluster.client(), "default", Mode::Eventual).await.unwrap();
    for mut waiter in waiters {
        assert!(waiter.reply().await.starts_with("-WRONGMODE"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_keep_their_order_through_a_leader_kill_and_a_lost_quorum() {
    let mut redis = Redis::start(3, &[]).await;
    redis.cluster.move_leader(DATA, 2).await;
    redis.connect(0).await.expect(&[("SET exists 1", "+OK")]).await;
    let mut waiters = Vec::new();
    for _ in 0..4 {
        waiters.push(redis.block(0, "BLMOVE q taken LEFT RIGHT 0").await);
    }
    redis.cluster.kill_all(&[1, 2]);
    eventually(START, "the quorum is lost", async || {
        let reply = redis.connect(0).await.run("RPUSH other 1").await;
        ensure(reply.starts_with("-NOQUORUM"), reply)
    })
    .await;
    redis.cluster.restart_all(&[1, 2]).await;
    // Its turn comes after the others', and is never used.
    let _dead = redis.block(1, "BLPOP q 0").await;
    let mut last = redis.block(0, "BLPOP q 0").await;
    redis.cluster.move_leader(DATA, 2).await;
    redis.cluster.kill(1);
    redis.connect(2).await.expect(&[("RPUSH q 0 1 2 3 4", ":5")]).await;
    for (n, waiter) in waiters.iter_mut().enumerate() {
        assert_eq!(waiter.reply().await, format!(r#""{n}""#));
    }
    assert_eq!(last.reply().await, r#"["q", "4"]"#);
    last.expect(&[("LRANGE taken 0 -1", r#"["0", "1", "2", "3"]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_behind_a_dead_waiter_does_not_time_out_on_a_full_list() {
    let redis = Redis::start(3, &rdb_e2e::cluster::SLOW_ELECTIONS).await;
    let mut leader = redis.connect(0).await;
    leader.expect(&[("SET exists 1", "+OK")]).await;
    redis.cluster.move_leader(DATA, 0).await;
    let _dead = redis.block(1, "BLPOP q 0").await;
    // Its store has registered it once this later waiter has had a turn.
    let mut later = redis.block(1, "BLPOP other 0").await;
    leader.expect(&[("RPUSH other 1", ":1")]).await;
    later.reply().await;
    redis.cluster.pause(1);
    leader.expect(&[("RPUSH q job", ":1"), ("BLPOP q 0.1", r#"["q", "job"]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_failed_without_a_quorum_aborts_the_transaction() {
    let redis = Redis::start(3, &[]).await;
    let mut client = redis.connect(0).await;
    client.expect(&[("SET k 1", "+OK")]).await;
    redis.cluster.mesh().isolate(0);
    client.expect(&[("WATCH k", "-")]).await;
    redis.cluster.mesh().heal();
    client.until_within("EXISTS k", 1..=1).await;
    for result in ["*-1", "[+OK]"] {
        client.expect(&[("MULTI", "+OK"), ("SET k 2", "+QUEUED"), ("EXEC", result)]).await;
    }
}
