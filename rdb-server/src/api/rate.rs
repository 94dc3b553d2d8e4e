//! A token bucket, and the error of a request that exceeds a quota.

use rdb_proto::raft::NamespaceRow;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::Instant;

/// Starts full, and holds one second's worth.
#[derive(Default)]
pub(super) struct Bucket {
    used: f64,
    refilled_at: Option<Instant>,
}

impl Bucket {
    /// Takes up to `wanted` tokens, and returns how many.
    pub(super) fn take(&mut self, wanted: usize, per_second: u64, now: Instant) -> usize {
        let elapsed =
            self.refilled_at.replace(now).map_or(Duration::ZERO, |refilled_at| now - refilled_at);
        let rate = per_second as f64;
        self.used = (self.used.min(rate) - elapsed.as_secs_f64() * rate).max(0.0);
        let taken = wanted.min((rate - self.used) as usize);
        self.used += taken as f64;
        taken
    }

    /// Returns tokens that were not used.
    pub(super) fn refund(&mut self, count: usize) {
        self.used = (self.used - count as f64).max(0.0);
    }
}

/// `quota` is the name of the limit, as in `flaredb ns update`.
pub(super) fn exceeded(row: &NamespaceRow, quota: &str, limit: u64, text: String) -> Error {
    let error = Error::new(Reason::QuotaExceeded, text).with("namespace", &row.name);
    error.with("quota", quota).with("limit", limit).outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_refills_at_its_rate_and_saves_up_one_second() {
        let (mut bucket, start) = (Bucket::default(), Instant::now());
        let taken = [0, 0, 250, 350, 60_000]
            .map(|ms| bucket.take(100, 10, start + Duration::from_millis(ms)));
        assert_eq!(taken, [10, 0, 2, 1, 10]);
    }
}
