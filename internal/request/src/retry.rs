//! Decides whether and when a request is tried again.

use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// Marks the error of an eventual write that may have been applied without a record of its request id.
const UNRECORDED: &str = "unrecorded";

/// Paces the attempts of one request.
pub struct Backoff {
    pause: Duration,
    deadline: Instant,
}

impl Backoff {
    /// Starts with the shortest pause.
    pub fn until(deadline: Instant) -> Backoff {
        Backoff { pause: FIRST_PAUSE, deadline }
    }

    /// `NO_QUORUM` comes after a wait of its own, so it is retried only to resolve an unknown outcome.
    pub fn may_retry(&self, error: &Error) -> bool {
        let is_final =
            (error.reason == Reason::NoQuorum && !error.is_unknown()) || is_unrecorded(error);
        error.is_transient() && !is_final && Instant::now() + 2 * self.pause < self.deadline
    }

    /// Pauses, and doubles the next pause.
    pub async fn wait(&mut self) {
        self.wait_as(Phase::Retry).await;
    }

    /// Like [`Backoff::wait`], for a caller that knows what it is waiting for.
    pub async fn wait_as(&mut self, phase: Phase) {
        sleep(self.pause).during(phase).await;
        self.pause = LONGEST_PAUSE.min(2 * self.pause);
    }
}

/// Whether a retry of the write that failed with `error` could apply it twice, although it has a request id.
pub fn is_unrecorded(error: &Error) -> bool {
    error.metadata.contains_key(UNRECORDED)
}

/// Marks the error of a whole submission if a write in it that `skips_id_row` may have been applied.
pub fn mark_unrecorded(error: Error, skips_id_row: bool) -> Error {
    if skips_id_row && error.is_unknown() { error.with(UNRECORDED, true) } else { error }
}

/// The error of a request that the leader may have executed.
pub fn no_answer() -> Error {
    Error::new(Reason::OutcomeUnknown, "the region's leader did not answer")
        .outcome(Outcome::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_without_an_id_row_is_retried_only_if_it_was_not_applied() {
        let backoff = Backoff::until(Instant::now() + Duration::from_secs(3600));
        for (outcome, skips_id_row, expected) in [
            (Outcome::Unknown, true, false),
            (Outcome::Unknown, false, true),
            (Outcome::NotApplied, true, true),
        ] {
            let error = Error::new(Reason::NotReady, "the disk failed").outcome(outcome);
            let error = mark_unrecorded(error, skips_id_row);
            assert_eq!(backoff.may_retry(&error), expected, "{error:?}");
        }
    }
}
