//! Queries of the map of regions: which region holds a namespace, and which stores shall hold a region. No I/O.
//!
//! [`super::placement`] changes the map.

use super::MetaState;
use super::members::is_abandoned;
use rdb_proto::raft::{MemberState, NamespaceRow, PlacementSettings, PlannedReplica, RegionPlan};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

pub use rdb_proto::raft::planned_replica::Role;

/// The number of replicas that stands for one on every store.
pub const ALL: u32 = 0;
/// The most voters of a region that every store holds, unless the cluster had more before it had a map. More would only slow its writes.
pub const MAX_VOTERS_OF_ALL: usize = 5;

/// The region that holds the rows under one namespace id.
pub fn own_region(row: &NamespaceRow) -> RegionId {
    RegionId(row.region_id).max(RegionId::FIRST_DATA)
}

/// The replicas that a plan lists, by store.
pub fn members(plan: &RegionPlan) -> impl Iterator<Item = (StoreId, &PlannedReplica)> {
    plan.members.iter().filter_map(|it| Some((StoreId::new(it.store_id.into())?, it)))
}

/// A store's entry in a plan.
pub fn member(plan: &RegionPlan, store: StoreId) -> Option<&PlannedReplica> {
    members(plan).find(|(id, _)| *id == store).map(|(_, replica)| replica)
}

/// The stores that shall vote.
pub fn voters(plan: &RegionPlan) -> BTreeSet<StoreId> {
    members(plan).filter(|(_, it)| it.role() == Role::Voter).map(|(store, _)| store).collect()
}

impl MetaState {
    /// The settings of placement.
    pub fn placement(&self) -> PlacementSettings {
        self.cluster.as_ref().and_then(|it| it.placement).unwrap_or_default()
    }

    /// The most voters of a region that every store holds.
    pub fn max_voters(&self) -> usize {
        MAX_VOTERS_OF_ALL.max(self.placement().max_voters as usize)
    }

    /// Whether a region is in the bootstrap config.
    pub fn is_first_region(&self, region: RegionId) -> bool {
        self.cluster.iter().flat_map(|cluster| &cluster.regions).any(|it| it.id == region.0)
    }

    /// The regions that hold a namespace with all its shards, in key order.
    pub fn regions_of(&self, row: &NamespaceRow) -> Vec<RegionId> {
        match row.shard {
            Some(_) => self.shards_of(row).map(own_region).collect(),
            None => vec![own_region(row)],
        }
    }

    /// The namespaces that a region holds, including deleted ones that it may not have dropped yet.
    pub fn namespaces_in(&self, region: RegionId) -> impl Iterator<Item = &NamespaceRow> {
        let id = if region == RegionId::FIRST_DATA { 0 } else { region.0 };
        // A dedicated region needs no search.
        let own = self.plans.get(&region).map_or(0, |plan| plan.namespace_id);
        let shared = self.rows().take(if own == 0 { usize::MAX } else { 0 });
        let rows = self.row(NamespaceId(own)).into_iter().chain(shared);
        rows.filter(move |row| row.region_id == id && !(row.deleted && row.last_epoch != 0))
    }

    /// Whether a region is not a first one, and holds at most deleted namespaces.
    pub fn is_unused(&self, region: RegionId) -> bool {
        !self.is_first_region(region) && self.namespaces_in(region).all(|row| row.deleted)
    }

    /// Whether a region existed once, and was deleted.
    pub fn is_deleted_region(&self, region: RegionId) -> bool {
        let was_created = region.0 < self.placement().next_region_id;
        was_created && !self.plans.contains_key(&region)
    }

    /// The role that a store shall have in a region. `None` if it shall have no replica.
    pub fn role(&self, region: RegionId, store: StoreId) -> Option<Role> {
        let plan = self.plans.get(&region);
        if let Some(replica) = plan.and_then(|plan| member(plan, store)) {
            return Some(replica.role());
        }
        let is_everywhere = match plan {
            Some(plan) => plan.replicas == ALL && !plan.is_splitting,
            None => self.is_first_region(region),
        };
        let row = self.stores.get(&store).or_else(|| self.removed.get(&store));
        Some(match row.filter(|_| is_everywhere).map(|row| (row.state(), row.non_voting))? {
            (MemberState::Leaving | MemberState::Removed, _) => Role::Leaving,
            (_, false) if plan.is_none() => Role::Voter,
            _ => Role::Learner,
        })
    }

    /// The role of each member that has one in a region.
    pub fn roles(&self, region: RegionId) -> BTreeMap<StoreId, Role> {
        let stores = self.stores.keys();
        stores.filter_map(|store| Some((*store, self.role(region, *store)?))).collect()
    }

    /// The members that may hold a region's data, in the order voters, learners, leaving. A new voter may have none yet.
    pub fn holders(&self, region: RegionId) -> Vec<StoreId> {
        let mut roles = Vec::from_iter(self.roles(region));
        roles.retain(|(store, role)| *role != Role::Removed && !self.has_no_data(region, *store));
        roles.sort_by_key(|(_, role)| *role);
        roles.into_iter().map(|(store, _)| store).collect()
    }

    /// Whether a replica can be removed without its store: an operator has given the store up, or it holds no data.
    pub fn has_no_data(&self, region: RegionId, store: StoreId) -> bool {
        let replica = self.plans.get(&region).and_then(|plan| member(plan, store));
        replica.is_some_and(|replica| replica.is_deleted)
            || self.member(store).is_ok_and(|row| is_abandoned(store, row))
    }

    /// A store's zone. It is empty for a store without one.
    pub fn zone(&self, store: StoreId) -> &str {
        self.stores.get(&store).map_or("", |row| &row.zone)
    }

    /// The number of voters that a region shall have, if there are enough stores.
    pub fn wanted_voters(&self, plan: &RegionPlan) -> usize {
        match plan.replicas {
            ALL => self.voters().len().min(self.max_voters()),
            count => count as usize,
        }
    }
}
