//! Throughput, latency and outages, computed from the times of acknowledged writes.

use std::time::Duration;
use tokio::time::Instant;

/// Acknowledged writes, ordered by completion time.
#[derive(Debug, Default)]
pub struct Acks(Vec<Ack>);

#[derive(Debug)]
struct Ack {
    invoked: Instant,
    completed: Instant,
    has_request_id: bool,
}

/// Statistics of the writes acknowledged in an interval.
#[derive(Debug)]
pub struct Stats {
    /// The number of writes.
    pub count: u64,
    /// Writes per second.
    pub per_second: u64,
    /// Median latency.
    pub median: Duration,
    /// 99th percentile latency.
    pub p99: Duration,
    /// The longest time without an acknowledgement, including at either end of the interval.
    pub longest_pause: Duration,
}

impl Acks {
    pub(super) fn add(&mut self, invoked: Instant, completed: Instant, has_request_id: bool) {
        self.0.push(Ack { invoked, completed, has_request_id });
    }

    /// The number of acknowledged writes.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Time from `since` until a write invoked after it was acknowledged. Only writes with a request
    /// id count, because the others succeed even when the request id table rejects everything.
    pub fn outage(&self, since: Instant) -> Option<Duration> {
        let resumed = |ack: &&Ack| ack.has_request_id && ack.invoked >= since;
        Some(self.0.iter().find(resumed)?.completed - since)
    }

    /// The longest time between two acknowledgements.
    pub fn longest_pause(&self) -> Duration {
        longest_gap(self.0.iter().map(|ack| ack.completed))
    }

    /// Statistics for `from..=to`.
    pub fn between(&self, from: Instant, to: Instant) -> Stats {
        let inside = self.0.iter().filter(|ack| (from..=to).contains(&ack.completed));
        let times = inside.clone().map(|ack| ack.completed);
        let mut latencies: Vec<_> = inside.map(|ack| ack.completed - ack.invoked).collect();
        latencies.sort_unstable();
        let count = latencies.len();
        let percentile = |p: usize| latencies.get(count * p / 100).copied().unwrap_or_default();
        Stats {
            count: count as u64,
            per_second: (count as f64 / (to - from).as_secs_f64()) as u64,
            median: percentile(50),
            p99: percentile(99),
            longest_pause: longest_gap([from].into_iter().chain(times).chain([to])),
        }
    }
}

fn longest_gap(times: impl Iterator<Item = Instant> + Clone) -> Duration {
    let gaps = times.clone().zip(times.skip(1)).map(|(a, b)| b - a);
    gaps.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_longest_pause_includes_both_ends_of_the_interval() {
        let (start, mut acks) = (Instant::now(), Acks::default());
        for ms in [100, 200, 700, 900] {
            acks.add(start + MS * (ms - ms / 100), start + MS * ms, true);
        }
        let stats = |from: u32, to: u32| acks.between(start + MS * from, start + MS * to);
        let all = stats(0, 1000);
        assert_eq!((all.count, all.per_second), (4, 4));
        assert_eq!((all.median, all.p99), (MS * 7, MS * 9));
        assert_eq!(all.longest_pause, MS * 500);
        assert_eq!(stats(0, 2000).longest_pause, MS * 1100);
        let (part, none) = (stats(150, 250), stats(210, 230));
        assert_eq!((part.count, part.longest_pause), (1, MS * 50));
        assert_eq!((none.count, none.longest_pause), (0, MS * 20));
        assert_eq!(none.median, Duration::ZERO);
    }

    #[test]
    fn only_a_new_write_with_a_request_id_ends_an_outage() {
        let (start, mut acks) = (Instant::now(), Acks::default());
        let at = |ms: u32| start + MS * ms;
        acks.add(at(0), at(15), true);
        acks.add(at(20), at(25), false);
        assert_eq!(acks.outage(at(10)), None);
        acks.add(at(300), at(305), true);
        assert_eq!(acks.outage(at(10)), Some(MS * 295));
    }
}
