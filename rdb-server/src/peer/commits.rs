//! History of the commit index, from which a leader estimates its followers' lag in time.
//!
//! The index is sampled several times a second, and older samples are thinned out. Pure: the time is an argument.

use std::collections::VecDeque;
use tokio::time::Instant;

/// The number of samples kept: enough to estimate an age of months to within 20%.
const MAX_SAMPLES: usize = 128;

/// Timestamped samples of the commit index.
#[derive(Debug, Default)]
pub(super) struct Commits {
    samples: VecDeque<(u64, Instant)>,
    /// The commit index when this replica became leader.
    leader_since_index: Option<u64>,
}

impl Commits {
    /// Records that the log is committed up to `index` at `now`.
    pub(super) fn record(&mut self, index: u64, is_leader: bool, now: Instant) {
        self.leader_since_index = is_leader.then(|| self.leader_since_index.unwrap_or(index));
        if self.samples.back().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        if self.samples.len() == MAX_SAMPLES {
            self.drop_one(now);
        }
        self.samples.push_back((index, now));
    }

    /// Drops the sample whose removal leaves the smallest gap relative to its age.
    fn drop_one(&mut self, now: Instant) {
        let age_ratio = |at: usize| {
            let age = |at: usize| (now - self.samples[at].1).as_secs_f64();
            age(at + 1) / age(at - 1)
        };
        let least_useful =
            (1..self.samples.len() - 1).max_by(|a, b| age_ratio(*a).total_cmp(&age_ratio(*b)));
        if let Some(least_useful) = least_useful {
            self.samples.remove(least_useful);
        }
    }

    /// Returns the lag of a replica whose log matches up to `matching`: the number of missing entries, and when the
    /// first was committed. If it has not reported to this leader, the lag counts from the start of this leadership.
    pub(super) fn missing(&self, matching: Option<u64>) -> (u64, Option<Instant>) {
        let Some((committed, _)) = self.samples.back() else {
            return (0, None);
        };
        let replicated = matching.or(self.leader_since_index).unwrap_or(*committed);
        let first = self.samples.partition_point(|(index, _)| *index <= replicated);
        let since = self.samples.get(first).map(|(_, at)| *at);
        (committed.saturating_sub(replicated), since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn lag_counts_entries_and_time_past_the_match_index() {
        let began = Instant::now();
        let at = |second: u64| began + Duration::from_secs(second);
        let mut commits = Commits::default();
        assert_eq!(commits.missing(Some(0)), (0, None));
        for (second, index) in [(0, 10), (1, 10), (2, 14), (3, 20)] {
            commits.record(index, second > 1, at(second));
        }
        assert_eq!(commits.missing(Some(20)), (0, None));
        assert_eq!(commits.missing(Some(25)), (0, None), "more than is committed");
        assert_eq!(commits.missing(Some(14)), (6, Some(at(3))));
        assert_eq!(commits.missing(Some(12)), (8, Some(at(2))));
        assert_eq!(commits.missing(None), (6, Some(at(3))), "since it leads");
        commits.record(20, false, at(4));
        assert_eq!(commits.missing(None), (0, None), "who does not lead knows nothing");
    }

    #[test]
    fn old_lag_stays_accurate_after_thinning() {
        let began = Instant::now();
        let mut commits = Commits::default();
        for second in 1..=100_000 {
            commits.record(second, true, began + Duration::from_secs(second));
        }
        let (entries, since) = commits.missing(Some(50_000));
        assert_eq!(entries, 50_000);
        let seconds = (since.unwrap() - began).as_secs();
        assert!((50_001..55_000).contains(&seconds), "{seconds}");
        let (_, since) = commits.missing(Some(99_990));
        assert!((since.unwrap() - began).as_secs() < 99_994);
        assert!(commits.samples.len() <= MAX_SAMPLES);
    }
}
