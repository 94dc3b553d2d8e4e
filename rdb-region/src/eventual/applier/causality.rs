//! Determines whether two writes were concurrent, and updates the conflict log accordingly.
//!
//! [`rdb_types::merge`] decides which write wins.
//!
//! Invariant: a causally overwritten write is not in the conflict log.

use super::{EventualApplier, Source, corrupt};
use crate::eventual::conflicts;
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::raft::{ConflictRow, OriginEntry};
use rdb_storage::{Family, StorageError};
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, Timestamp, VersionVector};

impl EventualApplier<'_> {
    /// Whether the writer of `incoming` had seen `current`, which is older.
    pub(super) fn incoming_saw(
        &self,
        current: &Record,
        incoming: &Record,
        source: &Source<'_>,
    ) -> bool {
        let Some(dot) = conflicts::dot(current) else {
            // Before any eventual write: all of them start from it.
            return true;
        };
        if incoming.stamp.store() == Some(dot.origin) {
            return true;
        }
        match source {
            Source::Entry { seen } => seen.has(dot),
            // Who had both has judged them, and what it lists comes along.
            Source::Copy { of } => of.has(dot),
        }
    }

    /// Whether a copy brings a write that this replica had applied before.
    pub(super) fn was_applied(
        &self,
        namespace: NamespaceId,
        incoming: &Record,
        source: &Source<'_>,
    ) -> bool {
        let here = self.states.get(&namespace).zip(conflicts::dot(incoming));
        matches!(source, Source::Copy { .. })
            && here.is_some_and(|(state, dot)| state.vector.has(dot))
    }

    /// Takes over conflicts that the donor of a copy has found: its records do not tell what lost to them. Those stay out that
    /// this replica `had` both writes of before, and may have restored or pushed out since; and those beyond `brought`, which it
    /// will judge itself.
    ///
    /// # Errors
    /// Reading failed.
    pub fn adopt_conflicts(
        &mut self,
        namespace: NamespaceId,
        rows: &[ConflictRow],
        had: &VersionVector,
        brought: &VersionVector,
    ) -> Result<(), StorageError> {
        // What was set aside comes by the region's log.
        for row in rows.iter().filter(|row| !row.set_aside) {
            let Some((loser, victor)) = conflicts::loser(row).zip(conflicts::victor(row)) else {
                continue;
            };
            if conflicts::is_within(row, had) || !conflicts::is_within(row, brought) {
                continue;
            }
            // The donor takes it off its list when it hears of what stands here ([`EventualApplier::supersede`]).
            let standing = self.record(&GlobalKey::new(namespace, &row.key))?;
            if let Some(standing) = standing.as_ref().and_then(conflicts::dot)
                && !brought.has(standing)
                && self.dot_saw(namespace, standing, loser)? == Some(true)
                && self.dot_saw(namespace, standing, victor)? == Some(false)
            {
                continue;
            }
            self.list(namespace, row.clone())?;
        }
        Ok(())
    }

    /// Whether the writer of `stored`, a record or conflict that is here, had seen `other`. `None`: its
    /// entry is no longer in the log.
    pub(super) fn stored_saw(
        &self,
        namespace: NamespaceId,
        stored: &Record,
        other: &Record,
    ) -> Result<Option<bool>, StorageError> {
        let (Some(stored), Some(other)) = (conflicts::dot(stored), conflicts::dot(other)) else {
            return Ok(Some(true));
        };
        self.dot_saw(namespace, stored, other)
    }

    fn dot_saw(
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

    /// What the writer of a write had seen; `None`: its entry is not in the log, or not any more.
    pub(super) fn seen_by(
        &self,
        namespace: NamespaceId,
        write: Dot,
    ) -> Result<Option<VersionVector>, StorageError> {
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
        Ok(Some(vector(&entry.seen).unwrap_or_default()))
    }

    /// Whether the log goes back no further than behind this write: there is nothing to look up.
    pub(super) fn is_truncated(&self, namespace: NamespaceId, write: Dot) -> bool {
        let state = self.states.get(&namespace);
        state.is_some_and(|state| state.truncated.has(write))
    }

    /// Takes those writes out of the conflict log that `incoming` overwrote in sequence: its writer had
    /// seen them, and not yet what they lost to. Where it replaces what it had seen, or finds nothing, nothing is to
    /// be taken out: what the others lost to is that, or was overwritten by it.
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
        let saw = |dot: Dot| {
            seen.has(dot)
                || (incoming.stamp.store() == Some(dot.origin)
                    && incoming.origin_sequence > dot.sequence)
        };
        let rows = self.conflicts.of_key(self.view, self.region, namespace, key)?;
        // An earlier build had writes here, too, that were set aside.
        for row in rows.into_iter().filter(|row| !row.set_aside) {
            let (Some(loser), Some(victor)) = (conflicts::loser(&row), conflicts::victor(&row))
            else {
                continue;
            };
            if saw(loser) && !saw(victor) {
                self.touched.insert(namespace);
                if let Some(state) = self.states.get_mut(&namespace) {
                    self.conflicts.remove(self.region, namespace, &row, state, &mut self.batch);
                }
            }
        }
        Ok(())
    }

    pub(super) fn conflict(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        loser: &Record,
        winner: &Record,
        reason: &str,
    ) -> Result<(), StorageError> {
        self.list(namespace, conflicts::row(key, loser, winner, reason))
    }

    /// Puts a write that lost into the conflict log, unless it was restored or overwritten in sequence.
    fn list(&mut self, namespace: NamespaceId, row: ConflictRow) -> Result<(), StorageError> {
        let (place, id) =
            ((layout::beside(self.region), namespace), conflicts::restore_id(Timestamp(row.stamp)));
        if self.ids.knows(self.view, &self.fresh_ids, place, id.as_bytes())? {
            // It was restored where it was known first.
            return Ok(());
        }
        let there = self.conflicts.of_key(self.view, self.region, namespace, &row.key)?;
        // A write in the log already may have overwritten this one in sequence.
        if let Some(dot) = conflicts::loser(&row) {
            for later in there.iter().filter(|later| later.stamp > row.stamp) {
                if let Some(later) = conflicts::loser(later)
                    && self.dot_saw(namespace, later, dot)? == Some(true)
                {
                    return Ok(());
                }
            }
        }
        self.add_conflict(namespace, row.clone())?;
        // The oldest go, this one too: so all replicas keep the same.
        let mut rows: Vec<ConflictRow> = there.into_iter().filter(|row| !row.set_aside).collect();
        rows.push(row);
        rows.sort_by_key(|row| row.stamp);
        rows.dedup_by_key(|row| row.stamp);
        let excess = rows.len().saturating_sub(conflicts::ROWS_OF_KEY);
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
        self.found += 1;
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
        stamp: Timestamp,
    ) -> Result<(), StorageError> {
        let rows = self.conflicts.of_key(self.view, self.region, namespace, key)?;
        for row in rows.iter().filter(|row| row.stamp == stamp.0) {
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
