//! Tests scans, watches, sessions and conflicts across shards of slots.

use super::super::forwarding::{values_until, watch};
use super::*;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_client::{ReadOptions, ScanOptions};
use rdb_e2e::calls::{Plain, refused, stale};
use rdb_e2e::http;
use rdb_proto::kv::{self, TxnOp, TxnRequest};
use rdb_types::Reason;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_and_exports_are_ordered_and_see_one_snapshot_of_each_slot() {
    let stores = Stores::start(2, &[], "--slot-shards 80 --replicas 1").await;
    let (client, plain) =
        (client_of(&stores.cluster, &[0]), Plain::on(&stores.cluster, 0).await.namespace(NAME));
    let keys = Vec::from_iter((0..1200).map(|number| format!("k{:02}/{number:04}", number / 100)));
    let puts = stream::iter(&keys)
        .map(|key| client.put(NAME, key.clone(), vec![0; 8000], Default::default()));
    puts.buffer_unordered(32).try_collect::<Vec<_>>().await.unwrap();
    let txn = async |ops: Vec<TxnOp>| {
        plain.kv.clone().txn(TxnRequest { namespace: NAME.to_owned(), ..TxnRequest::of(ops) }).await
    };
    let put_both = |value: &'static str| {
        txn(vec![
            TxnOp::put("a{t}", value, Default::default()),
            TxnOp::put("z{t}", value, Default::default()),
        ])
    };
    put_both("old").await.unwrap();
    for ops in [vec![TxnOp::delete("a"), TxnOp::delete("b")], vec![TxnOp::get_prefix("k", 0)]] {
        assert!(refused(txn(ops).await).message.contains("one slot"));
    }
    assert_eq!(
        txn(vec![TxnOp::get_prefix("a{t}", 0)]).await.unwrap().into_inner().results[0]
            .entries
            .len(),
        1
    );

    let mut scanner = client.scanner(NAME, ScanOptions::default()).single_snapshot();
    let mut pages = vec![scanner.next().await.unwrap().unwrap()];
    put_both("new").await.unwrap();
    while let Some(page) = scanner.next().await {
        pages.push(page.unwrap());
    }
    let session = pages.last().unwrap().receipt.clone().unwrap().session;
    let entries = Vec::from_iter(pages.into_iter().flat_map(|it| it.entries));
    assert!(entries[1..1201].iter().map(|it| &it.key[..]).eq(keys.iter().map(String::as_bytes)));
    assert_eq!([&entries[0].value, &entries[1201].value], ["old"; 2]);
    let (mut export, mut exported) =
        (client.export(NAME, "k", ReadOptions::default()).await.unwrap(), Vec::new());
    while let Some(page) = export.next().await.unwrap() {
        exported.extend(page.parts.into_iter().map(|it| it.key));
    }
    assert_eq!(exported, keys);
    let request = kv::WatchRequest { namespace: NAME.to_owned(), session, ..Default::default() };
    let mut events = plain.kv.clone().watch(request.clone()).await.unwrap().into_inner();
    assert_eq!(values_until(&mut events, "new").await, ["new"; 2]);
    let session = plain.put("b", "1").await.unwrap().receipt.unwrap().session;
    assert!(
        refused(plain.kv.clone().watch(kv::WatchRequest { session, ..request }).await)
            .message
            .contains("does not cover")
    );
    let mut events = watch(&plain, "b").await;
    events.message().await.unwrap();
    plain.put("b2", "2").await.unwrap();
    assert_eq!(values_until(&mut events, "2").await, ["2"]);

    let request =
        kv::ScanRequest { end: "k05".into(), limit: 150, reverse: true, ..Default::default() };
    let found = plain.scan(request).await.unwrap().0;
    assert!(
        found.iter().map(|it| &it.key[..]).eq(keys[350..500].iter().rev().map(String::as_bytes))
    );
    let get = async |path: &str| {
        let body =
            http::send(stores.cluster.http_addr(1), "GET", path, &[], &[]).await.unwrap().body;
        serde_json::from_str::<serde_json::Value>(&body).unwrap()
    };
    let page = get("/v1/folders/app?separators=/&limit=5").await.to_string();
    let has =
        ["a{t}", "b2", "k00/", "k01/", "k02/"].map(|it| page.matches(&format!("\"{it}\"")).count());
    assert_eq!(has, [1, 1, 1, 1, 0], "{page}");
    for tag in KEYS {
        plain.put(&format!("user:{{{tag}}}:name"), "1").await.unwrap();
        let page = get(&format!("/v1/folders/app?prefix=user:%7B{tag}%7D:")).await.to_string();
        assert!(page.contains(&format!("user:{{{tag}}}:name")), "{page}");
    }
    let regions = get("/v1/regions?namespace=app").await;
    assert_eq!(regions["regions"][0]["slots"], serde_json::json!({ "first": 0, "last": 204 }));
    assert_eq!(get("/v1/namespaces/app").await["slot_shards"], 80);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_read_their_writes_in_every_shard_and_conflicts_are_restored() {
    let stores = Stores::start(3, &[], "--slot-shards 4 --mode eventual").await;
    let options = ClientOptions::new(stores.cluster.endpoints())
        .with_discover(false)
        .with_request_timeout(Duration::from_secs(5));
    let session = Client::new(options).unwrap().session();
    let [first, last] = [Plain::on(&stores.cluster, 0).await, Plain::on(&stores.cluster, 2).await]
        .map(|it| it.namespace(NAME));
    let scan = async |store| -> Result<Vec<_>, _> {
        session.on_endpoint(store).scan(NAME, ScanOptions::default()).try_collect().await
    };
    for key in KEYS {
        first.put(key, "old").await.unwrap();
        eventually(SETTLE, "it has replicated", async || {
            ensure(last.get(key).await.unwrap().found, "no")
        })
        .await;
    }
    let token = first.put("b", "old").await.unwrap().receipt.unwrap().session;
    let of_released = kv::ScanRequest {
        read: Some(kv::ReadOptions { session: token, ..stale() }),
        ..Default::default()
    };
    assert_eq!(last.scan(of_released.clone()).await.unwrap().0.len(), 4);

    stores.cluster.mesh().isolate(2);
    for key in ["a", "c"] {
        let lost = last.put(key, "lost").await.unwrap().version;
        // Within one tick of the clocks, the higher store id wins.
        let first = session.on_endpoint(0);
        while first.put(NAME, key, "new", Default::default()).await.unwrap().version < lost {}
    }
    // A client up to 0.4.0 sends only the token of the shard that responded last, which this store has.
    assert_eq!(refused(last.scan(of_released.clone()).await).reason, "STALE_REPLICA");
    assert_eq!(scan(2).await.unwrap_err().reason, Some(Reason::StaleReplica));
    assert_eq!(scan(1).await.unwrap().iter().filter(|it| it.value == "new").count(), 2);
    let get = async |key| session.on_endpoint(2).get(NAME, key, ReadOptions::default()).await;
    assert_eq!(get("a").await.unwrap_err().reason, Some(Reason::StaleReplica));
    assert_eq!(get("d").await.unwrap().value, "old");

    stores.cluster.mesh().heal();
    eventually(SETTLE, "both conflicts are listed", async || {
        let listed = stores.run("conflicts app").await?;
        ensure(listed.matches("lost").count() >= 2, listed)
    })
    .await;
    let listed: serde_json::Value =
        serde_json::from_str(&stores.run("conflicts app -o json").await.unwrap()).unwrap();
    let of_a = listed.as_array().unwrap().iter().find(|it| it["key"] == "a").unwrap();
    stores.run(&format!("conflicts app restore {}", of_a["id"].as_str().unwrap())).await.unwrap();
    stores.run("conflicts app restore --all --prefix c").await.unwrap();
    eventually(SETTLE, "both are restored", async || {
        let found = last.scan(of_released.clone()).await.map_err(|it| it.to_string())?.0;
        ensure(
            found.iter().map(|it| &it.value).eq(["lost", "old", "lost", "old"].iter()),
            format!("{found:?}"),
        )
    })
    .await;
}

/// Two stores that each have half of 16 shards, with 40 keys. Two in three have large values.
async fn with_large_values() -> (Stores, Plain, Vec<String>) {
    let stores = Stores::start(2, &[], "--slot-shards 16 --replicas 1").await;
    let plain = Plain::on(&stores.cluster, 0).await.namespace(NAME);
    let client = client_of(&stores.cluster, &[0]);
    let keys = Vec::from_iter((0..40).map(|number| format!("k{number:02}")));
    for (number, key) in keys.iter().enumerate() {
        let value = vec![7; if number % 3 == 0 { 9 } else { 200_000 }];
        client.put(NAME, key.clone(), value, Default::default()).await.unwrap();
    }
    (stores, plain, keys)
}

fn first(limit: u32) -> kv::ScanRequest {
    kv::ScanRequest { namespace: NAME.to_owned(), limit, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_reads_large_values_in_turn() {
    let (stores, plain, keys) = with_large_values().await;
    let found = plain.scan(first(40)).await.unwrap().0;
    assert!(found.iter().map(|it| &it.key[..]).eq(keys.iter().map(String::as_bytes)));
    assert_eq!(found.iter().map(|it| it.value.len()).sum::<usize>(), 26 * 200_000 + 14 * 9);

    let before = stores.cluster.mesh().relayed_bytes();
    assert_eq!(plain.scan(first(2)).await.unwrap().0.len(), 2);
    let relayed = stores.cluster.mesh().relayed_bytes() - before;
    assert!(relayed < 400_000, "a scan of one large value moved {relayed} bytes between stores");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collection_fails_a_listing_only_within_its_limit_and_sets_the_http_status() {
    let stores = Stores::start(1, &[], "--slot-shards 4 --replicas 1").await;
    let plain = Plain::on(&stores.cluster, 0).await.namespace(NAME);
    stores.connect(0).await.expect(&[("SET a 1", "+OK"), ("HSET b f v", ":1")]).await;
    assert_eq!(plain.scan(first(1)).await.unwrap().0.len(), 1);
    assert!(refused(plain.scan(first(2)).await).message.contains("holds a hash"));
    let listed = http::send(stores.cluster.http_addr(0), "GET", "/v1/kv/app?start=b", &[], &[]);
    let listed = listed.await.unwrap();
    assert!(listed.status >= 400 && listed.body.contains("WRONG_TYPE"), "{}", listed.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_scan_keeps_the_shard_open_whose_keys_come_last() {
    let stores = Stores::start(2, &[], "--slot-shards 2 --replicas 1").await;
    let (client, shards) = (client_of(&stores.cluster, &[0]), stores.shards().await);
    assert_ne!(shards[0].stores, shards[1].stores);
    let keys = (0..160).map(|it| format!("{{b}}{it}")).chain((0..4).map(|it| format!("{{d}}{it}")));
    for key in keys {
        client.put(NAME, key, vec![7; 300_000], Default::default()).await.unwrap();
    }
    let mut plain = Plain::on(&stores.cluster, shards[0].stores[0] as usize - 1).await;
    let mut pages = plain.kv.scan(first(0)).await.unwrap().into_inner();
    // The other store closes a cursor after 30 s without a request.
    let (mut pace, mut count) = (tokio::time::interval(Duration::from_millis(500)), 0);
    while let Some(page) = pages.message().await.unwrap() {
        count += page.entries.len();
        if count < 68 {
            pace.tick().await;
        }
    }
    assert_eq!(count, 164);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_scan_leaves_nothing_open() {
    let (stores, plain, _) = with_large_values().await;
    for micros in (0..6000).step_by(15) {
        drop(
            tokio::time::timeout(Duration::from_micros(micros), plain.kv.clone().scan(first(0)))
                .await,
        );
    }
    // A part that was left open would expire only after 30 s.
    let other = Plain::on(&stores.cluster, 1).await.namespace(NAME);
    eventually(Duration::from_secs(20), "the other store has its permits back", async || {
        let scans = futures::future::join_all((0..48).map(|_| other.scan(first(3)))).await;
        ensure(scans.iter().all(Result::is_ok), "overloaded")
    })
    .await;
}
