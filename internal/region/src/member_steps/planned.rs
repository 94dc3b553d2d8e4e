//! Chooses a region's next membership change from its plan. No I/O.
//!
//! ```text
//! move      AddLearner, (the store fetches a snapshot), TransferLeader, Exchange,
//!           Retire, (each eventual namespace is sealed), RemoveLearner, RecordRemoval
//! ```
//!
//! The invariants of [`super`] hold, and these:
//!
//! - A voter keeps its vote until its successor has caught up, unless it holds no data.
//! - A replica that may hold data is removed only once its store has shown that the others have all of it.

use super::{Decision, Health, Next, Region, Step};
use crate::members::stores_from_wire;
use crate::meta::MetaState;
use crate::placement::{self, Role};
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeSet;

/// Chooses at most one step. The tables must be at least as new as `region`.
pub fn next(tables: &MetaState, id: RegionId, region: &Region) -> Next {
    let mut next = Next::default();
    let plan = tables.plans.get(&id).filter(|plan| !plan.is_splitting);
    let Some(plan) = plan.filter(|_| !region.members.all.is_empty()) else {
        return next;
    };
    if region.is_joint {
        next.step = Some(Step::LeaveJoint);
        return next;
    }
    let view = View { tables, id, region, wanted: placement::voters(plan) };
    let mut stores = region.members.all.clone();
    stores.extend(tables.stores.keys());
    for store in stores {
        let is_listed = placement::member(plan, store).is_some();
        let decision = match (tables.role(id, store), region.members.all.contains(&store)) {
            (Some(Role::Voter | Role::Learner), false) => view.add(store),
            (Some(Role::Leaving), false) if is_listed => Ok(Some(Step::RecordRemoval(store))),
            (_, false) => Ok(None),
            (Some(Role::Voter), true) => view.promote(store),
            (_, true) if region.members.voters.contains(&store) => view.demote(store),
            (Some(Role::Learner), true) => Ok(None),
            (_, true) => view.remove(store),
        };
        next.add(region, store, decision);
    }
    next
}

/// The stores that the fences for a replica's removal need not wait for.
pub fn may_miss(
    tables: &MetaState,
    id: RegionId,
    region: &Region,
    store: StoreId,
) -> BTreeSet<StoreId> {
    let accepted = tables.member(store).ok().and_then(|row| stores_from_wire(&row.accept_missing));
    let empty =
        region.members.all.iter().copied().filter(|replica| tables.has_no_data(id, *replica));
    empty.chain(accepted.unwrap_or_default()).collect()
}

struct View<'a> {
    tables: &'a MetaState,
    id: RegionId,
    region: &'a Region,
    /// The stores that shall vote.
    wanted: BTreeSet<StoreId>,
}

impl View<'_> {
    fn wait_for(&self, store: StoreId) -> Decision {
        Err(format!("store {store} {}", self.region.health(store)))
    }

    fn add(&self, store: StoreId) -> Decision {
        let replaced = self.tables.stores.get(&store).map(|row| u64::from(row.replaces));
        match replaced.and_then(StoreId::new).filter(|it| self.tables.stores.contains_key(it)) {
            _ if self.tables.has_no_data(self.id, store) => Ok(None),
            Some(replaced) => Err(format!("store {replaced} must be removed first")),
            None => Ok(Some(Step::AddLearner(store))),
        }
    }

    fn promote(&self, to: StoreId) -> Decision {
        let Region { me, members, .. } = self.region;
        if members.voters.contains(&to) {
            return Ok(None);
        }
        let is_caught_up = |store| self.region.health(store) == Health::CaughtUp;
        if !is_caught_up(to) {
            return self.wait_for(to);
        }
        let is_elsewhere = |store| self.tables.zone(store) != self.tables.zone(to);
        let outgoing = members.voters.difference(&self.wanted).copied();
        let from = outgoing.min_by_key(|it| (is_caught_up(*it), is_elsewhere(*it), it == me));
        let successor = self.region.successor(self.tables, &self.wanted);
        let from = match (from, successor) {
            (Some(from), Some(successor)) if from == *me => {
                return Ok(Some(Step::TransferLeader(successor)));
            }
            // A leader that no other voter can succeed promotes the learner first.
            (from, _) => from.filter(|from| from != me),
        };
        let others = members.voters.iter().copied().filter(|voter| Some(*voter) != from);
        self.region.has_quorum(others.chain([to]))?;
        Ok(Some(from.map_or(Step::Promote(to), |from| Step::Exchange { from, to })))
    }

    fn demote(&self, store: StoreId) -> Decision {
        let voters = &self.region.members.voters;
        let incoming = self.wanted.difference(voters).next();
        match incoming.filter(|_| !self.tables.has_no_data(self.id, store)) {
            Some(successor) if voters.len() <= self.wanted.len() => {
                Err(format!("store {successor} must take over its vote first"))
            }
            _ => self.region.demote(self.tables, &self.wanted, store),
        }
    }

    /// The next step for a learner that shall leave.
    fn remove(&self, store: StoreId) -> Decision {
        let Region { members, retired, fences_due, data_replicas, .. } = self.region;
        if let Some(replicas) = data_replicas {
            return match replicas.contains(&store) {
                // It was elected during its own demotion. Its replicas may never learn of their removal.
                true if store == self.region.me => {
                    self.region.demote(self.tables, &self.wanted, store)
                }
                true => Err("the data regions must release it first".to_owned()),
                false => Ok(Some(Step::RemoveLearner(store))),
            };
        }
        let entry = self.tables.plans.get(&self.id).and_then(|it| placement::member(it, store));
        let never_served = self.tables.member(store).is_ok_and(|row| row.never_served);
        // The map forgets a replica only once it is deleted, so a delayed entry has added one without a role.
        let is_stray = self.tables.role(self.id, store).is_none();
        if never_served || is_stray || entry.is_some_and(|entry| entry.is_deleted) {
            return Ok(Some(Step::RemoveLearner(store)));
        }
        let missing = may_miss(self.tables, self.id, self.region, store);
        if !retired.contains(&store) {
            // Its clients would otherwise be turned away for a fence that cannot complete.
            let needed = members.all.iter().filter(|it| self.region.has_eventual || **it == store);
            let mut needed = needed.copied().filter(|replica| !missing.contains(replica));
            let absent = |it: &StoreId| {
                matches!(self.region.health(*it), Health::Unreachable | Health::Resyncing)
            };
            return needed
                .find(absent)
                .map_or(Ok(Some(Step::Retire(store))), |it| self.wait_for(it));
        }
        if !fences_due.iter().all(|due| due.is_superset(&missing)) {
            return Ok(Some(Step::Retire(store)));
        }
        if !fences_due.is_empty() {
            return Err(format!("{} eventual namespaces are not drained yet", fences_due.len()));
        }
        let is_drained = matches!(self.region.health(store), Health::CaughtUp | Health::Corrupt);
        match is_drained || self.tables.has_no_data(self.id, store) {
            true => Ok(Some(Step::RemoveLearner(store))),
            false => self.wait_for(store),
        }
    }
}
