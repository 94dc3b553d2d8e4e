//! A region's time (its highest applied timestamp) never exceeds the time that a majority of clocks have shown.
//!
//! One skewed clock therefore has no effect. Two skewed clocks out of three form a majority.

use rdb_types::{RegionId, StoreId, Timestamp};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "sane time";

/// Allowance in milliseconds for normal skew and for drift during a partition. Clock jumps are either much larger or
/// much smaller.
const SLACK_MS: u64 = 10_000;

/// The stores' clock readings, which bound a region's time.
#[derive(Default)]
pub struct ClockReadings {
    /// Each store's last clock reading, and the simulated time at which it was taken.
    last_readings: BTreeMap<StoreId, (u64, u64)>,
    /// The highest median clock reading so far, projected back to the start of the simulation. Once stores agree on a
    /// time they continue from it, even if their clocks are set back.
    began_unix_ms: u64,
    now_ms: u64,
}

impl ClockReadings {
    /// Records that the clock of `store` reads `unix_ms` at simulated time `now_ms`.
    pub fn record(&mut self, store: StoreId, unix_ms: u64, now_ms: u64) {
        self.last_readings.insert(store, (unix_ms, now_ms));
        // Extrapolate from the last reading of a store that is down.
        let last_readings = self.last_readings.values();
        let mut clocks: Vec<u64> =
            last_readings.map(|(unix_ms, at_ms)| unix_ms + now_ms.saturating_sub(*at_ms)).collect();
        clocks.sort_unstable();
        if let Some(median_ms) = clocks.get(clocks.len() / 2) {
            self.now_ms = now_ms;
            self.began_unix_ms = self.began_unix_ms.max(median_ms.saturating_sub(now_ms));
        }
    }

    /// Checks the last timestamp that `store` has applied in `region`. Record all clock readings first.
    ///
    /// # Errors
    /// The timestamp is ahead of the median clock.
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
    fn detects_one_skewed_clock_but_accepts_a_majority() {
        let store = |id| StoreId::new(id).unwrap();
        let (now, hour) = (2_000_000_000_000, 3_600_000);
        let mut readings = ClockReadings::default();
        for (id, clock) in [(1, now), (2, now + 300), (3, now + hour)] {
            readings.record(store(id), clock, 0);
        }
        let applied = |readings: &ClockReadings, at| {
            readings.applied(store(1), RegionId(2), Timestamp::pack(at, 0, store(3)))
        };
        assert!(applied(&readings, now + 300).is_ok());
        assert!(applied(&readings, now + hour).is_err());
        readings.record(store(2), now + hour, 10);
        assert!(applied(&readings, now + hour).is_ok());
        // A time that a majority has once shown stays valid.
        readings.record(store(2), now, 20);
        readings.record(store(3), now, 20);
        assert!(applied(&readings, now + hour).is_ok());
    }
}
