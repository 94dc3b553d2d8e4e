//! Tests the choice of membership steps.

use super::*;
use rdb_proto::raft::{MemberState, StoreRow};

fn id(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

/// Stores 1 to 3 vote and have caught up. Store 1 leads.
fn three_voters() -> (MetaState, Region) {
    let ids: BTreeSet<StoreId> = (1..=3).map(id).collect();
    let tables = MetaState {
        stores: ids.iter().map(|id| (*id, StoreRow::default())).collect(),
        ..MetaState::default()
    };
    let region = Region {
        me: id(1),
        health: ids.iter().map(|id| (*id, Health::CaughtUp)).collect(),
        members: Members { voters: ids.clone(), all: ids },
        last_change: None,
        is_joint: false,
        is_sealing: false,
        has_eventual: false,
        retired: BTreeSet::new(),
        fences_due: Vec::new(),
        data_replicas: None,
    };
    (tables, region)
}

fn set(tables: &mut MetaState, store: u64, state: MemberState) -> &mut StoreRow {
    let row = tables.stores.entry(id(store)).or_default();
    row.set_state(state);
    row
}

/// The next step of a region that every store holds, whose plan has the voters of the store table.
fn next(tables: &MetaState, region: &Region) -> Next {
    let mut tables = MetaState { cluster: Some(Default::default()), ..tables.clone() };
    tables.cluster.as_mut().unwrap().regions.push(Default::default());
    tables.plan_first_regions(&mut Vec::new(), &tables.voters());
    planned::next(&tables, rdb_types::RegionId(0), region)
}

fn wait_reason(tables: &MetaState, region: &Region, store: u64) -> String {
    let mut next = next(tables, region);
    assert_eq!(next.step, None);
    next.waits.remove(&id(store)).unwrap()
}

#[test]
fn a_learner_is_promoted_only_once_it_has_caught_up() {
    let (mut tables, mut region) = three_voters();
    assert!(next(&tables, &region).is_idle());
    set(&mut tables, 4, MemberState::Joining);
    assert_eq!(next(&tables, &region).step, Some(Step::AddLearner(id(4))));
    region.members.all.insert(id(4));
    set(&mut tables, 4, MemberState::Up);
    for health in [Health::Unreachable, Health::Resyncing, Health::Behind(1), Health::Corrupt] {
        region.health.insert(id(4), health);
        assert_eq!(wait_reason(&tables, &region, 4), format!("store 4 {health}"));
    }
    region.health.insert(id(4), Health::CaughtUp);
    region.is_sealing = true;
    assert_eq!(wait_reason(&tables, &region, 4), "a namespace is being sealed");
    region.is_sealing = false;
    assert_eq!(next(&tables, &region).step, Some(Step::Promote(id(4))));
}

#[test]
fn a_store_leaves_only_after_the_fences_and_its_quarantined_writes() {
    let (mut tables, mut region) = three_voters();
    set(&mut tables, 3, MemberState::Leaving);
    assert_eq!(next(&tables, &region).step, Some(Step::Demote(id(3))));
    region.members.voters.remove(&id(3));
    assert_eq!(next(&tables, &region).step, Some(Step::Retire(id(3))));
    region.retired.insert(id(3));
    region.fences_due.push(BTreeSet::new());
    assert!(wait_reason(&tables, &region, 3).contains("not drained"));

    // A later --accept-missing reaches the fences that are still due.
    set(&mut tables, 3, MemberState::Leaving).accept_missing = vec![2];
    assert_eq!(next(&tables, &region).step, Some(Step::Retire(id(3))));

    region.fences_due.clear();
    region.health.insert(id(3), Health::Unreported);
    assert!(wait_reason(&tables, &region, 3).contains("quarantined"));
    region.health.insert(id(3), Health::CaughtUp);
    assert_eq!(next(&tables, &region).step, Some(Step::RemoveLearner(id(3))));
}

#[test]
fn a_voter_stays_while_the_others_would_have_no_quorum() {
    let (mut tables, mut region) = three_voters();
    set(&mut tables, 1, MemberState::Up).non_voting = true;
    region.health.insert(id(2), Health::Unreachable);
    assert!(wait_reason(&tables, &region, 1).contains("no quorum; store 2 does not respond"));
    region.health.insert(id(2), Health::Corrupt);
    assert_eq!(next(&tables, &region).step, Some(Step::TransferLeader(id(3))));
}

#[test]
fn a_leaving_store_hands_over_the_meta_region_without_waiting_for_the_data_regions() {
    let (mut tables, mut region) = three_voters();
    region.data_replicas = Some(region.members.all.clone());
    set(&mut tables, 3, MemberState::Leaving);
    region.members.voters.remove(&id(3));
    assert!(wait_reason(&tables, &region, 3).contains("data regions"));
    set(&mut tables, 1, MemberState::Leaving);
    assert_eq!(next(&tables, &region).step, Some(Step::TransferLeader(id(2))));
}

/// The plan of region 3 moves the replica of store `from` to store 4.
fn planned_move(from: u32) -> (MetaState, Region) {
    use crate::placement::Role;
    let (mut tables, mut region) = three_voters();
    set(&mut tables, 4, MemberState::Up);
    let members = (1..=4).map(|store_id| {
        let role = if store_id == from { Role::Leaving } else { Role::Voter };
        rdb_proto::raft::PlannedReplica { store_id, role: role.into(), ..Default::default() }
    });
    let plan = rdb_proto::raft::RegionPlan {
        replicas: 3,
        members: members.collect(),
        ..Default::default()
    };
    tables.plans.insert(rdb_types::RegionId(3), plan);
    region.has_eventual = true;
    (tables, region)
}

fn planned_step(tables: &MetaState, region: &Region) -> Option<Step> {
    planned::next(tables, rdb_types::RegionId(3), region).step
}

#[test]
fn a_move_exchanges_the_voters_and_removes_the_old_one_only_with_its_help() {
    let (tables, mut region) = planned_move(3);
    assert_eq!(planned_step(&tables, &region), Some(Step::AddLearner(id(4))));
    region.members.all.insert(id(4));
    assert_eq!(planned_step(&tables, &region), None);
    region.health.insert(id(4), Health::CaughtUp);
    region.health.remove(&id(3));
    assert_eq!(planned_step(&tables, &region), Some(Step::Exchange { from: id(3), to: id(4) }));
    region.members.voters = [1, 2, 4].map(id).into();
    assert_eq!(planned_step(&tables, &region), None, "a dead store stays a learner");
    region.health.insert(id(3), Health::CaughtUp);
    assert_eq!(planned_step(&tables, &region), Some(Step::Retire(id(3))));
    region.retired.insert(id(3));
    region.fences_due.push(BTreeSet::new());
    assert_eq!(planned_step(&tables, &region), None);
    region.fences_due.clear();
    region.health.insert(id(3), Health::Unreported);
    assert_eq!(planned_step(&tables, &region), None);
    region.health.insert(id(3), Health::CaughtUp);
    assert_eq!(planned_step(&tables, &region), Some(Step::RemoveLearner(id(3))));
    region.members.all.remove(&id(3));
    assert_eq!(planned_step(&tables, &region), Some(Step::RecordRemoval(id(3))));
}

#[test]
fn a_leader_that_moves_hands_over_first() {
    let (tables, mut region) = planned_move(1);
    region.members.all.insert(id(4));
    region.health.insert(id(4), Health::CaughtUp);
    assert_eq!(planned_step(&tables, &region), Some(Step::TransferLeader(id(2))));
}

#[test]
fn a_leaving_leader_without_a_vote_hands_over_the_meta_region() {
    let (tables, mut region) = planned_move(1);
    region.members = Members { voters: (2..=4).map(id).collect(), all: (1..=4).map(id).collect() };
    region.data_replicas = Some(region.members.all.clone());
    assert_eq!(planned_step(&tables, &region), Some(Step::TransferLeader(id(2))));
}
