//! The commands that change the map of regions. [`super::map`] reads it.
//!
//! # Invariants
//!
//! - A region id is never reused.
//! - A replica that is `LEAVING` or `REMOVED` never stays. Its store gets another only after it has deleted that one.
//! - A region always has a planned voter, unless it is still splitting.

use super::map::{ALL, MAX_VOTERS_OF_ALL, Role, member, members, voters};
use super::members::{refused, store_id};
use super::shards::{self, parent_region};
use super::{MetaState, Rows, not_found, spread};
use prost::Message;
use rdb_proto::raft::change_placement::{Change, Removal, SetReplicas, SetVoters};
use rdb_proto::raft::{self, NamespaceRow, PlacementSettings, PlannedReplica, RegionPlan};
use rdb_runtime::error::Error;
use rdb_types::{Mode, NamespaceId, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const PLAN: &[u8] = b"region/";
/// New namespaces get a shared region each until there are this many per store, and then share them. More regions
/// balance better, but make smaller batches.
const SHARED_REGIONS_PER_STORE: usize = 6;
/// The epochs that a namespace is assumed to have used, if its region can no longer report them.
const UNKNOWN_EPOCHS: u64 = 1_000_000;

fn planned(store_id: u32, id: u64, role: Role) -> PlannedReplica {
    PlannedReplica { store_id, id, role: role.into(), ..PlannedReplica::default() }
}

impl MetaState {
    /// Applies a change of the map. Repeating one has no effect. After an error the tables must be discarded.
    pub fn change_placement(&mut self, command: &raft::ChangePlacement) -> Result<Rows, Error> {
        let mut rows = Rows::new();
        if !matches!(command.change, Some(Change::Enable(_))) {
            self.require_map()?;
        }
        match &command.change {
            Some(Change::Enable(enable)) => self.enable_placement(&mut rows, enable)?,
            Some(Change::SetDefaultReplicas(replicas)) => {
                self.check_replicas(*replicas)?;
                self.change_settings(&mut rows, |settings| settings.default_replicas = *replicas);
            }
            Some(Change::Pause(is_paused)) => {
                self.change_settings(&mut rows, |settings| settings.is_paused = *is_paused);
            }
            Some(Change::SetReplicas(set)) => self.set_replicas(&mut rows, set)?,
            Some(Change::SetVoters(set)) => self.set_voters(&mut rows, set)?,
            Some(Change::Dedicate(id)) => {
                let row = self.namespaces.get(&NamespaceId(*id)).filter(|row| !row.deleted);
                if let Some(row) = row.cloned() {
                    self.dedicate(&mut rows, &row);
                }
            }
            Some(Change::FinishSplit(finish)) => {
                self.finish_split(&mut rows, &finish.split.clone().unwrap_or_default());
            }
            Some(Change::RecordRemoval(removal)) => {
                self.change_leaving(&mut rows, removal, |it| it.set_role(Role::Removed));
            }
            Some(Change::RecordDeletion(removal)) => {
                self.change_leaving(&mut rows, removal, |it| it.is_deleted = true);
            }
            Some(Change::MakeSharded(name)) => self.make_sharded(&mut rows, name)?,
            Some(Change::SplitShard(split)) => self.split_shard(&mut rows, split)?,
            Some(Change::MergeShards(merge)) => self.merge_shards(&mut rows, merge),
            Some(Change::DropSplit(id)) => {
                if let Some(child) =
                    self.row(NamespaceId(*id)).filter(|it| shards::is_pending(it)).cloned()
                {
                    self.remove_shard(&mut rows, &child);
                }
            }
            None => return Err(Error::invalid("change", "it is empty")),
        }
        Ok(rows)
    }

    /// Checks that the cluster has enough stores for a number of replicas.
    pub fn check_replicas(&self, replicas: u32) -> Result<(), Error> {
        let stores = self.voters().len();
        if replicas as usize <= stores {
            return Ok(());
        }
        Err(refused(format!(
            "{replicas} replicas need as many voting stores, but the cluster has {stores}: add stores, or use `all`"
        )))
    }

    /// Checks that every namespace can keep its replicas if a store no longer votes.
    pub fn check_replicas_without(&self, store: StoreId) -> Result<(), Error> {
        let left = self.voters().iter().filter(|voter| **voter != store).count();
        let live = self.namespaces.values().filter(|row| !row.deleted);
        match live.max_by_key(|row| row.replicas).filter(|row| row.replicas as usize > left) {
            Some(NamespaceRow { name, replicas, .. }) if self.voters().contains(&store) => {
                Err(refused(format!(
                    "namespace {name} has {replicas} replicas, and only {left} voting stores would remain: add a store first, or run `flaredb ns update {name} --replicas {left}`"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Starts the map, with the regions of the bootstrap config on every store.
    pub(crate) fn plan_first_regions(&mut self, rows: &mut Rows, voters: &BTreeSet<StoreId>) {
        let mut next_region_id = 0;
        for region in self.cluster.clone().unwrap_or_default().regions {
            let members =
                voters.iter().map(|it| planned(it.get().into(), 1, Role::Voter)).collect();
            self.put_plan(rows, RegionPlan { id: region.id, members, ..Default::default() });
            next_region_id = next_region_id.max(region.id + 1);
        }
        let max_voters = if voters.len() > MAX_VOTERS_OF_ALL { voters.len() as u32 } else { 0 };
        let first = PlacementSettings { next_region_id, max_voters, ..Default::default() };
        self.change_settings(rows, |settings| *settings = first);
    }

    /// Chooses the number of replicas and the region of a new namespace.
    pub(super) fn place(
        &mut self,
        rows: &mut Rows,
        command: &raft::CreateNamespaceCommand,
        mode: Mode,
    ) -> Result<(u32, u64), Error> {
        // A write that creates its namespace must not fail because the cluster has shrunk. With `all`, it gains replicas
        // as the cluster grows again.
        let default = (mode == Mode::Strong).then(|| self.placement().default_replicas);
        let default = default.filter(|count| self.check_replicas(*count).is_ok());
        let replicas = command.replicas.or(default).unwrap_or(ALL);
        if !command.from_default {
            self.check_unreplicated(command.policies.as_ref(), replicas)?;
        }
        if replicas == ALL {
            return Ok((ALL, 0));
        }
        self.require_map()?;
        self.check_replicas(replicas)?;
        if command.slot_shards != 0 {
            // Each shard gets a region of its own.
            return Ok((replicas, 0));
        }
        let mut healthy = self.voters();
        healthy.retain(|store| !command.avoid.contains(&store.get().into()));
        let mut namespaces: BTreeMap<u64, usize> = BTreeMap::new();
        for row in self.namespaces.values().filter(|row| !row.deleted) {
            *namespaces.entry(row.region_id).or_default() += 1;
        }
        let count = |plan: &RegionPlan| namespaces.get(&plan.id).copied().unwrap_or(0);
        let has_quorum = |plan: &&RegionPlan| {
            voters(plan).intersection(&healthy).count() * 2 > replicas as usize
        };
        let shared =
            self.plans.values().filter(|it| it.replicas == replicas && it.namespace_id == 0);
        let is_full = shared.clone().count() >= SHARED_REGIONS_PER_STORE * self.voters().len();
        let emptiest = shared.filter(has_quorum).min_by_key(|plan| count(plan));
        let region = match emptiest.filter(|plan| is_full || count(plan) == 0) {
            Some(plan) => plan.id,
            None => self.found_region(rows, replicas, &healthy),
        };
        Ok((replicas, region))
    }

    /// Like [`MetaState::found_region`], for any number of replicas. It leaves out these stores if it can.
    pub(super) fn found_region_avoiding(
        &mut self,
        rows: &mut Rows,
        replicas: u32,
        avoid: &[u32],
    ) -> u64 {
        let mut healthy = self.voters();
        healthy.retain(|store| !avoid.contains(&store.get().into()));
        let voters = if replicas == ALL { self.max_voters() as u32 } else { replicas };
        self.found_region(rows, voters, &healthy)
    }

    /// Creates an empty shared region on the stores with the fewest replicas.
    pub(super) fn found_region(
        &mut self,
        rows: &mut Rows,
        replicas: u32,
        healthy: &BTreeSet<StoreId>,
    ) -> u64 {
        let (mut held, mut founded) = (BTreeMap::new(), BTreeMap::new());
        for plan in self.plans.values() {
            for store in voters(plan).into_iter().filter(|_| plan.replicas != ALL) {
                *held.entry(store).or_insert(0) += 1;
            }
            if let Some(first) = plan.founders.first() {
                *founded.entry(first.store_id).or_insert(0) += 1;
            }
        }
        let (count, cost) = (replicas as usize, |store| held.get(&store).copied());
        let chosen = spread::fill(self, BTreeSet::new(), healthy, count, cost);
        let chosen = spread::fill(self, chosen, &self.voters(), count, cost);
        let founders = chosen.iter().filter_map(|store| self.stores.get(store)?.member.clone());
        let mut founders = Vec::from_iter(founders);
        // The first founder campaigns.
        let is_healthy = |id: u32| healthy.iter().any(|store| u32::from(store.get()) == id);
        founders.sort_by_key(|it| (!is_healthy(it.store_id), founded.get(&it.store_id).copied()));
        let members = chosen.iter().map(|it| planned(it.get().into(), 1, Role::Voter)).collect();
        let id = self.new_region_id(rows);
        self.put_plan(rows, RegionPlan { id, replicas, members, founders, ..Default::default() });
        id
    }

    fn set_replicas(&mut self, rows: &mut Rows, set: &SetReplicas) -> Result<(), Error> {
        let row = self.namespace(&set.namespace).cloned();
        let row = row.ok_or_else(|| not_found(&set.namespace))?;
        if row.replicas == set.replicas {
            return Ok(());
        }
        self.check_replicas(set.replicas)?;
        self.check_unreplicated(row.policies.as_ref(), set.replicas)?;
        let row = NamespaceRow { replicas: set.replicas, ..row };
        self.put_namespace(rows, row.clone());
        for shard in Vec::from_iter(self.all_shards(&row).cloned()) {
            self.dedicate(rows, &shard);
        }
        Ok(())
    }

    /// Gives a namespace a region of its own, with its number of replicas. A shared region is split even if it holds
    /// nothing else: it must outlast the namespace, for the replicas that have yet to apply its earlier splits.
    pub(super) fn dedicate(&mut self, rows: &mut Rows, row: &NamespaceRow) {
        let own = self.plans.values().find(|plan| plan.namespace_id == row.id);
        let mut plan = match own.cloned() {
            Some(plan) => plan,
            None => {
                let home_id = super::map::own_region(row).0;
                let id = self.new_region_id(rows);
                RegionPlan { id, home_id, is_splitting: true, ..RegionPlan::default() }
            }
        };
        if plan.replicas == ALL && row.replicas != ALL && !plan.is_splitting {
            // The learners were implicit.
            for (store, role) in self.roles(RegionId(plan.id)) {
                if member(&plan, store).is_none() {
                    plan.members.push(planned(store.get().into(), plan.generation + 1, role));
                }
            }
        }
        self.put_plan(rows, RegionPlan { namespace_id: row.id, replicas: row.replicas, ..plan });
    }

    fn finish_split(&mut self, rows: &mut Rows, split: &raft::Split) {
        let plan = self.plans.get(&RegionId(split.child_id)).filter(|plan| plan.is_splitting);
        let row = self.row(NamespaceId(split.namespace_id));
        let (Some(mut plan), Some(row)) = (plan.cloned(), row.cloned()) else {
            return;
        };
        let voters = split.voters.iter().map(|store| (*store, Role::Voter));
        let learners = split.learners.iter().map(|store| (*store, Role::Learner));
        for (store, role) in voters.chain(learners) {
            let role = if split.retired.contains(&store) { Role::Leaving } else { role };
            plan.members.push(planned(store, plan.generation + 1, role));
        }
        if let Some(parent) = parent_region(&plan).and_then(|id| self.plans.get(&id)).cloned() {
            let min_index = parent.min_index.max(split.index);
            self.put_plan(rows, RegionPlan { min_index, ..parent });
        }
        match split.shard.clone() {
            Some(shard) => self.finish_shard(rows, row, shard),
            None => self.put_namespace(rows, NamespaceRow { region_id: plan.id, ..row }),
        }
        self.put_plan(rows, RegionPlan { is_splitting: false, min_index: split.index, ..plan });
    }

    fn set_voters(&mut self, rows: &mut Rows, set: &SetVoters) -> Result<(), Error> {
        let (region, id) = (RegionId(set.region_id), set.generation + 1);
        let plan = self.plans.get(&region).filter(|plan| !plan.is_splitting);
        let Some(mut plan) = plan.filter(|plan| plan.generation == set.generation).cloned() else {
            return Err(refused(format!("the plan of region {region} has changed; try again")));
        };
        if set.voters.is_empty() {
            return Err(Error::invalid("voters", "a region needs a voter"));
        }
        for voter in &set.voters {
            let store = store_id(*voter)?;
            match member(&plan, store).map(PlannedReplica::role) {
                Some(Role::Voter) => {}
                Some(Role::Leaving | Role::Removed) => {
                    let text = format!("store {store} is still giving up region {region}");
                    return Err(refused(text));
                }
                _ if !self.voters().contains(&store) => {
                    return Err(refused(format!(
                        "store {store} is not a voting member that is up"
                    )));
                }
                Some(Role::Learner) => {}
                None => plan.members.push(planned(*voter, id, Role::Voter)),
            }
        }
        let others = if plan.replicas == ALL { Role::Learner } else { Role::Leaving };
        for replica in plan.members.iter_mut().filter(|it| it.role() < Role::Leaving) {
            let is_voter = set.voters.contains(&replica.store_id);
            replica.set_role(if is_voter { Role::Voter } else { others });
            replica.is_pinned = is_voter && (replica.is_pinned || replica.store_id == set.pin);
        }
        assert!(!voters(&plan).is_empty(), "a move leaves its region a voter");
        self.put_plan(rows, plan);
        Ok(())
    }

    /// Changes a replica that is leaving or was removed, unless the command is about an earlier one.
    fn change_leaving(
        &mut self,
        rows: &mut Rows,
        removal: &Removal,
        change: impl FnOnce(&mut PlannedReplica),
    ) {
        let Some(mut plan) = self.plans.get(&RegionId(removal.region_id)).cloned() else {
            return;
        };
        let is_meant = |it: &&mut PlannedReplica| {
            (it.store_id, it.id) == (removal.store_id, removal.replica_id)
                && it.role() >= Role::Leaving
        };
        if let Some(replica) = plan.members.iter_mut().find(is_meant) {
            change(replica);
            assert!(replica.role() >= Role::Leaving, "a replica that is leaving never stays");
            plan.min_index = plan.min_index.max(removal.index);
            self.put_plan(rows, plan);
        }
    }

    /// Drops the entries of a store that has left the cluster.
    pub(super) fn forget_store(&mut self, rows: &mut Rows, store: StoreId) {
        let listing = self.plans.values().filter(|plan| member(plan, store).is_some());
        for plan in Vec::from_iter(listing.cloned()) {
            self.put_plan(rows, plan);
        }
    }

    /// Deletes regions that hold no namespace, and completes the deletions that wait for them.
    pub(super) fn drop_regions(&mut self, rows: &mut Rows, ids: &[u64]) -> Result<(), Error> {
        for region in ids.iter().copied().map(RegionId) {
            if !self.is_unused(region) {
                return Err(refused(format!("region {region} has a new namespace; try again")));
            }
            for row in Vec::from_iter(self.namespaces_in(region).cloned()) {
                let last_epoch = row.first_epoch + UNKNOWN_EPOCHS;
                if shards::root_id(&row) == row.id {
                    // The other regions of a sharded namespace go with the first.
                    for shard in Vec::from_iter(self.all_shards(&row).skip(1).cloned()) {
                        self.remove_shard(rows, &shard);
                    }
                }
                self.delete_region_of(rows, row.id);
                self.put_namespace(rows, NamespaceRow { last_epoch, ..row });
            }
            self.remove_plan(rows, region.0);
        }
        Ok(())
    }

    /// Deletes the dedicated region of a namespace that was dropped.
    pub(super) fn delete_region_of(&mut self, rows: &mut Rows, namespace_id: u32) {
        let plan = self.plans.values().find(|plan| plan.namespace_id == namespace_id);
        if let Some(id) = plan.map(|plan| plan.id) {
            self.remove_plan(rows, id);
        }
    }

    pub(super) fn remove_plan(&mut self, rows: &mut Rows, id: u64) -> Option<RegionPlan> {
        let plan = self.plans.remove(&RegionId(id))?;
        // An empty value stands for a deleted row.
        rows.push(([PLAN, &id.to_be_bytes()].concat().into(), Default::default()));
        Some(plan)
    }

    /// Stores a plan without the entries that have no further use, unless it is unchanged.
    pub(crate) fn put_plan(&mut self, rows: &mut Rows, mut plan: RegionPlan) {
        let is_needed = |(store, replica): &(StoreId, &PlannedReplica)| match replica.role() {
            _ if self.removed.contains_key(store) => false,
            Role::Learner => plan.replicas != ALL,
            Role::Removed => !replica.is_deleted,
            Role::Voter | Role::Leaving => true,
        };
        plan.members = members(&plan).filter(is_needed).map(|(_, replica)| *replica).collect();
        plan.members.sort_by_key(|replica| replica.store_id);
        if plan.min_index > 0 {
            plan.founders.clear();
        }
        if self.plans.get(&RegionId(plan.id)) != Some(&plan) {
            plan.generation += 1;
            rows.push((
                [PLAN, &plan.id.to_be_bytes()].concat().into(),
                plan.encode_to_vec().into(),
            ));
            self.plans.insert(RegionId(plan.id), plan);
        }
    }

    pub(super) fn new_region_id(&mut self, rows: &mut Rows) -> u64 {
        let id = self.placement().next_region_id;
        self.change_settings(rows, |settings| settings.next_region_id += 1);
        id
    }

    pub(crate) fn change_settings(
        &mut self,
        rows: &mut Rows,
        change: impl FnOnce(&mut PlacementSettings),
    ) {
        let mut cluster = self.cluster.clone().unwrap_or_default();
        change(cluster.placement.get_or_insert_default());
        if self.cluster.as_ref() != Some(&cluster) {
            self.put_cluster(rows, cluster);
        }
    }
}
