//! Tests lifetimes and deadlines after the clocks of all stores have been corrected.

use super::{Cluster, Redis, Resp, resp};
use crate::cli::backup::step;
use crate::cli::import_redis::Valkey;
use crate::placement::shard_outages::flaredb;
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_proto::backup::load_request::Step;
use rdb_testkit::process::faketime_env;
use rdb_testkit::wait::ensure;
use std::sync::LazyLock;

const HOUR: std::ops::RangeInclusive<u64> = 3400..=3600;

#[expect(clippy::disallowed_methods, reason = "the client has the right time")]
fn now() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

async fn await_right_time(connection: &mut Resp) {
    eventually(START, "the store follows the correction", async || {
        let time = connection.run("TIME").await;
        let seconds = time.split('"').nth(1).and_then(|it| it.parse::<u64>().ok());
        ensure(seconds.is_some_and(|it| it.abs_diff(now()) < 100), time)
    })
    .await;
}

/// Starts stores whose clocks are two hours ahead.
async fn start_ahead(count: usize) -> Option<Redis> {
    start_at(count, "+2h").await
}

async fn start_at(count: usize, offset: &str) -> Option<Redis> {
    let mut cluster =
        Cluster::prepare(count, &["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"]);
    let (ports, file) = (resp::add_ports(&mut cluster), cluster.dir().join("faketime"));
    std::fs::write(&file, offset).unwrap();
    let settings =
        [("FAKETIME_TIMESTAMP_FILE", file.to_str().unwrap()), ("FAKETIME_CACHE_DURATION", "1")];
    let Some(env) = faketime_env(&settings) else {
        rdb_skip::skip(rdb_skip::Missing::Tool("libfaketime"));
        return None;
    };
    (0..count).for_each(|store| cluster.node_mut(store).set_env(env.clone()));
    cluster.start_all().await.unwrap();
    Some(Redis { cluster, ports })
}

/// Far enough ahead for stores with the wrong time, and the same throughout a test.
static DATE: LazyLock<u64> = LazyLock::new(|| now() + 3 * 3600);

/// The keys that get [`DATE`] before the correction.
const DATED: [&str; 6] = ["string", "counter", "{h}", "{h}copy", "{h}renamed", "native"];

/// Gives keys and fields lifetimes and dates in each database, and then corrects the clocks.
async fn correct(redis: &Redis, first: &str) {
    let date = *DATE;
    redis.cluster.cli_says(0, &["ns", "update", "cart", "--atomics", "local"], "").await;
    for (database, name) in [("0", first), ("1", "cart")] {
        let steps = [
            ("SET before v EX 3600", "+OK"),
            (&*format!("SET string v EXAT {date}"), "+OK"),
            (&format!("SET counter 1 PXAT {date}000"), "+OK"),
            ("INCR counter", ":2"),
            (&format!("SET relative v EXAT {date}"), "+OK"),
            ("EXPIRE relative 3600", ":1"),
            (&format!("HSETEX {{h}} EXAT {date} FIELDS 2 date 1 other 1"), ":1"),
            (&format!("EXPIREAT {{h}} {date}"), ":1"),
            ("HINCRBY {h} date 1", ":2"),
            ("HSETEX {h} EX 3600 FIELDS 1 other 1", ":1"),
            ("COPY {h} {h}moved", ":1"),
            ("RENAME {h}moved {h}renamed", "+OK"),
            ("COPY {h} {h}copy", ":1"),
            ("SET native v", "+OK"),
        ];
        redis.select(0, database).await.expect(&steps).await;
        let txn = serde_json::json!({
            "success": [{"set_expiry": {"key": "native", "expires_at_ms": date * 1000}}]
        });
        let (address, path) = (redis.cluster.http_addr(0), format!("/v1/txn/{name}"));
        let json = [("content-type".to_owned(), "application/json".to_owned())];
        let body = txn.to_string();
        let sent = rdb_testkit::http::send(address, "POST", &path, &json, body.as_bytes());
        let sent = sent.await.unwrap();
        assert_eq!(sent.status, 200, "{}", sent.body);
    }
    let backup = redis.cluster.dir().join("early.backup");
    let backup = backup.to_str().unwrap();
    redis.cluster.cli_says(0, &["backup", "create", backup], "").await;
    let restore = ["backup", "restore", backup, "-n", "cart", "--as", "early"];
    redis.cluster.cli_says(0, &restore, "early").await;
    set_clocks_back(redis);
}

fn set_clocks_back(redis: &Redis) {
    let [file, corrected] = ["faketime", "faketime.new"].map(|it| redis.cluster.dir().join(it));
    std::fs::write(&corrected, "+0").unwrap();
    std::fs::rename(corrected, file).unwrap();
}

/// Sets keys with one date, which take a while to move.
async fn set_many(client: &mut Resp, count: usize, date: u64) {
    let commands = Vec::from_iter((0..count).map(|key| format!("SET {key} v EXAT {date}")));
    client.pipeline(&Vec::from_iter(commands.iter().map(|it| (&**it, "+OK")))).await;
}

async fn await_time(seconds: u64) {
    eventually(START, "the old deadline passes", async || ensure(now() > seconds, "early")).await;
}

async fn await_listener(redis: &Redis, store: usize) {
    let address = redis.ports[store].addr();
    let connect =
        async || tokio::net::TcpStream::connect(&address).await.map_err(|it| it.to_string());
    eventually(START, "the store listens", connect).await;
}

async fn check_dates(client: &mut Resp) {
    for key in DATED {
        client.until_within(&format!("EXPIRETIME {key}"), *DATE..=*DATE).await;
    }
    for key in ["{h}", "{h}copy", "{h}renamed"] {
        let read = format!(
            "EVAL_RO return(redis.call('HEXPIRETIME',KEYS[1],'FIELDS',1,'date')[1]) 1 {key}"
        );
        client.until_within(&read, *DATE..=*DATE).await;
    }
}

async fn check(redis: &Redis) {
    for store in 0..redis.ports.len() {
        await_right_time(&mut redis.connect(store).await).await;
    }
    for (store, database) in (0..redis.ports.len()).flat_map(|it| [(it, "0"), (it, "1")]) {
        let (mut client, at) = (redis.select(store, database).await, now() + 3600);
        let steps = [
            (&*format!("SET a v EXAT {at}"), "+OK"),
            ("EXPIRETIME a", &format!(":{at}")),
            ("SET b v", "+OK"),
            (&format!("EXPIREAT b {at}"), ":1"),
            (&format!("SET past v EXAT {}", now() - 10), "+OK"),
            ("EXISTS a b past", ":2"),
            ("SET lock v PX 100", "+OK"),
        ];
        client.expect(&steps).await;
        for key in ["a", "b", "before", "relative"] {
            client.until_within(&format!("TTL {key}"), HOUR).await;
        }
        check_dates(&mut client).await;
        let lifetime = "EVAL_RO return(redis.call('HTTL',KEYS[1],'FIELDS',1,'other')[1]) 1 {h}";
        client.until_within(lifetime, HOUR).await;
        client.until_within("EXISTS lock", 0..=0).await;
        let id = [("flaredb-request-id".to_owned(), uuid::Uuid::now_v7().to_string())];
        let path = if database == "0" { "/v1/kv/default/k" } else { "/v1/kv/cart/k" };
        let put = rdb_testkit::http::send(redis.cluster.http_addr(store), "PUT", path, &id, b"v");
        let put = put.await.unwrap();
        assert!(put.status < 300, "{}", put.body);
    }
    check_dates(&mut redis.select(0, "early").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correction_keeps_lifetimes_and_moves_deadlines_also_after_a_restart_and_in_a_backup() {
    for count in [1, 3] {
        let Some(mut redis) = start_ahead(count).await else { return };
        correct(&redis, "default").await;
        check(&redis).await;
        redis.cluster.cli_says(0, &["status"], "which have been set back").await;

        let all = Vec::from_iter(0..count);
        redis.cluster.kill_all(&all);
        redis.cluster.restart_all(&all).await;
        check(&redis).await;

        let backup = redis.cluster.dir().join("all.backup");
        let (backup, other) = (backup.to_str().unwrap(), Redis::start(1, &[]).await);
        redis.cluster.cli_says(0, &["backup", "create", backup], "").await;
        for target in [&redis, &other] {
            let restore = ["backup", "restore", backup, "-n", "cart", "--as", "copy"];
            target.cluster.cli_says(0, &restore, "copy").await;
            let mut client = target.select(0, "copy").await;
            client.until_within("TTL before", HOUR).await;
            check_dates(&mut client).await;
        }
        for name in ["default", "cart", "early"] {
            flaredb(&redis.cluster, &["verify", name, "--deep"]).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correction_holds_in_shards_through_stores_without_a_replica_and_across_both_switches() {
    let Some(redis) = start_ahead(3).await else { return };
    let cli = async |command: &str| {
        let args = Vec::from_iter(command.split(' ').chain(["--timeout", "30s"]));
        flaredb(&redis.cluster, &args).await.unwrap();
    };
    cli("ns create slots --slot-shards 4 --replicas 1").await;
    cli("cluster databases 0=slots --yes").await;
    correct(&redis, "slots").await;
    check(&redis).await;
    for mode in ["eventual", "strong"] {
        cli(&format!("ns set-mode slots {mode}")).await;
        check(&redis).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_from_a_server_with_the_right_time_keeps_its_lifetimes() {
    let Some(redis) = start_ahead(1).await else { return };
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let steps = [
        ("SET session v EX 3600", "+OK"),
        ("HSETEX h EX 3600 FIELDS 1 f v", ":1"),
        ("EXPIRE h 3600", ":1"),
    ];
    source.redis.expect(&steps).await;
    // The first is loaded, and the second has data, so it is written in place.
    let (url, names) = (format!("{}/0", source.url()), ["imported", "default"]);
    redis.connect(0).await.expect(&[("SET earlier v", "+OK")]).await;
    for name in names {
        flaredb(&redis.cluster, &["import", &url, "-n", name]).await.unwrap();
    }
    correct(&redis, "default").await;
    check(&redis).await;
    for name in names {
        let mut client = redis.select(0, name).await;
        for read in [
            "TTL session",
            "TTL h",
            "EVAL_RO return(redis.call('HTTL',KEYS[1],'FIELDS',1,'f')[1]) 1 h",
        ] {
            client.until_within(read, HOUR).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_replica_that_is_cut_off_moves_its_dates_itself() {
    let Some(mut redis) = start_ahead(3).await else { return };
    redis.select(2, "1").await.expect(&[(&*format!("SET k v EXAT {}", *DATE), "+OK")]).await;
    let address = redis.cluster.http_addr(2);
    let version = async || {
        let sent = rdb_testkit::http::send(address, "GET", "/v1/kv/cart/k", &[], b"").await;
        let sent = sent?;
        ensure(sent.status == 200, &sent.body).map(|()| sent.header("etag").to_owned())
    };
    let before = version().await.unwrap();
    redis.cluster.kill_all(&[0, 1, 2]);
    set_clocks_back(&redis);
    redis.cluster.launch(2);
    eventually(START, "the date is moved", async || ensure(version().await? != before, "not yet"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_date_survives_if_its_old_deadline_passes_while_the_stores_are_stopped() {
    for count in [1, 3] {
        let Some(mut redis) = start_ahead(count).await else { return };
        let (all, last) = (Vec::from_iter(0..count), count - 1);
        let mut clients = [redis.select(last, "0").await, redis.select(last, "1").await];
        let passes_at = now() + 10;
        let date = passes_at + 2 * 3600;
        for client in &mut clients {
            let steps = [
                (&*format!("SET k v EXAT {date}"), "+OK"),
                (&format!("HSETEX h EXAT {date} FIELDS 1 f v"), ":1"),
                ("SADD s old", ":1"),
                (&format!("EXPIREAT s {date}"), ":1"),
                ("SET lock v EX 9", "+OK"),
            ];
            client.expect(&steps).await;
        }
        redis.cluster.kill_all(&all);
        set_clocks_back(&redis);
        await_time(passes_at + 5).await;

        // An eventual replica takes a write before it has heard from any other.
        redis.cluster.launch(last);
        await_listener(&redis, last).await;
        let steps = [("EXISTS k h s lock", ":3"), ("SADD s new", ":1"), ("SCARD s", ":2")];
        redis.select(last, "1").await.expect(&steps).await;
        redis.cluster.restart_all(&all[..last]).await;
        redis.select(0, "0").await.expect(&[("SADD s new", ":1")]).await;
        for (store, database) in all.iter().flat_map(|it| [(*it, "0"), (*it, "1")]) {
            let mut client = redis.select(store, database).await;
            client.until_within("EXPIRETIME k", date..=date).await;
            client.until_within("SCARD s", 2..=2).await;
            client.until_within("HLEN h", 1..=1).await;
            client.expect(&[("EXISTS lock", ":0")]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_has_missed_advance_clock_brings_no_date_back() {
    let Some(mut redis) = start_at(3, "-2h").await else { return };
    let write = format!("SET k v EXAT {}", now() - 3600);
    redis.select(2, "1").await.expect(&[(&*write, "+OK")]).await;
    redis.select(0, "1").await.until_within("EXISTS k", 1..=1).await;
    redis.cluster.kill_all(&[2]);
    // It also reports the store that is down.
    redis.cluster.cli_says(0, &["advance-clock", "--yes"], "hybrid_unix_ms").await;
    redis.cluster.cli_says(0, &["status"], "which have been set back").await;
    redis.cluster.restart_all(&[2]).await;
    redis.select(2, "1").await.expect(&[("SET later v", "+OK")]).await;
    for store in 0..3 {
        let mut client = redis.select(store, "1").await;
        client.until_within("EXISTS later", 1..=1).await;
        client.until_within("EXISTS k", 0..=0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_switch_nor_a_large_write_lets_a_date_pass_after_a_stop() {
    let Some(mut redis) = start_ahead(1).await else { return };
    let (mut client, passes_at) = (redis.connect(0).await, now() + 15);
    let date = (passes_at + 2 * 3600).to_string();
    // These take so long to move that the seal, which advances the time of their region, arrives meanwhile.
    set_many(&mut client, 10_000, passes_at + 2 * 3600).await;
    client.expect(&[("SADD large old", ":1"), (&format!("EXPIREAT large {date}"), ":1")]).await;
    // Its rows are still being put in place when the store is killed.
    let members = (0..100_000).map(|it| it.to_string());
    let add = Vec::from_iter(["SADD", "large"].map(String::from).into_iter().chain(members));
    assert_eq!(client.call(&add).await, ":100000");
    redis.cluster.kill_all(&[0]);
    set_clocks_back(&redis);
    await_time(passes_at).await;
    redis.cluster.launch(0);
    let switch = ["ns", "set-mode", "cart", "strong", "--timeout", "30s"];
    eventually(START, "the switch ends", async || flaredb(&redis.cluster, &switch).await).await;
    let steps = [("SET later v", "+OK"), ("DBSIZE", ":10002"), ("SCARD large", ":100001")];
    redis.connect(0).await.expect(&steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_has_its_date_in_replies_and_backups_before_that_is_moved() {
    let Some(mut redis) = start_ahead(1).await else { return };
    let (mut client, date) = (redis.connect(0).await, *DATE);
    set_many(&mut client, 60_000, date - 1).await;
    let dated = format!("HSETEX h EXAT {date} FIELDS 1 date v");
    client.expect(&[(&*dated, ":1"), ("HSETEX h EX 7200 FIELDS 1 other v", ":1")]).await;
    redis.cluster.kill_all(&[0]);
    set_clocks_back(&redis);
    redis.cluster.restart_all(&[0]).await;

    let read = "EVAL_RO return(redis.call('HEXPIRETIME','h','FIELDS',1,'date')[1]) 1 h";
    let steps = [(read, &*format!(":{date}"))];
    let backup = redis.cluster.dir().join("all.backup");
    let backup = backup.to_str().unwrap();
    redis.connect(0).await.expect(&steps).await;
    flaredb(&redis.cluster, &["backup", "create", backup]).await.unwrap();
    let restore = ["backup", "restore", backup, "-n", "default", "--as", "copy"];
    flaredb(&redis.cluster, &restore).await.unwrap();
    redis.select(0, "copy").await.expect(&steps).await;
    flaredb(&redis.cluster, &["verify", "copy", "--deep"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_fails_if_the_clocks_are_set_back_before_it_ends() {
    let Some(redis) = start_ahead(1).await else { return };
    let client = crate::cli::real_stores::client(&redis.cluster);
    let next =
        [("a", Step::Records(Default::default())), ("bb", Step::Publish(Default::default()))];
    for (name, _) in &next {
        step(&client, name, Step::Begin(Default::default())).await.unwrap();
    }
    set_clocks_back(&redis);
    await_right_time(&mut redis.connect(0).await).await;
    for (name, next) in next {
        let error = step(&client, name, next).await.unwrap_err().to_string();
        assert!(error.contains("the clocks were set back"), "{name}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_read_nor_a_switch_overtakes_the_moves_of_eventual_dates() {
    for switches in [false, true] {
        let Some(redis) = start_ahead(1).await else { return };
        let (mut client, passes_at) = (redis.select(0, "1").await, now() + 20);
        set_many(&mut client, 40_000, passes_at + 2 * 3600).await;
        await_time(passes_at - 5).await;
        set_clocks_back(&redis);
        await_right_time(&mut client).await;
        if switches {
            let switch = ["ns", "set-mode", "cart", "strong", "--timeout", "30s"];
            eventually(START, "the switch", async || flaredb(&redis.cluster, &switch).await).await;
            await_time(passes_at).await;
        } else {
            redis.cluster.pause(0);
            await_time(passes_at).await;
            redis.cluster.resume(0);
        }
        // This key moves last.
        eventually(START, "the dates have moved", async || {
            let found = client.run("EXISTS 9999").await;
            assert_ne!(found, ":0");
            ensure(found == ":1", found)
        })
        .await;
        client.until_within("DBSIZE", 40_000..=40_000).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_replica_postpones_a_date_that_arrives_after_its_old_deadline() {
    let Some(mut redis) = start_ahead(3).await else { return };
    let mut client = redis.select(0, "1").await;
    client.expect(&[("SADD early old", ":1"), ("SADD late old", ":1")]).await;
    redis.select(2, "1").await.until_within("EXISTS early late", 2..=2).await;
    redis.cluster.kill_all(&[2]);
    let passes_at = now() + 15;
    for key in ["early", "late"] {
        client.expect(&[(&*format!("EXPIREAT {key} {}", passes_at + 2 * 3600), ":1")]).await;
    }
    // These come between the dates and their moves.
    set_many(&mut client, 20_000, *DATE).await;
    set_clocks_back(&redis);
    await_time(passes_at).await;
    client.expect(&[("SET expires v PX 1", "+OK")]).await;

    // One set gets a member before its date arrives, and both get one afterwards.
    [0, 1].into_iter().for_each(|store| redis.cluster.pause(store));
    redis.cluster.launch(2);
    await_listener(&redis, 2).await;
    let mut returned = redis.select(2, "1").await;
    returned.expect(&[("SADD early first", ":1")]).await;
    [0, 1].into_iter().for_each(|store| redis.cluster.resume(store));
    returned.until_within("EXISTS 0", 1..=1).await;
    returned.expect(&[("SADD early new", ":1"), ("SADD late new", ":1")]).await;
    for client in [&mut returned, &mut client] {
        client.until_within("SCARD early", 3..=3).await;
        client.until_within("SCARD late", 2..=2).await;
    }
}
