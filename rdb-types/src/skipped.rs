//! Tracks origin sequence numbers that were skipped and must not be counted as writes.
//!
//! A crash can lose writes whose numbers readers or clients have seen, and a seal can quarantine
//! writes. A store never reuses those numbers. One empty origin log entry represents each skipped
//! range.
//!
//! A replica's position is always at the start or end of a skipped range, never inside it, because
//! the lost writes had not left their store.

use crate::{StoreId, VersionVector};
use std::collections::BTreeMap;

/// The number of ranges kept per origin. Each restart adds one while a replica is unreachable. Evicted ranges count as
/// writes.
const KEPT: usize = 64;

/// Skipped sequence ranges: (origin, first sequence) -> last sequence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Skipped(BTreeMap<(StoreId, u64), u64>);

impl Skipped {
    /// Records that `origin` skipped `first..=last`.
    pub fn add(&mut self, origin: StoreId, first: u64, last: u64) {
        self.0.insert((origin, first), last);
        let mut of_origin = self.0.range((origin, 0)..=(origin, u64::MAX));
        let oldest = of_origin.next().map(|(piece, _)| *piece);
        if let Some(oldest) = oldest.filter(|_| of_origin.count() >= KEPT) {
            self.0.remove(&oldest);
        }
    }

    /// Adds the ranges that another replica knows.
    pub fn join(&mut self, other: &Skipped) {
        for (origin, first, last) in other.iter() {
            self.add(origin, first, last);
        }
    }

    /// Drops the ranges that all replicas have passed.
    pub fn prune(&mut self, causally_stable: &VersionVector) {
        self.0.retain(|(origin, _), last| *last > causally_stable.get(*origin));
    }

    /// The number of writes after `after` and up to `through`, excluding skipped numbers.
    pub fn writes(&self, after: &VersionVector, through: &VersionVector) -> u64 {
        let skipped = self.iter().map(|(origin, first, last)| {
            let last = last.min(through.get(origin));
            last.saturating_sub(after.get(origin).max(first - 1))
        });
        after.missing(through).saturating_sub(skipped.sum())
    }

    /// Lowers each entry of `vector` past any skipped ranges that end at it. The result covers the same writes.
    #[must_use]
    pub fn trimmed(&self, vector: &VersionVector) -> VersionVector {
        let end = |(origin, mut last): (StoreId, u64)| {
            let of_origin = self.0.range((origin, 0)..=(origin, last)).rev();
            for ((_, first), piece_ends) in of_origin {
                if *piece_ends != last {
                    break;
                }
                last = first - 1;
            }
            (origin, last)
        };
        vector.iter().map(end).collect()
    }

    /// If `number` is in a skipped range but not at its end, returns the last number before that range. A replica at
    /// `number` holds writes that the origin sent and then lost.
    pub fn lost_before(&self, origin: StoreId, number: u64) -> Option<u64> {
        let mut before = self.0.range((origin, 0)..=(origin, number));
        let ((_, first), last) = before.next_back()?;
        (number < *last).then_some(first - 1)
    }

    /// The ranges, as origin, first number and last number.
    pub fn iter(&self) -> impl Iterator<Item = (StoreId, u64, u64)> + '_ {
        self.0.iter().map(|((origin, first), last)| (*origin, *first, *last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(number: u64) -> VersionVector {
        [(store(), number)].into_iter().collect()
    }

    fn store() -> StoreId {
        StoreId::new(1).unwrap()
    }

    #[test]
    fn skipped_numbers_do_not_count_as_writes() {
        let mut skipped = Skipped::default();
        skipped.add(store(), 11, 100);
        skipped.join(&skipped.clone());
        for (after, through, writes) in
            [(0, 200, 110), (10, 100, 0), (50, 200, 100), (0, 10, 10), (100, 200, 100)]
        {
            let found = skipped.writes(&at(after), &at(through));
            assert_eq!(found, writes, "{after} to {through}");
        }
        skipped.prune(&at(99));
        assert_eq!(skipped.writes(&at(0), &at(200)), 110);
        skipped.prune(&at(100));
        assert_eq!(skipped, Skipped::default());
    }

    #[test]
    fn a_vector_is_trimmed_to_its_last_write() {
        let mut skipped = Skipped::default();
        skipped.add(store(), 11, 100);
        skipped.add(store(), 101, 200);
        for (ends, trimmed) in [(200, 10), (100, 10), (10, 10), (201, 201)] {
            assert_eq!(skipped.trimmed(&at(ends)), at(trimmed), "{ends}");
        }
    }

    #[test]
    fn position_inside_a_range_indicates_lost_writes() {
        let mut skipped = Skipped::default();
        skipped.add(store(), 11, 100);
        let lost = |number| skipped.lost_before(store(), number);
        assert_eq!([lost(10), lost(100), lost(101)], [None; 3]);
        assert_eq!([lost(11), lost(99)], [Some(10); 2]);
    }

    #[test]
    fn oldest_ranges_are_evicted() {
        let mut skipped = Skipped::default();
        for piece in 0..=KEPT as u64 {
            skipped.add(store(), piece * 10 + 1, piece * 10 + 2);
        }
        assert_eq!(skipped.iter().count(), KEPT);
        assert_eq!(skipped.iter().next(), Some((store(), 11, 12)));
    }
}
