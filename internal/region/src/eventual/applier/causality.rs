//! Determines whether two writes were concurrent, and updates the conflict log accordingly.
//!
//! [`rdb_types::merge`] decides which write wins.
//!
//! Invariant: a causally overwritten write is not in the conflict log.

use super::{
    EventualApplier, REASON_ARRIVED_LATE, REASON_ENTRY_TRUNCATED, Source, corrupt, reason_for,
};
use crate::eventual::conflicts;
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::raft::{ConflictRow, OriginEntry};
use rdb_storage::{Family, StorageError};
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, Timestamp, VersionVector};

/// What conflicts need from a write's entry in the origin log.
#[derive(Clone)]
pub(super) struct Logged {
    seen: VersionVector,
    /// The request id, if the write restores a conflict.
    restore_id: Bytes,
}

impl EventualApplier<'_> {
    /// Whether the writer of `incoming` had seen `current`, which is older.
    pub(super) fn incoming_had_seen(
        &self,
        current: &Record,
        incoming: &Record,
        source: &Source<'_>,
    ) -> bool {
        let Some(dot) = conflicts::dot(current) else {
            // The record predates the eventual period, so every eventual write has seen it.
            return true;
        };
        if incoming.timestamp.store() == Some(dot.origin) {
            return true;
        }
        // A sync's source that had both writes has already compared them, and sends its conflicts too.
        source.seen().has(dot)
    }

    /// Whether a sync delivers a write that this replica has already applied.
    pub(super) fn was_applied(
        &self,
        namespace: NamespaceId,
        incoming: &Record,
        source: &Source<'_>,
    ) -> bool {
        let state_and_dot = self.states.get(&namespace).zip(conflicts::dot(incoming));
        matches!(source, Source::Sync { .. })
            && state_and_dot.is_some_and(|(state, dot)| state.vector.has(dot))
    }

    /// Adopts the conflicts found by a sync's source, because records do not show what lost to them. Skips a conflict
    /// if `vector_before` covers both writes, since this replica may have restored or evicted it. Also skips those beyond
    /// `synced_vector`, which this replica will detect itself.
    ///
    /// # Errors
    /// A read failed.
    pub fn adopt_conflicts(
        &mut self,
        namespace: NamespaceId,
        rows: &[ConflictRow],
        vector_before: &VersionVector,
        synced_vector: &VersionVector,
    ) -> Result<(), StorageError> {
        // Quarantined writes arrive through the Raft log.
        for row in rows.iter().filter(|row| !row.quarantined) {
            let Some((loser, winning_dot)) = conflicts::loser(row).zip(conflicts::winning_dot(row))
            else {
                continue;
            };
            if conflicts::is_within(row, vector_before) || !conflicts::is_within(row, synced_vector)
            {
                continue;
            }
            // The source removes this conflict when it receives the record stored here
            // ([`EventualApplier::supersede`]).
            let existing = self.record(&GlobalKey::new(namespace, &row.key))?;
            if let Some(existing) = existing.as_ref().and_then(conflicts::dot)
                && !synced_vector.has(existing)
                && self.dot_had_seen(namespace, existing, loser)? == Some(true)
                && self.dot_had_seen(namespace, existing, winning_dot)? == Some(false)
            {
                continue;
            }
            self.list_conflict(namespace, row.clone())?;
        }
        Ok(())
    }

    /// Whether the writer of `stored`, a local record or conflict, had seen `other`. `None` if its entry is no longer
    /// in the log.
    fn stored_had_seen(
        &self,
        namespace: NamespaceId,
        stored: &Record,
        other: &Record,
    ) -> Result<Option<bool>, StorageError> {
        let (Some(stored), Some(other)) = (conflicts::dot(stored), conflicts::dot(other)) else {
            return Ok(Some(true));
        };
        self.dot_had_seen(namespace, stored, other)
    }

    fn dot_had_seen(
        &self,
        namespace: NamespaceId,
        stored: Dot,
        other: Dot,
    ) -> Result<Option<bool>, StorageError> {
        if stored.origin == other.origin {
            return Ok(Some(stored.sequence >= other.sequence));
        }
        let seen = self.seen_by(namespace, stored)?;
        Ok(seen.map(|seen| seen.has(other)))
    }

    /// The vector that a write's writer had seen. `None` if its entry is not in the log.
    pub(super) fn seen_by(
        &self,
        namespace: NamespaceId,
        write: Dot,
    ) -> Result<Option<VersionVector>, StorageError> {
        Ok(self.logged(namespace, write)?.map(|it| it.seen))
    }

    fn logged(&self, namespace: NamespaceId, write: Dot) -> Result<Option<Logged>, StorageError> {
        if let Some(logged) = self.logged.lock().get(&(namespace, write)) {
            return Ok(Some(logged.clone()));
        }
        let stored = match self.fresh_entries.get(&(namespace, write)) {
            Some(encoded) => Some(encoded.clone()),
            None => {
                let key = layout::entry(self.region, namespace, write);
                self.view.get(Family::OriginLog, &key)?
            }
        };
        let Some(encoded) = stored else {
            return Ok(None);
        };
        let entry = OriginEntry::decode(encoded)
            .map_err(|error| corrupt(self.region, "an entry of a log", error))?;
        let restore_id = match conflicts::restored_by(&entry.request_id) {
            Some(_) => Bytes::copy_from_slice(&entry.request_id),
            None => Bytes::new(),
        };
        let logged = Logged { seen: vector(&entry.seen).unwrap_or_default(), restore_id };
        self.logged.lock().insert((namespace, write), logged.clone());
        Ok(Some(logged))
    }

    /// Whether this write's entry has been truncated from the log.
    pub(super) fn is_truncated(&self, namespace: NamespaceId, write: Dot) -> bool {
        let state = self.states.get(&namespace);
        state.is_some_and(|state| state.truncated.has(write))
    }

    /// Removes the conflicts whose loser `incoming` causally overwrote: its writer had seen the loser but not the
    /// winner.
    ///
    /// The call is unnecessary if `incoming` replaces a record that it had seen, or none. Every listed winner is then
    /// that record, or was overwritten by it.
    pub(super) fn supersede(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        incoming: &Record,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        if self.states.get(&namespace).is_none_or(|state| state.conflicts == 0) {
            return Ok(());
        }
        let Source::Entry { seen } = source else {
            return Ok(());
        };
        let had_seen = |dot: Dot| {
            seen.has(dot)
                || (incoming.timestamp.store() == Some(dot.origin)
                    && incoming.origin_sequence > dot.sequence)
        };
        let rows = self.conflicts.of_key(self.view, self.region, namespace, key)?;
        // Earlier builds also stored quarantined writes here.
        for row in rows.into_iter().filter(|row| !row.quarantined) {
            let (Some(loser), Some(winning_dot)) =
                (conflicts::loser(&row), conflicts::winning_dot(&row))
            else {
                continue;
            };
            if had_seen(loser) && !had_seen(winning_dot) {
                self.touched.insert(namespace);
                if let Some(state) = self.states.get_mut(&namespace) {
                    self.conflicts.remove(self.region, namespace, &row, state, &mut self.batch);
                }
            }
        }
        Ok(())
    }

    /// Lists a write that arrives after the one that beats it, unless that had seen it.
    pub(super) fn arrived_late(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        loser: &Record,
        winner: &Record,
        is_increment: bool,
    ) -> Result<(), StorageError> {
        let reason = match self.stored_had_seen(namespace, winner, loser)? {
            Some(true) => return Ok(()),
            Some(false) => REASON_ARRIVED_LATE,
            None => REASON_ENTRY_TRUNCATED,
        };
        self.conflict(namespace, key, loser, winner, reason_for(reason, is_increment))
    }

    pub(super) fn conflict(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        loser: &Record,
        winner: &Record,
        reason: &str,
    ) -> Result<(), StorageError> {
        let mut row = conflicts::row(key, loser, winner, reason);
        if let Some(dot) = conflicts::dot(loser)
            && let Some(logged) = self.logged(namespace, dot)?
        {
            row.request_id = logged.restore_id;
        }
        // The parts of a merge state have no epoch of their own.
        if row.epoch == 0 {
            row.epoch = self.state(namespace).map_or(0, |state| state.epoch.0);
        }
        self.list_conflict(namespace, row)
    }

    /// Adds a losing write to the conflict log, unless it was restored or causally overwritten.
    fn list_conflict(
        &mut self,
        namespace: NamespaceId,
        row: ConflictRow,
    ) -> Result<(), StorageError> {
        let position = (layout::with_top_bit(self.region), namespace);
        for id in [conflicts::restore_id(&row), conflicts::legacy_restore_id(&row)] {
            if self.ids.contains(self.view, &self.fresh_ids, position, id.as_bytes())? {
                // The write was already restored on the replica that found the conflict first.
                return Ok(());
            }
        }
        let listed = self.conflicts.of_key(self.view, self.region, namespace, &row.key)?;
        // A listed write may have causally overwritten this one.
        if let Some(dot) = conflicts::loser(&row) {
            for later in listed.iter().filter(|later| later.timestamp > row.timestamp) {
                if let Some(later) = conflicts::loser(later)
                    && self.dot_had_seen(namespace, later, dot)? == Some(true)
                {
                    return Ok(());
                }
            }
        }
        self.add_conflict(namespace, row.clone())?;
        // Evict the oldest, even if that is the new row, so that all replicas keep the same ones.
        let mut rows: Vec<ConflictRow> =
            listed.into_iter().filter(|row| !row.quarantined).collect();
        rows.push(row);
        rows.sort_by_key(|row| row.timestamp);
        rows.dedup_by_key(|row| row.timestamp);
        let excess = rows.len().saturating_sub(conflicts::MAX_ROWS_PER_KEY);
        if let Some(state) = self.states.get_mut(&namespace) {
            for oldest in rows.iter().take(excess) {
                self.conflicts.remove(self.region, namespace, oldest, state, &mut self.batch);
                state.conflicts_dropped += 1;
            }
        }
        Ok(())
    }

    /// Adds a row to the conflict log.
    ///
    /// # Errors
    /// Reading failed.
    pub(crate) fn add_conflict(
        &mut self,
        namespace: NamespaceId,
        row: ConflictRow,
    ) -> Result<(), StorageError> {
        self.touched.insert(namespace);
        self.conflicts_found += 1;
        let Some(state) = self.states.get_mut(&namespace) else {
            return Ok(());
        };
        self.conflicts.add(self.view, self.region, namespace, row, state, &mut self.batch)
    }

    /// Removes a row from the conflict log, if it is there.
    ///
    /// # Errors
    /// Reading failed.
    pub fn remove_conflict(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        timestamp: Timestamp,
    ) -> Result<(), StorageError> {
        let rows = self.conflicts.of_key(self.view, self.region, namespace, key)?;
        for row in rows.iter().filter(|row| row.timestamp == timestamp.0) {
            self.touched.insert(namespace);
            if let Some(state) = self.states.get_mut(&namespace) {
                self.conflicts.remove(self.region, namespace, row, state, &mut self.batch);
            }
        }
        Ok(())
    }

    /// Keeps the conflict log of a namespace within its bound.
    ///
    /// # Errors
    /// Reading failed.
    pub fn bound_conflicts(
        &mut self,
        namespace: NamespaceId,
        bound_bytes: u64,
    ) -> Result<(), StorageError> {
        if !self.touched.contains(&namespace) {
            return Ok(());
        }
        let Some(state) = self.states.get_mut(&namespace) else {
            return Ok(());
        };
        self.conflicts.bound(self.view, self.region, namespace, bound_bytes, state, &mut self.batch)
    }
}
