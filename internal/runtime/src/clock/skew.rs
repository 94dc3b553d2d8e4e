//! Detects clock skew from the latest reading of each other store.
//!
//! The computation is pure; [`super::StoreClock`] acts on the result. Readings are relative to
//! local monotonic time, so they stay valid when the wall time offset changes and can be tested
//! against any offset.
//!
//! # Invariants
//!
//! - A store is skewed only if other stores that form a cluster majority differ from it in the same
//!   direction, each by more than `max_clock_skew` plus its reading's error. The median store is
//!   never skewed, nor is any store in a cluster of one or two.
//! - A verdict holds regardless of the clocks of stores that have no recent reading.

use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum age of a usable reading, in milliseconds. Readings are taken every second.
pub(crate) const FRESH_MS: u64 = 5_000;
/// Maximum round trip of a reading, in milliseconds. A longer one indicates a paused process and is ignored.
pub const LONGEST_TRIP_MS: u64 = 1_000;
/// Both ends truncate their readings to whole milliseconds.
const RESOLUTION_MS: u64 = 1;

/// Milliseconds by which this store's clock is ahead of the others. Negative if it is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Skew(pub i64);

impl fmt::Display for Skew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = if self.0 < 0 { "behind" } else { "ahead of" };
        let seconds = self.0.unsigned_abs() as f64 / 1e3;
        write!(f, "{seconds:.3} s {side} the others")
    }
}

/// The result of comparing the local clock with the readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No majority of other stores can disagree with this clock.
    Fine,
    /// A majority of other stores disagrees with this clock.
    Skewed(Skew),
    /// The result depends on stores without a recent reading.
    Unknown,
}

/// What a store says about its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The wall time that it has adopted.
    pub unix_ms: u64,
    /// Its machine's clock, which may have stepped since.
    pub wall_unix_ms: u64,
    /// Its clock lead, if a majority confirms its clock.
    pub lead_ms: Option<i64>,
}

#[cfg(test)]
impl From<u64> for Report {
    fn from(unix_ms: u64) -> Report {
        Report { unix_ms, wall_unix_ms: unix_ms, lead_ms: None }
    }
}

/// One reading of another store's clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// The other store's time minus local monotonic time.
    offset_ms: i64,
    /// The same for its machine's clock.
    wall_offset_ms: i64,
    lead_ms: Option<i64>,
    /// The uncertainty in either direction: half the round trip.
    error_ms: u64,
    /// The monotonic time of the reading.
    at_ms: u64,
}

impl Reading {
    /// How far it is ahead of a clock at `offset_ms`. Stores adopt a common step at different moments, so the nearer of
    /// its two times counts.
    fn ahead_ms(&self, offset_ms: i64) -> i64 {
        let both = [self.offset_ms, self.wall_offset_ms].map(|it| it.saturating_sub(offset_ms));
        std::cmp::min_by_key(both[0], both[1], |ms| ms.unsigned_abs())
    }
}

/// The latest readings of the other stores.
#[derive(Clone, Debug)]
pub struct Readings {
    stores: usize,
    max_skew_ms: u64,
    latest: BTreeMap<StoreId, Reading>,
}

impl Readings {
    /// Changes the cluster to this store and `others`.
    pub fn set_others(&mut self, others: &[StoreId]) {
        self.stores = others.len() + 1;
        self.latest.retain(|store, _| others.contains(store));
    }

    /// Creates an empty set for a cluster of `stores`, including this one.
    pub fn new(stores: usize, max_skew_ms: u64) -> Readings {
        Readings { stores: stores.max(1), max_skew_ms, latest: BTreeMap::new() }
    }

    /// The allowed difference between clocks, in milliseconds.
    pub(crate) fn max_skew_ms(&self) -> u64 {
        self.max_skew_ms
    }

    /// Records the report of `store`. `asked_ms` and `answered_ms` are local monotonic times, and the
    /// reading is attributed to their midpoint.
    pub fn note(&mut self, store: StoreId, asked_ms: u64, answered_ms: u64, report: Report) {
        let trip_ms = answered_ms.saturating_sub(asked_ms);
        if trip_ms > LONGEST_TRIP_MS {
            return;
        }
        let middle_ms = asked_ms + trip_ms / 2;
        let reading = Reading {
            offset_ms: signed(report.unix_ms).saturating_sub(signed(middle_ms)),
            wall_offset_ms: signed(report.wall_unix_ms).saturating_sub(signed(middle_ms)),
            lead_ms: report.lead_ms,
            error_ms: trip_ms.div_ceil(2) + RESOLUTION_MS,
            at_ms: answered_ms,
        };
        self.latest.insert(store, reading);
    }

    /// Evaluates a clock that is `offset_ms` ahead of local monotonic time.
    pub fn evaluate_skew(&self, now_ms: u64, offset_ms: i64) -> Verdict {
        let (mut earlier, mut later, mut reporting) = (0, 0, 0);
        for (ahead_ms, error_ms) in self.distances(now_ms, offset_ms) {
            let apart = ahead_ms.unsigned_abs() > self.max_skew_ms + error_ms;
            reporting += 1;
            later += usize::from(apart && ahead_ms > 0);
            earlier += usize::from(apart && ahead_ms < 0);
        }
        let silent = (self.stores - 1).saturating_sub(reporting);
        if earlier.max(later) >= self.majority() {
            // There is at least one reading, so the median exists.
            return Verdict::Skewed(self.skew(now_ms, offset_ms).unwrap_or(Skew(0)));
        }
        if earlier.max(later) + silent >= self.majority() {
            return Verdict::Unknown;
        }
        Verdict::Fine
    }

    /// Whether a majority has the time at `offset_ms`. That says more than [`Verdict::Fine`], which both halves of a split cluster get.
    pub(crate) fn agree_with(&self, now_ms: u64, offset_ms: i64) -> bool {
        let agrees =
            |it: &&Reading| it.ahead_ms(offset_ms).unsigned_abs() <= self.max_skew_ms + it.error_ms;
        1 + self.fresh(now_ms).filter(agrees).count() >= self.majority()
    }

    /// Whether a step from `from_ms` to `to_ms` is correct: a majority agrees with the new offset within
    /// `max_clock_skew`, and no majority of the machines' clocks with the old one.
    pub(crate) fn agree_to_move(&self, now_ms: u64, from_ms: i64, to_ms: i64) -> bool {
        let count = |is_near: &dyn Fn(&Reading) -> bool| {
            self.fresh(now_ms).filter(|it| is_near(it)).count()
        };
        let for_new = 1 + count(&|it| it.ahead_ms(to_ms).unsigned_abs() <= self.max_skew_ms);
        // When in doubt, keep the current offset. One other clock can agree with both ends of a small step.
        let is_small = from_ms.abs_diff(to_ms) <= 2 * self.max_skew_ms;
        let for_old = usize::from(is_small)
            + count(&|it| it.wall_offset_ms.abs_diff(from_ms) <= self.max_skew_ms + it.error_ms);
        for_new >= self.majority() && for_old < self.majority()
    }

    /// The largest clock lead of the stores that have adopted the time at `offset_ms`.
    pub(crate) fn lead_ms(&self, now_ms: u64, offset_ms: i64) -> Option<i64> {
        let agrees =
            |it: &&Reading| it.offset_ms.abs_diff(offset_ms) <= self.max_skew_ms + it.error_ms;
        self.fresh(now_ms).filter(agrees).filter_map(|it| it.lead_ms).max()
    }

    /// The distance of a clock at `offset_ms` from the median of itself and the recent readings. With two middle
    /// values, uses the nearer one. Returns `None` without recent readings.
    pub fn skew(&self, now_ms: u64, offset_ms: i64) -> Option<Skew> {
        let mut leads = Vec::from_iter(self.distances(now_ms, offset_ms).map(|(ms, _)| ms));
        if leads.is_empty() {
            return None;
        }
        leads.push(0);
        leads.sort_unstable();
        let middle = [leads[(leads.len() - 1) / 2], leads[leads.len() / 2]];
        let nearest = middle.into_iter().min_by_key(|lead| lead.unsigned_abs())?;
        Some(Skew(nearest.saturating_neg()))
    }

    /// How far each store is ahead of a clock at `offset_ms`, and the error of that. A step that a store has not adopted
    /// counts only if a majority shares it, because no store adopts any other.
    fn distances(&self, now_ms: u64, offset_ms: i64) -> impl Iterator<Item = (i64, u64)> {
        let has_majority = self.agree_with(now_ms, offset_ms);
        self.fresh(now_ms).map(move |it| match has_majority {
            true => (it.ahead_ms(offset_ms), it.error_ms),
            false => (it.offset_ms.saturating_sub(offset_ms), it.error_ms),
        })
    }

    fn fresh(&self, now_ms: u64) -> impl Iterator<Item = &Reading> {
        self.latest.values().filter(move |reading| now_ms.saturating_sub(reading.at_ms) <= FRESH_MS)
    }

    fn majority(&self) -> usize {
        self.stores / 2 + 1
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW: u64 = 1_000_000_000;
    const HOUR: i64 = 3_600_000;
    const MAX: u64 = 500;

    fn store(id: usize) -> StoreId {
        StoreId::new(id as u64).unwrap()
    }

    /// Readings of stores 2, 3, ... that are ahead of a clock at offset 0 by `leads`, exact up to the resolution.
    fn readings_of(stores: usize, leads: &[i64]) -> Readings {
        let mut readings = Readings::new(stores, MAX);
        for (at, lead) in leads.iter().enumerate() {
            let its_ms = NOW.saturating_add_signed(*lead);
            readings.note(store(at + 2), NOW, NOW, Report::from(its_ms));
        }
        readings
    }

    #[test]
    fn skew_verdicts() {
        let skewed = |ms| Verdict::Skewed(Skew(ms));
        let cases: &[(usize, &[i64], Verdict, &str)] = &[
            (1, &[], Verdict::Fine, "alone"),
            (2, &[HOUR], Verdict::Fine, "one of two cannot be told"),
            (3, &[], Verdict::Unknown, "nobody heard of"),
            (3, &[3], Verdict::Fine, "one agrees, the third cannot outvote them"),
            (3, &[HOUR], Verdict::Unknown, "one disagrees: which one?"),
            (3, &[HOUR, 4], Verdict::Fine, "the other is off"),
            (3, &[HOUR, HOUR + 5], skewed(-HOUR), "both say it is behind"),
            (3, &[-HOUR, -HOUR + 5], skewed(HOUR - 5), "both say it is ahead"),
            (3, &[600, 90_000], skewed(-600), "on one side, though far apart"),
            (3, &[600, -600], Verdict::Fine, "in the middle"),
            (3, &[500, 501], Verdict::Fine, "within the bound and the error"),
            (3, &[502, 502], skewed(-502), "just beyond"),
            (5, &[HOUR, HOUR], Verdict::Unknown, "two of five are no majority"),
            (5, &[HOUR, HOUR, HOUR], skewed(-HOUR), "three of five are"),
            (5, &[HOUR, HOUR, 0, 0], Verdict::Fine, "three of five agree, it included"),
            (5, &[HOUR, HOUR, 0], Verdict::Unknown, "the fifth decides"),
            (4, &[HOUR, HOUR, 0], Verdict::Fine, "two against two"),
            (4, &[HOUR, HOUR, HOUR], skewed(-HOUR), "three of four"),
        ];
        for (stores, leads, verdict, why) in cases {
            assert_eq!(readings_of(*stores, leads).evaluate_skew(NOW, 0), *verdict, "{why}");
        }
    }

    #[test]
    fn a_step_that_another_store_has_ignored_counts_only_if_a_majority_shares_it() {
        let mut readings = readings_of(4, &[-HOUR; 3]);
        let stepped = Report { wall_unix_ms: NOW, ..Report::from(NOW - HOUR as u64) };
        readings.note(store(2), NOW, NOW, stepped);
        assert_eq!(readings.evaluate_skew(NOW, 0), Verdict::Skewed(Skew(HOUR)));
        readings.note(store(3), NOW, NOW, stepped);
        assert_eq!(readings.evaluate_skew(NOW, 0), Verdict::Fine);
    }

    #[test]
    fn the_error_of_a_reading_is_half_its_round_trip() {
        let mut readings = Readings::new(3, MAX);
        for id in [2, 3] {
            // Ahead by 640 ms at the midpoint of a 300 ms round trip, so possibly by as little as 490 ms.
            readings.note(store(id), NOW, NOW + 300, Report::from(NOW + 150 + 640));
        }
        assert_eq!(readings.evaluate_skew(NOW, 0), Verdict::Fine);
        assert_eq!(readings.skew(NOW, 0), Some(Skew(-640)));
        assert_eq!(readings.evaluate_skew(NOW, -12), Verdict::Skewed(Skew(-652)));
    }

    #[test]
    fn stale_and_slow_readings_are_ignored() {
        let readings = readings_of(3, &[HOUR, HOUR]);
        assert!(matches!(readings.evaluate_skew(NOW + FRESH_MS, 0), Verdict::Skewed(_)));
        assert_eq!(readings.evaluate_skew(NOW + FRESH_MS + 1, 0), Verdict::Unknown);
        assert_eq!(readings.skew(NOW + FRESH_MS + 1, 0), None);
        let mut readings = Readings::new(3, MAX);
        readings.note(store(2), NOW, NOW + LONGEST_TRIP_MS + 1, Report::from(NOW));
        assert_eq!(readings.evaluate_skew(NOW, 0), Verdict::Unknown);
    }

    #[test]
    fn a_step_is_followed_only_from_outside_a_majority_into_one() {
        let cases: &[(usize, &[i64], i64, bool, &str)] = &[
            (3, &[0, 3], HOUR, false, "away from the others"),
            (3, &[HOUR, HOUR], HOUR, true, "to the others"),
            (3, &[HOUR], HOUR, true, "two of three agree with the wall"),
            (3, &[HOUR, 0], HOUR, true, "two of three machines have stepped"),
            (3, &[400, 0], 800, false, "two of three agree with both ends"),
            (3, &[], HOUR, false, "nobody says anything"),
            (3, &[HOUR, HOUR], 2 * HOUR, false, "past the others"),
            (2, &[HOUR], HOUR, true, "both agree then"),
            (2, &[0], HOUR, false, "both agree now"),
            (1, &[], HOUR, true, "alone it is the majority"),
            (1, &[], 300, false, "alone it ignores a small step"),
            (3, &[300, 300], 300, false, "near enough as it is"),
        ];
        for (stores, leads, step, follow, why) in cases {
            let readings = readings_of(*stores, leads);
            assert_eq!(readings.agree_to_move(NOW, 0, *step), *follow, "{why}");
        }
    }

    #[test]
    fn extreme_readings_are_harmless() {
        let mut readings = Readings::new(3, MAX);
        readings.note(store(2), NOW, NOW, Report::from(u64::MAX));
        readings.note(store(3), NOW, NOW, Report::from(0));
        assert_eq!(readings.evaluate_skew(NOW, 0), Verdict::Fine);
        assert!(!readings.agree_to_move(NOW, 0, i64::MAX));
        assert!(!readings.agree_to_move(NOW, 0, i64::MIN));
        assert!(readings.skew(NOW, i64::MIN).is_some());
    }

    /// The readings that store `me` takes of `clocks`. Each of `trips` is a round-trip time and its outbound part.
    fn of(clocks: &[i64], me: usize, trips: &[(u64, u64)]) -> Readings {
        let mut readings = Readings::new(clocks.len(), MAX);
        for (at, clock) in clocks.iter().enumerate().filter(|(at, _)| *at != me) {
            let (trip, there) = trips[at % trips.len()];
            let there = there.min(trip);
            let its_ms = (NOW + there).saturating_add_signed(clock - clocks[me]);
            readings.note(store(at + 1), NOW, NOW + trip, Report::from(its_ms));
        }
        readings
    }

    proptest! {
        #[test]
        fn median_and_majority_clocks_are_never_skewed(
            clocks in prop::collection::vec(-5_000i64..5_000, 1..8),
            trips in prop::collection::vec((0u64..=LONGEST_TRIP_MS, 0u64..=LONGEST_TRIP_MS), 8),
        ) {
            let mut sorted = clocks.clone();
            sorted.sort_unstable();
            let middle = sorted[(clocks.len() - 1) / 2];
            for me in 0..clocks.len() {
                let verdict = of(&clocks, me, &trips).evaluate_skew(NOW + LONGEST_TRIP_MS, 0);
                prop_assert_ne!(verdict, Verdict::Unknown, "all were heard of");
                let agree = clocks.iter().filter(|it| it.abs_diff(clocks[me]) <= MAX).count();
                if clocks[me] == middle || 2 * agree > clocks.len() {
                    prop_assert_eq!(verdict, Verdict::Fine);
                }
            }
        }

        #[test]
        fn verdict_holds_regardless_of_missing_readings(
            clocks in prop::collection::vec(-5_000i64..5_000, 1..8),
            silent in prop::collection::vec(any::<bool>(), 8),
        ) {
            let all = of(&clocks, 0, &[(0, 0)]);
            let mut some = all.clone();
            some.latest.retain(|store, _| !silent[usize::from(store.get()) - 1]);
            match some.evaluate_skew(NOW, 0) {
                Verdict::Unknown => {}
                Verdict::Fine => prop_assert_eq!(all.evaluate_skew(NOW, 0), Verdict::Fine),
                Verdict::Skewed(Skew(ms)) => {
                    prop_assert!(ms.unsigned_abs() > MAX);
                    prop_assert!(matches!(all.evaluate_skew(NOW, 0), Verdict::Skewed(_)));
                }
            }
        }

        #[test]
        fn adopted_step_never_causes_skew(
            clocks in prop::collection::vec(-5_000i64..5_000, 1..8),
            step in -6_000i64..6_000,
        ) {
            let readings = of(&clocks, 0, &[(0, 0)]);
            if readings.agree_to_move(NOW, 0, step) {
                prop_assert_eq!(readings.evaluate_skew(NOW, step), Verdict::Fine);
                // Without its own machine's vote, a majority of the others keeps it from going back.
                let is_near = |clock: &&i64| (**clock - clocks[0]).abs_diff(step) <= MAX;
                if 2 * clocks[1..].iter().filter(is_near).count() > clocks.len() {
                    prop_assert!(!readings.agree_to_move(NOW, step, 0));
                }
            }
        }
    }
}
