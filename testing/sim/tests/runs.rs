//! Tests that runs are deterministic, invariants hold, planted bugs are caught and failing plans shrink.
//!
//! These runs are short. `make sim` runs many more seeds.

use rdb_sim::bugs::Bug;
use rdb_sim::disk::Point;
use rdb_sim::placement;
use rdb_sim::plan::{Fault, Keep, Planned};
use rdb_sim::search::{Limits, record_next, resume_from, search, shrink};
use rdb_sim::world::{Report, RunOptions, run};
use rdb_types::StoreId;
use std::process::Command;
use std::time::Duration;

fn short(seed: u64) -> RunOptions {
    RunOptions { fault_s: 15, ..RunOptions::new(seed) }
}

fn assert_invariants_held(report: &Report) {
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(found.is_empty(), "seed {}: {found:#?}", report.seed);
    // A run in which nothing happened proves nothing.
    assert!(report.tally.acknowledged > 100, "{:?}", report.tally);
    assert!(report.tally.read > 100, "{:?}", report.tally);
    assert!(report.coverage.leaders >= 3, "{:?}", report.coverage);
    assert!(report.coverage.entries > 100, "{:?}", report.coverage);
    assert!(report.coverage.digests > 100, "{:?}", report.coverage);
    assert!(report.eventual.acknowledged > 100, "{:?}", report.eventual);
    assert!(report.eventual.entries > 100, "{:?}", report.eventual);
    assert!(report.eventual.digests > 20, "{:?}", report.eventual);
    assert!(report.switches.opened > 1, "{:?}", report.switches);
    assert!(report.switches.sealed > 1, "{:?}", report.switches);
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
fn a_seed_with_placement_is_deterministic() {
    let options = placement::Options { fault_s: 4, ..placement::Options::new(1) };
    let [first, second] = [(); 2].map(|()| placement::run(&options).unwrap());
    assert!(first.violations.is_empty(), "{:#?}", first.violations);
    assert_eq!(first.trace, second.trace);
}

/// In seed 1541 a forwarded write waited for a stalled disk past its deadline. In seed 1607 a backup overlooked a store
/// that had missed a split. A forwarded retry was applied again by a replica that had been resynced in seed 1615,
/// and by one that lagged behind a switch in seed 1775.
#[test]
fn seeds_with_placement_that_once_failed_pass() {
    for seed in [1541, 1607, 1615, 1775] {
        let options = placement::Options { fault_s: 10, ..placement::Options::new(seed) };
        let violations = placement::run(&options).unwrap().violations;
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

/// Seed 284 promoted a store before all its regions were open. In seed 751 a seal never retried a store that its quorum needed.
/// In seed 217 a store was refused although its earlier request had made it a member.
#[test]
fn membership_changes_that_once_got_stuck_finish() {
    for seed in [217, 284, 751] {
        let report = run(&RunOptions { members: true, ..short(seed) }).unwrap();
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.members.0 + report.members.1 > 0, "seed {seed} changes no member");
    }
}

#[test]
fn a_seed_is_deterministic_across_processes() {
    let trace = || {
        let run = Command::new(env!("CARGO_BIN_EXE_rdb-sim"))
            .args(["run", "--seed", "11", "--seconds", "15"])
            .output()
            .unwrap();
        let text = String::from_utf8(run.stdout).unwrap();
        let line = text.lines().find(|line| line.starts_with("trace: "));
        line.unwrap_or_else(|| panic!("no trace in {text}")).to_owned()
    };
    assert_eq!(trace(), trace());
}

#[test]
fn invariants_hold_with_three_stores_and_with_five() {
    assert_invariants_held(&run(&short(21)).unwrap());
    assert_invariants_held(&run(&short(7)).unwrap());
    let five = RunOptions { stores: 5, ..short(13) };
    assert_invariants_held(&run(&five).unwrap());
}

#[test]
fn the_bank_balances_under_faults() {
    let report = run(&RunOptions { bank: true, ..short(21) }).unwrap();
    assert_invariants_held(&report);
    assert!(report.tally.transfers > 100, "{:?}", report.tally);
}

/// In seed 1 the leader runs the jobs. Seed 2 has several regions, so each store runs its own.
#[test]
fn collections_are_consistent_and_deterministic_under_faults() {
    for seed in [1, 2] {
        let options = RunOptions { collections: true, fault_s: 8, ..RunOptions::new(seed) };
        let (first, second) = (run(&options).unwrap(), run(&options).unwrap());
        assert!(first.violations.is_empty(), "seed {seed}: {:#?}", first.violations);
        let counts = &first.collections["work"];
        assert!(counts.moves > 10 && counts.increments > 10 && counts.large_sets > 0, "{counts:?}");
        assert_eq!((first.trace, first.collections), (second.trace, second.collections));
    }
}

/// Seed 4 has short origin logs. Seed 7 has relaxed durability. Both have one region, so the switched namespace merges too.
#[test]
fn merging_types_converge_and_are_deterministic_under_faults() {
    for (seed, members) in [(4, false), (7, true)] {
        let options = RunOptions { merging: true, members, fault_s: 8, ..RunOptions::new(seed) };
        let (first, second) = (run(&options).unwrap(), run(&options).unwrap());
        assert!(first.violations.is_empty(), "seed {seed}: {:#?}", first.violations);
        for namespace in ["tally", "switched"] {
            let counts = first.merging[namespace];
            assert!(
                counts.increments > 10 && counts.added > 10 && counts.removed > 0,
                "{counts:?}"
            );
            // Only runs with membership changes are free of clock faults, which can skip the final reads.
            assert!(counts.checked > 0 || !members, "{counts:?}");
        }
        assert_eq!((first.trace, first.merging), (second.trace, second.merging));
    }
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
    let limits = Limits { seeds: 5, time: Duration::from_secs(600) };
    for bug in [
        Bug::AcknowledgeBeforeSync,
        Bug::ReadIndexSkipped,
        Bug::RequestIdDropped,
        Bug::RecordNotWritten,
        Bug::TombstoneDroppedEarly,
        Bug::GapAccepted,
    ] {
        let base = RunOptions { bug: Some(bug), ..RunOptions::new(1) };
        let found = search(&base, 1, &limits, |report| report.violations.is_empty()).unwrap();
        assert!(!found.failed.is_empty(), "{bug:?} was not caught");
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
    RunOptions { plan: Some(plan.collect()), fault_s: 12, ..RunOptions::new(1) }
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
    assert!(journal.reused_segments > 0 && journal.spilled_rows > 0, "{journal:?}");
    let without = run(&RunOptions { journal: false, seed: report.seed, ..crashing() }).unwrap();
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

/// In both seeds, a resumed watch met `COMPACTED` only after its first message, and so resumed forever.
#[test]
fn seeds_with_shards_pass() {
    for seed in [51, 71] {
        let options = placement::Options {
            stores: 6,
            fault_s: 8,
            sharded: true,
            ..placement::Options::new(seed)
        };
        let report = placement::run(&options).unwrap();
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.counts["splits by key"] > 0);
    }
}
