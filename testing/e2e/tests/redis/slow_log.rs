//! Tests the slow log. A delay between the stores, or a script that runs into its limit, gives each phase a lower bound.

use super::Redis;
use rdb_client::{Client, PutOptions, ReadOptions};
use rdb_e2e::calls::Plain;
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS, START};
use rdb_e2e::wait::eventually;
use rdb_e2e::{http, resp};
use rdb_proto::kv::{PutRequest, TxnOp, TxnRequest, WatchRequest};
use rdb_proto::slowlog::SlowRequest;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;
use std::time::Duration;

const DELAY: Duration = Duration::from_millis(10);
const SCRIPT_TIMEOUT: Duration = Duration::from_millis(100);
const ENDLESS: &str = "while true do end";

async fn requests(client: &Client) -> Vec<SlowRequest> {
    let logs = client.slow_requests(None).await.unwrap();
    logs.into_iter().flat_map(|log| log.requests).collect()
}

/// The slow request for a key, once a store has recorded it.
async fn request_for(client: &Client, key: &str) -> SlowRequest {
    let request = eventually(START, key, async || {
        let all = requests(client).await;
        all.iter().find(|it| it.key == key).cloned().ok_or(format!("{all:?}"))
    });
    let request = request.await;
    let phases = request.phases.iter().map(|phase| phase.duration_us);
    assert_eq!(phases.sum::<u64>(), request.duration_us, "{request:?}");
    request
}

fn time_in(request: &SlowRequest, name: &str) -> Duration {
    let phases = request.phases.iter().filter(|phase| phase.name == name);
    Duration::from_micros(phases.map(|phase| phase.duration_us).sum())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_every_protocol_show_where_their_time_went() {
    let flags = "--slowlog-threshold 1ms --script-timeout 100ms --quorum-timeout 1m --request-timeout 1m \
        --seal-timeout 1m --namespace-mode cart=eventual --resp-db 1=cart";
    let mut cluster = Cluster::prepare(3, &Vec::from_iter(flags.split(' ').chain(SLOW_ELECTIONS)));
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(DELAY).await;
    cluster.start_all().await.unwrap();
    let mut redis = Redis { cluster, ports };
    let (cluster, client) = (&redis.cluster, redis.cluster.client());
    client.put("default", "first", "v", PutOptions::default()).await.unwrap();
    let leader = cluster.leader_of(DATA).await;
    let follower = cluster.other_than(&[leader]);

    client.put("default", "kQ7z-batch", "vX9w", PutOptions::default()).await.unwrap();
    client.get("default", "kQ7z-get", ReadOptions::default()).await.unwrap();
    let txn = TxnRequest::of([TxnOp::increment("kQ7z-txn", 1)]);
    Plain::on(cluster, follower).await.kv.clone().txn(txn).await.unwrap();
    let path = "/v1/kv/default/kQ7z-http";
    http::send(cluster.http_addr(leader), "PUT", path, &[], b"vX9w").await.unwrap();
    let mut connection = redis.connect(follower).await;
    let steps = [("SET kQ7z-set vX9w", "+OK"), ("HSET kQ7z-hash vX9w vX9w", ":1")];
    connection.expect(&steps).await;
    for (key, described, phase) in [
        ("kQ7z-batch", "grpc Put", "replication"),
        ("kQ7z-get", "grpc Get", "read_barrier"),
        ("kQ7z-txn", "grpc Txn", "replication"),
        ("kQ7z-http", "http Put", "replication"),
        ("kQ7z-set", "resp set", "replication"),
        ("kQ7z-hash", "resp hset", "replication"),
    ] {
        let request = request_for(&client, key).await;
        let SlowRequest { protocol, operation, namespace, result, .. } = &request;
        let found = format!("{protocol} {operation} {namespace} {result}");
        assert_eq!(found, format!("{described} default OK"));
        assert!(time_in(&request, phase) >= DELAY, "{request:?}");
    }

    // A script runs at the leader, whichever store receives it.
    for store in [leader, follower] {
        let key = format!("kQ7z-script-{store}");
        let reply = redis.connect(store).await.call(&["EVAL", ENDLESS, "1", &key]).await;
        assert!(reply.starts_with("-ERR the script exceeded"), "{reply}");
        let request = request_for(&client, &key).await;
        assert_eq!(request.result, "ERR");
        assert!(time_in(&request, "execution") >= SCRIPT_TIMEOUT, "{request:?}");
    }

    // The first attempt of a blocking command is timed, and so is opening a watch. Their waits are not.
    let mut waiter = redis.block(follower, "BLPOP queue 0").await;
    let watch = WatchRequest { key: "watched".into(), ..WatchRequest::default() };
    let mut kv = Plain::on(cluster, follower).await.kv.clone();
    let mut watch = kv.watch(watch).await.unwrap().into_inner();
    client.reset_slow_log(None).await.unwrap();
    connection.expect(&[("RPUSH queue item", ":1"), ("SET watched v", "+OK")]).await;
    assert_eq!(waiter.reply().await, r#"["queue", "item"]"#);
    while watch.message().await.unwrap().unwrap().events.is_empty() {}
    drop(watch);
    let all = requests(&client).await;
    let has = |operation| all.iter().any(|request| request.operation == operation);
    assert!(has("rpush") && !has("blpop") && !has("Watch"), "{all:?}");

    // A seal takes several round trips, so it holds one of the writes that follow each other.
    let mut cart = redis.select(follower, "cart").await;
    let write = async {
        let mut has_used_disk = false;
        loop {
            cart.expect(&[("SET held v", "+OK")]).await;
            let latest = cart.run("SLOWLOG GET 3").await;
            has_used_disk |= latest.contains("disk=");
            if latest.contains("switch=") && has_used_disk {
                break;
            }
        }
    };
    let switches = async {
        for mode in [Mode::Strong, Mode::Eventual].into_iter().cycle().take(20) {
            switch(&client, "cart", mode).await.unwrap();
        }
    };
    tokio::select! {
        () = write => {}
        () = switches => panic!("no write was held"),
    }

    // Without a quorum, a write waits until there is a leader again. One whose client gives up is recorded too.
    let others = Vec::from_iter((0..3).filter(|store| *store != follower));
    redis.cluster.move_leader(DATA, leader).await;
    redis.cluster.kill_all(&others);
    connection.write(b"SET kQ7z-leaderless v\r\n").await;
    // Without a request id, a write that is sent on the dead leader's connection would fail at once.
    let request_id = uuid::Uuid::now_v7().as_bytes().to_vec().into();
    let put = PutRequest { key: "kQ7z-abandoned".into(), request_id, ..PutRequest::default() };
    let put = kv.put(rdb_testkit::cluster::timed(put, Duration::from_secs(60)));
    tokio::time::timeout(Duration::from_secs(1), put).await.unwrap_err();
    redis.cluster.restart_all(&others).await;
    assert_eq!(connection.reply().await, "+OK");
    let request = request_for(&client, "kQ7z-leaderless").await;
    assert!(time_in(&request, "leader") >= DELAY, "{request:?}");
    let request = request_for(&client, "kQ7z-abandoned").await;
    assert!(request.result != "OK" && time_in(&request, "unanswered") >= DELAY, "{request:?}");

    let log = redis.cluster.says(follower, "slow request").await;
    assert!(log.contains("phases=") && !log.contains("kQ7z") && !log.contains("vX9w"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slowlog_has_the_replies_of_redis_and_a_threshold_that_reloads() {
    let mut cluster = Cluster::prepare(1, &["--script-timeout", "20ms"]);
    let file = cluster.dir().join("flaredb.toml");
    let configure = |threshold: &str| {
        std::fs::write(&file, format!("[slowlog]\nthreshold = \"{threshold}\"\n")).unwrap();
    };
    configure("0");
    cluster.node_mut(0).set_flag("--config", &file.display().to_string());
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let redis = Redis { cluster, ports };
    let (mut connection, client) = (redis.connect(0).await, redis.cluster.client());
    let long_key = "k".repeat(200);
    let script = ["EVAL_RO", ENDLESS, "1", &long_key, "vX9w"];
    connection.call(&script).await;
    connection
        .expect(&[
            ("SLOWLOG LEN", ":0"),
            (
                "CONFIG GET slowlog-*",
                r#"["slowlog-log-slower-than", "-1", "slowlog-max-len", "256"]"#,
            ),
            ("SLOWLOG GET -2", "-ERR count should be greater than or equal to -1"),
            ("SLOWLOG GET 1 2", "-ERR unknown subcommand"),
            ("SLOWLOG HELP", "[+SLOWLOG <subcommand>"),
            ("CLIENT SETNAME app", "+OK"),
        ])
        .await;

    configure("20ms");
    client.reload().await.unwrap();
    connection.call(&script).await;
    // A script's own error code may be a value.
    assert!(
        connection.call(&["EVAL_RO", "return {err = ARGV[1]}", "0", "vX9w"]).await.contains("vX9w")
    );
    assert!(!connection.run("INFO errorstats").await.contains("vX9w"));
    configure("1h");
    client.reload().await.unwrap();

    let entries = connection.run("SLOWLOG GET -1").await;
    let request = request_for(&client, &long_key[..128]).await;
    let SlowRequest { id, started_at_ms, duration_us, client_address, .. } = &request;
    let (phases, seconds) = (request.describe_phases(), started_at_ms / 1000);
    let details = format!("({phases} protocol=resp namespace=default operations=1 result=ERR)");
    let command = format!(r#"["EVAL_RO", "{}...", "{details}"]"#, &long_key[..128]);
    let entry =
        format!(r#"[:{id}, :{seconds}, :{duration_us}, {command}, "{client_address}", "app"]"#);
    assert!(entries.contains(&entry) && !entries.contains("vX9w"), "{entries}");
    let steps = [("SLOWLOG GET 0", "[]"), ("SLOWLOG RESET", "+OK"), ("SLOWLOG GET", "[]")];
    connection.expect(&steps).await;
    connection.call(&script).await;
    assert_eq!(requests(&client).await, []);
}
