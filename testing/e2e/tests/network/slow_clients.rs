//! Clients that do not read their responses.

use crate::network::raw::{Connection, frame, get};
use crate::network::terms;
use futures::{StreamExt, stream};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain};
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, batch_request::Op};
use rdb_testkit::wait::ensure;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

const MIB: u64 = 1 << 20;
/// Time for a store to process thousands of requests on a busy machine.
const BULK_TIMEOUT: Duration = Duration::from_secs(90);

fn batch(op: Op) -> kv::BatchRequest {
    kv::BatchRequest { op: Some(op), ..Default::default() }
}

fn resident_mib(cluster: &Cluster, store: usize) -> u64 {
    cluster.node(store).resident_bytes().unwrap_or(0) / MIB
}

/// Raises the open-file limit, and returns how many of `wanted` connections fit in it.
fn connections(wanted: u64) -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    let _ = setrlimit(Resource::Nofile, limit);
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    wanted.min(files.saturating_sub(1024).max(100))
}

/// The clients request 2.5 GiB in total from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_slow_clients_take_bounded_memory_and_cause_no_election() {
    let count = connections(10_000);
    let args = [&SLOW_ELECTIONS[..], &["--max-connections", "10100"]].concat();
    let cluster = Cluster::start(3, &args).await;
    let leader = cluster.leader_of(DATA).await;
    let healthy = Plain::on(&cluster, leader).await;
    healthy.put("large", &"x".repeat(256 << 10)).await.unwrap();
    let (terms_before, before) = (terms(&cluster).await, resident_mib(&cluster, leader));

    let clients = stream::iter(0..count).map(|_| Connection::open(cluster.addr(leader), 0));
    let clients: Vec<Connection> = clients.buffer_unordered(32).collect().await;
    let open = "flaredb_connections{kind=\"client\"}";
    eventually(BULK_TIMEOUT, "all are connected", async || {
        let open = cluster.metric(leader, open).await?;
        ensure(open as u64 >= count, open)
    })
    .await;
    let idle = resident_mib(&cluster, leader);

    let calls = stream::iter(clients.iter().enumerate()).map(async |(n, client)| match n % 100 {
        0 => client.call("Scan", &kv::ScanRequest::default()).await,
        1 => client.call("Watch", &kv::WatchRequest::default()).await,
        2..10 => client.call("Batch", &batch(Op::Get(get("large")))).await,
        _ => client.call("Get", &get("large")).await,
    });
    let _unread: Vec<_> = calls.buffer_unordered(32).collect().await;
    let mut http = Vec::new();
    for _ in 0..100 {
        let mut client = TcpStream::connect(cluster.http_addr(leader)).await.unwrap();
        let request = "GET /v1/kv/default/large HTTP/1.1\r\nhost: store\r\n\r\n";
        client.write_all(request.repeat(20).as_bytes()).await.unwrap();
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        // The gRPC clients may have used up the budget that all front ends share.
        assert!(matches!(&status, b"HTTP/1.1 200" | b"HTTP/1.1 429"));
        http.push(client);
    }
    healthy.put("large", &"y".repeat(256 << 10)).await.unwrap();
    let loaded = resident_mib(&cluster, leader);
    println!("{count} connections: {before} MiB before, {idle} MiB idle, {loaded} MiB loaded");
    assert!(loaded < idle + 1200, "from {idle} MiB to {loaded} MiB");

    eventually(BULK_TIMEOUT, "large reads work again", async || {
        let found = healthy.get("large").await;
        found.map(drop).map_err(|status| {
            CallError::of(&status).is(Code::ResourceExhausted, "OVERLOADED");
            status.to_string()
        })
    })
    .await;
    assert_eq!(terms(&cluster).await, terms_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_too_many_unread_values_is_rejected_and_others_are_not() {
    let cluster = Cluster::start(1, &[]).await;
    let healthy = Plain::on(&cluster, 0).await;
    healthy.put("large", &"x".repeat(1 << 20)).await.unwrap();
    let greedy = Connection::open(cluster.addr(0), 0).await;
    let mut unread = Vec::new();
    for _ in 0..200 {
        unread.push(greedy.call("Get", &get("large")).await.unwrap());
    }
    // Trailers need no flow-control window.
    let mut last = unread.pop().unwrap();
    let trailers = tokio::time::timeout(LONG_TIMEOUT, last.trailers()).await;
    let status = tonic::Status::from_header_map(&trailers.unwrap().unwrap().unwrap()).unwrap();
    let rejection = CallError::of(&status);
    rejection.is(Code::ResourceExhausted, "OVERLOADED");
    assert!(rejection.retry_after.is_some());
    assert!(healthy.get("large").await.unwrap().found);
    assert!(!greedy.is_closed());
}

/// Each stream could hold 128 responses of 8 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_batch_responses_take_bounded_memory() {
    let cluster = Cluster::start(1, &[]).await;
    let healthy = Plain::on(&cluster, 0).await;
    healthy.put("large", &"x".repeat(1 << 20)).await.unwrap();
    let before = resident_mib(&cluster, 0);
    let mut message = batch(Op::Get(get("large")));
    message.also = vec![message.clone(); 7];
    let mut unread = Vec::new();
    for _ in 0..4 {
        let client = Connection::open(cluster.addr(0), 0).await;
        let (response, mut requests) = client.start("Batch").await.unwrap();
        requests.send_data(frame(&message).repeat(50).into(), false).unwrap();
        unread.push((client, response, requests));
    }
    eventually(BULK_TIMEOUT, "every read is executed", async || {
        let samples = rdb_testkit::metrics::scrape(cluster.http_addr(0)).await?;
        let gets = samples.iter().filter(|sample| {
            sample.name == "flaredb_requests_total" && sample.label("method") == Some("Get")
        });
        let gets: f64 = gets.map(|sample| sample.number).sum();
        ensure(gets >= 1600.0, gets)
    })
    .await;
    let after = resident_mib(&cluster, 0);
    println!("from {before} MiB to {after} MiB");
    assert!(after < before + 800, "from {before} MiB to {after} MiB");
}

/// Each stream stops reading once its small responses pile up, and then buffers 4 MiB of requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_closed_when_their_unread_requests_exceed_the_budget() {
    let cluster = Cluster::start(1, &[]).await;
    let small = frame(&batch(Op::Get(get("absent")))).repeat(1500);
    let large = frame(&batch(Op::Put(kv::PutRequest {
        key: "key".into(),
        value: vec![0; 1 << 20].into(),
        ..Default::default()
    })));
    let messages = bytes::Bytes::from([small, large.repeat(4)].concat());
    let mut clients = Vec::new();
    for _ in 0..20 {
        let client = Connection::open(cluster.addr(0), 0).await;
        let mut streams = Vec::new();
        for _ in 0..4 {
            let (response, mut requests) = client.start("Batch").await.unwrap();
            requests.send_data(messages.clone(), false).unwrap();
            streams.push((response, requests));
        }
        clients.push((client, streams));
    }
    let healthy = Plain::on(&cluster, 0).await;
    eventually(BULK_TIMEOUT, "a connection is closed", async || {
        healthy.put("healthy", "value").await.map_err(|status| status.to_string())?;
        ensure(clients.iter().any(|(client, _)| client.is_closed()), "all are open")
    })
    .await;
    cluster.says(0, "do not read their responses").await;
}
