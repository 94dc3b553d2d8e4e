//! The table of this store's open replicas: opening and closing them, and finding one by region, namespace or key.

use super::{Answer, PeerManager};
use crate::peer::Peer;
use crate::peer::consensus::Opening;
use rdb_proto::raft::{self, NamespaceRow, peer_request};
use rdb_region::meta::{MetaState, map};
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_types::{ClusterTag, NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long a request for a vote waits for its replica to open. The voters of a new region open it at about the same time.
const OPENING_WAIT: Duration = Duration::from_millis(500);

/// How long a replica may take to open and to catch up with its first leader.
const STARTUP_TIME: Duration = Duration::from_secs(5);

type Peers = BTreeMap<RegionId, Arc<Peer>>;

impl PeerManager {
    /// Starts the peer of a region in the bootstrap config, unless it is already running.
    pub async fn open(&self, descriptor: raft::RegionDescriptor) -> Result<Arc<Peer>, Error> {
        if let Some(peer) = self.peer(RegionId(descriptor.id)) {
            return Ok(peer);
        }
        let bootstrap = self.cluster.bootstrap_config().ok_or_else(Error::joining)?;
        let founders = bootstrap.members.iter();
        let founders = founders.filter_map(|member| StoreId::new(u64::from(member.store_id)));
        self.start(descriptor, founders.collect(), 0, CancellationToken::new()).await
    }

    /// Starts a peer. One without data first fetches a snapshot that includes `min_index`, until `cancel` ends that.
    pub(crate) async fn start(
        &self,
        descriptor: raft::RegionDescriptor,
        founders: Vec<StoreId>,
        min_index: u64,
        cancel: CancellationToken,
    ) -> Result<Arc<Peer>, Error> {
        let bootstrap = self.cluster.bootstrap_config().ok_or_else(Error::joining)?;
        let (region, parent) = (RegionId(descriptor.id), self.peer(RegionId(descriptor.home_id)));
        let sources = self.sources.clone();
        let opening = Opening { descriptor, founders, min_index, parent, sources, cancel };
        self.opening.lock().insert(region);
        let peer = Peer::start(&self.context, ClusterTag::of(&bootstrap.cluster_id), opening).await;
        self.opening.lock().remove(&region);
        self.set_peer(region, Some(&peer.clone()?));
        self.announce();
        peer
    }

    /// Stops a region's peer, if it runs, so that its data can be deleted.
    pub(crate) async fn close(&self, region: RegionId) {
        if let Some(peer) = self.set_peer(region, None) {
            self.announce();
            peer.close().await;
        }
    }

    /// Returns the region's previous peer. The table is copied, so that requests read it without a lock.
    fn set_peer(&self, region: RegionId, peer: Option<&Arc<Peer>>) -> Option<Arc<Peer>> {
        let before = self.peers.rcu(|peers| {
            let mut peers = Peers::clone(peers);
            peers.remove(&region);
            peers.extend(peer.map(|peer| (region, peer.clone())));
            peers
        });
        before.get(&region).cloned()
    }

    /// Whether a replica has just opened, and not because this store has started.
    pub(super) fn is_new(&self, peer: &Peer) -> bool {
        !peer.is_first_region()
            && peer.opened_at.elapsed() < STARTUP_TIME
            && peer.opened_at > self.started + STARTUP_TIME
    }

    fn announce(&self) {
        self.changes.send_if_modified(|count| {
            *count += 1;
            true
        });
    }

    /// Returns a receiver that is notified when a replica opens or closes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// The cluster metadata as applied on this store.
    pub fn tables(&self) -> Arc<MetaState> {
        tables(&self.peers.load()).or_else(|| self.last_tables.get().cloned()).unwrap_or_default()
    }

    /// The peer of a region.
    pub fn peer(&self, region: RegionId) -> Option<Arc<Peer>> {
        self.peers.load().get(&region).cloned()
    }

    /// Every peer, in the order of their ids.
    pub fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.load().values().cloned().collect()
    }

    /// Whether a local replica of the namespace's region has dropped it.
    pub fn has_dropped(&self, row: &NamespaceRow) -> bool {
        let has_dropped =
            |peer: Arc<Peer>| peer.cell().with(|it| it.dropped.contains_key(&NamespaceId(row.id)));
        self.peer(map::own_region(row)).is_some_and(has_dropped)
    }

    /// The local peers of data regions.
    pub fn data_peers(&self) -> Vec<Arc<Peer>> {
        self.peers.load().values().filter(|peer| peer.id() != RegionId::META).cloned().collect()
    }

    /// The region of a namespace. It follows a split that the local parent has applied.
    pub(crate) fn region_of(&self, row: &NamespaceRow) -> RegionId {
        region_in(&self.peers.load(), row)
    }

    /// The peer that serves a namespace, if this store has one.
    pub(crate) fn peer_of(&self, namespace: NamespaceId) -> Option<Arc<Peer>> {
        let peers = self.peers.load();
        let region = region_in(&peers, tables(&peers)?.row(namespace)?);
        peers.get(&region).filter(|peer| !peer.is_retired()).cloned()
    }

    /// This store's peers of a namespace and of its shards, each with the id of its rows.
    pub(crate) fn peers_of_shards(&self, namespace: NamespaceId) -> Vec<(Arc<Peer>, NamespaceId)> {
        let tables = self.tables();
        let rows = tables
            .namespaces
            .get(&namespace)
            .into_iter()
            .flat_map(|it| tables.all_shards(it).skip(1));
        [namespace]
            .into_iter()
            .chain(rows.map(|row| NamespaceId(row.id)))
            .filter_map(|id| Some((self.peer_of(id)?, id)))
            .collect()
    }

    /// Passes a request to the peer of its region.
    pub(super) fn dispatch(
        &self,
        from: StoreId,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> Answer {
        // Tasks spawned for the request belong to this store, whichever task delivered it.
        let tasks = self.context.tasks.clone();
        if let Some(peer) = self.peer(region) {
            let answer = tasks.within(|| peer.handle(from, request, timeout));
            return Box::pin(async move { tasks.enter(answer).await });
        }
        let is_vote =
            matches!(request, peer_request::Body::PreVote(_) | peer_request::Body::Vote(_));
        let manager = self.this.upgrade().filter(|_| is_vote);
        Box::pin(async move {
            let manager = manager.ok_or_else(|| Error::moved(region))?;
            let mut changes = manager.subscribe();
            let opened = async {
                while manager.peer(region).is_none() && changes.changed().await.is_ok() {}
            };
            let waited = tokio::time::timeout(OPENING_WAIT.min(timeout), opened).await;
            waited.map_err(|_| Error::moved(region))?;
            manager.dispatch(from, region, request, timeout).await
        })
    }
}

fn tables(peers: &Peers) -> Option<Arc<MetaState>> {
    peers.get(&RegionId::META)?.cell().tables()
}

fn region_in(peers: &Peers, row: &NamespaceRow) -> RegionId {
    let mapped = map::own_region(row);
    let child = |peer: &Arc<Peer>| {
        peer.cell().with(|it| Some(it.splits.get(&NamespaceId(row.id))?.child_id))
    };
    peers.get(&mapped).and_then(child).map_or(mapped, RegionId)
}
