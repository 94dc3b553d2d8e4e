//! Tests that runs over simulated TCP are deterministic, satisfy the invariants and catch planted bugs.
//!
//! These runs are few and short. `make sim` runs two dozen seeds.

use rdb_sim::tcp::bugs::Bug;
use rdb_sim::tcp::{Options, Report, run};
use std::process::Command;

fn short(seed: u64) -> Options {
    Options { fault_s: 12, ..Options::new(seed) }
}

fn assert_invariants_held(report: &Report) {
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(found.is_empty(), "seed {}: {found:#?}", report.seed);
    // A run in which nothing happened proves nothing.
    assert!(report.tally.acknowledged > 100, "{:?}", report.tally);
    assert!(report.tally.read > 100, "{:?}", report.tally);
    assert!(report.coverage.leaders >= 2 && report.coverage.entries > 100);
    assert!(!report.plan.is_empty());
}

#[test]
fn invariants_hold_over_grpc() {
    let reports: Vec<Report> = [2, 6].into_iter().map(|seed| run(&short(seed))).collect();
    reports.iter().for_each(assert_invariants_held);
    let restarts: u64 = reports.iter().map(|report| report.restarts).sum();
    assert!(restarts > 0, "nothing was ever killed");
}

#[test]
fn runs_are_deterministic_across_processes() {
    let here = run(&short(3));
    let hash = format!("trace {:016x} of {} events", here.trace.0, here.trace.1);
    let there = Command::new(env!("CARGO_BIN_EXE_rdb-sim"))
        .args(["tonic", "--first", "3", "--seeds", "1", "--seconds", "12"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&there.stdout);
    assert!(said.contains(&hash), "{hash} is not in {said}");
    assert_ne!(run(&short(4)).trace, here.trace);
}

#[test]
fn an_answer_for_another_call_is_caught() {
    let report = run(&Options { bug: Some(Bug::AnswerToWrongCall), ..short(1) });
    assert!(!report.violations.is_empty(), "nobody noticed");
}
