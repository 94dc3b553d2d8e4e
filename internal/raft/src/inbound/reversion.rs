//! Notices that this replica lacks entries which it has acknowledged, as after a start from a disk snapshot.
//!
//! One heartbeat proves nothing: it may be a delayed one, from before the replica was removed and added again.

use std::time::Duration;
use tokio::time::Instant;

/// The evidence is this many rejected heartbeats in a row, over at least this time.
const EVIDENCE: (u32, Duration) = (5, Duration::from_secs(1));

/// The heartbeats that were rejected since an append last succeeded.
#[derive(Default)]
pub(super) struct Reversion {
    count: u32,
    /// The times of the first and the last that counted.
    span: Option<(Instant, Instant)>,
}

impl Reversion {
    /// Delayed heartbeats arrive together, and count as one.
    pub(super) fn record_conflict(&mut self, now: Instant) {
        let (first, last) = self.span.unzip();
        if last.is_none_or(|it| now - it >= EVIDENCE.1 / EVIDENCE.0) {
            (self.count, self.span) = (self.count + 1, Some((first.unwrap_or(now), now)));
        }
    }

    pub(super) fn is_proven(&self) -> bool {
        self.count >= EVIDENCE.0
            && self.span.is_some_and(|(first, last)| last - first >= EVIDENCE.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_conflict_is_proof() {
        for (interval_ms, count, expected) in [(1, 500, false), (60_000, 2, false), (50, 30, true)]
        {
            let (mut reversion, start) = (Reversion::default(), Instant::now());
            for at in 0..count {
                reversion.record_conflict(start + Duration::from_millis(at * interval_ms));
            }
            assert_eq!(reversion.is_proven(), expected, "{count} at {interval_ms} ms");
        }
    }
}
