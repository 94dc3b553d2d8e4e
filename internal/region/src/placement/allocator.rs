//! Decides which replicas and leaders move, and which namespaces get a region of their own. No I/O.
//!
//! The meta region's leader calls [`decide`] with the tables and the stores' reports. The priorities are repair, drain,
//! zone spread, disk use and then leaders.
//!
//! # Invariants
//!
//! - A region exchanges one voter at a time, and a store receives one copy at a time.
//! - Balancing never reduces a region's spread over zones. Each move narrows the gap between two stores, so it ends.
//! - A silent store loses no vote while a third of the stores are silent, because that looks like a partition.

mod manual;
mod observed;
mod rescue;
mod space;

pub use manual::manual_move;
pub use observed::{Observed, RegionState, StoreState};
pub use rescue::awaited_rescues;

use super::{ALL, Role, member, members, spread, voters};
use crate::leaders::{self, Successor};
use crate::meta::MetaState;
use rdb_proto::raft::change_placement::SetVoters;
use rdb_proto::raft::{PlannedReplica, RegionPlan};
use rdb_types::{RegionId, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Balancing starts when a store differs from the mean by more than this fraction.
const TOLERANCE: f64 = 0.1;
/// A store gives up this many surplus replicas at a time. Each takes a change of voters, and possibly a seal.
const CONCURRENT_REMOVALS: usize = 4;
/// A replica counts as its bytes plus this fraction of the region size, so that small regions are balanced by number.
const REPLICA_OVERHEAD: f64 = 1.0 / 64.0;

/// A move is redirected if its target is silent for this long.
const MOVE_SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The allocator's settings.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A store that is silent for this long loses its votes.
    pub dead_after: Duration,
    /// A shared region above this size gives its largest namespace a region of its own.
    pub region_bytes: u64,
}

/// Why a region's voters change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A voter is dead, missing or corrupt.
    Repair,
    /// A store is leaving or no longer votes, or the region needs fewer replicas.
    Drain,
    /// The voters can be in more zones, or in a preferred one.
    Spread,
    /// The stores' shares differ.
    Balance,
}

/// A decision of the allocator.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Change a region's plan.
    SetVoters(SetVoters, Cause),
    /// Give the namespace with this id a region of its own.
    Dedicate(u32),
    /// Ask a region's leader, the first store, to hand over to the second.
    MoveLeader(RegionId, StoreId, StoreId),
}

/// Chooses the next actions, at most one for each region.
pub fn decide(tables: &MetaState, observed: &Observed, limits: Limits) -> Vec<Action> {
    let settings = tables.placement();
    let mut round = Round::new(tables, observed, limits);
    if settings.is_paused {
        round.receiving = tables.stores.keys().copied().collect();
    }
    let mut plans = Vec::from_iter(tables.plans.values().filter(|plan| !plan.is_splitting));
    plans.sort_by_cached_key(|plan| round.cause(plan));
    for plan in &plans {
        if let Some(after) = round.rescue(plan) {
            round.set_voters(plan, &after, Cause::Repair);
        }
        round.restore(plan);
    }
    if !settings.is_paused {
        plans.iter().for_each(|plan| round.spread(plan));
        while round.balance(&plans) {}
        plans.iter().for_each(|plan| round.split(plan));
        round.balance_leaders(&plans);
    }
    round.actions
}

fn exchanged(voters: &BTreeSet<StoreId>, from: StoreId, to: StoreId) -> BTreeSet<StoreId> {
    voters.iter().copied().filter(|voter| *voter != from).chain([to]).collect()
}

fn command(plan: &RegionPlan, voters: &BTreeSet<StoreId>) -> SetVoters {
    let voters = voters.iter().map(|store| store.get().into()).collect();
    SetVoters { region_id: plan.id, generation: plan.generation, voters, pin: 0 }
}

/// The state of one call of [`decide`].
struct Round<'a> {
    tables: &'a MetaState,
    observed: &'a Observed,
    limits: Limits,
    /// The stores that may keep their votes.
    eligible: BTreeSet<StoreId>,
    /// Those of them that respond and have sound disks, and so may get more.
    targets: BTreeSet<StoreId>,
    dead: BTreeSet<StoreId>,
    /// The weight of each store's planned replicas, and its share of all disk space.
    weights: BTreeMap<StoreId, f64>,
    capacities: BTreeMap<StoreId, f64>,
    /// The stores that are fetching a copy, or will be.
    receiving: BTreeSet<StoreId>,
    /// The number of replicas that each responding store is giving up.
    leaving: BTreeMap<StoreId, usize>,
    changed: BTreeSet<u64>,
    /// The regions that are being split by key. A move would copy twice as much, and delay the split.
    parents: BTreeSet<u64>,
    actions: Vec<Action>,
}

impl<'a> Round<'a> {
    fn new(tables: &'a MetaState, observed: &'a Observed, limits: Limits) -> Round<'a> {
        let silent = observed.stores.iter().filter_map(|(id, it)| Some((*id, it.silent_for?)));
        let is_partition = silent.clone().count() * 3 >= observed.stores.len();
        let dead = silent.filter(|(_, silence)| *silence >= limits.dead_after && !is_partition);
        let dead: BTreeSet<_> = dead.map(|(store, _)| store).collect();
        let eligible = &tables.voters() - &dead;
        let targets: BTreeSet<_> = eligible
            .iter()
            .copied()
            .filter(|it| {
                observed.responds(*it) && !observed.is_corrupt(*it) && !observed.is_hung(*it)
            })
            .collect();
        let size = |store: &StoreId| Some(observed.stores.get(store)?.disk_bytes?.0.max(1) as f64);
        let knows_sizes = targets.iter().all(|store| size(store).is_some());
        let capacity = |store| size(store).filter(|_| knows_sizes).unwrap_or(1.0);
        let mut round = Round {
            tables,
            observed,
            limits,
            capacities: targets.iter().map(|store| (*store, capacity(store))).collect(),
            eligible,
            targets,
            dead,
            weights: BTreeMap::new(),
            receiving: BTreeSet::new(),
            leaving: BTreeMap::new(),
            changed: BTreeSet::new(),
            parents: tables
                .plans
                .values()
                .filter(|it| it.is_splitting)
                .map(|it| it.parent_id)
                .collect(),
            actions: Vec::new(),
        };
        for plan in tables.plans.values().filter(|plan| plan.replicas != ALL) {
            for (store, _) in members(plan).filter(|(_, it)| it.role() == Role::Leaving) {
                let is_active = round.state(plan).is_some() && observed.responds(store);
                *round.leaving.entry(store).or_default() += usize::from(is_active);
            }
            for store in voters(plan) {
                *round.weights.entry(store).or_default() += round.weight(plan);
                // A region without a leader makes no progress, and must not hold up the others.
                if round.state(plan).is_some_and(|state| !state.voters.contains(&store)) {
                    round.receiving.insert(store);
                }
            }
        }
        round
    }

    /// The region's state, if it has a leader and this round has not changed it.
    fn state(&self, plan: &RegionPlan) -> Option<&'a RegionState> {
        let state = self.observed.regions.get(&RegionId(plan.id));
        state.filter(|state| state.leader.is_some() && !self.changed.contains(&plan.id))
    }

    /// Like [`Round::state`], if the region also matches its plan and all its voters respond.
    fn steady(&self, plan: &RegionPlan) -> Option<&'a RegionState> {
        let state = self.state(plan).filter(|state| state.voters == voters(plan))?;
        let is_moving = |(store, it): (StoreId, &PlannedReplica)| match it.role() {
            Role::Voter => !self.targets.contains(&store),
            _ => self.observed.responds(store),
        };
        (!members(plan).any(is_moving) && !self.parents.contains(&plan.id)).then_some(state)
    }

    fn bytes(&self, plan: &RegionPlan) -> u64 {
        self.observed.regions.get(&RegionId(plan.id)).map_or(0, RegionState::total_bytes)
    }

    fn weight(&self, plan: &RegionPlan) -> f64 {
        self.bytes(plan) as f64 + self.limits.region_bytes as f64 * REPLICA_OVERHEAD
    }

    /// A store's weight relative to its disk, if it held `extra` more.
    fn load(&self, store: StoreId, extra: f64) -> f64 {
        let weight = self.weights.get(&store).copied().unwrap_or(0.0) + extra;
        weight.max(0.0) / self.capacities.get(&store).copied().unwrap_or(1.0)
    }

    /// Orders stores by load. The bits of a non-negative float sort like its value.
    fn rank(&self, store: StoreId) -> u64 {
        self.load(store, 0.0).to_bits()
    }

    fn needs_copy(&self, plan: &RegionPlan, store: StoreId) -> bool {
        plan.replicas != ALL && member(plan, store).is_none()
    }

    /// The stores that could become voters of a region, now or once they have received their current copy.
    fn candidates(&self, plan: &RegionPlan) -> BTreeSet<StoreId> {
        let can_take = |store: &StoreId| match member(plan, *store) {
            Some(replica) => replica.role() == Role::Learner,
            None => plan.replicas == ALL || self.observed.fits(*store, self.bytes(plan)),
        };
        self.targets.iter().copied().filter(can_take).collect()
    }

    fn cause(&self, plan: &RegionPlan) -> Cause {
        let voters = voters(plan);
        let is_short = voters.len() < self.tables.wanted_voters(plan);
        if is_short || !voters.is_disjoint(&self.dead) { Cause::Repair } else { Cause::Drain }
    }

    /// Replaces a voter that cannot stay, or corrects the number of voters.
    fn restore(&mut self, plan: &RegionPlan) {
        let Some(state) = self.state(plan) else { return };
        let (before, wanted) = (voters(plan), self.tables.wanted_voters(plan));
        let learners = members(plan).filter(|(_, it)| it.role() == Role::Learner);
        let learners: BTreeSet<_> = learners.map(|(store, _)| store).collect();
        // A new voter that has gone silent, hangs or has run out of space before its promotion has no vote to keep.
        let silence = |store: &StoreId| self.observed.stores.get(store)?.silent_for;
        let timeout = self.limits.dead_after.min(MOVE_SILENCE_TIMEOUT);
        let is_stuck = |store: &StoreId| {
            let is_full = !state.serving.contains(store) && !self.observed.fits(*store, 0);
            !state.voters.contains(store)
                && (silence(store) >= Some(timeout) || is_full || self.observed.is_hung(*store))
        };
        let mut staying = before.clone();
        staying.retain(|store| self.eligible.contains(store) && !is_stuck(store));
        if staying == before && before.len() == wanted && learners.is_empty() {
            return;
        }
        if staying.iter().any(|store| !state.voters.contains(store)) {
            return;
        }
        let cost = |store| (!self.targets.contains(&store), self.rank(store));
        let holders = &staying | &(&learners & &self.targets);
        let is_surplus = staying == before && holders.len() > wanted;
        let mut after = match staying.len() > wanted || !learners.is_empty() {
            true => spread::fill(self.tables, BTreeSet::new(), &holders, wanted, cost),
            false => staying,
        };
        let count = wanted.min(after.len() + 1);
        let cost = |store| (self.receiving.contains(&store), self.rank(store));
        after = spread::fill(self.tables, after, &self.candidates(plan), count, cost);
        // A voter without a successor stays, unless its store is gone for good or the cluster is too small.
        let is_possible = self.tables.voters().len() >= wanted;
        let unreplaced = (&before - &after).into_iter().filter(|store| {
            let is_gone = self.tables.has_no_data(RegionId(plan.id), *store);
            let may_stay = self.tables.voters().contains(store) || is_possible;
            may_stay && !is_gone
        });
        after.extend(Vec::from_iter(unreplaced.take(wanted.saturating_sub(after.len()))));
        if is_surplus {
            let freed = &holders - &after;
            if freed.iter().any(|store| self.leaving.get(store) >= Some(&CONCURRENT_REMOVALS)) {
                return;
            }
            freed.into_iter().for_each(|store| *self.leaving.entry(store).or_default() += 1);
        }
        if !after.is_empty() && (after != before || !learners.is_empty()) {
            self.set_voters(plan, &after, self.cause(plan));
        }
    }

    /// Moves a voter out of a zone that has too many, or into a preferred zone that has none.
    fn spread(&mut self, plan: &RegionPlan) {
        let Some(state) = self.steady(plan) else { return };
        let crowding = spread::crowding(self.tables, &state.voters);
        if crowding == spread::Crowding::default() {
            return;
        }
        let candidates = self.candidates(plan);
        let moves = state.voters.iter().flat_map(|from| candidates.iter().map(|to| (*from, *to)));
        let best = moves.map(|(from, to)| {
            let after = exchanged(&state.voters, from, to);
            let order = (self.receiving.contains(&to), self.rank(to), Reverse(self.rank(from)));
            (spread::crowding(self.tables, &after), order, after)
        });
        if let Some((_, _, after)) = best.min().filter(|(least, ..)| *least < crowding) {
            self.set_voters(plan, &after, Cause::Spread);
        }
    }

    /// Moves one replica to a store with less. Returns whether it found one.
    fn balance(&mut self, plans: &[&RegionPlan]) -> bool {
        let mut stores = Vec::from_iter(self.targets.iter().copied());
        stores.sort_by_key(|store| self.rank(*store));
        for to in stores.iter().copied().filter(|store| !self.receiving.contains(store)) {
            for from in stores.iter().rev().copied().filter(|from| self.is_uneven(*from, to)) {
                let best = plans.iter().filter_map(|plan| {
                    let after = self.after_balancing(plan, from, to)?;
                    Some((self.bytes(plan), Reverse(plan.id), after, *plan))
                });
                if let Some((.., after, plan)) = best.max_by_key(|(bytes, id, ..)| (*bytes, *id)) {
                    return self.set_voters(plan, &after, Cause::Balance);
                }
            }
        }
        false
    }

    /// Whether one store has more than the other, and either is beyond the tolerance. Stores of one zone are compared with
    /// that zone's mean, because the spread may fix each zone's total.
    fn is_uneven(&self, from: StoreId, to: StoreId) -> bool {
        let zone = self.tables.zone(from);
        let is_peer =
            |store: &&StoreId| zone != self.tables.zone(to) || self.tables.zone(**store) == zone;
        let sum = |values: &BTreeMap<StoreId, f64>| -> f64 {
            self.targets.iter().filter(is_peer).filter_map(|store| values.get(store)).sum()
        };
        let mean = sum(&self.weights) / sum(&self.capacities);
        let (more, less) = (self.load(from, 0.0), self.load(to, 0.0));
        more > less && (more > mean * (1.0 + TOLERANCE) || less < mean * (1.0 - TOLERANCE))
    }

    /// The voters after a move, if it is allowed and narrows the gap between the two stores.
    fn after_balancing(
        &self,
        plan: &RegionPlan,
        from: StoreId,
        to: StoreId,
    ) -> Option<BTreeSet<StoreId>> {
        member(plan, from).filter(|it| !it.is_pinned && self.needs_copy(plan, to))?;
        let (state, weight) = (self.steady(plan)?, self.weight(plan));
        let after = exchanged(&state.voters, from, to);
        // Half of the weight is slack, or two stores whose regions differ slightly in size would never even out.
        let is_better = self.load(to, weight) <= self.load(from, -weight / 2.0)
            && spread::crowding(self.tables, &after)
                <= spread::crowding(self.tables, &state.voters);
        (is_better && self.observed.fits(to, self.bytes(plan))).then_some(after)
    }

    /// Returns false, and changes nothing, if a new voter must wait for its turn to receive a copy.
    fn set_voters(&mut self, plan: &RegionPlan, after: &BTreeSet<StoreId>, cause: Cause) -> bool {
        let before = voters(plan);
        let mut copies = after - &before;
        copies.retain(|store| self.needs_copy(plan, *store));
        if !copies.is_disjoint(&self.receiving) {
            return false;
        }
        self.receiving.extend(copies);
        let weight = if plan.replicas == ALL { 0.0 } else { self.weight(plan) };
        for store in after ^ &before {
            *self.weights.entry(store).or_default() +=
                if after.contains(&store) { weight } else { -weight };
        }
        self.changed.insert(plan.id);
        self.actions.push(Action::SetVoters(command(plan, after), cause));
        true
    }

    /// Splits the largest namespace off a shared region that has grown too large.
    fn split(&mut self, plan: &RegionPlan) {
        let is_large = plan.namespace_id == 0 && self.bytes(plan) > self.limits.region_bytes;
        let Some(state) = self.steady(plan).filter(|_| is_large && plan.id != RegionId::META.0)
        else {
            return;
        };
        let rows = self.tables.namespaces_in(RegionId(plan.id)).filter(|row| !row.deleted);
        let sizes: Vec<_> =
            rows.map(|row| (state.bytes.get(&row.id).copied().unwrap_or(0), row.id)).collect();
        let is_splitting = |it: &RegionPlan| it.is_splitting && it.home_id == plan.id;
        // The report may still count a namespace that was split off.
        if sizes.iter().map(|(bytes, _)| bytes).sum::<u64>() > self.limits.region_bytes
            && !self.tables.plans.values().any(is_splitting)
            && let Some((_, largest)) = sizes.into_iter().max()
        {
            self.changed.insert(plan.id);
            self.actions.push(Action::Dedicate(largest));
        }
    }

    /// Moves leaders to voters that lead at least two fewer data regions, in an equally preferred zone. The leaders
    /// themselves move to a better one.
    fn balance_leaders(&mut self, plans: &[&RegionPlan]) {
        let plans = plans.iter().filter(|plan| plan.id != RegionId::META.0);
        let mut led: BTreeMap<StoreId, usize> = self.targets.iter().map(|it| (*it, 0)).collect();
        for plan in plans.clone() {
            let leader = self.observed.regions.get(&RegionId(plan.id)).and_then(|it| it.leader);
            if let Some(count) = leader.and_then(|leader| led.get_mut(&leader)) {
                *count += 1;
            }
        }
        let preference = |store| self.tables.preference(store);
        for plan in plans {
            let Some(state) = self.steady(plan) else { continue };
            let is_fit = |store: &StoreId| {
                state.serving.contains(store)
                    && !self.observed.stores[store].is_impaired
                    && state.leader.map(preference) == Some(preference(*store))
            };
            let voters = state.voters.iter().copied().filter(is_fit).rev();
            let voters =
                voters.map(|it| Successor { led: led[&it], ..Successor::new(self.tables, it) });
            let to = leaders::choose(voters).map(|it| it.store);
            if let (Some(from), Some(to)) = (state.leader, to)
                && led.get(&from).is_some_and(|count| *count > led[&to] + 1)
            {
                led.entry(from).and_modify(|count| *count -= 1);
                led.entry(to).and_modify(|count| *count += 1);
                self.actions.push(Action::MoveLeader(RegionId(plan.id), from, to));
            }
        }
    }
}
