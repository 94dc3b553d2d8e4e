//! The fault schedule of a run with membership changes.
//!
//! Which stores exist is not known in advance. A store id in such a plan is therefore a position among the stores that
//! exist when the fault is injected ([`Fault::for_stores`]).

use super::{Fault, Keep, Planned, Shape, Step, SwitchDriver, cuts, plan};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rdb_types::StoreId;
use std::collections::BTreeSet;

/// A membership change. Its subject is a position, like every store in the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new store joins.
    Join {
        /// Whether the store joins as a non-voter.
        non_voting: bool,
    },
    /// A store is removed.
    Remove {
        /// The store to remove.
        store: StoreId,
        /// Whether stores that do not respond may be left out.
        accept_missing: bool,
    },
    /// A store fails, and a new one joins in its place.
    Replace {
        /// The store to replace.
        store: StoreId,
        /// Whether it is only partitioned, and keeps accepting eventual writes.
        isolated: bool,
    },
    /// A voter is demoted, or a non-voting store promoted.
    OtherRole(StoreId),
}

/// Generates a seed's usual faults and switches, plus membership changes and faults that target them.
pub fn plan_with_changes(seed: u64, stores: u64, from_ms: u64, until_ms: u64) -> Vec<Planned> {
    let positions: Vec<StoreId> = (1..=stores + 1).filter_map(StoreId::new).collect();
    let mut planned = plan(seed, &positions, from_ms, until_ms);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x3e3be5);
    let mut at_ms = from_ms;
    while at_ms < until_ms {
        let [receiver, store] = [(); 2].map(|()| positions[rng.random_range(0..positions.len())]);
        let change = match rng.random_range(0..100) {
            0..20 => Change::Replace { store, isolated: rng.random_bool(0.6) },
            20..55 => Change::Join { non_voting: rng.random_bool(0.2) },
            55..90 => Change::Remove { store, accept_missing: rng.random_bool(0.3) },
            _ => Change::OtherRole(store),
        };
        let mut add = |at_ms: u64, fault| {
            planned.push(Planned { at_ms: at_ms.clamp(from_ms, until_ms), fault })
        };
        if rng.random_bool(0.4) {
            // Leaves the store with writes that the others lack.
            add(at_ms.saturating_sub(400), Fault::Clog(store, rng.random_range(100..=900)));
            add(at_ms + 1_500, Fault::Clog(store, 0));
        }
        add(at_ms, Fault::Members(receiver, change));
        // A change takes about a second. A replacement begins once the old store has been silent for a while.
        let begins_ms = if matches!(change, Change::Replace { .. }) { 1_500 } else { 0 };
        let during_ms = at_ms + begins_ms + rng.random_range(0..800);
        match rng.random_range(0..100) {
            0..35 => {
                let steps = [Step::MembersChanged, Step::MembersChanged, Step::Begun, Step::Sealed];
                let step = *steps.choose(&mut rng).unwrap_or(&Step::Begun);
                let whom = *SwitchDriver::ALL.choose(&mut rng).unwrap_or(&SwitchDriver::Region);
                add(during_ms, Fault::CrashAtStep { step, whom, down_ms: 300 });
            }
            35..55 => {
                // The last position is the newest store.
                let stores =
                    vec![if rng.random_bool(0.5) { store } else { positions[positions.len() - 1] }];
                add(during_ms, Fault::Crash { stores, down_ms: 300, keep: Keep::Some });
            }
            55..70 => {
                add(during_ms, cuts(&mut rng, &positions));
                add(during_ms + 1_500, Fault::Cuts(Shape::Whole, BTreeSet::new()));
            }
            _ => {}
        }
        at_ms += rng.random_range(300..=3_000);
    }
    planned.sort_by_key(|planned| planned.at_ms);
    planned
}

impl Fault {
    /// The fault with each position replaced by the store that `at` returns for it.
    #[must_use]
    pub fn for_stores(&self, at: impl Fn(StoreId) -> StoreId) -> Fault {
        let mut fault = self.clone();
        let mut stores: Vec<&mut StoreId> = Vec::new();
        match &mut fault {
            Fault::Cuts(_, cut) => {
                *cut = cut.iter().map(|(from, to)| (at(*from), at(*to))).collect()
            }
            Fault::Crash { stores: crashed, .. } => stores.extend(crashed),
            Fault::Switch(receiver, super::SwitchRequest::StrongWithout(store))
            | Fault::Members(
                receiver,
                Change::Remove { store, .. }
                | Change::Replace { store, .. }
                | Change::OtherRole(store),
            ) => {
                stores.extend([receiver, store]);
            }
            Fault::CrashAtSync { store, .. }
            | Fault::CrashAfterVote { store, .. }
            | Fault::FlipBit { store, .. }
            | Fault::FailSync(store)
            | Fault::Full(store, _)
            | Fault::SlowDisk(store, _)
            | Fault::Repair(store)
            | Fault::ClockJump(store, _)
            | Fault::ClockDrift(store, _)
            | Fault::Clog(store, _)
            | Fault::Switch(store, _)
            | Fault::Declare(store, _)
            | Fault::Members(store, _) => stores.push(store),
            Fault::Weather(_) | Fault::Episode(..) | Fault::CrashAtStep { .. } => {}
        }
        stores.into_iter().for_each(|store| *store = at(*store));
        fault
    }
}
