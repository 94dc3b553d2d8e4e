//! The rules of shards: which keys one holds, and which log entry splits it. `docs/internals/sharding.md` has the design.
//!
//! A shard is stored under a namespace id of its own, so the rest of this crate treats it as a namespace. [`stage`] copies the
//! keys of a split to the child's id, [`staging`] runs that beside the writers, and [`middle`] chooses the key.
//! [`idle`] finds the shards to merge, and [`merging`] closes and replaces them.
//!
//! # Invariants
//!
//! - A shard of slots never splits, merges or changes its slots.
//! - A shard's start never changes, and its end only decreases.
//! - A shard accepts no write, and answers no read, of a key outside its [`Bounds`].
//! - A split commits or is cancelled, never both. The parent's log decides.
//! - An eventual shard splits only in a seal that includes every replica.

mod bounds;
pub mod idle;
pub mod merging;
pub mod middle;
pub(crate) mod stage;
pub mod staging;

pub use crate::layout::shard_range as range;
pub use bounds::Bounds;

use crate::state::{NamespaceState, RegionState};
use crate::switching::{self, Change};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_proto::kv::txn_op::Op;
use rdb_proto::kv::{Compare, TxnRequest};
use rdb_proto::raft::{self, command};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_storage::KeyRange;
use rdb_types::{Mode, NamespaceId, Reason, RegionId, Sharding};

/// The metadata key of the shard's end, in base64, in a `Kind::OutOfRange` error.
const END: &str = "shard_end";
/// An error shows this much of a key.
const SHOWN_KEY_BYTES: usize = 200;

/// The [positions](rdb_types::sharding) that a shard holds.
pub fn span(shard: &raft::Shard) -> KeyRange {
    let (start, end) = shard.span();
    KeyRange { start, end }
}

/// The keys that are in both ranges.
pub fn overlap(one: &KeyRange, other: &KeyRange) -> KeyRange {
    let end = one.end.iter().chain(&other.end).min().cloned();
    KeyRange { start: one.start.clone().max(other.start.clone()), end }
}

/// Checks a key against a shard's end, which is empty if there is none.
pub fn check_key(end: &[u8], key: &[u8]) -> Result<(), Error> {
    if end.is_empty() || key < end { Ok(()) } else { Err(out_of_range(end)) }
}

/// Like [`check_key`], for the exclusive end of a range.
pub fn check_range_end(end: &[u8], range_end: Option<&[u8]>) -> Result<(), Error> {
    let fits = end.is_empty() || range_end.is_some_and(|range_end| range_end <= end);
    if fits { Ok(()) } else { Err(out_of_range(end)) }
}

/// The reason is not transient, so that nothing sends the request to the same shard again.
pub(crate) fn out_of_range(end: &[u8]) -> Error {
    let error = Error::new(Reason::Refused, "the keys have moved to another shard; try again");
    error.kind(Kind::OutOfRange).with(END, BASE64_STANDARD.encode(end)).outcome(Outcome::NotApplied)
}

/// The end of the shard that gave a `Kind::OutOfRange` error. `None` for any other error.
pub fn end_in(error: &Error) -> Option<Bytes> {
    let end = error.metadata.get(END).filter(|_| error.kind == Some(Kind::OutOfRange))?;
    BASE64_STANDARD.decode(end).ok().map(Bytes::from)
}

/// The error for an atomic operation on keys that do not belong together.
pub fn cross_group(sharding: Sharding, what: &str, one: &[u8], other: &[u8]) -> Error {
    let show = |key: &[u8]| key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii().to_string();
    let (unit, advice) = (sharding.unit(), sharding.advice(Some((one, other))));
    let text = format!(
        "in a sharded namespace, {what} must stay in one {unit}, but \"{}\" and \"{}\" are in different {}s: {advice}",
        show(one),
        show(other),
        unit.trim_start_matches("key ")
    );
    Error::invalid("key", text).kind(Kind::CrossGroup).outcome(Outcome::NotApplied)
}

/// Two keys that a transaction may use, and that do not belong together, if there are any.
pub fn crossing(sharding: Sharding, txn: &TxnRequest) -> Option<(Bytes, Bytes)> {
    let mut all =
        txn.compare.iter().map(Compare::bounds).chain(txn.ops().map(Op::bounds)).peekable();
    let first = all.peek()?.0.clone();
    all.find_map(|(start, end)| crossing_range(sharding, &first, &KeyRange { start, end }))
}

/// Two keys that do not belong together, unless all keys of a range belong with `key`.
pub fn crossing_range(sharding: Sharding, key: &Bytes, keys: &KeyRange) -> Option<(Bytes, Bytes)> {
    let start = &keys.start;
    if !sharding.together(start, key) {
        return Some((key.clone(), start.clone()));
    }
    (!sharding.holds_range(start, keys.end.as_deref()))
        .then(|| (start.clone(), sharding.next_apart(start)))
}

impl NamespaceState {
    /// The keys that it owns.
    pub fn bounds(&self) -> Bounds {
        self.shard.as_ref().map(Bounds::of).unwrap_or_default()
    }

    /// The end of the shard. It is empty if there is none, or the namespace is not sharded.
    pub fn end(&self) -> &[u8] {
        self.shard.as_ref().map_or(&[], |shard| &shard.end)
    }
}

/// A split that deletes a shard's keys from `key` on. After a recovery, a shard may have old copies of another's keys.
pub fn discarding(region: RegionId, shard: NamespaceId, key: Bytes) -> raft::PendingSplit {
    // No namespace or region ever gets these ids.
    let (child_namespace_id, child_region_id) = (shard.0 | 1 << 30, region.0 | 1 << 62);
    raft::PendingSplit {
        key,
        child_namespace_id,
        child_region_id,
        is_due: false,
        is_discarded: true,
    }
}

/// Records a pending split, unless it was recorded, cancelled or carried out before.
pub(crate) fn prepare(state: &mut RegionState, command: &raft::PrepareSplit) -> Result<(), Error> {
    let split = command.split.clone().unwrap_or_default();
    if state.splits.contains_key(&NamespaceId(split.child_namespace_id)) {
        return Ok(());
    }
    let is_inside = |it: &&mut NamespaceState| {
        it.shard.as_ref().is_some_and(|it| it.start < split.key && range(it).contains(&split.key))
    };
    let Some(parent) =
        state.namespaces.get_mut(&NamespaceId(command.namespace_id)).filter(is_inside)
    else {
        let error = Error::new(Reason::NotReady, "the region has no shard with that key");
        return Err(error.outcome(Outcome::NotApplied));
    };
    if split.child_region_id > parent.cancelled_child {
        parent.pending_split.get_or_insert(split);
    }
    Ok(())
}

/// Cancels a split, unless it has committed. Returns it if it was prepared.
pub(crate) fn cancel(
    state: &mut RegionState,
    command: &raft::CancelSplit,
) -> Option<raft::PendingSplit> {
    let (parent, child) =
        (state.namespaces.get_mut(&NamespaceId(command.namespace_id))?, command.child_region_id);
    let is_due =
        parent.pending_split.as_ref().is_some_and(|it| it.child_region_id == child && it.is_due);
    if is_due || state.splits.values().any(|split| split.child_id == child) {
        return None;
    }
    parent.cancelled_child = parent.cancelled_child.max(child);
    parent.pending_split.take_if(|split| split.child_region_id == child)
}

/// Makes a seal due that splits an eventual shard.
pub(crate) fn make_due(state: &mut RegionState, command: &raft::CommitSplit) {
    let parent = state.namespaces.get_mut(&NamespaceId(command.namespace_id));
    let Some(parent) = parent.filter(|it| it.mode == Mode::Eventual) else { return };
    let pending = parent.pending_split.as_mut();
    if let Some(split) = pending.filter(|it| it.child_region_id == command.child_region_id) {
        split.is_due = true;
        parent.fence_due.get_or_insert_default();
    }
}

/// The shard that a command splits, if any, and the Unix time up to which its strings have then expired.
pub(crate) fn split_by(state: &RegionState, command: &raft::Command) -> Option<(NamespaceId, u64)> {
    let pending = |id| {
        let parent = state.namespaces.get(&NamespaceId(id))?;
        let is_joint = || state.membership.membership().get_joint_config().len() > 1;
        Some((parent, parent.pending_split.as_ref().filter(|_| !is_joint())?))
    };
    match command.kind.as_ref()? {
        command::Kind::CommitSplit(commit) => {
            let (parent, split) = pending(commit.namespace_id)?;
            let is_placing = parent
                .deferred
                .iter()
                .any(|it| crate::deferred::is_committed(it) && it.key >= split.key);
            (parent.mode == Mode::Strong
                && split.child_region_id == commit.child_region_id
                && !is_placing)
                .then_some((NamespaceId(commit.namespace_id), parent.expired_through_ms))
        }
        command::Kind::SwitchStep(step) => {
            let mut after = pending(step.namespace_id).filter(|(_, it)| it.is_due)?.0.clone();
            let change = switching::take(&mut after, &state.members(), step).ok()?;
            (change == Change::Sealed && after.complete_since.is_some())
                .then_some((NamespaceId(step.namespace_id), after.expired_through_ms))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::kv::TxnOp;

    #[test]
    fn a_transaction_crosses_groups_by_two_keys_or_by_one_range() {
        let crossing_of = |ops: Vec<TxnOp>| crossing(Sharding::RANGES, &TxnRequest::when([], ops));
        assert_eq!(crossing_of(vec![TxnOp::get("{a}1"), TxnOp::get_prefix("{a}", 0)]), None);
        assert_eq!(crossing_of(vec![TxnOp::get("a"), TxnOp::delete("a")]), None);
        let two = crossing_of(vec![TxnOp::get("{a}1"), TxnOp::delete("{b}1")]);
        assert_eq!(two, Some(("{a}1".into(), "{b}1".into())));
        let range = crossing_of(vec![TxnOp::get_prefix("user:", 0)]);
        assert_eq!(range, Some(("user:".into(), "user:0".into())));
    }

    #[test]
    fn an_error_carries_the_end_to_another_store() {
        let error = check_key(b"m\xff", b"z").unwrap_err();
        assert_eq!(end_in(&Error::from_wire(error.to_wire())), Some(Bytes::from_static(b"m\xff")));
        assert!(check_key(b"m", b"l").is_ok() && check_key(b"", b"z").is_ok());
        assert!(check_range_end(b"m", Some(b"m")).is_ok() && check_range_end(b"m", None).is_err());
    }
}
