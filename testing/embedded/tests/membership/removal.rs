//! Removing and replacing stores.

use super::*;
use rdb_e2e::cluster::DATA;
use rdb_e2e::http;
use rdb_proto::kv::WatchRequest;
use rdb_proto::raft::ConflictRow;
use rdb_server::server::offline::StoppedStore;
use rdb_server::store::unreplicated::Precision;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Three stores behind proxies, all of which hold `cart/shared`.
async fn three() -> Cluster {
    let cluster = Cluster::start_meshed(3, &CART).await;
    put(&cart(&cluster, 2).await, "shared", "1").await;
    for store in 0..2 {
        holds(&cart(&cluster, store).await, "shared", Some("1")).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_loses_nothing_and_other_stores_clients_do_not_notice() {
    let mut cluster = three().await;
    cluster.move_leader(DATA, 2).await;
    let (stays, leaves) = (cart(&cluster, 0).await, cart(&cluster, 2).await);
    let request =
        WatchRequest { namespace: "cart".into(), key: "watched".into(), ..WatchRequest::default() };
    let mut watch = stays.kv.clone().watch(request).await.unwrap().into_inner();

    // Neither writer retries. The one on the leaving store stops at its first rejection.
    let done = Arc::new(AtomicBool::new(false));
    let undisturbed = async {
        while !done.load(Ordering::Relaxed) {
            stays.put("busy", "x").await.unwrap();
        }
    };
    let drained = async {
        let mut count = 0;
        while leaves.put(&format!("last/{count}"), "x").await.is_ok() {
            count += 1;
        }
        count
    };
    let removed = async {
        holds(&stays, "last/20", Some("x")).await;
        remove(&client_of(&cluster, &[0]), 2, false).await.unwrap();
        done.store(true, Ordering::Relaxed);
    };
    let ((), acknowledged, ()) = tokio::join!(undisturbed, drained, removed);
    for store in 0..2 {
        let keys = cart(&cluster, store).await.all("last/", Default::default()).await.unwrap();
        assert_eq!(keys.len(), acknowledged);
    }
    put(&stays, "watched", "after").await;
    while watch.message().await.unwrap().unwrap().events.is_empty() {}

    assert_eq!(cluster.node_mut(2).wait_exit(START).await.unwrap().code(), Some(0));
    assert!(cluster.node(2).data_dir().join("DRAINED").exists());
    cluster.launch(2);
    let line = rejection(&mut cluster, 2).await;
    assert!(line.contains("store 3 was removed") && line.contains("can be deleted"), "{line}");

    // The --peer list still names store 3.
    cluster.kill(0);
    cluster.restart(0).await;
}

fn unreplicated(cluster: &Cluster, store: usize) -> (Vec<ConflictRow>, Precision) {
    let (stopped, mut rows) =
        (StoppedStore::open(cluster.node(store).data_dir()).unwrap(), Vec::new());
    let precision = stopped.disk.unreplicated(|_, row| rows.push(row)).unwrap();
    (rows, precision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_store_is_replaced_and_its_late_writes_stay_out() {
    let mut cluster = three().await;
    let early = cluster.join(0, &["--replace", "3"]).unwrap();
    assert!(rejection(&mut cluster, early).await.contains("store 3 is running"));

    // One write reaches only store 2, and two reach nobody.
    let doomed = cart(&cluster, 2).await;
    cluster.mesh().partition(0, 1);
    cluster.mesh().partition(0, 2);
    put(&doomed, "relayed", "1").await;
    holds(&cart(&cluster, 1).await, "relayed", Some("1")).await;
    cluster.mesh().isolate(2);
    cluster.mesh().reconnect(0, 1);
    put(&doomed, "late", "1").await;
    doomed.delete("shared", "").await.unwrap();

    // The rejected join did not use up the id.
    cluster.restart(early).await;
    cluster.says(early, "last_heard=20").await;
    eventually(START, "the new store votes", async || {
        let voters = cluster.report(early, DATA).await.unwrap().voters;
        ensure(voters == [1, 2, 4], format!("{voters:?}"))
    })
    .await;
    let removed =
        member(&client_of(&cluster, &[0]), 2, |it| it.state() == MemberState::Removed).await;
    assert!(removed.silent_since_ms > 0);

    cluster.mesh().heal();
    let line = rejection(&mut cluster, 2).await;
    assert!(line.contains("store 3 was removed") && line.contains("member unreplicated"), "{line}");
    assert!(!cluster.node(2).data_dir().join("DRAINED").exists());
    for store in [0, 1, early] {
        let store = cart(&cluster, store).await;
        for (key, value) in [("relayed", Some("1")), ("shared", Some("1")), ("late", None)] {
            assert_eq!(text(&store.get(key).await.unwrap()).as_deref(), value);
        }
    }
    let (rows, precision) = unreplicated(&cluster, 2);
    let rows: Vec<_> = rows.iter().map(|row| (&row.key[..], row.deletion)).collect();
    assert_eq!(rows, [(&b"late"[..], false), (&b"shared"[..], true)]);
    assert_eq!(precision, Precision::Exact);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_missed_a_removal_quarantines_its_writes() {
    let mut cluster = Cluster::start_meshed(4, &CART).await;
    let (missing, client) = (cart(&cluster, 2).await, client_of(&cluster, &[0, 1]));
    put(&missing, "shared", "1").await;
    holds(&cart(&cluster, 0).await, "shared", Some("1")).await;
    cluster.mesh().isolate(2);
    put(&missing, "alone", "1").await;
    cluster.leader_among(DATA, &[0, 1, 3]).await;
    let rejection = remove(&client, 3, false).await.unwrap_err().message;
    assert!(
        rejection.contains("store 3 does not respond") && rejection.contains("--accept-missing"),
        "{rejection}"
    );
    remove(&client, 3, true).await.unwrap();
    cluster.kill(3);

    // Now stores 1 and 2 are both needed.
    let rejection = remove(&client, 1, true).await.unwrap_err().message;
    assert!(rejection.contains("would have no quorum"), "{rejection}");

    cluster.mesh().heal();
    eventually(START, "the write is quarantined", async || {
        let mut listed = client.list_conflicts("cart", "", 0).await.map_err(|it| it.to_string())?;
        let first = listed.next().await.map_err(|it| it.to_string())?;
        ensure(
            first.as_ref().is_some_and(|it| it.key == "alone" && it.set_aside),
            format!("{first:?}"),
        )
    })
    .await;
    holds(&missing, "alone", None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_managed_over_http() {
    let mut cluster = Cluster::start(3, &[]).await;
    let addr = cluster.http_addr(0);
    let call = async |method, path: &str, body: &str| {
        let headers = [("content-type".to_owned(), "application/json".to_owned())];
        let response = http::send(addr, method, path, &headers, body.as_bytes()).await.unwrap();
        (response.status, serde_json::from_str::<serde_json::Value>(&response.body).unwrap())
    };
    assert_eq!(call("DELETE", "/v1/members/three", "").await.0, 400);
    assert_eq!(call("DELETE", "/v1/members/9", "").await.0, 404);
    assert_eq!(call("DELETE", "/v1/members/3?dry_run=true", "").await.0, 200);
    assert_eq!(call("GET", "/v1/members", "").await.1["members"][2]["state"], "up");
    assert_eq!(call("PUT", "/v1/members/3/role", r#"{"non_voting":true}"#).await.0, 202);
    assert_eq!(call("GET", "/v1/members", "").await.1["members"][2]["non_voting"], true);
    cluster.kill(2);
    assert_eq!(call("DELETE", "/v1/members/3", "").await.1["reason"], "REFUSED");
    let (status, removal) = call("DELETE", "/v1/members/3?accept_missing=true", "").await;
    assert_eq!((status, &removal["missing"]), (202, &serde_json::json!([3])));
    member(&cluster.client(), 2, |it| it.state() == MemberState::Removed).await;
}
