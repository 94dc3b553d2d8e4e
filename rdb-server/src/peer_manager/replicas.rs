//! The table of this store's open replicas: opening and closing them, and finding one by region, namespace or key.

use super::{Answer, PeerManager};
use crate::peer::Peer;
use crate::peer::consensus::Opening;
use rdb_proto::raft::{self, NamespaceRow, peer_request};
use rdb_region::layout;
use rdb_region::meta::MetaState;
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_storage::KeyRange;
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
        let (peers, id) = (self.peers.load(), NamespaceId(row.id));
        let has_dropped = |peer: &Arc<Peer>| peer.cell().with(|it| it.dropped.contains_key(&id));
        match row.region_id {
            0 => first_peers(&peers).any(has_dropped),
            region => peers.get(&RegionId(region)).is_some_and(has_dropped),
        }
    }

    /// The local peers of data regions. Those of the bootstrap config come first, in the order of their ranges.
    pub fn data_peers(&self) -> Vec<Arc<Peer>> {
        self.peers.load().values().filter(|peer| peer.id() != RegionId::META).cloned().collect()
    }

    /// The region of a namespace's first key. It follows a split that the local parent has applied.
    pub(crate) fn region_of(&self, row: &NamespaceRow) -> RegionId {
        let (peers, namespace) = (self.peers.load(), NamespaceId(row.id));
        let first = rdb_types::GlobalKey::namespace_start(namespace);
        let mapped = match row.region_id {
            0 => first_peers(&peers).find(|peer| peer.covers(&first)),
            region => peers.get(&RegionId(region)),
        };
        let child = mapped.and_then(|peer| child_of(peer, namespace));
        let unopened = RegionId(row.region_id.max(RegionId::META.0 + 1));
        child.or(mapped.map(|peer| peer.id())).unwrap_or(unopened)
    }

    /// The peers that hold a range of one namespace's global keys, in key order, each with its part of the range. Returns
    /// `None` if this store serves none or only some, as after a restart.
    pub(crate) fn peers_of_range(&self, range: &KeyRange) -> Option<Vec<(Arc<Peer>, KeyRange)>> {
        let peers = self.peers.load();
        if let Some(placed) = placed_peer(&peers, &range.start) {
            return Some(vec![(placed?, range.clone())]);
        }
        let parts = layout::parts(first_peers(&peers).map(|peer| peer.descriptor()), range)?;
        let held = first_peers(&peers).cloned().zip(parts);
        Some(held.filter(|(_, part)| !part.is_empty()).collect())
    }

    /// This store's peers of a namespace and of its shards, each with the id of its rows.
    pub(crate) fn peers_of_shards(&self, namespace: NamespaceId) -> Vec<(Arc<Peer>, NamespaceId)> {
        let tables = self.tables();
        let rows = tables
            .namespaces
            .get(&namespace)
            .into_iter()
            .flat_map(|it| tables.all_shards(it).skip(1));
        let peers_of = |id| {
            let peers = self.peers_of_range(&layout::global_range(id, &KeyRange::all()));
            peers.into_iter().flatten().map(move |(peer, _)| (peer, id))
        };
        [namespace]
            .into_iter()
            .chain(rows.map(|row| NamespaceId(row.id)))
            .flat_map(peers_of)
            .collect()
    }

    /// The peer that serves a global key.
    pub(crate) fn peer_of_key(&self, global: &[u8]) -> Option<Arc<Peer>> {
        let peers = self.peers.load();
        let first = || peers.values().find(|peer| peer.covers(global)).cloned();
        placed_peer(&peers, global).unwrap_or_else(first)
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
        let manager =
            self.this.upgrade().filter(|_| is_vote && self.tables().placement().is_some());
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

/// The data peers that are in the bootstrap config, whose ids follow the order of their ranges.
fn first_peers(peers: &Peers) -> impl Iterator<Item = &Arc<Peer>> {
    let data = peers.values().filter(|peer| peer.id() != RegionId::META);
    data.take_while(|peer| peer.is_first_region())
}

fn child_of(peer: &Peer, namespace: NamespaceId) -> Option<RegionId> {
    peer.cell().with(|summary| summary.splits.get(&namespace).map(|it| RegionId(it.child_id)))
}

/// `None` without placement. Otherwise the peer that serves the namespace of a global key, if this store has one.
fn placed_peer(peers: &Peers, global: &[u8]) -> Option<Option<Arc<Peer>>> {
    let namespace = NamespaceId(u32::from_be_bytes(*global.first_chunk()?));
    let tables = tables(peers).filter(|tables| tables.placement().is_some())?;
    let mapped = tables.row(namespace).and_then(|row| match row.region_id {
        0 => first_peers(peers).next(),
        region => peers.get(&RegionId(region)),
    });
    let peer = mapped.and_then(|it| child_of(it, namespace).map_or(Some(it), |id| peers.get(&id)));
    Some(peer.filter(|peer| !peer.is_retired()).cloned())
}
