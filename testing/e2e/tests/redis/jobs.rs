//! Tests jobs that the leader runs in batches.

use super::Redis;
use futures::future::join_all;
use rdb_client::PolicyChange;
use rdb_e2e::calls::Plain;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_types::Atomics;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_share_commits_without_affecting_each_other() {
    let redis = Redis::start(3, &["--script-timeout", "1m", "--request-timeout", "1m"]).await;
    let mut connections = join_all((0..24).map(|n| redis.connect(n % 3))).await;
    connections[0].expect(&[("SET n 0", "+OK")]).await;
    let grpc = Plain::on(&redis.cluster, 0).await;
    let revision = async || grpc.get("n").await.unwrap().receipt.unwrap().revision;

    // Every fourth job fails after a write.
    let before = revision().await;
    let pushes = connections.iter_mut().enumerate().map(async |(n, connection)| {
        let abort = "redis.call('rpush', 'hot', 'aborted') redis.call('set', '', 'v')";
        for _ in 0..10 {
            match n % 4 {
                0 => assert!(connection.call(&["EVAL", abort, "0"]).await.contains("key is empty")),
                _ => connection.expect(&[("RPUSH hot x", ":")]).await,
            }
        }
    });
    join_all(pushes).await;
    connections[0].expect(&[("LLEN hot", ":180")]).await;
    assert!(revision().await - before < 180, "no two jobs shared a commit");

    for _ in 0..5 {
        for connection in &mut connections {
            let steps = [("WATCH hot", "+OK"), ("MULTI", "+OK"), ("LPOP hot", "+QUEUED")];
            connection.expect(&steps).await;
        }
        let replies = join_all(connections.iter_mut().map(|it| it.run("EXEC"))).await;
        assert_eq!(replies.iter().filter(|reply| *reply != "*-1").count(), 1, "{replies:?}");
    }

    let is_done = AtomicBool::new(false);
    let (scripted, direct) = connections.split_at_mut(3);
    let increments = join_all(direct.iter_mut().map(async |connection| {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            connection.expect(&[("INCR n", ":")]).await;
            count += 1;
        }
        count
    }));
    let scripts = async {
        for n in 0..9 {
            scripted[n % 3].expect(&[("EVAL return(redis.call('incr',KEYS[1])) 1 n", ":")]).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let total = 9 + tokio::join!(increments, scripts).0.iter().sum::<u64>();
    assert_eq!(connections[0].run("GET n").await, format!("\"{total}\""));

    // Each reply is too large for one more placement.
    for (connection, bytes) in connections.iter_mut().zip([50_000, 1_000_000, 7_000_000]) {
        let script = format!(
            "redis.call('rpush', 'large', 1) local x = string.rep('x', {bytes}) return {{x, x}}"
        );
        assert_eq!(connection.call(&["EVAL", &script, "0"]).await.len(), 2 * bytes + 8);
    }
    connections[0].expect(&[("LLEN large", ":3")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_jobs_do_not_conflict_with_the_writes_of_any_protocol_or_store() {
    let redis = Redis::start(3, &[]).await;
    let local = PolicyChange::default().with_atomics(Atomics::Local);
    redis.cluster.client().change_policies("cart", local).await.unwrap();
    let repeated = async |store| redis.connect(store).await.info("flaredb_repeated_jobs:").await;
    for (database, namespace) in [("0", "default"), ("1", "cart")] {
        for store in 0..3 {
            eventually(START, "the store accepts atomics", async || {
                let reply = redis.select(store, database).await.run("INCR probe").await;
                ensure(reply.starts_with(':'), reply)
            })
            .await;
        }
        let (redis, before) = (&redis, join_all((0..3).map(repeated)).await.iter().sum::<u64>());
        let commands =
            [("INCR n", ":"), ("INCRBYFLOAT n 1", "\""), ("GETSET k 1", ""), ("SET k 2", "+OK")];
        let clients = (0..12).map(async |n| {
            let mut resp = redis.select(n % 3, database).await;
            for _ in 0..50 {
                resp.expect(&[commands[n % 4]]).await;
            }
        });
        let puts = (0..3).map(async |store| {
            let grpc = Plain::on(&redis.cluster, store).await.namespace(namespace);
            for _ in 0..50 {
                grpc.put("k", "3").await.unwrap();
            }
        });
        tokio::join!(join_all(clients), join_all(puts));
        // A write stops waiting for a job that a busy machine has stalled for 250 ms.
        let count = join_all((0..3).map(repeated)).await.iter().sum::<u64>() - before;
        assert!(count <= 12, "{count} of 300 jobs ran again in {namespace}");
    }
    redis.connect(0).await.expect(&[("GET n", "\"300\"")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_script_holds_up_no_other_key_and_each_store_has_its_own_scripts() {
    let redis = Redis::start(3, &["--script-timeout", "1m", "--request-timeout", "1m"]).await;
    redis.cluster.move_leader(DATA, 0).await;
    let (mut slow, mut quick) = (redis.connect(1).await, redis.connect(1).await);
    quick.expect(&[("SET exists 1", "+OK")]).await;
    let digest = quick.call(&["SCRIPT", "LOAD", "return redis.call('rpush', 'q', 1)"]).await;
    let push = format!("EVALSHA {} 0", digest.trim_matches('"'));
    quick.expect(&[(&push, ":1"), (&push, ":2")]).await;

    let script = "local from = redis.call('time')[1] while redis.call('time')[1] - from < 3 do end \
        redis.call('rpush', KEYS[1], 1) return from";
    let (is_done, mut seconds) = (AtomicBool::new(false), Vec::new());
    let run_slow = async {
        let from = slow.call(&["EVAL", script, "1", "slow"]).await;
        is_done.store(true, Ordering::Relaxed);
        from.trim_matches('"').parse::<u64>().unwrap()
    };
    let run_quick = async {
        while !is_done.load(Ordering::Relaxed) {
            let script = "redis.call('rpush', 'q', 1) return redis.call('time')[1] + 0";
            seconds.push(quick.call(&["EVAL", script, "0"]).await[1..].parse::<u64>().unwrap());
        }
    };
    let (from, ()) = tokio::join!(run_slow, run_quick);
    assert!(seconds.iter().any(|second| (from + 1..from + 3).contains(second)));
    slow.expect(&[("LLEN slow", ":1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_and_blocking_pops_happen_exactly_once_through_leader_kills() {
    let mut redis = Redis::start(3, &["--quorum-timeout", "15s", "--request-timeout", "25s"]).await;
    redis.cluster.move_leader(DATA, 1).await;
    let connections =
        join_all((0..8).map(|_| async { (redis.connect(0).await, redis.connect(0).await) })).await;
    let (is_done, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let pairs =
        connections.into_iter().enumerate().map(async |(queue, (mut pusher, mut popper))| {
            for n in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let (pop, push) = (format!("BLPOP q{queue} 0"), format!("RPUSH q{queue} {n}"));
                let replies = tokio::join!(popper.run(&pop), pusher.run(&push));
                assert_eq!(replies, (format!(r#"["q{queue}", "{n}"]"#), ":1".to_owned()));
                assert_eq!(pusher.run(&format!("HINCRBY counts {queue} 1")).await, format!(":{n}"));
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
    let faults = async {
        for leader in [1, 2, 1] {
            redis.cluster.move_leader(DATA, leader).await;
            let goal = rounds.load(Ordering::Relaxed) + 30;
            eventually(START, "the queues move", async || {
                ensure(rounds.load(Ordering::Relaxed) >= goal, goal)
            })
            .await;
            redis.cluster.kill(leader);
            redis.cluster.restart(leader).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all(pairs), faults);
}
