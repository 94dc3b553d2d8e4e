//! Model checks for tombstone collection and the initial state of a joining store, with a counterexample for each
//! disabled rule.
//!
//! One key starts with a value, is deleted, and may be written again. There are three replicas, or two and one that
//! joins. Collection depends on what each replica knows about the others, so the model includes reports, GC
//! watermarks and delayed anti-entropy syncs. The switch model covers sealing. Here a seal is a single step that
//! affects epochs and excluded stores.
//!
//! | File | Contents |
//! |---|---|
//! | `gc/world.rs` | state and event budget |
//! | `gc/model.rs` | actions |
//! | `gc/replica.rs` | state transitions |
//! | `gc/properties.rs` | safety and reachability properties |
//!
//! A replica may act on its last received report at any time, however old the report is. This is more permissive
//! than the server, which keeps complete rounds of reports. An anti-entropy sync may also start at any time, even
//! if the log entries are still available. Log truncation therefore makes no difference and is omitted.

#[path = "gc/model.rs"]
mod model;
#[path = "gc/properties.rs"]
mod properties;
#[path = "gc/replica.rs"]
mod replica;
#[path = "gc/world.rs"]
mod world;

use crate::log::voters;
use crate::rules::{Rule, Rules};
use crate::world::Set;
use model::GcModel;
use properties::Reach;
use world::Budget;

/// An empty event budget.
const NONE: Budget =
    Budget { puts: 0, deletions: 0, late: 0, crashes: 0, joins: 0, aborts: 0, turns: 0 };

const DELETED: Budget = Budget { deletions: 1, ..NONE };

const RACE: Budget = Budget { puts: 1, ..DELETED };

fn holds(mut model: GcModel, reach: &[Reach]) {
    model.reach = reach.to_vec();
    super::holds(model);
}

fn caught(rule: Rule, mut model: GcModel) {
    model.rules = Rules::without(rule);
    super::caught(rule, model);
}

/// Two initial members, joined by `new`. Its id matters, because it breaks ties between concurrent writes.
fn joined_by(new: u8, left: Budget) -> GcModel {
    let mut model = GcModel::new(Budget { joins: 1, ..left });
    model.founders = voters((0..3).filter(|who| *who != new));
    model
}

/// A seal is aborted: the epoch changes, but the eventual period continues.
fn given_up(left: Budget) -> GcModel {
    let mut model = GcModel::new(Budget { aborts: 1, ..left });
    model.deleters = vec![0];
    model.writers = vec![1];
    model
}

/// The last store writes, and a seal may exclude it.
fn left_out() -> GcModel {
    let mut model = GcModel::new(Budget { turns: 1, ..RACE });
    model.may_be_missing = Set::one(2);
    model
}

#[test]
fn a_deletion_and_a_write_that_race() {
    holds(GcModel::new(RACE), &[Reach::Forgotten, Reach::ForgottenHere]);
}

#[test]
fn two_deletions_and_a_write() {
    let left = Budget { deletions: 2, ..RACE };
    let mut model = GcModel::new(left);
    model.deleters = vec![0];
    model.writers = vec![1];
    holds(model, &[Reach::Forgotten, Reach::ForgottenHere]);
}

#[test]
fn a_copy_that_comes_late() {
    let left = Budget { late: 1, ..RACE };
    holds(GcModel::new(left), &[Reach::Forgotten, Reach::ForgottenHere]);
}

#[test]
fn a_deletion_and_a_crash() {
    let left = Budget { crashes: 1, late: 1, ..RACE };
    let mut model = GcModel::new(left);
    model.deleters = vec![0];
    model.writers = vec![1];
    holds(model, &[Reach::Forgotten, Reach::ForgottenHere]);
}

#[test]
fn a_store_with_the_lowest_id_joins() {
    holds(joined_by(0, RACE), &[Reach::Forgotten, Reach::ForgottenHere, Reach::NewOneWrites]);
}

#[test]
fn a_store_with_the_highest_id_joins() {
    holds(joined_by(2, RACE), &[Reach::Forgotten, Reach::ForgottenHere, Reach::NewOneWrites]);
}

#[test]
fn a_store_joins_and_a_copy_comes_late() {
    let model = joined_by(0, Budget { late: 1, ..RACE });
    holds(model, &[Reach::Forgotten, Reach::ForgottenHere, Reach::NewOneWrites]);
}

#[test]
fn a_store_joins_and_a_process_dies() {
    let mut model = joined_by(0, Budget { crashes: 1, ..RACE });
    model.deleters = vec![1];
    model.writers = vec![0];
    holds(model, &[Reach::Forgotten, Reach::ForgottenHere, Reach::NewOneWrites]);
}

#[test]
fn a_seal_that_is_given_up() {
    let left = Budget { late: 1, ..RACE };
    holds(given_up(left), &[Reach::Forgotten, Reach::ForgottenHere]);
}

#[test]
fn a_seal_that_leaves_a_store_out() {
    holds(left_out(), &[Reach::Forgotten, Reach::ForgottenHere, Reach::CameBack]);
}

#[test]
fn that_all_have_seen_it_is_not_enough() {
    caught(Rule::OwnCoversReports, GcModel::new(RACE));
}

#[test]
fn a_learner_that_need_not_report_is_caught() {
    caught(Rule::LearnersReport, joined_by(0, RACE));
}

#[test]
fn a_report_of_a_newer_log_that_counts_is_caught() {
    caught(Rule::ReportOfLog, joined_by(0, RACE));
}

#[test]
fn a_report_that_is_newer_than_it_says_is_caught() {
    caught(Rule::IndexAfterVector, joined_by(0, RACE));
}

#[test]
fn replicas_of_an_older_index_are_caught() {
    caught(Rule::ReplicasOfIndex, joined_by(0, RACE));
}

#[test]
fn a_copy_from_before_a_drop_that_is_merged_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::FloorRefuses, GcModel::new(left));
}

#[test]
fn a_floor_that_is_looked_at_too_early_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::FloorAtMerge, GcModel::new(left));
}

#[test]
fn a_floor_that_a_crash_costs_is_caught() {
    let left = Budget { late: 1, crashes: 1, ..DELETED };
    caught(Rule::FloorWithDrop, GcModel::new(left));
}

#[test]
fn a_copy_without_its_floor_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::FloorComesAlong, joined_by(2, left));
}

#[test]
fn a_copy_that_brings_no_stamps_is_caught() {
    caught(Rule::StampsGoOn, joined_by(0, RACE));
}

#[test]
fn what_leaves_unsynced_is_caught() {
    let left = Budget { crashes: 1, ..DELETED };
    caught(Rule::SyncBeforeSending, GcModel::new(left));
}

#[test]
fn a_copy_from_before_the_store_was_named_is_caught() {
    caught(Rule::CopyAfterNamed, joined_by(2, DELETED));
}

#[test]
fn a_new_store_that_goes_by_the_log_is_caught() {
    caught(Rule::NewTakesCopy, joined_by(2, DELETED));
}
