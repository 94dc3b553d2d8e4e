//! Chooses the announced primary, and that of each zone. No I/O.
//!
//! Invariant: a primary is replaced only by a better store, because every change disconnects clients. With lease reads,
//! a stable leader of database 0 is better than its equals.

use rdb_proto::raft::fitness_reply::Fitness;
use rdb_types::StoreId;
use std::cmp::Reverse;
use std::time::Duration;

/// A shorter problem, such as a reconnect, does not move the primary.
pub(super) const GRACE: Duration = Duration::from_millis(400);

/// A shorter difference in fitness does not move the name of a zone. Its stores notice a partition at different times.
const ZONE_GRACE: Duration = Duration::from_secs(3);

/// How long a store must have led database 0, and been fit, before the primary follows it.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// A store with a Sentinel or Cluster port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) store: StoreId,
    pub(super) fitness: Fitness,
    /// How long it has had this fitness.
    pub(super) age: Duration,
    /// How many of the two ports it has.
    pub(super) ports: usize,
    /// Whether it may vote, and so lead.
    pub(super) votes: bool,
    /// The position of its zone among the preferred ones.
    pub(super) preference: usize,
    /// Whether it would serve eventual namespaces without a quorum.
    pub(super) serves_eventual: bool,
    /// Whether it leads database 0, which saves each write a hop.
    pub(super) is_leader: bool,
    /// How long it has been the one store that reads database 0 from a lease. Zero for the others.
    pub(super) lease_age: Duration,
}

impl Candidate {
    pub(super) fn serves(&self) -> bool {
        self.fitness >= Fitness::Degraded
    }

    fn health(&self) -> (bool, usize, Fitness) {
        (self.serves(), self.ports, self.fitness)
    }

    fn rank(&self) -> impl Ord + Copy + use<> {
        (self.health(), self.votes, Reverse(self.preference))
    }
}

/// The best other store, unless it is worse than the primary.
pub(super) fn successor(all: &[Candidate], primary: Option<StoreId>) -> Option<&Candidate> {
    let least = all.iter().find(|it| Some(it.store) == primary).map(Candidate::rank);
    let others = all
        .iter()
        .filter(|it| it.serves() && Some(it.rank()) >= least && Some(it.store) != primary);
    others.max_by_key(|it| (it.rank(), it.is_leader, Reverse(it.store)))
}

/// The store that the meta region's leader should announce now. A store that is only better placed must have been as
/// healthy for `return_after`.
pub(super) fn replacement(
    all: &[Candidate],
    primary: Option<StoreId>,
    return_after: Duration,
) -> Option<StoreId> {
    let best = successor(all, primary)?;
    // Stores that start or regain a quorum together report it at different times.
    let is_steady = all.iter().any(|it| it.health() == best.health() && it.age >= GRACE);
    let Some(current) = all.iter().find(|it| Some(it.store) == primary) else {
        return is_steady.then_some(best.store);
    };
    let is_unhealthy = current.health() < best.health();
    if current.fitness == Fitness::Stopping || (is_steady && is_unhealthy && current.age >= GRACE) {
        return Some(best.store);
    }
    let is_due = |it: &&Candidate| {
        let is_better = it.rank() > current.rank() && it.age >= return_after;
        let holds_lease = it.lease_age.min(it.age) >= STABLE_AFTER && it.fitness == Fitness::Fit;
        is_better || holds_lease
    };
    let due = Vec::from_iter(all.iter().filter(is_due).chain([current]).copied());
    successor(&due, primary).filter(|_| current.age >= GRACE).map(|it| it.store)
}

/// The store to name for a zone, of these in it. Stores that reach each other name the same. `None` stands for the primary.
pub(super) fn of_zone(
    all: &[Candidate],
    primary: Option<StoreId>,
    has_fit_primary: bool,
) -> Option<StoreId> {
    let serving = || all.iter().filter(|it| it.serves() || it.serves_eventual);
    let order = |it: &Candidate| (Some(it.store) != primary, it.store);
    let first = serving().min_by_key(|it| order(it))?;
    let settled = serving().filter(|it| it.age.min(first.age) >= ZONE_GRACE);
    let best = settled.min_by_key(|it| (Reverse(it.fitness), order(it))).unwrap_or(first);
    // A full disk or a skewed clock rejects eventual writes too.
    let is_degraded = best.fitness == Fitness::Degraded && best.age >= ZONE_GRACE;
    (!(is_degraded && has_fit_primary)).then_some(best.store)
}

/// The store to name without the meta region's quorum. Stores that reach each other name the same.
pub(super) fn stand_in(all: &[Candidate], primary: Option<StoreId>) -> Option<StoreId> {
    let serving = all.iter().filter(|it| it.serves());
    serving
        .min_by_key(|it| (Some(it.store) != primary, Reverse(it.ports), it.store))
        .map(|it| it.store)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Fitness::{Degraded, Down, Fit, Stopping};

    const RETURN_AFTER: Duration = Duration::from_secs(30);

    fn replacement(all: &[Candidate], primary: Option<StoreId>) -> Option<StoreId> {
        super::replacement(all, primary, RETURN_AFTER)
    }

    /// Store 3 leads.
    fn stores(fitness: [Fitness; 3]) -> Vec<Candidate> {
        let store = |(id, fitness)| Candidate {
            store: StoreId::new(id).unwrap(),
            fitness,
            age: GRACE,
            ports: 2,
            votes: true,
            preference: 0,
            serves_eventual: false,
            is_leader: id == 3,
            lease_age: Duration::ZERO,
        };
        (1..).zip(fitness).map(store).collect()
    }

    #[test]
    fn only_a_better_store_replaces_the_primary() {
        for (fitness, primary, next) in [
            ([Fit, Fit, Fit], 0, 3),
            ([Fit, Fit, Fit], 1, 0),
            ([Down, Fit, Fit], 1, 3),
            ([Degraded, Fit, Degraded], 1, 2),
            ([Degraded, Degraded, Down], 1, 0),
            ([Stopping, Degraded, Down], 1, 2),
            ([Down, Stopping, Down], 1, 0),
        ] {
            assert_eq!(
                replacement(&stores(fitness), StoreId::new(primary)),
                StoreId::new(next),
                "{fitness:?}"
            );
        }
        let mut all = stores([Fit; 3]);
        (all[0].ports, all[2].ports) = (1, 1);
        assert_eq!(replacement(&all, StoreId::new(1)), StoreId::new(2));
        assert!(successor(&all, StoreId::new(2)).is_none(), "a manual failover would be undone");
    }

    #[test]
    fn with_lease_reads_the_primary_follows_a_stable_and_fit_leader() {
        for (fitness, ports, lease_age, primary, next) in [
            (Fit, 2, STABLE_AFTER, 1, 3),
            (Fit, 2, STABLE_AFTER, 3, 0),
            (Fit, 2, STABLE_AFTER / 2, 1, 0),
            (Fit, 1, STABLE_AFTER, 1, 0),
            (Degraded, 2, STABLE_AFTER, 1, 0),
        ] {
            let mut all = stores([Fit, Fit, fitness]);
            (all[2].age, all[2].ports, all[2].lease_age) = (STABLE_AFTER, ports, lease_age);
            assert_eq!(replacement(&all, StoreId::new(primary)), StoreId::new(next));
        }
    }

    #[test]
    fn a_recent_change_moves_only_a_stopping_primary() {
        for (fitness, changed, moves) in [(Down, 0, false), (Down, 1, false), (Stopping, 0, true)] {
            let mut all = stores([fitness, Fit, Down]);
            all[changed].age = GRACE / 2;
            assert_eq!(replacement(&all, StoreId::new(1)).is_some(), moves);
        }
    }

    #[test]
    fn the_primary_moves_to_a_better_placed_store_once_that_has_stayed_healthy() {
        let (old, new) = (RETURN_AFTER, RETURN_AFTER / 2);
        for (fitness, ages, votes, primary, next) in [
            ([Fit, Fit, Fit], [old, old, old], true, 3, 1),
            ([Fit, Fit, Fit], [new, old, old], true, 3, 2),
            ([Fit, Fit, Fit], [new, old, old], true, 2, 0),
            ([Fit, Fit, Fit], [new, old, old], true, 1, 0),
            ([Degraded, Fit, Fit], [old, new, old], true, 1, 2),
            ([Degraded, Fit, Fit], [old, old, old], true, 2, 0),
            ([Fit, Fit, Fit], [old, old, old], false, 1, 2),
            ([Fit, Down, Down], [new, old, old], false, 2, 1),
        ] {
            let mut all = stores(fitness);
            for (preference, it) in all.iter_mut().enumerate() {
                (it.preference, it.age) = (preference, ages[preference]);
            }
            all[0].votes = votes;
            assert_eq!(replacement(&all, StoreId::new(primary)), StoreId::new(next), "{all:?}");
        }
    }

    #[test]
    fn a_zone_names_its_fittest_store_and_needs_no_quorum_for_eventual_namespaces() {
        let name = |fitness, age, primary, has_fit_primary| {
            let mut all = stores(fitness);
            for it in &mut all {
                (it.age, it.serves_eventual) = (age, it.fitness == Down && it.store.get() != 3);
            }
            of_zone(&all, StoreId::new(primary), has_fit_primary).map_or(0, StoreId::get)
        };
        let (new, old) = (ZONE_GRACE / 2, ZONE_GRACE);
        for (fitness, age, primary, has_fit_primary, named) in [
            ([Degraded, Fit, Fit], old, 9, true, 2),
            ([Degraded, Fit, Fit], old, 3, true, 3),
            ([Stopping, Fit, Fit], new, 9, true, 2),
            // One store has noticed a partition before the other.
            ([Down, Fit, Fit], new, 9, true, 1),
            ([Down, Fit, Fit], old, 9, true, 2),
            // It is catching up after a partition.
            ([Stopping, Down, Down], old, 9, true, 2),
            ([Stopping, Stopping, Down], old, 9, false, 0),
            ([Degraded, Stopping, Down], old, 9, true, 0),
            ([Degraded, Stopping, Down], old, 9, false, 1),
        ] {
            assert_eq!(name(fitness, age, primary, has_fit_primary), named, "{fitness:?}");
        }
    }

    #[test]
    fn a_minority_keeps_its_primary_or_names_its_lowest_store() {
        let all = stores([Down, Fit, Fit]);
        assert_eq!([1, 3].map(|it| stand_in(&all, StoreId::new(it))), [2, 3].map(StoreId::new));
    }
}
