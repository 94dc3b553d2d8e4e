//! Tests that a store without a replica serves every protocol, and that its clients notice no move or split.

use super::*;
use bytes::Bytes;
use rdb_client::{ConflictSelection, NamespaceOptions, PolicyChange};
use rdb_e2e::calls::{Plain, channel, refused, text};
use rdb_e2e::cluster::SLOW_ELECTIONS;
use rdb_e2e::http;
use rdb_e2e::resp::{self, Resp};
use rdb_proto::collections::collections_client::CollectionsClient;
use rdb_proto::collections::{Element, ExportRequest, LoadRequest, element};
use rdb_proto::kv::{self, TxnOp, TxnRequest};
use rdb_proto::raft::SetQuota;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::{Code, Streaming};

pub(super) async fn select(addr: SocketAddr, namespace: &str) -> Resp {
    let mut connection = Resp::connect(addr).await;
    assert_eq!(connection.call(&["SELECT", namespace]).await, "+OK");
    connection
}

pub(super) async fn watch(plain: &Plain, prefix: &str) -> Streaming<kv::WatchResponse> {
    let (namespace, prefix) = (plain.namespace.clone(), prefix.to_owned().into());
    let request = kv::WatchRequest { namespace, prefix, ..Default::default() };
    plain.kv.clone().watch(request).await.unwrap().into_inner()
}

/// The values of a watch's events, up to `last`.
pub(super) async fn values_until(
    watch: &mut Streaming<kv::WatchResponse>,
    last: &str,
) -> Vec<String> {
    let mut values = Vec::new();
    let read = async {
        while !values.iter().any(|value| value == last) {
            let events = watch.message().await.unwrap().unwrap().events.into_iter();
            values.extend(events.map(|it| String::from_utf8(it.kv.unwrap().value.into()).unwrap()));
        }
    };
    tokio::time::timeout(SETTLE, read).await.expect("the last event");
    values
}

pub(super) fn identified(key: &'static str) -> kv::PutRequest {
    let request_id = Bytes::copy_from_slice(uuid::Uuid::now_v7().as_bytes());
    kv::PutRequest { key: key.into(), value: "v".into(), request_id, ..Default::default() }
}

fn identified_load(namespace: &str, key: &'static str) -> LoadRequest {
    LoadRequest {
        namespace: namespace.to_owned(),
        key: key.into(),
        r#type: "set".to_owned(),
        elements: vec![Element { kind: Some(element::Kind::Member("m".into())) }],
        request_id: identified(key).request_id,
        ..Default::default()
    }
}

async fn load(cluster: &Cluster, store: usize, load: LoadRequest) -> Result<(), tonic::Status> {
    CollectionsClient::new(channel(cluster.addr(store)).await).load(load).await.map(drop)
}

async fn check_grpc(plain: &Plain, region: &RegionInfo) {
    let put = identified("k");
    let written = plain.put_as(put.clone()).await.unwrap();
    assert_eq!(plain.put_as(put).await.unwrap().version, written.version, "a retry applies once");
    let receipt = written.receipt.unwrap();
    assert!(receipt.region_id == region.id && region.stores.contains(&receipt.store_id));
    let in_session = kv::ReadOptions { session: receipt.session, ..rdb_e2e::calls::stale() };
    assert_eq!(plain.get_as("k", in_session).await.unwrap().version, written.version);
    assert!(plain.cas("k", written.version, "swapped", "").await.unwrap().success);
    for (op, value) in [(TxnOp::increment("n", 5), 5), (TxnOp::get("k"), 0)] {
        let request = TxnRequest { namespace: plain.namespace.clone(), ..TxnRequest::of([op]) };
        let result = plain.kv.clone().txn(request).await.unwrap().into_inner().results.remove(0);
        assert!(result.value == value && result.entries.iter().all(|it| it.value == "swapped"));
        assert_eq!(result.entries.len(), usize::from(value == 0));
    }
    assert!(plain.delete("k", "").await.unwrap().existed);

    let large = "x".repeat(800 << 10);
    for key in ["big/1", "big/2", "big/3"] {
        plain.put(key, &large).await.unwrap();
    }
    let scan = kv::ScanRequest { prefix: "big/".into(), reverse: true, ..Default::default() };
    let (entries, pages) = plain.scan(scan).await.unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|it| &it.key)), ["big/3", "big/2", "big/1"]);
    assert!(pages.len() == 3 && entries.iter().all(|it| it.value == large));
}

async fn check_redis(addr: SocketAddr, namespace: &str) {
    let (mut one, mut other) = (select(addr, namespace).await, select(addr, namespace).await);
    let digest = one.call(&["SCRIPT", "LOAD", "return redis.call('get', 'a')"]).await;
    let by_digest = format!("EVALSHA_RO {} 0", digest.trim_matches('"'));
    one.expect(&[
        ("MSET a 1 b 2", "+OK"),
        ("INCR a", ":2"),
        ("MGET a b", r#"["2", "2"]"#),
        ("HSET h f v", ":1"),
        ("EVAL return(redis.call('incr','b')) 0", ":3"),
        (&by_digest, r#""2""#),
        ("SCRIPT FLUSH", "+OK"),
        (&by_digest, "-NOSCRIPT"),
        ("DBSIZE", ":7"),
        ("SCAN 0 MATCH ? COUNT 100", r#"["0", ["a", "b", "h", "n"]]"#),
        ("WAIT 2 0", ":2"),
        ("WAITAOF 1 2 0", "[:1, :2]"),
    ])
    .await;
    let values = one.run("MGET big/1 big/2 big/3").await;
    assert_eq!(values.matches('x').count(), 3 * (800 << 10), "a reply of several pieces");
    assert!(one.run("INFO keyspace").await.contains(":keys=7"));
    for (interference, result) in [("GET a", "[:3]"), ("SET a 9", "*-1")] {
        one.expect(&[("WATCH a", "+OK"), ("MULTI", "+OK"), ("INCR a", "+QUEUED")]).await;
        other.run(interference).await;
        assert_eq!(one.run("EXEC").await, result);
    }
}

async fn check_collections(cluster: &Cluster, store: usize, namespace: &str) {
    let mut collections = CollectionsClient::new(channel(cluster.addr(store)).await);
    let load = identified_load(namespace, "s");
    for _ in 0..2 {
        collections.load(load.clone()).await.unwrap();
    }
    let export = ExportRequest { namespace: namespace.to_owned(), ..Default::default() };
    let (mut pages, mut parts) = (collections.export(export).await.unwrap().into_inner(), vec![]);
    while let Some(page) = pages.message().await.unwrap() {
        parts.extend(page.parts);
    }
    assert_eq!((parts.len(), &parts[7].elements), (8, &load.elements));
    for (path, part) in [
        (format!("/v1/kv/{namespace}/b"), "3"),
        (format!("/v1/collections/{namespace}/h"), "hash"),
        (format!("/v1/search/{namespace}?pattern=b*&largest=1"), "big/"),
        (format!("/v1/folders/{namespace}?separators=/"), "big/"),
    ] {
        let response = http::send(cluster.http_addr(store), "GET", &path, &[], &[]).await.unwrap();
        assert!(response.status == 200 && response.body.contains(part), "{path}: {response:?}");
    }
    let (at, json) =
        (cluster.http_addr(store), [("Content-Type".to_owned(), "application/json".to_owned())]);
    let edit = async |body: String| {
        let path = format!("/v1/edits/{namespace}/edited");
        http::send(at, "POST", &path, &json, body.as_bytes()).await.unwrap().body
    };
    for applied in [true, false] {
        let created = edit(r#"{"change_tag":0,"value_base64":"eA=="}"#.to_owned()).await;
        assert_eq!(created, format!(r#"{{"applied":{applied}}}"#));
    }
    let read = http::send(at, "GET", &format!("/v1/kv/{namespace}/edited"), &[], &[]).await;
    let deleted = edit(format!(r#"{{"change_tag":{}}}"#, read.unwrap().header("etag")));
    assert_eq!(deleted.await, r#"{"applied":true}"#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_replica_serves_every_protocol() {
    let databases = ["--resp-db", "1=shop", "--resp-db", "2=cart"];
    let mut cluster = prepare(4, &[&SLOW_ELECTIONS[..], &databases].concat());
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    let mut last = None;
    for (namespace, mode) in [("shop", Mode::Strong), ("cart", Mode::Eventual)] {
        admin
            .create_namespace(namespace, NamespaceOptions::new(mode).with_replicas(3))
            .await
            .unwrap();
        let region = settled(&admin, namespace).await;
        let store = outsider(&cluster, &region) as usize - 1;
        // A policy is in effect on the store that changed it.
        let local = client_of(&cluster, &[store]);
        local
            .change_policies(namespace, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let plain = Plain::on(&cluster, store).await.namespace(namespace);
        check_grpc(&plain, &region).await;
        check_redis(ports[store].addr(), namespace).await;
        check_collections(&cluster, store, namespace).await;

        let quota =
            |max_keys| SetQuota { namespace: namespace.to_owned(), max_keys, ..Default::default() };
        local.set_quota(quota(Some(8))).await.unwrap();
        refused(plain.put("ninth", "v").await).is(Code::ResourceExhausted, "QUOTA_EXCEEDED");
        local.set_quota(quota(Some(0))).await.unwrap();
        let mut connection = select(ports[store].addr(), namespace).await;
        connection.expect(&[("FLUSHDB", "+OK"), ("DBSIZE", ":0")]).await;
        for replica in &region.stores {
            let samples = rdb_testkit::metrics::scrape(cluster.http_addr(*replica as usize - 1))
                .await
                .unwrap();
            let mut counted = samples.iter().filter(|it| it.name == "flaredb_requests_total");
            let is_keys = |method| matches!(method, Some("Get" | "Put" | "Txn" | "Scan"));
            assert!(
                !counted
                    .any(|it| it.label("namespace") == Some(namespace)
                        && is_keys(it.label("method")))
            );
        }
        last = Some((region, store, plain, local));
    }
    let (region, store, plain, local) = last.unwrap();
    let replicas = Vec::from_iter(region.stores.iter().map(|id| *id as usize - 1));

    // The replica that the store keeps to takes writes that the others lack.
    let serving = plain.get("k").await.unwrap().receipt.unwrap().store_id as usize - 1;
    let others = Vec::from_iter(replicas.iter().copied().filter(|it| *it != serving));
    let isolate =
        |cluster: &Cluster| others.iter().for_each(|it| cluster.mesh().partition(serving, *it));
    isolate(&cluster);
    plain.put("both", "loser").await.unwrap();
    let winner = Plain::on(&cluster, others[0]).await.namespace("cart");
    winner.put("both", "winner").await.unwrap();
    cluster.mesh().heal();
    let conflict = eventually(SETTLE, "every replica lists the conflict", async || {
        let mut listed = local.list_conflicts("cart", "", 0).await.unwrap();
        let conflict = listed.next().await.unwrap().filter(|it| it.stores.len() == 3);
        conflict.ok_or_else(|| "not yet".to_owned())
    })
    .await;
    assert!(conflict.id.starts_with(&format!("{}-", region.id)));
    assert_eq!(
        local
            .restore_conflicts("cart", ConflictSelection::id(&conflict.id), true)
            .await
            .unwrap()
            .count,
        1
    );
    assert_eq!(
        text(&plain.get("both").await.unwrap()).as_deref().map(str::as_bytes),
        Some(&conflict.value[..])
    );

    let mut watched = watch(&plain, "w").await;
    isolate(&cluster);
    let lost = identified("lost");
    plain.put_as(lost.clone()).await.unwrap();
    cluster.kill(serving);
    refused(plain.put_as(lost).await)
        .is(Code::FailedPrecondition, "REQUEST_ID_EXPIRED")
        .outcome("unknown");
    plain.put("w", "after").await.unwrap();
    assert_eq!(values_until(&mut watched, "after").await, ["after"]);

    cluster.kill_all(&others);
    let error = refused(plain.get("w").await);
    let names = Vec::from_iter(region.stores.iter().map(u32::to_string));
    assert_eq!(error.is(Code::Unavailable, "NO_QUORUM").meta("stores"), names.join(","));
    assert!(error.message.contains(&format!("store {} can reach no replica", store + 1)));
    refused(plain.put("w", "v").await).is(Code::Unavailable, "NO_QUORUM").outcome("not_applied");
}

/// Writes through one store until `is_done`. Checks that no request fails, that the store shows each write at once, and
/// that a watch misses none.
async fn write_and_watch(
    cluster: &Cluster,
    store: usize,
    addr: SocketAddr,
    namespace: &str,
    is_done: &AtomicBool,
) {
    let plain = Plain::on(cluster, store).await.namespace(namespace);
    let (mut redis, key) = (select(addr, namespace).await, format!("w{store}"));
    let mut watched = watch(&plain, &key).await;
    let write = async {
        let mut written = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            let count = (written.len() + 1).to_string();
            plain.put(&key, &count).await.unwrap();
            assert_eq!(text(&plain.get(&key).await.unwrap()).as_ref(), Some(&count));
            assert_eq!(plain.all(&key, Default::default()).await.unwrap()[0].1, count);
            assert_eq!(redis.run(&format!("SET s{store} {count}")).await, "+OK");
            assert_eq!(redis.run(&format!("SADD members{store} {count}")).await, ":1");
            assert_eq!(redis.run(&format!("SCARD members{store}")).await, format!(":{count}"));
            written.push(count);
            // Paces the load.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        plain.put(&key, "last").await.unwrap();
        written.push("last".to_owned());
        written
    };
    let (written, mut seen) = tokio::join!(write, values_until(&mut watched, "last"));
    if namespace == "cart" {
        let mut distinct = std::collections::BTreeSet::new();
        seen.retain(|value| distinct.insert(value.clone()));
    }
    assert_eq!(seen, written, "{namespace} through store {}", store + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_notice_no_split_or_move() {
    let mut cluster =
        prepare(4, &[&SLOW_ELECTIONS[..], &["--namespace-mode", "cart=eventual"]].concat());
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    // Stores 1 and 4 share a zone, so one of them loses its replica, and then gets the other's.
    let (stores, is_done) = ([0, 3], AtomicBool::new(false));
    let mut blocked = Vec::new();
    for store in stores {
        let mut connection = Resp::connect(ports[store].addr()).await;
        connection.write(format!("BLPOP q{store} 0\r\n").as_bytes()).await;
        blocked.push(connection);
    }
    let traffic = stores.iter().flat_map(|store| {
        ["default", "cart"]
            .map(|it| write_and_watch(&cluster, *store, ports[*store].addr(), it, &is_done))
    });
    let change = async {
        for namespace in ["default", "cart"] {
            let plain = Plain::on(&cluster, 1).await.namespace(namespace);
            eventually(SETTLE, "both stores are writing", async || {
                let keys = plain.all("w", Default::default()).await.unwrap();
                ensure(keys.len() == 2, format!("{keys:?}"))
            })
            .await;
            admin.set_replicas(namespace, 3, false).await.unwrap();
            let is_split = |it: &RegionInfo| it.stores.len() == 3 && is_settled(it);
            let region = region_where(&admin, namespace, is_split).await;
            let to = outsider(&cluster, &region);
            move_replica(&admin, namespace, 5 - to, to).await;
            let from = Plain::on(&cluster, 4 - to as usize).await.namespace(namespace);
            let receipt = from.get("k").await.unwrap().receipt.unwrap();
            assert_eq!((receipt.region_id, receipt.serving_region_id), (2, region.id));
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(futures::future::join_all(traffic), change);
    let mut pusher = Resp::connect(ports[1].addr()).await;
    for (store, mut connection) in stores.into_iter().zip(blocked) {
        pusher.expect(&[(&format!("RPUSH q{store} job"), ":1")]).await;
        assert_eq!(connection.reply().await, format!(r#"["q{store}", "job"]"#));
    }
}

/// A store forgot at a restart that it had forwarded writes, and its new replica took their retries for new writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_got_a_replica_still_doubts_what_it_forwarded_after_a_restart() {
    let (mut cluster, admin) = start(4, &SLOW_ELECTIONS, true).await;
    admin
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let to = outsider(&cluster, &settled(&admin, "cart").await);
    let store = to as usize - 1;
    Plain::on(&cluster, store).await.namespace("cart").put("forwarded", "v").await.unwrap();
    // Neither store can tell these from writes whose replies were lost.
    let (doubted, trusted) = (identified("doubted"), identified("trusted"));
    let doubted_load = identified_load("cart", "s");
    move_replica(&admin, "cart", 5 - to, to).await;
    for restarted in [store, 1] {
        cluster.kill(restarted);
        cluster.restart(restarted).await;
    }
    settled(&admin, "cart").await;
    let plain = Plain::on(&cluster, store).await.namespace("cart");
    refused(plain.put_as(doubted).await)
        .is(Code::FailedPrecondition, "REQUEST_ID_EXPIRED")
        .outcome("unknown");
    refused(load(&cluster, store, doubted_load).await)
        .is(Code::FailedPrecondition, "REQUEST_ID_EXPIRED");
    plain.put_as(identified("fresh")).await.unwrap();
    Plain::on(&cluster, 1).await.namespace("cart").put_as(trusted).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_eventual_write_needs_the_current_time_in_its_request_id() {
    let (cluster, admin) = start(4, &[], true).await;
    admin
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let region = settled(&admin, "cart").await;
    let store = outsider(&cluster, &region) as usize - 1;
    let plain = Plain::on(&cluster, store).await.namespace("cart");
    let as_restore = "restore/0123456789abcdef".into();
    refused(plain.put_as(kv::PutRequest { request_id: as_restore, ..identified("k") }).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT");
    let in_2096 = uuid::Builder::from_unix_timestamp_millis(4_000_000_000_000, &[7; 10]);
    let ids = ["order-7".to_owned(), in_2096.as_uuid().to_string()];
    for (id, key) in ids.into_iter().zip(["untimed", "early"]) {
        let put = kv::PutRequest { request_id: id.into(), ..identified(key) };
        refused(plain.put_as(put.clone()).await)
            .is(Code::InvalidArgument, "INVALID_ARGUMENT")
            .outcome("not_applied");
        assert_eq!(text(&plain.get(key).await.unwrap()), None);

        // A store with a replica takes any id, and a retry of that write may be forwarded.
        let replica = plain.get(key).await.unwrap().receipt.unwrap().store_id as usize - 1;
        let replica = Plain::on(&cluster, replica).await.namespace("cart");
        let written = replica.put_as(put.clone()).await.unwrap();
        assert_eq!(plain.put_as(put).await.unwrap().version, written.version);
    }
}

/// A load lost the time of its request id, so another replica applied its retry again, over later writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_eventual_load_is_applied_at_most_once() {
    let (mut cluster, admin) = start(4, &[], true).await;
    admin
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let store = outsider(&cluster, &settled(&admin, "cart").await) as usize - 1;
    // The store cannot tell the first from a load that only a lost replica has.
    let (doubted, applied) = (identified_load("cart", "a"), identified_load("cart", "b"));
    load(&cluster, store, applied.clone()).await.unwrap();
    let plain = Plain::on(&cluster, store).await.namespace("cart");
    let replica = plain.get("a").await.unwrap().receipt.unwrap().store_id as usize - 1;
    let deleted = Plain::on(&cluster, replica).await.namespace("cart").delete("b", "").await;
    assert!(deleted.unwrap().existed);
    load(&cluster, store, applied).await.unwrap();
    assert_eq!(text(&plain.get("b").await.unwrap()), None);

    cluster.kill(store);
    cluster.restart(store).await;
    refused(load(&cluster, store, doubted).await)
        .is(Code::FailedPrecondition, "REQUEST_ID_EXPIRED")
        .outcome("unknown");
    let untimed = LoadRequest { request_id: "order-7".into(), ..identified_load("cart", "a") };
    refused(load(&cluster, store, untimed).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .outcome("not_applied");
    load(&cluster, store, identified_load("cart", "a")).await.unwrap();
}

/// The store forwards its first write for an epoch that has ended, and must send it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_batch_with_two_kinds_of_request_ids_keeps_its_order() {
    let (cluster, admin) = start(4, &[], true).await;
    admin
        .create_namespace("shop", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let region = settled(&admin, "shop").await;
    super::shards::switch(
        &client_of(&cluster, &[region.leader as usize - 1]),
        "shop",
        Mode::Strong,
    )
    .await;
    let store = outsider(&cluster, &region) as usize - 1;
    let local = client_of(&cluster, &[store]);
    eventually(SETTLE, "the store lists the namespace as strong", async || {
        let listed = local.describe_namespace("shop").await.map_err(|it| it.to_string())?;
        ensure(listed.mode() == kv::Mode::Strong, format!("{listed:?}"))
    })
    .await;

    let put = |id, put| {
        let put = kv::PutRequest { namespace: "shop".to_owned(), ..put };
        kv::BatchRequest { id, op: Some(kv::batch_request::Op::Put(put)), ..Default::default() }
    };
    let second = put(1, kv::PutRequest { request_id: "order-7".into(), ..identified("b") });
    let message = kv::BatchRequest { also: vec![second], ..put(0, identified("a")) };
    let plain = Plain::on(&cluster, store).await;
    let answers = plain.kv.clone().batch(futures::stream::iter([message])).await;
    let (mut answers, mut versions) = (answers.unwrap().into_inner(), [0; 2]);
    while let Some(mut answer) = answers.message().await.unwrap() {
        for answer in std::mem::take(&mut answer.also).into_iter().chain([answer]) {
            let Some(kv::batch_response::Result::Put(put)) = &answer.result else {
                panic!("{answer:?}")
            };
            versions[answer.id as usize] = put.version;
        }
    }
    assert!(0 < versions[0] && versions[0] < versions[1], "{versions:?}");
}
