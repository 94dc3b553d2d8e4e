//! Model checks for placement, with a counterexample for each disabled rule.
//!
//! A move adds a learner, exchanges two voters, retires the old replica, ends the eventual period with a seal, removes
//! the replica and deletes it. A split needs no seal. In each test, one or two stores may lag, and the others are prompt.

use super::log::voters;
use super::membership::Request::{self, Dedicate, Voters};
use super::model::SwitchModel;
use super::properties::Reach::{
    ChangeDuringSeal, HeirHasOnlyCopy, Placed, Quarantine, RemovedWithItsWrite,
    RemovedWithoutItsWrite, Repaired, ReturnedWrites, StrongWithJoinerWrite,
};
use super::rules::Rule;
use super::switches::{EVENTUAL, NONE, STRONG, STRONG_WITHOUT, caught, eventual, from, holds};
use super::world::{Budget, Set};
use rdb_types::Mode;

const WRITE: Budget = Budget { writes: 1, ..NONE };

/// Replica 2 moves to store 3.
const MOVE: Request = Voters(Set(0b1011));
const WITHOUT: Request = Voters(Set(0b011));
const WITH: Request = Voters(Set(0b111));

/// A region on the first `replicas` stores. Only store 2 lags, and clients write there.
fn placed(replicas: u8, requests: &[Request], model: SwitchModel) -> SwitchModel {
    SwitchModel {
        has_placement: true,
        founders: voters(0..replicas),
        requests: requests.to_vec(),
        writers: vec![2],
        prompt: Set(0b1011),
        ..model
    }
}

#[test]
fn a_replica_moves_while_its_store_crashes() {
    let left = Budget { crashes: 1, ..WRITE };
    holds(placed(3, &[MOVE], eventual(&[], 7, left)), &[Placed, RemovedWithItsWrite]);
}

#[test]
fn a_replica_moves_to_a_store_that_lags() {
    let model = placed(2, &[Voters(Set(0b101))], eventual(&[], 7, WRITE));
    holds(model, &[Placed, StrongWithJoinerWrite]);
}

#[test]
fn a_replica_moves_during_a_switch_to_strong() {
    let model = placed(3, &[MOVE], eventual(&[STRONG], 7, WRITE));
    holds(model, &[Placed, RemovedWithItsWrite, ChangeDuringSeal]);
}

#[test]
fn a_replica_moves_during_a_switch_to_eventual() {
    let model = placed(3, &[MOVE], from(Mode::Strong, &[EVENTUAL], 8, WRITE));
    holds(model, &[Placed, RemovedWithItsWrite]);
}

/// Clients write at the leader, which has to hand over first.
#[test]
fn the_leader_moves() {
    let mut model = placed(3, &[Voters(Set(0b1110))], eventual(&[], 7, WRITE));
    (model.writers, model.prompt) = (vec![0], Set(0b1110));
    holds(model, &[Placed, RemovedWithItsWrite]);
}

/// Any one proposal, command, snapshot or batch of writes may be delayed until after the return.
#[test]
fn a_replica_leaves_and_returns() {
    let left = Budget { late: 1, ..WRITE };
    let model = placed(3, &[WITHOUT, WITH], eventual(&[], 7, left));
    holds(model, &[Placed, RemovedWithItsWrite, ReturnedWrites]);
}

/// The entry that adds the learner may commit after the map lists it as leaving.
#[test]
fn a_new_replica_is_withdrawn() {
    for left in [Budget { late: 1, ..WRITE }, Budget { crashes: 1, ..WRITE }] {
        holds(placed(2, &[WITH, WITHOUT], eventual(&[], 5, left)), &[Placed]);
    }
}

/// The dead store may only be partitioned. It stays a learner until it returns, or the operator gives it up.
#[test]
fn a_dead_voter_is_replaced_before_it_is_removed() {
    let given_up = Request::Remove { replica: 2, missing: Set::one(2) };
    let model = placed(3, &[MOVE, given_up], eventual(&[], 7, Budget { losses: 1, ..WRITE }));
    holds(model, &[Repaired, RemovedWithItsWrite, RemovedWithoutItsWrite]);
}

#[test]
fn a_split_with_a_crash_and_a_delayed_message() {
    let mut model =
        placed(3, &[Dedicate], eventual(&[], 1, Budget { writes: 2, crashes: 1, late: 1, ..NONE }));
    model.writers = vec![0, 2];
    holds(model, &[Placed, HeirHasOnlyCopy]);
}

#[test]
fn a_split_during_a_switch_that_may_leave_a_store_out() {
    let model =
        placed(3, &[Dedicate], eventual(&[STRONG_WITHOUT], 4, Budget { losses: 1, ..WRITE }));
    holds(model, &[Placed, HeirHasOnlyCopy, Quarantine]);
}

#[test]
fn a_replica_that_misses_a_split_leaves_the_child() {
    let model = placed(3, &[Dedicate, WITHOUT], eventual(&[], 6, WRITE));
    holds(model, &[Placed, HeirHasOnlyCopy, RemovedWithItsWrite]);
}

#[test]
fn a_split_while_a_replica_is_added() {
    let model = placed(2, &[WITH, Dedicate, WITH], eventual(&[], 3, WRITE));
    holds(model, &[Placed, HeirHasOnlyCopy]);
}

#[test]
fn a_deletion_before_the_fence_is_caught() {
    caught(Rule::DeleteAfterRemoval, placed(3, &[MOVE], eventual(&[], 3, WRITE)));
}

#[test]
fn a_write_after_the_removal_is_caught() {
    caught(Rule::RetiredUntilReturn, placed(3, &[WITHOUT], eventual(&[], 5, WRITE)));
}

#[test]
fn a_return_from_an_old_snapshot_is_caught() {
    let model = placed(3, &[WITHOUT, WITH], eventual(&[], 6, Budget { late: 1, ..WRITE }));
    caught(Rule::SnapshotAfterRemoval, model);
}

#[test]
fn a_step_meant_for_earlier_members_is_caught() {
    let model = placed(3, &[WITHOUT, WITH], eventual(&[], 7, Budget { late: 1, ..NONE }));
    caught(Rule::StepsNameMembers, model);
}

#[test]
fn a_command_meant_for_an_earlier_replica_is_caught() {
    let left = Budget { late: 1, ..WRITE };
    let model = placed(2, &[WITH, WITHOUT, WITH, WITHOUT], eventual(&[], 2, left));
    caught(Rule::CommandsNameReplica, model);
}

#[test]
fn a_learner_that_is_added_after_its_removal_is_caught() {
    let model = placed(2, &[WITH, WITHOUT], eventual(&[], 1, Budget { late: 1, ..WRITE }));
    caught(Rule::RemovalAfterBarrier, model);
}

#[test]
fn a_deletion_that_a_crash_forgets_is_caught() {
    let model = placed(2, &[WITH, WITHOUT], eventual(&[], 2, Budget { crashes: 1, ..WRITE }));
    caught(Rule::SyncBeforeDeletion, model);
}

#[test]
fn a_child_that_is_called_deleted_before_it_exists_is_caught() {
    let model = placed(3, &[Dedicate, WITHOUT], eventual(&[], 3, WRITE));
    caught(Rule::ChildAwaitsParent, model);
}

#[test]
fn a_snapshot_of_the_parent_that_deletes_the_childs_rows_is_caught() {
    caught(Rule::HeirKeepsRows, placed(3, &[Dedicate], eventual(&[], 1, WRITE)));
}
