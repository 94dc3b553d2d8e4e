//! Invariants that must hold in every run, and the collection of their violations.
//!
//! Each invariant has its own file. It checks either events as they occur or the recorded history, and is
//! independent of how the run is set up.
//!
//! | Invariant | Checks |
//! |---|---|
//! | [`one_leader`] | at most one leader per term |
//! | [`committed`] | committed entries never change on any disk |
//! | [`applied`] | applied <= committed |
//! | [`digests`] | equal indexes imply equal digests, which match the data |
//! | [`sane_time`] | timestamps are bounded by the majority's clocks |
//! | [`linearizable`] | the client history is linearizable |
//! | [`nothing_lost`] | acknowledged puts are present |
//! | [`truthful_errors`] | puts rejected with `NO_QUORUM` or any other reason are absent |
//! | [`freshness`] | reads meet their staleness bounds |
//! | [`answered_once`] | a request id has one response |
//! | [`in_time`] | every call completes by its deadline |
//! | [`no_panic`] | no store task panics |
//! | [`liveness`] | reads and writes resume after healing |
//! | [`stays_up`] | no store with a healthy disk stops itself |
//! | [`leaks`] | no rows outlast their replica |
//! | [`journal_intact`] | a journal recovers exactly the batches that survived a crash |
//!
//! For eventual namespaces:
//!
//! | Invariant | Checks |
//! |---|---|
//! | [`convergence`] | equal vectors imply equal data, and replicas converge after healing |
//! | [`kept`] | the final state reflects acknowledged writes and deletes |
//! | [`sessions`] | session guarantees hold at every replica |
//! | [`accepted`] | an isolated store accepts writes |
//! | [`bounded_loss`] | under `max_unreplicated`, it stops in time |
//! | [`synced_first`] | entries, vectors and records are synced before they are sent |
//! | [`entries_fixed`] | origin logs are immutable and have no gaps |
//! | [`clocks_bounded`] | skewed timestamps do not reach other stores' disks |
//!
//! For namespaces that switch modes:
//!
//! | Invariant | Checks |
//! |---|---|
//! | [`one_mode`] | all disks and receipts agree on the mode of an epoch |
//! | [`sealed_alike`] | replicas hold the same data when a seal takes effect |
//! | [`promises_bind`] | a seal participant has nothing to quarantine at a resync |
//! | [`nothing_to_repair`] | no store reports divergence from another replica |
//! | [`old_times`] | no entry from before the last seal enters a log |
//! | [`survives_seals`] | every later seal includes an acknowledged write |
//! | [`sealed_linearizable`] | the history between a seal and the next eventual period is linearizable |
//! | [`kept`] | acknowledged writes are in the final state or quarantined |
//! | [`listed_by_all`] | all stores list the same quarantined writes at the end |
//! | [`done_or_undone`] | every switch terminates after healing |
//! | [`voted_by_all`] | all config files declare the target of an unrequested switch |
//!
//! [`members`] covers membership changes. The bank's audits (`workload/bank.rs`) cover transactions.
//! [`outcomes`] and [`no_leaked_rows`] cover Redis jobs, and [`merging`] the counters and collections of eventual
//! namespaces.

pub mod accepted;
pub mod answered_once;
pub mod applied;
pub(crate) mod bounded_loss;
pub mod clocks_bounded;

pub mod committed;
pub mod convergence;
pub mod digests;
pub mod done_or_undone;
pub mod entries_fixed;
pub mod freshness;
pub mod in_time;
pub mod journal_intact;
pub mod kept;
pub(crate) mod leaks;
pub mod linearizable;
pub mod listed_by_all;
pub mod liveness;
pub mod members;
pub mod merging;
pub mod no_leaked_rows;
pub mod no_panic;
pub mod nothing_lost;
pub mod nothing_to_repair;
pub mod old_times;
pub mod one_leader;
pub mod one_mode;
pub mod outcomes;
pub mod promises_bind;
pub mod sane_time;
pub mod sealed_alike;
pub mod sealed_linearizable;
pub mod sessions;
pub mod stays_up;
pub mod survives_seals;
pub mod synced_first;
pub mod truthful_errors;
pub mod voted_by_all;

use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use tokio::time::{Duration, Instant};

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name.
    pub invariant: &'static str,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The violations found in a run. Clones share state.
#[derive(Clone, Default)]
pub struct Findings {
    found: Arc<Mutex<Vec<Violation>>>,
    suspended: Arc<Mutex<Vec<(&'static str, Instant)>>>,
}

impl Findings {
    /// Maximum number of violations to keep. The first ones show the cause.
    const MAX_VIOLATIONS: usize = 20;

    /// Reports a violation.
    pub fn report(&self, invariant: &'static str, what: String) {
        let mut found = self.found.lock();
        let is_suspended = self
            .suspended
            .lock()
            .iter()
            .any(|(name, until)| *name == invariant && Instant::now() < *until);
        if !is_suspended && found.len() < Self::MAX_VIOLATIONS {
            found.push(Violation { invariant, what });
        }
    }

    /// Ignores an invariant that no store can keep under the current fault.
    pub(crate) fn suspend(&self, invariant: &'static str, time: Duration) {
        self.suspended.lock().push((invariant, Instant::now() + time));
    }

    /// Reports a violation if the check failed.
    pub fn check(&self, invariant: &'static str, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.report(invariant, what);
        }
    }

    /// Whether any violation was reported.
    pub fn any(&self) -> bool {
        !self.found.lock().is_empty()
    }

    /// Returns the reported violations.
    pub fn all(&self) -> Vec<Violation> {
        self.found.lock().clone()
    }
}
