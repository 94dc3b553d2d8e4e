//! Anti-entropy sync, for a replica that needs writes which no origin log holds any more.

use rdb_e2e::calls::{LONG_TIMEOUT, refused};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::eventual::{NAME, agree, at, converge, create, report, value};
use rdb_e2e::modes::{STRONG, request, update};
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::{Policies, UpdateNamespaceModeRequest};
use rdb_testkit::wait::ensure;
use std::time::Duration;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_away_past_truncation_syncs_with_request_ids_and_keeps_its_own_writes() {
    let mut cluster = Cluster::start_meshed(3, &["--origin-log", "64KiB"]).await;
    let id = create(&cluster, Policies::default()).await;
    let [one, two, three] = [at(&cluster, 0).await, at(&cluster, 1).await, at(&cluster, 2).await];
    three.put("shared", "old").await.unwrap();
    one.put("deleted meanwhile", "old").await.unwrap();
    converge(&cluster, id).await;
    cluster.mesh().isolate(2);
    for number in 0..10 {
        three.put(&format!("own/{number}"), "v").await.unwrap();
    }
    let [answered, unsent] = ["answered", "unsent"].map(|key| kv::PutRequest {
        key: key.into(),
        value: "v".into(),
        request_id: uuid::Uuid::now_v7().as_bytes().to_vec().into(),
        ..Default::default()
    });
    let first = one.put_as(answered.clone()).await.unwrap();
    let large = "x".repeat(4096);
    // Write at one store only, so that it never needs a sync itself and retains the request ids.
    for number in 0..200 {
        one.put(&format!("one/{number:03}"), &large).await.unwrap();
    }
    one.delete("deleted meanwhile", "").await.unwrap();
    two.put("shared", "new").await.unwrap();
    // Wait long enough for the origin logs to be truncated.
    eventually(LONG_TIMEOUT, "the two others agree", async || {
        let reports = [report(&cluster, 0, id).await?, report(&cluster, 1, id).await?];
        ensure(reports[0].vector == reports[1].vector, format!("{reports:?}"))
    })
    .await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    // Otherwise the pushes that wait in the blocked connections could arrive, and make the sync needless.
    cluster.kill(2);
    cluster.mesh().heal();
    cluster.restart(2).await;
    let (reports, three) = (converge(&cluster, id).await, at(&cluster, 2).await);
    assert_eq!(reports[2].keys, 212);
    assert_eq!(value(&three, "shared").await.as_deref(), Some("new"));
    assert_eq!(value(&three, "deleted meanwhile").await, None);
    cluster.says(2, "anti-entropy sync complete").await;
    let retried = three.put_as(answered.clone()).await.unwrap();
    assert_eq!(retried.version, first.version);

    let to_strong = UpdateNamespaceModeRequest { namespace: NAME.to_owned(), ..request(STRONG) };
    update(&cluster, 0, to_strong).await.1.unwrap();
    cluster.move_leader(DATA, 0).await;
    let again = three.put_as(answered).await.unwrap();
    assert_eq!(again.version, first.version);
    let new = three.put_as(unsent).await.unwrap();
    assert!(new.version > first.version);
}

/// Regression: in a long partition, both sides truncated their logs and collected tombstones. Each then accepted a sync
/// only from a replica that had seen all of its writes, so neither ever got the other's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_partition_outgrow_their_logs_and_sync_from_each_other() {
    let cluster = Cluster::start_meshed(3, &["--origin-log", "64KiB"]).await;
    let id = create(&cluster, Policies::default()).await;
    let (one, three) = (at(&cluster, 0).await, at(&cluster, 2).await);
    for number in 0..5 {
        let brief = kv::PutRequest {
            key: format!("brief/{number}").into(),
            value: "v".into(),
            ttl_ms: 10_000,
            ..Default::default()
        };
        one.put_as(brief).await.unwrap();
    }
    agree(&cluster, id).await;
    // Wait until the records are causally stable, so that they are collected during the partition.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.mesh().isolate(2);
    let large = "x".repeat(4096);
    let overflow_logs = async || {
        for number in 0..100 {
            one.put(&format!("one/{number:03}"), &large).await.unwrap();
            three.put(&format!("three/{number:03}"), &large).await.unwrap();
        }
    };
    overflow_logs().await;
    eventually(LONG_TIMEOUT, "both sides have expired the records", async || {
        for store in [0, 2] {
            let report = report(&cluster, store, id).await?;
            if report.keys != 100 {
                return Err(format!("{report:?}"));
            }
        }
        Ok(())
    })
    .await;
    // Pushes of the first writes may wait in the blocked connections, and arrive after the partition.
    overflow_logs().await;
    // The next maintenance rounds collect the tombstones and truncate the logs.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.mesh().heal();
    let reports = converge(&cluster, id).await;
    assert_eq!(reports[0].keys, 200);
    eventually(LONG_TIMEOUT, "both sides took copies", async || {
        let took = |store| cluster.log(store).contains("anti-entropy sync complete");
        ensure(took(2) && (took(0) || took(1)), "one of them did not")
    })
    .await;
}

/// Regression: a sync did not copy the conflicts that arose while a replica was away, so they were lost with the other
/// replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_come_along_with_a_sync() {
    let mut cluster = Cluster::start_meshed(3, &["--origin-log", "64KiB"]).await;
    let id = create(&cluster, Policies::default()).await;
    let (one, two) = (at(&cluster, 0).await, at(&cluster, 1).await);
    cluster.kill(2);
    cluster.mesh().isolate(1);
    // More than a page of conflicts.
    let large = "x".repeat(8192);
    for number in 0..50 {
        for store in [&one, &two] {
            store.put(&format!("k{number}"), &large).await.unwrap();
        }
    }
    cluster.mesh().heal();
    eventually(LONG_TIMEOUT, "both list what lost", async || {
        let found =
            [report(&cluster, 0, id).await?.conflicts, report(&cluster, 1, id).await?.conflicts];
        (found == [50; 2]).then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
    cluster.restart(2).await;
    cluster.says(2, "anti-entropy sync complete").await;
    assert_eq!(agree(&cluster, id).await[2].conflicts, 50);
}

/// Keys that take 25 round trips to sync.
const MANY: u64 = 100;

async fn put_large(cluster: &Cluster, prefix: &str, count: u64) {
    let (store, large) = (at(cluster, 0).await, "x".repeat(250 << 10));
    for number in 0..count {
        store.put(&format!("{prefix}/{number:03}"), &large).await.unwrap();
    }
}

/// Returns while the last store is in the middle of a sync from the first.
async fn syncing(stores: usize) -> (Cluster, u32) {
    let delay = Duration::from_millis(75);
    let mut cluster = Cluster::start_delayed(stores, &["--origin-log", "64KiB"], delay).await;
    let (id, last) = (create(&cluster, Policies::default()).await, stores - 1);
    cluster.kill(last);
    put_large(&cluster, "before", MANY).await;
    for store in 1..last {
        holds(&cluster, store, id, MANY).await;
        cluster.mesh().partition(store, last);
    }
    cluster.launch(last);
    assert!(holds(&cluster, last, id, 1).await < MANY);
    (cluster, id)
}

async fn holds(cluster: &Cluster, store: usize, id: u32, at_least: u64) -> u64 {
    eventually(LONG_TIMEOUT, "the keys arrive", async || {
        let keys = report(cluster, store, id).await?.keys;
        ensure(keys >= at_least, keys).map(|()| keys)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_sync_is_enough_although_far_more_than_the_log_limit_is_written_meanwhile() {
    let (cluster, id) = syncing(2).await;
    // These keys sort before the ranges that the sync has yet to compare.
    put_large(&cluster, "added", 8).await;
    assert_eq!(agree(&cluster, id).await[1].keys, MANY + 8);
    let log = cluster.node(1).log_since_start();
    assert_eq!(log.matches("anti-entropy sync complete").count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_continues_from_another_store_when_its_source_dies() {
    let (mut cluster, id) = syncing(3).await;
    cluster.kill(0);
    // A session that has seen a record of an unfinished sync waits for the sync.
    let partial = at(&cluster, 2).await;
    let mut scan = kv::ScanRequest { limit: 1, ..Default::default() };
    let (_, receipts) = partial.scan(scan.clone()).await.unwrap();
    scan.read.get_or_insert_default().session = receipts[0].session.clone();
    refused(partial.scan(scan.clone()).await).is(Code::Unavailable, "STALE_REPLICA");
    cluster.mesh().heal();
    cluster.says(2, "anti-entropy sync complete").await;
    partial.scan(scan).await.unwrap();
    let [second, third] =
        [report(&cluster, 1, id).await.unwrap(), report(&cluster, 2, id).await.unwrap()];
    assert_eq!((third.keys, third.vector, third.digest), (MANY, second.vector, second.digest));
}
