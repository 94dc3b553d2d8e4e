//! Tests transactions and locks through `rdb-client` and HTTP, with real stores.

use futures::StreamExt;
use futures::future::join_all;
use rdb_client::{
    Client, ClientError, ClientOptions, Compare, LockOptions, Outcome, PutOptions, ReadOptions,
    TxnOp, TxnRequest, TxnResponse, WatchOptions, WriteOptions,
};
use rdb_e2e::cluster::{Cluster, DATA, START};
use rdb_e2e::http;
use rdb_testkit::workload::switching::{Switching, switch};
use rdb_testkit::workload::transfers::Transfers;
use rdb_types::{Mode, Reason};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

const CART: [&str; 2] = ["--namespace-mode", "cart=eventual"];

async fn txn(
    client: &Client,
    namespace: &str,
    ops: impl IntoIterator<Item = TxnOp>,
) -> Result<TxnResponse, ClientError> {
    client.txn(namespace, TxnRequest::of(ops), WriteOptions::default()).await
}

async fn value(client: &Client, namespace: &str, key: &'static str) -> Option<String> {
    let found = client.get(namespace, key, ReadOptions::default()).await.unwrap();
    found.found.then(|| String::from_utf8(found.value.into()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_transactions_and_eventual_namespaces_apply_nothing() {
    let cluster = Cluster::start(1, &CART).await;
    let (client, first) = (cluster.client(), TxnOp::put("a", "1", None));
    for op in [first.clone(), TxnOp::get("a")] {
        let error = txn(&client, "cart", [op]).await.unwrap_err();
        assert_eq!(error.reason, Some(Reason::WrongMode), "{error}");
        assert!(error.message.contains("a transaction needs a strong namespace"), "{error}");
    }
    for (ops, part) in [
        (vec![TxnOp::default()], "empty or unknown"),
        (vec![TxnOp::get("")], "the key is empty"),
        (vec![TxnOp::delete_prefix("", 0)], "needs a prefix"),
        (vec![TxnOp::put("b", vec![0; (12 << 20) + 1], None)], "the limit is 12582912"),
        (vec![TxnOp::get("b"); 1 << 16], "more than 65536 items"),
    ] {
        let error =
            txn(&client, "default", [first.clone()].into_iter().chain(ops)).await.unwrap_err();
        assert!(error.message.contains(part) && error.outcome == Outcome::NotApplied, "{error}");
    }
    assert_eq!(value(&client, "default", "a").await, None);
    // Only a transaction that stores something creates a namespace.
    assert!(!txn(&client, "new", [TxnOp::delete("a")]).await.unwrap().results[0].existed);
    assert_eq!(
        client.describe_namespace("new").await.unwrap_err().reason,
        Some(Reason::NamespaceNotFound)
    );
    assert_eq!(client.increment("new", "a", 2, WriteOptions::default()).await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_answered_after_the_namespace_became_eventual() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    let named = |id: &'static str| WriteOptions::default().with_request_id(Some(id.into()));
    assert_eq!(client.increment("shop", "n", 1, named("first")).await.unwrap(), 1);
    switch(&client, "shop", Mode::Eventual).await.unwrap();
    assert_eq!(client.increment("shop", "n", 1, named("first")).await.unwrap(), 1);
    let error = client.increment("shop", "n", 1, named("second")).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::WrongMode));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_delivers_a_large_transaction_in_one_message() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    let puts = || (0..4500).map(|at| TxnOp::put(format!("k{at}"), vec![0; 100], None));
    let first = txn(&client, "default", puts()).await.unwrap().receipt.unwrap().revision;
    txn(&client, "default", [TxnOp::delete_prefix("k", 0)]).await.unwrap();
    let mut watch = client.watch("default", WatchOptions::default().with_from_revision(first));
    for revision in [first, first + 1] {
        let message = timeout(START, watch.next()).await.unwrap().unwrap().unwrap();
        assert_eq!((message.events.len(), message.revision), (4500, revision));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_updates_are_not_lost_and_prefixes_are_deleted_in_both_modes() {
    let cluster = Cluster::start(3, &CART).await;
    let client = cluster.client();
    let update = async |store| {
        let (client, mut done) = (client.on_endpoint(store), 0);
        while done < 10 {
            let longer = client.read_modify_write("default", ["log"], |found| {
                let old = found[0].as_ref().map_or(&[][..], |entry| &entry.value);
                vec![TxnOp::put("log", [old, b"x"].concat(), None)]
            });
            done += usize::from(longer.await.unwrap().succeeded);
        }
    };
    join_all([0, 1, 2].map(update)).await;
    assert_eq!(value(&client, "default", "log").await.unwrap().len(), 30);
    txn(&client, "default", (0..5100).map(|at| TxnOp::put(format!("lo{at}"), "", None)))
        .await
        .unwrap();
    assert_eq!(client.delete_prefix("default", "lo").await.unwrap(), 5101);
    let one = client.on_endpoint(1);
    for key in ["a1", "a2", "b"] {
        one.put("cart", key, "v", PutOptions::default()).await.unwrap();
    }
    assert_eq!(one.delete_prefix("cart", "a").await.unwrap(), 2);
    assert_eq!(
        (value(&one, "cart", "a1").await, value(&one, "cart", "b").await.is_some()),
        (None, true)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bank_balances_through_leader_kills_and_mode_switches() {
    let mut cluster = Cluster::start(3, &["--namespace-mode", "bank=strong"]).await;
    let bank = Transfers::start(&cluster.endpoints(), "bank", 1).unwrap();
    bank.more(20).await.unwrap();
    let switching = Switching::start(cluster.endpoints(), "bank").unwrap();
    for _ in 0..2 {
        switching.more(2).await.unwrap();
        let leader = cluster.leader_of(DATA).await;
        cluster.kill(leader);
        cluster.restart(leader).await;
    }
    switching.stop().await.unwrap();
    switch(&cluster.client(), "bank", Mode::Strong).await.unwrap();
    bank.more(20).await.unwrap();
    bank.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_renewed_and_its_loss_is_known_before_the_next_holder_starts() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let follower = cluster.other_than(&[cluster.leader_of(DATA).await]);
    let pinned =
        |store| Client::new(ClientOptions::new([cluster.addr(store).to_string()])).unwrap();
    let (holder, rival) = (pinned(follower), pinned(cluster.other_than(&[follower])));
    let options = |wait| LockOptions::default().with_ttl(Duration::from_secs(6)).with_wait(wait);
    let lock = holder.lock("default", "job", options(None)).await.unwrap().unwrap();
    let longer_than_ttl = options(Some(Duration::from_secs(7)));
    assert!(rival.lock("default", "job", longer_than_ttl).await.unwrap().is_none());

    cluster.mesh().isolate(follower);
    let next = rival.lock("default", "job", options(Some(START))).await.unwrap().unwrap();
    timeout(Duration::ZERO, lock.lost()).await.unwrap();
    assert!(next.fencing_token() > lock.fencing_token());
    cluster.mesh().heal();
    assert!(!lock.release().await.unwrap());
    assert!(value(&rival, "default", "job").await.is_some());
    assert!(next.release().await.unwrap());
    assert_eq!(value(&rival, "default", "job").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_runs_transactions_within_the_quota() {
    let cluster = Cluster::start(1, &CART).await;
    let send = async |method, path: &str, body: Value| {
        let headers = [("content-type".to_owned(), "application/json".to_owned())];
        let response =
            http::send(cluster.http_addr(0), method, path, &headers, body.to_string().as_bytes())
                .await
                .unwrap();
        (response.status, serde_json::from_str::<Value>(&response.body).unwrap())
    };
    let claim = json!({
        "compare": [{"key": "seat", "exists": false}],
        "success": [{"put": {"key": "seat", "value_base64": "/w==", "ttl_ms": "1h"}}, {"increment": {"key": "sold", "by": "-3"}}],
        "failure": [{"get": {"key": "seat"}}],
    });
    let (status, won) = send("POST", "/v1/txn/default", claim.clone()).await;
    assert_eq!(
        (status, &won["results"]),
        (200, &json!([{"existed": false}, {"existed": false, "value": "-3"}]))
    );
    let (_, lost) = send("POST", "/v1/txn/default", claim.clone()).await;
    let seat = &lost["results"][0]["entries"][0];
    assert_eq!(
        (&lost["succeeded"], &seat["value_base64"], &seat["version"]),
        (&json!(false), &json!("/w=="), &won["version"])
    );
    assert_ne!(seat["expires_at_ms"], "0");
    assert_eq!(send("POST", "/v1/txn/cart", claim).await.1["reason"], "WRONG_MODE");
    for invalid in [
        json!({"compare": [{"key": "k"}]}),
        json!({"success": [{"put": {"key": "k"}}]}),
        json!({"sucess": []}),
        json!({"success": [{"set_expiry": {"key": "seat", "ttl_ms": 0}}]}),
        json!([]),
    ] {
        assert_eq!(send("POST", "/v1/txn/default", invalid).await.0, 400);
    }

    send("PATCH", "/v1/namespaces/default/quota", json!({"max_keys": 2})).await;
    let increment = |key| json!({"success": [{"increment": {"key": key}}]});
    assert_eq!(
        send("POST", "/v1/txn/default", increment("third")).await.1["reason"],
        "QUOTA_EXCEEDED"
    );
    assert_eq!(send("POST", "/v1/txn/default", increment("sold")).await.0, 200);
    let unchanged = TxnRequest::when([Compare::count("", 2)], []);
    assert!(
        cluster
            .client()
            .txn("default", unchanged, WriteOptions::default())
            .await
            .unwrap()
            .succeeded
    );
}
