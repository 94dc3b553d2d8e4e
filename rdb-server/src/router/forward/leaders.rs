//! Turns the stores without a replica to a new leader, so that their blocked clients keep their places when the old one hangs.

use super::affinity::Affinity;
use crate::router::Router;
use rdb_proto::raft::{Forward, peer_request};
use rdb_raft::transport::{Lane, TransportError};
use rdb_request::shard::ShardRef;
use rdb_types::{NamespaceId, StoreId};
use std::time::Duration;

const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

impl Router {
    /// Sends the notice once. A store that misses it finds the leader after a timeout.
    pub(crate) async fn announce_leadership(&self, shard: &ShardRef) {
        let (tables, mut notices) = (self.namespaces.tables(), Vec::new());
        let Some(row) = shard.row(&tables).filter(|row| row.region_id != 0) else { return };
        let region = self.regions.region_of(row);
        let holders = tables.holders(region);
        for store in self.regions.context().cluster.others() {
            if !holders.contains(&store) && !self.regions.is_silent(store) {
                let notice = peer_request::Body::Forward(Forward {
                    namespace_id: row.id,
                    is_new_leader: true,
                    ..Forward::default()
                });
                notices.push(self.regions.call(
                    store,
                    Lane::Forward,
                    region,
                    notice,
                    NOTICE_TIMEOUT,
                ));
            }
        }
        futures::future::join_all(notices).await;
    }

    /// Receives the notice.
    pub(crate) fn follow_leader(&self, namespace: NamespaceId, leader: StoreId) {
        let tables = self.namespaces.tables();
        if let Some(row) = tables.row(namespace).filter(|row| !row.deleted && self.is_strong(row)) {
            let affinity = self.affinities.of(row, &tables);
            affinity.state.lock().move_to(leader, true);
            affinity.announced.notify_waiters();
        }
    }
}

impl Affinity {
    /// Returns the failure of a request to a leader, once another has announced itself.
    pub(super) async fn until_replaced(&self, to: StoreId) -> TransportError {
        loop {
            self.announced.notified().await;
            if self.state.lock().store != to {
                return TransportError::NoAnswer {
                    to,
                    why: "another store has become the leader".into(),
                };
            }
        }
    }
}
