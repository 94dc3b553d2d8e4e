//! Tests a store's responses in an eventual namespace while its disk lags.

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::kv::{PutRequest, WatchRequest};
use rdb_proto::raft::{
    CompareRange, OriginEntry, OriginRun, PushOrigins, peer_request, peer_response,
};
use rdb_raft::transport::PeerHandler;
use rdb_runtime::error::Error;
use rdb_server::api::{Caller, RequestContext};
use rdb_server::config::NamespaceConfig;
use rdb_sim::{
    bugs::Bugs, client_network::ClientNetwork, clock::MachineClock, crash_trigger::CrashTrigger,
    invariants::Findings, network::Network, store::SimStore, switch_observer::SwitchObserver,
    trace::Trace,
};
use rdb_storage::{Family, View};
use rdb_types::{GlobalKey, Mode, NamespaceId, Reason, RegionId, StoreId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The namespace after `default`.
const CART: (&str, NamespaceId) = ("cart", NamespaceId(2));
/// Maximum sync latency of the slow disk: one second.
const SLOW_US: u64 = 1_000_000;

/// Starts a one-store cluster and writes to it. Returns the store and the write's timestamp.
async fn serving(seed: u64) -> (SimStore, Timestamp) {
    let trace = Trace::new(false);
    let (id, clock) = (StoreId::new(1).unwrap(), MachineClock::new(Instant::now()));
    let peers = [(1, rdb_sim::network::sockets::address(1))].into();
    let mut store = SimStore::new(id, seed, clock, &peers, |config| {
        let eventual = NamespaceConfig { mode: Some(Mode::Eventual), ..NamespaceConfig::default() };
        config.namespaces.insert(CART.0.to_owned(), eventual);
    });
    let network = Network::new(seed, trace.clone(), Vec::new());
    let trigger = Arc::new(CrashTrigger::new(ClientNetwork::new(seed)));
    let switches = SwitchObserver::new(Findings::default(), trace.clone(), trigger);
    let (ended, _) = tokio::sync::mpsc::channel(1);
    let started = store.start(&network, &Bugs::new(None), &[&switches], &trace, &ended);
    started.unwrap();
    sleep(Duration::from_secs(5)).await;
    let timestamp = put(&store, "first").await.unwrap();
    (store, timestamp)
}

/// Puts a key, using the key as the request id.
fn put(store: &SimStore, key: &'static str) -> JoinHandle<Timestamp> {
    let process = store.process().unwrap().clone();
    let request = PutRequest {
        namespace: CART.0.to_owned(),
        key: key.into(),
        request_id: key.into(),
        ..PutRequest::default()
    };
    let context = RequestContext::new(Caller::Local, None);
    let put =
        async move { Timestamp(process.api.keys.put(&context, request).await.unwrap().version) };
    process.tasks.spawn(put)
}

/// Pushes the first write of store 2. Resolves to the number of that store's writes that are durable here.
fn push(
    store: &SimStore,
    at: Timestamp,
    value_bytes: usize,
) -> BoxFuture<'static, Result<u64, Error>> {
    let origin = StoreId::new(2).unwrap();
    let entry = OriginEntry {
        sequence: 1,
        timestamp: Timestamp::pack(at.unix_ms(), 0, origin).0,
        epoch: 1,
        key: "pushed".into(),
        value: vec![0; value_bytes].into(),
        ..OriginEntry::default()
    };
    let push = peer_request::Body::PushOrigins(PushOrigins {
        runs: vec![OriginRun {
            namespace_id: CART.1.0,
            epoch: 1,
            origin: 2,
            entries: vec![entry.encode_to_vec().into()],
        }],
        accepting_data: true,
    });
    let manager = store.process().unwrap().core.manager();
    let answer = manager.handle(origin, RegionId(2), push, Duration::from_secs(60));
    Box::pin(async move {
        match answer.await? {
            peer_response::Body::PushOrigins(reply) => {
                Ok(vector(&reply.vectors[0].vector).unwrap().get(origin))
            }
            other => panic!("{other:?}"),
        }
    })
}

fn holds(disk: &dyn View, key: &str) -> bool {
    let key = GlobalKey::new(CART.1, key.as_bytes());
    disk.get(Family::Data, key.as_bytes()).unwrap().is_some()
}

/// Waits until a key is readable but not yet durable.
async fn written_not_synced(store: &SimStore, key: &str) {
    let (disk, began) = (&store.disk.engine, Instant::now());
    while !holds(disk.as_ref(), key) {
        assert!(began.elapsed().as_secs() < 10, "{key} is not written");
        sleep(Duration::from_millis(1)).await;
    }
    assert!(!holds(disk.durable().as_ref(), key));
}

/// Regression: after a heal, the origin and a relay push the same entries. The second push was answered at once, with a
/// vector from before the first. Its sender assumed a loss, backed off, and sent everything again.
#[tokio::test(start_paused = true)]
async fn a_duplicate_push_is_acknowledged_after_the_sync() {
    let (store, now) = serving(1).await;
    store.disk.configure(|settings| settings.sync_us = SLOW_US);
    let first = push(&store, now, 1);
    written_not_synced(&store, "pushed").await;
    assert_eq!(push(&store, now, 1).await.unwrap(), 1);
    assert!(holds(store.disk.engine.durable().as_ref(), "pushed"));
    assert_eq!(first.await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_write_is_not_acknowledged_before_the_first_is_synced() {
    let (store, _) = serving(2).await;
    store.disk.configure(|settings| settings.sync_us = SLOW_US);
    let first = put(&store, "twice");
    written_not_synced(&store, "twice").await;
    let repeated = put(&store, "twice").await.unwrap();
    assert!(holds(store.disk.engine.durable().as_ref(), "twice"));
    assert_eq!(first.await.unwrap(), repeated);
}

#[tokio::test(start_paused = true)]
async fn a_watch_delivers_a_write_only_after_its_sync() {
    let (store, now) = serving(5).await;
    let context = RequestContext::new(Caller::Local, None);
    let request = WatchRequest { namespace: CART.0.to_owned(), ..WatchRequest::default() };
    let api = &store.process().unwrap().api;
    let mut watch = api.keys.watch(&context, request).await.unwrap();
    watch.next().await.unwrap().unwrap();
    store.disk.configure(|settings| settings.sync_us = SLOW_US);
    let (local, pushed) = (put(&store, "own"), push(&store, now, 1));
    let mut delivered = Vec::new();
    for _ in 0..10 {
        for event in watch.next().await.unwrap().unwrap().events {
            let key = String::from_utf8(event.kv.unwrap().key.into()).unwrap();
            assert!(holds(store.disk.engine.durable().as_ref(), &key), "{key}");
            delivered.push(key);
        }
    }
    delivered.sort();
    assert_eq!(delivered, ["own", "pushed"]);
    local.await.unwrap();
    pushed.await.unwrap();
}

/// Regression: a sender retries a push after two seconds. While the writer waited for its disk, its queue kept up to
/// 4,096 such pushes, of any size.
#[tokio::test(start_paused = true)]
async fn pushes_that_wait_for_the_writer_are_bounded_in_bytes() {
    let (store, now) = serving(3).await;
    // Nothing is awaited, so the writer dequeues none of them.
    let waiting = (0..100).position(|_| {
        let answer = push(&store, now, 1 << 20).now_or_never();
        answer.is_some_and(|answer| answer.unwrap_err().reason == Reason::Overloaded)
    });
    assert_eq!(waiting, Some(63));
    put(&store, "of a client").await.unwrap();
    assert_eq!(push(&store, now, 1 << 20).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_range_comparison_is_rejected_while_the_first_runs() {
    let (store, _) = serving(4).await;
    let process = store.process().unwrap();
    let compare = |from| {
        let question = peer_request::Body::CompareRange(CompareRange {
            namespace_id: CART.1.0,
            epoch: 1,
            ranges: Vec::new(),
        });
        let (from, timeout) = (StoreId::new(from).unwrap(), Duration::from_secs(60));
        let manager = process.core.manager();
        process.tasks.enter(manager.handle(from, RegionId(2), question, timeout))
    };
    let (first, again, of_another) = futures::join!(compare(2), compare(2), compare(3));
    assert_eq!(again.unwrap_err().reason, Reason::Overloaded);
    first.and(of_another).and(compare(2).await).unwrap();
}
