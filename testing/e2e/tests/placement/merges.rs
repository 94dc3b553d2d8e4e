//! Tests that empty shards merge, and that their clients notice nothing.

use super::backups::{put, through};
use super::blocking::block;
use super::forwarding::{select, values_until, watch};
use super::shards::{create, regions, split, switch};
use super::*;
use base64::prelude::{BASE64_STANDARD, Engine};
use rdb_e2e::calls::{CallError, Plain, refused, stale};
use rdb_e2e::resp;
use rdb_proto::kv;
use rdb_proto::raft::UpdateNamespaceModeRequest;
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

/// Three stores that can be cut off, with the keys of [`fill`] deleted again. Nothing merges yet.
async fn emptied(mode: Mode) -> (Cluster, Client) {
    let mut cluster = prepare(3, &[&ARGS[..], &rdb_e2e::cluster::SLOW_ELECTIONS[..]].concat());
    cluster.add_mesh(Duration::from_millis(5)).await;
    cluster.start_all().await.unwrap();
    let admin = through(&cluster, 1);
    admin.enable_placement(EnablePlacementRequest::default()).await.unwrap();
    create(&admin, NAME, mode, 0).await;
    let keys = fill(&admin).await;
    admin.set_placement_paused(true).await.unwrap();
    regions(&admin, NAME, 4).await;
    for key in keys {
        admin.delete(NAME, key, Default::default()).await.unwrap();
    }
    (cluster, admin)
}

/// `session` takes a store and an action on `k23`, as `released/session.rs` does.
async fn check_old_session(
    (cluster, admin): &(Cluster, Client),
    mut session: impl AsyncFnMut(usize, &str) -> String,
) {
    assert_eq!(session(0, "delete").await, "ok");
    admin.set_placement_paused(false).await.unwrap();
    until_regions(admin, 2, async || ()).await;
    admin.set_placement_paused(true).await.unwrap();
    for value in ["1", "2", "3"] {
        assert_eq!(session(2, value).await, "ok");
        assert_eq!(session(1, "scan").await, value);
    }
    cluster.mesh().isolate(2);
    assert_eq!(session(2, "quarantined").await, "ok");
    assert_eq!(session(1, "scan").await, "STALE_REPLICA");

    eventually(SETTLE, "the switch leaves store 3 out", async || {
        let (namespace, mode) = (NAME.to_owned(), kv::Mode::Strong.into());
        let request = UpdateNamespaceModeRequest {
            namespace,
            mode,
            accept_missing: vec![3],
            wait: true,
            ..Default::default()
        };
        let mut changes = admin.update_mode(request).await.map_err(|it| it.to_string())?;
        while changes.next().await.map_err(|it| it.to_string())?.is_some() {}
        Ok(())
    })
    .await;
    assert_eq!(session(1, "scan").await, "SESSION_LOST");
    assert_eq!(session(1, "scan").await, "3");
    assert_eq!(session(0, "4").await, "ok");
    assert_eq!(session(1, "scan").await, "4");
    assert_eq!(session(2, "scan").await, "STALE_REPLICA");
}

/// A client of release 0.3.0 keeps the token of a merged shard for the keys that it had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_of_a_merged_shard_reads_later_writes_or_fails() {
    let (stores, mut read) = (emptied(Mode::Eventual).await, stale());
    check_old_session(&stores, async |store, action| {
        let plain = Plain::on(&stores.0, store).await.namespace(NAME);
        match action {
            "scan" => match plain
                .scan(kv::ScanRequest {
                    start: "k23".into(),
                    read: Some(read.clone()),
                    ..Default::default()
                })
                .await
            {
                Ok(found) => return found.0[0].value.escape_ascii().to_string(),
                Err(status) => {
                    let error = CallError::of(&status);
                    if error.reason == "SESSION_LOST" {
                        read.session =
                            BASE64_STANDARD.decode(error.meta("session")).unwrap().into();
                    }
                    return error.reason;
                }
            },
            "delete" => {
                read.session = plain.delete("k23", "").await.unwrap().receipt.unwrap().session
            }
            value => drop(plain.put("k23", value).await.unwrap()),
        }
        "ok".to_owned()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_may_have_missed_a_merge_serves_no_session() {
    let (cluster, _admin) = emptied(Mode::Strong).await;
    let plain = Plain::on(&cluster, 2).await.namespace(NAME);
    let session = plain.get("k23").await.unwrap().receipt.unwrap().session;
    let read = kv::ReadOptions { session, ..stale() };
    plain.get_as("k23", read.clone()).await.unwrap();
    cluster.mesh().isolate(2);
    assert_eq!(refused(plain.get_as("k23", read).await).reason, "STALE_REPLICA");
    plain.get_stale("k23").await.unwrap();
}
