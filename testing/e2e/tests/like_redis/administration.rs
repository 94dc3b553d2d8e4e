//! Tests `CONFIG`, `CLIENT PAUSE`, the other commands of operators, and the differences that libraries met.

use super::{START, Server, Tool, ensure, eventually};
use futures::future::join_all;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_set_accepts_every_present_value_and_changes_only_what_it_can() {
    let mut store = Server::flaredb();
    let mut client = store.start("--dir .").await;
    let all = client.run("CONFIG GET *").await;
    let texts = Vec::from_iter(all.split('"').skip(1).step_by(2));
    assert!(texts.len() > 400, "{all}");
    for pair in texts.chunks(2) {
        assert_eq!(client.call(&["CONFIG", "SET", pair[0], pair[1]]).await, "+OK", "{pair:?}");
    }
    for refused in [
        "dir /",
        "dbfilename x",
        "aclfile x",
        "logfile x",
        "replicaof x",
        "hz 9 lua-time-limit 0",
        "hz 9 hz 9",
        "nope 1",
    ] {
        client.expect(&[(&format!("CONFIG SET {refused}"), "-ERR")]).await;
    }
    assert_eq!(client.run("CONFIG GET *").await, all);
    let steps = [
        (
            "CONFIG SET hz 50 slowlog-log-slower-than 0 slowlog-max-len 2 lua-time-limit 20 latency-monitor-threshold 5",
            "+OK",
        ),
        ("CONFIG GET hz", r#"["hz", "50"]"#),
        ("EVAL while(1)do;end 0", "-"),
        ("EVAL repeat\tuntil(false) 0", "-"),
        ("SLOWLOG LEN", ":2"),
        ("LATENCY LATEST", r#"[["command", "#),
        ("LATENCY HISTOGRAM eval", r#"["eval", ["calls", :2, "histogram_usec""#),
        ("CONFIG SET latency-monitor-threshold 0", "+OK"),
        ("LATENCY RESET", ":1"),
        ("LATENCY HISTORY command", "[]"),
        ("MODULE LIST", "[]"),
        ("MEMORY STATS", r#"["peak.allocated", :"#),
        ("SCRIPT LOAD return(1)", "\""),
        ("COMMAND DOCS hget", r#"["hget", ["summary", "#),
        ("CONFIG SET maxclients 1", "+OK"),
    ];
    client.expect(&steps).await;
    let digest = client.run("SCRIPT LOAD return(1)").await.replace('"', "");
    client.expect(&[(&format!("SCRIPT SHOW {digest}"), r#""return(1)""#)]).await;
    assert!(store.connect().await.reply().await.contains("max number of clients"));

    client.expect(&[("CONFIG SET maxclients 10", "+OK")]).await;
    let (mut idle, mut subscriber) = (store.connect().await, store.connect().await);
    subscriber.expect(&[("SUBSCRIBE news", "[")]).await;
    idle.expect(&[("PING", "+PONG")]).await;
    client.expect(&[("CONFIG SET timeout 1", "+OK")]).await;
    assert_eq!(idle.reply().await, "closed");
    subscriber.expect(&[("PING", r#"["pong""#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_back_the_writes_of_every_store_until_it_ends() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let (mut admin, mut writers) = (Resp::connect(ports[0].addr()).await, Vec::new());
    admin.expect(&[("SET n 0", "+OK"), ("CLIENT PAUSE 600000 WRITE", "+OK")]).await;
    for (port, (commands, replies)) in ports.iter().zip([
        ("INCR n", 1),
        ("MULTI; INCR n; EXEC", 3),
        ("GET n; EVAL redis.call('incr','n') 0", 2),
    ]) {
        let mut writer = Resp::connect(port.addr()).await;
        writer.send(commands).await;
        for _ in 1..replies {
            writer.reply().await;
        }
        writers.push(writer);
    }
    resp::until_held(ports[1].addr(), "0", "SET probe 1").await;
    let [mut publisher, mut gone] =
        [Resp::connect(ports[0].addr()).await, Resp::connect(ports[0].addr()).await];
    publisher.send("PUBLISH news 1; PING").await;
    gone.expect(&[("CLIENT SETNAME gone", "+OK")]).await;
    gone.send("INCR n").await;
    drop(gone);
    eventually(START, "the client that left is dropped", async || {
        ensure(!admin.run("CLIENT LIST").await.contains("name=gone"), "it is listed")
    })
    .await;
    admin.expect(&[("MGET n probe", r#"["0", $-1]"#), ("CLIENT UNPAUSE", "+OK")]).await;
    assert_eq!([publisher.reply().await, publisher.reply().await], [":0", "+PONG"]);
    join_all(writers.iter_mut().map(Resp::reply)).await;
    admin.expect(&[("GET n", r#""3""#), ("CLIENT PAUSE 100", "+OK"), ("GET n", r#""3""#)]).await;
    cluster.kill(2);
    admin.expect(&[("CLIENT PAUSE 1", "-ERR only 2 of 3 stores")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_lfu_policy_without_a_limit_counts_reads_from_the_moment_it_is_set() {
    let mut store = Server::flaredb();
    let mut client = store.start("--maxmemory-policy noeviction").await;
    client
        .expect(&[
            ("SET hot 1", "+OK"),
            ("OBJECT FREQ hot", "-ERR An LFU maxmemory policy is not selected"),
            ("CONFIG SET maxmemory-policy allkeys-lfu", "+OK"),
            ("OBJECT FREQ hot", ":5"),
        ])
        .await;
    eventually(START, "the reads are counted", async || {
        client.pipeline(&[("GET hot", "\"1"); 100]).await;
        let frequency = client.run("OBJECT FREQ hot").await;
        ensure(frequency[1..].parse::<u8>().is_ok_and(|it| it > 12), frequency)
    })
    .await;
    // Reads of many keys leave most of the others at their initial count.
    for first in (0..50_000).step_by(2500) {
        assert_eq!(
            client.run_with("MSET", first..first + 2500, |at| format!("{at} 1")).await,
            "+OK"
        );
    }
    for first in (40..50_000).step_by(2498) {
        client.run_with("MGET", first..first + 2498, |at| at.to_string()).await;
    }
    let mut unread = 0;
    for key in 0..40 {
        unread += u32::from(client.run(&format!("OBJECT FREQ {key}")).await == ":5");
    }
    assert!(unread >= 20, "{unread}");
    client
        .expect(&[
            ("CONFIG SET maxmemory-policy allkeys-lru", "+OK"),
            ("OBJECT FREQ hot", "-ERR An LFU maxmemory policy is not selected"),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_lfu_cache_keeps_its_hot_key_and_the_cli_finds_it() {
    let Some(tool) = Tool::find("redis-cli") else { return };
    let mut store = Server::flaredb();
    let mut client = store.start("--maxmemory 200kb --maxmemory-policy allkeys-lfu").await;
    client.expect(&[("MSET hot 1 cold 1", "+OK")]).await;
    eventually(START, "the reads are counted", async || {
        client.pipeline(&[("GET hot", "\"1"); 100]).await;
        let frequency = client.run("OBJECT FREQ hot").await;
        ensure(frequency[1..].parse::<u8>().is_ok_and(|it| it > 12), frequency)
    })
    .await;
    let report = store.cli(&tool, "--hotkeys").await;
    let first = report
        .lines()
        .find(|it| it.starts_with("hot key found"))
        .unwrap_or_else(|| panic!("{report}"));
    assert!(first.contains("hot\""), "{report}");
    for batch in 0..50 {
        assert_eq!(
            client.run_with("MSET", 0..10, |at| format!("{batch}:{at} {:01000}", 0)).await,
            "+OK"
        );
    }
    client.until_within("DBSIZE", 0..=210).await;
    client
        .expect(&[
            ("EXISTS hot", ":1"),
            ("CONFIG SET maxmemory-policy allkeys-random maxmemory 50kb", "+OK"),
        ])
        .await;
    client.until_within("DBSIZE", 1..=55).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_reaches_a_subscription_whose_reply_was_not_awaited() {
    let mut store = Server::flaredb();
    let mut client = store.start("").await;
    let pairs = (0..16).map(async |pair| {
        let (mut subscriber, mut publisher, mut missed) =
            (store.connect().await, store.connect().await, 0);
        for round in 0..200 {
            subscriber.expect(&[("PING", "+PONG")]).await;
            subscriber.send(&format!("SUBSCRIBE {pair}:{round}")).await;
            let is_missed = publisher.run(&format!("PUBLISH {pair}:{round} x")).await == ":0";
            missed += usize::from(is_missed);
            subscriber.send("UNSUBSCRIBE").await;
            while !subscriber.reply().await.contains("unsubscribe") {}
        }
        missed
    });
    assert_eq!(join_all(pairs).await.into_iter().sum::<usize>(), 0);

    client.run_with("HSET long", 0..100, |at| format!("{at:070} v")).await;
    client.run_with("HSET short", 0..100, |at| format!("{at} v")).await;
    for (key, fields) in [("long", 10), ("short", 100)] {
        assert_eq!(
            client.run(&format!("HSCAN {key} 0 COUNT 10")).await.matches("\"v\"").count(),
            fields
        );
    }
}
