//! Regions and replicas: several regions at once, snapshots, equal digests.

use rdb_check::convergence::{self, Replica};
use rdb_client::{Client, ClientOptions, ReadOptions};
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, channel, refused, stale, text};
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS};
use rdb_e2e::http;
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, batch_request, batch_response};
use rdb_proto::raft::ReplicationStatusRequest;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::Code;

/// Waits until all replicas of a region have applied the same index, and asserts that they then have
/// equal digests, counts and scans.
pub(crate) async fn assert_replicas_agree(cluster: &Cluster, region: u64) {
    let mut reports = cluster.wait_caught_up(region).await.unwrap();
    let mut replicas = Vec::new();
    for (store, report) in reports.iter_mut().enumerate() {
        // The leader's view of other replicas is not replica state, and neither is the checkpoint, which a restart
        // loses.
        for namespace in &mut report.namespaces {
            namespace.lags.clear();
            namespace.checkpoint = None;
        }
        let plain = Plain::on(cluster, store).await;
        let scan = plain.all("", stale()).await.map_err(|status| status.to_string());
        replicas.push(Replica {
            name: format!("store {}", store + 1),
            digest: Ok((report.applied_index, report.namespaces.clone())),
            scan,
        });
    }

    let namespaces = &replicas[0].digest.as_ref().unwrap().1;
    assert!(
        namespaces.iter().any(|namespace| namespace.keys > 0),
        "equal and empty proves nothing: {namespaces:?}"
    );
    assert!(namespaces.iter().all(|namespace| namespace.digest.len() == 16), "{namespaces:?}");
    if let Err(problems) = convergence::check(&replicas) {
        panic!("replicas of region {region} differ: {problems:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_agree_on_digests() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Workload::start(&cluster, WorkloadOptions::default());
    load.more(150).await;
    let follower = cluster.other_than(&[cluster.leader_of(DATA).await]);
    cluster.kill(follower);
    load.more(150).await;
    cluster.restart(follower).await;
    load.stop().await.check(&cluster).await;
    assert_replicas_agree(&cluster, DATA).await;
    // A digest depends only on content: a write changes it, and undoing the write restores it.
    let digest = async |cluster: &Cluster| {
        let report = cluster.report(0, DATA).await.unwrap();
        report.namespaces.into_iter().map(|namespace| namespace.digest).collect::<Vec<_>>()
    };
    let before = digest(&cluster).await;
    let store = Plain::on(&cluster, 0).await;
    store.put("extra", "x").await.unwrap();
    assert_ne!(digest(&cluster).await, before);
    store.delete("extra", "").await.unwrap();
    assert_eq!(digest(&cluster).await, before);
}

fn put_op(id: u64, key: &str) -> kv::BatchRequest {
    let put = kv::PutRequest {
        key: key.to_owned().into(),
        value: format!("value of {key}").into(),
        ..Default::default()
    };
    kv::BatchRequest { id, op: Some(batch_request::Op::Put(put)), ..Default::default() }
}

fn get_op(id: u64, key: &str) -> kv::BatchRequest {
    let get = kv::GetRequest { key: key.to_owned().into(), ..Default::default() };
    kv::BatchRequest { id, op: Some(batch_request::Op::Get(get)), ..Default::default() }
}

/// Sends all operations in one message, and returns the responses by id.
async fn batch(
    store: &Plain,
    mut ops: Vec<kv::BatchRequest>,
) -> BTreeMap<u64, batch_response::Result> {
    let count = ops.len();
    let mut message = ops.remove(0);
    message.also = ops;
    let mut answers =
        store.kv.clone().batch(futures::stream::iter([message])).await.unwrap().into_inner();
    let mut by_id = BTreeMap::new();
    while by_id.len() < count {
        let answer = answers.message().await.unwrap().expect("every operation is answered");
        for answer in std::iter::once(kv::BatchResponse { also: Vec::new(), ..answer.clone() })
            .chain(answer.also)
        {
            assert!(
                by_id.insert(answer.id, answer.result.unwrap()).is_none(),
                "{} was answered twice",
                answer.id
            );
        }
    }
    by_id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_shards_on_every_store() {
    let mut cluster = Cluster::start(3, &SLOW_ELECTIONS).await;
    let [left, right] = cluster.split("default", "m").await;
    let store = Plain::on(&cluster, 0).await;

    // Every key goes to its region. The split key belongs to the right-hand one. Clients know the left one by its home.
    for (key, region) in [("a", DATA), ("lzzz", DATA), ("m", right), ("z", right)] {
        let put = store.put(key, key).await.unwrap();
        assert_eq!(put.receipt.unwrap().region_id, region, "{key}");
        let got = store.get(key).await.unwrap();
        assert_eq!((text(&got).as_deref(), got.receipt.unwrap().region_id), (Some(key), region));
    }
    // Each region has its own leader.
    cluster.move_leader(left, 0).await;
    cluster.move_leader(right, 1).await;
    assert_eq!((cluster.leader_of(left).await, cluster.leader_of(right).await), (0, 1));

    // One batch for both regions, at a store that leads one of them, and at one that leads neither.
    for (at, name) in [(0, "first"), (2, "second")] {
        let store = Plain::on(&cluster, at).await;
        let keys =
            [format!("b-{name}"), format!("x-{name}"), format!("c-{name}"), format!("y-{name}")];
        let written =
            batch(&store, keys.iter().zip(1..).map(|(key, id)| put_op(id, key)).collect()).await;
        let regions: Vec<u64> = written
            .values()
            .map(|answer| match answer {
                batch_response::Result::Put(put) => put.receipt.as_ref().unwrap().region_id,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(regions, [DATA, right, DATA, right]);
        let read =
            batch(&store, keys.iter().zip(1..).map(|(key, id)| get_op(id, key)).collect()).await;
        for (key, answer) in keys.iter().zip(read.values()) {
            match answer {
                batch_response::Result::Get(got) => {
                    assert_eq!(text(got), Some(format!("value of {key}")))
                }
                other => panic!("{other:?}"),
            }
        }
    }
    // A scan crosses the boundary, in either direction, and stops in the second region.
    let keys = |entries: Vec<kv::KeyValue>| {
        entries
            .into_iter()
            .map(|entry| String::from_utf8(entry.key.to_vec()).unwrap())
            .collect::<Vec<_>>()
    };
    let all = [
        "a", "b-first", "b-second", "c-first", "c-second", "lzzz", "m", "x-first", "x-second",
        "y-first", "y-second", "z",
    ];
    for at in 0..3 {
        let store = Plain::on(&cluster, at).await;
        let (entries, receipts) = store.scan(kv::ScanRequest::default()).await.unwrap();
        assert_eq!(keys(entries), all);
        assert_eq!(
            receipts.iter().map(|receipt| receipt.region_id).collect::<Vec<_>>(),
            [DATA, right]
        );
        let (entries, _) = store
            .scan(kv::ScanRequest { reverse: true, limit: 8, ..Default::default() })
            .await
            .unwrap();
        assert_eq!(keys(entries), all.iter().rev().take(8).copied().collect::<Vec<_>>());
        let inside = kv::ScanRequest {
            start: "c-second".into(),
            end: "x-second".into(),
            ..Default::default()
        };
        assert_eq!(keys(store.scan(inside).await.unwrap().0), ["c-second", "lzzz", "m", "x-first"]);
        let only_right = kv::ScanRequest { prefix: "y".into(), ..Default::default() };
        assert_eq!(keys(store.scan(only_right).await.unwrap().0), ["y-first", "y-second"]);
    }

    // One leader dies. Its region elects another, and the other region is unaffected.
    cluster.kill(1);
    let store = Plain::on(&cluster, 0).await;
    store.put("a", "still led").await.unwrap();
    eventually(LONG_TIMEOUT, "the right region has a leader again", async || {
        store.put("z", "led again").await.map_err(|status| status.to_string())
    })
    .await;
    cluster.restart(1).await;
    for at in 0..3 {
        let store = Plain::on(&cluster, at).await;
        assert_eq!(text(&store.get("a").await.unwrap()).as_deref(), Some("still led"));
        assert_eq!(text(&store.get("z").await.unwrap()).as_deref(), Some("led again"));
    }
    assert_replicas_agree(&cluster, left).await;
    assert_replicas_agree(&cluster, right).await;
}

/// A follower hears from its leader but cannot catch up: it needs a snapshot, and its snapshot directory is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_is_unready_and_fails_reads_fast() {
    let cluster = Cluster::start(3, &["--snapshot-after", "100"]).await;
    let leader = cluster.leader_of(DATA).await;
    let follower = cluster.other_than(&[leader]);
    let snapshots = cluster.node(follower).data_dir().join("snapshots");
    let aside = cluster.dir().join("aside");
    cluster.pause(follower);
    std::fs::rename(&snapshots, &aside).unwrap();
    // Until then the leader keeps the log for it.
    cluster.says(leader, "a store is unreachable").await;
    let store = Plain::on(&cluster, leader).await;
    // More than the connection buffers, and several snapshots' worth of log. Neither the in-flight messages nor the
    // retained log let the follower catch up.
    let large = "x".repeat(8 << 10);
    for number in 0..1200 {
        store.put(&format!("k{number}"), &large).await.unwrap();
    }
    // The leader truncates its log once a second, however fast the writes were.
    let written_at = Instant::now();
    eventually(LONG_TIMEOUT, "the log is truncated", async || {
        store.put("k299", "x").await.unwrap();
        rdb_testkit::wait::ensure(written_at.elapsed() > Duration::from_secs(2), "not yet")
    })
    .await;
    cluster.resume(follower);

    let http = cluster.http_addr(follower);
    let body = eventually(LONG_TIMEOUT, "the follower is not ready", async || {
        let answer = http::get(http, "/readyz").await?;
        match answer.status {
            503 if answer.body.contains("catching up") => Ok(answer.body),
            status => Err(format!("{status} {}", answer.body)),
        }
    })
    .await;
    assert!(body.contains("region 2"), "{body}");
    let behind = Plain::on(&cluster, follower).await;
    for _ in 0..3 {
        let asked = Instant::now();
        let rejection = refused(behind.timeout(Duration::from_secs(10)).get("k299").await);
        rejection.is(Code::Unavailable, "STALE_REPLICA").outcome("not_applied");
        assert!(rejection.message.contains("catching up"), "{rejection:?}");
        assert_eq!(rejection.meta("region"), "2", "{rejection:?}");
        assert!(asked.elapsed() < Duration::from_secs(3), "{:?}", asked.elapsed());
    }
    // The client library fails over to another store.
    let client = Client::new(ClientOptions::new(cluster.endpoints_from(follower))).unwrap();
    let asked = Instant::now();
    let got = client.get("default", "k299", ReadOptions::default()).await;
    assert_eq!(text(&got.unwrap()).as_deref(), Some("x"));
    assert!(asked.elapsed() < Duration::from_secs(5));
    let report = cluster.report(follower, DATA).await.unwrap();
    assert!(report.behind.contains("catching up"), "{}", report.behind);

    std::fs::rename(&aside, &snapshots).unwrap();
    eventually(LONG_TIMEOUT, "the follower is ready again", async || {
        let answer = http::get(http, "/readyz").await?;
        (answer.status == 200).then_some(()).ok_or(answer.body)
    })
    .await;
    assert_eq!(text(&behind.get("k299").await.unwrap()).as_deref(), Some("x"));
    assert_eq!(cluster.report(follower, DATA).await.unwrap().behind, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_away_past_compaction_catches_up_by_snapshot() {
    let mut cluster = Cluster::start(3, &["--snapshot-after", "200"]).await;
    let leader = cluster.leader_of(DATA).await;
    let follower = cluster.other_than(&[leader]);
    let store = Plain::on(&cluster, leader).await;
    store.put("before", "x").await.unwrap();
    store.put("deleted later", "x").await.unwrap();
    cluster.kill(follower);

    // Several snapshots' worth of log, with every kind of state that a snapshot must carry.
    let with = |key: String, ttl_ms, id: String| kv::PutRequest {
        key: key.into(),
        value: vec![7; 200].into(),
        ttl_ms,
        request_id: id.into(),
        ..Default::default()
    };
    store.delete("deleted later", "").await.unwrap();
    let once = store.put_as(with("once".into(), 0, "id-once".into())).await.unwrap();
    let writers = (0..8).map(|writer| {
        let store = store.clone();
        async move {
            for number in 0..250 {
                let key = format!("k/{writer}/{:03}", number % 100);
                let ttl_ms = if number % 10 == 0 { 3_600_000 } else { 0 };
                store.put_as(with(key, ttl_ms, format!("id-{writer}-{number}"))).await.unwrap();
            }
        }
    });
    // Two at a time, so that an entry holds at most two writes.
    futures::StreamExt::for_each_concurrent(futures::stream::iter(writers), 2, |writer| writer)
        .await;
    store.put_as(with("short".into(), 300, String::new())).await.unwrap();
    store.put("once", "newer").await.unwrap();
    let away_by = cluster.report(leader, DATA).await.unwrap().last_index;
    assert!(away_by > 800, "the log has to be longer than what is kept of it: {away_by}");

    // The replication status shows the follower's lag in writes and in time.
    let status = ReplicationStatusRequest::default();
    let status = RaftServiceClient::new(channel(cluster.addr(leader)).await)
        .replication_status(status)
        .await
        .unwrap();
    let replicas = &status.get_ref().regions[0].replicas;
    let away = replicas.iter().find(|replica| !replica.reachable).unwrap();
    assert_eq!(away.store_id as usize, follower + 1);
    assert!(away.lag_writes > 800 && away.lag_ms > 0, "{away:?}");

    let log_before = cluster.log(follower).len();
    cluster.restart(follower).await;
    let back = Plain::on(&cluster, follower).await;
    assert_eq!(text(&back.get("once").await.unwrap()).as_deref(), Some("newer"));
    assert!(!back.get("deleted later").await.unwrap().found);
    eventually(
        LONG_TIMEOUT,
        "the short-lived key is gone at the store that came back",
        async || {
            let got = back.get("short").await.map_err(|status| status.to_string())?;
            if got.found { Err("it is there".to_owned()) } else { Ok(()) }
        },
    )
    .await;
    // It must not have caught up from the log.
    cluster.wait_for_log_after(follower, log_before, "installed a snapshot").await;
    assert_replicas_agree(&cluster, DATA).await;

    // It can lead, and knows the request ids of writes that were never in its log.
    cluster.move_leader(DATA, follower).await;
    let again = back.put_as(with("once".into(), 0, "id-once".into())).await.unwrap();
    assert_eq!(again.version, once.version);
    assert_eq!(
        text(&back.get("once").await.unwrap()).as_deref(),
        Some("newer"),
        "a repeat was applied"
    );
    let entry = back
        .scan(kv::ScanRequest { prefix: "k/0/000".into(), ..Default::default() })
        .await
        .unwrap()
        .0;
    assert!(entry[0].expires_at_ms > 0, "expiry came along: {entry:?}");
    // Check again after reloading from disk.
    cluster.kill(follower);
    cluster.restart(follower).await;
    assert_replicas_agree(&cluster, DATA).await;
}
