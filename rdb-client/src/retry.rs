//! Decides whether, when and where to retry a failed attempt. The decision is a pure function that
//! takes the jitter as an argument.
//!
//! Invariant: a request that may have been applied is retried only when that is safe: with a
//! request id and, in an eventual namespace, at the same store.

use crate::error::Stage;
use crate::failure::Failure;
use crate::options::RetryPolicy;
use rdb_types::Reason;
use std::time::Duration;
use tonic::Code;

/// The effect of retrying a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// A read.
    Read,
    /// A write with a request id: stores apply it once.
    Identified,
    /// A write without a request id: a retry may apply it twice.
    Anonymous,
    /// A declarative change to the cluster's metadata: a retry changes nothing.
    Declaration,
}

impl Idempotency {
    pub(crate) fn is_write(self) -> bool {
        self != Idempotency::Read
    }
}

/// The endpoints at which a write that may have been applied can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryTarget {
    /// Any endpoint.
    Any,
    /// Only the endpoint of the last attempt. The namespace is eventual, so no other store knows the request id.
    Current,
    /// Only the endpoint of an earlier attempt.
    Earlier,
    /// No endpoint. Several stores may have applied the write, each unknown to the others.
    None,
}

/// The next step after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    GiveUp,
    Again {
        wait: Duration,
        /// The failure is specific to this endpoint, so prefer one that the call has not tried.
        elsewhere: bool,
    },
}

/// The inputs of the retry decision, other than the failure.
#[derive(Clone, Copy)]
pub(crate) struct RetryContext<'a> {
    pub(crate) idempotency: Idempotency,
    /// Attempts made, this one included.
    pub(crate) attempts: u32,
    /// Whether some endpoint is neither tried in this round nor known to be down.
    pub(crate) other_endpoint: bool,
    /// See [`crate::ClientOptions::wait_for_ready`].
    pub(crate) wait_for_ready: bool,
    /// The namespace is eventual, so any store serves the call locally.
    pub(crate) eventual: bool,
    /// The endpoints at which an eventual write that may have been applied can be retried.
    pub(crate) retry_target: RetryTarget,
    /// The last error that a store returned for an earlier attempt of this call.
    pub(crate) last_rejection: Option<&'a Failure>,
    /// The token was rejected, and may be in the middle of a rotation.
    pub(crate) awaits_token: bool,
    pub(crate) policy: &'a RetryPolicy,
    /// A uniform random number in `[0, 1]`, for jitter.
    pub(crate) random_fraction: f64,
}

/// Decides from the failure and the call's history whether to retry, after what delay, and whether at another endpoint.
pub(crate) fn next(failure: &Failure, context: &RetryContext<'_>) -> Next {
    let RetryContext { idempotency, attempts, policy, .. } = *context;
    let unsafe_repeat = idempotency == Idempotency::Anonymous && failure.may_be_applied;
    let is_exempt = context.awaits_token || policy.outlast_switches && is_being_switched(failure);
    let exhausted =
        !is_exempt && policy.max_attempts.is_some_and(|max_attempts| attempts >= max_attempts);
    let transient = is_transient(failure)
        || context.awaits_token
        // This store's clock is skewed, but another store timestamps the write with its own.
        || failure.reason == Some(Reason::ClockSkew) && context.other_endpoint
        // Corruption is local to this store.
        || failure.reason == Some(Reason::Corruption)
            && idempotency == Idempotency::Read
            && context.other_endpoint
        // This store's disk is full. In a strong namespace, that blocks the whole region.
        || failure.reason == Some(Reason::NoSpace)
            && context.eventual
            && context.other_endpoint;
    let has_no_target = match context.retry_target {
        // The only eligible store is down, and waiting for it would leave the outcome unknown anyway.
        RetryTarget::Current => failure.stage == Stage::Connect,
        RetryTarget::None => true,
        RetryTarget::Any | RetryTarget::Earlier => false,
    };
    if unsafe_repeat || exhausted || has_no_target || !transient {
        return Next::GiveUp;
    }
    if let Some(reported) = failure.retry_after.filter(|_| is_being_switched(failure)) {
        // Wait as long as the store asks, without exponential backoff. Jitter spreads out callers that were rejected
        // together.
        let spread = if policy.jitter { context.random_fraction.clamp(0.0, 1.0) } else { 0.0 };
        return Next::Again { wait: reported + reported.mul_f64(spread), elsewhere: false };
    }
    let elsewhere = is_endpoint_specific(failure) && context.retry_target == RetryTarget::Any;
    let at_once = failure.is_network() || context.eventual;
    if at_once && elsewhere && context.other_endpoint {
        return Next::Again { wait: Duration::ZERO, elsewhere };
    }
    if !context.wait_for_ready && !context.other_endpoint {
        let reported = match failure.stage {
            Stage::Refused => Some(failure),
            _ => context.last_rejection,
        };
        // A store already waits for a quorum before it reports that there is none, so give up. Any other response means
        // that the cluster may soon be ready.
        let is_futile = match reported {
            Some(reported) => reported.reason == Some(Reason::NoQuorum),
            None => failure.stage == Stage::Connect,
        };
        if is_futile {
            return Next::GiveUp;
        }
    }
    let backoff_limit = backoff_limit(policy, attempts);
    let backoff = if policy.jitter {
        backoff_limit.mul_f64(context.random_fraction.clamp(0.0, 1.0))
    } else {
        backoff_limit
    };
    Next::Again { wait: backoff.max(failure.retry_after.unwrap_or_default()), elsewhere }
}

/// The upper bound of the backoff after `attempts` attempts.
fn backoff_limit(policy: &RetryPolicy, attempts: u32) -> Duration {
    let doublings = attempts.saturating_sub(1).min(20);
    policy.initial_backoff.saturating_mul(1 << doublings).min(policy.max_backoff)
}

/// Whether the same request can succeed later.
fn is_transient(failure: &Failure) -> bool {
    match failure.code {
        // A lost session stays lost. The error carries a fresh token instead.
        Code::Unavailable => failure.reason != Some(Reason::SessionLost),
        Code::ResourceExhausted => failure.reason == Some(Reason::Overloaded),
        // Stores never send this without a reason, so an intermediary cancelled the call, such as a restarting proxy.
        Code::Cancelled => failure.reason.is_none(),
        // The deadline passed, or the request itself was rejected.
        _ => false,
    }
}

/// Whether the failure is due to a mode switch, which briefly affects every store.
pub(crate) fn is_being_switched(failure: &Failure) -> bool {
    matches!(failure.reason, Some(Reason::ModeSwitching | Reason::ModeChanged))
}

/// Whether another endpoint may succeed where this one failed. A mode switch or an overloaded region affects all
/// endpoints, because stores forward to each other.
fn is_endpoint_specific(failure: &Failure) -> bool {
    match failure.reason {
        // The cause is the size of the batch, not the endpoint's state.
        None if failure.oversized.is_some() => false,
        None => true,
        // Only the store's own limit is specific to it. A region's queue is shared.
        Some(Reason::Overloaded) => {
            failure.metadata.get("scope").is_some_and(|scope| scope == "store")
        }
        Some(reason) => matches!(
            reason,
            Reason::NoQuorum
                | Reason::NotLeader
                | Reason::NotReady
                | Reason::OutcomeUnknown
                | Reason::StaleReplica
                | Reason::StaleEpoch
                | Reason::ClockSkew
                | Reason::NoSpace
                | Reason::Corruption
                | Reason::Refused
                | Reason::Unauthenticated
                | Reason::Unreachable
                | Reason::TlsFailed
                | Reason::ConnectionLost
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::kv;

    fn refused(code: Code, reason: &str, outcome: &str, retry_after_ms: u64) -> Failure {
        let metadata = [("outcome".to_owned(), outcome.to_owned())].into();
        let code = code as i32;
        Failure::from_wire(kv::Failure {
            code,
            reason: reason.into(),
            message: String::new(),
            metadata,
            retry_after_ms,
        })
    }

    fn decide(
        failure: &Failure,
        idempotency: Idempotency,
        attempts: u32,
        other_endpoint: bool,
        random_fraction: f64,
    ) -> Next {
        let policy = RetryPolicy::default();
        next(
            failure,
            &RetryContext {
                idempotency,
                attempts,
                other_endpoint,
                wait_for_ready: true,
                eventual: false,
                retry_target: RetryTarget::Any,
                last_rejection: None,
                awaits_token: false,
                policy: &policy,
                random_fraction,
            },
        )
    }

    fn wait_ms(next: Next) -> u128 {
        match next {
            Next::Again { wait, .. } => wait.as_millis(),
            Next::GiveUp => panic!("gave up"),
        }
    }

    #[test]
    fn a_write_that_may_be_applied_needs_an_id_to_be_repeated() {
        let unknown = refused(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown", 0);
        let refused = refused(Code::Unavailable, "NO_QUORUM", "not_applied", 0);
        assert_eq!(decide(&unknown, Idempotency::Anonymous, 1, true, 0.5), Next::GiveUp);
        assert!(matches!(
            decide(&unknown, Idempotency::Identified, 1, true, 0.5),
            Next::Again { .. }
        ));
        assert!(matches!(
            decide(&unknown, Idempotency::Declaration, 1, true, 0.5),
            Next::Again { .. }
        ));
        assert!(matches!(decide(&unknown, Idempotency::Read, 1, true, 0.5), Next::Again { .. }));
        assert!(matches!(
            decide(&refused, Idempotency::Anonymous, 1, true, 0.5),
            Next::Again { .. }
        ));
    }

    #[test]
    fn only_transient_errors_are_retried() {
        for (code, reason) in [
            (Code::InvalidArgument, "INVALID_ARGUMENT"),
            (Code::FailedPrecondition, "WRONG_MODE"),
            (Code::NotFound, "NAMESPACE_NOT_FOUND"),
            (Code::ResourceExhausted, "NO_SPACE"),
            (Code::Unavailable, "SESSION_LOST"),
            (Code::Unimplemented, "UNIMPLEMENTED"),
            (Code::DeadlineExceeded, "DEADLINE_EXCEEDED"),
            (Code::DataLoss, "CORRUPTION"),
        ] {
            let failure = refused(code, reason, "not_applied", 10);
            assert_eq!(
                decide(&failure, Idempotency::Identified, 1, true, 0.0),
                Next::GiveUp,
                "{reason}"
            );
        }
        let corrupt = refused(Code::DataLoss, "CORRUPTION", "", 0);
        let elsewhere = decide(&corrupt, Idempotency::Read, 1, true, 0.0);
        assert!(matches!(elsewhere, Next::Again { elsewhere: true, .. }));
        assert_eq!(decide(&corrupt, Idempotency::Read, 1, false, 0.0), Next::GiveUp);
        for (code, reason, elsewhere) in [
            (Code::Unavailable, "NO_QUORUM", true),
            (Code::Unavailable, "NOT_READY", true),
            (Code::Unavailable, "MODE_SWITCHING", false),
            (Code::ResourceExhausted, "OVERLOADED", false),
        ] {
            let failure = refused(code, reason, "not_applied", 10);
            let next = decide(&failure, Idempotency::Identified, 1, true, 0.0);
            assert_eq!(
                next,
                Next::Again { wait: Duration::from_millis(10), elsewhere },
                "{reason}"
            );
        }
    }

    #[test]
    fn backoff_doubles_with_jitter_and_honours_retry_after() {
        let failure = refused(Code::Unavailable, "NO_QUORUM", "not_applied", 0);
        let waits = [1, 2, 3, 6, 7, 40]
            .map(|n| wait_ms(decide(&failure, Idempotency::Read, n, false, 1.0)));
        assert_eq!(waits, [10, 20, 40, 320, 500, 500]);
        assert_eq!(wait_ms(decide(&failure, Idempotency::Read, 3, false, 0.5)), 20);
        assert_eq!(wait_ms(decide(&failure, Idempotency::Read, 3, false, 0.0)), 0);
        let with_retry_after = refused(Code::Unavailable, "NO_QUORUM", "not_applied", 200);
        assert_eq!(wait_ms(decide(&with_retry_after, Idempotency::Read, 1, true, 0.0)), 200);
        assert_eq!(wait_ms(decide(&with_retry_after, Idempotency::Read, 9, true, 1.0)), 500);
    }

    #[test]
    fn connect_failure_fails_over_without_backoff() {
        let failure = Failure::connect("a:1", &"refused");
        assert_eq!(wait_ms(decide(&failure, Idempotency::Anonymous, 1, true, 1.0)), 0);
        assert_eq!(wait_ms(decide(&failure, Idempotency::Anonymous, 1, false, 1.0)), 10);
        let policy = RetryPolicy::default();
        let fail_fast = RetryContext {
            idempotency: Idempotency::Read,
            attempts: 3,
            other_endpoint: false,
            wait_for_ready: false,
            eventual: false,
            retry_target: RetryTarget::Any,
            last_rejection: None,
            awaits_token: false,
            policy: &policy,
            random_fraction: 0.0,
        };
        assert_eq!(next(&failure, &fail_fast), Next::GiveUp);

        // It also gives up on a missing quorum, for which the store has already waited. It does wait for a store that
        // is starting.
        for (reason, gives_up) in [("NO_QUORUM", true), ("NOT_READY", false)] {
            let rejection = refused(Code::Unavailable, reason, "not_applied", 0);
            let after_rejection = RetryContext { last_rejection: Some(&rejection), ..fail_fast };
            assert_eq!(next(&rejection, &fail_fast) == Next::GiveUp, gives_up, "{reason}");
            assert_eq!(next(&failure, &after_rejection) == Next::GiveUp, gives_up, "{reason}");
            let elsewhere = RetryContext { other_endpoint: true, ..after_rejection };
            assert_ne!(next(&rejection, &elsewhere), Next::GiveUp, "{reason}");
        }
    }

    #[test]
    fn uncertain_eventual_write_is_retried_only_at_the_same_store() {
        let policy = RetryPolicy::default();
        let context = |eventual, retry_target: RetryTarget| RetryContext {
            idempotency: Idempotency::Identified,
            attempts: 1,
            other_endpoint: true,
            wait_for_ready: true,
            eventual,
            retry_target,
            last_rejection: None,
            awaits_token: false,
            policy: &policy,
            random_fraction: 1.0,
        };
        let broken = Failure::stream_ended("a:1");
        let wait = Duration::from_millis(10);
        let same_endpoint = Next::Again { wait, elsewhere: false };
        assert_eq!(next(&broken, &context(true, RetryTarget::Current)), same_endpoint);
        let unreachable = Failure::connect("a:1", &"refused");
        assert_eq!(next(&unreachable, &context(true, RetryTarget::Current)), Next::GiveUp);
        // The failed attempt went to a different endpoint than the one that may have applied the write.
        assert_eq!(next(&unreachable, &context(true, RetryTarget::Earlier)), same_endpoint);
        assert_eq!(next(&broken, &context(true, RetryTarget::None)), Next::GiveUp);
        // A write that was certainly not applied fails over immediately.
        let at_once = Next::Again { wait: Duration::ZERO, elsewhere: true };
        let stale = refused(Code::Unavailable, "STALE_REPLICA", "not_applied", 50);
        let skewed = refused(Code::FailedPrecondition, "CLOCK_SKEW", "not_applied", 0);
        let full = refused(Code::ResourceExhausted, "NO_SPACE", "not_applied", 1000);
        for failure in [&unreachable, &stale, &skewed, &full] {
            assert_eq!(next(failure, &context(true, RetryTarget::Any)), at_once);
        }
        // In a strong namespace, a full disk blocks the region at every endpoint.
        assert_eq!(next(&full, &context(false, RetryTarget::Any)), Next::GiveUp);
        assert_ne!(next(&stale, &context(false, RetryTarget::Any)), at_once);
    }

    #[test]
    fn mode_switch_retries_use_retry_after_without_backoff() {
        let policy = RetryPolicy::default();
        for (reason, idempotency) in [
            ("MODE_SWITCHING", Idempotency::Anonymous),
            ("MODE_CHANGED", Idempotency::Anonymous),
            ("MODE_SWITCHING", Idempotency::Read),
        ] {
            let failure = refused(Code::Unavailable, reason, "not_applied", 20);
            for (attempts, random_fraction, wait_ms) in [(1, 0.0, 20), (1, 1.0, 40), (30, 0.5, 30)]
            {
                let context = RetryContext {
                    idempotency,
                    attempts,
                    other_endpoint: true,
                    wait_for_ready: false,
                    eventual: true,
                    retry_target: RetryTarget::Any,
                    last_rejection: None,
                    awaits_token: false,
                    policy: &policy,
                    random_fraction,
                };
                let again = Next::Again { wait: Duration::from_millis(wait_ms), elsewhere: false };
                assert_eq!(next(&failure, &context), again, "{reason}");
            }
        }
        let unknown = refused(Code::Unavailable, "MODE_CHANGED", "unknown", 20);
        assert_eq!(decide(&unknown, Idempotency::Anonymous, 1, true, 0.0), Next::GiveUp);
    }

    #[test]
    fn attempts_can_be_bounded() {
        let decide = |failure: &Failure, attempts, outlast_switches| {
            let policy =
                RetryPolicy { max_attempts: Some(2), outlast_switches, ..RetryPolicy::default() };
            let context = RetryContext {
                idempotency: Idempotency::Read,
                attempts,
                other_endpoint: true,
                wait_for_ready: true,
                eventual: false,
                retry_target: RetryTarget::Any,
                last_rejection: None,
                awaits_token: false,
                policy: &policy,
                random_fraction: 0.0,
            };
            next(failure, &context)
        };
        let switching = refused(Code::Unavailable, "MODE_SWITCHING", "not_applied", 20);
        for failure in [Failure::connect("a:1", &"refused"), switching.clone()] {
            assert_ne!(decide(&failure, 1, false), Next::GiveUp);
            assert_eq!(decide(&failure, 2, false), Next::GiveUp);
        }
        assert_ne!(decide(&switching, 9, true), Next::GiveUp);
        assert_eq!(decide(&Failure::connect("a:1", &"refused"), 2, true), Next::GiveUp);
    }
}
