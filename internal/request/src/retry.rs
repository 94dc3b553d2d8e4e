//! Decides whether and when a request is tried again. [`next_step`] has the rules.

mod decision;

pub use decision::{
    Attempt, Earlier, Effect, SEEN_EPOCH, Source, Step, is_about_replica, is_interrupted, next_step,
};

use crate::context::Recency;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// Marks the error of an eventual write that may have been applied without a record of its request id.
const UNRECORDED: &str = "unrecorded";

/// How far the store goes to get a request served.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The end of the last attempt.
    pub deadline: Instant,
    /// Whether any replica may serve. Otherwise only this store's does, and the caller handles `Kind::Moved`.
    pub may_forward: bool,
    /// Whether the store waits out transient errors.
    pub is_persistent: bool,
    /// What a read of keys accepts.
    pub recency: Recency,
}

impl Policy {
    /// For a client that retries by itself. The store only follows moves, splits and switches.
    pub fn until(deadline: Instant) -> Policy {
        Policy { deadline, may_forward: true, is_persistent: false, recency: Recency::Latest }
    }

    /// For a client that cannot retry safely, because its protocol has no request ids.
    pub fn persistent(deadline: Instant) -> Policy {
        Policy { is_persistent: true, ..Policy::until(deadline) }
    }

    /// Keeps the request on this store's replica.
    #[must_use]
    pub fn here_only(self) -> Policy {
        Policy { may_forward: false, ..self }
    }

    /// Runs an idempotent step, such as a lookup, and again while [`next_step`] says to wait.
    pub async fn retry<T, F: Future<Output = Result<T, Error>>>(
        self,
        run: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::until(self.deadline);
        loop {
            let error = match run().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            match next_step(self, Attempt::default(), &error, &backoff, Instant::now()) {
                Step::Wait => backoff.wait().await,
                _ => return Err(error),
            }
        }
    }
}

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

    /// `NO_QUORUM` and [`Kind::Unreplicated`] come after a wait of their own, so they are retried only to resolve an unknown
    /// outcome.
    pub fn may_retry(&self, error: &Error) -> bool {
        self.may_retry_at(error, Instant::now())
    }

    fn may_retry_at(&self, error: &Error, now: Instant) -> bool {
        let has_waited = error.reason == Reason::NoQuorum || error.kind == Some(Kind::Unreplicated);
        let is_final = (has_waited && !error.is_unknown()) || is_unrecorded(error);
        error.is_transient() && !is_final && now + 2 * self.pause < self.deadline
    }

    /// Pauses, and doubles the next pause.
    pub async fn wait(&mut self) {
        self.wait_as(Phase::Retry).await;
    }

    /// Like [`Backoff::wait`], for a caller that knows what it is waiting for.
    pub async fn wait_as(&mut self, phase: Phase) {
        sleep(self.next_pause()).during(phase).await;
    }

    /// Returns the pause, and doubles the next one.
    pub fn next_pause(&mut self) -> Duration {
        let next = LONGEST_PAUSE.min(2 * self.pause);
        std::mem::replace(&mut self.pause, next)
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

/// The error of a command that is still running at its deadline.
pub fn timed_out() -> Error {
    Error::new(Reason::DeadlineExceeded, "the command ran past the request timeout")
        .outcome(Outcome::Unknown)
}

/// The error of a request that the leader may have executed.
pub fn no_answer() -> Error {
    Error::new(Reason::OutcomeUnknown, "the region's leader did not answer")
        .outcome(Outcome::Unknown)
}
