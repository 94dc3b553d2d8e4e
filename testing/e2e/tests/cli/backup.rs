//! Backs up and restores real clusters.

use super::real_stores::{TIMEOUT, client, endpoints, json, prepare, put_all, records, start};
use super::{flaredb, run, run_with_input};
use futures::StreamExt;
use rdb_client::{Change, Client, NamespaceOptions, PutOptions, WatchOptions};
use rdb_proto::backup::{Begin, LoadRequest, Record, Records, load_request::Step};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::wait::{ensure, eventually};
use rdb_types::Reason;
use serde_json::{Value, json};
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const EVENTUAL_CART: [&str; 2] = ["--namespace-mode", "cart=eventual"];

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

fn numbered(count: u32, value_bytes: usize) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    (0..count).map(move |number| (number.to_be_bytes().into(), vec![number as u8; value_bytes]))
}

async fn put(
    client: &Client,
    namespace: &str,
    key: &'static str,
    value: &str,
) -> rdb_client::PutResponse {
    client.put(namespace, key, value.to_owned(), PutOptions::default()).await.unwrap()
}

/// The listed conflicts, without the stores that hold them.
fn conflicts(cluster: &Cluster) -> Vec<Value> {
    let mut rows: Vec<Value> =
        serde_json::from_value(json(&endpoints(cluster), &["conflicts", "cart"])).unwrap();
    rows.iter_mut().for_each(|row| drop(row["stores"].take()));
    rows
}

/// The runbook for a lost cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores_everything_into_a_cluster_of_another_size() {
    let mut old = prepare(2, &EVENTUAL_CART);
    let mesh = Mesh::between(&mut old.nodes, Duration::ZERO).await.unwrap();
    old.start_all().await.unwrap();
    let (source, from) = (client(&old), endpoints(&old));
    json(&from, &["ns", "create", "bank", "--mode", "strong"]);
    json(&from, &["ns", "create", "empty", "--mode", "eventual"]);
    put_all(&source, "bank", numbered(1500, 1000)).await;
    json(&from, &["put", "expiring", "v", "--ttl", "1h"]);
    // Records written before this update still have no expiry.
    json(&from, &["ns", "update", "bank", "--ttl", "7d"]);
    json(&from, &["ns", "update", "cart", "--durability", "relaxed", "--max-lag", "5s"]);
    // The restore creates `empty`, and finds that `cart` exists.
    for namespace in ["cart", "empty"] {
        json(&from, &["ns", "update", namespace, "--atomics", "local"]);
    }
    for store in 0..2 {
        put(&source.on_endpoint(store), "cart", "deleted", "v").await;
    }
    mesh.isolate(1);
    put(&source.on_endpoint(0), "cart", "both", "one side").await;
    put(&source.on_endpoint(1), "cart", "both", "other side").await;
    source.delete("cart", "deleted", Default::default()).await.unwrap();
    mesh.heal();
    let converged = async || {
        let verified = run(&from, &["verify", "cart"]);
        ensure(verified.code == 0, verified.err)
    };
    eventually(TIMEOUT, "the replicas are equal", converged).await.unwrap();

    let file = path(&old, "all.backup");
    let created = json(&from, &["backup", "create", &file]);
    assert_eq!(created["missed_stores"], json!([]));
    assert_eq!(json("127.0.0.1:1", &["backup", "verify", &file]), created);
    assert_eq!(json(&from, &["status"])["last_backup_ms"], created["created_at_ms"]);
    let metric = async || {
        let seconds = old.metric(1, "flaredb_last_backup_timestamp_seconds").await?;
        let created_at_ms: u64 = created["created_at_ms"].as_str().unwrap().parse().unwrap();
        ensure(seconds as u64 == created_at_ms / 1000, seconds.to_string())
    };
    eventually(TIMEOUT, "every store exports the time", metric).await.unwrap();
    assert!(fs::metadata(&file).unwrap().len() < 200_000, "it is not compressed");

    let new = start(3, &EVENTUAL_CART).await;
    let (target, to) = (client(&new), endpoints(&new));
    json(&to, &["backup", "restore", &file]);
    for namespace in ["default", "bank", "cart", "empty"] {
        let expected = records(&source, namespace).await;
        for store in 0..3 {
            assert_eq!(records(&target.on_endpoint(store), namespace).await, expected);
        }
        let [before, after] = [&from, &to].map(|at| json(at, &["ns", "describe", namespace]));
        for field in ["mode", "policies", "keys", "state", "restoring"] {
            assert_eq!(before[field], after[field], "{field} of {namespace}");
        }
        assert_eq!(run(&to, &["verify", "-n", namespace]).code, 0);
    }
    let listed = conflicts(&new);
    assert_eq!(listed, conflicts(&old));
    let lost = listed.iter().find(|row| row["key"] == "both").unwrap();
    json(&to, &["conflicts", "cart", "restore", lost["id"].as_str().unwrap(), "--overwrite"]);
    assert_eq!(json(&to, &["-n", "cart", "get", "both"])["value"], lost["value"]);

    let again = run(&to, &["backup", "restore", &file]);
    assert_eq!(again.code, 1);
    assert!(again.err.contains("hold data: default, cart, bank"), "{}", again.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_is_one_point_in_time_and_names_missed_stores() {
    let mut cluster = start(3, &EVENTUAL_CART).await;
    let (client, at) = (client(&cluster), cluster.addr(0).to_string());
    json(&at, &["ns", "update", "cart", "--durability", "relaxed"]);
    put_all(&client, "default", numbered(300, 10_000)).await;
    put(&client, "later", "counter", "0").await;
    put(&client, "default", "counter", "0").await;
    let (stop, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
    // `default` is read first and written first. Without one snapshot, `later` would be ahead.
    let load = async {
        for number in (1..).take_while(|_| !stop.load(SeqCst)) {
            for namespace in ["default", "later"] {
                put(&client, namespace, "counter", &u64::to_string(&number)).await;
            }
            put(&client.on_endpoint(2), "cart", "counter", &number.to_string()).await;
            acknowledged.store(number, SeqCst);
        }
    };
    let file = path(&cluster, "loaded.backup");
    let backup = async {
        let running = async || ensure(acknowledged.load(SeqCst) > 3, "no load");
        eventually(TIMEOUT, "the load runs", running).await.unwrap();
        let (before, at, file) = (acknowledged.load(SeqCst), at.clone(), file.clone());
        tokio::task::spawn_blocking(move || json(&at, &["backup", "create", &file])).await.unwrap();
        stop.store(true, SeqCst);
        before
    };
    let ((), before) = tokio::join!(load, backup);
    let counters = ["default", "later", "cart"].map(|namespace| {
        let copy = format!("{namespace}-copy");
        json(&at, &["backup", "restore", &file, "-n", namespace, "--as", &copy]);
        run(&at, &["-n", &copy, "get", "counter"]).out().parse::<u64>().unwrap()
    });
    assert!(counters.iter().all(|counter| *counter >= before), "{counters:?} < {before}");
    assert!((counters[1]..=counters[1] + 1).contains(&counters[0]), "{counters:?}");

    cluster.kill(2);
    let partial = run(&at, &["backup", "create", &file, "-n", "cart", "-o", "json"]);
    assert!(partial.code == 1 && partial.err.contains("store 3"), "{}", partial.err);
    assert_eq!(run(&at, &["backup", "verify", &file]).code, 1);
    assert_eq!(run(&at, &["export", "-n", "cart"]).code, 1);
    assert_eq!(run(&at, &["export", "-n", "cart", "--accept-missing"]).code, 0);
    let listed = json(&at, &["backup", "verify", &file, "--accept-missing"]);
    let previous = json(&at, &["backup", "verify", &format!("{file}.previous")]);
    assert_eq!(previous["missed_stores"], json!([]));
    assert_eq!(listed["missed_stores"], json!([3]));
    assert_eq!(listed["namespaces"].as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_waits_for_eventual_writes_that_have_not_arrived() {
    let mut cluster = prepare(3, &EVENTUAL_CART);
    let _mesh = Mesh::between(&mut cluster.nodes, Duration::from_millis(20)).await.unwrap();
    cluster.start_all().await.unwrap();
    let client = client(&cluster);
    put(&client.on_endpoint(2), "cart", "first", "v").await;
    // Megabytes take many round trips to replicate, and a status request only one.
    put_all(&client.on_endpoint(2), "cart", numbered(24, 500_000)).await;
    let created =
        json(&cluster.addr(0).to_string(), &["backup", "create", "/dev/null", "-n", "cart"]);
    assert_eq!(created["namespaces"][0]["records"], "25");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_and_watch_positions_are_rejected_after_a_restore() {
    let (old, mut new) = tokio::join!(start(1, &[]), start(1, &[]));
    let (source, target) = (client(&old), client(&new));
    let version = put(&source, "default", "k", "v").await.version;
    let backup = run(&endpoints(&old), &["backup", "create", "-"]);
    let later = put(&source, "default", "k", "lost").await.receipt.unwrap().revision;
    let mut open = target.watch("default", WatchOptions::default());
    let token = open.next().await.unwrap().unwrap().session;
    let restored = run_with_input(&endpoints(&new), &["backup", "restore", "-"], &backup.out);
    assert_eq!(restored.code, 0, "{}", restored.err);

    let swap =
        target.compare_and_swap("default", "k", version, Change::Delete, PutOptions::default());
    assert!(!swap.await.unwrap().success);
    let ended = open.filter_map(async |message| message.err()).boxed().next().await;
    assert_eq!(ended.unwrap().reason, Some(Reason::Compacted));
    for restart in [false, true] {
        if restart {
            new.kill(0);
            new.restart(0).await.unwrap();
        }
        for (from_revision, session) in [(later, Default::default()), (0, token.clone())] {
            let options =
                WatchOptions::default().with_from_revision(from_revision).with_session(session);
            let first = target.watch("default", options).next().await.unwrap();
            assert_eq!(first.unwrap_err().reason, Some(Reason::Compacted));
        }
    }
    let mut fresh = target.watch("default", WatchOptions::default());
    fresh.next().await.unwrap().unwrap();
    put(&target, "default", "k", "new").await;
    assert!(fresh.any(async |message| !message.unwrap().events.is_empty()).await);
}

pub(crate) async fn step(
    client: &Client,
    namespace: &str,
    step: Step,
) -> Result<rdb_proto::backup::LoadResponse, rdb_client::ClientError> {
    client
        .load_step(LoadRequest {
            namespace: namespace.into(),
            load_id: namespace.len() as u64,
            step: Some(step),
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_load_is_invisible_until_a_rerun_or_an_abort_deletes_it() {
    let mut cluster = start(1, &EVENTUAL_CART).await;
    let (client, at, file) = (client(&cluster), endpoints(&cluster), path(&cluster, "all.backup"));
    put(&client, "cart", "k", "saved").await;
    json(&at, &["backup", "create", &file]);
    put(&client, "cart", "k", "live").await;
    let loaded = numbered(5000, 1).map(|(key, value)| Record {
        key: key.into(),
        value: value.into(),
        ..Record::default()
    });
    let loaded = Step::Records(Records { records: loaded.collect() });
    for namespace in ["default", "cart"] {
        step(&client, namespace, Step::Begin(Begin { replace: true, ..Begin::default() }))
            .await
            .unwrap();
        step(&client, namespace, loaded.clone()).await.unwrap();
    }
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert_eq!(records(&client, "default").await, []);
    assert_eq!(records(&client, "cart").await, [("k".into(), "live".into(), 0)]);
    let names = |listed: &Value| {
        Vec::from_iter(listed.as_array().unwrap().iter().map(|it| it["name"].to_string()))
    };
    assert_eq!(names(&json(&at, &["ns", "list"])).len(), 2);
    assert_eq!(
        names(&json(&at, &["backup", "create", &path(&cluster, "meanwhile")])["namespaces"]).len(),
        2
    );
    let advice = "backup restore --abort";
    assert!(run(&at, &["status"]).out().contains(advice));

    json(&at, &["backup", "restore", &file, "-n", "cart", "--replace"]);
    assert_eq!(records(&client, "cart").await, [("k".into(), "saved".into(), 0)]);
    let abort = |args: &[&str]| json(&at, &[&["backup", "restore", "--abort"], args].concat());
    assert_eq!(abort(&["-n", "cart"]), json!([]));
    assert_eq!(abort(&[]), json!([{ "name": "default" }]));
    assert!(!run(&at, &["status"]).out().contains(advice));
    for namespace in ["default", "cart"] {
        for late in [loaded.clone(), Step::Publish(Default::default())] {
            assert!(step(&client, namespace, late).await.is_err(), "{namespace}");
        }
    }
    assert_eq!(records(&client, "default").await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_without_a_quorum_gives_a_stale_backup_and_export() {
    let (mut old, new) = tokio::join!(start(2, &EVENTUAL_CART), start(1, &[]));
    let (source, at) = (client(&old).on_endpoint(0), old.addr(0).to_string());
    for namespace in ["default", "cart"] {
        put(&source, namespace, "k", "v").await;
        assert_eq!(run(&at, &["verify", namespace]).code, 0);
    }
    let file = path(&old, "survivor.backup");
    json(&at, &["backup", "create", "--stale", &file]);
    assert_eq!(json(&at, &["status"])["last_backup_ms"], "0");

    // After a restart, the survivor has had no contact with a leader.
    assert!(old.stop(0).await.unwrap().success());
    old.kill(1);
    old.launch(0).unwrap();
    let refused = async || {
        let ran = run(&at, &["backup", "create", &file]);
        ensure(ran.err.contains("NO_QUORUM"), ran.err)
    };
    eventually(TIMEOUT, "it has no quorum", refused).await.unwrap();
    assert_eq!(run(&at, &["export"]).code, 4);
    let exported = run(&at, &["export", "--stale"]);
    assert_eq!(exported.json(), r#"{"key":"k","value":"v"}"#, "{}", exported.err);
    assert!(exported.err.contains("store 1"), "{}", exported.err);
    let created = json(&at, &["backup", "create", "--stale", &file]);
    assert_eq!((&created["stale"], &created["missed_stores"]), (&json!(true), &json!([2])));

    let restored = run(&endpoints(&new), &["backup", "restore", &file]);
    assert!(restored.err.contains("stale backup of store 1"), "{}", restored.err);
    for namespace in ["default", "cart"] {
        assert_eq!(records(&client(&new), namespace).await, [("k".into(), "v".into(), 0)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unusable_backup_changes_nothing() {
    let (old, new) = tokio::join!(start(1, &[]), start(1, &["--max-value", "1KiB"]));
    let (source, from, to) = (client(&old), endpoints(&old), endpoints(&new));
    put(&source, "default", "k", "v").await;
    put_all(&source, "large", numbered(1, 2000)).await;
    let good = run(&from, &["backup", "create", "/dev/stdout"]).out;
    let mut flipped = good.clone();
    *flipped.last_mut().unwrap() ^= 1;
    for (file, why) in [
        (&flipped[..], "checksum does not match"),
        (&good[..good.len() - 1], "incomplete"),
        (b"key,value\n", "not a FlareDB backup"),
        (&good, "Raise limits.max_value"),
    ] {
        let ran = run_with_input(&to, &["backup", "restore", "-"], file);
        assert_eq!(ran.code, 1);
        assert!(ran.err.contains(why), "{}", ran.err);
    }
    let namespaces = json(&to, &["ns", "list"]);
    assert_eq!((namespaces.as_array().unwrap().len(), &namespaces[0]["keys"]), (1, &json!("0")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_leaves_the_previous_one() {
    let mut cluster = start(1, &[]).await;
    let at = endpoints(&cluster);
    let directory = cluster.dir().join("backups");
    fs::create_dir(&directory).unwrap();
    let file = directory.join("daily").display().to_string();
    json(&at, &["backup", "create", &file]);
    let good = fs::read(&file).unwrap();
    let files = || fs::read_dir(&directory).unwrap().count();

    let link = path(&cluster, "link");
    std::os::unix::fs::symlink("unmounted/daily", &link).unwrap();
    assert_eq!(run(&at, &["backup", "create", &link]).code, 1);
    assert!(fs::read_link(&link).is_ok());

    // The store is frozen, so the command cannot finish.
    cluster.node(0).signal("STOP").unwrap();
    for interrupts_command in [true, false] {
        let mut backup =
            flaredb(&at).args(["backup", "create", &file, "--timeout", "1m"]).spawn().unwrap();
        let begun = async || ensure(files() == 2, "no partial file");
        eventually(TIMEOUT, "the backup has begun", begun).await.unwrap();
        if interrupts_command {
            let kill = std::process::Command::new("kill").arg(backup.id().to_string()).status();
            assert!(kill.unwrap().success());
        } else {
            cluster.kill(0);
        }
        assert!(!backup.wait().unwrap().success());
        assert_eq!((files(), fs::read(&file).unwrap()), (1, good.clone()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_more_conflicts_than_one_list_may_hold() {
    let cluster = start(1, &[]).await;
    let (at, client, file) = (endpoints(&cluster), client(&cluster), path(&cluster, "backup"));
    json(&at, &["ns", "create", "source", "--conflict-log", "64KiB"]);
    let rows = (1..=100).map(|version| rdb_proto::backup::Conflict {
        key: format!("k{version}").into(),
        value: vec![b'v'; 1000].into(),
        version: version << 32,
        quarantined: version <= 40,
        ..Default::default()
    });
    let rows = rdb_proto::backup::Conflicts { conflicts: rows.collect() };
    for it in
        [Step::Begin(Begin::default()), Step::Conflicts(rows), Step::Publish(Default::default())]
    {
        step(&client, "source", it).await.unwrap();
    }
    json(&at, &["backup", "create", &file, "-n", "source"]);
    json(&at, &["backup", "restore", &file, "-n", "source", "--as", "cart"]);
    assert_eq!(conflicts(&cluster).len(), 100);
}

/// Files of every released format version must keep restoring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_format_1_restores() {
    let cluster = start(1, &[]).await;
    let at = endpoints(&cluster);
    let file = include_bytes!("../../../../rdb-cli/tests/fixtures/format-1.backup");
    let ran = run_with_input(&at, &["backup", "restore", "-"], file);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let restored = records(&client(&cluster), "default").await;
    let [(key, value, expires_at_ms), (binary_key, binary_value, 0)] = &restored[..] else {
        panic!("{restored:?}");
    };
    assert_eq!((&key[..], &value[..]), (&b"lease"[..], &b"held"[..]));
    assert!(*expires_at_ms > 4_000_000_000_000);
    assert_eq!((&binary_key[..], &binary_value[..]), (&[0xFF, 0][..], &[0, 0xFE][..]));
    let cart = json(&at, &["ns", "describe", "cart"]);
    assert_eq!(
        (&cart["mode"], &cart["policies"]["durability"]),
        (&json!("eventual"), &json!("relaxed"))
    );
    assert_eq!(run(&at, &["-n", "cart", "get", "item"]).out(), "winner");
    assert_eq!(conflicts(&cluster)[0]["value"], "loser");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_the_number_of_replicas_where_the_cluster_can() {
    let (old, new) = tokio::join!(start(2, &[]), start(1, &[]));
    let (from, file) = (endpoints(&old), path(&old, "all.backup"));
    let source = client(&old);
    source.create_namespace("bank", NamespaceOptions::default().with_replicas(2)).await.unwrap();
    put(&source, "bank", "k", "v").await;
    assert_eq!(json(&from, &["backup", "create", &file])["namespaces"][1]["replicas"], 2);

    let restore = async |cluster, name: &str, note: Option<&str>, replicas| {
        let args = ["backup", "restore", &file, "-n", "bank", "--as", name, "--timeout", "30s"];
        let ran = run(&endpoints(cluster), &args);
        assert_eq!(
            (ran.code, ran.err.contains("had 2 replicas")),
            (0, note.is_some()),
            "{}",
            ran.err
        );
        assert!(ran.err.contains(note.unwrap_or_default()), "{}", ran.err);
        assert_eq!(client(cluster).describe_namespace(name).await.unwrap().replicas, replicas);
        assert_eq!(records(&client(cluster), name).await, records(&source, "bank").await);
    };
    restore(&old, "created", None, 2).await;
    restore(&old, "default", None, 2).await;
    restore(&new, "fewer", Some("gets one on every store"), 0).await;
}
