//! Tests the map and the allocator together, in a cluster whose moves complete at once.

use super::allocator::{
    Action, Cause, Limits, Observed, RegionState, StoreState, awaited_rescues, decide, manual_move,
};
use super::*;
use crate::meta::MetaState;
use crate::replicas::{self, Held, Step};
use rdb_proto::raft::change_placement::{Change, FinishSplit, Removal, SetReplicas, SetVoters};
use rdb_proto::raft::{self, change_member};
use rdb_proto::raft::{NamespaceRow, PlannedReplica, RegionPlan};
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const LIMITS: Limits = Limits { dead_after: Duration::from_secs(600), region_bytes: 1024 * MIB };

fn id(id: u32) -> StoreId {
    StoreId::new(id.into()).unwrap()
}

#[derive(Default)]
struct Cluster {
    tables: MetaState,
    observed: Observed,
    copies: usize,
}

impl Cluster {
    /// Stores in three zones, and namespaces of 100 MiB with three replicas.
    fn new(stores: u32, namespaces: u32) -> Cluster {
        let mut cluster = Cluster::default();
        let regions = vec![descriptor(1, 0), descriptor(2, 0)];
        cluster.tables.init_cluster(&raft::BootstrapConfig { regions, ..Default::default() });
        cluster.grow(stores);
        let voters = cluster.tables.voters().into_iter().take(MAX_VOTERS_OF_ALL).collect();
        cluster.tables.plan_first_regions(&mut Vec::new(), &voters);
        cluster.change(Change::SetDefaultReplicas(3)).unwrap();
        for number in 0..namespaces {
            cluster.create(&format!("n{number}"), None).unwrap();
        }
        cluster.settle();
        cluster.copies = 0;
        cluster
    }

    fn grow(&mut self, stores: u32) {
        for store_id in self.tables.stores.len() as u32 + 1..=stores {
            let row = raft::StoreRow {
                member: Some(raft::Member { store_id, ..Default::default() }),
                zone: format!("z{}", store_id % 3),
                ..Default::default()
            };
            self.tables.stores.insert(id(store_id), row);
            let disk_bytes = Some((1 << 40, 1 << 39));
            self.observed
                .stores
                .insert(id(store_id), StoreState { disk_bytes, ..Default::default() });
        }
    }

    fn create(&mut self, name: &str, replicas: Option<u32>) -> Result<NamespaceRow, Error> {
        let command =
            raft::CreateNamespaceCommand { name: name.into(), replicas, ..Default::default() };
        let (row, _) = self.tables.create_namespace(&command)?;
        let region = self.tables.regions_of(&row)[0];
        self.observed.regions.entry(region).or_default().bytes.insert(row.id, 100 * MIB);
        Ok(row)
    }

    fn change(&mut self, change: Change) -> Result<(), Error> {
        let mut tables = self.tables.clone();
        tables.change_placement(&raft::ChangePlacement { change: Some(change) })?;
        self.tables = tables;
        Ok(())
    }

    fn store(&mut self, store: u32) -> &mut StoreState {
        self.observed.stores.get_mut(&id(store)).unwrap()
    }

    fn plan(&self, region: u64) -> &RegionPlan {
        &self.tables.plans[&RegionId(region)]
    }

    fn leave(&mut self, store_id: u32) -> Result<(), Error> {
        let change = Some(change_member::Change::Leave(Default::default()));
        self.tables.change_member(&raft::ChangeMember { store_id, change }).map(drop)
    }

    /// Does what the regions' leaders and the responding stores would.
    fn follow(&mut self) {
        for plan in
            Vec::from_iter(self.tables.plans.values().filter(|it| !it.is_splitting).cloned())
        {
            let state: &mut RegionState =
                self.observed.regions.entry(RegionId(plan.id)).or_default();
            let after = voters(&plan);
            self.copies +=
                after.difference(&state.voters).count() * usize::from(plan.replicas != ALL);
            state.leader = state.leader.filter(|it| after.contains(it)).or(after.first().copied());
            (state.voters, state.serving) = (after.clone(), after);
            for (store, replica) in members(&plan).filter(|(_, it)| it.role() == Role::Leaving) {
                let (region_id, store_id) = (plan.id, replica.store_id);
                let removal = Removal { region_id, store_id, replica_id: replica.id, index: 5 };
                if self.observed.stores[&store].silent_for.is_none() {
                    self.change(Change::RecordRemoval(removal)).unwrap();
                    self.change(Change::RecordDeletion(removal)).unwrap();
                }
            }
        }
    }

    /// Runs the allocator until it has nothing to do, and returns its actions.
    fn settle(&mut self) -> Vec<Action> {
        let mut all = Vec::new();
        for _ in 0..1000 {
            self.follow();
            let actions = decide(&self.tables, &self.observed, LIMITS);
            if actions.is_empty() {
                return all;
            }
            let mut receiving = BTreeSet::new();
            for action in &actions {
                match action {
                    Action::SetVoters(set, _) => {
                        let plan = self.plan(set.region_id);
                        let new = set.voters.iter().filter(|it| member(plan, id(**it)).is_none());
                        for store in new.filter(|_| plan.replicas != ALL) {
                            assert!(receiving.insert(*store), "two copies at once: {actions:?}");
                        }
                        self.change(Change::SetVoters(set.clone())).unwrap();
                    }
                    Action::Dedicate(namespace) => {
                        self.change(Change::Dedicate(*namespace)).unwrap()
                    }
                    Action::MoveLeader(region, _, to) => {
                        self.observed.regions.get_mut(region).unwrap().leader = Some(*to);
                    }
                }
            }
            all.extend(actions);
        }
        panic!("the allocator does not settle: {:?}", &all[all.len() - 10..]);
    }

    /// The number of each store's replicas, in the regions that not every store holds.
    fn counts(&self) -> Vec<usize> {
        let plans = || self.tables.plans.values().filter(|plan| plan.replicas != ALL);
        let count = |store| plans().filter(|plan| voters(plan).contains(store)).count();
        self.tables.stores.keys().map(count).collect()
    }

    fn is_spread(&self) -> bool {
        let mut plans = self.tables.plans.values().filter(|plan| plan.replicas == 3);
        plans.all(|plan| {
            voters(plan).len() == 3 && spread::crowding(&self.tables, &voters(plan)).pairs == 0
        })
    }
}

#[test]
fn new_stores_get_their_share_and_then_nothing_moves() {
    let mut cluster = Cluster::new(3, 18);
    assert_eq!(cluster.counts(), [18; 3]);
    cluster.grow(9);
    cluster.settle();
    assert_eq!((cluster.counts(), cluster.copies), (vec![6; 9], 36));
    assert!(cluster.is_spread());
    assert_eq!(voters(cluster.plan(1)).len(), MAX_VOTERS_OF_ALL);
    let led =
        |store| cluster.observed.regions.values().filter(|it| it.leader == Some(id(store))).count();
    assert!((1..=9).all(|store| (1..=4).contains(&led(store))));
}

#[test]
fn every_region_gets_a_voter_in_the_preferred_zones_and_balancing_keeps_its_leader_there() {
    let mut cluster = Cluster::new(9, 12);
    cluster.create("single", Some(1)).unwrap();
    for store in [8, 9] {
        cluster.tables.stores.get_mut(&id(store)).unwrap().zone = "new".to_owned();
    }
    cluster.tables.prefer_zones(&["new", "z1"].map(String::from)).unwrap();
    cluster.settle();
    for (region, plan) in &cluster.tables.plans {
        let there = |zone| voters(plan).into_iter().find(|it| cluster.tables.zone(*it) == zone);
        assert_eq!(there("z1").is_some(), plan.replicas != 1, "{plan:?}");
        cluster.observed.regions.get_mut(region).unwrap().leader = Some(there("new").unwrap());
    }
    cluster.settle();
    let leaders = cluster.observed.regions.values().flat_map(|it| it.leader);
    assert!(BTreeSet::from_iter(leaders).is_subset(&[id(8), id(9)].into()));
}

#[test]
fn fifty_stores_settle_within_the_tolerance() {
    let mut cluster = Cluster::new(48, 288);
    cluster.grow(51);
    cluster.settle();
    let counts = cluster.counts();
    assert!(counts.iter().all(|count| (15..=18).contains(count)), "{counts:?}");
    assert_eq!(cluster.copies, counts[48..].iter().sum::<usize>(), "only the new stores receive");
    assert!(cluster.is_spread());
}

#[test]
fn a_dead_store_is_replaced_in_its_zone_but_a_lost_zone_is_not() {
    let mut cluster = Cluster::new(6, 12);
    cluster.store(1).silent_for = Some(LIMITS.dead_after / 2);
    assert_eq!(cluster.settle(), []);
    [1, 4].into_iter().for_each(|store| cluster.store(store).silent_for = Some(LIMITS.dead_after));
    assert_eq!(cluster.settle(), []);
    cluster.store(4).silent_for = None;
    assert!(matches!(cluster.settle()[0], Action::SetVoters(_, Cause::Repair)));
    assert_eq!(cluster.counts(), [0, 6, 6, 12, 6, 6]);
    // It may hold writes that no other store has.
    let kept = cluster.tables.plans.values().filter_map(|plan| member(plan, id(1)));
    assert_eq!(Vec::from_iter(kept.map(PlannedReplica::role)), [Role::Leaving; 6]);
    cluster.store(1).silent_for = None;
    cluster.settle();
    assert_eq!(cluster.counts(), [6; 6]);
}

#[test]
fn a_rebuild_waits_for_the_move_of_a_second_corrupt_voter_only_if_that_is_possible() {
    let mut cluster = Cluster::new(3, 4);
    let awaited = |it: &Cluster| awaited_rescues(&it.tables, &it.observed).len();
    [1, 2].into_iter().for_each(|store| cluster.store(store).is_corrupt = true);
    assert_eq!((awaited(&cluster), cluster.settle()), (0, vec![]), "no store is spare");
    cluster.grow(5);
    for (is_paused, count) in [(true, 0), (false, 4)] {
        cluster.change(Change::Pause(is_paused)).unwrap();
        assert_eq!(awaited(&cluster), count);
    }
    cluster.settle();
    assert_eq!((awaited(&cluster), cluster.copies, cluster.counts()[2]), (0, 4, 4));
    assert!(cluster.is_spread());
}

#[test]
fn a_move_is_redirected_from_a_store_whose_disk_hangs() {
    let mut cluster = Cluster::new(3, 1);
    cluster.grow(5);
    [1, 2].into_iter().for_each(|store| cluster.store(store).is_corrupt = true);
    for target in [4, 5] {
        let actions = decide(&cluster.tables, &cluster.observed, LIMITS);
        let set = actions.into_iter().find_map(|it| match it {
            Action::SetVoters(set, _) if set.region_id == 3 => Some(set),
            _ => None,
        });
        let set = set.expect("the region gets new voters");
        assert!(set.voters.contains(&target) && set.voters.len() == 3, "{set:?}");
        cluster.change(Change::SetVoters(set)).unwrap();
        cluster.store(target).is_hung = true;
    }
}

#[test]
fn a_leaving_store_drains_unless_paused_or_needed() {
    let mut cluster = Cluster::new(4, 8);
    cluster.change(Change::Pause(true)).unwrap();
    cluster.leave(2).unwrap();
    cluster.settle();
    assert_eq!((cluster.copies, cluster.counts()[1]), (0, 8));
    cluster.change(Change::Pause(false)).unwrap();
    cluster.settle();
    assert_eq!(cluster.counts(), [8, 0, 8, 8]);
    let error = cluster.leave(3).unwrap_err();
    assert!(error.message.contains("only 2 voting stores would remain"), "{error}");
    let error = cluster.create("wide", Some(4)).unwrap_err();
    assert!(error.message.contains("the cluster has 3"), "{error}");
}

#[test]
fn nothing_moves_to_a_full_disk_or_into_a_crowded_zone() {
    let mut cluster = Cluster::new(3, 6);
    cluster.grow(4);
    cluster.store(4).disk_bytes = Some((1 << 40, 150 * MIB));
    cluster.settle();
    assert_eq!(cluster.counts(), [6, 6, 6, 0]);
    let attempt = |cluster: &Cluster, from, to| {
        manual_move(&cluster.tables, &cluster.observed, RegionId(3), (id(from), id(to)))
    };
    assert!(attempt(&cluster, 1, 4).unwrap_err().message.contains("lacks space"));
    cluster.store(4).disk_bytes = Some((1 << 40, 1 << 39));
    for (from, to, why) in
        [(2, 4, "too many"), (4, 1, "not one of"), (1, 2, "already"), (1, 9, "not a member")]
    {
        let error = attempt(&cluster, from, to).unwrap_err();
        assert!(error.message.contains(why), "{error}");
    }
    // Balancing would move the first region next, but leaves an operator's choice alone.
    for (from, to) in [(1, 4), (4, 1)] {
        cluster.change(Change::SetVoters(attempt(&cluster, from, to).unwrap())).unwrap();
        cluster.follow();
    }
    cluster.settle();
    assert_eq!(cluster.counts(), [3, 6, 6, 3]);
    assert!(voters(cluster.plan(3)).contains(&id(1)));
}

#[test]
fn a_large_namespace_gets_a_region_that_is_deleted_with_it() {
    let mut cluster = Cluster::new(6, 0);
    let (small, large) =
        (cluster.create("small", Some(ALL)).unwrap(), cluster.create("large", Some(ALL)).unwrap());
    cluster.observed.regions.get_mut(&RegionId(2)).unwrap().bytes.insert(large.id, 1000 * MIB);
    assert_eq!(cluster.settle(), [Action::Dedicate(large.id)]);
    cluster
        .change(Change::SetReplicas(SetReplicas { namespace: "large".into(), replicas: 3 }))
        .unwrap();
    let (voters, learners) = (vec![1, 2, 3, 4, 5], vec![6]);
    let split = raft::Split {
        shard: None,
        namespace_id: large.id,
        child_id: 3,
        index: 9,
        voters,
        learners,
        retired: vec![],
    };
    cluster.change(Change::FinishSplit(FinishSplit { split: Some(split) })).unwrap();
    assert_eq!((cluster.tables.holders(RegionId(3)).len(), cluster.plan(2).min_index), (6, 9));
    cluster.settle();
    assert!(cluster.is_spread() && cluster.tables.holders(RegionId(3)).len() == 3);
    let region_of = |row: &NamespaceRow| cluster.tables.namespaces[&NamespaceId(row.id)].region_id;
    assert_eq!((region_of(&small), region_of(&large)), (0, 3));

    cluster
        .tables
        .delete_namespace(&raft::DeleteNamespaceCommand { name: "large".into() })
        .unwrap();
    assert!(!cluster.tables.is_deleted_region(RegionId(3)));
    cluster
        .tables
        .settle_deletion(&raft::SettleDeletion { namespace_id: large.id, last_epoch: 1 })
        .unwrap();
    assert!(cluster.tables.is_deleted_region(RegionId(3)));
}

#[test]
fn a_cluster_smaller_than_its_default_puts_new_namespaces_on_all_stores() {
    let mut cluster = Cluster::new(3, 0);
    cluster.tables.stores.retain(|store, _| *store == id(1));
    assert_eq!(cluster.create("new", None).unwrap().replicas, ALL);
}

#[test]
fn a_removal_drops_a_region_only_if_its_namespaces_are_deleted() {
    let mut cluster = Cluster::new(4, 1);
    let leave = change_member::Leave { drop_regions: vec![3], ..Default::default() };
    let change = Some(change_member::Change::Leave(leave));
    let command = raft::ChangeMember { store_id: 1, change };
    assert!(cluster.tables.clone().change_member(&command).is_err());
    cluster.tables.delete_namespace(&raft::DeleteNamespaceCommand { name: "n0".into() }).unwrap();
    cluster.tables.change_member(&command).unwrap();
    assert!(cluster.tables.is_deleted_region(RegionId(3)));
    assert!(cluster.create("n0", None).unwrap().first_epoch > 1000);
}

#[test]
fn a_store_deletes_a_replica_only_after_its_removal_and_returns_from_a_snapshot() {
    let mut cluster = Cluster::new(4, 1);
    let set = |cluster: &mut Cluster, voters: &[u32]| {
        let (generation, voters) = (cluster.plan(3).generation, voters.to_vec());
        cluster.change(Change::SetVoters(SetVoters { region_id: 3, generation, voters, pin: 0 }))
    };
    let step = |cluster: &Cluster, row: Option<&raft::ReplicaRow>, has_data, awaits_parent| {
        replicas::next(&cluster.tables, id(1), RegionId(3), Held { row, has_data, awaits_parent })
    };
    assert_eq!(step(&cluster, None, false, false), Some(Step::Found));
    let row = replicas::planned(cluster.plan(3), None);
    let tombstone = raft::ReplicaRow { is_deleted: true, ..row.clone() };
    let removal = Removal { region_id: 3, store_id: 1, replica_id: 1, index: 5 };

    set(&mut cluster, &[2, 3, 4]).unwrap();
    assert_eq!(step(&cluster, Some(&row), true, false), Some(Step::Run));
    assert_eq!(step(&cluster, None, false, true), None);
    assert_eq!(step(&cluster, None, false, false), Some(Step::RecordDeletion(1)));
    cluster.change(Change::RecordRemoval(removal)).unwrap();
    assert_eq!(step(&cluster, Some(&row), true, false), Some(Step::Delete));
    cluster.tables.stores.get_mut(&id(1)).unwrap().accept_missing = vec![1];
    assert_eq!(step(&cluster, Some(&row), true, false), Some(Step::Run), "it was not drained");
    cluster.tables.stores.get_mut(&id(1)).unwrap().accept_missing.clear();
    assert!(set(&mut cluster, &[1, 2, 3]).is_err(), "it still holds the old replica");
    cluster.change(Change::RecordDeletion(removal)).unwrap();
    assert_eq!(step(&cluster, Some(&tombstone), false, false), None);

    set(&mut cluster, &[1, 2, 3]).unwrap();
    assert_eq!(step(&cluster, Some(&tombstone), false, false), Some(Step::Fetch));
    assert_eq!(cluster.plan(3).min_index, 5);
    // Copies of the first replica's commands arrive while the second is leaving.
    cluster.grow(5);
    set(&mut cluster, &[2, 3, 5]).unwrap();
    let before = cluster.tables.clone();
    cluster.change(Change::RecordRemoval(removal)).unwrap();
    cluster.change(Change::RecordDeletion(removal)).unwrap();
    assert_eq!(cluster.tables, before);
}

#[test]
fn a_store_gives_up_only_a_few_surplus_replicas_at_a_time() {
    let mut cluster = Cluster::new(3, 12);
    for plan in cluster.tables.plans.values_mut().filter(|plan| plan.replicas == 3) {
        plan.replicas = 1;
    }
    // Each of the twelve regions leaves two of the three stores.
    let first = decide(&cluster.tables, &cluster.observed, LIMITS);
    let changes = first.iter().filter(|it| matches!(it, Action::SetVoters(..))).count();
    assert!((4..=6).contains(&changes), "{first:?}");
    cluster.settle();
    let mut plans = cluster.tables.plans.values().filter(|plan| plan.replicas == 1);
    assert!(plans.clone().count() == 12 && plans.all(|plan| voters(plan).len() == 1));
}
