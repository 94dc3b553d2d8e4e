//! Tests that runs are deterministic, invariants hold, planted bugs are caught and failing plans shrink.
//!
//! These runs are short. `make sim` runs many more seeds.

use rdb_sim::bugs::Bug;
use rdb_sim::disk::Point;
use rdb_sim::features::Feature::{self, *};
use rdb_sim::plan::{Fault, Keep, Planned};
use rdb_sim::search::{record_next, resume_from, shrink};
use rdb_sim::world::{Report, RunOptions, run};
use rdb_types::StoreId;
use std::process::Command;

fn short(seed: u64) -> RunOptions {
    let features = [Registers, Sessions, Switched, Switches, Journal, Partitions, Weather, Crashes];
    RunOptions { fault_s: 15, ..RunOptions::only(seed, 3, &features) }
}

/// Runs the features under faults, here and in another process. Both runs must be equal and clean, and exercise them all.
fn check(seed: u64, stores: u64, features: &[Feature]) -> Report {
    let options = RunOptions {
        fault_s: 8,
        ..RunOptions::only(seed, stores, &[features, &[Partitions, Crashes]].concat())
    };
    let (report, command) = (run(&options).unwrap(), options.replay_command());
    assert!(report.violations.is_empty(), "{command}: {:#?}", report.violations);
    assert!(
        features.iter().all(|it| report.exercised.contains(it)),
        "{command}: {:?}",
        report.exercised
    );
    let (is_ok, text) = simulator(command.strip_prefix("rdb-sim ").unwrap());
    assert!(is_ok && text.contains(&format!("trace: {:016x}", report.trace.0)), "{text}");
    report
}

fn simulator(arguments: &str) -> (bool, String) {
    let output =
        Command::new(env!("CARGO_BIN_EXE_rdb-sim")).args(arguments.split(' ')).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_invariants_held(report: &Report) {
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(found.is_empty(), "seed {}: {found:#?}", report.seed);
    // A run in which nothing happened proves nothing.
    assert!(report.tally.acknowledged > 100, "{:?}", report.tally);
    assert!(report.tally.read > 100, "{:?}", report.tally);
    assert!(report.coverage.leaders >= 2, "{:?}", report.coverage);
    assert!(report.coverage.entries > 100, "{:?}", report.coverage);
    assert!(report.coverage.digests > 100, "{:?}", report.coverage);
    assert!(report.eventual.acknowledged > 100, "{:?}", report.eventual);
    assert!(report.eventual.entries > 100, "{:?}", report.eventual);
    assert!(report.eventual.digests > 20, "{:?}", report.eventual);
    assert!(report.switches.opened > 0, "{:?}", report.switches);
    assert!(report.switches.sealed > 0, "{:?}", report.switches);
    assert!(report.switches.checked_calls > 20, "{:?}", report.switches);
}

#[test]
fn a_seed_is_deterministic() {
    let (first, second) = (run(&short(11)).unwrap(), run(&short(11)).unwrap());
    assert_eq!(first.trace, second.trace);
    assert_eq!(first.tally, second.tally);
    assert_ne!(first.trace, run(&short(12)).unwrap().trace);
}

#[test]
fn invariants_hold_with_three_stores_and_with_five() {
    assert_invariants_held(&run(&short(21)).unwrap());
    assert_invariants_held(&run(&short(7)).unwrap());
    let five = RunOptions { stores: 5, ..short(13) };
    assert_invariants_held(&run(&five).unwrap());
}

#[test]
fn transactions_and_redis_commands_survive_switches_and_membership_changes() {
    check(1, 3, &[Bank, Commands, Merging, Switches, Members]);
}

#[test]
fn caches_sketches_feeds_and_fields_survive_switches_and_splits() {
    check(1, 4, &[Caches, Sketches, Feeds, Fields, Switches, Shards]);
}

#[test]
fn every_command_is_checked_with_tokens_in_both_modes() {
    let counts = check(1, 4, &[Commands, Tokens, Journal, Grey, Placement]).counts;
    assert!(
        ["strong rounds", "eventual rounds"].iter().all(|it| counts.contains_key(it)),
        "{counts:?}"
    );
}

#[test]
fn the_drills_of_expiry_and_of_commands_reach_their_cases() {
    let drills: [(&[Feature], _); 5] = [
        (&[Caches, Crashes], "caches in outages"),
        (&[Fields, Weather], "writes among expiring fields"),
        (&[Clocks], "starts with a wrong clock"),
        (&[Clocks], "corrections of all clocks"),
        (&[Commands, Thresholds, Crashes], "crashes during eventual commands"),
    ];
    for (features, event) in drills {
        let reports = (1..=40).map(|seed| {
            run(&RunOptions { fault_s: 1, ..RunOptions::only(seed, 3, features) }).unwrap()
        });
        let reports =
            reports.inspect(|it| assert!(it.violations.is_empty(), "{:#?}", it.violations));
        assert_eq!(
            reports.filter(|it| it.counts.contains_key(event)).take(3).count(),
            3,
            "{event}"
        );
    }
}

#[test]
fn keys_and_backups_survive_moves_and_splits() {
    check(1, 6, &[Keys, Backups, Shards, Moves, Zones]);
}

#[test]
fn unreplicated_writes_stay_bounded_in_partitions_freezes_moves_and_switches() {
    check(2, 6, &[Unreplicated, Keys, Sessions, Zones, Moves, Switches, Partitions, Grey]);
}

#[test]
fn every_point_of_an_archive_equals_a_backup_through_splits_moves_and_switches() {
    check(1, 5, &[Archives, Commands, Merging, Shards, Moves, Switches, Thresholds]);
}

#[test]
fn waiters_and_restores_survive_splits_and_a_lost_region_blocks_nothing() {
    check(1, 5, &[Waiters, Restores, Shards, AcceptMissing, LostRegion]);
}

#[test]
fn a_cluster_forms_serves_over_grpc_and_is_recovered() {
    check(1, 4, &[AutoIds, Registers, Grpc, Copies, Recovery]);
}

#[test]
fn a_search_fails_if_two_features_never_met() {
    let search = "search --seeds 1 --seconds 1 --only --with bank,registers";
    let (is_ok, text) = simulator(search);
    assert!(
        !is_ok && text.contains("shards with bank") && !text.contains("registers with bank"),
        "{text}"
    );
    assert!(simulator(&format!("{search} --coverage 0")).0);
}

#[test]
fn the_speed_run_writes_at_its_stated_rate() {
    let options = RunOptions { fault_s: 8, ..RunOptions::steady() };
    let report = run(&options).unwrap();
    assert!(report.violations.is_empty(), "{:?}", report.violations);
    // Ten seconds of writes, including the two before the fault phase.
    let writes = report.tally.acknowledged;
    assert!((1_950..2_100).contains(&writes), "{writes}");
}

#[test]
fn planted_bugs_are_caught() {
    for bug in [
        Bug::AcknowledgeBeforeSync,
        Bug::ReadIndexSkipped,
        Bug::RequestIdDropped,
        Bug::RecordNotWritten,
        Bug::TombstoneDroppedEarly,
        Bug::GapAccepted,
        Bug::AnswerToWrongCall,
        Bug::UnansweredPushCounted,
    ] {
        let is_caught =
            (1..=10).any(|seed| !run(&bug.options(seed)).unwrap().violations.is_empty());
        assert!(is_caught, "{bug:?} was not caught");
    }
}

/// Crashes the stores in turn, twice a second. Most crashes fall between a write and its sync.
fn crashing() -> RunOptions {
    let plan = (0..16).map(|number: u64| {
        let (store, down_ms) = (StoreId::new(1 + number % 3).unwrap(), 50);
        let fault = match number % 8 {
            0 => Fault::Crash { stores: vec![store], down_ms, keep: Keep::Nothing },
            4 => Fault::Crash { stores: vec![store], down_ms, keep: Keep::Everything },
            _ => Fault::CrashAtSync { store, point: Point::BeforeSync, after: 3, down_ms },
        };
        Planned { at_ms: 6_000 + 500 * number, fault }
    });
    RunOptions { plan: Some(plan.collect()), fault_s: 12, ..short(1) }
}

#[test]
fn the_journal_survives_crashes_and_changes_no_event() {
    // Whether a crash tears a record depends on the seed.
    let reports = (1..=20).map(|seed| run(&RunOptions { seed, ..crashing() }).unwrap());
    let mut reports =
        reports.inspect(|it| assert!(it.violations.is_empty(), "{:#?}", it.violations));
    let report =
        reports.find(|it| it.journal.recoveries > 3 && it.journal.torn_records > 0).unwrap();
    let journal = report.journal;
    assert!(
        journal.reused_segments > 0 && journal.failed_writes > 0 && journal.spilled_rows > 0,
        "{journal:?}"
    );
    let mut without = RunOptions { seed: report.seed, ..crashing() };
    without.features.remove(&Journal);
    let without = run(&without).unwrap();
    assert_eq!((without.trace, without.journal.recoveries), (report.trace, 0));
}

#[test]
fn planted_journal_bugs_are_caught() {
    for bug in [Bug::JournalReplayStartsLate, Bug::JournalSegmentTorn, Bug::JournalReleasedEarly] {
        let report = run(&RunOptions { bug: Some(bug), ..crashing() }).unwrap();
        assert!(!report.violations.is_empty(), "{bug:?} was not caught");
    }
}

#[test]
fn a_failing_plan_gets_smaller_and_still_fails() {
    let failing = RunOptions { bug: Some(Bug::AcknowledgeBeforeSync), ..short(1) };
    let whole = run(&failing).unwrap();
    let broken = whole.violations.first().unwrap().invariant;
    let smallest = shrink(&failing, 12).unwrap();
    assert!(!smallest.without.is_empty());
    let again = run(&smallest).unwrap();
    let still = again.violations.iter().any(|found| found.invariant == broken);
    assert!(still, "{broken} holds again: {:?}", again.violations);
}

#[test]
fn a_search_resumes_from_its_state_file() {
    let file = std::env::temp_dir().join(format!("rdb-sim-state-{}", std::process::id()));
    assert_eq!(resume_from(&file).unwrap(), 1);
    record_next(&file, 42).unwrap();
    assert_eq!(resume_from(&file).unwrap(), 42);
    std::fs::write(&file, "no number").unwrap();
    assert!(resume_from(&file).is_err());
    std::fs::remove_file(&file).unwrap();
}
