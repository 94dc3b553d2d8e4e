//! Combines the faults, membership changes and episodes of a seed's features into one plan.

use super::members::{Change, plan_with_changes};
use super::{Fault, Keep, Planned, SwitchRequest};
use crate::episodes::Episode;
use crate::features::{Feature, Features};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_types::StoreId;
use std::ops::Range;

pub(crate) fn plan(seed: u64, features: &Features, stores: u64, ms: Range<u64>) -> Vec<Planned> {
    // Some faults name two stores. With a single store, both positions mean that one.
    let positions = Vec::from_iter((1..=stores.max(2)).filter_map(StoreId::new));
    let mut planned = match features.contains(&Feature::Members) {
        true => plan_with_changes(seed, stores, ms.start, ms.end),
        false => super::plan(seed, &positions, ms.start, ms.end),
    };
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0xe915_0de5);
    if features.contains(&Feature::Placement) && rng.random_bool(0.6) {
        // Moves and splits wait for a healthy cluster, so most runs have only the faults that episodes aim at them.
        planned.retain(|it| !matches!(it.fault.needs(), [Feature::Crashes | Feature::Partitions]));
    }
    if features.contains(&Feature::Clocks) && rng.random_bool(0.5) {
        // A store starts with a wrong clock.
        let (store, at_ms) =
            (positions[rng.random_range(0..positions.len())], rng.random_range(ms.clone()));
        let by_ms = [-86_400_000, 3_600_000, 365 * 86_400_000][rng.random_range(0..3)];
        let faults = [
            Fault::ClockJump(store, by_ms),
            Fault::Crash { stores: vec![store], down_ms: 50, keep: Keep::Some },
        ];
        planned.extend(faults.map(|fault| Planned { at_ms, fault }));
    }
    if features.contains(&Feature::Placement) || features.contains(&Feature::Members) {
        // Moves and removals need seals, which wait for as long as a clock is skewed. These faults stay within the limit.
        for Planned { fault, .. } in &mut planned {
            match fault {
                Fault::ClockJump(_, by_ms) => *by_ms = by_ms.signum() * 150,
                Fault::ClockDrift(_, ppm) => *ppm /= 10,
                _ => {}
            }
        }
    }
    // Some runs are calm, so that long episodes finish.
    let pause_ms = rng.random_range(1_000..2_500);
    for (episode, pauses) in Episode::SCHEDULE {
        let mut at_ms = ms.start;
        while at_ms < ms.end {
            at_ms += rng.random_range(0..pauses * pause_ms / 2);
            planned.extend(
                (at_ms < ms.end)
                    .then(|| Planned { at_ms, fault: Fault::Episode(episode, rng.random()) }),
            );
        }
    }
    let at_ms = rng.random_range(ms.start..=ms.start + (ms.end - ms.start) / 3);
    planned.push(Planned { at_ms, fault: Fault::Episode(Episode::EnablePlacement, 0) });
    planned.extend([ms.start, at_ms, ms.start.midpoint(ms.end) + at_ms % 500].map(|time| {
        Planned {
            at_ms: time,
            fault: Fault::Episode(Episode::Preference, (time + pause_ms) as u32),
        }
    }));
    planned.retain(|it| it.fault.needs().iter().all(|feature| features.contains(feature)));
    planned.sort_by_key(|it| it.at_ms);
    planned
}

impl Fault {
    /// The features of a run that has this fault.
    pub(crate) fn needs(&self) -> &'static [Feature] {
        use Feature::*;
        match self {
            Fault::Cuts(..) => &[Partitions],
            Fault::Weather(_) | Fault::Clog(..) => &[Weather],
            Fault::Crash { .. }
            | Fault::CrashAtSync { .. }
            | Fault::CrashAfterVote { .. }
            | Fault::CrashAtStep { .. } => &[Crashes],
            Fault::FailSync(_) | Fault::Full(..) | Fault::SlowDisk(..) => &[DiskFaults],
            Fault::FlipBit { .. } | Fault::Repair(_) => &[Corruption],
            Fault::ClockJump(..) | Fault::ClockDrift(..) => &[Clocks],
            Fault::Switch(_, SwitchRequest::StrongWithout(_)) => &[AcceptMissing],
            Fault::Switch(..) => &[Switches],
            Fault::Declare(..) => &[Votes],
            Fault::Members(
                _,
                Change::Replace { .. } | Change::Remove { accept_missing: true, .. },
            ) => &[Members, AcceptMissing],
            Fault::Members(..) => &[Members],
            Fault::Episode(episode, _) => episode.needs(),
        }
    }
}
