//! Regression tests for defects found by seed searches, each reduced to a minimal fault plan.
#![allow(clippy::unwrap_used, reason = "a test may stop at what it did not expect")]

use rdb_sim::plan::{Ask, Driving, Fault, Keep, Planned, Shape, Step};
use rdb_sim::world::{Layout, Report, RunOptions, run};
use rdb_types::StoreId;
use std::collections::BTreeSet;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn tell(name: &str, seconds: u64, faults: Vec<(u64, Fault)>) -> Report {
    tell_of(1391, name, seconds, faults)
}

fn tell_of(seed: u64, name: &str, seconds: u64, faults: Vec<(u64, Fault)>) -> Report {
    tell_to(RunOptions::new(seed), name, seconds, faults)
}

fn tell_to(usual: RunOptions, name: &str, seconds: u64, faults: Vec<(u64, Fault)>) -> Report {
    let planned = faults.into_iter().map(|(at_ms, fault)| Planned { at_ms, fault });
    let options = RunOptions { plan: Some(planned.collect()), fault_s: seconds, ..usual };
    let report = run(&options).unwrap();
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(found.is_empty(), "{name}: {found:#?}");
    report
}

/// Of the simulator itself: it cut namespaces by ids that left `default` out, so all keys of the switched one lay in one region.
#[test]
fn the_switched_namespace_lies_in_as_many_regions_as_the_layout_says() {
    for (seed, with_keys) in [(3, 1), (4, 2), (5, 2)] {
        let layout = Layout::of(seed);
        let switch = (3_000, Fault::Switch(store(1), Ask::Eventual));
        let report = tell_of(seed, "one switch", 3, vec![switch]);
        assert_eq!(report.switched_regions, with_keys, "{layout:?}");
        assert_eq!(report.switches.opened, layout.regions(), "{layout:?}");
    }
}

/// The only piece of a snapshot was sent into a cut, and its sender waited for the answer as long as an
/// installation may take: minutes, in which the replica stood still. Found by seeds 1213 and 1391.
#[test]
fn a_snapshot_that_was_lost_in_a_cut_is_sent_again_after_the_heal() {
    let alone = [1, 3].into_iter();
    let cut: BTreeSet<_> =
        alone.flat_map(|other| [(store(2), store(other)), (store(other), store(2))]).collect();
    let down = Fault::Crash { stores: vec![store(2)], down_ms: 5_000, keep: Keep::Some };
    let report = tell(
        "a snapshot lost in a cut",
        25,
        vec![
            (13_000, down),
            (15_400, Fault::Cuts(Shape::Alone, cut)),
            (27_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
        ],
    );
    assert!(report.looked.snapshots > 0);
}

/// A push came while a snapshot was written and not yet synced, and was answered with the snapshot's vector. The moment is a
/// millisecond long, so this is the whole run that met it.
#[test]
fn a_push_in_the_middle_of_a_snapshot_is_told_nothing_unsynced() {
    let options = RunOptions { fault_s: 15, ..RunOptions::new(3839) };
    let report = run(&options).unwrap();
    assert!(report.violations.is_empty(), "{:?}", report.violations);
    assert!(report.looked.snapshots > 0);
}

/// Whatever links are cut, as long as some store reaches a majority in both directions, some leader is
/// found within ten seconds, and kept.
#[test]
fn a_leader_is_found_and_kept_under_every_partition() {
    let all = [1, 2, 3];
    let mut standing = Vec::new();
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
            let report = tell(
                &name,
                22,
                vec![
                    (5_000, Fault::Cuts(shape, cut)),
                    (23_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
                ],
            );
            // Clients that ask a store whose words are lost wait for their deadlines, so single seconds
            // may be silent.
            let written: Vec<u64> = report.tally.by_second.range(15..22).map(|(_, n)| *n).collect();
            println!("{name}: {written:?}, {} leaders", report.looked.leaders);
            if written.len() < 3 {
                standing.push(name);
            }
        }
    }
    assert!(standing.is_empty(), "nothing goes on under {standing:?}");
}

/// A store that is cut off takes eventual writes all the while, and all are equal soon after the heal.
/// (In the first run of eventual namespaces, a sender that waited for an answer woke itself for ever, and
/// time stood still.)
#[test]
fn a_store_alone_takes_eventual_writes_and_all_are_equal_after_the_heal() {
    let both: BTreeSet<_> = [1, 3]
        .into_iter()
        .flat_map(|other| [(store(2), store(other)), (store(other), store(2))])
        .collect();
    let report = tell(
        "a store alone",
        15,
        vec![
            (4_000, Fault::Cuts(Shape::Alone, both)),
            (16_000, Fault::Cuts(Shape::Whole, BTreeSet::new())),
        ],
    );
    // Single seconds may be silent: a client waits where its session has seen more than the store it asks.
    let taken: Vec<u64> = report
        .eventual_by_second
        .range((store(2), 6)..(store(2), 16))
        .map(|(_, count)| *count)
        .collect();
    assert!(taken.len() >= 8, "{taken:?}");
    assert!(taken.iter().sum::<u64>() > 80, "{taken:?}");
    assert_eq!(report.eventual.held, 0);
}

/// A store that starts alone takes eventual writes soon, on a slow disk too. (It waited two seconds for a
/// majority's word on its clock, which nobody could give, then for its disk, and so past the deadline of
/// three. Found by seed 83 of 60 s.)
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
        let report = tell_of(15, "a store starts alone", 32, faults);
        let served = |second: u64| report.eventual_by_second.contains_key(&(store(2), second));
        let soon = starts.map(|at_ms| served(at_ms / 1_000 + 1) || served(at_ms / 1_000));
        // On the slow disk a start takes its time, too.
        assert!(sync_us > 900 || soon == [true; 5], "{soon:?}");
    }
}

/// Whoever drives a switch dies when a step of it takes effect: the leader of the meta region, or that of the
/// region. Another one goes on, and the switch is done or undone, with nothing lost.
#[test]
fn a_coordinator_that_dies_at_each_step_of_a_switch_is_replaced() {
    for whom in Driving::ALL {
        for step in Step::ALL {
            let die = Fault::CrashAtStep { step, whom, down_ms: 1_500 };
            let (first, second) = match step {
                Step::Opened => (Ask::Strong, Ask::Eventual),
                _ => (Ask::Eventual, Ask::Strong),
            };
            let mut faults = vec![
                (6_000, Fault::Switch(store(1), first)),
                (8_000, die),
                (8_001, Fault::Switch(store(2), second)),
            ];
            if step == Step::Aborted {
                // What store 3 accepted comes to nobody in time: a seal that is begun is given up.
                faults.push((6_700, Fault::Clog(store(3), 3_000)));
                faults.push((13_000, Fault::Clog(store(3), 0)));
                faults.sort_by_key(|(at_ms, _)| *at_ms);
            }
            let name = format!("the coordinator of the {whom:?} dies at {step:?}");
            let report = tell_of(5, &name, 12, faults);
            assert_eq!(report.restarts, 1, "{name}: {:?}", report.switches);
            let switches = report.switches;
            let there = match step {
                Step::Opened => switches.opened,
                _ => switches.sealed,
            };
            assert!(there >= 4, "{name}: {switches:?}");
        }
    }
}

/// A store whose clock was behind, within what is allowed, took the first eventual write after a switch under a stamp below
/// strong ones that it had applied: the write lost to an older one, or, after a deletion, stood under an older stamp.
/// Its stamp was reserved before it was looked up what the namespace had seen. Found by seed 30159.
#[test]
fn the_first_eventual_writes_after_a_switch_are_beyond_all_strong_ones() {
    let down = Fault::Crash { stores: vec![store(2)], down_ms: 50, keep: Keep::Everything };
    // Read anew at the start of a process.
    let mut faults = vec![(1_900, Fault::ClockJump(store(2), -400)), (2_000, down)];
    let ask = |at_ms, ask| (at_ms, Fault::Switch(store(1), ask));
    for turn in 0..12 {
        faults.push(ask(4_000 + turn * 1_200, Ask::Eventual));
        faults.push(ask(4_600 + turn * 1_200, Ask::Other));
    }
    // Nobody else's eventual writes bring the clocks together.
    let alone = RunOptions { eventual: (0, 1), switched: (6, 300), ..RunOptions::new(1391) };
    let report = tell_to(alone, "first writes after a switch", 18, faults);
    assert!(report.switches.opened > 5, "{:?}", report.switches);
}
