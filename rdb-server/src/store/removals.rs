//! On the meta region's leader, completes the removal of stores that no region lists any more.

use super::StoreCore;
use super::membership::{BUSY_INTERVAL, IDLE_INTERVAL, STEP_TIMEOUT};
use rdb_proto::raft::change_member::{Change, Remove};
use rdb_proto::raft::{self, MemberState, kept_writes};
use rdb_region::Summary;
use rdb_region::meta::members::is_abandoned;
use rdb_region::placement::{self, ALL, Role};
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeSet;
use tokio::time::Instant;

impl StoreCore {
    pub(super) async fn finish_removals(&self) {
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let mut interval = IDLE_INTERVAL;
            for (store, row) in &tables.stores {
                if row.is_draining
                    && self.leads_meta()
                    && !tables.has_placed_replicas(*store)
                    && let Err(error) = self.change_member(*store, Change::EndDrain(true)).await
                {
                    tracing::debug!(%error, "could not record the end of a drain yet");
                }
                if row.state() == MemberState::Leaving && self.leads_meta() {
                    interval = BUSY_INTERVAL;
                    if let Err(error) = self.finish_removal(*store, is_abandoned(*store, row)).await
                    {
                        tracing::debug!(%error, "could not record a removal yet");
                    }
                }
            }
            self.namespaces.changed(index, interval).await;
        }
    }

    async fn finish_removal(&self, store: StoreId, is_abandoned: bool) -> Result<(), Error> {
        let is_listed = || {
            let meta = self.manager.peer(RegionId::META);
            meta.is_none_or(|meta| meta.cell().with(Summary::members).all.contains(&store))
                || self.needed_by_data_regions().contains(&store)
        };
        if is_listed() {
            return Ok(());
        }
        let tables = self.namespaces.tables();
        for peer in self.manager.peers() {
            if tables.plans.get(&peer.id()).is_none_or(|plan| plan.replicas == ALL) {
                peer.barrier(Instant::now() + STEP_TIMEOUT).await?;
            }
        }
        if is_listed() {
            return Ok(());
        }
        // This store cannot see the fences of the regions that it does not hold.
        let sees_all = tables.plans.values().all(|plan| plan.replicas == ALL);
        let kept = (is_abandoned && sees_all).then(|| self.kept_writes(store));
        self.change_member(store, Change::Remove(Remove { kept })).await?;
        tracing::info!(store = store.get(), "removed a store from the cluster");
        Ok(())
    }

    /// The stores that a data region lists, or may list.
    pub(super) fn needed_by_data_regions(&self) -> BTreeSet<StoreId> {
        let (tables, mut needed) = (self.namespaces.tables(), BTreeSet::new());
        for peer in self.manager.data_peers() {
            if tables.plans.get(&peer.id()).is_none_or(|plan| plan.replicas == ALL) {
                needed.extend(peer.cell().with(Summary::members).all);
            }
        }
        for (id, plan) in tables.plans.iter().filter(|(id, _)| **id != RegionId::META) {
            let listed = placement::members(plan).filter(|(_, it)| it.role() != Role::Removed);
            needed.extend(listed.map(|(store, _)| store));
            if plan.is_splitting || (plan.replicas == ALL && self.manager.peer(*id).is_none()) {
                needed.extend(tables.stores.keys());
            }
        }
        needed
    }

    /// Which writes of a retired store the last fences include.
    fn kept_writes(&self, store: StoreId) -> raft::KeptWrites {
        let mut logs = Vec::new();
        for peer in self.manager.data_peers() {
            peer.cell().with(|summary| {
                for (namespace, state) in &summary.namespaces {
                    let sequence = state.fences.last().map_or(0, |fence| fence.vector.get(store));
                    logs.extend((sequence > 0).then_some(kept_writes::Log {
                        region_id: peer.home().0,
                        namespace_id: namespace.0,
                        sequence,
                    }));
                }
            });
        }
        raft::KeptWrites { logs }
    }
}
