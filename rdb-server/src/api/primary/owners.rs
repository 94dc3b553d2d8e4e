//! Chooses the owner of each shard of slots: the store to which Redis Cluster clients send its keys. No I/O.
//!
//! A strong shard belongs to its leader, which saves each write a hop. An eventual one belongs to a replica, and changes only
//! for a better one or to even out the load, because replicas differ.

use super::choice::{Candidate, GRACE};
use rdb_proto::raft::fitness_reply::Fitness;
use rdb_types::StoreId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a store must have led a shard before it replaces an owner that still serves.
const STABLE_AFTER: Duration = Duration::from_secs(2);

pub(super) struct Shard {
    pub(super) owner: Option<StoreId>,
    /// The stores whose replicas stay.
    pub(super) replicas: Vec<StoreId>,
    pub(super) is_strong: bool,
    /// Its leader, and for how long that has led.
    pub(super) leader: Option<(StoreId, Duration)>,
}

/// The owners to announce, of the stores with a Cluster port. `None` if they stay, or if no store serves. A store that is
/// only better placed or less loaded must have been as healthy for `return_after`.
pub(super) fn replacement(
    shards: &[Shard],
    all: &[Candidate],
    return_after: Duration,
) -> Option<Vec<StoreId>> {
    // Stores that start or regain a quorum together report it at different times.
    all.iter().find(|it| it.serves() && it.age >= GRACE)?;
    let find = |store| all.iter().find(|it| Some(it.store) == store);
    let is_lost =
        |it: &Candidate| it.fitness == Fitness::Stopping || (!it.serves() && it.age >= GRACE);
    let mut loads = BTreeMap::<StoreId, usize>::new();
    shards.iter().filter_map(|it| it.owner).for_each(|store| *loads.entry(store).or_default() += 1);
    let mut owners = Vec::new();
    for shard in shards {
        shard.owner.inspect(|store| _ = loads.entry(*store).and_modify(|load| *load -= 1));
        let current = find(shard.owner).filter(|it| !is_lost(it));
        let rank = |it: &Candidate| {
            let load = loads.get(&it.store).copied().unwrap_or(0);
            (shard.replicas.contains(&it.store), it.fitness, Reverse(it.preference), Reverse(load))
        };
        let best = |is_due: &dyn Fn(&Candidate) -> bool| {
            all.iter()
                .filter(|it| it.serves() && is_due(it))
                .max_by_key(|it| (rank(it), Reverse(it.store)))
        };
        let leader = shard
            .leader
            .filter(|(_, age)| shard.is_strong && (current.is_none() || *age >= STABLE_AFTER));
        let owner = match (find(leader.map(|it| it.0)).filter(|it| it.serves()), current) {
            (Some(leader), _) => leader,
            (None, None) => best(&|_| true)?,
            (None, Some(current)) if shard.is_strong || current.age < GRACE => current,
            (None, Some(current)) => {
                let has_left = !shard.replicas.contains(&current.store);
                let is_due = |it: &Candidate| {
                    rank(it) > rank(current) && (it.age >= return_after || (has_left && rank(it).0))
                };
                best(&is_due).unwrap_or(current)
            }
        };
        *loads.entry(owner.store).or_default() += 1;
        owners.push(owner.store);
    }
    shards.iter().zip(&owners).any(|(shard, owner)| shard.owner != Some(*owner)).then_some(owners)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn id(store: u64) -> StoreId {
        StoreId::new(store).unwrap()
    }

    fn stores() -> Vec<Candidate> {
        let fit = |store| Candidate {
            store: id(store),
            fitness: Fitness::Fit,
            age: LONG,
            ports: 1,
            votes: true,
            preference: 0,
            serves_eventual: false,
            is_leader: false,
            lease_age: Duration::ZERO,
        };
        (1..=3).map(fit).collect()
    }

    fn eventual(owner: u64) -> Shard {
        Shard {
            owner: StoreId::new(owner),
            replicas: (1..=3).map(id).collect(),
            is_strong: false,
            leader: None,
        }
    }

    fn chosen(shards: &[Shard], all: &[Candidate]) -> Option<Vec<u64>> {
        Some(replacement(shards, all, LONG)?.iter().map(|it| it.get().into()).collect())
    }

    #[test]
    fn a_strong_shard_follows_a_stable_leader_or_any_leader_if_its_owner_fails() {
        let (mut all, led) = (stores(), |age| {
            [Shard { is_strong: true, leader: Some((id(3), age)), ..eventual(1) }]
        });
        assert_eq!(chosen(&led(Duration::ZERO), &all), None);
        assert_eq!(chosen(&led(STABLE_AFTER), &all), Some(vec![3]));
        (all[0].fitness, all[0].age) = (Fitness::Down, Duration::ZERO);
        assert_eq!(chosen(&led(Duration::ZERO), &all), None);
        all[0].age = GRACE;
        assert_eq!(chosen(&led(Duration::ZERO), &all), Some(vec![3]));
        assert_eq!(chosen(&[Shard { is_strong: true, ..eventual(1) }], &all), Some(vec![2]));
    }

    #[test]
    fn eventual_shards_spread_over_steady_replicas_and_then_stay() {
        let mut all = stores();
        assert_eq!(chosen(&[0; 4].map(eventual), &all), Some(vec![1, 2, 3, 1]));
        assert_eq!(chosen(&[3, 2, 3, 1].map(eventual), &all), None);
        assert_eq!(chosen(&[1, 1, 2, 2].map(eventual), &all), Some(vec![3, 1, 2, 2]));
        all[2].age = GRACE;
        assert_eq!(chosen(&[1, 1, 2, 2].map(eventual), &all), None);
        assert_eq!(chosen(&[Shard { replicas: vec![id(3)], ..eventual(1) }], &all), Some(vec![3]));
    }

    #[test]
    fn eventual_shards_stay_in_the_preferred_zone() {
        let mut all = stores();
        all[0].preference = 1;
        assert_eq!(chosen(&[1, 2, 2, 3].map(eventual), &all), Some(vec![3, 2, 2, 3]));
    }
}
