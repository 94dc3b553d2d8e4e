//! Opens and deletes this store's replicas of the regions that are not in the bootstrap config, as
//! [`rdb_region::replicas::next`] decides.
//!
//! Invariant: a region has at most one step in progress on a store.

use super::StoreCore;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rdb_proto::raft::change_placement::{Change, Removal};
use rdb_proto::raft::{RegionPlan, ReplicaRow};
use rdb_region::RegionMachine;
use rdb_region::meta::MetaState;
use rdb_region::meta::shards::parent_region;
use rdb_region::replicas::{self, Held, Step};
use rdb_runtime::error::Error;
use rdb_storage::{Durability, WriteBatch};
use rdb_types::{NamespaceId, Reason, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The pause between rounds. A change of the tables, a split or the end of a step ends it.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a step has failed.
const BACKOFF: Duration = Duration::from_secs(1);
const META_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

impl StoreCore {
    /// Never returns.
    pub(super) async fn manage_replicas(self: &Arc<Self>) {
        let mut running: BTreeMap<RegionId, CancellationToken> = BTreeMap::new();
        let mut steps = FuturesUnordered::new();
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let due = self.replica_steps(&tables, &running).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot read the records of this store's replicas");
                BTreeMap::new()
            });
            for (region, (step, row)) in due {
                if let Some(cancel) = running.get(&region) {
                    if step == Step::Delete {
                        cancel.cancel();
                    }
                    continue;
                }
                if step == Step::Run && self.manager.peer(region).is_some() {
                    continue;
                }
                let (core, cancel) = (self.clone(), CancellationToken::new());
                let plan = tables.plans.get(&region).cloned();
                running.insert(region, cancel.clone());
                steps.push(self.tasks.spawn_vital(async move {
                    let result = core.take_step(step, row, plan, cancel.clone()).await;
                    if let Some(error) = result.err().filter(|_| step == Step::Delete || !cancel.is_cancelled()) {
                        tracing::warn!(region = region.0, ?step, %error, "a replica is not ready yet; retrying");
                        sleep(BACKOFF).await;
                    }
                    region
                }));
            }
            tokio::select! {
                biased;
                () = self.manager.context().births.notified() => {}
                Some(Ok(region)) = steps.next() => drop(running.remove(&region)),
                () = self.namespaces.changed(index, IDLE_INTERVAL) => {}
            }
        }
    }

    /// The next step of each region that has one, with the region's record.
    fn replica_steps(
        &self,
        tables: &MetaState,
        running: &BTreeMap<RegionId, CancellationToken>,
    ) -> Result<BTreeMap<RegionId, (Step, Option<ReplicaRow>)>, Error> {
        let view = self.engine.as_ref();
        let mut unborn = BTreeSet::new();
        for (id, plan) in &tables.plans {
            let Some(parent) = parent_region(plan) else { continue };
            let namespace = NamespaceId(plan.namespace_id);
            let is_behind = match self.manager.peer(parent) {
                Some(peer) => !peer.cell().with(|summary| summary.splits.contains_key(&namespace)),
                // A parent has a lower id than its child.
                None if running.contains_key(&parent) || unborn.contains(&parent) => true,
                None => replicas::load(view, parent)?.is_some_and(|row| !row.is_deleted),
            };
            unborn.extend(is_behind.then_some(*id));
        }
        let mut rows = replicas::load_all(view)?;
        let mut regions: BTreeSet<RegionId> = rows.keys().copied().collect();
        regions.extend(tables.plans.keys().filter(|id| !tables.is_first_region(**id)));
        let mut steps = BTreeMap::new();
        for region in regions {
            let row = rows.remove(&region);
            let has_data = self.manager.peer(region).is_some()
                || (row.is_some() && replicas::has_data(view, region)?);
            let held =
                Held { row: row.as_ref(), has_data, awaits_parent: unborn.contains(&region) };
            if let Some(step) = replicas::next(tables, self.me, region, held) {
                steps.insert(region, (step, row));
            }
        }
        Ok(steps)
    }

    /// `plan` is absent for a region that was deleted, or that is newer than the tables.
    async fn take_step(
        &self,
        step: Step,
        row: Option<ReplicaRow>,
        plan: Option<RegionPlan>,
        cancel: CancellationToken,
    ) -> Result<(), Error> {
        let (may_return, plan) = (plan.is_some(), plan.unwrap_or_default());
        match step {
            Step::Run => self.run_replica(row.unwrap_or_default(), false, cancel).await,
            Step::Found => {
                self.committer.commit(replicas::found(self.me, &plan)?, Durability::Synced).await?;
                let first = plan.founders.first().map(|founder| founder.store_id);
                let campaigns = first == Some(self.me.get().into());
                self.run_replica(replicas::planned(&plan, None), campaigns, cancel).await
            }
            Step::Fetch => {
                let row = replicas::planned(&plan, row.as_ref());
                let mut batch = WriteBatch::new();
                replicas::put(&mut batch, &row);
                self.committer.commit(batch, Durability::Synced).await?;
                self.run_replica(ReplicaRow { min_index: plan.min_index, ..row }, false, cancel)
                    .await
            }
            Step::Delete => self.delete_replica(row.unwrap_or_default(), may_return).await,
            Step::RecordDeletion(replica_id) => {
                // After a crash, the tables must not fall back to a version in which this store shall have the replica.
                self.committer.commit(WriteBatch::new(), Durability::Synced).await?;
                let (region_id, store_id) = (plan.id, self.me.get().into());
                let deletion = Removal { region_id, store_id, replica_id, index: 0 };
                let deadline = Instant::now() + META_COMMAND_TIMEOUT;
                self.namespaces.change_placement(Change::RecordDeletion(deletion), deadline).await
            }
        }
    }

    async fn run_replica(
        &self,
        row: ReplicaRow,
        campaigns: bool,
        cancel: CancellationToken,
    ) -> Result<(), Error> {
        let descriptor = row.descriptor.unwrap_or_default();
        let parent = self.manager.peer(RegionId(row.parent_id.max(descriptor.home_id)));
        let peer = self.manager.start(descriptor, Vec::new(), row.min_index, cancel).await?;
        if campaigns || parent.is_some_and(|parent| parent.quorum().is_leader()) {
            peer.campaign().await;
        }
        Ok(())
    }

    async fn delete_replica(&self, row: ReplicaRow, may_return: bool) -> Result<(), Error> {
        let descriptor = row.descriptor.unwrap_or_default();
        let region = RegionId(descriptor.id);
        if let Some((meta, peer)) = self.manager.peer(RegionId::META).zip(self.manager.peer(region))
        {
            meta.corruption().inherit(peer.corruption());
        }
        self.manager.close(region).await;
        let (engine, committer) = (self.engine.clone(), self.committer.clone());
        let spool = self.manager.context().spool.clone();
        // Opening completes an interrupted install, so that the state names all the rows.
        let machine =
            RegionMachine::open(self.me, descriptor, engine, committer, spool, None).await;
        let machine = machine.map_err(|error| Error::new(Reason::NotReady, error.to_string()))?;
        machine.erase(may_return).await?;
        tracing::info!(region = region.0, "deleted this store's replica");
        Ok(())
    }
}
