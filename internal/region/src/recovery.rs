//! Rebuilds a cluster from the disks of stopped stores, after it has lost a quorum for good.
//!
//! Each survivor reports its replicas ([`describe`]). All compute the same [`Plan`] from the same reports, and each carries
//! out its part without the others. A region's most advanced replica is its **source**. It applies its whole log and becomes
//! the only voter ([`take_over`]). The other replicas become learners, and catch up from a snapshot as after an outage.
//!
//! # Invariants
//!
//! - A recovery deletes no replica of a region that still exists. Eventual writes therefore merge, or are quarantined, as usual.
//! - A source's new log position is after that of every other replica.
//! - Every survivor that holds a split's parent applies the split, if any survivor knows of it.
//! - A split by key that a replica has not applied is abandoned. The map then gives the keys to the child if that survives.

mod plan;

pub use plan::{Plan, Surviving, shape};

use crate::members::stores_to_wire;
use crate::state::{NamespaceState, RegionState};
use crate::{layout, owned, replicas, switching};
use rdb_proto::convert;
use rdb_proto::raft::recover_cluster::Held;
use rdb_proto::raft::survivor_report::Replica;
use rdb_proto::raft::{self, command::Kind, switch_step::Step};
use rdb_raft::{EntryPayload, LogId, Membership, StoredMembership, recovery, wire};
use rdb_storage::{StorageError, View, WriteBatch};
use rdb_types::{Epoch, NamespaceId, StoreId};

/// A recovery skips this many revisions, so that those the survivors missed count as compacted. The gap is far larger than
/// that of a restore, which they may have missed too.
const REVISION_GAP: u64 = 1_000_000_000_000;

/// Describes a replica as it will be once its whole log is applied. Changes nothing.
pub fn describe(
    view: &dyn View,
    me: StoreId,
    mut state: RegionState,
) -> Result<Replica, StorageError> {
    let (region, members) = (state.id(), state.members());
    let end = recovery::log_end(view, region)?;
    let applied = state.applied.as_ref().map(wire::log_id_to_wire).unwrap_or_default();
    let (mut next, mut last, mut is_stuck) = (applied.index + 1, applied, false);
    while next < end.next_index && state.applied.is_some() {
        for entry in recovery::read(view, region, next..end.next_index)? {
            if let EntryPayload::Normal(command) = &entry.payload {
                let command: raft::Command = command.decode().map_err(|error| {
                    StorageError::corruption(
                        format!("the log of region {region}"),
                        error.to_string(),
                    )
                })?;
                is_stuck |= !predict(&mut state, me, command);
            }
            next = entry.log_id.index + 1;
            if !is_stuck {
                last = wire::log_id_to_wire(&entry.log_id);
            }
        }
    }
    let live = state.namespaces.iter().filter(|(id, _)| **id != NamespaceId::META);
    let live = live.map(|(id, it)| Held {
        id: id.0,
        mode: convert::mode_to_wire(it.mode),
        attempt: it.attempt,
        shard: it.shard.clone(),
        is_restored: it.is_restored(),
        ..Held::default()
    });
    let dropped =
        state.dropped.keys().map(|id| Held { id: id.0, dropped: true, ..Held::default() });
    // A replica that missed its split waits for a snapshot with this index.
    let min_index = replicas::load(view, region)?.map_or(0, |row| row.min_index);
    Ok(Replica {
        descriptor: Some((*state.descriptor).clone()),
        last_term: last.term,
        last_index: last.index,
        term: end.term.max(applied.term),
        namespaces: live.chain(dropped).collect(),
        splits: state.splits.values().cloned().collect(),
        voters: members.voters.len() as u32,
        applied_index: applied.index.max(min_index),
    })
}

/// Applies a command's effect on the set of namespaces and their modes. Returns false for a seal that left this replica
/// out. The replica cannot apply that, so the rest of its log must not make it a source.
fn predict(state: &mut RegionState, me: StoreId, command: raft::Command) -> bool {
    match command.kind {
        Some(Kind::InstallNamespace(install)) => {
            let id = NamespaceId(install.namespace_id);
            let is_gone = state.dropped.contains_key(&id) || state.splits.contains_key(&id);
            if let Some(mode) = convert::mode(install.mode).filter(|_| !is_gone) {
                let installed = NamespaceState::installed(mode, install.first_epoch);
                state
                    .namespaces
                    .entry(id)
                    .or_insert(NamespaceState { shard: install.shard, ..installed });
            }
        }
        Some(Kind::DropNamespace(drop)) => {
            let id = NamespaceId(drop.namespace_id);
            if !state.splits.contains_key(&id) {
                state.namespaces.remove(&id);
                state.dropped.insert(id, Epoch(0));
            }
        }
        // The namespace stays, because the child will be made from it.
        Some(Kind::SplitOff(raft::SplitOff { namespace_id, child_id }))
            if state.namespaces.contains_key(&NamespaceId(namespace_id)) =>
        {
            let split = raft::Split { namespace_id, child_id, ..raft::Split::default() };
            state.splits.entry(NamespaceId(namespace_id)).or_insert(split);
        }
        Some(Kind::SwitchStep(step)) => {
            let members = state.members();
            let Some(namespace) = state.namespaces.get_mut(&NamespaceId(step.namespace_id)) else {
                return true;
            };
            let mut after = namespace.clone();
            if switching::take(&mut after, &members, &step).is_ok() {
                if let Some(Step::Seal(seal)) = &step.step
                    && !seal.participants.contains(&me.get().into())
                {
                    return false;
                }
                *namespace = after;
            }
        }
        _ => {}
    }
    true
}

/// Forgets a shard's pending split, and deletes the keys that were copied for it. Call it before the log is applied.
pub fn abandon_split(mut state: RegionState) -> WriteBatch {
    let mut batch = WriteBatch::new();
    layout::ranges::delete(&mut batch, owned::staged(&state));
    for id in Vec::from_iter(state.namespaces.keys().copied()) {
        if state.namespaces.get_mut(&id).and_then(|it| it.pending_split.take()).is_some() {
            state.write_namespace_row(id, &mut batch);
        }
    }
    batch
}

/// Whether a recovery must skip a log entry, because it would begin a split by key.
pub fn is_skipped(payload: &EntryPayload) -> bool {
    let EntryPayload::Normal(command) = payload else { return false };
    command.decode().is_ok_and(|it: raft::Command| matches!(it.kind, Some(Kind::PrepareSplit(_))))
}

/// Applies the splits of the plan that a replica has not applied. Take the children over afterwards.
pub fn complete_splits(
    view: &dyn View,
    me: StoreId,
    plan: &Plan,
    mut parent: RegionState,
) -> Result<WriteBatch, StorageError> {
    let mut batch = WriteBatch::new();
    for (child, namespace) in plan.children_of(parent.id()) {
        if parent.splits.contains_key(&namespace) || parent.dropped.contains_key(&namespace) {
            continue;
        }
        let split = raft::Split {
            namespace_id: namespace.0,
            child_id: child.0,
            index: parent.applied.map_or(0, |id| id.index),
            voters: stores_to_wire(&plan.stores_of(child).iter().copied().collect()),
            ..raft::Split::default()
        };
        if parent.namespaces.contains_key(&namespace) {
            replicas::create_child(&mut batch, view, me, &parent, &split)?;
        }
        parent.namespaces.remove(&namespace);
        parent.splits.insert(namespace, split);
        parent.write_namespace_row(namespace, &mut batch);
    }
    Ok(batch)
}

/// Gives a data region's replica its new members, and empties its log. A repeat changes nothing.
pub fn take_over(
    me: StoreId,
    region: &Surviving,
    members: Membership,
    mut state: RegionState,
) -> WriteBatch {
    let term = |id: LogId| wire::log_id_to_wire(&id).term;
    if region.source() == me && state.applied.is_none_or(|id| term(id) < region.term) {
        let after_applied = state.applied.map_or(0, |id| id.index + 1);
        state.applied = Some(rdb_raft::log_id(region.term, region.index.max(after_applied)));
        state.revision += REVISION_GAP;
    }
    // A replica that missed its split fetches a snapshot when it starts.
    let Some(last) = state.applied else {
        return WriteBatch::new();
    };
    state.retired.retain(|store| !region.stores.contains(store));
    state.membership = StoredMembership::new(Some(last), members);
    let mut batch = recovery::reset(state.id(), me, last);
    state.write_row(&mut batch);
    batch
}

#[cfg(test)]
mod tests;
