//! Ends the requests that wait for a silent leader once it has been replaced, so that blocked clients keep their places.

use super::affinity::Affinity;
use crate::router::Router;
use rdb_types::{RegionId, StoreId};

impl Router {
    /// Receives the notice of a region's new leader.
    pub(crate) fn follow_leader(&self, region: RegionId, leader: StoreId) {
        let tables = self.namespaces.tables();
        for (namespace, affinity) in self.affinities.all() {
            if tables.row(namespace).is_some_and(|it| self.regions.region_of(it) == region) {
                affinity.state.lock().announced = Some(leader);
                affinity.announced.notify_waiters();
            }
        }
    }
}

impl Affinity {
    /// Waits for the notice of a leader other than `old`, and returns that store.
    pub(super) async fn until_replaced(&self, old: StoreId) -> StoreId {
        loop {
            self.announced.notified().await;
            if let Some(leader) = self.state.lock().announced.filter(|it| *it != old) {
                return leader;
            }
        }
    }
}
