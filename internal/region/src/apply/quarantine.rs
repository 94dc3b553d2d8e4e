//! The replicated, bounded list of quarantined writes. It is the same on every replica and in both modes.
//!
//! This module never reads the namespace's data, which differs between replicas in eventual mode. The replica that
//! quarantines a write determines the contents of its row ([`crate::quarantine`]).
//!
//! # Invariants
//!
//! - The counts in the namespace's row match the list.
//! - No other row is evicted while the list holds a [copied or restored](conflicts::is_evicted_first) conflict.

use super::{Applier, done, refuse};
use crate::eventual::conflicts;
use crate::layout::eventual as eventual_layout;
use crate::state::Quarantine;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_proto::raft::{self, ConflictRow};
use rdb_storage::{Family, StorageError};
use rdb_types::{NamespaceId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

impl Applier<'_> {
    /// Adds writes that a store has quarantined to the list. Duplicate reports are ignored.
    pub(super) fn quarantine_writes(
        &mut self,
        report: &raft::QuarantineWrites,
    ) -> Result<Answer, StorageError> {
        let (region, namespace) = (self.state.home(), NamespaceId(report.namespace_id));
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return Ok(refuse(self.missing_namespace_error(namespace)));
        };
        if state.closed.is_some() {
            return Ok(refuse(crate::sharding::out_of_range(state.end())));
        }
        let (list, mut new) = (&mut state.quarantined, BTreeMap::new());
        for row in &report.rows {
            let at =
                eventual_layout::quarantined(region, namespace, Timestamp(row.timestamp), &row.key);
            if new.contains_key(&at) || self.view.get(Family::Conflicts, &at)?.is_some() {
                continue;
            }
            let row =
                ConflictRow { quarantined: row.quarantined || !row.from_backup, ..row.clone() };
            list.has_copies |= conflicts::is_copy(&row) || report.is_restore;
            let row = Bytes::from(row.encode_to_vec());
            list.rows += 1;
            list.bytes += row.len() as u64;
            new.insert(at, row);
        }
        let bound_bytes = conflicts::bound_bytes(report.bound_bytes, None);
        let whole = eventual_layout::all_quarantined(region, namespace);
        // A restore can leave the list above its bound. Copies must not trim it.
        let is_handover = report.rows.first().is_some_and(conflicts::is_copy);
        let goes_first = if is_handover { conflicts::is_copy } else { conflicts::is_evicted_first };
        let mut evicted_copies = BTreeSet::new();
        if list.has_copies && list.bytes > bound_bytes {
            for item in self
                .view
                .scan(Family::Conflicts, &whole, false)
                .chain(new.clone().into_iter().map(Ok))
            {
                let (at, row) = item?;
                if list.bytes <= bound_bytes {
                    break;
                }
                if goes_first(&conflicts::decode(region, row.clone())?) {
                    count_eviction(list, &row);
                    new.remove(&at);
                    self.batch.delete(Family::Conflicts, &at);
                    evicted_copies.insert(at);
                }
            }
            list.has_copies = is_handover || list.bytes <= bound_bytes;
        }
        let stored = self.view.scan(Family::Conflicts, &whole, false);
        let mut stored = stored
            .filter(|it| !it.as_ref().is_ok_and(|(at, _)| evicted_copies.contains(at)))
            .peekable();
        let mut last_evicted = None;
        // Evict the oldest rows, whether stored or new.
        while list.bytes > bound_bytes && !is_handover {
            let is_new = match (stored.peek(), new.first_key_value()) {
                (Some(Ok((stored_key, _))), Some((new_key, _))) => new_key < stored_key,
                (stored_key, _) => stored_key.is_none(),
            };
            let oldest = match is_new {
                true => new.pop_first(),
                false => stored.next().transpose()?,
            };
            let Some((at, row)) = oldest else { break };
            count_eviction(list, &row);
            last_evicted = Some(at);
        }
        if let Some(last) = last_evicted {
            let end = eventual_layout::key_after(&last);
            self.batch.delete_range(Family::Conflicts, whole.start, end);
        }
        for (at, row) in new {
            self.batch.put(Family::Conflicts, at, row);
        }
        self.touched.insert(namespace);
        Ok(done())
    }

    /// Removes restored writes from the list. While the namespace is strong, also removes them from this replica's
    /// conflict log.
    pub(super) fn remove_quarantined(
        &mut self,
        remove: &raft::RemoveQuarantined,
    ) -> Result<Answer, StorageError> {
        let (region, namespace) = (self.state.home(), NamespaceId(remove.namespace_id));
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return Ok(refuse(self.missing_namespace_error(namespace)));
        };
        let positions = remove.rows.iter().map(|position| (position.timestamp, &position.key));
        let positions: BTreeSet<_> = positions.collect();
        for (timestamp, key) in &positions {
            let at = eventual_layout::quarantined(region, namespace, Timestamp(*timestamp), key);
            if let Some(row) = self.view.get(Family::Conflicts, &at)? {
                let list = &mut state.quarantined;
                list.rows = list.rows.saturating_sub(1);
                list.bytes = list.bytes.saturating_sub(row.len() as u64);
                self.batch.delete(Family::Conflicts, at);
            }
            // The store that holds the write may not have reported it yet.
            let unreported =
                eventual_layout::unreported(region, namespace, Timestamp(*timestamp), key);
            self.batch.delete(Family::Conflicts, unreported);
        }
        self.touched.insert(namespace);
        if self.state.is_strong(namespace) {
            for (timestamp, key) in positions {
                self.remove_conflict(namespace, key, timestamp)?;
            }
        }
        Ok(done())
    }

    /// Removes a row from this replica's conflict log, if present.
    fn remove_conflict(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        timestamp: u64,
    ) -> Result<(), StorageError> {
        let region = self.state.home();
        self.local_state_of(namespace)?;
        let rows = self.conflicts.of_key(self.view, region, namespace, key)?;
        for row in rows.iter().filter(|row| row.timestamp == timestamp) {
            if let Some(local_state) = self.local_states.get_mut(&namespace) {
                self.conflicts.remove(region, namespace, row, local_state, &mut self.batch);
            }
        }
        Ok(())
    }
}

fn count_eviction(list: &mut Quarantine, row: &[u8]) {
    list.rows = list.rows.saturating_sub(1);
    list.bytes = list.bytes.saturating_sub(row.len() as u64);
    list.dropped += 1;
}
