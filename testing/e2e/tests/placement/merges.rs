//! Tests that empty shards merge, and that their clients notice nothing.

use super::backups::{put, through};
use super::blocking::block;
use super::forwarding::{select, values_until, watch};
use super::shards::{create, regions, split, switch};
use super::*;
use rdb_e2e::calls::{Plain, refused, text};
use rdb_e2e::resp;
use rdb_proto::kv;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use tonic::Code;

const NAME: &str = "jobs";
const ARGS: [&str; 4] = ["--region-size", "4KiB", "--request-id-retention", "4s"];

/// Writes keys until they take at least four regions. Returns them.
async fn fill(admin: &Client) -> Vec<String> {
    let keys = Vec::from_iter((10..24).map(|number| format!("k{number}")));
    for key in &keys {
        put(admin, NAME, key, "v".repeat(1000)).await;
    }
    regions(admin, NAME, 4).await;
    keys
}

async fn until_regions(admin: &Client, count: usize, meanwhile: impl AsyncFn()) {
    eventually(SETTLE, "the empty regions have merged", async || {
        meanwhile().await;
        let request = ListRegionsRequest { namespace: NAME.to_owned(), region_id: 0 };
        let all = admin.list_regions(request).await.map_err(|it| it.to_string())?.regions;
        ensure(all.len() == count && all.iter().all(is_settled), format!("{all:?}"))
    })
    .await;
}

async fn merge_in_use(mode: Mode, other_mode: Mode) {
    // The slow election after the restart outlasts the default quorum timeout, and the stores learn of its end one by one.
    let timeouts = ["--quorum-timeout=10s", "--request-timeout=30s"];
    let mut cluster =
        prepare(4, &[&ARGS[..], &rdb_e2e::cluster::SLOW_ELECTIONS, &timeouts].concat());
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, false).await;
    create(&admin, NAME, mode, 3).await;
    let store = outsider(&cluster, &settled(&admin, NAME).await) as usize - 1;
    let keys = fill(&admin).await;
    admin.set_placement_paused(true).await.unwrap();
    split(&admin, NAME, "x").await;
    regions(&admin, NAME, 5).await;

    let plain = Plain::on(&cluster, store).await.namespace(NAME);
    let mut events = watch(&plain, "k").await;
    let old_token = events.message().await.unwrap().unwrap().session;
    let watched = tokio::spawn(async move { values_until(&mut events, "new").await });
    let old = plain.get("k23").await.unwrap();
    let mut redis = select(ports[store].addr(), NAME).await;
    for key in &keys {
        assert_eq!(redis.run(&format!("SET {key} old PX 1000")).await, "+OK");
    }
    let waiter = match mode {
        Mode::Strong => Some(block(&ports[store], "BLPOP q 0").await),
        Mode::Eventual => None,
    };
    admin.set_placement_paused(false).await.unwrap();
    // The first region and the split at `x` stay.
    until_regions(&admin, 3, async || {
        select(ports[store].addr(), NAME)
            .await
            .expect(&[("GET k99", "$-1"), ("DBSIZE", ":")])
            .await;
    })
    .await;

    let new = plain.put("k23", "new").await.unwrap();
    assert!(new.version > old.version);
    let revisions = [old.receipt, new.receipt].map(|it| it.unwrap().revision);
    assert!(mode == Mode::Eventual || revisions[0] < revisions[1], "{revisions:?}");
    assert!(watched.await.unwrap().iter().filter(|it| *it == "old").count() >= keys.len());
    let late = kv::WatchRequest {
        namespace: NAME.into(),
        prefix: "k".into(),
        session: old_token,
        ..Default::default()
    };
    refused(plain.kv.clone().watch(late).await).is(Code::OutOfRange, "COMPACTED");
    if let Some(mut waiter) = waiter {
        redis.expect(&[("RPUSH q job", ":1")]).await;
        assert_eq!(waiter.reply().await, r#"["q", "job"]"#);
    }

    split(&admin, NAME, "k22x").await;
    switch(&admin, NAME, other_mode).await;
    let session = plain.put("k23", "new").await.unwrap().receipt.unwrap().session;
    plain.get_as("k23", kv::ReadOptions { session, ..Default::default() }).await.unwrap();
    cluster.kill_all(&[0, 1, 2, 3]);
    cluster.restart_all(&[0, 1, 2, 3]).await;
    regions(&admin, NAME, 4).await;
    select(ports[0].addr(), NAME)
        .await
        .expect(&[("KEYS *", r#"["k23"]"#), ("GET k23", r#""new""#)])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_strong_shards_merge() {
    merge_in_use(Mode::Strong, Mode::Eventual).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_eventual_shards_merge() {
    merge_in_use(Mode::Eventual, Mode::Strong).await;
}

/// A client of release 0.3.0 keeps the token of a merged shard for the keys that it had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_of_a_merged_shard_reads_later_writes() {
    let mut cluster = prepare(2, &[&ARGS[..], &rdb_e2e::cluster::SLOW_ELECTIONS[..]].concat());
    cluster.add_mesh(Duration::from_millis(20)).await;
    cluster.start_all().await.unwrap();
    let admin = through(&cluster, 1);
    admin.enable_placement(EnablePlacementRequest::default()).await.unwrap();
    create(&admin, NAME, Mode::Eventual, 0).await;
    let (one, other) = (
        Plain::on(&cluster, 0).await.namespace(NAME),
        Plain::on(&cluster, 1).await.namespace(NAME),
    );
    let mut read = kv::ReadOptions::default();
    for key in fill(&admin).await {
        read.session = one.delete(&key, "").await.unwrap().receipt.unwrap().session;
    }
    until_regions(&admin, 2, async || ()).await;
    for value in ["1", "2", "3"] {
        one.put("k23", value).await.unwrap();
        assert_eq!(text(&other.get_as("k23", read.clone()).await.unwrap()).as_deref(), Some(value));
    }
}
