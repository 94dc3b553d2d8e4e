//! Decides what follows a failed attempt. Pure: the time is an argument.
//!
//! # Invariants
//!
//! - A write that may have been applied is sent again only if its request id was recorded with it.
//! - A write is not sent again once a later one of its key has been applied.
//! - A write is reported as not applied only if no attempt can have been.
//! - A write for one epoch never follows a switch into another.

use super::{Backoff, Policy, is_unrecorded};
use crate::locate::{is_moved, is_out_of_range};
use rdb_proto::raft::WriteOp;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::Reason;
use tokio::time::Instant;

/// Marks a `MODE_CHANGED` that must reach the client, because it changes the client's retry rule.
pub const SEEN_EPOCH: &str = "seen_epoch";

/// The next step of a request. A batch takes the greatest step of its items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Give the caller the [concluded](Earlier::conclude) error.
    Return,
    /// Send it again, after the requests that were postponed before it.
    Repeat,
    /// Back off, and look the namespace up again.
    Wait,
    /// Wait until this store's replica has finished a mode switch.
    Hold,
    /// Go to the shard that has taken the key.
    FollowSplit,
    /// Go to the next replica.
    ChangeReplica,
}

/// The properties of a request that decide whether it may be sent again. The default is a read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Effect {
    /// It may write.
    pub writes: bool,
    /// A replica would apply it again, because it has no request id.
    pub is_single_use: bool,
    /// It applies only in the epoch that it names.
    pub is_for_one_epoch: bool,
}

impl Effect {
    /// The effect of a write.
    pub fn of(op: &WriteOp) -> Effect {
        Effect {
            writes: true,
            is_single_use: op.request_id.is_empty(),
            is_for_one_epoch: op.epoch != 0,
        }
    }
}

/// The origin of an error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Source {
    /// The router itself: a lookup or a wait failed, or no replica is left to try.
    #[default]
    Router,
    /// This store's replica.
    Local,
    /// The result of one item, from a replica that served a forwarded request.
    Reply,
    /// A replica that rejected a whole forwarded request, or did not answer.
    Replica,
    /// A rejection by the replica that this store keeps to in an eventual namespace.
    KeptReplica,
    /// The store that runs a Redis job in its batches. The next attempt finds that store anew.
    Batch,
    /// The same for a blocked client's turn.
    Turn,
    /// The same for a job that follows an earlier one of its connection.
    Linked,
}

/// The circumstances of an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempt {
    /// What the request does.
    pub effect: Effect,
    /// Where the error came from.
    pub source: Source,
    /// What the attempts before this one may have done.
    pub earlier: Earlier,
    /// The request is routed by its key, so another shard may serve it.
    pub follows_key: bool,
    /// A later write of the same key has been applied.
    pub is_superseded: bool,
}

/// Decides what follows an attempt that failed with `error`.
pub fn next_step(
    policy: Policy,
    attempt: Attempt,
    error: &Error,
    backoff: &Backoff,
    now: Instant,
) -> Step {
    let Attempt { effect, source, earlier, follows_key, is_superseded } = attempt;
    let could_apply_twice = error.is_unknown() && (effect.is_single_use || is_unrecorded(error));
    let has_missed_epoch = effect.is_for_one_epoch && error.reason == Reason::ModeChanged;
    if could_apply_twice
        || is_superseded
        || has_missed_epoch
        || (is_moved(error) && !policy.may_forward)
    {
        return Step::Return;
    }
    let concluded = earlier.conclude(error.clone());
    if source == Source::Linked {
        // If it was not applied, its connection runs its commands together with the later ones.
        let is_in_doubt = error.is_unknown() || earlier != Earlier::NotApplied;
        return if is_in_doubt && now < policy.deadline { Step::Wait } else { Step::Return };
    }
    if is_out_of_range(error) {
        // A client that retries by itself must learn of the doubt, because its rule depends on the shard's mode.
        let may_follow = follows_key && (policy.is_persistent || !concluded.is_unknown());
        return if may_follow { Step::FollowSplit } else { Step::Return };
    }
    let is_corrupt = error.reason == Reason::Corruption;
    match source {
        _ if error.kind == Some(Kind::Postponed) && now < policy.deadline => Step::Repeat,
        // The store that has resolved the name looks it up again.
        _ if error.kind == Some(Kind::Replaced) => {
            let may_wait = (policy.may_forward || policy.is_persistent)
                && backoff.may_retry_at(&concluded, now);
            if may_wait { Step::Wait } else { Step::Return }
        }
        Source::Local if effect.writes && is_interrupted(error) => Step::Hold,
        Source::Local if is_moved(error) => Step::ChangeReplica,
        Source::Reply if is_moved(error) || is_corrupt => Step::ChangeReplica,
        // The write was forwarded for an epoch that has ended. The reply names the current one.
        Source::Reply
            if error.reason == Reason::ModeChanged
                && is_interrupted(error)
                && backoff.may_retry_at(error, now) =>
        {
            Step::Wait
        }
        Source::Replica if is_about_replica(error) || is_corrupt => Step::ChangeReplica,
        // A lagging replica is no reason for all of this store's clients to change theirs.
        Source::KeptReplica if error.reason == Reason::NotReady || is_corrupt => {
            Step::ChangeReplica
        }
        Source::Batch | Source::Turn
            if error.reason == Reason::ModeChanged && now < policy.deadline =>
        {
            Step::Hold
        }
        // It may have popped an element, so it asks for as long as it takes.
        Source::Turn
            if concluded.is_unknown()
                && (concluded.is_transient() || error.reason == Reason::DeadlineExceeded) =>
        {
            Step::Wait
        }
        _ if policy.is_persistent && backoff.may_retry_at(&concluded, now) => Step::Wait,
        _ => Step::Return,
    }
}

/// Whether a write failed only because of a switch, and was certainly not applied.
pub fn is_interrupted(error: &Error) -> bool {
    let is_switch = error.reason == Reason::ModeSwitching
        || (error.reason == Reason::ModeChanged && !error.metadata.contains_key(SEEN_EPOCH));
    is_switch && error.outcome == Some(Outcome::NotApplied)
}

/// Whether the error describes the replica that gave it, rather than the request.
pub fn is_about_replica(error: &Error) -> bool {
    use Reason::{Compacted, NoQuorum, NotLeader, NotReady, OutcomeUnknown, StaleReplica};
    matches!(
        error.reason,
        NotReady | NotLeader | OutcomeUnknown | NoQuorum | StaleReplica | Compacted
    )
}

/// The effect that earlier attempts of a request may have had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Earlier {
    /// None was applied.
    #[default]
    NotApplied,
    /// A former replica could not tell. The response of a current one is final.
    Undecided,
    /// An attempt may still be applied.
    Unanswered,
}

impl Earlier {
    /// The effect of an attempt that failed with `error`.
    pub fn of(error: &Error) -> Earlier {
        match (error.is_unknown(), is_moved(error)) {
            (false, _) => Earlier::NotApplied,
            (true, true) => Earlier::Undecided,
            (true, false) => Earlier::Unanswered,
        }
    }

    /// Converts the error of the last attempt to that of the request.
    pub fn conclude(self, mut error: Error) -> Error {
        error.kind.take_if(|kind| *kind == Kind::Moved);
        let is_unknown = match self {
            Earlier::NotApplied => false,
            Earlier::Undecided => error.is_transient() || error.reason == Reason::DeadlineExceeded,
            // `WRONG_MODE` comes only after a search for the earlier attempt.
            Earlier::Unanswered => error.reason != Reason::WrongMode,
        };
        if !is_unknown {
            return error;
        }
        // With a new id, the write could be applied twice.
        error.metadata.remove(rdb_types::request_id::STORE_TIME_MS);
        error.outcome(Outcome::Unknown)
    }
}

#[cfg(test)]
mod tests;
