//! Splits a shard by key, once [`crate::sharding::stage`] has copied the child's keys.
//!
//! # Invariants
//!
//! - One batch narrows the parent, deletes its copy of the keys and creates the child.
//! - The digests and counts of the two add up to those of the parent before.

use super::{Applier, done, refuse};
use crate::eventual::{EventualState, conflicts};
use crate::layout;
use crate::layout::eventual::{self as lists, with_top_bit};
use crate::owned;
use crate::session::SessionToken;
use crate::sharding::{self, merging, stage};
use crate::state::{NamespaceState, Quarantine};
use crate::{replicas, sweep};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_proto::raft::shard::Ancestor;
use rdb_proto::raft::{self, PendingSplit, Shard};
use rdb_storage::{Family, KeyRange, StorageError};
use rdb_types::collection::row_key;
use rdb_types::element::user_key;
use rdb_types::{Digest, GlobalKey, Mode, NamespaceId, RegionId, Timestamp};

/// The two halves of a split.
struct Halves {
    namespace: NamespaceId,
    split: PendingSplit,
    parent: NamespaceState,
    child: NamespaceState,
}

impl Halves {
    fn child_ids(&self) -> (RegionId, NamespaceId) {
        (RegionId(self.split.child_region_id), NamespaceId(self.split.child_namespace_id))
    }
}

impl Applier<'_> {
    pub(super) fn prepare_split(&mut self, command: &raft::PrepareSplit) -> Answer {
        self.touched.insert(NamespaceId(command.namespace_id));
        sharding::prepare(self.state, command).map_or_else(refuse, |()| done())
    }

    /// Without an effect, as during a change of voters, it succeeds too. The leader sees that the split is still pending.
    pub(super) fn commit_split(
        &mut self,
        command: &raft::CommitSplit,
    ) -> Result<Answer, StorageError> {
        let namespace = NamespaceId(command.namespace_id);
        sharding::make_due(self.state, command);
        self.touched.insert(namespace);
        self.split_if_staged(namespace).map(|()| done())
    }

    pub(super) fn cancel_split(&mut self, command: &raft::CancelSplit) -> Answer {
        if let Some(split) = sharding::cancel(self.state, command) {
            layout::ranges::delete(&mut self.batch, owned::staged_by(&split));
        }
        self.touched.insert(NamespaceId(command.namespace_id));
        done()
    }

    /// Without an effect it succeeds too. Reports show whether the shard has closed.
    pub(super) fn close_shard(&mut self, command: &raft::CloseShard) -> Answer {
        merging::request_close(self.state, command);
        self.touched.insert(NamespaceId(command.namespace_id));
        done()
    }

    /// Call it after a seal, and before the namespace reopens. A seal that left a store out postpones the split.
    pub(super) fn split_in_seal(&mut self, namespace: NamespaceId) -> Result<(), StorageError> {
        let state = self.state.namespaces.get_mut(&namespace);
        if let Some(split) = state.and_then(|state| state.pending_split.as_mut()) {
            split.is_due = false;
        }
        self.split_if_staged(namespace)
    }

    fn split_if_staged(&mut self, namespace: NamespaceId) -> Result<(), StorageError> {
        let Some(mut halves) = self.staged.take().and_then(|totals| self.halves(namespace, totals))
        else {
            return Ok(());
        };
        let (region, child_id) = halves.child_ids();
        let is_discarded = halves.split.is_discarded;
        let is_member = !is_discarded && self.state.members().all.contains(&self.me);
        self.delete_moved_keys(&halves)?;
        self.delete_expired_ids(region)?;
        let mut local = self.move_conflicts(&mut halves, is_member)?;
        let shard = Some(self.child_for_map(&halves));
        let split = raft::Split { shard, ..self.record_of_split(child_id, region.0) };
        if is_member {
            if halves.child.mode == Mode::Eventual {
                local = self.opened(child_id, &halves.child, local)?;
            }
            if !halves.child.fences.is_empty() {
                local.write_row(region, child_id, &mut self.batch);
            }
            replicas::create_shard(
                &mut self.batch,
                self.view,
                (self.me, self.state),
                (&split, halves.child),
            )?;
        } else {
            // There is no child, or this replica was removed and its store has yet to delete it.
            layout::ranges::delete(&mut self.batch, owned::staged_by(&halves.split));
        }
        self.state.namespaces.insert(namespace, halves.parent);
        self.touched.insert(namespace);
        if !is_discarded {
            self.state.splits.insert(child_id, split);
            self.touched.insert(child_id);
        }
        Ok(())
    }

    fn halves(&self, namespace: NamespaceId, moved: stage::Totals) -> Option<Halves> {
        let mut parent = self.state.namespaces.get(&namespace)?.clone();
        let (split, shard) = (parent.pending_split.take()?, parent.shard.take()?);
        assert!(self.fresh.is_empty(), "a split starts its batch, so its copy is complete");
        assert!(
            shard.start < split.key && sharding::range(&shard).contains(&split.key),
            "a split key is inside its shard"
        );
        assert!(split.child_region_id > parent.cancelled_child, "a cancelled split never commits");
        assert!(parent.sealing.is_none(), "no shard splits during a seal");
        assert!(
            parent.mode == Mode::Strong || parent.complete_since.is_some(),
            "an eventual shard splits only in a seal of all replicas"
        );
        let child = NamespaceState {
            digest: moved.digest,
            keys: moved.keys,
            bytes: moved.bytes,
            collections: parent.collections.map(|_| moved.collections),
            // Tombstones and removal markers stay with the parent.
            removed_in: parent.epoch,
            removals_noted: parent.removals_noted.map(|_| 0),
            quarantined: Quarantine::default(),
            deferred: Vec::new(),
            shard: Some(Shard { start: split.key.clone(), ..shard.clone() }),
            ..parent.clone()
        };
        parent.digest.replace(moved.digest, Digest::default());
        parent.keys -= moved.keys;
        parent.bytes -= moved.bytes;
        parent.collections = parent.collections.map(|it| it.saturating_sub(moved.collections));
        parent.shard = Some(Shard { end: split.key.clone(), ..shard });
        Some(Halves { namespace, split, parent, child })
    }

    /// The parent's index rows stay until their time, and are then found to have no record.
    fn delete_moved_keys(&mut self, halves: &Halves) -> Result<(), StorageError> {
        let Halves { namespace, split, parent, .. } = halves;
        let has_rows = parent.collections.is_some();
        let keys = layout::global_range(*namespace, &KeyRange::from(split.key.clone()));
        let mut ranges = layout::user_ranges(*namespace, keys, has_rows);
        if has_rows {
            let start = GlobalKey::new(*namespace, &row_key(&split.key, &[])).into_bytes();
            ranges.push(KeyRange { start, ..layout::rows(*namespace) });
            for marker in sweep::stored(self.view, &sweep::markers(halves.child_ids().1)) {
                self.batch.delete(Family::Data, GlobalKey::new(*namespace, &marker?.0).as_bytes());
            }
        }
        layout::ranges::delete(
            &mut self.batch,
            ranges.into_iter().map(|range| (Family::Data, range)),
        );
        Ok(())
    }

    /// Deletes the child's copies of the request ids that have expired since they were copied.
    fn delete_expired_ids(&mut self, child: RegionId) -> Result<(), StorageError> {
        let eventual = crate::eventual::state::load_ids(self.state.id(), self.view)?;
        for (region, table) in [(child, self.state.ids), (with_top_bit(child), eventual)] {
            if let Some(oldest) = table.retained_generations().last().filter(|it| *it > 0) {
                let [start, end] = [0, oldest].map(|it| layout::request_ids(region, it));
                self.batch.delete_range(Family::RequestIds, start, end);
            }
        }
        Ok(())
    }

    /// Moves the child's conflicts and quarantined writes. Returns its local state.
    fn move_conflicts(
        &mut self,
        halves: &mut Halves,
        is_member: bool,
    ) -> Result<EventualState, StorageError> {
        let (home, namespace, (region, child_id)) =
            (self.state.home(), halves.namespace, halves.child_ids());
        let mut own = match self.local_states.remove(&namespace) {
            Some(state) => state,
            None => EventualState::load(home, namespace, self.view)?,
        };
        let mut local =
            EventualState { conflicts: 0, conflict_bytes: 0, conflicts_dropped: 0, ..own.clone() };
        let view = self.view;
        let moving = |range: KeyRange| -> Result<Vec<(Bytes, raft::ConflictRow)>, StorageError> {
            let mut rows = Vec::new();
            for item in view.scan(Family::Conflicts, &range, false) {
                let (key, stored) = item?;
                let row = conflicts::decode(home, stored)?;
                rows.extend((user_key(&row.key) >= halves.split.key).then_some((key, row)));
            }
            Ok(rows)
        };
        let [quarantined, unreported, detected] =
            lists::lists_after(home, namespace, None).map(moving);
        for (key, row) in quarantined? {
            let (stored, from, to) = (
                row.encode_to_vec(),
                &mut halves.parent.quarantined,
                &mut halves.child.quarantined,
            );
            (from.rows, from.bytes) =
                (from.rows.saturating_sub(1), from.bytes.saturating_sub(stored.len() as u64));
            (to.rows, to.bytes) = (to.rows + 1, to.bytes + stored.len() as u64);
            to.has_copies |= from.has_copies && conflicts::is_evicted_first(&row);
            self.batch.delete(Family::Conflicts, key);
            if is_member {
                let key = lists::quarantined(region, child_id, Timestamp(row.timestamp), &row.key);
                self.batch.put(Family::Conflicts, key, stored);
            }
        }
        for (key, row) in unreported?.into_iter().filter(|_| is_member) {
            self.batch.delete(Family::Conflicts, key);
            let key = lists::unreported(region, child_id, Timestamp(row.timestamp), &row.key);
            self.batch.put(Family::Conflicts, key, row.encode_to_vec());
        }
        for (_, row) in detected?.into_iter().filter(|_| is_member) {
            self.conflicts.remove(home, namespace, &row, &mut own, &mut self.batch);
            self.conflicts.add(view, region, child_id, row, &mut local, &mut self.batch)?;
        }
        if !halves.parent.fences.is_empty() {
            self.local_states.insert(namespace, own);
        }
        Ok(local)
    }

    /// The child's range, with what a watch or a session needs to follow the split.
    fn child_for_map(&self, halves: &Halves) -> Shard {
        let ((region, id), child, revision) =
            (halves.child_ids(), &halves.child, self.state.revision);
        let token = SessionToken::new(region, id, child.epoch);
        let token = match child.fences.last().filter(|_| child.mode == Mode::Eventual) {
            Some(fence) => token.with_writes(fence.epoch, &fence.vector),
            None => token.at_revision(revision),
        };
        Shard {
            ancestors: vec![Ancestor { id: halves.namespace.0, epoch: child.epoch.0, revision }],
            first_token: token.encode(),
            ..child.shard.clone().unwrap_or_default()
        }
    }
}
