//! Model checks for a store that joins during a mode switch, with a counterexample for each disabled rule.
//!
//! A log entry adds the store as a learner. The store starts from a snapshot taken after that entry, and is then promoted. The
//! GC model (`gc.rs`) covers concurrent collection and shows why the snapshot must be that recent.

use super::log::voters;
use super::membership::Request;
use super::model::SwitchModel;
use super::properties::Reach;
use super::rules::Rule;
use super::switches::{EVENTUAL, NONE, STRONG, caught, eventual, from, holds};
use super::world::{Budget, store};
use rdb_server::peer::desired_state::DesiredMode;
use rdb_types::Mode;

/// Two initial members, and a third that may join.
fn of_two(mut model: SwitchModel, votes: bool) -> SwitchModel {
    model.founders = voters([0, 1]);
    model.requests = vec![Request::Join { replica: 2, votes, replaces: None }];
    model
}

#[test]
fn a_voter_that_joins_anywhere() {
    let left = Budget { writes: 2, ..NONE };
    let model = of_two(eventual(&[STRONG], 4, left), true);
    holds(
        model,
        &[Reach::StrongWithWritesOfTwo, Reach::StrongWithJoinerWrite, Reach::ChangeDuringSeal],
    );
}

#[test]
fn a_learner_that_joins_a_region_which_changes_its_leader() {
    let left = Budget { writes: 1, elections: 1, ..NONE };
    let mut model = of_two(eventual(&[STRONG], 4, left), false);
    model.writers = vec![2];
    holds(model, &[Reach::StrongWithJoinerWrite]);
}

#[test]
fn a_store_that_joins_while_processes_die() {
    let left = Budget { writes: 1, crashes: 1, ..NONE };
    let mut model = of_two(eventual(&[STRONG], 4, left), true);
    model.writers = vec![2];
    holds(model, &[Reach::StrongWithJoinerWrite]);
}

#[test]
fn join_during_an_aborted_seal() {
    let left = Budget { writes: 1, aborts: 1, ..NONE };
    let mut model = of_two(eventual(&[STRONG], 5, left), true);
    model.writers = vec![2];
    holds(model, &[Reach::StrongWithJoinerWrite, Reach::GivenUp]);
}

#[test]
fn join_with_a_delayed_snapshot() {
    let left = Budget { writes: 1, late: 1, ..NONE };
    let mut model = of_two(eventual(&[STRONG, EVENTUAL], 4, left), true);
    model.writers = vec![0, 2];
    holds(model, &[Reach::StrongWithJoinerWrite, Reach::EventualAgain]);
}

#[test]
fn a_store_that_joins_between_strong_and_eventual() {
    let left = Budget { writes: 1, puts: 1, ..NONE };
    let mut model = of_two(from(Mode::Strong, &[EVENTUAL, STRONG], 5, left), true);
    model.writers = vec![2];
    holds(model, &[Reach::StrongWithJoinerWrite, Reach::StrongWrite]);
}

#[test]
fn seal_without_learners_is_caught() {
    let left = Budget { writes: 1, ..NONE };
    let model = of_two(eventual(&[STRONG], 3, left), false);
    caught(Rule::LearnersTakePart, model);
}

#[test]
fn writes_before_membership_are_caught() {
    let left = Budget { writes: 1, ..NONE };
    let model = of_two(eventual(&[STRONG], 3, left), true);
    caught(Rule::WritesAfterJoin, model);
}

/// The switch may exclude the joining store if it does not respond.
#[test]
fn a_new_store_that_may_be_missing() {
    let left = Budget { writes: 1, losses: 1, ..NONE };
    let mut model = of_two(eventual(&[], 3, left), false);
    model.desired_modes =
        vec![DesiredMode { target: Mode::Strong, attempt: 1, accept_missing: [store(2)].into() }];
    model.writers = vec![2];
    holds(model, &[Reach::StrongWithJoinerWrite, Reach::Quarantine]);
}
