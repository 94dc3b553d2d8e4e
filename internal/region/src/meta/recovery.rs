//! Rewrites the tables for the survivors of a recovery ([`crate::recovery`]).
//!
//! Invariant: afterwards every namespace's region has a plan, and every plan lists only survivors.

pub(crate) mod shards;

use super::map::{ALL, Role};
use super::members::store_id;
use super::shards::{MAX_SHARDS, root_id};
use super::{MetaState, Rows, not_initialised, spread};
use rdb_proto::raft::recover_cluster::{Held, Surviving};
use rdb_proto::raft::{
    MemberState, NamespaceRow, PlannedReplica, RecoverCluster, RegionPlan, StoreRow,
};
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;

impl MetaState {
    /// Makes the survivors the only members of a new cluster, and adds what their data regions know and these tables lack.
    pub(crate) fn recover(&mut self, command: &RecoverCluster) -> Result<Rows, Error> {
        let mut cluster = self.cluster.clone().ok_or_else(not_initialised)?;
        let mut rows = Rows::new();
        self.keep_survivors(&mut rows, command)?;
        for held in &command.namespaces {
            self.adopt_namespace(&mut rows, held);
            cluster.next_namespace_id = cluster.next_namespace_id.max(held.id + 1);
        }
        if let Some(settings) = &mut cluster.placement {
            let surviving = command.regions.iter().map(|region| region.id);
            let used = surviving.chain(command.namespaces.iter().map(|held| held.region_id));
            settings.next_region_id = used.map(|id| id + 1).fold(settings.next_region_id, u64::max);
        }
        if command.namespaces.iter().any(|held| held.shard.is_some()) {
            // A shard remembers the ids of its children, which these tables may lack.
            cluster.next_namespace_id += MAX_SHARDS as u32;
            cluster.placement.iter_mut().for_each(|it| it.next_region_id += MAX_SHARDS as u64);
        }
        cluster.cluster_id.clone_from(&command.cluster_id);
        self.put_cluster(&mut rows, cluster);
        if self.has_map() {
            self.recover_shards(&mut rows, command);
            for region in &command.regions {
                self.plan_survivors(&mut rows, region)?;
            }
            self.replace_lost_regions(&mut rows, command);
            self.dedicate_first_shards(&mut rows);
        }
        self.fail_unfinished_loads(&mut rows);
        Ok(rows)
    }

    fn keep_survivors(&mut self, rows: &mut Rows, command: &RecoverCluster) -> Result<(), Error> {
        let mut all = self.stores.clone();
        for member in &command.known {
            let id = store_id(member.store_id)?;
            if self.member(id).is_err() {
                all.insert(id, StoreRow { member: Some(member.clone()), ..StoreRow::default() });
            }
        }
        let survives = |id: u32| id == command.survivor || command.others.contains(&id);
        // A store that was removed can be the last with a region's data.
        let revived = self.removed.iter().filter(|(id, _)| survives(id.get().into()));
        all.extend(revived.map(|(id, row)| (*id, row.clone())));
        for (store, mut row) in all {
            let id = u32::from(store.get());
            row.accept_missing.clear();
            row.is_draining = false;
            if survives(id) {
                row.set_state(MemberState::Up);
                (row.never_served, row.silent_since_ms, row.kept) = (false, 0, None);
                // A source votes.
                row.non_voting &= id != command.survivor
                    && command.regions.iter().all(|it| it.stores.first() != Some(&id));
                self.removed.remove(&store);
            } else {
                row.set_state(MemberState::Removed);
                row.accept_missing.push(id);
            }
            self.put_store(rows, store, row);
        }
        Ok(())
    }

    fn adopt_namespace(&mut self, rows: &mut Rows, held: &Held) {
        // The settings of a shard are those of its namespace.
        let id = held
            .shard
            .as_ref()
            .map(|it| it.root_id)
            .or(self.row(NamespaceId(held.id)).map(root_id))
            .unwrap_or(held.id);
        let known = self.namespaces.get(&NamespaceId(id));
        if known.is_some_and(|row| row.deleted && row.last_epoch != 0) {
            return;
        }
        let mut row = known.cloned().unwrap_or_else(|| NamespaceRow {
            id,
            name: format!("recovered-{id}"),
            replicas: self.plans.get(&RegionId(held.region_id)).map_or(ALL, |plan| plan.replicas),
            ..NamespaceRow::default()
        });
        if !row.deleted && (known.is_none() || held.attempt > row.attempt || held.dropped) {
            (row.mode, row.target, row.deleted) = (held.mode, held.mode, held.dropped);
            (row.attempt, row.settled_attempt) = (held.attempt, held.attempt);
        }
        if id == held.id {
            row.region_id = held.region_id;
        }
        if known != Some(&row) {
            self.put_namespace(rows, row);
        }
    }

    /// The allocator adds or drops voters from here.
    fn plan_survivors(&mut self, rows: &mut Rows, region: &Surviving) -> Result<(), Error> {
        let id = RegionId(region.id);
        let plan = self.plans.get(&id).cloned().unwrap_or_else(|| {
            let only = self
                .namespaces_in(id)
                .next()
                .filter(|row| region.home_id != 0 || root_id(row) != row.id);
            RegionPlan {
                id: region.id,
                home_id: region.home_id,
                namespace_id: only.map_or(0, |row| row.id),
                replicas: self.namespaces_in(id).next().map_or(region.voters, |row| row.replicas),
                ..RegionPlan::default()
            }
        });
        let stores = region.stores.iter().map(|store| store_id(*store));
        let stores: Vec<StoreId> = stores.collect::<Result<_, _>>()?;
        let candidates = &BTreeSet::from_iter(stores.iter().copied()) & &self.voters();
        let count = if plan.replicas == ALL { self.max_voters() } else { stores.len() };
        let source = stores.first().copied().into_iter().collect();
        let voters = spread::fill(self, source, &candidates, count, |store| store);
        let replica = |store: &StoreId| PlannedReplica {
            store_id: store.get().into(),
            id: plan.generation + 1,
            role: if voters.contains(store) { Role::Voter } else { Role::Learner }.into(),
            ..PlannedReplica::default()
        };
        let members = stores.iter().map(replica).collect();
        // The source may be behind the old `min_index`, and all its snapshots are new enough. A shard's parent may
        // never apply its split.
        let (founders, min_index) = (Vec::new(), 0);
        self.put_plan(
            rows,
            RegionPlan { members, founders, min_index, is_splitting: false, parent_id: 0, ..plan },
        );
        Ok(())
    }

    /// Gives the namespaces of each lost region an empty one. It has a new id, because a store founds a region only once.
    fn replace_lost_regions(&mut self, rows: &mut Rows, command: &RecoverCluster) {
        let surviving = BTreeSet::from_iter(command.regions.iter().map(|region| region.id));
        // A split that no survivor has begun stays planned.
        let planned = self.plans.values().filter(|plan| !plan.is_splitting).map(|plan| plan.id);
        let named = command.namespaces.iter().map(|held| held.region_id);
        let shards = self.rows().filter(|row| row.shard.is_some()).map(|row| row.region_id);
        let named = named.chain(shards).filter(|id| *id != 0);
        for lost in &BTreeSet::from_iter(planned.chain(named)) - &surviving {
            let namespaces = Vec::from_iter(self.namespaces_in(RegionId(lost)).cloned());
            let old = self.remove_plan(rows, lost);
            let Some(first) = namespaces.first() else { continue };
            let (replicas, namespace_id) =
                old.map_or((first.replicas, first.id), |it| (it.replicas, it.namespace_id));
            let region_id = self.found_region(rows, replicas.max(1), &self.voters());
            let new = self.plans.values().filter(|it| it.id == region_id);
            let new = new.map(|it| RegionPlan { replicas, namespace_id, ..it.clone() });
            let splitting = self.plans.values().filter(|it| it.is_splitting && it.home_id == lost);
            let splitting = splitting.map(|it| RegionPlan { home_id: region_id, ..it.clone() });
            let splitting =
                splitting.filter(|it| namespaces.iter().any(|row| row.id == it.namespace_id));
            for plan in Vec::from_iter(new.chain(splitting)) {
                self.put_plan(rows, plan);
            }
            for row in namespaces {
                let (target, attempt, settled_attempt) = match row.shard {
                    // Its other regions have seen these attempts.
                    Some(_) => (row.target, row.attempt, row.settled_attempt),
                    None => (row.mode, 0, 0),
                };
                let row = NamespaceRow { region_id, target, attempt, settled_attempt, ..row };
                self.put_namespace(rows, row);
            }
        }
    }
}
