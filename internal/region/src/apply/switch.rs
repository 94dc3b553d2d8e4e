//! Applies the steps of a mode switch to this replica's rows.
//!
//! A namespace's data has one owner at a time: the Raft log in strong mode, the local writer in eventual mode. This
//! module transfers ownership. [`crate::switching`] decides which steps are valid.
//!
//! # Invariants
//!
//! - The cost of a step does not depend on the number of records, which stay in place. It only has to finish the
//!   large writes whose rows are still [deferred](crate::deferred).
//! - A replica applies a seal only if it passes [`switching::check_can_seal`]. Otherwise it first resyncs from a
//!   snapshot.

use super::{Applier, done, not_installed, refuse, unknown_to_this_build};
use crate::eventual::EventualState;
use crate::eventual::applier::MANY_ROWS;
use crate::layout::eventual as eventual_layout;
use crate::members::stores_from_wire;
use crate::state::NamespaceState;
use crate::switching::{self, Change};
use crate::{layout, removals, sweep};
use bytes::Bytes;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_proto::raft::switch_step::Step;
use rdb_proto::raft::{self, SwitchStep};
use rdb_runtime::error::Error;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, StorageError};
use rdb_types::{
    Digest, Epoch, GlobalKey, Mode, NamespaceId, Skipped, StoreId, Timestamp, VersionVector,
};

/// The most dead rows that one batch removes.
const SWEPT_PER_BATCH: usize = 256;
/// The most value bytes that one batch sweeps, because writers wait for the reads. The last record may exceed it.
const SWEPT_BYTES: usize = 4 << 20;
/// The most removals recorded per namespace until its next seal. Each takes a key and a few dozen bytes.
const MAX_REMOVAL_NOTES: u64 = 1 << 18;

impl Applier<'_> {
    pub(super) fn switch(&mut self, step: &SwitchStep) -> Result<Answer, StorageError> {
        let namespace = NamespaceId(step.namespace_id);
        let (region, members) = (self.state.home(), self.state.members());
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return Ok(refuse(not_installed(region, namespace)));
        };
        let change = match switching::take(state, &members, step) {
            Ok(change) => change,
            Err(error) => return Ok(refuse(error)),
        };
        self.touched.insert(namespace);
        match change {
            Change::Opened => self.open(namespace)?,
            Change::Sealed => {
                let Some(Step::Seal(seal)) = &step.step else {
                    return Err(unknown_to_this_build("step of a switch"));
                };
                self.seal(namespace, seal)?;
                crate::sharding::merging::close_in_seal(self.state, namespace);
                self.split_in_seal(namespace)?;
                if seal.reopen {
                    self.open(namespace)?;
                }
            }
            Change::AttemptRecorded | Change::Begun | Change::Aborted => {}
        }
        Ok(done())
    }

    /// Stops a store's eventual writes, and marks the current eventual periods as needing a fence. A repeat only adds to
    /// the stores that those fences may leave out.
    pub(super) fn retire(&mut self, retire: &raft::RetireStore) -> Answer {
        let store = StoreId::new(u64::from(retire.store_id));
        let (Some(store), Some(missing)) = (store, stores_from_wire(&retire.accept_missing)) else {
            return refuse(Error::invalid("store_id", "invalid store id"));
        };
        let members_index = self.state.membership.log_id().map_or(0, |id| id.index);
        if retire.members_index.is_some_and(|index| index != members_index) {
            return refuse(Error::invalid("members_index", "the members have changed since"));
        }
        let is_new = self.state.retired.insert(store);
        for (namespace, state) in &mut self.state.namespaces {
            if state.mode == Mode::Eventual && (is_new || state.fence_due.is_some()) {
                state.fence_due.get_or_insert_default().extend(&missing);
                self.touched.insert(*namespace);
            }
        }
        done()
    }

    /// Transfers a namespace's records to the local eventual writer. All replicas start from the same state.
    fn open(&mut self, namespace: NamespaceId) -> Result<(), StorageError> {
        self.finish_deferred(namespace)?;
        let local_state = self.local_state_of(namespace)?.clone();
        if let Some(state) = self.state.namespaces.get(&namespace) {
            self.local_states.insert(namespace, self.opened(namespace, state, local_state)?);
        }
        Ok(())
    }

    /// The local state with which an eventual period begins.
    pub(super) fn opened(
        &self,
        namespace: NamespaceId,
        state: &NamespaceState,
        local_state: EventualState,
    ) -> Result<EventualState, StorageError> {
        let last_timestamp = self.state.last_timestamp;
        let vector = state.fences.last().map(|fence| fence.vector.clone());
        let vector = vector.unwrap_or_default();
        let is_sweeping = state.collections.is_some()
            && sweep::stored(self.view, &sweep::markers(namespace)).next().transpose()?.is_some();
        Ok(EventualState {
            epoch: state.epoch,
            last_seal: state.last_seal(),
            truncated: vector.clone(),
            causally_stable: vector.clone(),
            gc_watermark: vector.clone(),
            vector,
            digest: state.digest,
            keys: state.keys,
            bytes: state.bytes,
            collections: state.collections.unwrap_or(0),
            has_merged: state.collections.is_some(),
            collected_through: last_timestamp,
            unswept_rows: if is_sweeping { MANY_ROWS } else { 0 },
            expired_through_ms: state.expired_through_ms,
            partial: VersionVector::new(),
            log_bytes: 0,
            last_timestamp: local_state.last_timestamp.max(last_timestamp),
            ..local_state
        })
    }

    /// Takes a namespace's records over from the local eventual writer, which holds exactly the sealed writes.
    fn seal(&mut self, namespace: NamespaceId, seal: &raft::Seal) -> Result<(), StorageError> {
        let (region, me, members) = (self.state.home(), self.me, self.state.members());
        let local_state = self.local_state_of(namespace)?.clone();
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return Ok(());
        };
        assert!(self.fresh.is_empty(), "a seal starts its batch");
        let fence = state.fences.last().map(|fence| &fence.vector);
        assert_eq!(fence, Some(&local_state.vector), "a replica seals exactly the fence");
        assert_eq!(state.digest, local_state.digest, "a replica that differs resyncs instead");
        debug_assert!(
            local_state.partial.is_empty() || state.complete_since.is_none(),
            "a sync stays unfinished only if a store is left out"
        );
        (state.keys, state.bytes) = (local_state.keys, local_state.bytes);
        let has_rows = state.collections.is_some() || local_state.has_merged;
        state.collections = has_rows.then_some(local_state.collections);
        // A store left out of the seal may return with writes to quarantine, so removals must be recorded.
        let needs_removal_notes =
            seal.participants.len() < members.all.len() || state.quarantined.rows > 0;
        // Remaining tombstones are recorded when swept. Any already garbage-collected have raised the GC watermark.
        let previous_fence = state.fences.iter().rev().nth(1);
        let knows_all_removals = previous_fence
            .map_or(&VersionVector::new(), |fence| &fence.vector)
            == &local_state.gc_watermark;
        if !(needs_removal_notes && knows_all_removals) {
            state.removed_in = state.before_last_seal();
            state.removals_noted = None;
            let notes = layout::all_removed(region, namespace);
            if let Some(end) = notes.end {
                self.batch.delete_range(Family::Expiry, notes.start, end);
            }
        }
        if needs_removal_notes {
            state.marks_elements |= state.removals_noted.is_none();
            state.removals_noted.get_or_insert(0);
        }
        let sealed = EventualState {
            epoch: state.epoch,
            last_seal: state.last_seal(),
            truncated: local_state.vector.clone(),
            gc_watermark: local_state.vector.clone(),
            digest: Digest::default(),
            keys: 0,
            bytes: 0,
            collections: 0,
            partial: VersionVector::new(),
            // Sequence numbers are never reused.
            sequence_bound: local_state.sequence_bound.max(local_state.vector.get(me)),
            log_bytes: 0,
            skipped: Skipped::default(),
            ..local_state
        };
        // Advance the region's time past every timestamp in the namespace and past the expiry cutoff.
        let last = self.state.last_timestamp.max(Timestamp(seal.last_timestamp));
        self.state.last_timestamp = last.at_unix_ms_or_later(seal.expiry_cutoff_ms);
        let logs = eventual_layout::all_entries(region, namespace);
        if let Some(end) = logs.end {
            self.batch.delete_range(Family::OriginLog, logs.start, end);
        }
        self.local_states.insert(namespace, sealed);
        self.state.unswept.insert(namespace);
        Ok(())
    }

    /// This replica's local state of a namespace that the log owns.
    pub(super) fn local_state_of(
        &mut self,
        namespace: NamespaceId,
    ) -> Result<&mut EventualState, StorageError> {
        use std::collections::btree_map::Entry;
        match self.local_states.entry(namespace) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let local_state = EventualState::load(self.state.home(), namespace, self.view)?;
                Ok(entry.insert(local_state))
            }
        }
    }

    /// Records when a key was removed, so that restoring an older quarantined write does not silently resurrect it.
    pub(super) fn note_removal(&mut self, global: &GlobalKey, at: (Epoch, Timestamp)) {
        let region = self.state.home();
        let Some(state) = self.state.namespaces.get_mut(&global.namespace()) else {
            return;
        };
        match &mut state.removals_noted {
            Some(noted) if *noted < MAX_REMOVAL_NOTES => {
                *noted += 1;
                let (row, note) = (layout::removed(region, global), removals::encode_marker(at));
                self.batch.put(Family::Expiry, row, note);
            }
            _ => state.removed_in = state.removed_in.max(at.0),
        }
    }

    /// Like [`Applier::note_removal`], for a write of the current entry.
    pub(super) fn note_removal_now(&mut self, global: &GlobalKey) {
        if let Some(state) = self.state.namespaces.get(&global.namespace()) {
            self.note_removal(global, (state.epoch, self.state.last_timestamp));
        }
    }

    /// Removes a bounded number of dead records from the last eventual period. A strong namespace already treats them
    /// as absent.
    pub(super) fn sweep(&mut self) -> Result<(), StorageError> {
        let (region, mut budget) = (self.state.home(), threshold(SWEPT_PER_BATCH));
        let unswept: Vec<NamespaceId> = self.state.unswept.iter().copied().collect();
        for namespace in unswept {
            if !self.state.is_strong(namespace) {
                self.state.unswept.remove(&namespace);
                continue;
            }
            let range = layout::all_dead(region, namespace);
            let rows: Result<Vec<_>, _> =
                self.view.scan(Family::Expiry, &range, false).take(budget).collect();
            let rows = rows?;
            let (found, mut bytes) = (rows.len(), 0);
            for (row, global) in rows {
                if bytes >= SWEPT_BYTES {
                    return Ok(());
                }
                bytes += self.sweep_one(row, global)?;
            }
            if found < budget {
                self.state.unswept.remove(&namespace);
            }
            budget -= found;
            if budget == 0 {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Sweeps one dead record, and returns the number of bytes read.
    fn sweep_one(&mut self, row: Bytes, global: Bytes) -> Result<usize, StorageError> {
        let region = self.state.home();
        let global = GlobalKey::from_bytes(global).ok_or_else(|| {
            StorageError::corruption(format!("a dead record of region {region}"), "no key")
        })?;
        let existing = self.current_record(&global)?;
        let bytes = existing.as_ref().map_or(0, |record| record.value.len());
        let state = self.state.namespaces.get(&global.namespace());
        // The key may have been rewritten since.
        if let (Some(record), Some(state)) = (existing, state)
            && !state.counts(&record)
        {
            let at = (state.before_last_seal(), record.timestamp);
            self.batch.delete(Family::Data, global.as_bytes().clone());
            self.note_removal(&global, at);
            self.touched.insert(global.namespace());
        }
        self.batch.delete(Family::Expiry, row);
        Ok(bytes)
    }
}
