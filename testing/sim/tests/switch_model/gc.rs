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

mod model;
mod properties;
mod replica;
mod world;

use crate::switch_model::log::voters;
use crate::switch_model::rules::{Rule, Rules};
use crate::switch_model::world::Set;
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
fn with_excluded_store() -> GcModel {
    let mut model = GcModel::new(Budget { turns: 1, ..RACE });
    model.may_be_missing = Set::one(2);
    model
}

#[test]
fn a_deletion_and_a_write_that_race() {
    holds(GcModel::new(RACE), &[Reach::CollectedEverywhere, Reach::CollectedSomewhere]);
}

#[test]
fn two_deletions_and_a_write() {
    let left = Budget { deletions: 2, ..RACE };
    let mut model = GcModel::new(left);
    model.deleters = vec![0];
    model.writers = vec![1];
    holds(model, &[Reach::CollectedEverywhere, Reach::CollectedSomewhere]);
}

#[test]
fn delayed_sync() {
    let left = Budget { late: 1, ..RACE };
    holds(GcModel::new(left), &[Reach::CollectedEverywhere, Reach::CollectedSomewhere]);
}

#[test]
fn a_deletion_and_a_crash() {
    let left = Budget { crashes: 1, late: 1, ..RACE };
    let mut model = GcModel::new(left);
    model.deleters = vec![0];
    model.writers = vec![1];
    holds(model, &[Reach::CollectedEverywhere, Reach::CollectedSomewhere]);
}

#[test]
fn a_store_with_the_lowest_id_joins() {
    holds(
        joined_by(0, RACE),
        &[Reach::CollectedEverywhere, Reach::CollectedSomewhere, Reach::JoinerWrites],
    );
}

#[test]
fn a_store_with_the_highest_id_joins() {
    holds(
        joined_by(2, RACE),
        &[Reach::CollectedEverywhere, Reach::CollectedSomewhere, Reach::JoinerWrites],
    );
}

#[test]
fn join_with_delayed_sync() {
    let model = joined_by(0, Budget { late: 1, ..RACE });
    holds(model, &[Reach::CollectedEverywhere, Reach::CollectedSomewhere, Reach::JoinerWrites]);
}

#[test]
fn a_store_joins_and_a_process_dies() {
    let mut model = joined_by(0, Budget { crashes: 1, ..RACE });
    model.deleters = vec![1];
    model.writers = vec![0];
    holds(model, &[Reach::CollectedEverywhere, Reach::CollectedSomewhere, Reach::JoinerWrites]);
}

#[test]
fn aborted_seal() {
    let left = Budget { late: 1, ..RACE };
    holds(given_up(left), &[Reach::CollectedEverywhere, Reach::CollectedSomewhere]);
}

#[test]
fn a_seal_that_leaves_a_store_out() {
    holds(
        with_excluded_store(),
        &[Reach::CollectedEverywhere, Reach::CollectedSomewhere, Reach::CameBack],
    );
}

#[test]
fn collecting_before_covering_all_reports_is_caught() {
    caught(Rule::OwnCoversReports, GcModel::new(RACE));
}

#[test]
fn a_learner_that_need_not_report_is_caught() {
    caught(Rule::LearnersReport, joined_by(0, RACE));
}

#[test]
fn counting_a_report_from_a_later_log_index_is_caught() {
    caught(Rule::ReportOfLog, joined_by(0, RACE));
}

#[test]
fn report_vector_newer_than_its_index_is_caught() {
    caught(Rule::IndexAfterVector, joined_by(0, RACE));
}

#[test]
fn membership_older_than_the_index_is_caught() {
    caught(Rule::ReplicasOfIndex, joined_by(0, RACE));
}

#[test]
fn merging_a_sync_below_the_gc_watermark_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::WatermarkRejectsOldSync, GcModel::new(left));
}

#[test]
fn gc_watermark_checked_too_early_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::WatermarkCheckedAtMerge, GcModel::new(left));
}

#[test]
fn gc_watermark_lost_in_a_crash_is_caught() {
    let left = Budget { late: 1, crashes: 1, ..DELETED };
    caught(Rule::WatermarkPersistedWithGc, GcModel::new(left));
}

#[test]
fn snapshot_without_gc_watermark_is_caught() {
    let left = Budget { late: 1, ..DELETED };
    caught(Rule::SnapshotCarriesWatermark, joined_by(2, left));
}

#[test]
fn snapshot_without_last_timestamp_is_caught() {
    caught(Rule::SnapshotCarriesTimestamp, joined_by(0, RACE));
}

#[test]
fn sending_unsynced_writes_is_caught() {
    let left = Budget { crashes: 1, ..DELETED };
    caught(Rule::SyncBeforeSending, GcModel::new(left));
}

#[test]
fn snapshot_from_before_the_join_is_caught() {
    caught(Rule::SnapshotAfterJoin, joined_by(2, DELETED));
}

#[test]
fn joining_without_a_snapshot_is_caught() {
    caught(Rule::JoinerStartsFromSnapshot, joined_by(2, DELETED));
}
