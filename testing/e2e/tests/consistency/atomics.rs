//! The atomics policy, and conditions, increments and transactions in eventual namespaces.

use rdb_client::{
    Change, Client, Compare, LockOptions, NamespaceOptions, PageOptions, PolicyChange, PutOptions,
    ReadOptions, TxnOp, TxnRequest, WriteOptions,
};
use rdb_e2e::calls::{channel, refused};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::eventual::{NAME, converge, create};
use rdb_proto::collections::{Element, LoadRequest, element};
use rdb_proto::kv::kv_client::KvClient;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::{convert, raft};
use rdb_testkit::http;
use rdb_testkit::workload::switching::switch;
use rdb_types::{Atomics, Mode, Reason};
use tonic::Code;

async fn add(client: &Client, by: i64) -> i64 {
    client.increment(NAME, "n", by, WriteOptions::default()).await.unwrap()
}

fn with_id(id: &'static str) -> WriteOptions {
    WriteOptions::default().with_request_id(Some(id.into()))
}

async fn send_json(cluster: &Cluster, method: &str, path: &str, body: &str) {
    let json = [("content-type".to_owned(), "application/json".to_owned())];
    let response = http::send(cluster.http_addr(0), method, path, &json, body.as_bytes());
    assert_eq!(response.await.unwrap().status, 200, "{method} {path} {body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_on_both_sides_of_a_partition_add_up() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let id =
        create(&cluster, raft::Policies { atomics: "local".into(), ..Default::default() }).await;
    let stores = [0, 1, 2].map(|store| cluster.client().on_endpoint(store));
    stores[0].put(NAME, "n", "90", PutOptions::default()).await.unwrap();
    // Once the first attempt has replicated, a retry on any store gets its response.
    for store in &stores {
        assert_eq!(store.increment(NAME, "n", 10, with_id("once")).await.unwrap(), 100);
        converge(&cluster, id).await;
    }
    cluster.mesh().isolate(0);
    assert_eq!((add(&stores[0], 3).await, add(&stores[1], 4).await), (103, 104));
    let read = stores[0].txn(NAME, TxnRequest::of([TxnOp::get("n")]), WriteOptions::default());
    assert_eq!(read.await.unwrap().results[0].entries[0].value, "103");
    cluster.mesh().heal();
    converge(&cluster, id).await;
    for store in &stores {
        assert_eq!(store.get(NAME, "n", ReadOptions::default()).await.unwrap().value, "107");
    }
    // The others fetch the writes of a store that cannot connect to them.
    cluster.mesh().mute(0);
    assert_eq!(add(&stores[0], 1).await, 108);
    converge(&cluster, id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_atomics_are_opt_in_and_never_give_a_lock() {
    let cluster = Cluster::start(1, &["--namespace-mode", "cart=eventual"]).await;
    let client = cluster.client();
    let swap = async |expected| {
        let change = Change::Put("a".into());
        client.compare_and_swap(NAME, "k", expected, change, PutOptions::default()).await
    };
    let error = swap(0).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::WrongMode));
    assert!(error.metadata["hint"].contains("--atomics local"), "{error}");

    let path = "/v1/namespaces/cart";
    send_json(&cluster, "PATCH", path, r#"{"policies":{"atomics":"Local"}}"#).await;
    // Released clients send whole policies without the field.
    send_json(&cluster, "PUT", path, r#"{"policies":{"max_lag_ms":5000}}"#).await;
    let updated = rdb_e2e::modes::replace_policies(&cluster, NAME).await;
    assert_eq!(convert::atomics(updated.policies.as_ref()), Atomics::Local);
    let policies = Some(raft::Policies { atomics: "global".into(), ..Default::default() });
    let invalid =
        raft::UpdateNamespaceRequest { name: NAME.into(), policies, ..Default::default() };
    let mut service = RaftServiceClient::new(channel(cluster.addr(0)).await);
    refused(service.update_namespace(invalid).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .field("policies.atomics");

    let first = swap(0).await.unwrap();
    let second = swap(0).await.unwrap();
    assert_eq!((first.success, second.success), (true, false));
    assert_eq!(second.current_version, first.new_version);
    let body = r#"{"success":[{"append":{"key":"k","value":"b"}},{"increment":{"key":"n"}},
        {"set_expiry":{"key":"k","ttl_ms":"1h"}}]}"#;
    send_json(&cluster, "POST", "/v1/txn/cart", body).await;
    let found = client.get(NAME, "k", ReadOptions::default()).await.unwrap();
    assert!(found.value == "ab" && found.expires_at_ms > 0, "{found:?}");
    assert_eq!(add(&client, 1).await, 2);

    let error = client.lock(NAME, "job", LockOptions::default()).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::WrongMode));
    let acquire =
        TxnRequest::when([Compare::exists("job", false)], [TxnOp::put("job", "ada", None)]);
    assert!(client.txn(NAME, acquire, WriteOptions::default()).await.unwrap().succeeded);
}

/// A client that takes the namespace for strong retries on any store, so it must hear of the switch first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_increment_sent_for_a_strong_epoch_is_not_applied_in_an_eventual_one() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, local) = (cluster.client(), PolicyChange::default().with_atomics(Atomics::Local));
    let made =
        client.create_namespace(NAME, NamespaceOptions::new(Mode::Strong).with_policies(local));
    made.await.unwrap();
    assert_eq!(add(&client, 1).await, 1);
    switch(&cluster.client(), NAME, Mode::Eventual).await.unwrap();

    let mut kv = KvClient::new(channel(cluster.addr(0)).await);
    let request = |seen_epoch| TxnRequest {
        namespace: NAME.into(),
        request_id: "once".into(),
        seen_epoch,
        ..TxnRequest::of([TxnOp::increment("n", 10)])
    };
    refused(kv.txn(request(1)).await).is(Code::Unavailable, "MODE_CHANGED");
    assert_eq!(add(&client, 1).await, 2);
    for _ in 0..2 {
        assert_eq!(kv.txn(request(2)).await.unwrap().into_inner().results[0].value, 12);
    }
    switch(&client, NAME, Mode::Strong).await.unwrap();
    assert_eq!(kv.txn(request(2)).await.unwrap().into_inner().results[0].value, 12);
    assert_eq!(add(&client, 1).await, 13);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_gets_its_response_after_the_policy_has_become_reject() {
    let cluster = Cluster::start(1, &[]).await;
    create(&cluster, raft::Policies { atomics: "local".into(), ..Default::default() }).await;
    let client = cluster.client();
    let increment = async |id| client.increment(NAME, "n", 10, with_id(id)).await;
    let swap = async |id: &'static str| {
        let options = PutOptions::default().with_request_id(Some(id.into()));
        client.compare_and_swap(NAME, "k", 0, Change::Put("a".into()), options).await
    };
    assert_eq!(increment("add").await.unwrap(), 10);
    let first = swap("swap").await.unwrap();
    client
        .change_policies(NAME, PolicyChange::default().with_atomics(Atomics::Reject))
        .await
        .unwrap();

    assert_eq!(increment("new").await.unwrap_err().reason, Some(Reason::WrongMode));
    assert_eq!(swap("new").await.unwrap_err().reason, Some(Reason::WrongMode));
    assert_eq!(increment("add").await.unwrap(), 10);
    let second = swap("swap").await.unwrap();
    assert_eq!((second.success, second.new_version), (true, first.new_version));
    assert_eq!(client.get(NAME, "n", ReadOptions::default()).await.unwrap().value, "10");

    switch(&client, NAME, Mode::Strong).await.unwrap();
    client.delete(NAME, "k", Default::default()).await.unwrap();
    let first = swap("strong").await.unwrap();
    switch(&client, NAME, Mode::Eventual).await.unwrap();
    let second = swap("strong").await.unwrap();
    assert_eq!((second.success, second.new_version), (true, first.new_version));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_that_is_retried_across_a_switch_is_applied_once() {
    let cluster = Cluster::start(1, &[]).await;
    create(&cluster, raft::Policies::default()).await;
    let client = cluster.client();
    let load = async |member: &'static str, replace: bool| {
        let request = LoadRequest {
            key: "s".into(),
            r#type: "set".into(),
            elements: vec![Element { kind: Some(element::Kind::Member(member.into())) }],
            replace,
            ..LoadRequest::default()
        };
        client.load_collection(NAME, request, with_id(member)).await.unwrap();
        client.read_collection(NAME, "s", PageOptions::default()).await.unwrap().elements.len()
    };
    assert_eq!((load("a", true).await, load("b", false).await), (1, 2));
    switch(&client, NAME, Mode::Strong).await.unwrap();
    assert_eq!(load("a", true).await, 2, "the retry replaces nothing");
    assert_eq!((load("c", true).await, load("d", false).await), (1, 2));
    switch(&client, NAME, Mode::Eventual).await.unwrap();
    assert_eq!(load("c", true).await, 2, "the retry replaces nothing");
}
