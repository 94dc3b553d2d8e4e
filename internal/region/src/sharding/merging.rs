//! Merges adjacent empty shards: each closes in its own log, and the map then gives their keys to a new shard. No I/O.
//!
//! # Invariants
//!
//! - A shard closes only if it is empty, and has not changed since [`super::idle`] saw all its replicas.
//! - An eventual shard closes only in a seal that includes every replica.
//! - A closed shard never opens again.
//! - The new shard's epoch, revision and time are no lower than those of any that it replaces.

use crate::eventual::EventualState;
use crate::state::{Fence, NamespaceState, RegionState};
use prost::Message;
use rdb_proto::convert;
use rdb_proto::raft::{CloseShard, ClosedShard, RegionPlan, RestoreRow, Shard};
use rdb_types::{
    Digest, Epoch, Mode, NamespaceId, SessionToken, Timestamp, VersionVector, WatchCursor,
    WatchToken,
};

/// Applies a request to close a shard. In an eventual one, it only makes a seal due.
pub fn request_close(state: &mut RegionState, command: &CloseShard) {
    let id = NamespaceId(command.namespace_id);
    let is_unchanged = state.applied.is_some_and(|it| it.index == command.applied_index + 1);
    let Some(shard) = state.namespaces.get_mut(&id).filter(|_| is_unchanged) else { return };
    if shard.epoch.0 != command.epoch || shard.end() != command.end || shard.sealing.is_some() {
        return;
    }
    if shard.mode == Mode::Eventual {
        shard.closing = Some(command.clone().into());
        shard.fence_due.get_or_insert_default();
        return;
    }
    let (epoch, (index, nth)) =
        (shard.epoch, shard.changed.unwrap_or((command.applied_index + 1, 0)));
    let seen = SessionToken::new(state.id(), id, epoch);
    close_if_empty(state, WatchCursor { index, nth, ..seen.into() });
}

/// Decides a request to close an eventual shard. Call it after each seal, and before that splits the shard.
pub fn close_in_seal(state: &mut RegionState, id: NamespaceId) {
    let region = state.id();
    let Some(shard) = state.namespaces.get_mut(&id) else { return };
    let (Some(request), Some((fence, earlier))) = (shard.closing.take(), shard.fences.split_last())
    else {
        return;
    };
    if shard.complete_since.is_none() || convert::vector_to_wire(&fence.vector) != request.vector {
        return;
    }
    let since = earlier.last().map_or(Epoch(0), |fence| fence.epoch);
    let seen =
        SessionToken::new(region, id, Epoch(request.epoch)).with_writes(since, &fence.vector);
    let last_change = WatchCursor { expired_through_ms: shard.expired_through_ms, ..seen.into() };
    close_if_empty(state, last_change);
}

fn close_if_empty(state: &mut RegionState, last_change: WatchCursor) {
    let id = last_change.seen.namespace();
    let Some(shard) = state.namespaces.get_mut(&id) else { return };
    let is_empty = shard.digest == Digest::default() && shard.quarantined.rows == 0;
    let is_busy = shard.pending_split.is_some() || shard.is_restoring() || shard.closed.is_some();
    // The first shard stands for its namespace, and stays.
    let Some(range) =
        shard.shard.as_mut().filter(|it| is_empty && !is_busy && !it.start.is_empty())
    else {
        return;
    };
    range.end = range.start.clone();
    let without_key = |it: &RestoreRow| RestoreRow { cleared_through: Default::default(), ..*it };
    shard.closed = Some(Box::new(ClosedShard {
        id: id.0,
        range: None,
        mode: convert::mode_to_wire(shard.mode),
        epoch: shard.epoch.0,
        attempt: shard.attempt,
        generation: shard.generation,
        revision: state.revision,
        last_timestamp: state.last_timestamp.0,
        restore: shard.restore.as_ref().map(without_key).unwrap_or_default().encode_to_vec().into(),
        last_change: WatchToken(vec![last_change]).encode(),
    }));
}

/// Gives an empty region the shard that replaces those in its plan, if there are any. Returns the token of its first state, and
/// each replica's local state.
pub fn begin(state: &mut RegionState, plan: &RegionPlan) -> Option<(SessionToken, EventualState)> {
    let (first, last) = (plan.merged.first()?, plan.merged.last()?);
    let highest = |of: fn(&ClosedShard) -> u64| plan.merged.iter().map(of).max().unwrap_or(0);
    let (mode, epoch) = (convert::mode(first.mode)?, Epoch(highest(|it| it.epoch)));
    // It starts as if from a seal, which an eventual namespace follows by one epoch. Session tokens rely on there being no seal
    // in the first epoch.
    let seal = (epoch > Epoch::FIRST).then(|| Epoch(epoch.0 - u64::from(mode == Mode::Eventual)));
    let shard = NamespaceState {
        epoch,
        attempt: first.attempt,
        generation: plan.merged.iter().map(|it| it.generation).max()?,
        fences: Vec::from_iter(seal.map(|epoch| Fence { epoch, vector: VersionVector::new() })),
        complete_since: seal,
        removed_in: epoch,
        restore: RestoreRow::decode(&first.restore[..]).ok().filter(|it| it.id != 0),
        shard: Some(Shard {
            end: last.range.clone()?.end,
            is_merged: true,
            ..first.range.clone()?
        }),
        ..NamespaceState::new(mode)
    };
    let (id, last_timestamp) =
        (NamespaceId(plan.namespace_id), Timestamp(highest(|it| it.last_timestamp)));
    state.namespaces.insert(id, shard);
    (state.revision, state.last_timestamp) = (highest(|it| it.revision), last_timestamp);
    let token = SessionToken::new(state.id(), id, epoch).at_revision(state.revision);
    let last_seal = seal.unwrap_or(Epoch(0));
    Some((token, EventualState { epoch, last_seal, last_timestamp, ..EventualState::default() }))
}

/// Whether a seal of a merged shard may have left out a replica after the epoch `since`.
pub fn may_have_lost_writes(
    row: &rdb_proto::raft::NamespaceRow,
    state: &NamespaceState,
    since: Epoch,
) -> bool {
    let seal = state.complete_since.unwrap_or(state.last_seal());
    let first = row.shard.as_ref().and_then(|shard| SessionToken::decode(&shard.first_token));
    // The seal that `begin` makes up.
    let is_beginning = first.is_some_and(|first| seal <= first.epoch())
        && state.fences.first().is_some_and(|it| it.epoch == seal && it.vector.is_empty());
    seal > since && !is_beginning
}

/// Whether a watch has delivered all changes of a closed shard.
pub fn has_delivered(cursor: &WatchCursor, closed: &ClosedShard) -> bool {
    let Some(last) = WatchToken::decode(&closed.last_change).and_then(|mut it| it.0.pop()) else {
        return false;
    };
    let (seen, epoch) = (&cursor.seen, cursor.seen.epoch());
    let is_in_later_period = epoch > last.seen.epoch() && epoch.0 >= closed.epoch;
    // The token of a scan has no position among expiries. As on any shard, it does not require them.
    let is_current = match *cursor == seen.clone().into() {
        true => last.index == 0 || seen.revision() >= closed.revision,
        false => {
            (cursor.index, cursor.nth) >= (last.index, last.nth)
                && cursor.expired_through_ms >= last.expired_through_ms
        }
    };
    let is_after = epoch >= last.seen.epoch()
        && is_current
        && last
            .seen
            .times()
            .all(|(since, all)| seen.writes(since).is_some_and(|it| it.covers(all)));
    seen.namespace().0 == closed.id && (is_in_later_period || is_after)
}
