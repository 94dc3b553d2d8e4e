//! A healthy switch is only a pause, even for callers that never retry.

use super::switches::{BEING_SEALED, logs_again};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, linearizable, refused, text};
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS};
use rdb_e2e::http;
use rdb_e2e::modes::{EVENTUAL, NAME, STRONG, is_stable, request, settles, switch, update};
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, batch_request, batch_response};
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_testkit::wait::ensure;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::Code;

/// A put without a request id.
fn put(key: &str, value: &str) -> kv::PutRequest {
    kv::PutRequest {
        namespace: NAME.to_owned(),
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

/// Writes one key three times in one batch message. The last value is `v`.
async fn put_batch(plain: &Plain, key: &str) {
    let op = |id, value| kv::BatchRequest {
        id,
        op: Some(batch_request::Op::Put(put(key, value))),
        ..Default::default()
    };
    let message = kv::BatchRequest { also: vec![op(2, "second"), op(3, "v")], ..op(1, "first") };
    let answers = plain.kv.clone().batch(stream::iter([message])).await;
    let answer = answers.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(answer.also.len(), 2, "{answer:?}");
    for one in std::iter::once(&answer).chain(&answer.also) {
        assert!(matches!(one.result, Some(batch_response::Result::Put(_))), "{one:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_of_every_protocol_see_no_error_and_lose_nothing_across_switches() {
    let (declared, database) = (format!("{NAME}=strong"), format!("1={NAME}"));
    let args = ["--namespace-mode", declared.as_str(), "--resp-db", database.as_str()];
    let mut cluster = Cluster::prepare(3, &[args, SLOW_ELECTIONS].concat());
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    settles(&cluster, 0, "all stores know the namespace", |mode| {
        mode.stores.iter().all(|store| store.applied == STRONG)
    })
    .await;
    let (is_done, started) = (AtomicBool::new(false), <[AtomicUsize; 4]>::default());
    let protocols = ["http", "grpc", "batch", "resp"];
    let next_key = |writer: usize| {
        let number = || started[writer].fetch_add(1, Ordering::Relaxed);
        (!is_done.load(Ordering::Relaxed)).then(|| format!("{}-{}", protocols[writer], number()))
    };
    let over_http = async {
        while let Some(key) = next_key(0) {
            let path = format!("/v1/kv/{NAME}/{key}");
            let response = http::send(cluster.http_addr(0), "PUT", &path, &[], b"v").await.unwrap();
            assert_eq!(response.status, 200, "{}", response.body);
        }
    };
    let over_grpc = async {
        let plain = Plain::on(&cluster, 1).await.namespace(NAME);
        while let Some(key) = next_key(1) {
            plain.put_as(put(&key, "v")).await.unwrap();
            assert!(plain.get(&key).await.unwrap().found, "{key}");
            assert_eq!(plain.all(&key, kv::ReadOptions::default()).await.unwrap().len(), 1);
        }
    };
    let in_batches = async {
        let plain = Plain::on(&cluster, 2).await;
        while let Some(key) = next_key(2) {
            put_batch(&plain, &key).await;
        }
    };
    let over_resp = async {
        let mut redis = Resp::connect(ports[1].addr()).await;
        assert_eq!(redis.run("SELECT 1").await, "+OK");
        while let Some(key) = next_key(3) {
            let commands =
                format!("SET {key} first\r\nSET {key} v\r\nEXPIRE {key} 10000\r\nGET {key}\r\n");
            redis.write(commands.as_bytes()).await;
            for expected in ["+OK", "+OK", ":1", "\"v\""] {
                assert_eq!(redis.reply().await, expected, "{key}");
            }
        }
    };
    let counts = || started.each_ref().map(|count| count.load(Ordering::Relaxed));
    let switches = async {
        for (round, mode) in [EVENTUAL, STRONG].repeat(4).into_iter().enumerate() {
            let before = counts();
            eventually(LONG_TIMEOUT, "every caller writes in this mode", async || {
                let has_written = counts().iter().zip(before).all(|(now, then)| *now > then + 2);
                ensure(has_written, format!("{:?}", counts()))
            })
            .await;
            switch(&cluster, round % 3, mode).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(over_http, over_grpc, in_batches, over_resp, switches);

    let mut expected = BTreeMap::new();
    for (protocol, count) in protocols.into_iter().zip(counts()) {
        let keys = (0..count).map(|number| Bytes::from(format!("{protocol}-{number}")));
        expected.extend(keys.map(|key| (key, Bytes::from_static(b"v"))));
    }
    for store in 0..3 {
        let plain = Plain::on(&cluster, store).await.namespace(NAME);
        let found = plain.all("", linearizable()).await.unwrap();
        assert_eq!(BTreeMap::from_iter(found), expected, "store {}", store + 1);
    }
}

/// Begins a seal that cannot end, because a store is partitioned away. Returns the region's leader.
async fn begin_stuck_seal(cluster: &Cluster) -> usize {
    let leader = cluster.leader_of(DATA).await;
    let before = cluster.log(leader).matches(BEING_SEALED).count();
    let asked =
        update(cluster, leader, UpdateNamespaceModeRequest { wait: false, ..request(STRONG) });
    // The seal needs two more round trips on the delayed links.
    let partition = async {
        logs_again(cluster, leader, BEING_SEALED, before).await;
        cluster.mesh().isolate(cluster.other_than(&[leader]));
    };
    let ((_, ended), ()) = tokio::join!(asked, partition);
    ended.unwrap();
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_writes_do_not_delay_the_other_requests_of_their_batch_stream() {
    /// More than a stream's window.
    const HELD: u64 = 100;
    let declared = format!("{NAME}=eventual");
    let args = [
        ["--namespace-mode", declared.as_str(), "--request-timeout", "20s"],
        ["--seal-timeout", "60s", "--switch-timeout", "120s"],
        SLOW_ELECTIONS,
    ];
    let cluster = Cluster::start_delayed(3, &args.concat(), Duration::from_millis(75)).await;
    settles(&cluster, 0, "all stores know the namespace", |mode| {
        mode.stores.iter().all(|store| store.applied == EVENTUAL)
    })
    .await;
    let leader = begin_stuck_seal(&cluster).await;
    let plain = Plain::on(&cluster, leader).await;

    let get = kv::GetRequest { namespace: NAME.to_owned(), key: "k".into(), ..Default::default() };
    let elsewhere = kv::PutRequest { namespace: "default".to_owned(), ..put("k", "v") };
    let mut ops = vec![batch_request::Op::Put(put("held", "v")); HELD as usize];
    ops.extend([batch_request::Op::Get(get), batch_request::Op::Put(elsewhere)]);
    let messages = (1..).zip(ops);
    let messages: Vec<_> = messages
        .map(|(id, op)| kv::BatchRequest { id, op: Some(op), ..Default::default() })
        .collect();
    let mut answers = plain.kv.clone().batch(stream::iter(messages)).await.unwrap().into_inner();
    for received in 1..=HELD + 2 {
        let answer = answers.message().await.unwrap().unwrap();
        assert!(!matches!(answer.result, Some(batch_response::Result::Failure(_))), "{answer:?}");
        assert_eq!(answer.id > HELD, received <= 2, "{answer:?}");
        if received == 2 {
            cluster.mesh().heal();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_seal_fails_a_request_only_for_its_deadline_epoch_quorum_or_the_queue_limit() {
    const MAX_HELD: usize = 16;
    let (declared, max_held) = (format!("{NAME}=eventual"), MAX_HELD.to_string());
    let args = [
        ["--namespace-mode", declared.as_str(), "--max-inflight", max_held.as_str()],
        ["--seal-timeout", "60s", "--switch-timeout", "120s"],
        ["--quorum-timeout", "5s", "--request-timeout", "20s"],
        SLOW_ELECTIONS,
    ];
    let cluster = Cluster::start_delayed(3, &args.concat(), Duration::from_millis(75)).await;
    settles(&cluster, 0, "all stores know the namespace", |mode| {
        mode.stores.iter().all(|store| store.applied == EVENTUAL)
    })
    .await;
    let before = Plain::on(&cluster, 0).await.namespace(NAME).put("before", "v").await.unwrap();
    let only_epoch = before.receipt.unwrap().epoch;

    let leader = begin_stuck_seal(&cluster).await;
    let plain = Plain::on(&cluster, leader).await.namespace(NAME);
    let rejected = async {
        let pinned = plain.put_as(kv::PutRequest { only_epoch, ..put("pinned", "v") }).await;
        refused(pinned).is(Code::Unavailable, "MODE_CHANGED").outcome("not_applied");
        let hurried = plain.timeout(Duration::from_secs(1)).put_as(put("hurried", "v")).await;
        refused(hurried).is(Code::Unavailable, "MODE_SWITCHING").outcome("not_applied");
        cluster.mesh().heal();
    };
    let (written, swapped, read, ()) = tokio::join!(
        plain.put_as(put("held", "v")),
        plain.cas("swapped", 0, "v", ""),
        plain.get_as("before", linearizable()),
        rejected
    );
    assert_eq!(written.unwrap().receipt.unwrap().mode, STRONG);
    assert!(swapped.unwrap().success);
    assert_eq!(text(&read.unwrap()).as_deref(), Some("v"));
    let rows = plain.all("", linearizable()).await.unwrap();
    assert_eq!(Vec::from_iter(rows.into_iter().map(|(key, _)| key)), ["before", "held", "swapped"]);

    settles(&cluster, leader, "it is strong", |mode| is_stable(mode, STRONG)).await;
    switch(&cluster, leader, EVENTUAL).await;
    let leader = begin_stuck_seal(&cluster).await;
    let plain = Plain::on(&cluster, leader).await.namespace(NAME);
    let puts = (0..MAX_HELD + 4).map(|_| plain.put_as(put("lost", "v")));
    let mut puts: FuturesUnordered<_> = puts.collect();
    for _ in 0..4 {
        let rejection = refused(puts.next().await.unwrap());
        rejection.is(Code::ResourceExhausted, "OVERLOADED").outcome("not_applied");
    }
    cluster.mesh().isolate(leader);
    // The eventual writer's queue has the same limit, so it may have rejected some more.
    let rejections: Vec<CallError> = puts.map(refused).collect().await;
    let held = Vec::from_iter(rejections.iter().filter(|it| it.reason != "OVERLOADED"));
    assert!(!held.is_empty(), "{rejections:?}");
    for rejection in held {
        rejection.is(Code::Unavailable, "NO_QUORUM").outcome("not_applied");
    }
}
