//! Model checks for mode switches among three replicas, with a counterexample for each disabled rule.

use super::model::SwitchModel;
use super::properties::Reach;
use super::rules::{Rule, Rules};
use super::world::{self, Budget};
use rdb_server::peer::desired_state::DesiredMode;
use rdb_types::Mode;

pub const STRONG: (Mode, &[u8]) = (Mode::Strong, &[]);
/// Strong, excluding the third replica if it does not respond.
pub const STRONG_WITHOUT: (Mode, &[u8]) = (Mode::Strong, &[2]);
pub const EVENTUAL: (Mode, &[u8]) = (Mode::Eventual, &[]);

/// An empty event budget.
pub const NONE: Budget = Budget {
    writes: 0,
    puts: 0,
    crashes: 0,
    elections: 0,
    losses: 0,
    late: 0,
    aborts: 0,
    corruptions: 0,
};

/// A namespace that starts in `mode` and is switched to each of `desired_modes` in turn, with a log of at most `entries`.
pub fn from(mode: Mode, desired_modes: &[(Mode, &[u8])], entries: u8, left: Budget) -> SwitchModel {
    let desired_modes = (1..).zip(desired_modes).map(|(attempt, (target, missing))| DesiredMode {
        target: *target,
        attempt,
        accept_missing: missing.iter().map(|who| world::store(*who)).collect(),
    });
    SwitchModel::new(mode, desired_modes.collect(), left, entries)
}

pub fn eventual(desired_modes: &[(Mode, &[u8])], entries: u8, left: Budget) -> SwitchModel {
    from(Mode::Eventual, desired_modes, entries, left)
}

/// Asserts that every safety property holds, and that each of `reach` is reached.
pub fn holds(mut model: SwitchModel, reach: &[Reach]) {
    model.reach = reach.to_vec();
    super::holds(model);
}

/// Asserts that a safety property is violated with `rule` disabled.
pub fn caught(rule: Rule, mut model: SwitchModel) {
    model.rules = Rules::without(rule);
    super::caught(rule, model);
}

#[test]
fn a_crash_anywhere() {
    let left = Budget { writes: 2, crashes: 1, ..NONE };
    holds(eventual(&[STRONG], 4, left), &[Reach::StrongWithWritesOfTwo]);
}

#[test]
fn a_leader_that_changes_anywhere() {
    let left = Budget { writes: 2, elections: 1, ..NONE };
    holds(eventual(&[STRONG], 4, left), &[Reach::StrongWithWritesOfTwo]);
}

#[test]
fn delayed_writes_and_snapshots() {
    let left = Budget { writes: 2, late: 1, ..NONE };
    holds(eventual(&[STRONG], 4, left), &[Reach::StrongWithWritesOfTwo]);
}

#[test]
fn a_store_that_may_be_missing() {
    let left = Budget { writes: 2, losses: 1, ..NONE };
    holds(eventual(&[STRONG_WITHOUT], 4, left), &[Reach::Quarantine]);
}

#[test]
fn excluded_store_returns_in_the_next_period() {
    let left = Budget { writes: 1, losses: 1, ..NONE };
    holds(
        eventual(&[STRONG_WITHOUT, EVENTUAL], 3, left),
        &[Reach::Quarantine, Reach::EventualAgain],
    );
}

#[test]
fn a_message_of_a_missing_store_that_comes_late() {
    let left = Budget { writes: 1, losses: 1, late: 1, ..NONE };
    holds(eventual(&[STRONG_WITHOUT], 2, left), &[Reach::Quarantine]);
}

#[test]
fn a_seal_that_takes_too_long() {
    let left = Budget { writes: 1, aborts: 1, ..NONE };
    holds(eventual(&[STRONG], 4, left), &[Reach::GivenUp, Reach::Strong]);
}

#[test]
fn an_answer_or_a_step_that_is_lost() {
    let left = Budget { writes: 1, losses: 1, ..NONE };
    holds(eventual(&[STRONG], 3, left), &[Reach::Strong]);
}

#[test]
fn a_switch_that_is_cancelled_anywhere() {
    let left = Budget { writes: 1, ..NONE };
    holds(
        eventual(&[STRONG, EVENTUAL], 4, left),
        &[Reach::GivenUp, Reach::Strong, Reach::EventualAgain],
    );
}

#[test]
fn strong_and_eventual_and_strong() {
    let left = Budget { writes: 1, puts: 1, ..NONE };
    holds(from(Mode::Strong, &[EVENTUAL, STRONG], 3, left), &[Reach::StrongWrite, Reach::Strong]);
}

#[test]
fn a_crash_on_the_way_to_eventual_and_back() {
    let left = Budget { writes: 1, crashes: 1, ..NONE };
    holds(from(Mode::Strong, &[EVENTUAL, STRONG], 3, left), &[Reach::Strong]);
}

#[test]
fn an_answer_before_its_sync_is_caught() {
    let left = Budget { writes: 1, crashes: 1, ..NONE };
    caught(Rule::SyncBeforeAnswer, eventual(&[STRONG], 2, left));
}

#[test]
fn a_promise_that_does_not_bind_is_caught() {
    let left = Budget { writes: 1, losses: 1, late: 1, ..NONE };
    caught(Rule::PromiseBinds, eventual(&[STRONG_WITHOUT], 2, left));
}

#[test]
fn writes_while_it_is_sealed_are_caught() {
    let left = Budget { writes: 1, ..NONE };
    caught(Rule::ClosedWhileSealed, eventual(&[STRONG], 2, left));
}

#[test]
fn a_message_of_an_old_epoch_that_is_taken_is_caught() {
    let left = Budget { writes: 1, losses: 1, late: 1, ..NONE };
    let desired_modes = [STRONG_WITHOUT, EVENTUAL];
    let mut model = eventual(&desired_modes, 3, left);
    model.writers = vec![2];
    caught(Rule::EpochOnArrival, model);
}

#[test]
fn a_step_of_an_old_epoch_that_counts_is_caught() {
    let left = Budget { writes: 1, losses: 1, aborts: 1, ..NONE };
    caught(Rule::EpochInApply, eventual(&[STRONG], 4, left));
}

#[test]
fn a_step_of_a_cancelled_attempt_that_counts_is_caught() {
    caught(Rule::AttemptInApply, eventual(&[STRONG, EVENTUAL], 2, NONE));
}

#[test]
fn a_strong_write_of_an_old_epoch_that_counts_is_caught() {
    let left = Budget { puts: 1, ..NONE };
    caught(Rule::EpochOfWrites, from(Mode::Strong, &[EVENTUAL], 2, left));
}

#[test]
fn a_seal_one_promise_short_is_caught() {
    let left = Budget { writes: 1, ..NONE };
    caught(Rule::EveryPromise, eventual(&[STRONG], 2, left));
}

#[test]
fn unchecked_fence_is_caught() {
    let left = Budget { writes: 1, losses: 1, ..NONE };
    caught(Rule::FenceChecked, eventual(&[STRONG_WITHOUT], 2, left));
}

#[test]
fn unquarantined_late_writes_are_caught() {
    let left = Budget { writes: 1, losses: 1, ..NONE };
    caught(Rule::Quarantine, eventual(&[STRONG_WITHOUT], 2, left));
}

#[test]
fn snapshot_merged_across_a_seal_is_caught() {
    let left = Budget { writes: 1, losses: 1, late: 1, ..NONE };
    let desired_modes = [STRONG_WITHOUT, EVENTUAL];
    let mut model = eventual(&desired_modes, 3, left);
    model.writers = vec![2];
    caught(Rule::SameTime, model);
}

#[test]
fn sequence_reset_by_a_snapshot_is_caught() {
    let left = Budget { writes: 2, losses: 1, ..NONE };
    let desired_modes = [STRONG_WITHOUT, EVENTUAL];
    let mut model = eventual(&desired_modes, 3, left);
    model.writers = vec![2];
    caught(Rule::SequencesNeverReused, model);
}

#[test]
fn seal_that_does_not_advance_the_clock_is_caught() {
    let left = Budget { writes: 2, puts: 1, ..NONE };
    caught(Rule::SealLiftsTime, eventual(&[STRONG], 3, left));
}

/// The digest reveals the loss on any replica before the namespace becomes strong.
#[test]
fn a_replica_that_lost_a_record() {
    let left = Budget { writes: 1, corruptions: 1, ..NONE };
    holds(eventual(&[STRONG], 3, left), &[Reach::GivenUp, Reach::Strong]);
}

#[test]
fn a_seal_of_replicas_that_differ_is_caught() {
    let left = Budget { writes: 1, corruptions: 1, ..NONE };
    caught(Rule::DigestsCompared, eventual(&[STRONG], 3, left));
}

#[test]
fn a_seal_of_a_minority_is_caught() {
    let left = Budget { losses: 2, ..NONE };
    let alone = (Mode::Strong, &[1, 2][..]);
    caught(Rule::QuorumTakesPart, eventual(&[alone], 2, left));
}

#[test]
fn an_eventual_write_below_a_strong_one_is_caught() {
    let left = Budget { writes: 1, puts: 1, ..NONE };
    caught(Rule::TimestampsExceedStrong, from(Mode::Strong, &[EVENTUAL], 2, left));
}

#[test]
fn leader_awaiting_a_resync_is_caught() {
    let left = Budget { losses: 1, elections: 1, ..NONE };
    caught(Rule::StuckReplicaCannotLead, eventual(&[STRONG_WITHOUT], 2, left));
}

#[test]
fn snapshot_from_before_the_seal_is_caught() {
    let left = Budget { losses: 1, ..NONE };
    caught(Rule::SnapshotAfterSeal, eventual(&[STRONG_WITHOUT], 2, left));
}
