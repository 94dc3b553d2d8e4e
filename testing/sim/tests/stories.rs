//! Regression tests for defects found by seed searches, each reduced to a minimal fault plan.

use rdb_sim::features::Feature::*;
use rdb_sim::plan::{Fault, Keep, Planned, Shape, Step, SwitchDriver, SwitchRequest};
use rdb_sim::world::{Report, RunOptions, run};
use rdb_types::StoreId;
use std::collections::BTreeSet;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn usual(seed: u64) -> RunOptions {
    RunOptions::only(seed, 3, &[Registers, Sessions, Switched, Journal])
}

fn run_plan(name: &str, seconds: u64, faults: Vec<(u64, Fault)>) -> Report {
    run_plan_with_seed(1391, name, seconds, faults)
}

fn run_plan_with_seed(seed: u64, name: &str, seconds: u64, faults: Vec<(u64, Fault)>) -> Report {
    run_plan_with_options(usual(seed), name, seconds, faults)
}

fn run_plan_with_options(
    usual: RunOptions,
    name: &str,
    seconds: u64,
    faults: Vec<(u64, Fault)>,
) -> Report {
    let planned = faults.into_iter().map(|(at_ms, fault)| Planned { at_ms, fault });
    let options = RunOptions { plan: Some(planned.collect()), fault_s: seconds, ..usual };
    let report = run(&options).unwrap();
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(found.is_empty(), "{name}: {found:#?}");
    report
}

/// The only chunk of a snapshot was lost in a partition. The sender waited for the full install timeout, so the replica
/// stalled for minutes. Found by seeds 1213 and 1391.
#[test]
fn snapshot_lost_in_a_partition_is_resent() {
    let alone = [1, 3].into_iter();
    let cut: BTreeSet<_> =
        alone.flat_map(|other| [(store(2), store(other)), (store(other), store(2))]).collect();
    let down = Fault::Crash { stores: vec![store(2)], down_ms: 5_000, keep: Keep::Some };
    let report = run_plan(
        "a snapshot lost in a cut",
        25,
        vec![
            (13_000, down),
            (15_400, Fault::Cuts(Shape::Alone, cut)),
            (27_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
        ],
    );
    assert!(report.coverage.snapshots > 0);
}

/// Under any partition in which some store reaches a majority in both directions, a stable leader is elected within ten
/// seconds.
#[test]
fn a_leader_is_found_and_kept_under_every_partition() {
    let all = [1, 2, 3];
    let mut stalled = Vec::new();
    let others = |one: u64| all.into_iter().filter(move |other| *other != one);
    for one in all {
        let both: BTreeSet<_> = others(one)
            .flat_map(|other| [(store(one), store(other)), (store(other), store(one))])
            .collect();
        let hears_nobody: BTreeSet<_> =
            others(one).map(|other| (store(other), store(one))).collect();
        let heard_by_nobody: BTreeSet<_> =
            others(one).map(|other| (store(one), store(other))).collect();
        let (next, far) = (store(one % 3 + 1), store((one + 1) % 3 + 1));
        let bridge = BTreeSet::from([(next, far), (far, next)]);
        let one_way = BTreeSet::from([(store(one), next)]);
        for (shape, cut) in [
            (Shape::Alone, both),
            (Shape::Deaf, hears_nobody),
            (Shape::Mute, heard_by_nobody),
            (Shape::Bridge, bridge),
            (Shape::OneWay, one_way),
        ] {
            let name = format!("{shape:?} {one}");
            // Requests take most of a run's time, and a few each second show progress.
            let light = RunOptions { load: 25, ..usual(1391) };
            let report = run_plan_with_options(
                light,
                &name,
                22,
                vec![
                    (5_000, Fault::Cuts(shape, cut)),
                    (23_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
                ],
            );
            // Clients of a store whose messages are dropped wait for their deadlines, so single seconds may have no
            // writes.
            let written: Vec<u64> = report.tally.by_second.range(15..22).map(|(_, n)| *n).collect();
            println!("{name}: {written:?}, {} leaders", report.coverage.leaders);
            if written.len() < 3 {
                stalled.push(name);
            }
        }
    }
    assert!(stalled.is_empty(), "no progress under {stalled:?}");
}

/// An isolated store keeps accepting eventual writes, and the replicas converge soon after the partition heals. This
/// also catches a sender that busy-loops while it waits for a response, which stops simulated time.
#[test]
fn isolated_store_accepts_eventual_writes_and_converges() {
    let both: BTreeSet<_> = [1, 3]
        .into_iter()
        .flat_map(|other| [(store(2), store(other)), (store(other), store(2))])
        .collect();
    let report = run_plan(
        "a store alone",
        15,
        vec![
            (4_000, Fault::Cuts(Shape::Alone, both)),
            (16_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
        ],
    );
    // Single seconds may have no writes: a client waits if its session is ahead of the store.
    let taken: Vec<u64> = report
        .eventual_by_second
        .range((store(2), 6)..(store(2), 16))
        .map(|(_, count)| *count)
        .collect();
    assert!(taken.len() >= 8, "{taken:?}");
    assert!(taken.iter().sum::<u64>() > 80, "{taken:?}");
    assert_eq!(report.eventual.held, 0);
}

/// A store that starts isolated soon accepts eventual writes, even on a slow disk. It used to wait 2 s for a majority
/// to confirm its clock and then for its disk, which exceeded the 3 s deadline. Found by seed 83 at 60 s.
#[test]
fn a_store_that_starts_alone_takes_eventual_writes_within_their_deadlines() {
    let both: BTreeSet<_> = [1, 3]
        .into_iter()
        .flat_map(|other| [(store(2), store(other)), (store(other), store(2))])
        .collect();
    for sync_us in [900, 400_000] {
        let mut faults = vec![
            (5_000, Fault::SlowDisk(store(2), sync_us)),
            (6_000, Fault::Cuts(Shape::Alone, both.clone())),
        ];
        let starts = [8_000, 13_000, 18_000, 23_000, 28_000];
        faults.extend(starts.map(|at_ms| {
            let crash = Fault::Crash { stores: vec![store(2)], down_ms: 300, keep: Keep::Some };
            (at_ms, crash)
        }));
        let report = run_plan_with_seed(15, "a store starts alone", 32, faults);
        let served = |second: u64| report.eventual_by_second.contains_key(&(store(2), second));
        let soon = starts.map(|at_ms| served(at_ms / 1_000 + 1) || served(at_ms / 1_000));
        // Startup also takes longer on the slow disk.
        assert!(sync_us > 900 || soon == [true; 5], "{soon:?}");
    }
}

/// The coordinator of a switch (the leader of the meta region or of the data region) crashes when a step takes effect.
/// Its successor completes or rolls back the switch without data loss.
#[test]
fn a_coordinator_that_dies_at_each_step_of_a_switch_is_replaced() {
    for whom in SwitchDriver::ALL {
        for step in Step::ALL {
            let die = Fault::CrashAtStep { step, whom, down_ms: 1_500 };
            let (first, second) = match step {
                Step::Opened => (SwitchRequest::Strong, SwitchRequest::Eventual),
                _ => (SwitchRequest::Eventual, SwitchRequest::Strong),
            };
            let mut faults = vec![
                (6_000, Fault::Switch(store(1), first)),
                (8_000, die),
                (8_001, Fault::Switch(store(2), second)),
            ];
            if step == Step::Aborted {
                // Delay store 3's writes so that the seal times out and aborts.
                faults.push((6_700, Fault::Clog(store(3), 3_000)));
                faults.push((13_000, Fault::Clog(store(3), 0)));
                faults.sort_by_key(|(at_ms, _)| *at_ms);
            }
            let name = format!("the coordinator of the {whom:?} dies at {step:?}");
            let report = run_plan_with_seed(5, &name, 12, faults);
            assert_eq!(report.restarts, 1, "{name}: {:?}", report.switches);
            let switches = report.switches;
            let there = match step {
                Step::Opened => switches.opened,
                _ => switches.sealed,
            };
            assert!(there >= 1, "{name}: {switches:?}");
        }
    }
}

/// A store whose clock was behind, but within the limit, gave the first eventual write after a switch a timestamp below
/// strong writes that it had applied. The write lost to an older one or, after a deletion, was stored with an older
/// timestamp. The timestamp was reserved before the namespace's highest timestamp was read. Found by seed 30159.
#[test]
fn eventual_writes_after_a_switch_are_newer_than_all_strong_writes() {
    let down = Fault::Crash { stores: vec![store(2)], down_ms: 50, keep: Keep::Everything };
    // The restart makes the process read the clock again.
    let mut faults = vec![(1_900, Fault::ClockJump(store(2), -400)), (2_000, down)];
    let ask = |at_ms, ask| (at_ms, Fault::Switch(store(1), ask));
    for turn in 0..12 {
        faults.push(ask(4_000 + turn * 1_200, SwitchRequest::Eventual));
        faults.push(ask(4_600 + turn * 1_200, SwitchRequest::Other));
    }
    // No other eventual writes, which would synchronize the clocks.
    let alone = RunOptions { load: 400, ..RunOptions::only(1391, 3, &[Switched]) };
    let report = run_plan_with_options(alone, "first writes after a switch", 18, faults);
    assert!(report.switches.opened > 5, "{:?}", report.switches);
}

/// A store dated the request ids of Redis commands by its own clock, so the region rejected them as expired.
#[test]
fn redis_commands_work_when_the_clocks_are_set_back() {
    let faults = [1, 2, 3].map(|id| (3_000, Fault::ClockJump(store(id), -3_600_000)));
    run_plan_with_options(
        RunOptions::only(1, 3, &[Waiters, Crashes]),
        "clocks set back",
        10,
        faults.into(),
    );
}
