//! A region's time (its highest applied timestamp) never exceeds the time that a majority of clocks have shown.
//!
//! One skewed clock therefore has no effect. Two skewed clocks out of three form a majority.

use rdb_types::{RegionId, StoreId, Timestamp};
use std::collections::BTreeMap;

/// Its name.
pub const NAME: &str = "sane time";

/// What clocks that run too fast gain on each other while their stores are cut off, and what they may be
/// apart anyway; in milliseconds. Clocks that jump do so by far more, or by far less.
const SLACK_MS: u64 = 10_000;

/// The stores' clock readings, which bound a region's time.
#[derive(Default)]
pub struct ClockReadings {
    /// For each store, what its clock showed, and when, in simulated milliseconds.
    shown: BTreeMap<StoreId, (u64, u64)>,
    /// What the time of day was at the most, by the middle of all, when the simulation began. Stores that agreed on a time go on
    /// from there, whatever their clocks are set to later.
    began_unix_ms: u64,
    now_ms: u64,
}

impl ClockReadings {
    /// The clock of `store` shows `unix_ms` at `now_ms` of the simulation.
    pub fn shows(&mut self, store: StoreId, unix_ms: u64, now_ms: u64) {
        self.shown.insert(store, (unix_ms, now_ms));
        // A store that is down had the clock that it had.
        let shown = self.shown.values();
        let mut clocks: Vec<u64> =
            shown.map(|(unix_ms, at_ms)| unix_ms + now_ms.saturating_sub(*at_ms)).collect();
        clocks.sort_unstable();
        if let Some(middle_ms) = clocks.get(clocks.len() / 2) {
            self.now_ms = now_ms;
            self.began_unix_ms = self.began_unix_ms.max(middle_ms.saturating_sub(now_ms));
        }
    }

    /// `store` has applied this stamp in `region`. Asked after all clocks were shown.
    ///
    /// # Errors
    /// It is beyond the present.
    pub fn applied(&self, store: StoreId, region: RegionId, last: Timestamp) -> Result<(), String> {
        let ahead_ms = last.unix_ms().saturating_sub(self.began_unix_ms + self.now_ms);
        if ahead_ms <= SLACK_MS {
            return Ok(());
        }
        Err(format!(
            "region {region} at store {store} has a timestamp from store {} that is {ahead_ms} ms ahead of the median clock",
            last.store_bits()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wild_clock_is_seen_and_two_are_the_majority() {
        let store = |id| StoreId::new(id).unwrap();
        let (now, hour) = (2_000_000_000_000, 3_600_000);
        let mut present = ClockReadings::default();
        for (id, clock) in [(1, now), (2, now + 300), (3, now + hour)] {
            present.shows(store(id), clock, 0);
        }
        let applied = |present: &ClockReadings, at| {
            present.applied(store(1), RegionId(2), Timestamp::pack(at, 0, store(3)))
        };
        assert!(applied(&present, now + 300).is_ok());
        assert!(applied(&present, now + hour).is_err());
        present.shows(store(2), now + hour, 10);
        assert!(applied(&present, now + hour).is_ok());
        // Time that was right once is never wrong again.
        present.shows(store(2), now, 20);
        present.shows(store(3), now, 20);
        assert!(applied(&present, now + hour).is_ok());
    }
}
