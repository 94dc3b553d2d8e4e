//! Tests how the rest of the store treats collections: other interfaces, sweeps, switches, snapshots and quotas.

use super::Redis;
use rdb_e2e::calls::{Plain, refused};
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, ValueType};
use rdb_proto::raft::{SetQuota, UpdateNamespaceModeRequest};
use rdb_testkit::http;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;
use rdb_types::collection::row_key;
use serde_json::{Value, json};
use tonic::Code;

/// More fields than a delete removes at once, and than one tick sweeps.
const LARGE: usize = 2500;

async fn fill(connection: &mut Resp, key: &str) {
    let fields: String = (0..LARGE).map(|field| format!(" {field} v")).collect();
    assert_eq!(connection.run(&format!("HSET {key}{fields}")).await, format!(":{LARGE}"));
}

impl Redis {
    /// Waits until all replicas of `default` have the same digest, and this many keys and bytes.
    async fn holds(&self, keys: u64, bytes: impl Fn(u64) -> bool) -> u64 {
        eventually(START, "the replicas agree", async || {
            let stores = self.cluster.cluster_status(0).await?.stores.into_iter();
            let regions = stores.filter_map(|it| it.status).flat_map(|it| it.regions);
            let reports = regions.flat_map(|it| it.namespaces).filter(|it| it.namespace_id == 1);
            let all = Vec::from_iter(reports.map(|it| (it.keys, it.bytes, it.digest)));
            let agree = all.len() == self.cluster.len()
                && all.iter().all(|it| *it == all[0] && it.0 == keys && bytes(it.1));
            ensure(agree, format!("{all:?}")).map(|()| all[0].1)
        })
        .await
    }

    /// Has every store recount `default` from its records.
    async fn scrub(&self, id: u64) {
        let client = self.cluster.client();
        let stores = eventually(START, "the scrub ends", async || {
            let stores = client.poll_scrub("default", id).await.map_err(|it| it.to_string())?;
            let done = stores.iter().map(|it| it.progress.clone().filter(|it| it.done));
            done.collect::<Option<Vec<_>>>().ok_or(format!("{stores:?}"))
        });
        for store in stores.await {
            assert!(store.corruption.is_empty() && store.error.is_empty(), "{store:?}");
            assert_eq!(store.findings, []);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_other_interfaces_show_a_collection_once_and_never_as_a_string() {
    let redis = Redis::start(1, &[]).await;
    let (mut resp, plain) = (redis.connect(0).await, Plain::on(&redis.cluster, 0).await);
    let put = |key| kv::PutRequest { key, ..Default::default() };
    let row = row_key(b"h", b"ha");
    refused(plain.put_as(put(row.clone())).await).field("key");
    let mut watch = plain.kv.clone().watch(kv::WatchRequest::default()).await.unwrap().into_inner();
    watch.message().await.unwrap();
    resp.expect(&[("HSET h a 1 b 2", ":2"), ("SET a 1", "+OK")]).await;
    plain.put_as(put(vec![0xff; 5].into())).await.unwrap();
    let shown = |it: &kv::KeyValue| (it.key[0], it.r#type(), it.elements, it.value.len());
    let string = |key, bytes| (key, ValueType::String, 0, bytes);
    let (hash, last) = ((b'h', ValueType::Hash, 2, 0), string(0xff, 0));
    let mut events = Vec::new();
    while events.len() < 3 {
        let message = watch.message().await.unwrap().unwrap();
        events.extend(message.events.iter().flat_map(|it| &it.kv).map(shown));
    }
    assert_eq!(events, [hash, string(b'a', 1), last]);

    resp.write(b"GET h\r\nGET a\r\nINCR h\r\nINCR a\r\nAPPEND h x\r\nDBSIZE\r\n").await;
    for start in ["-WRONGTYPE", "\"1\"", "-WRONGTYPE", ":2", "-WRONGTYPE", ":3"] {
        let reply = resp.reply().await;
        assert!(reply.starts_with(start), "{reply}, not {start}");
    }
    refused(plain.get("h").await).is(Code::FailedPrecondition, "WRONG_TYPE");
    refused(plain.scan(Default::default()).await).is(Code::FailedPrecondition, "WRONG_TYPE");
    let typed = kv::ScanRequest { knows_types: true, ..Default::default() };
    let entries = plain.scan(typed).await.unwrap().0;
    assert_eq!(Vec::from_iter(entries.iter().map(shown)), [string(b'a', 1), hash, last]);
    let keys = kv::ScanRequest { keys_only: true, reverse: true, ..Default::default() };
    let entries = plain.scan(keys).await.unwrap().0;
    assert_eq!(Vec::from_iter(entries.iter().map(shown)), [last, hash, string(b'a', 0)]);
    let get = kv::GetRequest { key: row.clone(), ..Default::default() };
    assert!(!plain.kv.clone().get(get).await.unwrap().into_inner().found);
    refused(plain.put_as(put(row)).await).field("key");

    let addr = redis.cluster.http_addr(0);
    for path in ["/v1/kv/default/h", "/v1/kv/default"] {
        let response = http::get(addr, path).await.unwrap();
        assert!(
            response.status == 409 && response.body.contains("WRONG_TYPE"),
            "{}",
            response.body
        );
    }
    let listing = http::get(addr, "/v1/kv/default?prefix=h&knows_types=true").await.unwrap();
    let entry = &serde_json::from_str::<Value>(&listing.body).unwrap()["entries"][0];
    assert_eq!(
        json!([entry["value_type"], entry["elements"], entry["value"]]),
        json!(["hash", "2", null])
    );
    let if_exists = [("If-Match".to_owned(), "*".to_owned())];
    let replaced = http::send(addr, "PUT", "/v1/kv/default/h", &if_exists, b"x").await.unwrap();
    assert_eq!(replaced.status, 200, "{}", replaced.body);
    redis.holds(3, |bytes| bytes == "a2hx".len() as u64 + 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_survive_switches_and_a_snapshot_and_their_rows_are_swept() {
    let mut redis = Redis::start(2, &[]).await;
    let (mut resp, client) = (redis.connect(0).await, redis.cluster.client());
    resp.expect(&[("HSET kept a 1", ":1")]).await;
    let small = redis.holds(1, |_| true).await;
    fill(&mut resp, "large").await;
    resp.expect(&[("DEL large", ":1")]).await;
    redis.holds(1, |bytes| bytes == small).await;

    let dry_run = UpdateNamespaceModeRequest {
        namespace: "default".to_owned(),
        mode: kv::Mode::Eventual.into(),
        dry_run: true,
        ..Default::default()
    };
    let plan = client.update_mode(dry_run).await.unwrap().next().await.unwrap().unwrap().plan;
    assert!(plan.unwrap().stops_working.iter().any(|it| it.contains("collections (1)")));
    fill(&mut resp, "expires").await;
    resp.expect(&[("PEXPIRE expires 2000", ":1")]).await;
    switch(&client, "default", Mode::Eventual).await.unwrap();
    resp.expect(&[("HSET kept c 3", ":1"), ("HDEL kept c", ":1")]).await;
    resp.expect(&[("HGETALL kept", r#"["a", "1"]"#)]).await;
    redis.holds(1, |bytes| bytes == small).await;
    redis.scrub(1).await;
    switch(&client, "default", Mode::Strong).await.unwrap();
    resp.expect(&[("HSET kept b 2", ":1")]).await;

    // A new store starts from a snapshot, and must know that the namespace has rows.
    let new = redis.cluster.join(0, &[]).unwrap();
    redis.cluster.wait_ready(new).await;
    redis.holds(1, |bytes| bytes > small).await;
    redis.scrub(2).await;
    Plain::on(&redis.cluster, new).await.delete("kept", "").await.unwrap();
    redis.holds(0, |bytes| bytes == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elements_count_as_bytes_and_a_full_namespace_can_shrink() {
    let redis = Redis::start(1, &[]).await;
    let (mut resp, client) = (redis.connect(0).await, redis.cluster.client());
    let limit = async |max_keys, max_bytes| {
        let quota =
            SetQuota { namespace: "default".to_owned(), max_keys, max_bytes, ..Default::default() };
        client.set_quota(quota).await.unwrap();
    };
    limit(Some(2), None).await;
    let steps = [
        ("SADD s a b c", ":3"),
        ("XADD x 1-1 f v", "\"1-1\""),
        ("XGROUP CREATE x g 0", "+OK"),
        ("XREADGROUP GROUP g c STREAMS x >", "["),
        ("SADD s d", ":1"),
        ("SADD third a", "-QUOTAEXCEEDED"),
    ];
    resp.expect(&steps).await;
    limit(None, Some(1)).await;
    let steps = [
        ("SADD s e", "-QUOTAEXCEEDED"),
        ("XADD x 2-1 f v", "-QUOTAEXCEEDED"),
        ("SPOP s", "\""),
        ("EXPIRE s 1000", ":1"),
        ("XACK x g 1-1", ":1"),
        ("XTRIM x MAXLEN 0", ":1"),
        ("DEL s x", ":2"),
    ];
    resp.expect(&steps).await;
    redis.holds(0, |bytes| bytes == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_namespace_accepts_moves_and_removals_that_rewrite_elements() {
    let redis = Redis::start(1, &[]).await;
    let mut resp = redis.connect(0).await;
    let numbers: String = (0..LARGE).map(|number| format!(" {number} {number}")).collect();
    assert_eq!(resp.run(&format!("ZADD z{numbers}")).await, format!(":{LARGE}"));
    assert_eq!(resp.run(&format!("RPUSH l{numbers}")).await, format!(":{}", 2 * LARGE));
    resp.expect(&[("RPUSH jobs a", ":1"), ("SADD s a b", ":2")]).await;
    let (max_keys, max_bytes) = (Some(4), Some(1));
    let quota =
        SetQuota { namespace: "default".to_owned(), max_keys, max_bytes, ..Default::default() };
    redis.cluster.client().set_quota(quota).await.unwrap();
    let steps = [
        ("ZREMRANGEBYRANK z 0 1499", ":1500"),
        ("LREM l 1 1250", ":1"),
        ("LMOVE jobs work LEFT LEFT", "\"a\""),
        ("RENAME s t", "+OK"),
        ("RENAME t longer", "-QUOTAEXCEEDED"),
        ("COPY t u", "-QUOTAEXCEEDED"),
        ("SMOVE t u a", "-QUOTAEXCEEDED"),
        ("ZUNIONSTORE t 1 z", "-QUOTAEXCEEDED"),
        ("ZCARD z", ":1000"),
        ("SCARD t", ":2"),
    ];
    resp.expect(&steps).await;
}
