//! A store's reconciliation loops for membership changes.
//!
//! The meta region's store table and plans say what the members shall be. Each region's leader takes the steps that
//! [`planned`] chooses, and a joining store records its own completion. The
//! loops keep no state that matters, so any leader can continue after a crash at any step.

use super::StoreCore;
use crate::peer::Peer;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use rdb_proto::raft::change_member::{Activate, Change};
use rdb_proto::raft::change_placement::{Change as PlacementChange, Removal};
use rdb_proto::raft::{self, MemberState, StoreStatus, command, command_outcome};
use rdb_raft::{MemberChange, StoreNode};
use rdb_region::Summary;
use rdb_region::member_steps::{Health, Region, Step, planned};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::MetaState;
use rdb_region::placement::{self, Role};
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The pause between rounds while a change is in progress.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// The pause otherwise. A change of the tables ends it.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How long one step may take.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// What a region's leader has to do.
enum Work {
    /// Nothing, until the tables change or a store returns.
    None,
    /// Wait for a seal, which takes milliseconds.
    Fence,
    Step,
}

/// A step, and the state from which it was chosen.
struct Choice {
    step: Step,
    region: Region,
    tables: Arc<MetaState>,
    /// The log index that the replicas' health is relative to.
    index: u64,
}

impl StoreCore {
    /// Updates the roster from the local store table, and ends the watches of a store that is leaving.
    pub(super) fn update_roster(&self) {
        let Some(meta) = self.manager.peer(RegionId::META) else {
            return;
        };
        let (tables, revision) = meta.cell().with(|it| (it.meta.clone(), it.revision));
        let Some(tables) = tables.filter(|tables| tables.cluster.is_some()) else {
            return;
        };
        self.cluster.adopt_roster_if_changed(tables.roster(revision));
        if tables.stores.get(&self.me).is_some_and(|row| row.state() == MemberState::Leaving) {
            self.manager.watches().close();
        }
    }

    /// Reports which store this one replaces, since that store's unreplicated writes are lost.
    pub(super) fn report_replacement(&self) {
        let tables = self.namespaces.tables();
        let row = tables.stores.get(&self.me).filter(|row| row.state() == MemberState::Joining);
        let replaced = row.and_then(|row| StoreId::new(u64::from(row.replaces)));
        if let Some((id, Ok(row))) = replaced.map(|id| (id, tables.member(id))) {
            let since = std::time::UNIX_EPOCH + Duration::from_millis(row.silent_since_ms);
            tracing::warn!(
                replaced = id.get(),
                last_heard = %humantime::format_rfc3339_millis(since),
                "replacing a store: eventual writes that only it held when it was last heard (or earlier, if the other stores started then), and any that it accepted later, are lost"
            );
        }
    }

    /// On a joining store, records that it is `UP` once it has its role in every region and has caught up.
    pub(super) async fn finish_joining(&self) {
        loop {
            let tables = self.namespaces.tables();
            let row = tables.stores.get(&self.me);
            let Some(row) = row.filter(|row| row.state() == MemberState::Joining) else {
                return;
            };
            let peers = self.manager.peers();
            let is_open = |id: &RegionId| peers.iter().any(|peer| peer.id() == *id);
            let is_done =
                tables.plans.keys().all(|id| is_open(id) || tables.role(*id, self.me).is_none())
                    && peers.iter().all(|peer| {
                        let votes = peer.cell().with(Summary::members).voters.contains(&self.me);
                        votes == (tables.role(peer.id(), self.me) == Some(Role::Voter))
                            && peer.behind().is_none()
                            && peer.eventual().has_caught_up()
                    });
            if is_done && self.change_member(self.me, Change::Activate(Activate {})).await.is_ok() {
                return tracing::info!(non_voting = row.non_voting, "joined the cluster");
            }
            sleep(BUSY_INTERVAL).await;
        }
    }

    /// Moves the regions that this store leads toward the tables. Each takes one step at a time, and waits for no other.
    pub(super) async fn change_members(&self) {
        let (mut stepping, mut steps) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let (index, mut is_busy) = (self.namespaces.applied_index(), false);
            for peer in self.manager.peers() {
                if stepping.contains(&peer.id()) {
                    continue;
                }
                match self.work_in(&peer) {
                    Work::Step => {
                        stepping.insert(peer.id());
                        steps.push(self.try_step(peer));
                    }
                    Work::Fence => is_busy = true,
                    Work::None => {}
                }
            }
            let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
            tokio::select! {
                biased;
                Some(region) = steps.next() => drop(stepping.remove(&region)),
                () = self.namespaces.changed(index, interval) => {}
            }
        }
    }

    /// Decides from local knowledge whether a region needs a step, so that one which waits for a dead store can sleep.
    fn work_in(&self, peer: &Peer) -> Work {
        if !peer.quorum().is_leader() {
            peer.set_member_waits(BTreeMap::new());
            return Work::None;
        }
        let (mut region, tables) = (self.region(peer), self.namespaces.tables());
        let responding = tables.stores.keys().filter(|store| !self.manager.is_silent(**store));
        region.health = responding.map(|store| (*store, Health::CaughtUp)).collect();
        let next = planned::next(&tables, peer.id(), &region);
        if next.step.is_some() || self.due_split(peer).is_some() {
            return Work::Step;
        }
        let is_fencing = !next.is_idle() && region.is_fencing();
        peer.set_member_waits(next.waits);
        if is_fencing { Work::Fence } else { Work::None }
    }

    async fn try_step(&self, peer: Arc<Peer>) -> RegionId {
        if let Err(error) = self.step(&peer).await {
            tracing::debug!(region = peer.id().0, %error, "could not change the members yet");
        }
        sleep(BUSY_INTERVAL).await;
        peer.id()
    }

    async fn step(&self, peer: &Peer) -> Result<(), Error> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let Some(choice) =
            timeout_at(deadline, self.choose_step(peer, deadline)).await.unwrap_or(Ok(None))?
        else {
            return Ok(());
        };
        if let Step::RemoveLearner(store) = choice.step
            && peer.cell().with(|it| it.retired.contains(&store))
            && choice.region.health.get(&store) == Some(&Health::CaughtUp)
        {
            self.keep_conflicts_of(peer, store).await?;
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        timeout_at(deadline, self.apply_choice(peer, choice, deadline)).await.unwrap_or(Ok(()))
    }

    /// Splits the region instead, if that is due.
    async fn choose_step(&self, peer: &Peer, deadline: Instant) -> Result<Option<Choice>, Error> {
        // A replica has caught up if it is as far as this one was a moment before it responded. The region is read
        // first: a leaving store must have applied every seal that counts as done, or it might not quarantine its writes.
        peer.barrier(deadline).await?;
        let (id, mut region) = (peer.id(), self.region(peer));
        let index = peer.cell().applied_index();
        if let Some(child) = self.due_split(peer).filter(|_| !region.is_joint) {
            return self.split(peer, child, deadline).await.map(|()| None);
        }
        sleep(self.config.load().raft.heartbeat * 2).await;
        region.health = self.health_in(peer, index).await;
        let tables = self.namespaces.refresh(deadline).await?;
        region.is_sealing = self.region(peer).is_sealing;
        let next = planned::next(&tables, id, &region);
        peer.set_member_waits(next.waits);
        Ok(next.step.map(|step| Choice { step, region, tables, index }))
    }

    async fn apply_choice(
        &self,
        peer: &Peer,
        choice: Choice,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (id, Choice { step, region, tables, index }) = (peer.id(), choice);
        // A replica must apply every split that makes it a member of a child, and its health is relative to `index`.
        let has_split = peer.cell().with(|it| it.splits.values().any(|split| split.index > index));
        if has_split && matches!(step, Step::RemoveLearner(_)) {
            tracing::trace!(region = id.0, "keeping a learner until it has applied a split");
            return Ok(());
        }
        tracing::info!(region = id.0, ?step, "changing the members");
        let change = match step {
            Step::AddLearner(store) => {
                let member = tables.member(store)?.member.clone().unwrap_or_default();
                let node = StoreNode { store_uuid: member.store_uuid, address: member.address };
                MemberChange::AddLearner(store, node)
            }
            Step::Promote(store) => MemberChange::Promote(store),
            Step::Demote(store) => MemberChange::Demote(store),
            Step::Exchange { from, to } => MemberChange::Exchange { from, to },
            Step::RemoveLearner(store) => MemberChange::RemoveLearner(store),
            Step::LeaveJoint => MemberChange::LeaveJoint,
            Step::TransferLeader(store) => {
                return peer.transfer_leader(Some(store)).await.map(drop);
            }
            Step::Retire(store) => return retire(peer, &tables, &region, store, deadline).await,
            Step::RecordRemoval(store) => {
                return self.record_removal(peer, &tables, store, deadline).await;
            }
        };
        peer.change_members(change, region.last_change).await
    }

    /// The health of a region's replicas, relative to a log index.
    async fn health_in(&self, peer: &Peer, index: u64) -> BTreeMap<StoreId, Health> {
        let first = self.cluster.bootstrap_config().unwrap_or_default().regions;
        let regions = BTreeSet::from_iter(first.iter().map(|it| it.id).chain([peer.id().0]));
        let (stores, regions) = (&self.stores(), &regions);
        let ask = |store: StoreId| async move {
            let health = match stores.status_of(store, regions.iter().copied().collect()).await {
                Err(_) => Health::Unreachable,
                // A store runs this loop only once its first regions are open, so it must not be able to lead before.
                Ok(status) if status.regions.len() < regions.len() => Health::Resyncing,
                Ok(status) => health(&status, peer.id(), index),
            };
            (store, health)
        };
        let replicas = peer.cell().with(Summary::members).all.into_iter();
        let asked = replicas.filter(|store| !self.manager.is_silent(*store)).map(ask);
        join_all(asked).await.into_iter().collect()
    }

    /// Records in the map that a store is not in the Raft group, so that it deletes its replica.
    async fn record_removal(
        &self,
        peer: &Peer,
        tables: &MetaState,
        store: StoreId,
        deadline: Instant,
    ) -> Result<(), Error> {
        // An entry that adds the store may have been proposed before the tables showed it as leaving.
        let index = peer.barrier(deadline).await?;
        let is_absent = peer.quorum().is_leader() && !peer.quorum().replicas().contains(&store);
        let entry = tables.plans.get(&peer.id()).and_then(|plan| placement::member(plan, store));
        let Some(entry) = entry.filter(|_| is_absent) else {
            return Ok(());
        };
        let (region_id, store_id, replica_id) = (peer.id().0, entry.store_id, entry.id);
        let removal = Removal { region_id, store_id, replica_id, index };
        self.namespaces.change_placement(PlacementChange::RecordRemoval(removal), deadline).await
    }

    /// A region as this replica has applied it, with the health of its replicas unknown.
    fn region(&self, peer: &Peer) -> Region {
        let mut region = peer.cell().with(|summary| Region::of(self.me, summary));
        if peer.id() == RegionId::META {
            region.data_replicas = Some(self.needed_by_data_regions());
        }
        region
    }

    pub(super) async fn change_member(&self, store: StoreId, change: Change) -> Result<(), Error> {
        self.meta_command(command::Kind::ChangeMember(raft::ChangeMember {
            store_id: u32::from(store.get()),
            change: Some(change),
        }))
        .await
    }
}

async fn retire(
    peer: &Peer,
    tables: &MetaState,
    region: &Region,
    store: StoreId,
    deadline: Instant,
) -> Result<(), Error> {
    let retire = raft::RetireStore {
        store_id: u32::from(store.get()),
        accept_missing: stores_to_wire(&planned::may_miss(tables, peer.id(), region, store)),
        members_index: Some(region.last_change.map_or(0, |id| id.index)),
    };
    let kind = Some(command::Kind::RetireStore(retire));
    match peer.command(raft::Command { kind }, deadline).await? {
        command_outcome::Outcome::Error(error) => Err(Error::from_wire(error)),
        _ => Ok(()),
    }
}

fn health(status: &StoreStatus, region: RegionId, index: u64) -> Health {
    match status.regions.iter().find(|report| report.region_id == region.0) {
        None => Health::Resyncing,
        Some(report) if report.resyncing => Health::Resyncing,
        Some(report) if report.applied_index < index => {
            Health::Behind(index - report.applied_index)
        }
        Some(report) if report.unreported_writes => Health::Unreported,
        Some(report) if !report.damage.is_empty() => Health::Corrupt,
        Some(_) => Health::CaughtUp,
    }
}
