//! Reads are as fresh as they claim to be.
//!
//! A linearizable read sees every write acknowledged before it started. A stale read sees every write acknowledged
//! before its staleness bound. A session sees its own writes.
//!
//! The check compares revisions: a region numbers its writes, and a receipt gives the revision that a read saw.

use rdb_types::RegionId;
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "no answer is older than it says";

/// Acknowledged revisions and their times.
#[derive(Default)]
pub struct Freshness {
    /// For each region, the highest acknowledged revision as of each time in milliseconds.
    acknowledged: BTreeMap<RegionId, BTreeMap<u64, u64>>,
}

impl Freshness {
    /// Records that a write was acknowledged with this revision.
    pub fn acknowledged(&mut self, region: RegionId, revision: u64, now_ms: u64) {
        let times = self.acknowledged.entry(region).or_default();
        let before = times.last_key_value().map_or(0, |(_, revision)| *revision);
        times.insert(now_ms, before.max(revision));
    }

    /// The highest revision of a region that was acknowledged before a moment.
    fn before(&self, region: RegionId, moment_ms: u64) -> u64 {
        self.acknowledged
            .get(&region)
            .and_then(|times| times.range(..moment_ms).next_back())
            .map_or(0, |(_, revision)| *revision)
    }

    /// Checks a read that started at `started_ms` and claims to be at most `bound_ms` stale. `session` is the revision
    /// that its session had seen.
    ///
    /// # Errors
    /// The read violates its bound or its session.
    pub fn answered(
        &self,
        region: RegionId,
        revision: u64,
        started_ms: u64,
        bound_ms: u64,
        session: u64,
    ) -> Result<(), String> {
        let newest = self.before(region, started_ms.saturating_sub(bound_ms));
        if revision < newest {
            return Err(format!(
                "a read started at {started_ms} ms with a bound of {bound_ms} ms saw revision {revision} of region {region}, but {newest} was already acknowledged"
            ));
        }
        if revision < session {
            return Err(format!(
                "a session that had seen revision {session} of region {region} was answered at {revision}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_read_that_is_too_stale() {
        let region = RegionId(2);
        let mut freshness = Freshness::default();
        freshness.acknowledged(region, 5, 100);
        freshness.acknowledged(region, 9, 200);
        freshness.acknowledged(region, 7, 210);
        freshness.answered(region, 9, 201, 0, 0).unwrap();
        freshness.answered(region, 5, 150, 0, 0).unwrap();
        assert!(freshness.answered(region, 7, 250, 0, 0).is_err());
        freshness.answered(region, 5, 250, 100, 0).unwrap();
        assert!(freshness.answered(region, 5, 250, 100, 6).is_err());
    }
}
