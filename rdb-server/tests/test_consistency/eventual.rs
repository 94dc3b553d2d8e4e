//! Eventual namespaces: isolated replicas accept writes, replicas converge, only a newer write
//! replaces an acknowledged one, and deleted keys stay deleted.

use futures::{StreamExt, stream};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::eventual::{NAME, agree, at, converge, create, value};
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::Policies;
use rdb_storage::{Family, JournalEngine, KeyRange, View};
use rdb_testkit::wait::ensure;
use rdb_types::{GlobalKey, NamespaceId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tonic::Code;

/// A read with a session token.
async fn after(
    store: &Plain,
    key: &str,
    session: &bytes::Bytes,
) -> Result<Option<String>, CallError> {
    let options = kv::ReadOptions { session: session.clone(), ..Default::default() };
    match store.get_as(key, options).await {
        Ok(answer) => Ok(text(&answer)),
        Err(status) => Err(CallError::of(&status)),
    }
}

/// T010: a replica that lacks a write serves its old value with a staleness bound, and converges later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_read_then_convergence() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let [one, two] = [at(&cluster, 0).await, at(&cluster, 1).await];
    one.put("k", "old").await.unwrap();
    converge(&cluster, id).await;
    cluster.mesh().isolate(1);
    let written = one.put("k", "new").await.unwrap();
    assert_eq!(value(&two, "k").await.as_deref(), Some("old"));
    // The bound grows while the replica is isolated.
    eventually(LONG_TIMEOUT, "the bound says how long it was alone", async || {
        let receipt = two.get("k").await.unwrap().receipt.unwrap();
        ensure(receipt.staleness_bound_ms >= 1000, format!("{receipt:?}"))
    })
    .await;
    let session = written.receipt.unwrap().session;
    let rejection = after(&two, "k", &session).await.unwrap_err();
    rejection.is(Code::Unavailable, "STALE_REPLICA");
    cluster.mesh().heal();
    converge(&cluster, id).await;
    assert_eq!(after(&two, "k", &session).await.unwrap().as_deref(), Some("new"));
    eventually(LONG_TIMEOUT, "the bound is known again", async || {
        let receipt = two.get("k").await.unwrap().receipt.unwrap();
        assert_eq!(receipt.mode, kv::Mode::Eventual as i32);
        ensure((1..60_000).contains(&receipt.staleness_bound_ms), format!("{receipt:?}"))
    })
    .await;
}

/// T011: all sides of a partition accept writes, even a single store. The newest wins everywhere, and the losers are
/// recorded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_writes_on_both_sides_and_the_newest_wins() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let stores = [at(&cluster, 0).await, at(&cluster, 1).await, at(&cluster, 2).await];
    stores[0].put("both", "before").await.unwrap();
    converge(&cluster, id).await;
    cluster.mesh().isolate(0);
    cluster.mesh().isolate(1);
    let mut newest = BTreeMap::new();
    for round in 0..20 {
        for (number, store) in stores.iter().enumerate() {
            let text = format!("{round} by {}", number + 1);
            let put = store.put("both", &text).await.unwrap();
            newest.insert(put.version, text);
            store.put(&format!("own/{}/{round}", number + 1), "v").await.unwrap();
        }
    }
    // An isolated store keeps accepting writes beyond `quorum_timeout`.
    eventually(LONG_TIMEOUT, "the strong side knows that it is alone", async || {
        let refused = Plain::on(&cluster, 0).await.put("k", "v").await;
        refused.err().map(drop).ok_or_else(|| "written".to_owned())
    })
    .await;
    let put = stores[0].put("both", "the last").await.unwrap();
    newest.insert(put.version, "the last".to_owned());
    cluster.mesh().heal();
    let reports = converge(&cluster, id).await;
    let (_, winner) = newest.last_key_value().unwrap();
    for store in &stores {
        assert_eq!(value(store, "both").await.as_ref(), Some(winner));
        assert_eq!(store.all("own/", kv::ReadOptions::default()).await.unwrap().len(), 60);
    }
    // Only each side's last write lost to a concurrent one. The earlier ones were overwritten in sequence.
    for report in reports {
        assert_eq!((report.keys, report.conflicts), (61, 2), "{report:?}");
    }
}

/// Writes that only a killed store holds are replicated after it restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_killed_before_it_replicated_brings_its_writes_back() {
    let mut cluster = Cluster::start_meshed(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let alone = at(&cluster, 2).await;
    cluster.mesh().isolate(2);
    for number in 0..50 {
        alone.put(&format!("k{number:02}"), "v").await.unwrap();
    }
    cluster.kill(2);
    at(&cluster, 0).await.put("meanwhile", "v").await.unwrap();
    cluster.mesh().heal();
    cluster.restart(2).await;
    let reports = converge(&cluster, id).await;
    assert_eq!(reports[0].keys, 51);
}

/// A read of a deleted key returns the deletion's version, so that a later write can be ordered after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_returns_the_version_of_a_tombstone() {
    let mut cluster = Cluster::start(3, &[]).await;
    create(&cluster, Policies::default()).await;
    // A store that is down keeps the tombstone from being collected.
    cluster.kill(2);
    let one = at(&cluster, 0).await;
    let deleted = one.delete("k", "").await.unwrap();
    let read = one.get("k").await.unwrap();
    assert_eq!((read.found, read.version), (false, 0));
    assert_eq!(read.receipt.unwrap().hidden_version, deleted.version);
}

/// A store reads 512 records inline, including deleted ones, and the rest of the page on the blocking pool.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_page_is_the_same_on_both_sides_of_the_inline_budget() {
    const KEYS: usize = 520;
    let mut cluster = Cluster::start(3, &[]).await;
    create(&cluster, Policies::default()).await;
    // A store that is down keeps the tombstones from being collected.
    cluster.kill(2);
    let store = &at(&cluster, 0).await;
    let key = |number: usize| format!("{number:03}");
    let put = |number: usize| async move {
        store.put(&key(number), "v").await.unwrap();
    };
    stream::iter(0..KEYS).for_each_concurrent(64, put).await;
    let only_page = async |end: usize, limit: usize, reverse: bool| {
        let (end, limit) = (key(end).into(), limit as u32);
        let request = kv::ScanRequest { end, limit, reverse, ..Default::default() };
        let (entries, receipts) = store.scan(request).await.unwrap();
        assert_eq!(receipts.len(), 1);
        let number =
            |entry: &kv::KeyValue| String::from_utf8_lossy(&entry.key).parse::<usize>().unwrap();
        (entries.iter().map(number).collect::<Vec<usize>>(), receipts[0].hidden_version)
    };
    for count in [1, 511, 512, 513, KEYS] {
        assert_eq!(only_page(count, 0, false).await.0, Vec::from_iter(0..count));
        assert_eq!(only_page(count, 0, true).await.0, Vec::from_iter((0..count).rev()));
        assert_eq!(only_page(KEYS, count, false).await.0, Vec::from_iter(0..count));
        assert_eq!(
            only_page(KEYS, count, true).await.0,
            Vec::from_iter((KEYS - count..KEYS).rev())
        );
    }

    let delete = |number: usize| async move {
        store.delete(&key(number), "").await.unwrap();
    };
    stream::iter(1..515).for_each_concurrent(64, delete).await;
    // The newest deletion is read inline, and the receipt must still report it.
    let newest = store.delete(&key(0), "").await.unwrap().version;
    assert_eq!(only_page(KEYS, 2, false).await, (vec![515, 516], newest));
    for end in [512, 513] {
        assert_eq!(only_page(end, 0, false).await, (Vec::new(), newest));
    }
}

/// The newest write wins, so a session's next write must be newer than all it has seen, on any store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_comes_after_what_its_session_has_seen() {
    let cluster = Cluster::start(3, &[]).await;
    create(&cluster, Policies::default()).await;
    let (one, two) = (at(&cluster, 0).await, at(&cluster, 1).await);
    let first = one.put("k", "first").await.unwrap();
    let write = |value: &'static str, ahead_ms: u64| kv::PutRequest {
        key: "k".into(),
        value: value.into(),
        // As if the clock of the store that issued the version were `ahead_ms` ahead.
        after_version: first.version + (ahead_ms << 22),
        ..Default::default()
    };
    let second = two.put_as(write("second", 400)).await.unwrap();
    assert!(second.version > write("", 400).after_version);
    assert_eq!(value(&two, "k").await.as_deref(), Some("second"));
    // Small steps cannot push the clock arbitrarily far ahead.
    let mut last = second.version;
    let driven = async {
        for _ in 0..20 {
            let next = kv::PutRequest {
                key: "driven".into(),
                after_version: last + (900 << 22),
                ..Default::default()
            };
            last = two.put_as(next).await?.version;
        }
        Ok::<_, tonic::Status>(())
    };
    let refused = CallError::of(&driven.await.unwrap_err());
    assert_eq!(refused.reason, "CLOCK_SKEW", "{refused:?}");
    // A version beyond the skew limit is rejected, and does not move the clock.
    let refused = two.put_as(write("third", 3_600_000)).await.unwrap_err();
    let refused = CallError::of(&refused);
    assert_eq!(refused.reason, "CLOCK_SKEW", "{refused:?}");
    assert!(two.put("other", "v").await.unwrap().version < write("", 60_000).after_version);
}

/// Keys deleted while a replica is down do not reappear when it returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_deleted_while_a_store_was_down_stay_deleted() {
    let mut cluster = Cluster::start(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let one = at(&cluster, 0).await;
    for number in 0..30 {
        one.put(&format!("k{number:02}"), "v").await.unwrap();
    }
    converge(&cluster, id).await;
    cluster.kill(2);
    for number in 0..30 {
        assert!(one.delete(&format!("k{number:02}"), "").await.unwrap().existed);
    }
    // Several maintenance rounds, which must not collect the tombstones while a replica is down.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.restart(2).await;
    let reports = converge(&cluster, id).await;
    assert!(reports.iter().all(|report| report.keys == 0), "{reports:?}");
    one.put("k00", "new").await.unwrap();
    let reports = converge(&cluster, id).await;
    assert!(reports.iter().all(|report| report.keys == 1), "{reports:?}");
    // Once all replicas have seen the tombstones, they are removed from disk.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.kill(2);
        let db = cluster.node(2).data_dir().join("db");
        let engine = JournalEngine::open_default(&db).unwrap();
        let range = KeyRange::prefix(&GlobalKey::namespace_start(NamespaceId(id)));
        let left = engine.scan(Family::Data, &range, false).count();
        drop(engine);
        if left == 1 {
            return;
        }
        cluster.restart(2).await;
    }
    panic!("what was deleted is still on the disk");
}

/// Acknowledged writes are durable: kill -9 of all stores at once loses none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_writes_survive_the_kill_of_all() {
    let mut cluster = Cluster::start(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let mut writers = tokio::task::JoinSet::new();
    let count = Arc::new(AtomicUsize::new(0));
    for store in 0..3 {
        let (plain, count) = (at(&cluster, store).await, count.clone());
        writers.spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let key = format!("{store}/{number:05}");
                if plain.put(&key, "v").await.is_err() {
                    break;
                }
                acknowledged.push(key);
                count.fetch_add(1, Ordering::Relaxed);
            }
            acknowledged
        });
    }
    eventually(LONG_TIMEOUT, "all three write", async || {
        let written = count.load(Ordering::Relaxed);
        ensure(written >= 300, written)
    })
    .await;
    cluster.kill_all(&[0, 1, 2]);
    let acknowledged: Vec<String> = writers.join_all().await.into_iter().flatten().collect();
    for store in 0..3 {
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    converge(&cluster, id).await;
    let there = at(&cluster, 1).await;
    let there: Vec<bytes::Bytes> = there
        .all("", kv::ReadOptions::default())
        .await
        .unwrap()
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    println!("{} acknowledged, {} there", acknowledged.len(), there.len());
    for key in acknowledged {
        assert!(there.binary_search(&bytes::Bytes::from(key.clone())).is_ok(), "{key} is lost");
    }
}

/// Relaxed durability never reuses a sequence number, so the replicas still agree after a crash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relaxed_writes_survive_a_killed_process_and_converge() {
    let mut cluster = Cluster::start(3, &[]).await;
    let id = create(&cluster, Policies { durability: "relaxed".to_owned(), ..Policies::default() })
        .await;
    for round in 0..3 {
        let one = at(&cluster, 0).await;
        for number in 0..100 {
            one.put(&format!("{round}/{number}"), "v").await.unwrap();
        }
        cluster.kill(0);
        cluster.restart(0).await;
    }
    let reports = converge(&cluster, id).await;
    // A killed process loses nothing that it passed to the operating system. Only a power loss could.
    assert_eq!(reports[0].keys, 300);
}

/// An eventual namespace rejects strong-only operations with a hint, and applies nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_only_operations_are_rejected_with_a_hint() {
    let cluster = Cluster::start(1, &[]).await;
    create(&cluster, Policies::default()).await;
    let store = at(&cluster, 0).await;
    store.put("k", "v").await.unwrap();
    let refused = CallError::of(&store.cas("k", 0, "w", "").await.unwrap_err());
    refused.is(Code::FailedPrecondition, "WRONG_MODE");
    assert_eq!(refused.meta("namespace"), NAME);
    assert_eq!(refused.meta("mode"), "eventual");
    assert!(!refused.meta("hint").is_empty());
    assert_eq!(refused.meta("outcome"), "not_applied");
    let linearizable = rdb_e2e::calls::linearizable();
    let refused = CallError::of(&store.get_as("k", linearizable).await.unwrap_err());
    refused.is(Code::FailedPrecondition, "WRONG_MODE");
    assert_eq!(value(&store, "k").await.as_deref(), Some("v"));
}

/// A repeated request id returns the original result, even on a store that only replicated the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_eventual_write_is_applied_once() {
    let cluster = Cluster::start(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let [one, two] = [at(&cluster, 0).await, at(&cluster, 1).await];
    let put = |value: &'static str| kv::PutRequest {
        key: "k".into(),
        value: value.into(),
        request_id: uuid_of(1),
        ..Default::default()
    };
    let first = one.put_as(put("v")).await.unwrap();
    one.put("k", "newer").await.unwrap();
    assert_eq!(one.put_as(put("v")).await.unwrap().version, first.version);
    converge(&cluster, id).await;
    assert_eq!(two.put_as(put("v")).await.unwrap().version, first.version);
    assert_eq!(value(&two, "k").await.as_deref(), Some("newer"));
    let refused = CallError::of(&one.put_as(put("other")).await.unwrap_err());
    refused.is(Code::InvalidArgument, "INVALID_ARGUMENT");
}

fn uuid_of(number: u8) -> bytes::Bytes {
    let mut id = *uuid::Uuid::now_v7().as_bytes();
    id[15] = number;
    // The first call fixes the id, so all calls in a test return the same one.
    static ID: std::sync::OnceLock<[u8; 16]> = std::sync::OnceLock::new();
    bytes::Bytes::copy_from_slice(ID.get_or_init(|| id))
}

/// An expired record is hidden on every replica, and stays hidden.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_records_are_gone_everywhere_and_digests_agree() {
    let cluster = Cluster::start(3, &[]).await;
    let id = create(&cluster, Policies::default()).await;
    let one = at(&cluster, 0).await;
    for number in 0..20 {
        let request = kv::PutRequest {
            key: format!("short/{number}").into(),
            value: "v".into(),
            ttl_ms: 1000,
            ..Default::default()
        };
        one.put_as(request).await.unwrap();
    }
    one.put("long", "v").await.unwrap();
    let reports = agree(&cluster, id).await;
    assert!(reports[0].keys >= 1);
    eventually(LONG_TIMEOUT, "what expired is counted out everywhere", async || {
        let reports = agree(&cluster, id).await;
        ensure(reports.iter().all(|report| report.keys == 1), format!("{reports:?}"))
    })
    .await;
    for store in 0..3 {
        assert_eq!(value(&at(&cluster, store).await, "short/3").await, None);
        assert_eq!(value(&at(&cluster, store).await, "long").await.as_deref(), Some("v"));
    }
}
