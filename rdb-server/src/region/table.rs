//! The route table: finds a region by id or namespace.

use super::Region;
use crate::peer::PeerContext;
use crate::peer_manager::PeerManager;
use crate::peer_manager::watches::Watches;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::MetaState;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, Reason, RegionId};
use std::sync::Arc;

/// The regions that are open on this store.
#[derive(Clone)]
pub(crate) struct Regions {
    pub(super) manager: Arc<PeerManager>,
}

impl Regions {
    pub(crate) fn new(manager: Arc<PeerManager>) -> Regions {
        Regions { manager }
    }

    pub(crate) fn get(&self, id: RegionId) -> Option<Region> {
        self.manager.peer(id).map(|peer| Region { peer })
    }

    /// Like [`Regions::get`], but fails with `NOT_READY` if the region is not open yet.
    pub(crate) fn require(&self, id: RegionId) -> Result<Region, Error> {
        self.get(id).ok_or_else(|| {
            Error::new(Reason::NotReady, format!("region {id} is not open here yet; try again"))
        })
    }

    /// The cluster metadata as applied on this store.
    pub(crate) fn tables(&self) -> Arc<MetaState> {
        self.manager.tables()
    }

    /// This store's zone.
    pub(crate) fn zone(&self) -> String {
        self.manager.zone()
    }

    /// All regions, in the order of their ids.
    pub(crate) fn all(&self) -> Vec<Region> {
        self.manager.peers().into_iter().map(|peer| Region { peer }).collect()
    }

    /// The data regions of which this store has a replica.
    pub(crate) fn data(&self) -> Vec<Region> {
        self.manager.data_peers().into_iter().map(|peer| Region { peer }).collect()
    }

    /// The region of a namespace, wherever its replicas are.
    pub(crate) fn region_of(&self, row: &NamespaceRow) -> RegionId {
        self.manager.region_of(row)
    }

    /// This store's replica of a namespace's region, unless it is being removed.
    pub(crate) fn of_namespace(&self, row: &NamespaceRow) -> Option<Region> {
        self.manager.peer_of(NamespaceId(row.id)).map(|peer| Region { peer })
    }

    /// Like [`Regions::of_namespace`], but fails with [`Regions::missing`].
    pub(crate) fn holding(&self, row: &NamespaceRow) -> Result<Region, Error> {
        self.of_namespace(row).ok_or_else(|| self.missing(row))
    }

    /// Whether a namespace has a `max_staleness`, and a local replica of it is within that.
    pub(crate) fn is_within_staleness(&self, tables: &MetaState, root: &NamespaceRow) -> bool {
        root.bounds().max_staleness.is_some_and(|bound| {
            let mut local = tables.regions_of(root).into_iter().filter_map(|id| self.get(id));
            local.any(|region| region.staleness().is_some_and(|age| age < bound))
        })
    }

    /// Whether a local replica has dropped this deleted namespace.
    pub(crate) fn has_dropped(&self, row: &NamespaceRow) -> bool {
        self.manager.has_dropped(row)
    }

    /// See [`PeerManager::is_silent`].
    pub(crate) fn is_silent(&self, store: rdb_types::StoreId) -> bool {
        self.manager.is_silent(store)
    }

    /// The store-wide services: clock, configuration, engine and transport.
    pub(crate) fn context(&self) -> &PeerContext {
        self.manager.context()
    }

    /// The limit and counters that all watches of the store share.
    pub(crate) fn watches(&self) -> &Watches {
        self.manager.watches()
    }
}
