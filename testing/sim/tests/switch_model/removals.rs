//! Model checks for removing and replacing a store, with a counterexample for each disabled rule.
//!
//! A removal retires the store, ends the eventual period with a seal, demotes the store and removes it. A store that
//! is declared dead may only be partitioned, so it keeps accepting writes and may return at any time.
//!
//! Each test states its bounds: the requests, the switches, the length of the log and a [`Budget`] of events.

use super::membership::Request;
use super::model::SwitchModel;
use super::properties::Reach::{
    ChangeDuringSeal, EventualAgain, GivenUp, Quarantine, RemovedWithItsWrite,
    RemovedWithoutItsWrite, ReplacementWrites,
};
use super::rules::Rule;
use super::switches::{EVENTUAL, NONE, STRONG, STRONG_WITHOUT, caught, eventual, from, holds};
use super::world::{Budget, Set, store};
use rdb_types::Mode;

const LIVE: Request = Request::Remove { replica: 2, missing: Set(0) };
const DEAD: Request = Request::Remove { replica: 2, missing: Set(1 << 2) };
const REPLACEMENT: Request = Request::Join { replica: 3, votes: true, replaces: Some(2) };

const WRITE: Budget = Budget { writes: 1, ..NONE };
const PARTITION: Budget = Budget { losses: 1, ..WRITE };

/// Clients write at the store that leaves.
fn with(requests: &[Request], mut model: SwitchModel) -> SwitchModel {
    model.requests = requests.to_vec();
    model.writers = vec![2];
    model
}

/// The store that leaves does not vote, so its removal has no demotion.
fn learner(mut model: SwitchModel) -> SwitchModel {
    model.founders.voters.remove(&store(2));
    model
}

/// The followers that stay neither lag nor lose messages. The store that leaves still does both.
fn prompt(mut model: SwitchModel) -> SwitchModel {
    model.prompt = Set::one(1).with(Set::one(3));
    model
}

#[test]
fn a_live_store_leaves_during_a_switch_to_strong() {
    let model = with(&[LIVE], eventual(&[STRONG], 7, WRITE));
    holds(model, &[RemovedWithItsWrite, ChangeDuringSeal]);
}

#[test]
fn a_live_store_leaves_during_a_switch_to_eventual() {
    let model = with(&[LIVE], from(Mode::Strong, &[EVENTUAL], 6, WRITE));
    holds(model, &[RemovedWithItsWrite]);
}

/// The log is too short for both an aborted seal and the removal that follows the next one.
#[test]
fn a_live_store_leaves_during_a_cancelled_switch() {
    let model = with(&[LIVE], eventual(&[STRONG, EVENTUAL], 4, WRITE));
    holds(prompt(learner(model)), &[RemovedWithItsWrite, GivenUp, EventualAgain]);
}

#[test]
fn a_live_store_leaves_during_a_switch_that_may_leave_it_out() {
    let model = with(&[LIVE], eventual(&[STRONG_WITHOUT], 5, PARTITION));
    holds(prompt(model), &[RemovedWithItsWrite, RemovedWithoutItsWrite]);
}

#[test]
fn a_live_learner_leaves_during_a_switch_that_may_leave_it_out() {
    let model = with(&[LIVE], eventual(&[STRONG_WITHOUT], 4, PARTITION));
    holds(prompt(learner(model)), &[RemovedWithItsWrite, RemovedWithoutItsWrite]);
}

#[test]
fn a_live_store_leaves_with_a_crash() {
    let left = Budget { crashes: 1, ..WRITE };
    holds(with(&[LIVE], eventual(&[], 5, left)), &[RemovedWithItsWrite]);
}

#[test]
fn the_leader_leaves() {
    let leader = Request::Remove { replica: 0, missing: Set(0) };
    let mut model = with(&[leader], eventual(&[], 5, Budget { writes: 2, ..NONE }));
    model.writers = vec![0, 1];
    holds(model, &[RemovedWithItsWrite]);
}

#[test]
fn a_dead_store_is_removed_during_a_switch_to_strong() {
    let model = with(&[DEAD], eventual(&[STRONG], 4, PARTITION));
    holds(prompt(learner(model)), &[RemovedWithItsWrite, RemovedWithoutItsWrite, Quarantine]);
}

#[test]
fn a_dead_store_is_removed_during_a_switch_to_eventual() {
    let model = with(&[DEAD], from(Mode::Strong, &[EVENTUAL], 6, PARTITION));
    holds(model, &[RemovedWithItsWrite, RemovedWithoutItsWrite, Quarantine]);
}

#[test]
fn a_dead_store_is_removed_with_a_crash() {
    let left = Budget { crashes: 1, ..PARTITION };
    holds(prompt(learner(with(&[DEAD], eventual(&[], 4, left)))), &[RemovedWithoutItsWrite]);
}

#[test]
fn a_dead_store_is_removed_with_a_delayed_message() {
    let left = Budget { late: 1, ..PARTITION };
    holds(with(&[DEAD], eventual(&[], 5, left)), &[RemovedWithoutItsWrite]);
}

#[test]
fn a_store_is_declared_dead_while_it_drains() {
    let left = Budget { aborts: 1, ..PARTITION };
    let model = with(&[LIVE, DEAD], eventual(&[], 6, left));
    holds(prompt(learner(model)), &[RemovedWithoutItsWrite, GivenUp]);
}

#[test]
fn a_dead_store_is_replaced() {
    let mut model = with(&[DEAD, REPLACEMENT], eventual(&[], 7, PARTITION));
    model.writers = vec![2, 3];
    holds(model, &[RemovedWithoutItsWrite, ReplacementWrites]);
}

/// No message is lost, so the store that was declared dead takes part in the seal.
#[test]
fn a_dead_store_is_replaced_during_a_switch_to_strong() {
    let mut model = with(&[DEAD, REPLACEMENT], eventual(&[STRONG], 7, WRITE));
    model.writers = vec![2, 3];
    holds(prompt(learner(model)), &[RemovedWithItsWrite, ReplacementWrites, ChangeDuringSeal]);
}

#[test]
fn a_dead_store_is_replaced_during_a_switch_to_eventual() {
    let model = from(Mode::Strong, &[EVENTUAL], 7, PARTITION);
    let mut model = with(&[DEAD, REPLACEMENT], model);
    model.writers = vec![2, 3];
    holds(prompt(model), &[RemovedWithoutItsWrite, ReplacementWrites, Quarantine]);
}

#[test]
fn a_removal_before_the_fence_is_caught() {
    let model = with(&[DEAD], eventual(&[], 3, WRITE));
    caught(Rule::RemoveAfterFence, model);
}

#[test]
fn a_removal_before_the_store_has_quarantined_is_caught() {
    let model = with(&[LIVE], eventual(&[STRONG_WITHOUT], 5, PARTITION));
    caught(Rule::RemoveAfterCatchUp, model);
}

/// The server once polled first. A seal then left out a learner that had counted as caught up, and the learner was
/// removed before it quarantined its write.
#[test]
fn a_removal_after_a_stale_poll_is_caught() {
    let model = with(&[LIVE], eventual(&[STRONG_WITHOUT], 4, PARTITION));
    caught(Rule::PollAfterRead, prompt(learner(model)));
}

#[test]
fn a_write_at_a_retired_store_is_caught() {
    let model = with(&[LIVE], eventual(&[], 5, WRITE));
    caught(Rule::RetiredRejectsWrites, model);
}

#[test]
fn a_removal_that_relies_on_an_aborted_seal_is_caught() {
    let model = with(&[LIVE], eventual(&[STRONG, EVENTUAL], 4, WRITE));
    caught(Rule::FenceDueWhileSealing, learner(model));
}

#[test]
fn a_drain_without_the_leaving_store_is_caught() {
    let model = with(&[LIVE], eventual(&[], 3, PARTITION));
    caught(Rule::LeaverTakesPart, learner(model));
}
