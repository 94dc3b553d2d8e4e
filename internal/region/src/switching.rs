//! State transitions of a mode switch within one region.
//!
//! Decides which step is valid in which state. `rdb_server::peer::switch` proposes the steps, and [`super::apply`]
//! applies their effects to the records.
//!
//! ```text
//! strong   (e)  SetEventual                -> eventual (e+1)
//! eventual (e)  BeginSeal                  -> sealing  (e+1)
//! sealing  (e)  Seal{fence, digest, ..}    -> strong   (e+1)
//! sealing  (e)  Seal{.., reopen}           -> eventual (e+2), in a new period
//! sealing  (e)  AbortSeal{why}             -> eventual (e+1)
//! any      (e)  AbortSeal                  -> the same (e), attempt recorded
//! ```
//!
//! # Invariants
//!
//! - A step is valid only in the epoch that it names, and only if no higher attempt was recorded. Delayed steps
//!   therefore have no effect.
//! - An epoch has the same mode on all replicas.
//! - The participants of a seal are a quorum of the voters when it begins, so they intersect every quorum after one
//!   membership change.

use crate::eventual::EventualState;
pub use crate::members::Members;
use crate::members::stores_from_wire;
use crate::state::{FENCES_KEPT, Fence, NamespaceState, Sealing};
use rdb_proto::convert;
use rdb_proto::raft::switch_step::Step;
use rdb_proto::raft::{self, NamespaceRow, SwitchStep};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Digest, Epoch, Mode, NamespaceId, Reason, StoreId};
use std::collections::BTreeSet;

/// The effect of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Only the attempt was recorded.
    AttemptRecorded,
    /// The namespace became eventual: every replica accepts writes.
    Opened,
    /// A seal began: no replica accepts writes until it ends.
    Begun,
    /// The eventual period has ended. The namespace is strong from here on, unless the seal reopens it.
    Sealed,
    /// The seal was aborted, and every replica accepts writes again.
    Aborted,
}

/// Applies a step, or returns why it is invalid. An invalid step changes nothing.
pub fn take(
    state: &mut NamespaceState,
    members: &Members,
    step: &SwitchStep,
) -> Result<Change, Error> {
    let namespace = NamespaceId(step.namespace_id);
    if step.attempt < state.attempt {
        return Err(stale_step_error(
            namespace,
            format!("attempt {} was superseded by attempt {}", step.attempt, state.attempt),
        ));
    }
    if step.expected_epoch != state.epoch.0 {
        return Err(stale_step_error(
            namespace,
            format!(
                "it was meant for epoch {}, and this is epoch {}",
                step.expected_epoch, state.epoch
            ),
        ));
    }
    let change = match (&step.step, state.mode, &state.sealing) {
        (Some(Step::SetEventual(_)), Mode::Strong, _) => {
            state.mode = Mode::Eventual;
            Change::Opened
        }
        (Some(Step::BeginSeal(begin)), Mode::Eventual, None) => {
            let missing = stores_from_wire(&begin.accept_missing).ok_or_else(|| {
                stale_step_error(namespace, "it contains an invalid store id".to_owned())
            })?;
            let participants: BTreeSet<StoreId> =
                members.all.difference(&missing).copied().collect();
            if !members.is_quorum(&participants) {
                return Err(stale_step_error(
                    namespace,
                    "its participants are not a quorum of the voters".to_owned(),
                ));
            }
            state.sealing = Some(Sealing { participants });
            Change::Begun
        }
        (Some(Step::Seal(seal)), _, Some(sealing)) => {
            if stores_from_wire(&seal.participants).as_ref() != Some(&sealing.participants) {
                return Err(stale_step_error(
                    namespace,
                    "its participants do not match".to_owned(),
                ));
            }
            let (Some(fence), Some(digest)) =
                (convert::vector(&seal.fence), Digest::from_bytes(&seal.digest))
            else {
                return Err(stale_step_error(namespace, "it has no fence or digest".to_owned()));
            };
            let is_complete = sealing.participants.is_superset(&members.all);
            let since = state.complete_since.unwrap_or(state.last_seal());
            state.complete_since = is_complete.then_some(since);
            state.mode = Mode::Strong;
            state.sealing = None;
            state.digest = digest;
            state.expired_through_ms = state.expired_through_ms.max(seal.expiry_cutoff_ms);
            state.last_abort.clear();
            state.fences.push(Fence { epoch: Epoch(state.epoch.0 + 1), vector: fence });
            if state.fences.len() > FENCES_KEPT {
                state.fences.remove(0);
            }
            state.fence_due = None;
            if seal.reopen {
                // The same as a `SetEventual` directly after it.
                state.mode = Mode::Eventual;
                state.epoch = Epoch(state.epoch.0 + 1);
            }
            Change::Sealed
        }
        (Some(Step::AbortSeal(abort)), _, Some(_)) => {
            state.sealing = None;
            state.last_abort.clone_from(&abort.why);
            Change::Aborted
        }
        (Some(Step::AbortSeal(_)), _, None) => Change::AttemptRecorded,
        (Some(_), mode, _) => {
            return Err(stale_step_error(
                namespace,
                format!("it does not fit a namespace that is {mode} in epoch {}", state.epoch),
            ));
        }
        (None, _, _) => {
            return Err(stale_step_error(
                namespace,
                "this build does not know that step: upgrade this store".to_owned(),
            ));
        }
    };
    state.attempt = step.attempt;
    if change != Change::AttemptRecorded {
        state.epoch = Epoch(state.epoch.0 + 1);
    }
    assert!(
        state.sealing.is_none() || state.mode == Mode::Eventual,
        "only an eventual namespace is sealed"
    );
    assert!(state.last_seal() <= state.epoch, "a fence ends an earlier period");
    Ok(change)
}

/// Checks that a replica may become strong with its current data when a valid seal is applied.
///
/// # Errors
/// The reason why the replica needs a snapshot resync.
pub fn check_can_seal(
    state: &NamespaceState,
    me: StoreId,
    seal: &raft::Seal,
    local_state: &EventualState,
) -> Result<(), String> {
    let is_participant =
        state.sealing.as_ref().is_some_and(|sealing| sealing.participants.contains(&me));
    if !is_participant {
        return Err("the namespace became strong without this store".to_owned());
    }
    let fence = convert::vector(&seal.fence).unwrap_or_default();
    if local_state.vector != fence {
        return Err(format!("this replica holds {} and the fence is {fence}", local_state.vector));
    }
    if local_state.digest.to_bytes()[..] != seal.digest[..] {
        return Err(match local_state.partial.is_empty() {
            true => "this replica has seen the same writes and holds different data".to_owned(),
            false => "an anti-entropy sync on this replica is incomplete".to_owned(),
        });
    }
    Ok(())
}

/// Whether two replicas are in the same eventual period of a namespace, so that their data may be merged.
pub fn same_period(one: &NamespaceState, other: &NamespaceState) -> bool {
    one.mode == Mode::Eventual
        && other.mode == Mode::Eventual
        && one.last_seal() == other.last_seal()
}

/// Returns the fence in `later` that ended the eventual period of `earlier`. Returns `None` if `later` is in the same
/// period, or in the strong period before it.
pub fn fence_after<'s>(earlier: &NamespaceState, later: &'s NamespaceState) -> Option<&'s Fence> {
    let last = earlier.last_seal();
    later.fences.iter().find(|fence| fence.epoch > last)
}

fn stale_step_error(namespace: NamespaceId, why: String) -> Error {
    Error::new(Reason::StaleEpoch, format!("the mode switch step was rejected: {why}"))
        .with("namespace", namespace)
        .outcome(Outcome::NotApplied)
}

/// Whether a replica in this state has yet to apply the last switch or rollback that the row records as complete.
pub fn has_missed_switch(row: &NamespaceRow, state: Option<&NamespaceState>) -> bool {
    let has_followed = |state: &NamespaceState| {
        // The earlier steps of a switch have the same attempt number.
        state.attempt > row.settled_attempt
            || (state.attempt == row.settled_attempt && Some(state.mode) == convert::mode(row.mode))
    };
    row.settled_attempt > 0 && !state.is_some_and(has_followed)
}

#[cfg(test)]
mod tests;
