//! Tests sharded namespaces: every protocol across regions and through splits, sessions, conflicts and switches.

use super::backups::{Backup, assert_one_time, put, through, while_counting};
use super::forwarding::{identified, select, values_until, watch};
use super::*;
use futures::TryStreamExt;
use rdb_client::{
    ConflictSelection, NamespaceOptions, PolicyChange, PutOptions, ReadOptions, ScanOptions,
    Sharding, WatchOptions,
};
use rdb_e2e::calls::{Plain, refused, text};
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_e2e::{http, resp};
use rdb_proto::backup::CreateRequest;
use rdb_proto::convert::mode_to_wire;
use rdb_proto::kv::{self, TxnOp, TxnRequest};
use rdb_proto::raft::{ModeChange, SetQuota, UpdateNamespaceModeRequest};
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode, Reason};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tonic::Code;

pub(super) async fn create(client: &Client, name: &str, mode: Mode, replicas: u32) {
    let options =
        NamespaceOptions::new(mode).with_replicas(replicas).with_sharding(Sharding::RANGES);
    assert!(client.create_namespace(name, options).await.unwrap().sharded);
}

/// Returns the region that begins at the key.
pub(crate) async fn split(client: &Client, name: &str, key: &str) -> u64 {
    eventually(SETTLE, &format!("{name} is split at {key}"), async || {
        let split =
            client.split_namespace(name, key.to_owned()).await.map_err(|it| it.to_string())?;
        ensure(split.is_finished, format!("{split:?}")).map(|()| split.region_id)
    })
    .await
}

/// Waits until a namespace has at least `least` regions, all without a move or split. Returns them in key order.
pub(super) async fn regions(client: &Client, namespace: &str, least: usize) -> Vec<RegionInfo> {
    eventually(SETTLE, &format!("{namespace} has {least} regions"), async || {
        let request = ListRegionsRequest { namespace: namespace.to_owned(), region_id: 0 };
        let mut all = client.list_regions(request).await.map_err(|it| it.to_string())?.regions;
        all.sort_by_key(|it| it.shard.as_ref().map(|it| it.start.clone()));
        ensure(all.len() >= least && all.iter().all(is_settled), format!("{all:?}")).map(|()| all)
    })
    .await
}

pub(crate) async fn switch(client: &Client, namespace: &str, mode: Mode) -> ModeChange {
    let (namespace, mode) = (namespace.to_owned(), mode_to_wire(mode));
    let request = UpdateNamespaceModeRequest { namespace, mode, wait: true, ..Default::default() };
    let (mut changes, mut last) =
        (client.update_mode(request).await.unwrap(), ModeChange::default());
    while let Some(change) = changes.next().await.unwrap() {
        last = change;
    }
    last
}

async fn keys(plain: &Plain, request: kv::ScanRequest) -> String {
    let entries = plain.scan(request).await.unwrap().0;
    Vec::from_iter(entries.iter().map(|it| it.key.escape_ascii().to_string())).join(" ")
}

/// The namespace is split at `c`, `m` and `{b}`.
async fn check_grpc(plain: &Plain) {
    assert_eq!(keys(plain, kv::ScanRequest::default()).await, "a d n z {a}1 {b}1");
    let some = |start: &'static str, end: &'static str, limit, reverse| kv::ScanRequest {
        start: start.into(),
        end: end.into(),
        limit,
        reverse,
        ..Default::default()
    };
    assert_eq!(keys(plain, some("b", "", 2, false)).await, "d n");
    assert_eq!(keys(plain, some("", "{b}", 4, true)).await, "{a}1 z n d");
    assert_eq!(keys(plain, some("c", "m", 0, true)).await, "d");
    let txn = async |ops: [TxnOp; 2]| {
        let request = TxnRequest { namespace: plain.namespace.clone(), ..TxnRequest::of(ops) };
        plain.kv.clone().txn(request).await
    };
    txn([TxnOp::increment("{b}n", 1), TxnOp::delete("{b}n")]).await.unwrap();
    // These two share a region.
    let error = refused(txn([TxnOp::delete("n"), TxnOp::delete("z")]).await);
    error.is(Code::InvalidArgument, "INVALID_ARGUMENT").outcome("not_applied");
    assert!(
        error.message.contains(r#""n" and "z""#) && error.message.contains("same prefix"),
        "{error:?}"
    );
    assert_eq!(text(&plain.get("z").await.unwrap()).as_deref(), Some("v"));
}

async fn check_redis(addr: SocketAddr, namespace: &str) {
    let mut redis = select(addr, namespace).await;
    redis
        .expect(&[
            ("HGETALL h", r#"["f", "v"]"#),
            ("MGET a missing z", r#"["v", $-1, "v"]"#),
            ("EXISTS a d missing {b}1", ":3"),
            ("DBSIZE", ":7"),
            ("KEYS ?", r#"["a", "d", "h", "n", "z"]"#),
            ("MSET n 1 z 2", "-CROSSSLOT"),
            ("RENAME n z", "-CROSSSLOT"),
            ("PFADD {b}2 x y", ":1"),
            ("PFCOUNT {b}2 {b}3", ":2"),
            ("PFCOUNT {b}2 n", "-CROSSSLOT"),
            ("EVAL return(redis.call('get','z')) 1 n", "-CROSSSLOT"),
            ("MSET {b}2 x {b}3 y", "+OK"),
            ("EVAL return(redis.call('get',KEYS[1]..'2')) 1 {b}", r#""x""#),
            ("MULTI", "+OK"),
            ("SET n 1", "+QUEUED"),
            ("SET z 2", "+QUEUED"),
            ("EXEC", "-CROSSSLOT"),
            ("GET n", r#""v""#),
            ("SET b 1", "+OK"),
            ("DEL b {b}2 {b}3 missing", ":3"),
        ])
        .await;
    // One command fails its shard's job, and the other shards' commands run only once.
    let too_long = format!("SET e{} 1", "k".repeat(5000));
    let pipeline = [
        ("INCR b", ":1"),
        ("INCR e", ":1"),
        ("HSET y f v", ":1"),
        (&too_long, "-ERR"),
        ("INCR b", ":2"),
        ("INCR e", ":2"),
        ("MSET n 1 z 2", "-CROSSSLOT"),
        ("GET b", r#""2""#),
        ("HLEN y", ":1"),
        ("DEL b e y", ":3"),
    ];
    redis.pipeline(&pipeline).await;
    let error = redis.run("EVAL return(redis.call('dbsize')) 1 n").await;
    assert!(error.contains("send that command by itself"), "{error}");
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    while found.is_empty() || cursor != "0" {
        let reply = redis.run(&format!("SCAN {cursor} COUNT 2")).await;
        let mut parts = reply.split('"').skip(1).step_by(2).map(str::to_owned);
        cursor = parts.next().unwrap();
        found.extend(parts);
    }
    assert_eq!(found, ["a", "d", "h", "n", "z", "{a}1", "{b}1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_in_a_shard_keep_to_the_quota_and_fail_no_other_write() {
    let mut cluster = prepare(1, &["--request-timeout", "1m"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let (admin, value) = (enable(&cluster, true).await, "x".repeat(1000));
    for (name, mode) in [("jobs", Mode::Strong), ("shop", Mode::Eventual)] {
        create(&admin, name, Mode::Strong, 1).await;
        split(&admin, name, "m").await;
        switch(&admin, name, mode).await;
        admin
            .change_policies(name, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let mut redis = select(ports[0].addr(), name).await;
        for first in [0, 9000] {
            redis.run_with("HSET {x}a", first..first + 9000, |at| format!("{at} {value}")).await;
        }
        let (namespace, max_bytes) = (name.to_owned(), Some(20_000_000));
        admin.set_quota(SetQuota { namespace, max_bytes, ..Default::default() }).await.unwrap();
        let steps = [
            ("COPY {x}a {x}b", "-QUOTAEXCEEDED"),
            ("EXISTS {x}b", ":0"),
            ("RENAME {x}a {x}b", "+OK"),
            ("SET b v", "+OK"),
            ("HLEN {x}b", ":18000"),
            ("EXISTS {x}a", ":0"),
        ];
        redis.expect(&steps).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_applies_each_command_once_through_splits_and_switches() {
    let mut cluster = prepare(4, &["--resp-db", "1=shop"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    create(&admin, "shop", Mode::Strong, 3).await;
    admin
        .change_policies("shop", PolicyChange::default().with_atomics(Atomics::Local))
        .await
        .unwrap();
    let store = outsider(&cluster, &regions(&admin, "shop", 1).await[0]) as usize - 1;
    let (mut redis, is_done) = (select(ports[store].addr(), "shop").await, Cell::new(false));
    let changes = async {
        split(&admin, "shop", "m").await;
        switch(&admin, "shop", Mode::Eventual).await;
        split(&admin, "shop", "d").await;
        switch(&admin, "shop", Mode::Strong).await;
        split(&admin, "shop", "t").await;
        is_done.set(true);
    };
    let keys = ["z", "a", "n", "e", "y", "b"];
    let pipelines = async {
        // The least and the most that each key can have counted.
        let mut counts = [(0, 0); 6];
        while !is_done.get() {
            let commands = keys.map(|key| resp::encode(&["HINCRBY", key, "n", "1"]));
            redis.write(&commands.concat().repeat(2)).await;
            for at in (0..6).chain(0..6) {
                let reply = redis.reply().await;
                counts[at].0 += u64::from(reply.starts_with(':'));
                counts[at].1 +=
                    u64::from(reply.starts_with(':') || reply.starts_with("-OUTCOMEUNKNOWN"));
                assert!(!reply.starts_with("-ERR") && !reply.starts_with("-CROSS"), "{reply}");
            }
        }
        counts
    };
    let ((), counts) = tokio::join!(changes, pipelines);
    for (key, (least, most)) in keys.into_iter().zip(counts) {
        let count = redis.run(&format!("HGET {key} n")).await.trim_matches('"').parse().unwrap();
        assert!(least > 0 && (least..=most).contains(&count), "{key}: {count}, {counts:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_protocol_works_across_regions_and_through_splits() {
    let mut cluster = prepare(4, &["--resp-db", "1=shop", "--resp-db", "2=cart"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    for (name, mode) in [("shop", Mode::Strong), ("cart", Mode::Eventual)] {
        create(&admin, name, mode, 3).await;
        let store = outsider(&cluster, &regions(&admin, name, 1).await[0]) as usize - 1;
        let (local, addr) = (client_of(&cluster, &[store]), ports[store].addr());
        local
            .change_policies(name, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let plain = Plain::on(&cluster, store).await.namespace(name);
        let (mut watched, retried) = (watch(&plain, "").await, identified("z"));
        let version = plain.put_as(retried.clone()).await.unwrap().version;
        for (at, keys) in [("m", ["a", "n"]), ("{b}more", ["{a}1", "{b}1"]), ("c", ["d", "a"])] {
            let puts = async {
                for key in keys {
                    plain.put(key, "v").await.unwrap();
                }
            };
            tokio::join!(split(&admin, name, at), puts);
        }
        assert_eq!(
            plain.put_as(retried).await.unwrap().version,
            version,
            "a child has the request ids"
        );
        let mut seen = BTreeSet::new();
        while seen.len() < 6 {
            seen.extend(
                watched
                    .message()
                    .await
                    .unwrap()
                    .unwrap()
                    .events
                    .into_iter()
                    .map(|it| it.kv.unwrap().key),
            );
        }
        plain.put("d", "last").await.unwrap();
        values_until(&mut watched, "last").await;
        check_grpc(&plain).await;
        assert_eq!(select(addr, name).await.run("HSET h f v").await, ":1");
        split(&admin, name, "h").await;
        check_redis(addr, name).await;
        let (last, from) =
            regions(&admin, name, 5).await.pop().map(|it| (it.id, it.stores)).unwrap();
        let from = *from.iter().find(|id| **id % 3 == 1).unwrap();
        admin.move_replica(last, from, 5 - from).await.unwrap();
        eventually(SETTLE, "each region lists only its own replicas", async || {
            let all = admin.replication_status(name).await.unwrap();
            let replicas = Vec::from_iter(all.iter().flat_map(|it| &it.replicas));
            let moved = replicas.iter().filter(|it| it.store_id == 5 - from).count();
            ensure(
                (moved, replicas.len()) == (1, 15) && replicas.iter().all(|it| it.reachable),
                moved,
            )
        })
        .await;
        let listed = regions(&admin, name, 5).await;
        let ranges = listed.iter().map(|it| (it.shard.clone().unwrap().start, it.keys));
        assert_eq!(
            Vec::from_iter(ranges),
            [("", 1), ("c", 1), ("h", 1), ("m", 3), ("{b}", 1)]
                .map(|(start, keys)| (start.into(), keys))
        );
        let folders = http::send(
            cluster.http_addr(store),
            "GET",
            &format!("/v1/folders/{name}?separators=%7D"),
            &[],
            &[],
        )
        .await
        .unwrap();
        assert!(["{a}", "{b}", "\"d\""].iter().all(|it| folders.body.contains(it)), "{folders:?}");

        local
            .set_quota(SetQuota {
                namespace: name.to_owned(),
                max_keys: Some(7),
                ..Default::default()
            })
            .await
            .unwrap();
        refused(plain.put("b", "v").await).is(Code::ResourceExhausted, "QUOTA_EXCEEDED");
        let full =
            SetQuota { namespace: name.to_owned(), max_bytes: Some(1), ..Default::default() };
        local.set_quota(full).await.unwrap();
        let mut redis = select(addr, name).await;
        eventually(SETTLE, "the replicas know the quota", async || {
            let reply = redis.run("HSET h more v").await;
            redis.run("HDEL h more").await;
            ensure(reply.starts_with("-QUOTAEXCEEDED"), reply)
        })
        .await;
        redis.expect(&[("HSET h f w", ":0"), ("FLUSHDB", "+OK"), ("DBSIZE", ":0")]).await;
        admin.delete_namespace(name).await.unwrap();
    }
    eventually(SETTLE, "the regions are gone", async || {
        let listed = admin.list_regions(ListRegionsRequest::default()).await.unwrap().regions;
        ensure(listed.iter().all(|it| it.shard.is_none()), format!("{listed:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_splits_by_size_and_switches_while_it_is_written() {
    let (mut cluster, client) = start(3, &["--region-size", "4KiB"], false).await;
    put(&client, "default", "early", "v").await;
    client.shard_namespace("default", false).await.unwrap();
    let workload = Workload::start(&cluster, WorkloadOptions::default());
    eventually(SETTLE, "it has split", async || {
        let regions =
            client.describe_namespace("default").await.map_err(|it| it.to_string())?.regions;
        ensure(regions >= 4, regions)
    })
    .await;
    cluster.kill(0);
    cluster.restart(0).await;
    workload.more(50).await;
    workload.stop().await.check(&cluster).await;

    let workload = Workload::start(
        &cluster,
        WorkloadOptions { keys: 0, prefix: "later/", ..WorkloadOptions::default() },
    );
    for mode in [Mode::Eventual, Mode::Strong] {
        let done = switch(&client, "default", mode).await;
        assert!(
            done.step == "done"
                && done.regions_done >= 4
                && done.regions_done == done.regions_total,
            "{done:?}"
        );
        workload.more(300).await;
    }
    workload.stop().await.check(&cluster).await;
    let all = regions(&client, "default", 5).await;
    assert_eq!(
        all.iter().map(|it| it.keys).sum::<u64>(),
        client.describe_namespace("default").await.unwrap().keys
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_conflicts_exports_and_backups_span_regions() {
    let mut cluster = prepare(3, &[]);
    cluster.add_mesh(Duration::from_millis(5)).await;
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    create(&admin, "cart", Mode::Eventual, 0).await;
    split(&admin, "cart", "m").await;
    let stores = [1, 2, 3].map(|id| through(&cluster, id));
    for store in &stores {
        regions(store, "cart", 2).await;
    }

    // The session has written to two regions, and store 3 has neither write.
    let session = admin.session();
    let at = |store: usize| session.on_endpoint(store);
    [0, 1].into_iter().for_each(|other| cluster.mesh().partition(2, other));
    for key in ["a", "z"] {
        put(&stores[2], "cart", key, "loser").await;
        // Within one millisecond, the higher store id would win.
        let loser = stores[2].get("cart", key, ReadOptions::default()).await.unwrap().version;
        tokio::time::sleep(Duration::from_millis(5)).await;
        let winner = at(0).put("cart", key, "winner", PutOptions::default()).await.unwrap();
        assert!(winner.version > loser);
    }
    let brief = ReadOptions::default().with_timeout(Duration::from_millis(500));
    for key in ["a", "z"] {
        assert!(at(2).get("cart", key, brief.clone()).await.is_err());
    }
    let scanned: Result<Vec<_>, _> =
        at(2).scan("cart", ScanOptions::default().with_read(brief)).try_collect().await;
    assert!(scanned.is_err(), "{scanned:?}");
    cluster.mesh().heal();
    split(&admin, "cart", "t").await;
    let scanned: Vec<_> = at(2).scan("cart", ScanOptions::default()).try_collect().await.unwrap();
    assert_eq!(Vec::from_iter(scanned.iter().map(|it| &it.value)), ["winner", "winner"]);

    let conflicts = eventually(SETTLE, "both conflicts are listed", async || {
        let (mut listed, mut all) =
            (admin.list_conflicts("cart", "", 0).await.unwrap(), Vec::new());
        while let Some(conflict) = listed.next().await.unwrap() {
            all.push(conflict);
        }
        ensure(all.len() == 2, format!("{all:?}")).map(|()| all)
    })
    .await;
    for conflict in conflicts {
        assert_eq!(
            stores[0]
                .restore_conflicts("cart", ConflictSelection::id(&conflict.id), true)
                .await
                .unwrap()
                .count,
            1
        );
        assert_eq!(
            stores[0].get("cart", conflict.key, ReadOptions::default()).await.unwrap().value,
            "loser"
        );
    }

    assert_eq!(switch(&admin, "cart", Mode::Strong).await.regions_done, 3);
    let all = regions(&admin, "cart", 3).await;
    cluster.move_leader(all[0].id, 0).await;
    cluster.move_leader(all[2].id, 1).await;
    let snapshots = async {
        for (store, at) in stores.iter().zip(["b", "u", "v"]) {
            let mut pages = store.export("cart", "", ReadOptions::default()).await.unwrap();
            let blocks = store
                .start_backup(CreateRequest {
                    namespaces: vec!["cart".to_owned()],
                    ..Default::default()
                })
                .await
                .unwrap();
            split(&admin, "cart", at).await;
            let mut parts = Vec::new();
            while let Some(page) = pages.next().await.unwrap() {
                parts.extend(page.parts);
            }
            assert_eq!(parts.len(), 2);
            assert_one_time(&parts[0].value, &parts[1].value);
            let backup = Backup::read(blocks).await;
            assert_one_time(&backup.pairs("cart")[&b"a"[..]], &backup.pairs("cart")[&b"z"[..]]);
        }
    };
    while_counting([(&stores[0], "cart", "a"), (&stores[1], "cart", "z")], snapshots).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_merges_its_regions_and_explains_a_compacted_one() {
    let (mut cluster, client) = start(1, &[], true).await;
    create(&client, "shop", Mode::Strong, 1).await;
    let keys = ["a", "b", "c", "d"];
    for key in &keys[1..] {
        split(&client, "shop", key).await;
    }
    let plain = Plain::on(&cluster, 0).await.namespace("shop");
    let session = watch(&plain, "").await.message().await.unwrap().unwrap().session;
    for key in keys {
        put(&client, "shop", key, "v").await;
    }
    let resume = || client.watch("shop", WatchOptions::default().with_session(session.clone()));
    let (mut messages, mut seen, mut largest) = (resume(), Vec::new(), 0);
    while seen.len() < keys.len() {
        let events = messages.try_next().await.unwrap().unwrap().events;
        largest = largest.max(events.len());
        seen.extend(events.into_iter().map(|it| it.kv.unwrap().key));
    }
    seen.sort();
    assert!(seen == keys && largest > 1, "{seen:?} in messages of up to {largest}");
    drop(messages);

    // The history is in memory.
    cluster.stop(0).await;
    cluster.restart(0).await;
    let error = resume().try_next().await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::Compacted), "{error}");
    assert!(error.message.contains("start the watch first"), "{error}");
    assert!(!error.metadata.contains_key("oldest_session"), "{error:?}");
}

/// A client that had seen only the first shard's epoch once got `STALE_REPLICA` in the middle of its scan.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_continues_into_a_shard_with_a_lower_epoch() {
    let (cluster, _) = start(2, &[], true).await;
    let client = client_of(&cluster, &[0]);
    create(&client, "cart", Mode::Eventual, 1).await;
    for key in ["t", "m", "g"] {
        put(&client, "cart", key, "v").await;
        split(&client, "cart", key).await;
    }
    put(&client, "cart", "a", "v").await;
    switch(&client, "cart", Mode::Strong).await;
    let epoch_of = async |key: &'static str| {
        client.get("cart", key, ReadOptions::default()).await.unwrap().receipt.unwrap().epoch
    };
    let seen_epoch = epoch_of("a").await;
    assert!(seen_epoch > epoch_of("t").await);
    for store in 0..2 {
        let plain = Plain::on(&cluster, store).await.namespace("cart");
        for consistency in [0, kv::Consistency::Stale.into()] {
            let read = Some(kv::ReadOptions { consistency, seen_epoch, ..Default::default() });
            assert_eq!(
                keys(&plain, kv::ScanRequest { read, ..Default::default() }).await,
                "a g m t"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_del_and_a_large_flush_reach_every_shard_through_any_store() {
    let mut cluster = prepare(4, &["--request-timeout", "1m"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create(&client, "cache", Mode::Strong, 3).await;
    split(&client, "cache", "{b}").await;
    let large = regions(&client, "cache", 2).await.remove(0);
    let mut redis = select(ports[outsider(&cluster, &large) as usize - 1].addr(), "cache").await;
    for (group, keys) in [("a", 14_000), ("b", 2000)] {
        assert_eq!(redis.run_with("MSET", 0..keys, |at| format!("{{{group}}}{at} v")).await, "+OK");
    }
    assert_eq!(
        redis.run_with("DEL missing", 0..1500, |at| format!("{{a}}{at} {{b}}{at}")).await,
        ":3000"
    );
    let steps = [
        ("DBSIZE", ":13000"),
        ("FLUSHDB", "+OK"),
        ("SET {a}7 new", "+OK"),
        ("KEYS *", r#"["{a}7"]"#),
    ];
    redis.expect(&steps).await;
}
