//! Tests the largest inputs on a store that sees 1 GiB of memory.

use super::Redis;
use super::large::TIMEOUTS;
use futures::future::join_all;
use futures::{StreamExt, stream};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, encode};
use std::process::Command;

/// Gives the store its own `/proc/meminfo`, from which it derives all budgets. That needs a mount namespace.
async fn start_in_1_gib(timeouts: [&str; 4]) -> Option<Redis> {
    let cart = ["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"];
    let mut cluster = Cluster::prepare(1, &[timeouts, cart].concat());
    let meminfo = cluster.dir().join("meminfo").display().to_string();
    std::fs::write(&meminfo, "MemTotal: 1048576 kB\n").unwrap();
    let script = r#"mount --bind "$0" /proc/meminfo && exec "$@""#;
    let wrappers = ["-m", "-Urm"].map(|how| ["unshare", how, "sh", "-c", script, &meminfo]);
    let Some(wrapper) = wrappers.into_iter().find(|it| {
        Command::new(it[0]).args(&it[1..]).arg("true").output().is_ok_and(|it| it.status.success())
    }) else {
        rdb_skip::skip(rdb_skip::Missing::Optional("a mount namespace"));
        return None;
    };
    cluster.node_mut(0).set_wrapper(wrapper.map(str::to_owned).into());
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let redis = Redis { cluster, ports };
    assert_eq!(redis.connect(0).await.info("total_system_memory:").await, 1 << 30);
    Some(redis)
}

async fn assert_fits(redis: &Redis) {
    let peak = redis.connect(0).await.info("used_memory_peak:").await >> 20;
    println!("the peak memory is {peak} MiB");
    assert!(peak < 800);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_10_mb_fit_in_1_gib() {
    for database in ["0", "1"] {
        let Some(redis) = start_in_1_gib(TIMEOUTS).await else { return };
        let mut resp = redis.select(0, database).await;
        let members = ["d", "b", "a", "c"].map(|last| "x".repeat(10_000_000) + last);
        for member in &members {
            assert_eq!(resp.call(&["ZADD", "z", "0", member]).await, ":1");
        }
        assert!(resp.run("ZRANGE z 0 0").await.ends_with("xa\"]"));
        // Each reads whole members, and returns none.
        let count = async |_| redis.select(0, database).await.run("ZINTERCARD 1 z LIMIT 1").await;
        assert_eq!(join_all((0..64).map(count)).await, [":1"; 64]);
        assert_fits(&redis).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_of_10_mb_from_32_clients_fit_in_1_gib() {
    let value = "x".repeat(10_000_000);
    for database in ["0", "1"] {
        let Some(redis) = start_in_1_gib(TIMEOUTS).await else { return };
        // Enough clients to take every turn stop in the middle of a command.
        let command = encode(&["SET", "late", &value]);
        let mut stalled = join_all((0..3).map(|_| redis.connect(0))).await;
        join_all(stalled.iter_mut().map(|it| it.write(&command[..50_000]))).await;
        let set = async |client: u32| {
            let (mut resp, set) =
                (redis.select(0, database).await, ["SET", &client.to_string(), &value]);
            if database == "0" || client < 8 {
                return resp.call(&set).await;
            }
            resp.run("MULTI").await;
            resp.call(&set).await;
            resp.run("EXEC").await.replace(['[', ']'], "")
        };
        let replies = join_all((0..32).map(set)).await;
        assert_fits(&redis).await;
        assert_eq!(replies, ["+OK"; 32]);
        stalled[0].write(&command[50_000..]).await;
        assert_eq!(stalled[0].reply().await, "+OK");
        if database == "0" {
            let append = async |key| redis.connect(0).await.run(&format!("APPEND {key} x")).await;
            assert_eq!(join_all((0..32).map(append)).await, [":10000001"; 32]);
            assert_fits(&redis).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_of_appends_to_a_large_value_keeps_its_order_and_fits_in_1_gib() {
    for database in ["0", "1"] {
        let Some(redis) = start_in_1_gib(TIMEOUTS).await else { return };
        redis.allow_atomics().await;
        let mut resp = redis.select(0, database).await;
        resp.expect(&[("SETRANGE log 1999999 x", ":2000000")]).await;
        let lengths = Vec::from_iter((1..=150).map(|at| format!(":{}", 2_000_000 + at)));
        let mut steps = Vec::from_iter(lengths.iter().map(|it| ("APPEND log x", it.as_str())));
        steps.extend([("SET log a", "+OK"), ("APPEND log b", ":2"), ("GET log", r#""ab""#)]);
        resp.pipeline(&steps).await;
        assert_fits(&redis).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_append_to_large_values_take_turns_in_1_gib() {
    let Some(redis) = start_in_1_gib(TIMEOUTS).await else { return };
    redis.allow_atomics().await;
    let mut clients = join_all((0..8).map(|_| redis.select(0, "1"))).await;
    clients[0].expect(&[("SETRANGE log 8999999 x", ":9000000")]).await;
    let append = async |mut resp: resp::Resp| {
        let mut count = 0;
        while resp.run("APPEND log x").await[1..].parse::<u32>().unwrap() < 9_000_048 {
            count += 1;
        }
        count
    };
    let counts = join_all(clients.into_iter().map(append)).await;
    assert!(counts.iter().all(|count| *count >= 2), "{counts:?}");
    assert_fits(&redis).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_pipelines_waits_in_the_sockets_and_none_is_refused() {
    // Commands that share no batch come first in one case, and in the middle in the other.
    let others = [("MULTI", "+OK"), ("DISCARD", "+OK"), ("PING", "+PONG")];
    for (database, others_at) in [("0", 0), ("1", 20)] {
        let timeouts = ["--request-timeout", "5s", "--script-timeout", "5s"];
        let Some(redis) = start_in_1_gib(timeouts).await else { return };
        let mut clients = Vec::new();
        for _ in 0..600 {
            clients.push(redis.select(0, database).await);
        }
        let mut steps = vec![("SET k v", "+OK"); 500];
        steps.splice(others_at..others_at, others);
        join_all(clients.iter_mut().map(|it| it.pipeline(&steps))).await;
        let peak = redis.connect(0).await.info("used_memory_peak:").await >> 20;
        assert!(peak < 350, "{peak} MiB");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_waits_for_its_script_is_no_slow_reader() {
    let timeouts = ["--request-timeout", "1m", "--script-timeout", "6s"];
    let Some(redis) = start_in_1_gib(timeouts).await else { return };
    // Two of them hold the client budget, and the third waits for it.
    let script = ["EVAL_RO", "local held = string.rep('x', 6e6) while true do end", "0"];
    let run = async |_| {
        let mut resp = redis.connect(0).await;
        assert!(resp.call(&script).await.contains("script_timeout"));
        resp.run("PING").await
    };
    let replies: Vec<_> = stream::iter(0..3).map(run).buffer_unordered(3).take(2).collect().await;
    assert_eq!(replies, ["+PONG"; 2]);
}
