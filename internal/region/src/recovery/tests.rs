use super::*;
use crate::meta::MetaState;
use crate::placement::{self, voters};
use rdb_proto::kv;
use rdb_proto::raft::change_placement::{Change, SetReplicas};
use rdb_proto::raft::{BootstrapConfig, Member, RegionDescriptor, SurvivorReport};
use rdb_raft::log_id;
use rdb_storage::{Engine, MemoryEngine};
use rdb_types::{Mode, RegionId};

const DEFAULT: NamespaceId = NamespaceId::DEFAULT;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn change(tables: &mut MetaState, change: Change) {
    tables.change_placement(&raft::ChangePlacement { change: Some(change) }).unwrap();
}

/// Three stores. `default` is in region 2, and namespace 2 in region 3.
fn tables() -> MetaState {
    let member = |store_id| Member { store_id, ..Member::default() };
    let region = |id| RegionDescriptor { id, ..RegionDescriptor::default() };
    let (members, regions) = ([1, 2, 3].map(member).into(), [1, 2].map(region).into());
    let mut tables = MetaState::default();
    tables.init_cluster(&BootstrapConfig {
        members,
        regions,
        wire_version: rdb_proto::WIRE_VERSION,
        ..BootstrapConfig::default()
    });
    for row in tables.stores.values_mut() {
        row.registered = true;
    }
    let (name, replicas) = ("own".to_owned(), Some(1));
    tables
        .create_namespace(&raft::CreateNamespaceCommand { name, replicas, ..Default::default() })
        .unwrap();
    tables
}

fn replica((id, home_id): (u64, u64), (last_term, last_index): (u64, u64), ids: &[u32]) -> Replica {
    let held = |id: &u32| Held { id: *id, mode: kv::Mode::Strong.into(), ..Held::default() };
    Replica {
        descriptor: Some(placement::descriptor(id, home_id)),
        last_term,
        last_index,
        term: last_term,
        namespaces: ids.iter().map(held).collect(),
        ..Replica::default()
    }
}

fn report(store_id: u32, mut replicas: Vec<Replica>) -> SurvivorReport {
    replicas.push(replica((1, 0), (1, 10), &[]));
    SurvivorReport { store_id, replicas, ..SurvivorReport::default() }
}

/// Returns the plan, and rewrites the tables.
fn recover(tables: &mut MetaState, reports: &[SurvivorReport]) -> Plan {
    let plan = Plan::new(reports, tables);
    tables.recover(&plan.command(reports, tables, "new".to_owned())).unwrap();
    for row in tables.namespaces.values() {
        let planned = voters(&tables.plans[&tables.regions_of(row)[0]]);
        assert!(!planned.is_empty() && planned.is_subset(&tables.voters()), "{row:?}");
    }
    plan
}

#[test]
fn the_highest_term_wins_and_a_lost_namespace_gets_a_new_region() {
    let mut tables = tables();
    let reports = [
        report(1, vec![replica((2, 0), (4, 900), &[1])]),
        report(2, vec![replica((2, 0), (5, 800), &[1, 7])]),
    ];
    let plan = recover(&mut tables, &reports);
    let region = &plan.regions[&RegionId(2)];
    assert_eq!(region.stores, [store(2), store(1)]);
    assert!(region.term > 5 && region.index > 900);
    assert_eq!(Vec::from_iter(plan.lost.iter().map(|row| &*row.name)), ["own"]);
    assert!(tables.is_deleted_region(RegionId(3)));
    let new = &tables.plans[&RegionId(tables.namespace("own").unwrap().region_id)];
    assert_eq!((new.id, new.replicas, new.founders.len()), (4, 1, 1));
    assert_eq!(tables.namespace("recovered-7").unwrap().region_id, 0);
    assert_eq!(tables.cluster.unwrap().next_namespace_id, 8);
}

#[test]
fn a_child_that_the_map_lacks_outranks_a_parent_with_a_longer_log() {
    let mut tables = tables();
    let reports = [
        report(1, vec![replica((2, 0), (4, 900), &[1]), replica((3, 0), (1, 5), &[2])]),
        report(2, vec![replica((2, 0), (4, 800), &[]), replica((9, 2), (4, 850), &[1])]),
    ];
    let plan = recover(&mut tables, &reports);
    assert!(plan.lost.is_empty());
    assert_eq!(plan.stores_of(RegionId(9)), [store(2), store(1)]);
    assert_eq!(tables.namespaces[&DEFAULT].region_id, 9);
    let child = &tables.plans[&RegionId(9)];
    assert_eq!((child.home_id, child.namespace_id), (2, DEFAULT.0));
    assert_eq!(tables.placement().next_region_id, 10);
}

#[test]
fn a_parent_that_missed_the_split_stands_in_for_the_lost_child() {
    let mut tables = tables();
    let set = SetReplicas { namespace: "default".to_owned(), replicas: 2 };
    change(&mut tables, Change::SetReplicas(set));
    let split = raft::Split {
        namespace_id: 1,
        child_id: 4,
        index: 950,
        voters: vec![2, 3],
        ..Default::default()
    };
    let finish = raft::change_placement::FinishSplit { split: Some(split.clone()) };
    let unfinished = tables.clone();
    change(&mut tables, Change::FinishSplit(finish));
    let own = replica((3, 0), (1, 5), &[2]);
    let plan =
        recover(&mut tables, &[report(1, vec![replica((2, 0), (4, 900), &[1]), own.clone()])]);
    assert!(plan.lost.is_empty() && plan.replays(store(1), RegionId(2)));

    let engine = MemoryEngine::new();
    let mut parent = RegionState::empty(placement::descriptor(2, 0));
    parent.applied = Some(log_id(4, 900));
    parent.namespaces.insert(DEFAULT, NamespaceState::new(Mode::Strong));
    let load = |id, home| RegionState::load(placement::descriptor(id, home), &engine).unwrap();
    engine.write(&complete_splits(&engine, store(1), &plan, parent).unwrap()).unwrap();
    assert_eq!(load(2, 0).splits[&DEFAULT].child_id, 4);
    let (region, nodes) = (&plan.regions[&RegionId(4)], [(1, Default::default())]);
    let members =
        Membership::new(vec![[1].into()], std::collections::BTreeMap::from(nodes)).unwrap();
    // The second time is the repeat after an interruption.
    for _ in 0..2 {
        engine.write(&take_over(store(1), region, members.clone(), load(4, 2))).unwrap();
        let child = load(4, 2);
        assert!(child.namespaces.contains_key(&DEFAULT));
        assert_eq!(child.applied, Some(log_id(region.term, region.index)));
        assert_eq!((child.revision, child.members().voters), (REVISION_GAP, [store(1)].into()));
    }

    // A parent that has applied the split cannot stand in, even if the map does not show it yet.
    let mut tables = unfinished;
    let parent = Replica { splits: vec![split], ..replica((2, 0), (4, 990), &[]) };
    let plan = recover(&mut tables, &[report(1, vec![parent, own])]);
    assert_eq!(Vec::from_iter(plan.lost.iter().map(|row| row.id)), [DEFAULT.0]);
    assert_eq!(tables.plans[&RegionId(tables.namespaces[&DEFAULT].region_id)].home_id, 0);
}

#[test]
fn unapplied_entries_count_until_a_seal_that_left_the_replica_out() {
    let mut state = RegionState::empty(placement::descriptor(2, 0));
    let mut apply = |kind| predict(&mut state, store(1), raft::Command { kind: Some(kind) });
    let mode = kv::Mode::Eventual.into();
    assert!(apply(Kind::InstallNamespace(raft::InstallNamespace {
        shard: None,
        namespace_id: 5,
        mode,
        first_epoch: 0
    })));
    assert!(apply(Kind::SplitOff(raft::SplitOff { namespace_id: 5, child_id: 9 })));
    assert_eq!(state.splits[&NamespaceId(5)].child_id, 9);

    for (participant, may_continue) in [(2, false), (1, true)] {
        let namespace = state.namespaces.get_mut(&NamespaceId(5)).unwrap();
        namespace.sealing =
            Some(crate::state::Sealing { participants: [store(participant)].into() });
        let digest = namespace.digest.to_bytes().to_vec().into();
        let seal =
            raft::Seal { participants: vec![participant as u32], digest, ..Default::default() };
        let (expected_epoch, step) = (namespace.epoch.0, Some(Step::Seal(seal)));
        let step = raft::SwitchStep { namespace_id: 5, attempt: 1, expected_epoch, step };
        let command = raft::Command { kind: Some(Kind::SwitchStep(step)) };
        assert_eq!(predict(&mut state, store(1), command), may_continue);
        assert_eq!(state.is_strong(NamespaceId(5)), may_continue);
    }
}
