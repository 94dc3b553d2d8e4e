//! The writes of a store that a switch left out are quarantined, and can be restored.

use super::{declared_meshed, holds_all};
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, refused, text};
use rdb_e2e::cluster::{Cluster, META};
use rdb_e2e::modes::{
    EVENTUAL, NAME, STRONG, created_meshed, is_stable, metric, modes, request, settles, switch,
    update,
};
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::{
    Conflict, ListConflictsRequest, RestoreConflictRequest, UpdateNamespaceModeRequest,
};
use rdb_testkit::wait::ensure;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Code;

async fn quarantined(cluster: &Cluster, store: usize) -> Result<Vec<Conflict>, String> {
    let request = ListConflictsRequest { namespace: NAME.to_owned(), ..Default::default() };
    let mut client = modes(cluster, store).await;
    let listing = client.list_conflicts(request).await;
    let mut listing = listing.map_err(|status| status.to_string())?.into_inner();
    let mut found = Vec::new();
    while let Some(row) = listing.message().await.map_err(|status| status.to_string())? {
        if row.set_aside {
            found.push(row);
        }
    }
    Ok(found)
}

/// A store that a switch excluded returns. Each write that only it held is quarantined, is absent from the namespace,
/// and can be restored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_of_an_excluded_store_are_quarantined_and_restorable() {
    let cluster = declared_meshed("eventual", &[]).await;
    let [one, late] = [0, 2].map(|store| Plain::on(&cluster, store));
    let [one, late] = [one.await.namespace(NAME), late.await.namespace(NAME)];
    one.put("shared", "before").await.unwrap();
    eventually(LONG_TIMEOUT, "the third store has it", async || {
        let read = late.get("shared").await.map_err(|status| status.to_string())?;
        text(&read).map(drop).ok_or_else(|| "not yet".to_owned())
    })
    .await;
    cluster.mesh().isolate(2);
    for number in 0..5 {
        late.put(&format!("late/{number}"), "of store 3").await.unwrap();
    }
    late.put("shared", "late").await.unwrap();
    let asked = kv::PutRequest {
        key: "asked".into(),
        value: "with an id".into(),
        request_id: "a request of before".into(),
        ..Default::default()
    };
    late.put_as(asked.clone()).await.unwrap();
    let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(STRONG) };
    let (changes, ended) = update(&cluster, 0, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    one.put("shared", "after").await.unwrap();
    cluster.mesh().heal();

    let found = eventually(LONG_TIMEOUT, "its late writes are set aside", async || {
        let found = quarantined(&cluster, 0).await?;
        if found.len() == 7 { Ok(found) } else { Err(format!("{found:#?}")) }
    })
    .await;
    // The conflict log is reported although the namespace is strong.
    eventually(LONG_TIMEOUT, "the metrics count them", async || {
        let line = format!("flaredb_conflicts_listed{{namespace=\"{NAME}\"}} 7");
        metric(&cluster, 0, &line).await
    })
    .await;
    let keys: Vec<_> = found.iter().map(|row| row.key.clone()).collect();
    assert!(keys.contains(&"late/0".into()) && keys.contains(&"shared".into()));
    eventually(LONG_TIMEOUT, "the third store serves what the others do", async || {
        let rows = late.all("", kv::ReadOptions::default()).await;
        let rows = rows.map_err(|status| status.to_string())?;
        match rows.as_slice() {
            [(key, value)] if key == "shared" && value == "after" => Ok(()),
            rows => Err(format!("{rows:?}")),
        }
    })
    .await;
    // The client retries. A quarantined write's request id is not retained, so the retry is a new write. Restoring the
    // original on top of it gives a warning.
    late.put_as(asked).await.unwrap();
    let id = found.iter().find(|row| row.key == "asked").unwrap().id.clone();
    let of_the_repeated = RestoreConflictRequest {
        namespace: NAME.to_owned(),
        id,
        overwrite: true,
        ..Default::default()
    };
    let restored = modes(&cluster, 0).await.restore_conflict(of_the_repeated).await;
    let restored = restored.unwrap().into_inner();
    assert_eq!(restored.restored, 1);
    let warned = |warning: &String| warning.contains("its request was retried");
    assert!(restored.warnings.iter().any(warned), "{restored:?}");
    // Deleting another key does not make these keys count as touched.
    one.put("another", "v").await.unwrap();
    assert!(one.delete("another", "").await.unwrap().existed);
    for (prefix, came) in [("late/0", (1, 0)), ("", (4, 1))] {
        let restore = RestoreConflictRequest {
            namespace: NAME.to_owned(),
            all: prefix.is_empty(),
            prefix: prefix.into(),
            if_untouched: true,
            ..Default::default()
        };
        let restored = modes(&cluster, 1).await.restore_conflict(restore).await;
        let restored = restored.unwrap().into_inner();
        let found = (restored.restored, restored.skipped);
        assert_eq!(found, came, "{prefix:?}: {restored:?}");
    }
    for number in 0..5 {
        let read = late.get(&format!("late/{number}")).await.unwrap();
        assert_eq!(text(&read).as_deref(), Some("of store 3"));
    }
    assert_eq!(text(&late.get("shared").await.unwrap()).as_deref(), Some("after"));
}

/// An excluded store returns after the namespace became strong and then eventual again. Its unreplicated writes are
/// still reported to all stores, so they survive its loss. Once they are restored, no store lists them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_are_listed_by_all_stores_also_while_the_namespace_is_eventual_again() {
    let cluster = declared_meshed("eventual", &[]).await;
    let [one, late] = [0, 2].map(|store| Plain::on(&cluster, store));
    let [one, late] = [one.await.namespace(NAME), late.await.namespace(NAME)];
    let put_with_id = async |key: &str| {
        let (key, value) = (bytes::Bytes::from(key.to_owned()), "of store 3".into());
        let put = kv::PutRequest { request_id: key.clone(), key, value, ..Default::default() };
        late.put_as(put).await.unwrap().version
    };
    let replicated = put_with_id("early").await;
    holds_all(&cluster, &["early".to_owned()].into()).await;
    cluster.mesh().isolate(2);
    let mut unreplicated = Vec::new();
    for number in 0..3 {
        unreplicated.push(put_with_id(&format!("late/{number}")).await);
    }
    let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(STRONG) };
    let (changes, ended) = update(&cluster, 0, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    switch(&cluster, 0, EVENTUAL).await;
    cluster.mesh().heal();

    eventually(LONG_TIMEOUT, "all three list its writes", async || {
        let found = quarantined(&cluster, 0).await?;
        ensure(
            found.iter().all(|row| row.stores == [1, 2, 3]) && found.len() == 3,
            format!("{found:#?}"),
        )
    })
    .await;
    cluster.mesh().isolate(2);
    assert_eq!(quarantined(&cluster, 0).await.unwrap().len(), 3);
    cluster.mesh().heal();

    let restored = eventually(LONG_TIMEOUT, "they are restored", async || {
        let restore =
            RestoreConflictRequest { namespace: NAME.to_owned(), all: true, ..Default::default() };
        let restored = modes(&cluster, 0).await.restore_conflict(restore).await;
        let restored = restored.map_err(|status| status.to_string())?.into_inner();
        match restored.warnings.is_empty() {
            true => Ok(restored),
            false => Err(format!("{restored:?}")),
        }
    })
    .await;
    assert!(restored.restored <= 3, "{restored:?}");
    // Store 3 lists them until it has applied the restore.
    eventually(LONG_TIMEOUT, "nobody lists them", async || {
        ensure(quarantined(&cluster, 1).await?.is_empty(), "somebody does")
    })
    .await;
    for number in 0..3 {
        let read = one.get(&format!("late/{number}")).await.unwrap();
        assert_eq!(text(&read).as_deref(), Some("of store 3"));
    }
    // The store still recognizes a retry, but never acknowledges a quarantined write again.
    assert_eq!(put_with_id("early").await, replicated);
    assert!(put_with_id("late/0").await > unreplicated[0]);
}

/// Regression: writes restored together became one log entry that no follower accepted, which blocked all writes to the
/// region. Also, when restoring many writes to one key, the later ones mistook the earlier ones for another client's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_late_writes_are_all_restored_and_the_newest_wins() {
    // One request restores 18 MB, in twenty commits.
    let cluster = declared_meshed("eventual", &["--request-timeout", "1m"]).await;
    let [one, late] = [0, 2].map(|store| Plain::on(&cluster, store));
    let [one, late] = [one.await.namespace(NAME), late.await.namespace(NAME)];
    cluster.mesh().isolate(2);
    let value = |number: usize| format!("{number:02}{}", "x".repeat(900_000));
    for number in 0..20 {
        late.put("late", &value(number)).await.unwrap();
    }
    let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(STRONG) };
    let (changes, ended) = update(&cluster, 0, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    cluster.mesh().heal();
    eventually(LONG_TIMEOUT, "all three list them", async || {
        let found = quarantined(&cluster, 0).await?;
        match found.iter().filter(|row| row.stores == [1, 2, 3]).count() {
            20 => Ok(()),
            count => Err(format!("{count} of {}", found.len())),
        }
    })
    .await;

    let restore = RestoreConflictRequest {
        namespace: NAME.to_owned(),
        all: true,
        if_untouched: true,
        ..Default::default()
    };
    let restored = modes(&cluster, 0).await.restore_conflict(restore).await;
    let restored = restored.unwrap().into_inner();
    assert_eq!((restored.restored, restored.skipped), (20, 0), "{restored:?}");
    let read = one.get("late").await.unwrap();
    assert!(read.value == value(19).as_bytes(), "{:?}", &read.value[..2]);
}

/// Regression: a write was quarantined, and the namespace became eventual again. The key was then written and deleted.
/// Once the tombstone was collected, `if_untouched` restored the deleted key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn if_untouched_skips_a_key_deleted_after_quarantine() {
    let cluster = declared_meshed("eventual", &[]).await;
    let [one, late] = [0, 2].map(|store| Plain::on(&cluster, store));
    let [one, late] = [one.await.namespace(NAME), late.await.namespace(NAME)];
    cluster.mesh().isolate(2);
    late.put("k", "late").await.unwrap();
    let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(STRONG) };
    let (changes, ended) = update(&cluster, 0, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    cluster.mesh().heal();
    eventually(LONG_TIMEOUT, "its write is set aside", async || {
        match quarantined(&cluster, 0).await?.len() {
            1 => Ok(()),
            found => Err(format!("{found} are")),
        }
    })
    .await;
    switch(&cluster, 1, EVENTUAL).await;
    one.put("k", "new").await.unwrap();
    assert!(one.delete("k", "").await.unwrap().existed);
    // The tombstone shows the deletion until it is collected, and the GC watermark afterwards. The restore must skip
    // the key throughout.
    for _ in 0..20 {
        let restore = RestoreConflictRequest {
            namespace: NAME.to_owned(),
            all: true,
            if_untouched: true,
            ..Default::default()
        };
        let restored = modes(&cluster, 0).await.restore_conflict(restore).await;
        let restored = restored.unwrap().into_inner();
        assert_eq!((restored.restored, restored.skipped), (0, 1), "{restored:?}");
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    assert!(!one.get("k").await.unwrap().found);
}

/// A store misses a switch that was allowed to exclude it. It is listed by its last report, and keeps serving the old
/// epoch to clients that know no newer one. After it returns, the namespace has no write of that epoch: neither one
/// that it accepted alone, nor one that was queued while it was suspended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_missed_a_switch_leaks_no_old_writes() {
    let cluster =
        created_meshed(&["--mismatch-after", "1s", "--namespace-mode", "probe=strong"]).await;
    let leader = cluster.leader_of(META).await;
    let away = cluster.other_than(&[leader]);
    // The leader needs a report from that store. It has one once it logs the store's outdated declaration.
    let probe = UpdateNamespaceModeRequest { namespace: "probe".into(), ..request(EVENTUAL) };
    update(&cluster, leader, probe).await.1.unwrap();
    cluster.says(leader, &format!("namespace=\"probe\" store={} declared", away + 1)).await;
    let [there, here] = [leader, away].map(|store| Plain::on(&cluster, store));
    let [there, here] = [there.await.namespace(NAME), here.await.namespace(NAME)];
    let old = there.put("shared", "before").await.unwrap();
    let old = old.receipt.unwrap().epoch;

    cluster.mesh().isolate(away);
    let without =
        UpdateNamespaceModeRequest { accept_missing: vec![away as u32 + 1], ..request(STRONG) };
    let (changes, ended) = update(&cluster, leader, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    // A client that last saw the old epoch is served in the new one, which the receipt reports.
    let from_old = kv::PutRequest {
        key: "from the old time".into(),
        value: "v".into(),
        request_id: "seen the old time".into(),
        seen_epoch: old,
        ..Default::default()
    };
    let new = there.put_as(from_old.clone()).await.unwrap();
    let new = new.receipt.unwrap().epoch;
    assert!(new > old, "{new} and {old}");
    // A write that requires the old epoch is rejected.
    let only_old = kv::PutRequest {
        key: "only in the old time".into(),
        request_id: "only in the old time".into(),
        only_epoch: old,
        ..from_old.clone()
    };
    let rejection = refused(there.put_as(only_old).await);
    rejection.is(Code::Unavailable, "MODE_CHANGED").outcome("not_applied");

    let says = format!("store {} is unreachable, and in its last report", away + 1);
    let odd = settles(&cluster, leader, "it is listed by its last answer", |mode| {
        mode.mismatch.contains(&says)
    })
    .await;
    let listed = &odd.stores[away];
    // Its last report is from up to a second before the partition, when it may not have known the namespace yet.
    let last = (listed.applied, listed.epoch);
    assert!([(EVENTUAL, old), (0, 0)].contains(&last), "{odd:#?}");
    assert!(!listed.reachable && listed.mismatched_since_ms > 0, "{odd:#?}");
    assert!(is_stable(&odd, STRONG), "{odd:#?}");

    // A client that has seen the new epoch is sent to another store. One that has not is served in the old epoch.
    let seen_new = kv::PutRequest {
        key: "from the new time".into(),
        request_id: "seen the new time".into(),
        seen_epoch: new,
        ..from_old.clone()
    };
    let rejection = refused(here.put_as(seen_new).await);
    rejection.is(Code::Unavailable, "STALE_REPLICA").outcome("not_applied");
    let read = kv::ReadOptions { seen_epoch: new, ..Default::default() };
    refused(here.get_as("shared", read).await).is(Code::Unavailable, "STALE_REPLICA");
    let late = here.put("late", "v").await.unwrap().receipt.unwrap();
    assert_eq!((late.mode, late.epoch), (EVENTUAL, old));

    // Suspend the store, heal its links and queue requests for it.
    cluster.node(away).signal("STOP").unwrap();
    cluster.mesh().heal();
    let mut asleep = JoinSet::new();
    for number in 0..8 {
        let (here, key) = (here.clone(), format!("asleep/{number}"));
        asleep.spawn(async move {
            let seen_old = kv::PutRequest {
                key: key.clone().into(),
                value: "v".into(),
                request_id: key.clone().into(),
                seen_epoch: old,
                ..Default::default()
            };
            (key, here.put_as(seen_old).await)
        });
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.node(away).signal("CONT").unwrap();
    let (mut in_old, mut in_new) = (BTreeSet::from(["late".to_owned()]), BTreeSet::new());
    while let Some(ended) = asleep.join_next().await {
        let (key, answer) = ended.unwrap();
        match answer.map(|put| put.receipt.unwrap()) {
            Ok(receipt) if receipt.epoch == old => in_old.insert(key),
            Ok(receipt) => {
                assert_eq!((receipt.mode, receipt.epoch), (STRONG, new));
                in_new.insert(key)
            }
            // An unacknowledged write may be in either epoch, or in neither.
            Err(_) => false,
        };
    }
    println!("taken in the old time: {in_old:?}; in the new one: {in_new:?}");
    eventually(LONG_TIMEOUT, "what it took alone is set aside", async || {
        let found = quarantined(&cluster, leader).await?;
        let found = found.iter().map(|row| String::from_utf8_lossy(&row.key).into_owned());
        let found: BTreeSet<String> = found.collect();
        ensure(in_old.is_subset(&found) && in_new.is_disjoint(&found), format!("{found:?}"))
    })
    .await;
    settles(&cluster, leader, "it has followed", |mode| {
        !mode.mismatched && mode.stores.iter().all(|store| store.epoch == new)
    })
    .await;
    in_new.extend(["shared".to_owned(), "from the old time".to_owned()]);
    holds_all(&cluster, &in_new).await;
    for store in 0..3 {
        let plain = Plain::on(&cluster, store).await.namespace(NAME);
        for key in &in_old {
            assert!(!plain.get(key).await.unwrap().found, "{key} at {store}");
        }
    }
}
