//! Tests replicas whose anti-entropy sync has lost its source midway.

use super::left_out::deadline;
use super::*;
use futures::StreamExt;
use rdb_proto::kv::{ReadOptions, ScanRequest};
use rdb_proto::raft::{ConflictPosition, RemoveConflicts, peer_request::Body};
use rdb_raft::transport::PeerHandler;
use rdb_region::eventual::EventualState;
use rdb_region::eventual::listing::listed;
use rdb_server::config::ByteSize;
use rdb_types::{Epoch, Reason, SessionToken};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Keys that take four round trips to sync.
const KEYS: u64 = 16;

fn context() -> RequestContext {
    RequestContext::new(Caller::Local, None)
}

impl Cluster {
    /// The first store has crashed, and each of `receivers` has a different part of its writes.
    async fn with_lost_source(receivers: &[usize]) -> Cluster {
        let small_logs = |it: &mut Config| it.limits.origin_log = ByteSize::from_bytes(2 << 10);
        let mut cluster = Cluster::start_with(1, 3, 100, small_logs).await;
        sleep(Duration::from_secs(2)).await;
        cluster.disconnect(&[(0, 1), (0, 2)]).await;
        let process = cluster.stores[0].process().unwrap().clone();
        for key in 0..KEYS {
            let (key, value) = (format!("{key:02}").into(), vec![0; 256 << 10].into());
            let put = PutRequest { namespace: CART.0.to_owned(), key, value, ..Default::default() };
            process.tasks.enter(process.api.keys.put(&context(), put)).await.unwrap();
        }
        until("the log is truncated", || cluster.state(0).log_entries() == 0).await;
        let mut keys = 0;
        for &store in receivers {
            cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
            cluster.disconnect(&[(0, 3 - store)]).await;
            cluster.launch(0);
            until("a part has arrived", || cluster.state(store).keys > keys).await;
            keys = cluster.state(store).keys;
        }
        cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
        cluster.disconnect(&[]).await;
        assert!(receivers.iter().all(|store| !cluster.state(*store).partial.is_empty()));
        assert_ne!(cluster.state(1).keys, cluster.state(2).keys);
        cluster
    }

    pub(super) fn state(&self, store: usize) -> EventualState {
        EventualState::load(DATA, CART.1, &*self.stores[store].disk.engine).unwrap()
    }

    /// Scans for the first key, and returns the session token.
    async fn scan(&self, store: usize, session: Bytes) -> ApiResult<Bytes> {
        let process = self.stores[store].process().unwrap();
        let read = Some(ReadOptions { session, ..Default::default() });
        let scan =
            ScanRequest { namespace: CART.0.to_owned(), limit: 1, read, ..Default::default() };
        let page =
            async { process.api.keys.scan(&context(), scan, None).await?.next().await.unwrap() };
        Ok(process.tasks.enter(page).await?.receipt.unwrap().session)
    }
}

#[tokio::test(start_paused = true)]
async fn a_switch_without_the_source_keeps_or_quarantines_each_of_its_writes() {
    for (receivers, leader) in [(&[1][..], 1), (&[1, 2], 2), (&[2, 1], 1)] {
        let mut cluster = Cluster::with_lost_source(receivers).await;
        // This index counts the running stores.
        let peer = cluster.peers(DATA).nth(cluster.leader().await - 1).flatten().unwrap();
        peer.transfer_leader(Some(cluster.stores[leader].id)).await.unwrap();
        cluster.switch_without(1, CART.0, 0).await;
        until("both are strong", || cluster.all_in_mode(Mode::Strong)).await;
        for key in (0..KEYS).map(|key| format!("{key:02}")) {
            assert_eq!(cluster.finds(1, CART.0, &key).await, cluster.finds(2, CART.0, &key).await);
        }
        cluster.launch(0);
        until("every write is accounted for", || {
            let state = peer.cell().with(|it| it.namespaces[&CART.1].clone());
            state.keys + state.quarantined.rows == KEYS
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn records_kept_beyond_the_fence_are_ordinary_in_the_next_eventual_period() {
    let cluster = Cluster::with_lost_source(&[1, 2]).await;
    cluster.switch_without(1, CART.0, 0).await;
    until("both are strong", || cluster.all_in_mode(Mode::Strong)).await;
    let (name, mode) = (CART.0.to_owned(), mode_to_wire(Mode::Eventual));
    let target = SetTarget { name, mode, ..SetTarget::default() };
    cluster.core(1).namespaces().set_target(target, deadline()).await.unwrap();
    until("both are eventual", || cluster.all_in_mode(Mode::Eventual)).await;
    assert!(cluster.finds(1, CART.0, "00").await);
    let session = cluster.scan(1, Bytes::new()).await.unwrap();
    cluster.scan(2, session).await.unwrap();
    cluster.put(1, CART.0, "00").await.unwrap();
    until("it has replicated", || cluster.state(1).digest == cluster.state(2).digest).await;
    assert_eq!(cluster.state(2).conflicts, 0);
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_scan_covers_the_records_of_an_unfinished_sync() {
    for returns in [true, false] {
        let mut cluster = Cluster::with_lost_source(&[1]).await;
        let session = cluster.scan(1, Bytes::new()).await.unwrap();
        let position = SessionToken::decode(&session).unwrap();
        assert_eq!(position.writes(Epoch(0)), None, "a watch from it must skip nothing");
        let behind = cluster.scan(2, session.clone()).await.unwrap_err();
        assert_eq!(behind.error.reason, Reason::StaleReplica);
        if returns {
            cluster.launch(0);
            until("it has synced", || cluster.state(2).keys == KEYS).await;
            cluster.scan(2, session.clone()).await.unwrap();
        }
        cluster.switch_without(2, CART.0, 0).await;
        let lost = cluster.scan(2, session).await.err().map(|it| it.error.reason);
        assert_eq!(lost, (!returns).then_some(Reason::SessionLost));
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_source_lists_every_write_that_the_cluster_lacks() {
    let mut cluster = Cluster::with_lost_source(&[1]).await;
    let process = cluster.stores[1].process().unwrap().clone();
    let remove = rdb_proto::admin::RemoveMemberRequest {
        store_id: 1,
        accept_missing: true,
        ..Default::default()
    };
    process.tasks.enter(process.api.members.remove_member(&context(), remove)).await.unwrap();
    until("it is removed", || !cluster.core(1).namespaces().tables().removed.is_empty()).await;
    assert!((1..KEYS).contains(&cluster.state(1).keys));
    cluster.launch(0);
    let failure = cluster.core(0).failure();
    until("it has learned of that", || failure.borrow().is_some()).await;
    let mut listed = Vec::new();
    cluster.stores[0].unreplicated(|_, row| listed.push(row.key)).unwrap();
    for key in (0..KEYS).map(|key| format!("{key:02}")) {
        assert!(
            cluster.finds(1, CART.0, &key).await || listed.iter().any(|it| *it == key),
            "{key}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_conflict_outlasts_the_only_replica_that_detected_it() {
    let cluster = Cluster::start(1, 3, 1).await;
    sleep(Duration::from_secs(2)).await;
    cluster.disconnect(&[(0, 1), (0, 2), (1, 2)]).await;
    for store in [0, 1] {
        cluster.put(store, CART.0, "key").await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    cluster.disconnect(&[]).await;
    until("all list it", || (0..3).all(|store| cluster.state(store).conflicts == 1)).await;
    let listed = |store: usize| {
        let rows = listed(&*cluster.stores[store].disk.engine, DATA, CART.1, None).flatten();
        Vec::from_iter(rows.map(|it| (it.key, it.timestamp, it.origin, it.quarantined)))
    };
    let before = listed(0);
    // Another arrival order has the same effect.
    for store in [1, 2] {
        let rows = vec![ConflictPosition { key: before[0].0.clone(), timestamp: before[0].1 }];
        let remove = Body::RemoveConflicts(RemoveConflicts { namespace_id: CART.1.0, rows });
        cluster
            .core(store)
            .manager()
            .handle(cluster.stores[0].id, DATA, remove, Duration::from_secs(5))
            .await
            .unwrap();
        assert_eq!(listed(store), []);
    }
    let process = cluster.stores[1].process().unwrap().clone();
    let remove = rdb_proto::admin::RemoveMemberRequest { store_id: 1, ..Default::default() };
    process.tasks.enter(process.api.members.remove_member(&context(), remove)).await.unwrap();
    until("it is removed", || !cluster.core(1).namespaces().tables().removed.is_empty()).await;
    assert_eq!([listed(1), listed(2)], [before.clone(), before]);
}

#[tokio::test(start_paused = true)]
async fn conflicts_that_are_dismissed_during_a_removal_stay_dismissed() {
    let cluster = Cluster::start(1, 3, 20).await;
    sleep(Duration::from_secs(2)).await;
    cluster.disconnect(&[(0, 1), (0, 2), (1, 2)]).await;
    let keys = Vec::from_iter((1000..1600).map(|it| it.to_string()));
    for store in [0, 1] {
        futures::future::try_join_all(keys.iter().map(|key| cluster.put(store, CART.0, key)))
            .await
            .unwrap();
    }
    cluster.disconnect(&[]).await;
    until("all list them", || (0..3).all(|store| cluster.state(store).conflicts == 600)).await;
    cluster.move_leader(DATA, 1).await;
    let process = cluster.stores[1].process().unwrap().clone();
    let remove = rdb_proto::admin::RemoveMemberRequest { store_id: 1, ..Default::default() };
    process.tasks.enter(process.api.members.remove_member(&context(), remove)).await.unwrap();
    let dismiss = async |(key, at): (&String, u64)| {
        sleep(Duration::from_millis(10 * at)).await;
        let request = rdb_proto::raft::DismissConflictsRequest {
            namespace: CART.0.into(),
            prefix: key.clone().into(),
            ..Default::default()
        };
        let dismissed = process.api.conflicts.dismiss_conflicts(&context(), &request, None).await;
        dismissed.is_ok_and(|it| it.0.warnings.is_empty()).then(|| Bytes::from(key.clone()))
    };
    let dismissed = process.tasks.enter(join_all(keys.iter().zip(0..).map(dismiss))).await;
    assert!(!cluster.core(1).namespaces().tables().removed.is_empty(), "they span the removal");
    assert!(dismissed.iter().flatten().count() > 300);
    for row in listed(&*cluster.stores[1].disk.engine, DATA, CART.1, None).flatten() {
        assert!(!dismissed.contains(&Some(row.key.clone())), "{row:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_counts_a_leaving_store_only_if_it_is_drained() {
    for (accept_missing, count) in [(false, 1), (true, 0)] {
        let mut cluster = Cluster::start(1, 3, 1).await;
        sleep(Duration::from_secs(2)).await;
        let process = cluster.stores[1].process().unwrap().clone();
        let remove = rdb_proto::admin::RemoveMemberRequest {
            store_id: 3,
            accept_missing,
            ..Default::default()
        };
        process.tasks.enter(process.api.members.remove_member(&context(), remove)).await.unwrap();
        // This stalls the removal.
        cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
        let mut connection = process.api.redis.connect(rdb_runtime::permits::Permits::new(1));
        connection.write_all(b"SELECT cart\r\nSET k v\r\nWAIT 1 500\r\n").await.unwrap();
        let mut replies = [0; 12];
        connection.read_exact(&mut replies).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&replies), format!("+OK\r\n+OK\r\n:{count}"));
    }
}

#[tokio::test(start_paused = true)]
async fn wait_does_not_count_a_store_that_is_given_up_meanwhile() {
    let mut cluster = Cluster::start(1, 3, 1).await;
    cluster.disconnect(&[(0, 2), (1, 2)]).await;
    let process = cluster.stores[1].process().unwrap().clone();
    let mut connection = process.api.redis.connect(rdb_runtime::permits::Permits::new(1));
    connection.write_all(b"SELECT cart\r\nSET k v\r\nWAIT 2 9000\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let remove = rdb_proto::admin::RemoveMemberRequest {
        store_id: 3,
        accept_missing: true,
        ..Default::default()
    };
    process.tasks.enter(process.api.members.remove_member(&context(), remove)).await.unwrap();
    cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.disconnect(&[]).await;
    let mut replies = [0; 12];
    connection.read_exact(&mut replies).await.unwrap();
    assert_eq!(cluster.state(2).keys, 1, "the store has received the write");
    assert_eq!(String::from_utf8_lossy(&replies), "+OK\r\n+OK\r\n:1");
}
