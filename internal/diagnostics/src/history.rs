//! The last hour of a store's activity, in memory. The caller reads the counters and the clock.
//!
//! Invariant: it holds at most [`MAX_SAMPLES`].

use rdb_proto::diagnostics::Sample;
use std::collections::VecDeque;
use std::time::Duration;

const INTERVAL_MS: u64 = 10_000;

/// The number of intervals in an hour.
pub const MAX_SAMPLES: usize = 360;

/// The samples of one store. Its methods take `totals`, a sample that covers all the time since the store started.
#[derive(Default)]
pub struct History {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// The totals when the current interval began.
    start: Option<Sample>,
}

impl History {
    /// Ends the current interval, if there is one, and begins the next.
    pub fn record(&mut self, totals: Sample) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.extend(self.current(&totals));
        self.start = Some(totals);
    }

    /// The finished intervals, followed by the current one.
    pub fn samples(&self, totals: &Sample) -> Vec<Sample> {
        self.samples.iter().cloned().chain(self.current(totals)).collect()
    }

    /// A total can fall, because a namespace's counts are deleted with it.
    fn current(&self, totals: &Sample) -> Option<Sample> {
        let start = self.start.as_ref()?;
        let latency = totals.latency_us.iter().map(|(bound, count)| {
            (*bound, count.saturating_sub(start.latency_us.get(bound).copied().unwrap_or(0)))
        });
        let cpu_times = totals.cpu_time_ms.zip(start.cpu_time_ms);
        Some(Sample {
            time_ms: totals.time_ms,
            duration_ms: totals.duration_ms.saturating_sub(start.duration_ms),
            reads: totals.reads.saturating_sub(start.reads),
            writes: totals.writes.saturating_sub(start.writes),
            errors: totals.errors.saturating_sub(start.errors),
            latency_us: latency.filter(|(_, count)| *count > 0).collect(),
            cpu_time_ms: cpu_times.map(|(now, before)| now.saturating_sub(before)),
            resident_bytes: totals.resident_bytes,
        })
    }
}

/// The length of an interval that begins now. All stores end theirs at the same times, so that their samples add up.
pub fn interval_from(unix_ms: u64) -> Duration {
    let end_ms = (unix_ms + INTERVAL_MS / 2).next_multiple_of(INTERVAL_MS);
    Duration::from_millis(end_ms - unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_the_differences_of_the_last_hour() {
        let totals = |step: u64| Sample {
            time_ms: step * INTERVAL_MS,
            reads: 3 * step,
            writes: 1000 - step,
            latency_us: [(50, 7), (100, 3 * step)].into(),
            ..Sample::default()
        };
        let mut history = History::default();
        assert_eq!(history.samples(&totals(0)), []);
        (0..500).for_each(|step| history.record(totals(step)));
        let expected = (140..=500).map(|step| Sample {
            reads: 3,
            writes: 0,
            latency_us: [(100, 3)].into(),
            ..totals(step)
        });
        assert_eq!(history.samples(&totals(500)), Vec::from_iter(expected));
    }

    #[test]
    fn an_early_or_late_timer_does_not_shift_the_next_interval() {
        for now_ms in [19_998, 20_000, 23_000] {
            assert_eq!(interval_from(now_ms), Duration::from_millis(30_000 - now_ms));
        }
    }
}
