//! Once replicas have converged, counters and collections reflect the writes of all stores.
//!
//! - A counter without resets lies between the acknowledged increments and those plus the unknown ones.
//! - An element is present unless a removal may be later than its addition.
//! - An element is absent if an acknowledged removal saw it.
//!
//! Each element is added once. Redis replies carry no timestamps, so the order of two calls is known only if one store
//! served both, or if they are far apart and their stores know the time.

use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// The name in reports for counters.
pub const COUNTERS: &str = "increments add up";
/// The name in reports for elements.
pub const ELEMENTS: &str = "elements merge";

/// With right clocks, calls that are further apart than this have their timestamps in the same order.
const ORDERED_AFTER_MS: u64 = 2_000;

/// A write that was, or may have been, applied.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// The store that received it.
    pub store: StoreId,
    /// The simulated time at which it was sent.
    pub began_ms: u64,
    /// The simulated time at which it was acknowledged, or `None` if its outcome is unknown.
    pub acknowledged_ms: Option<u64>,
    /// Whether the store had rebooted and not reached a majority since. Its timestamps then continue from its last ones,
    /// so the write can lose a conflict with an earlier write of another store.
    pub may_be_backdated: bool,
}

/// The time of a region's seal in simulated milliseconds, and its participants.
pub type Seal = (u64, BTreeSet<StoreId>);

impl Call {
    /// Whether one of a region's seals may have quarantined the write. A store that a seal leaves out can accept writes
    /// until its resync, which precedes the next seal that includes it.
    pub fn may_be_left_out(&self, seals: &[Seal]) -> bool {
        let count_before = |time_ms| seals.partition_point(|(at_ms, _)| *at_ms < time_ms);
        let first = count_before(self.began_ms).saturating_sub(1);
        let last = count_before(self.acknowledged_ms.map_or(u64::MAX, |at_ms| at_ms + 1));
        seals.iter().take(last + 1).skip(first).any(|(_, stores)| !stores.contains(&self.store))
    }

    fn precedes(&self, later: &Call, faults: Faults<'_>) -> bool {
        let is_timely = faults.clocks_are_right && !later.may_be_backdated;
        self.acknowledged_ms.is_some_and(|at_ms| {
            (!faults.may_forward && self.store == later.store && at_ms < later.began_ms)
                || (is_timely && at_ms + ORDERED_AFTER_MS < later.began_ms)
        })
    }
}

/// The effects of a run's faults on its writes.
#[derive(Clone, Copy)]
pub struct Faults<'a> {
    /// Whether an acknowledged write may have been quarantined, or lost under relaxed durability.
    pub may_be_lost: &'a dyn Fn(&Call) -> bool,
    /// Whether no clock has ever jumped or drifted.
    pub clocks_are_right: bool,
    /// Whether a store may have passed its calls to different replicas.
    pub may_forward: bool,
}

impl Faults<'_> {
    fn is_certain(self, call: &Call) -> bool {
        call.acknowledged_ms.is_some() && !(self.may_be_lost)(call)
    }
}

/// Checks a counter against its increments, each with its amount.
///
/// # Errors
/// An increment was lost, or applied twice.
pub fn check_counter(
    increments: &[(Call, u64)],
    value: u64,
    faults: Faults<'_>,
) -> Result<(), String> {
    let certain = increments.iter().filter(|(call, _)| faults.is_certain(call));
    let least: u64 = certain.map(|(_, amount)| amount).sum();
    let most: u64 = increments.iter().map(|(_, amount)| amount).sum();
    match (least..=most).contains(&value) {
        true => Ok(()),
        false => Err(format!("the value is {value}, but must be from {least} to {most}")),
    }
}

/// The removal of an element, or of a whole collection.
#[derive(Clone, Debug)]
pub struct Removal {
    /// The write.
    pub call: Call,
    /// `None` for the whole collection.
    pub element: Option<u64>,
    /// The elements that its store reported as removed.
    pub seen: Vec<u64>,
}

/// The writes to one collection.
#[derive(Clone, Debug, Default)]
pub struct Elements {
    /// The addition of each element.
    pub added: BTreeMap<u64, Call>,
    /// The removals.
    pub removals: Vec<Removal>,
}

impl Elements {
    /// Checks the elements that a read found.
    ///
    /// # Errors
    /// An element is repeated, was never added, has returned or is missing.
    pub fn check(&self, found: &[u64], faults: Faults<'_>) -> Result<(), String> {
        let mut present = BTreeSet::new();
        for element in found {
            if !present.insert(*element) {
                return Err(format!("element {element} is listed twice"));
            }
            if !self.added.contains_key(element) {
                return Err(format!("element {element} is present, but was never added"));
            }
        }
        for Removal { call, seen, .. } in &self.removals {
            if let Some(element) = seen.iter().find(|element| present.contains(element))
                && faults.is_certain(call)
            {
                return Err(format!("element {element} is back after its removal by {call:?}"));
            }
        }
        for (element, call) in self.added.iter().filter(|(element, _)| !present.contains(element)) {
            let may_hide = |removal: &Removal| match removal.element {
                Some(removed) => removed == *element,
                None => !removal.call.precedes(call, faults),
            };
            if !self.removals.iter().any(may_hide) && faults.is_certain(call) {
                return Err(format!("element {element} is missing after its addition by {call:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn call(id: u64, began_ms: u64) -> Call {
        let acknowledged_ms = Some(began_ms + 10);
        Call { store: store(id), began_ms, acknowledged_ms, may_be_backdated: false }
    }

    fn unknown(id: u64, began_ms: u64) -> Call {
        Call { acknowledged_ms: None, ..call(id, began_ms) }
    }

    fn is_at_store_3(call: &Call) -> bool {
        call.store == store(3)
    }

    /// The writes of store 3 may be lost.
    fn faults(clocks_are_right: bool) -> Faults<'static> {
        Faults { may_forward: false, may_be_lost: &is_at_store_3, clocks_are_right }
    }

    #[test]
    fn a_counter_lies_between_its_certain_and_its_possible_increments() {
        let increments = [(call(1, 0), 3), (call(2, 0), 4), (unknown(1, 20), 1), (call(3, 0), 2)];
        let passes = |value: &u64| check_counter(&increments, *value, faults(true)).is_ok();
        assert_eq!((0..20).filter(passes).collect::<Vec<_>>(), [7, 8, 9, 10]);
    }

    #[test]
    fn detects_a_missing_returned_repeated_or_invented_element() {
        let removal = |call, element, seen| Removal { call, element: Some(element), seen };
        let mut added: BTreeMap<_, _> = (1..=4).map(|element| (element, call(1, 0))).collect();
        added.extend([(5, unknown(1, 0)), (6, call(3, 0))]);
        let removals = vec![
            removal(call(2, 50), 2, vec![2]),
            removal(call(2, 50), 3, Vec::new()),
            removal(call(3, 50), 4, vec![4]),
        ];
        let elements = Elements { added, removals };
        elements.check(&[1], faults(true)).unwrap();
        elements.check(&[1, 3, 4, 5, 6], faults(true)).unwrap();
        for wrong in [&[3][..], &[1, 2], &[1, 1], &[1, 7]] {
            assert!(elements.check(wrong, faults(true)).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_delete_explains_an_absence_unless_it_is_known_to_be_earlier() {
        for (delete, clocks_are_right, explains) in [
            (call(1, 6_000), true, true),
            (call(1, 4_000), false, false),
            (call(2, 4_000), true, true),
            (call(2, 0), true, false),
            (call(2, 0), false, true),
            (unknown(1, 0), true, true),
        ] {
            let removals = vec![Removal { call: delete, element: None, seen: Vec::new() }];
            let elements = Elements { added: [(1, call(1, 5_000))].into(), removals };
            let verdict = elements.check(&[], faults(clocks_are_right));
            assert_eq!(verdict.is_ok(), explains, "{delete:?}, {clocks_are_right}");
        }
    }

    #[test]
    fn a_backdated_element_may_lose_to_an_earlier_delete_of_another_store_only() {
        let added = Call { may_be_backdated: true, ..call(1, 5_000) };
        let explains = [1, 2].map(|id| {
            let removals = vec![Removal { call: call(id, 0), element: None, seen: Vec::new() }];
            Elements { added: [(1, added)].into(), removals }.check(&[], faults(true)).is_ok()
        });
        assert_eq!(explains, [false, true]);
    }

    #[test]
    fn a_seal_may_quarantine_only_the_neighbouring_writes_of_a_store_that_it_leaves_out() {
        let both = || BTreeSet::from([store(1), store(2)]);
        let seals = [(100, both()), (200, [store(1)].into()), (300, both())];
        let left_out = |id| [50, 150, 250, 350].map(|at| call(id, at).may_be_left_out(&seals));
        assert_eq!(left_out(1), [false; 4]);
        assert_eq!(left_out(2), [false, true, true, false]);
    }
}
