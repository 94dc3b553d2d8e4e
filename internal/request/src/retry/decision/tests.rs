use super::Source::{KeptReplica, Local, Replica, Reply, Router};
use super::Step::{ChangeReplica, FollowSplit, Hold, Return, Wait};
use super::*;
use crate::retry::mark_unrecorded;
use rdb_types::Reason::{
    Corruption, InvalidArgument, ModeChanged, ModeSwitching, NoQuorum, NotLeader, NotReady,
    OutcomeUnknown, Overloaded, Refused, StaleReplica,
};
use rdb_types::RegionId;
use std::time::Duration;

const WRITE: Effect = Effect { writes: true, is_single_use: false, is_for_one_epoch: false };
const SOURCES: [Source; 5] = [Router, Local, Reply, Replica, KeptReplica];

fn write(source: Source) -> Attempt {
    Attempt { effect: WRITE, source, follows_key: true, ..Attempt::default() }
}

fn rejected(reason: Reason) -> Error {
    Error::new(reason, "").outcome(Outcome::NotApplied)
}

fn unknown(error: Error) -> Error {
    error.outcome(Outcome::Unknown)
}

fn moved() -> Error {
    Error::moved(RegionId(2))
}

fn split() -> Error {
    rejected(Refused).kind(Kind::OutOfRange)
}

/// The steps for a client that retries by itself, and for one that cannot.
fn steps(attempt: Attempt, error: &Error) -> [Step; 2] {
    let now = Instant::now();
    let deadline = now + Duration::from_secs(1);
    [Policy::until(deadline), Policy::persistent(deadline)]
        .map(|policy| next_step(policy, attempt, error, &Backoff::until(deadline), now))
}

#[test]
fn the_step_follows_from_the_error_and_its_source() {
    for (source, error, expected) in [
        (Local, moved(), [ChangeReplica; 2]),
        (Local, unknown(moved()), [ChangeReplica; 2]),
        (Local, split(), [FollowSplit; 2]),
        (Local, rejected(ModeSwitching), [Hold; 2]),
        (Local, rejected(ModeChanged), [Hold; 2]),
        (Local, rejected(ModeChanged).with(SEEN_EPOCH, 1), [Return, Wait]),
        (Local, unknown(rejected(ModeChanged)), [Return, Wait]),
        (Local, rejected(NoQuorum), [Return; 2]),
        (Local, unknown(rejected(NoQuorum)), [Return, Wait]),
        (Local, rejected(Corruption), [Return; 2]),
        (Reply, moved(), [ChangeReplica; 2]),
        (Reply, rejected(Corruption), [ChangeReplica; 2]),
        (Reply, rejected(ModeSwitching), [Return, Wait]),
        (Reply, rejected(ModeChanged), [Wait; 2]),
        (Reply, rejected(ModeChanged).with(SEEN_EPOCH, 1), [Return, Wait]),
        (Replica, rejected(NotLeader), [ChangeReplica; 2]),
        (Replica, rejected(StaleReplica), [ChangeReplica; 2]),
        (Replica, unknown(rejected(OutcomeUnknown)), [ChangeReplica; 2]),
        (Replica, rejected(Overloaded), [Return, Wait]),
        (Replica, rejected(InvalidArgument), [Return; 2]),
        (KeptReplica, moved(), [ChangeReplica; 2]),
        (KeptReplica, rejected(Corruption), [ChangeReplica; 2]),
        (KeptReplica, rejected(StaleReplica), [Return, Wait]),
        (Router, rejected(NotReady), [Return, Wait]),
        (Router, rejected(Corruption), [Return; 2]),
    ] {
        assert_eq!(steps(write(source), &error), expected, "{source:?}: {error:?}");
    }
}

#[test]
fn no_write_is_applied_twice_or_out_of_order() {
    for attempt in SOURCES.map(write) {
        for error in
            [moved(), split(), rejected(NotReady), rejected(ModeSwitching), rejected(Corruption)]
        {
            let without_id = Attempt { effect: Effect { is_single_use: true, ..WRITE }, ..attempt };
            assert_eq!(steps(without_id, &error), steps(attempt, &error));
            assert_eq!(steps(Attempt { is_superseded: true, ..attempt }, &error), [Return; 2]);
            assert_eq!(steps(without_id, &unknown(error.clone())), [Return; 2]);
            assert_eq!(steps(attempt, &mark_unrecorded(unknown(error), true)), [Return; 2]);
        }
    }
}

#[test]
fn the_request_and_its_earlier_attempts_limit_the_step() {
    let for_one_epoch =
        Attempt { effect: Effect { is_for_one_epoch: true, ..WRITE }, ..write(Local) };
    let unanswered = Attempt { earlier: Earlier::Unanswered, ..write(Local) };
    for (attempt, error, expected) in [
        (for_one_epoch, rejected(ModeSwitching), [Hold; 2]),
        (for_one_epoch, rejected(ModeChanged), [Return; 2]),
        (unanswered, split(), [Return, FollowSplit]),
        (unanswered, rejected(NoQuorum), [Return, Wait]),
        (Attempt { follows_key: false, ..write(Local) }, split(), [Return; 2]),
    ] {
        assert_eq!(steps(attempt, &error), expected, "{attempt:?}: {error:?}");
    }
}

#[test]
fn the_policy_limits_the_step() {
    let now = Instant::now();
    let later = Policy::persistent(now + Duration::from_secs(1));
    for (policy, error) in
        [(later.here_only(), moved()), (Policy::persistent(now), rejected(NotReady))]
    {
        let backoff = Backoff::until(policy.deadline);
        assert_eq!(next_step(policy, write(Local), &error, &backoff, now), Return);
    }
}

#[test]
fn errors_after_an_unanswered_attempt_stay_unknown() {
    use Earlier::{NotApplied, Unanswered, Undecided};
    for (earlier, reason, is_unknown) in [
        (NotApplied, NoQuorum, false),
        (Undecided, NoQuorum, true),
        (Undecided, InvalidArgument, false),
        (Unanswered, InvalidArgument, true),
        (Unanswered, Reason::WrongMode, false),
    ] {
        let error = earlier.conclude(Error::new(reason, "").outcome(Outcome::NotApplied));
        assert_eq!(error.is_unknown(), is_unknown, "{earlier:?}, then {reason:?}");
    }
    assert!(!is_moved(&NotApplied.conclude(Error::moved(RegionId(2)))), "clients see no redirect");
}

#[test]
fn a_job_follows_a_switch_and_only_a_turn_in_doubt_outlasts_its_deadline() {
    assert_eq!(steps(write(Source::Batch), &rejected(ModeChanged)), [Hold; 2]);
    let now = Instant::now();
    for (source, earlier, expected) in [
        (Source::Batch, Earlier::Unanswered, Return),
        (Source::Turn, Earlier::NotApplied, Return),
        (Source::Turn, Earlier::Unanswered, Wait),
    ] {
        let (attempt, policy) = (Attempt { earlier, ..write(source) }, Policy::persistent(now));
        assert_eq!(
            next_step(policy, attempt, &rejected(NoQuorum), &Backoff::until(now), now),
            expected
        );
    }
}

#[test]
fn a_linked_job_is_sent_again_only_while_it_is_in_doubt() {
    let linked = write(Source::Linked);
    let resent = Attempt { earlier: Earlier::Unanswered, ..linked };
    for error in [rejected(NotLeader), rejected(ModeChanged), rejected(InvalidArgument), split()] {
        assert_eq!(steps(linked, &error), [Return; 2]);
        assert_eq!(steps(resent, &error), [Wait; 2]);
        assert_eq!(steps(linked, &unknown(error.clone())), [Wait; 2]);
        let now = Instant::now();
        let late = next_step(Policy::persistent(now), resent, &error, &Backoff::until(now), now);
        assert_eq!(late, Return);
    }
}

/// A store sent a write to a second replica, whose rejection made `rdb-client` repeat it under a new id.
#[test]
fn a_write_that_was_sent_twice_is_not_offered_the_time_for_a_new_id() {
    use rdb_types::request_id::STORE_TIME_MS;
    let expired = Error::new(Reason::RequestIdExpired, "").with(STORE_TIME_MS, 7);
    let has_time = |it: Earlier| it.conclude(expired.clone()).metadata.contains_key(STORE_TIME_MS);
    assert_eq!([Earlier::NotApplied, Earlier::Unanswered].map(has_time), [true, false]);
}
