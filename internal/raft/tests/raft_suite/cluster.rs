//! Test harness: three in-process replicas of one region, with simulated time and network
//! partitions.
//!
//! Everything between the state machine and the transport is production code. Each store uses a
//! [`MemoryEngine`] whose committer runs as a task, so stopping a store loses its unsynced writes.

use crate::raft_suite::machine::{TestMachine, contents};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::{Lane, PeerHandler, Transport, TransportError};
use rdb_raft::{
    Adapter, Command, Inbound, Metrics, NetworkSettings, QuorumView, Raft, RaftLogStore,
    RaftSettings, RegionNetwork, Replica, SnapshotSpool, StoreNode,
};
use rdb_runtime::error::Error;
use rdb_storage::{Committer, MemoryEngine};
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

pub(crate) const REGION: RegionId = RegionId(7);

pub(crate) fn store_id(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

/// The simulated network: the running stores and the partitions between them.
#[derive(Default)]
pub(crate) struct Net {
    state: Mutex<NetState>,
}

#[derive(Default)]
struct NetState {
    handlers: BTreeMap<StoreId, Arc<dyn PeerHandler>>,
    cut: BTreeSet<(StoreId, StoreId)>,
    latency: Duration,
    /// The offset and length of each snapshot chunk delivered.
    chunks: Vec<(u64, usize)>,
    /// The number of snapshot chunks to answer before the connection breaks.
    break_after_chunks: Option<usize>,
    /// The current and peak number of appends with entries in flight.
    appends: (usize, usize),
}

impl Net {
    /// Silently drops messages from `from` to `to`.
    pub(crate) fn cut_one_way(&self, from: u64, to: u64) {
        self.state.lock().cut.insert((store_id(from), store_id(to)));
    }

    pub(crate) fn isolate(&self, store: u64) {
        for other in (1..=3).filter(|other| *other != store) {
            self.cut_one_way(store, other);
            self.cut_one_way(other, store);
        }
    }

    pub(crate) fn heal(&self) {
        self.state.lock().cut.clear();
    }

    /// Sets the one-way latency of later messages.
    pub(crate) fn set_latency(&self, latency: Duration) {
        self.state.lock().latency = latency;
    }

    pub(crate) fn chunks(&self) -> Vec<(u64, usize)> {
        self.state.lock().chunks.clone()
    }

    /// Breaks the connection once, after `count` more snapshot chunks.
    pub(crate) fn break_after_chunks(&self, count: usize) {
        self.state.lock().break_after_chunks = Some(count);
    }

    /// Passes a request directly to a store's handler.
    pub(crate) fn ask(
        &self,
        from: u64,
        to: u64,
        request: peer_request::Body,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        let handler = self.state.lock().handlers[&store_id(to)].clone();
        handler.handle(store_id(from), REGION, request, Duration::from_secs(1))
    }

    pub(crate) fn peak_appends_in_flight(&self) -> usize {
        self.state.lock().appends.1
    }

    fn is_cut(&self, from: StoreId, to: StoreId) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }
}

/// A message in flight.
type Delivery = BoxFuture<'static, ()>;

/// One store's transport over the [`Net`]. Each lane is a queue, so latency cannot reorder it.
struct NetTransport {
    me: StoreId,
    net: Arc<Net>,
    /// Set when the store is killed, so that its leftover tasks reach nobody.
    dead: Arc<AtomicBool>,
    lanes: Mutex<BTreeMap<(StoreId, Lane), mpsc::UnboundedSender<Delivery>>>,
}

impl Transport for NetTransport {
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        let deadline = Instant::now() + timeout;
        let (me, net) = (self.me, self.net.clone());
        let latency = net.state.lock().latency;
        let arrives = Instant::now() + latency;
        let (mut sender, answer) = tokio::sync::oneshot::channel();
        let delivery = {
            let (net, dead) = (net.clone(), self.dead.clone());
            async move {
                sleep_until(arrives).await;
                if dead.load(Ordering::Relaxed) || net.is_cut(me, to) {
                    // No response arrives, and later requests are blocked until this one times out or is dropped.
                    tokio::select! {
                        () = sleep_until(deadline) => {}
                        () = sender.closed() => {}
                    }
                    return;
                }
                let handler = net.state.lock().handlers.get(&to).cloned();
                let Some(handler) = handler else {
                    let _ = sender.send(Err(TransportError::Unreachable {
                        to,
                        why: "it is not there".to_owned(),
                    }));
                    return;
                };
                let breaks = net.note(&request);
                let answered = handler.handle(me, region, request, timeout);
                tokio::spawn(async move {
                    let answer = answered.await;
                    sleep(latency).await;
                    if breaks {
                        let _ = sender
                            .send(Err(TransportError::NoAnswer { to, why: "it broke".to_owned() }));
                    } else if net.is_cut(to, me) {
                        sleep_until(deadline).await;
                    } else {
                        let _ = sender.send(answer.map_err(TransportError::Refused));
                    }
                });
            }
        };
        #[allow(clippy::disallowed_methods, reason = "a test's network; who sends has a window")]
        let new_lane = || {
            let (queue, mut messages) = mpsc::unbounded_channel::<Delivery>();
            tokio::spawn(async move {
                while let Some(delivery) = messages.recv().await {
                    delivery.await;
                }
            });
            queue
        };
        let entries = matches!(lane, Lane::Append);
        net.count_append(entries, 1);
        self.lanes
            .lock()
            .entry((to, lane))
            .or_insert_with(new_lane)
            .send(delivery.boxed())
            .unwrap();
        async move {
            let answer = timeout_at(deadline, answer).await;
            net.count_append(entries, -1);
            match answer {
                Ok(Ok(answer)) => answer,
                _ => Err(TransportError::NoAnswer {
                    to,
                    why: "nothing came back in time".to_owned(),
                }),
            }
        }
        .boxed()
    }
}

impl Net {
    /// Records a snapshot chunk, and returns whether the connection breaks at it.
    fn note(&self, request: &peer_request::Body) -> bool {
        let peer_request::Body::SnapshotChunk(chunk) = request else {
            return false;
        };
        let mut state = self.state.lock();
        state.chunks.push((chunk.offset, chunk.data.len()));
        let Some(left) = &mut state.break_after_chunks else {
            return false;
        };
        let breaks = *left == 0;
        if breaks {
            state.break_after_chunks = None;
        } else {
            *left -= 1;
        }
        breaks
    }

    fn count_append(&self, counts: bool, by: isize) {
        if counts {
            let (now, most) = &mut self.state.lock().appends;
            *now = now.saturating_add_signed(by);
            *most = (*most).max(*now);
        }
    }
}

struct Handler(Inbound);

impl PeerHandler for Handler {
    fn handle(
        &self,
        from: StoreId,
        region: RegionId,
        request: peer_request::Body,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        assert_eq!(region, REGION);
        match self.0.handle(from, request) {
            Ok(answer) => answer,
            Err(_) => {
                futures::future::ready(Err(Error::new(Reason::Unimplemented, "not Raft's"))).boxed()
            }
        }
    }
}

pub(crate) struct Store {
    pub(crate) raft: Raft,
    pub(crate) network: RegionNetwork,
    /// The task that writes and syncs the committer's batches.
    disk: tokio::task::JoinHandle<()>,
    dead: Arc<AtomicBool>,
}

pub(crate) struct Cluster {
    pub(crate) net: Arc<Net>,
    pub(crate) disks: BTreeMap<u64, Arc<MemoryEngine>>,
    pub(crate) stores: BTreeMap<u64, Store>,
    pub(crate) settings: RaftSettings,
    pub(crate) network: NetworkSettings,
    pub(crate) spool: Arc<dyn SnapshotSpool>,
    pub(crate) install_time: Duration,
}

impl Cluster {
    /// Starts three stores without a membership.
    pub(crate) async fn new(
        settings: RaftSettings,
        network: NetworkSettings,
        spool: Arc<dyn SnapshotSpool>,
    ) -> Cluster {
        let disks = (1..=3).map(|id| (id, Arc::new(MemoryEngine::new()))).collect();
        let mut cluster = Cluster {
            net: Arc::default(),
            disks,
            stores: BTreeMap::new(),
            settings,
            network,
            spool,
            install_time: Duration::ZERO,
        };
        for id in 1..=3 {
            cluster.start(id).await;
        }
        cluster
    }

    /// Starts three stores and waits for a leader.
    pub(crate) async fn formed(
        settings: RaftSettings,
        network: NetworkSettings,
        spool: Arc<dyn SnapshotSpool>,
    ) -> Cluster {
        let cluster = Cluster::new(settings, network, spool).await;
        let node = |id: u64| StoreNode {
            store_uuid: format!("uuid-{id}"),
            address: format!("store-{id}:1"),
        };
        let members: BTreeMap<u64, StoreNode> = (1..=3).map(|id| (id, node(id))).collect();
        cluster.stores[&1].raft.initialize(members).await.unwrap();
        cluster.leader(&[1, 2, 3]).await;
        cluster
    }

    pub(crate) async fn start(&mut self, id: u64) {
        let disk = self.disks[&id].clone();
        let (committer, mut driver) =
            Committer::manual(disk.clone(), Box::new(|error| panic!("{error}")));
        let writer = tokio::spawn(async move {
            while let Some(group) = driver.next_group().await {
                // Add latency before the write and before the sync, so that other work overlaps them.
                sleep(Duration::from_micros(100)).await;
                let Some(written) = driver.write(group) else {
                    continue;
                };
                sleep(Duration::from_micros(100)).await;
                driver.sync(written);
            }
        });
        let log = RaftLogStore::open(disk.clone(), committer, REGION).unwrap();
        let mut machine = TestMachine::new(REGION, id, disk);
        machine.install_time = self.install_time;
        let dead = Arc::new(AtomicBool::new(false));
        let transport = NetTransport {
            me: store_id(id),
            net: self.net.clone(),
            dead: dead.clone(),
            lanes: Mutex::default(),
        };
        let view = Arc::new(QuorumView::new());
        let network = RegionNetwork::new(
            REGION,
            Arc::new(transport),
            view.clone(),
            NetworkSettings { election: self.settings.election_timers(), ..self.network.clone() },
            Arc::new(|_| ()),
        );
        let machine = Adapter::new(machine);
        let replica =
            Replica::start(store_id(id), REGION, &self.settings, network.clone(), log, machine);
        let replica = replica.await.unwrap();
        let raft = replica.raft().clone();
        tokio::spawn(monitor_quorum(raft.metrics(), view, dead.clone()));
        let handler = Handler(replica.inbound(self.spool.clone()));
        self.net.state.lock().handlers.insert(store_id(id), Arc::new(handler));
        self.stores.insert(id, Store { raft, network, disk: writer, dead });
    }

    /// Kills a store, which loses its unsynced writes.
    pub(crate) async fn kill(&mut self, id: u64) {
        self.net.state.lock().handlers.remove(&store_id(id));
        let store = self.stores.remove(&id).unwrap();
        store.dead.store(true, Ordering::Relaxed);
        store.disk.abort();
        let _ = store.disk.await;
        // Tasks that wait for the disk, including the Raft core, would hang forever.
        let _ = tokio::time::timeout(Duration::from_millis(1), store.raft.shutdown()).await;
        // The state machine bypasses the committer. Its unsynced writes are lost too.
        self.disks[&id].crash(0);
    }

    pub(crate) fn metrics(&self, id: u64) -> Metrics {
        use openraft::async_runtime::WatchReceiver;
        self.stores[&id].raft.metrics().borrow_watched().clone()
    }

    /// Waits until one of `among` leads and the others follow it.
    pub(crate) async fn leader(&self, among: &[u64]) -> u64 {
        eventually("a leader", || {
            let leader =
                self.metrics(among[0]).current_leader.filter(|leader| among.contains(leader))?;
            let terms: BTreeSet<u64> =
                among.iter().map(|id| self.metrics(*id).current_term).collect();
            let agreed = among.iter().all(|id| self.metrics(*id).current_leader == Some(leader));
            (agreed && terms.len() == 1 && self.metrics(leader).state.is_leader()).then_some(leader)
        })
        .await
    }

    /// Writes `keys` concurrently through `leader`. Returns those acknowledged in time.
    pub(crate) async fn write(
        &self,
        leader: u64,
        keys: impl IntoIterator<Item = String>,
        within: Duration,
    ) -> Vec<String> {
        let raft = &self.stores[&leader].raft;
        let writes = keys.into_iter().map(|key| async move {
            let write = async {
                // A leader rejects writes, without applying them, until a quorum has acknowledged it.
                while raft.client_write(Command(key.clone().into())).await.is_err() {
                    sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(within, write).await.ok().map(|()| key.clone())
        });
        futures::future::join_all(writes).await.into_iter().flatten().collect()
    }

    /// Writes all `keys` through the leader of `among`.
    pub(crate) async fn write_all(&self, among: &[u64], keys: Vec<String>) {
        let leader = self.leader(among).await;
        let acknowledged = self.write(leader, keys.clone(), Duration::from_secs(5)).await;
        assert_eq!(acknowledged.len(), keys.len(), "writes were lost although nothing was broken");
    }

    /// Waits until every store has applied every log entry and all contents are equal.
    pub(crate) async fn converged(&self) -> Vec<(bytes::Bytes, u64)> {
        // After a full restart, the commit index is known only once a leader commits its own entry.
        self.leader(&self.stores.keys().copied().collect::<Vec<_>>()).await;
        eventually("all stores to be equal", || {
            let metrics = self.stores.keys().map(|id| self.metrics(*id));
            let at: BTreeSet<_> =
                metrics.map(|m| (m.last_applied.map(|id| id.index), m.last_log_index)).collect();
            let contents: BTreeSet<_> =
                self.stores.keys().map(|id| contents(&*self.disks[id], REGION)).collect();
            let all_applied = at.len() == 1 && at.iter().all(|(applied, last)| applied == last);
            (all_applied && contents.len() == 1).then(|| contents.into_iter().next().unwrap())
        })
        .await
    }
}

/// Publishes the age of the last quorum contact, as a store's quorum monitor does.
async fn monitor_quorum(
    metrics: rdb_runtime::watch::Receiver<Metrics>,
    view: Arc<QuorumView>,
    dead: Arc<AtomicBool>,
) {
    use openraft::Instant as _;
    while !dead.load(Ordering::Relaxed) {
        let age = metrics.borrow().last_quorum_acked.map(|at| at.elapsed());
        view.set(age.map_or(u64::MAX, |age| age.as_millis() as u64));
        sleep(Duration::from_millis(20)).await;
    }
}

/// Polls `what` until it returns a value, for up to a simulated minute.
pub(crate) async fn eventually<T>(waiting_for: &str, what: impl Fn() -> Option<T>) -> T {
    for _ in 0..12_000 {
        if let Some(found) = what() {
            return found;
        }
        sleep(Duration::from_millis(5)).await;
    }
    panic!("waited a minute for {waiting_for}");
}

pub(crate) fn keys(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{name}-{n:05}")).collect()
}
