//! Fault types, and the fault schedule generated from a seed.
//!
//! The plan is generated before the run, so a failing run can be replayed with some faults omitted.

pub mod members;
pub(crate) mod mix;

use crate::disk::Point;
use crate::network::Weather;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rdb_types::{Mode, StoreId};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

/// The unsynced writes that survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// None, as after a power loss.
    Nothing,
    /// All, as when only the process dies.
    Everything,
    /// A prefix of random length.
    Some,
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Partitions these links (from, to), and heals all others.
    Cuts(Shape, BTreeSet<(StoreId, StoreId)>),
    /// Changes the network conditions.
    Weather(Weather),
    /// Crashes these stores at the same time, and restarts them later.
    Crash {
        /// The stores to crash.
        stores: Vec<StoreId>,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
        /// The unsynced writes that survive.
        keep: Keep,
    },
    /// Crashes a store at a point in its write path.
    CrashAtSync {
        /// The store to crash.
        store: StoreId,
        /// The crash point.
        point: Point,
        /// The number of write groups that pass first.
        after: u32,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
    },
    /// Crashes a store right after it grants a vote.
    CrashAfterVote {
        /// The store to crash.
        store: StoreId,
        /// The number of votes that pass first.
        after: u32,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
    },
    /// Crashes the driver of a switch the next time that a step takes effect.
    CrashAtStep {
        /// The step that triggers the crash.
        step: Step,
        /// The role to crash.
        whom: SwitchDriver,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
    },
    /// The store's next sync fails.
    FailSync(StoreId),
    /// Makes the disk full, or frees its space.
    Full(StoreId, bool),
    /// Syncs take up to this long, in microseconds.
    SlowDisk(StoreId, u64),
    /// Flips a bit in a stored record, log entry or metadata row.
    FlipBit {
        /// The store whose disk is corrupted.
        store: StoreId,
        /// The kind of value to corrupt.
        site: CorruptionSite,
        /// Selects one of the values of that kind.
        nth: usize,
    },
    /// Restores the store's disk from a copy made before the corruption, and restarts the store.
    Repair(StoreId),
    /// Steps the wall clock by this many milliseconds. The store adopts it at its next start, or when a majority
    /// agrees.
    ClockJump(StoreId, i64),
    /// Sets the clock's drift, in parts per million.
    ClockDrift(StoreId, i64),
    /// Delays the store's replication of eventual writes by this many milliseconds. Other messages are unaffected.
    Clog(StoreId, u64),
    /// Not a fault: a client asks this store to switch a namespace.
    Switch(StoreId, SwitchRequest),
    /// Not a fault: the store's config file declares this mode for the switched namespace, and the store reloads it.
    Declare(StoreId, Mode),
    /// Not a fault: an operator asks this store for a membership change.
    Members(StoreId, members::Change),
    /// Starts an episode with this seed.
    Episode(crate::episodes::Episode, u32),
}

/// A mode switch request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchRequest {
    /// Switch to the opposite of the current mode.
    Other,
    /// Switch to strong.
    Strong,
    /// Switch to strong, without this store if necessary.
    StrongWithout(StoreId),
    /// Switch to eventual.
    Eventual,
    /// Cancel the switch in progress.
    Cancel,
}

/// A step of a mode switch in a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// The request is in the cluster tables, but has not reached any region.
    Asked,
    /// The region became eventual.
    Opened,
    /// A seal began.
    Begun,
    /// The region became strong.
    Sealed,
    /// A seal was aborted.
    Aborted,
    /// A region's members changed, or one was retired. Not a step of a switch, so not in [`Step::ALL`].
    MembersChanged,
}

impl Step {
    /// Every step.
    pub const ALL: [Step; 5] =
        [Step::Asked, Step::Opened, Step::Begun, Step::Sealed, Step::Aborted];
}

/// The role that drives a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SwitchDriver {
    /// The leader of the meta region, which coordinates the whole namespace.
    Namespace,
    /// The leader of the region in which the step takes effect.
    Region,
}

impl SwitchDriver {
    /// Both roles.
    pub const ALL: [SwitchDriver; 2] = [SwitchDriver::Namespace, SwitchDriver::Region];
}

/// Where a bit flips.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CorruptionSite {
    /// A user record.
    Record,
    /// A log entry.
    Entry,
    /// A vote or other log metadata.
    LogState,
    /// A region's metadata.
    Region,
    /// The table of request ids.
    RequestIds,
}

impl CorruptionSite {
    /// Every site.
    pub const ALL: [CorruptionSite; 5] = [
        CorruptionSite::Record,
        CorruptionSite::Entry,
        CorruptionSite::LogState,
        CorruptionSite::Region,
        CorruptionSite::RequestIds,
    ];
}

/// The shape of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// No partition.
    Whole,
    /// Two sides that cannot reach each other.
    Halves,
    /// One isolated store.
    Alone,
    /// Two sides that have one store in common.
    Bridge,
    /// Each store reaches only its neighbours. With three stores, one link is down.
    Ring,
    /// One store can send but not receive.
    Deaf,
    /// One store can receive but not send.
    Mute,
    /// One direction of one link.
    OneWay,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The time of the fault, in milliseconds from the start of the run.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>6} ms  {:?}", self.at_ms, self.fault)
    }
}

/// Generates a seed's faults for these stores, from `from_ms` to `until_ms`.
pub fn plan(seed: u64, stores: &[StoreId], from_ms: u64, until_ms: u64) -> Vec<Planned> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x7a11);
    // Vary the fault rate between runs. Calm runs give rare states time to develop.
    let pause_ms = *[500, 1_500, 4_000].choose(&mut rng).unwrap_or(&1_500);
    let mut planned = Vec::new();
    let mut at_ms = from_ms;
    loop {
        at_ms += rng.random_range(pause_ms / 4..=pause_ms * 2);
        if at_ms >= until_ms {
            break;
        }
        let fault = fault(&mut rng, stores);
        // Schedule the end of each lasting fault, regardless of the faults in between.
        let end = match &fault {
            Fault::Full(store, true) => Some(Fault::Full(*store, false)),
            Fault::FlipBit { store, .. } => Some(Fault::Repair(*store)),
            Fault::SlowDisk(store, us) if *us > 2_000 => Some(Fault::SlowDisk(*store, 900)),
            Fault::Cuts(shape, _) if *shape != Shape::Whole => {
                Some(Fault::Cuts(Shape::Whole, BTreeSet::new()))
            }
            _ => None,
        };
        planned.push(Planned { at_ms, fault });
        if let Some(fault) = end {
            let at_ms = (at_ms + rng.random_range(200..=6_000)).min(until_ms);
            planned.push(Planned { at_ms, fault });
        }
    }
    switches(seed, stores, from_ms, until_ms, &mut planned);
    let every_ms = if seed.is_multiple_of(2) { 600..=2_500 } else { 1_500..=7_000 };
    declarations(seed, stores, (from_ms, until_ms), every_ms, &mut planned);
    planned.sort_by_key(|planned| planned.at_ms);
    planned
}

/// Adds switch requests. They use their own RNG, so they do not change the other faults.
fn switches(
    seed: u64,
    stores: &[StoreId],
    from_ms: u64,
    until_ms: u64,
    planned: &mut Vec<Planned>,
) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x5717c4);
    let pause_ms = *[400, 900, 2_500].choose(&mut rng).unwrap_or(&900);
    let mut at_ms = from_ms;
    loop {
        at_ms += rng.random_range(pause_ms / 4..=pause_ms * 2);
        if at_ms >= until_ms {
            return;
        }
        let one = |rng: &mut Xoshiro256PlusPlus| {
            let at = rng.random_range(0..stores.len());
            stores[at]
        };
        let store = one(&mut rng);
        let ask = match rng.random_range(0..100) {
            0..60 => SwitchRequest::Other,
            60..70 => SwitchRequest::Strong,
            70..80 => SwitchRequest::Eventual,
            80..86 => SwitchRequest::Cancel,
            _ => SwitchRequest::StrongWithout(one(&mut rng)),
        };
        if let SwitchRequest::StrongWithout(missing) = ask
            && missing != store
            && rng.random_bool(0.6)
        {
            leave_out(&mut rng, stores, (from_ms, until_ms), at_ms, (store, missing), planned);
        } else if rng.random_bool(0.2) {
            // Delay replication, so that replicas hold different writes when the namespace is sealed.
            let clogged = one(&mut rng);
            let by_ms = rng.random_range(100..=900);
            for (at_ms, by_ms) in [(at_ms.saturating_sub(400), by_ms), (at_ms + 2_500, 0)] {
                planned.push(Planned {
                    at_ms: at_ms.clamp(from_ms, until_ms),
                    fault: Fault::Clog(clogged, by_ms),
                });
            }
        }
        if rng.random_bool(0.15) {
            planned.push(Planned { at_ms, fault: crash_at_step(&mut rng) });
        }
        planned.push(Planned { at_ms, fault: Fault::Switch(store, ask) });
    }
}

/// Generates a crash of a switch's driver at a random step.
fn crash_at_step(rng: &mut Xoshiro256PlusPlus) -> Fault {
    Fault::CrashAtStep {
        step: *Step::ALL.choose(rng).unwrap_or(&Step::Begun),
        whom: *SwitchDriver::ALL.choose(rng).unwrap_or(&SwitchDriver::Region),
        down_ms: *[50, 300, 1_500].choose(rng).unwrap_or(&300),
    }
}

/// Adds rolling changes of the stores' config files. Sometimes the last store is late. Sometimes it is skipped, and no
/// switch follows.
fn declarations(
    seed: u64,
    stores: &[StoreId],
    (from_ms, until_ms): (u64, u64),
    every_ms: RangeInclusive<u64>,
    planned: &mut Vec<Planned>,
) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0xba110);
    let mut order = stores.to_vec();
    let (mut at_ms, mut mode) = (from_ms, Mode::Strong);
    loop {
        at_ms += rng.random_range(every_ms.clone());
        if at_ms >= until_ms {
            return;
        }
        mode = match mode {
            Mode::Strong => Mode::Eventual,
            Mode::Eventual => Mode::Strong,
        };
        order.shuffle(&mut rng);
        let late_ms = *[0, 0, 1_200].choose(&mut rng).unwrap_or(&0);
        let voters = match rng.random_bool(0.15) {
            true => order.len() - 1,
            false => order.len(),
        };
        if rng.random_bool(0.15) {
            planned.push(Planned { at_ms, fault: crash_at_step(&mut rng) });
        }
        for (number, store) in (1..).zip(&order[..voters]) {
            at_ms += rng.random_range(10..=300);
            if number == order.len() {
                at_ms += late_ms;
            }
            planned
                .push(Planned { at_ms: at_ms.min(until_ms), fault: Fault::Declare(*store, mode) });
        }
    }
}

/// Adds the faults around a switch at `at_ms` that may leave `missing` out.
///
/// The namespace must be eventual beforehand, and `missing` must receive nothing. In some runs it can still send the
/// writes that it accepts. In some, the namespace is eventual again before it learns of the seal.
fn leave_out(
    rng: &mut Xoshiro256PlusPlus,
    stores: &[StoreId],
    (from_ms, until_ms): (u64, u64),
    at_ms: u64,
    (store, missing): (StoreId, StoreId),
    planned: &mut Vec<Planned>,
) {
    let deaf = rng.random_bool(0.5);
    let mut cut = BTreeSet::new();
    for other in stores.iter().filter(|other| **other != missing) {
        cut.insert((*other, missing));
        if !deaf {
            cut.insert((missing, *other));
        }
    }
    let shape = if deaf { Shape::Deaf } else { Shape::Alone };
    let mut heal_ms = at_ms + rng.random_range(500..=4_000);
    planned.push(Planned {
        at_ms: at_ms.saturating_sub(1_500).max(from_ms),
        fault: Fault::Switch(store, SwitchRequest::Eventual),
    });
    planned.push(Planned {
        at_ms: at_ms.saturating_sub(500).max(from_ms),
        fault: Fault::Cuts(shape, cut),
    });
    if rng.random_bool(0.5) {
        let open_ms = at_ms + rng.random_range(800..=2_000);
        heal_ms = heal_ms.max(open_ms + 1_500);
        planned.push(Planned {
            at_ms: open_ms.min(until_ms),
            fault: Fault::Switch(store, SwitchRequest::Eventual),
        });
    }
    planned.push(Planned {
        at_ms: heal_ms.min(until_ms),
        fault: Fault::Cuts(Shape::Whole, BTreeSet::new()),
    });
}

fn fault(rng: &mut Xoshiro256PlusPlus, stores: &[StoreId]) -> Fault {
    let one = |rng: &mut Xoshiro256PlusPlus| {
        let at = rng.random_range(0..stores.len());
        stores[at]
    };
    let store = one(rng);
    let down_ms = *[50, 300, 1_500, 5_000].choose(rng).unwrap_or(&300);
    let keep = *[Keep::Nothing, Keep::Everything, Keep::Some, Keep::Some]
        .choose(rng)
        .unwrap_or(&Keep::Some);
    match rng.random_range(0..100) {
        0..22 => cuts(rng, stores),
        22..30 => Fault::Weather(weather(rng)),
        30..44 => Fault::Crash { stores: vec![store], down_ms, keep },
        44..50 => {
            let mut two: Vec<StoreId> = stores.to_vec();
            two.retain(|other| *other != store);
            Fault::Crash { stores: two, down_ms, keep }
        }
        50..56 => Fault::Crash { stores: stores.to_vec(), down_ms, keep },
        56..72 => Fault::CrashAtSync {
            store,
            point: *Point::ALL.choose(rng).unwrap_or(&Point::BeforeSync),
            after: rng.random_range(0..40),
            down_ms,
        },
        72..82 => Fault::CrashAfterVote { store, after: rng.random_range(0..2), down_ms: 50 },
        82..85 => Fault::FailSync(store),
        85..87 => Fault::Full(store, true),
        87..90 => Fault::FlipBit {
            store,
            site: *CorruptionSite::ALL.choose(rng).unwrap_or(&CorruptionSite::Record),
            nth: rng.random_range(0..10_000),
        },
        90..92 => Fault::SlowDisk(store, rng.random_range(5_000..=400_000)),
        92..96 => {
            let far = *[500, 3_600_000, 10 * 365 * 86_400_000].choose(rng).unwrap_or(&500);
            let sign = if rng.random_bool(0.5) { 1 } else { -1 };
            Fault::ClockJump(store, sign * far)
        }
        _ => Fault::ClockDrift(store, rng.random_range(-50_000..=50_000)),
    }
}

fn weather(rng: &mut Xoshiro256PlusPlus) -> Weather {
    let fastest_us = *[100, 500, 5_000, 30_000].choose(rng).unwrap_or(&500);
    Weather {
        fastest_us,
        slowest_us: fastest_us * rng.random_range(1..=6),
        lost_permille: *[0, 0, 10, 50, 300].choose(rng).unwrap_or(&0),
        repeated_permille: *[0, 20, 200].choose(rng).unwrap_or(&0),
        overtaking_permille: *[0, 20, 300].choose(rng).unwrap_or(&0),
    }
}

fn cuts(rng: &mut Xoshiro256PlusPlus, stores: &[StoreId]) -> Fault {
    let shape = *[
        Shape::Halves,
        Shape::Alone,
        Shape::Bridge,
        Shape::Ring,
        Shape::Deaf,
        Shape::Mute,
        Shape::OneWay,
    ]
    .choose(rng)
    .unwrap_or(&Shape::Alone);
    let mut order = stores.to_vec();
    for at in (1..order.len()).rev() {
        order.swap(at, rng.random_range(0..=at));
    }
    let first = order[0];
    let mut cut = BTreeSet::new();
    let both = |cut: &mut BTreeSet<_>, a: StoreId, b: StoreId| cut.extend([(a, b), (b, a)]);
    match shape {
        Shape::Whole => {}
        Shape::Alone => order[1..].iter().for_each(|other| both(&mut cut, first, *other)),
        Shape::Halves => {
            let (left, right) = order.split_at(order.len() / 2);
            for a in left {
                right.iter().for_each(|b| both(&mut cut, *a, *b));
            }
        }
        Shape::Bridge => {
            let (left, right) = order[1..].split_at((order.len() - 1) / 2);
            for a in left {
                right.iter().for_each(|b| both(&mut cut, *a, *b));
            }
        }
        Shape::Ring => {
            let count = order.len();
            for a in 0..count {
                for b in 0..a {
                    let near = a - b == 1 || (count > 3 && a - b == count - 1);
                    if !near {
                        both(&mut cut, order[a], order[b]);
                    }
                }
            }
        }
        Shape::Deaf => cut.extend(order[1..].iter().map(|other| (*other, first))),
        Shape::Mute => cut.extend(order[1..].iter().map(|other| (first, *other))),
        Shape::OneWay => {
            cut.insert((first, order[1]));
        }
    }
    Fault::Cuts(shape, cut)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(count: u64) -> Vec<StoreId> {
        (1..=count).filter_map(StoreId::new).collect()
    }

    #[test]
    fn a_seed_has_one_plan() {
        let plan_for = |seed| plan(seed, &stores(3), 1_000, 60_000);
        assert_eq!(plan_for(4), plan_for(4));
        assert_ne!(plan_for(4), plan_for(5));
    }

    #[test]
    fn every_kind_of_fault_is_planned() {
        let mut seen = BTreeSet::new();
        for seed in 0..200 {
            for planned in plan(seed, &stores(3), 0, 60_000) {
                let name = format!("{:?}", planned.fault);
                seen.insert(name.split(['(', ' ']).next().unwrap_or_default().to_owned());
            }
        }
        let all = [
            "ClockDrift",
            "ClockJump",
            "Clog",
            "Crash",
            "CrashAfterVote",
            "CrashAtStep",
            "CrashAtSync",
            "Cuts",
            "Declare",
            "FailSync",
            "FlipBit",
            "Full",
            "Repair",
            "SlowDisk",
            "Switch",
            "Weather",
        ];
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), all);
    }

    #[test]
    fn bridge_and_ring_partitions_keep_all_stores_connected() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..200 {
            for count in [3, 5] {
                let stores = stores(count);
                let Fault::Cuts(Shape::Bridge | Shape::Ring, cut) = cuts(&mut rng, &stores) else {
                    continue;
                };
                let mut reached = BTreeSet::from([stores[0]]);
                for _ in &stores {
                    for a in reached.clone() {
                        reached.extend(stores.iter().filter(|b| !cut.contains(&(a, **b))));
                    }
                }
                assert_eq!(reached.len(), stores.len());
                assert!(!cut.is_empty());
            }
        }
    }
}
