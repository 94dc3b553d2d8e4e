//! Small requests that take a lot of memory to parse or to answer.

use crate::network::raw::{Connection, get};
use futures::future::join_all;
use rdb_e2e::calls::{CallError, Plain};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::http;
use rdb_e2e::resp::{self, Resp, encode};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, TxnOp, TxnRequest, batch_request::Op};
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status};

const MIB: usize = 1 << 20;
/// The largest budget, the one reply that may exceed it, and slack for the allocator.
const MAX_GROWTH_MIB: usize = 480;

/// A store whose key `large` has 1 MiB.
struct Store {
    cluster: Cluster,
    redis: Port,
    peak_before: usize,
}

impl Store {
    async fn start(args: &[&str]) -> Store {
        let mut cluster = Cluster::prepare(1, args);
        let redis = resp::add_ports(&mut cluster).remove(0);
        cluster.start_all().await.unwrap();
        let plain = Plain::on(&cluster, 0).await;
        plain.put("large", &"x".repeat(MIB)).await.unwrap();
        Store { peak_before: peak_mib(&cluster), cluster, redis }
    }

    #[track_caller]
    fn assert_growth_below(&self, mib: usize) {
        let growth = peak_mib(&self.cluster) - self.peak_before;
        println!("the peak memory grew by {growth} MiB");
        assert!(growth < mib, "the peak memory grew by {growth} MiB");
    }

    async fn post_txn(&self, body: &str) -> http::Response {
        let json = [("content-type".to_owned(), "application/json".to_owned())];
        let addr = self.cluster.http_addr(0);
        let response = http::send(addr, "POST", "/v1/txn/default", &json, body.as_bytes());
        response.await.unwrap()
    }
}

/// The most memory that the store has had, or 0 where the system does not report it.
fn peak_mib(cluster: &Cluster) -> usize {
    let status = format!("/proc/{}/status", cluster.node(0).pid().unwrap());
    let status = std::fs::read_to_string(status).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    kib.map_or(0, |kib| kib.trim_end_matches("kB").trim().parse::<usize>().unwrap() >> 10)
}

async fn send(addr: SocketAddr, request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request).await.unwrap();
    stream
}

/// The first 12 bytes of a response, or an empty string if the store closes the connection.
async fn start_of(stream: &mut TcpStream) -> String {
    let mut start = [0; 12];
    let read = timeout(START, stream.read_exact(&mut start)).await.unwrap();
    String::from_utf8_lossy(&start[..read.unwrap_or(0)]).into_owned()
}

fn mget(count: usize) -> Vec<u8> {
    encode(&[vec!["MGET"], vec!["large"; count]].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_lists_are_counted_while_they_are_parsed() {
    let store = Store::start(&["--request-timeout", "1m"]).await;
    let list = |item: &str, count| vec![item; count].join(",");
    for (body, error) in [
        (format!(r#"{{"compare":[{}]}}"#, list("{}", 1_300_000)), "more than 65536 items"),
        (format!(r#"{{"failure":[{}]}}"#, list(r#"{"get":{}}"#, 65_537)), "more than 65536 items"),
        (format!(r#"{{"unknown":[{}]}}"#, list(r#"{"":0}"#, 550_000)), "unknown field"),
        (
            format!(r#"{{"success":[{{"increment":{{"by":[{}]}}}}]}}"#, list("[0]", 970_000)),
            "64-bit integer",
        ),
    ] {
        for response in join_all([&body; 4].map(|body| store.post_txn(body))).await {
            assert_eq!(response.status, 400);
            assert!(response.body.contains(error), "{}", response.body);
        }
    }
    store.assert_growth_below(150);
    let longest = list(r#"{"key":"large","exists":false}"#, 65_536);
    let response = store.post_txn(&format!(r#"{{"compare":[{longest}]}}"#)).await;
    assert_eq!(response.status, 200, "{}", response.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protobuf_lists_are_counted_before_they_are_decoded() {
    let store = Store::start(&[]).await;
    let connection = Connection::open(store.cluster.addr(0), 1 << 20).await;
    let empty_items = |number: u8| [number << 3 | 2, 0].repeat(1 << 20);
    // One item of `also` with a length of 2 MiB.
    let nested = [&[0x32, 0x80, 0x80, 0x80, 1][..], &empty_items(6)].concat();
    for (method, message, field) in [
        ("Txn", empty_items(2), "compare"),
        ("Txn", empty_items(4), "failure"),
        ("Batch", empty_items(6), "also"),
        ("Batch", nested, "also"),
        ("/flaredb.auth.v1.Auth/CreateToken", empty_items(2), "grants"),
        ("/flaredb.backup.v1.Backup/Inspect", empty_items(1), "namespaces"),
        ("/grpc.health.v1.Health/Check", empty_items(1), "message"),
    ] {
        let status = connection.status_of(method, &message).await.unwrap();
        CallError::of(&status)
            .is(Code::InvalidArgument, "INVALID_ARGUMENT")
            .field(field)
            .outcome("not_applied");
    }
    store.assert_growth_below(50);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_message_with_many_groups_gets_every_result() {
    let store = Store::start(&[]).await;
    // Each timeout makes a group of its own.
    let operation = |id| kv::BatchRequest {
        id,
        op: Some(Op::Get(get("absent"))),
        timeout_ms: 60_000 + 100 * id,
        also: Vec::new(),
    };
    let message = kv::BatchRequest { also: (1..3000).map(operation).collect(), ..operation(0) };
    let mut kv = Plain::on(&store.cluster, 0).await.kv;
    let responses = kv.batch(futures::stream::iter([message])).await;
    let (mut responses, mut ids) = (responses.unwrap().into_inner(), BTreeSet::new());
    while let Some(response) = responses.message().await.unwrap() {
        assert!(matches!(response.result, Some(kv::batch_response::Result::Get(_))));
        assert!(ids.insert(response.id));
    }
    assert_eq!(ids.len(), 3000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_transaction_results_and_scans_are_rejected_over_the_budget() {
    let store = Store::start(&[]).await;
    let mut healthy = Plain::on(&store.cluster, 0).await;
    let greedy = Connection::open(store.cluster.addr(0), 0).await;
    let (read, mut unread) = (TxnRequest::of(vec![TxnOp::get("large"); 3]), Vec::new());
    for _ in 0..200 {
        unread.push(greedy.call("Txn", &read).await.unwrap());
    }
    store.assert_growth_below(250);

    let write = TxnRequest::of([TxnOp::increment("count", 1), TxnOp::get("large")]);
    let message = prost::Message::encode_to_vec(&write);
    let status = timeout(START, greedy.status_of("Txn", &message)).await;
    CallError::of(&status.unwrap().unwrap())
        .is(Code::ResourceExhausted, "OVERLOADED")
        .outcome("not_applied");
    let mut scan = greedy.call("Scan", &kv::ScanRequest::default()).await.unwrap();
    let trailers = timeout(START, scan.trailers()).await.unwrap().unwrap();
    let status = Status::from_header_map(&trailers.unwrap()).unwrap();
    CallError::of(&status).is(Code::ResourceExhausted, "OVERLOADED");
    let response = healthy.kv.txn(write).await.unwrap().into_inner();
    assert_eq!(response.results[0].value, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_http_responses_are_rejected_over_the_budget_and_writes_are_not() {
    let store = Store::start(&["--max-value", "12MiB", "--max-request", "16MiB"]).await;
    let plain = Plain::on(&store.cluster, 0).await;
    plain.put("huge", &"x".repeat(12 * MIB)).await.unwrap();
    let request = b"GET /v1/kv/default/huge HTTP/1.1\r\nhost: store\r\n\r\n";
    let (mut unread, mut statuses) = (Vec::new(), BTreeSet::new());
    for _ in 0..60 {
        let mut stream = send(store.cluster.http_addr(0), request).await;
        statuses.insert(start_of(&mut stream).await);
        unread.push(stream);
    }
    assert_eq!(Vec::from_iter(statuses), ["HTTP/1.1 200", "HTTP/1.1 429"]);
    store.assert_growth_below(MAX_GROWTH_MIB);
    plain.put("other", &"x".repeat(MIB)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_http_bodies_share_the_receive_budget() {
    let args = ["--max-request", "64MiB", "--request-timeout", "2m"];
    let store = Store::start(&args).await;
    let head = "POST /v1/txn/default HTTP/1.1\r\nhost: store\r\ncontent-type: application/json\r\n";
    let request = format!("{head}content-length: {}\r\n\r\n{}", 64 * MIB, " ".repeat(60 * MIB));
    let mut streams = Vec::new();
    for _ in 0..6 {
        streams.push(send(store.cluster.http_addr(0), request.as_bytes()).await);
    }
    let starts = streams.iter_mut().map(|it| Box::pin(start_of(it)));
    assert_eq!(futures::future::select_all(starts).await.0, "HTTP/1.1 429");
    let plain = Plain::on(&store.cluster, 0).await;
    plain.put("small", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_replies_are_reserved_before_they_are_built() {
    let gets = "GET large\r\n".repeat(60);
    let script =
        "local t, v = {}, redis.call('get', 'large') for i = 1, 30 do t[i] = v end return t";
    // Each with the size of the replies before the large one.
    for (request, skipped) in [
        (mget(60), 0),
        (gets.clone().into_bytes(), 0),
        (format!("MULTI\r\n{gets}EXEC\r\n").into_bytes(), 5 + 60 * 9),
        (encode(&["EVAL", script, "0"]), 0),
    ] {
        let store = Store::start(&["--request-timeout", "2s", "--script-timeout", "1m"]).await;
        let mut streams = join_all((0..24).map(|_| send(store.redis.addr(), &request))).await;
        let starts = streams.iter_mut().map(async |stream| {
            stream.read_exact(&mut vec![0; skipped]).await.unwrap();
            start_of(stream).await
        });
        let starts = join_all(starts).await;
        assert!(starts.iter().any(|it| it.starts_with(['*', '$'])), "{starts:?}");
        let mut other = Resp::connect(store.redis.addr()).await;
        if request == gets.as_bytes() {
            // Each client's first reply fits, and a later one is rejected.
            eventually(START, "a GET is rejected", async || {
                let errors = other.run("INFO errorstats").await;
                ensure(errors.contains("OVERLOADED"), errors)
            })
            .await;
        } else {
            assert!(starts.iter().any(|it| it == "-OVERLOADED "), "{starts:?}");
        }
        store.assert_growth_below(MAX_GROWTH_MIB);
        other.expect(&[("SET a 1", "+OK"), ("MGET a", r#"["1"]"#)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_clients_that_read_get_every_reply_however_many_wait() {
    let store = Store::start(&["--request-timeout", "1m"]).await;
    let request = [mget(60), mget(60), encode(&["QUIT"])].concat();
    let read_all = async |_| {
        let mut stream = send(store.redis.addr(), &request).await;
        let (mut buffer, mut bytes) = (vec![0; MIB], 0);
        while let read @ 1.. = stream.read(&mut buffer).await.unwrap() {
            bytes += read;
        }
        bytes
    };
    let reply = "*60\r\n".len() + 60 * ("$1048576\r\n\r\n".len() + MIB);
    assert_eq!(join_all((0..6).map(read_all)).await, [2 * reply + 5; 6]);
    store.assert_growth_below(MAX_GROWTH_MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_redis_replies_take_little_memory() {
    let store = Store::start(&["--script-timeout", "1m"]).await;
    let mut redis = Resp::connect(store.redis.addr()).await;
    let ranges = "GETRANGE large 0 0\r\n".repeat(500);
    redis.write(format!("MULTI\r\n{ranges}").as_bytes()).await;
    for _ in 0..501 {
        redis.reply().await;
    }
    assert_eq!(redis.run("EXEC").await.matches('x').count(), 500);
    let describe = [vec!["COMMAND", "INFO"], vec!["get"; 100_000]].concat();
    assert!(redis.call(&describe).await.starts_with("-ERR COMMAND INFO takes at most"));
    store.assert_growth_below(60);

    // A script that outgrows its first run starts over, and applies its writes once.
    for large in ["#string.rep('x', 6e6)", "#cjson.decode('\"' .. string.rep('x', 5e5) .. '\"')"] {
        let script =
            format!("redis.call('incr', 'runs') return {{pcall(function() return {large} end)}}");
        assert!(redis.call(&["EVAL", &script, "0"]).await.starts_with("[:1, :"));
    }
    assert_eq!(redis.run("GET runs").await, r#""2""#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_reads_an_old_value_once() {
    let store = Store::start(&["--request-timeout", "1m"]).await;
    let quota = rdb_proto::raft::SetQuota {
        namespace: "default".into(),
        max_keys: Some(1000),
        ..Default::default()
    };
    store.cluster.client().set_quota(quota).await.unwrap();
    let mut redis = Resp::connect(store.redis.addr()).await;
    redis.write("SET large x\r\n".repeat(500).as_bytes()).await;
    for _ in 0..500 {
        assert_eq!(redis.reply().await, "+OK");
    }
    store.assert_growth_below(60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watched_keys_and_subscriptions_are_reserved_before_they_are_kept() {
    for (command, count) in [("WATCH", 200_000), ("SUBSCRIBE", 60_000)] {
        let store = Store::start(&["--request-timeout", "2s"]).await;
        let request = |client| {
            let names = Vec::from_iter((0..count).map(|it| format!("{client}.{it}")));
            encode(&Vec::from_iter([command].into_iter().chain(names.iter().map(String::as_str))))
        };
        let (addr, requests) = (store.redis.addr(), Vec::from_iter((0..20).map(request)));
        let mut streams = join_all(requests.iter().map(|it| send(addr, it))).await;
        let starts = join_all(streams.iter_mut().map(async |it| it.read_u8().await.unwrap())).await;
        assert!(starts.contains(&b'-') && starts.iter().any(|it| *it != b'-'), "{starts:?}");
        store.assert_growth_below(MAX_GROWTH_MIB);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_does_not_wait_for_the_memory_of_its_own_watch() {
    let store = Store::start(&["--request-timeout", "20s"]).await;
    let mut clients = join_all([0; 3].map(|_| Resp::connect(store.redis.addr()))).await;
    let keys = Vec::from_iter((0..260_000).map(|it| it.to_string()));
    let watch = Vec::from_iter(["WATCH"].into_iter().chain(keys.iter().map(String::as_str)));
    for client in &mut clients {
        assert_eq!(client.call(&watch).await, "+OK");
    }
    let steps = [("MULTI", "+OK"), ("SET k v", "+QUEUED"), ("EXEC", "[+OK]")];
    join_all(clients.iter_mut().map(|it| it.expect(&steps))).await;
}
