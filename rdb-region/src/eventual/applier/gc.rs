//! Expires records and garbage-collects dead records and origin log entries, in bounded batches.
//!
//! The caller decides when collection is safe ([`crate::eventual::reports`]).
//!
//! # Invariants
//!
//! - An expired record stays, hidden, until it is collected, unless it was written through the Raft log.
//! - Collection raises the GC watermark, below which no anti-entropy sync is merged.

use super::{EventualApplier, corrupt};
use crate::change::{At, Change, Kind as Happened};
use crate::eventual::{EventualState, conflicts};
use crate::layout::eventual as layout;
use crate::{layout as rows, removals};
use rdb_storage::{Family, StorageError};
use rdb_types::{Dot, Epoch, GlobalKey, NamespaceId, Record, StoreId, VersionVector};
use std::collections::BTreeSet;

/// Dead records that one batch drops, and expiring ones that it buries, at most.
const COLLECTED_PER_BATCH: usize = 1000;
/// Entries by which one batch shortens a log, and their bytes, at most: they are read for it.
const TRUNCATED_PER_BATCH: usize = 20_000;
const TRUNCATED_BYTES: u64 = 32 << 20;
/// So many entries are removed one by one, more as a range. RocksDB sorts all removed ranges of a buffer anew after each one
/// more, and whoever reads a log waits for that; with a thousand namespaces that are written now and then that was most of the time.
const MAX_POINT_DELETES: u64 = 1000;

impl EventualApplier<'_> {
    /// Buries what has expired up to `through_ms`, as much as fits a batch. Such a record keeps its stamp
    /// and stays, hidden, until it may be dropped. Answers whether all of it was.
    ///
    /// # Errors
    /// Reading failed, or what was read is damaged.
    pub fn expire(
        &mut self,
        namespace: NamespaceId,
        through_ms: u64,
    ) -> Result<bool, StorageError> {
        let all = self.bury_due(namespace, through_ms)?;
        if all && self.checkpoints.buried(namespace, through_ms) {
            self.touched.insert(namespace);
        }
        Ok(all)
    }

    fn bury_due(&mut self, namespace: NamespaceId, through_ms: u64) -> Result<bool, StorageError> {
        let Some(state) = self.states.get(&namespace) else {
            return Ok(true);
        };
        if through_ms <= state.expired_through_ms {
            return Ok(true);
        }
        let range = rows::expiring_through(self.region, namespace, through_ms);
        let mut due: BTreeSet<(u64, GlobalKey)> = BTreeSet::new();
        let (mut all, mut limit_ms) = (true, through_ms);
        for item in self.view.scan(Family::Expiry, &range, false) {
            let (key, _) = item?;
            let (at_ms, global) = rows::parse_expiring(&key)
                .ok_or_else(|| corrupt(self.region, "an expiry", "its key is too short"))?;
            // Whole milliseconds only: the state says up to which one all are buried.
            if due.len() >= COLLECTED_PER_BATCH && due.last().is_some_and(|(last, _)| *last < at_ms)
            {
                all = false;
                limit_ms = at_ms - 1;
                break;
            }
            due.insert((at_ms, global));
        }
        // What this batch has written is not in the view yet, and expires all the same.
        due.extend(self.fresh.iter().filter_map(|(global, record)| {
            let at_ms = record.as_ref().filter(|record| !record.tombstone)?.expires_at_ms;
            let is_due = at_ms > state.expired_through_ms && at_ms <= limit_ms;
            (is_due && global.namespace() == namespace).then(|| (at_ms, global.clone()))
        }));
        // As far as something expired, not as far as time has gone: replicas that hold the same records
        // then say the same, whenever each of them looked.
        let Some(reached) = due.last().map(|(at_ms, _)| *at_ms) else {
            return Ok(true);
        };
        self.checkpoints.before(namespace, state, reached);
        for (at_ms, global) in due {
            let current = self.record(&global)?;
            match current {
                // Still counted as live, so that taking it out takes it out of the digest.
                Some(record) if record.expires_at_ms == at_ms && !record.tombstone => {
                    self.bury(&global, &record);
                }
                _ => self.batch.delete(Family::Expiry, rows::expiring(self.region, at_ms, &global)),
            }
        }
        if let Some(state) = self.change(namespace) {
            state.expired_through_ms = reached;
        }
        Ok(all)
    }

    /// Takes up to where another replica says that it has buried all, once [`EventualApplier::expire`] has been through up to there: two that
    /// hold the same then say the same, also where a record was overwritten in the one before it expired and in the other after.
    pub fn expired_elsewhere(&mut self, namespace: NamespaceId, through_ms: u64) {
        let state = self.states.get_mut(&namespace);
        if let Some(state) = state.filter(|state| state.expired_through_ms < through_ms) {
            self.checkpoints.before(namespace, state, through_ms);
            self.touched.insert(namespace);
            state.expired_through_ms = through_ms;
        }
    }

    /// Takes an expired record out of what is alive. Its row in the data stays as it is, unless it came
    /// through the log: all replicas began with it, so nobody can bring anything older.
    fn bury(&mut self, global: &GlobalKey, record: &Record) {
        let (region, namespace) = (self.region, global.namespace());
        let key = global.user_key();
        if let Some(state) = self.states.get(&namespace) {
            self.checkpoints.bury(global, state, record);
        }
        self.batch.delete(Family::Expiry, rows::expiring(region, record.expires_at_ms, global));
        if let Some(dot) = conflicts::dot(record) {
            self.batch.put(
                Family::Expiry,
                rows::dead(region, namespace, dot),
                global.as_bytes().clone(),
            );
        } else {
            self.batch.delete(Family::Data, global.as_bytes().clone());
            self.batch.note_replaced(Family::Data, record.size_bytes(&key));
            self.fresh.insert(global.clone(), None);
            // It has no number by which others are asked whether they know, so that nothing else would tell of it. Who may
            // ask is what a seal has set aside: without one nobody.
            let state = self.states.get(&namespace);
            if let Some(state) = state.filter(|state| state.last_seal > Epoch(0)) {
                let note = removals::note((state.epoch, record.stamp));
                self.batch.put(Family::Expiry, rows::removed(region, global), note);
            }
        }
        let Some(state) = self.change(namespace).filter(|state| state.is_live(record)) else {
            return;
        };
        state.digest.remove(&key, record);
        state.keys = state.keys.saturating_sub(1);
        state.bytes = state.bytes.saturating_sub(record.size_bytes(&key));
        let at = At::Own { dot: conflicts::dot(record), buried_ms: record.expires_at_ms };
        let change = Change {
            epoch: state.epoch.max(record.epoch),
            revision: 0,
            ..Change::new(Happened::Expire, &key, record, state.last_seal, at)
        };
        self.changes.push((namespace, change));
    }

    /// Forgets what all replicas have seen, and of which nobody can bring anything older (see
    /// [`crate::eventual::reports`]): logs, tombstones and expired records, as much as fits a batch. Answers
    /// whether all of it was.
    ///
    /// # Errors
    /// Reading failed, or what was read is damaged.
    pub fn forget(
        &mut self,
        namespace: NamespaceId,
        settled: &VersionVector,
    ) -> Result<bool, StorageError> {
        let mut buried = Vec::new();
        let mut all = true;
        for (origin, last) in settled.iter() {
            let range = rows::dead_through(self.region, namespace, origin, last);
            for item in self.view.scan(Family::Expiry, &range, false) {
                if buried.len() >= COLLECTED_PER_BATCH {
                    all = false;
                    break;
                }
                buried.push(item?);
            }
        }
        for (row, global) in buried {
            let global = GlobalKey::from_bytes(global)
                .ok_or_else(|| corrupt(self.region, "a dead record", "its key is too short"))?;
            let current = self.record(&global)?;
            let Some(state) = self.states.get(&namespace) else {
                return Ok(true);
            };
            // The row names one write; another may stand under the key by now.
            let named = |record: &Record| {
                conflicts::dot(record)
                    .is_some_and(|dot| rows::dead(self.region, namespace, dot) == row)
            };
            if let Some(record) =
                current.as_ref().filter(|record| named(record) && !state.is_live(record))
            {
                let record = record.clone();
                // The floor need not go beyond the seal with one from before it, and would not tell of it.
                if record.epoch < state.last_seal {
                    let removed_in = match record.tombstone {
                        true => Epoch(state.last_seal.0 - 1),
                        false => state.epoch,
                    };
                    let note = removals::note((removed_in, record.stamp));
                    self.batch.put(Family::Expiry, rows::removed(self.region, &global), note);
                }
                self.replace(global, Some(record), None);
                if let Some(state) = self.change(namespace) {
                    state.raise_floor(settled);
                }
            } else {
                self.batch.delete(Family::Expiry, row);
            }
        }
        if all {
            self.truncate(namespace, settled);
            let state = self.states.get(&namespace);
            if state.is_some_and(|state| !state.settled.covers(settled))
                && let Some(state) = self.change(namespace)
            {
                state.settled.join(settled);
                // Not with the logs, which may go sooner: who is away would seem to lack these numbers.
                state.skipped.forget(settled);
            }
        }
        Ok(all)
    }

    /// Removes the entries of all logs up to `through`. How many bytes they are is estimated: as many as their share of all.
    pub fn truncate(&mut self, namespace: NamespaceId, through: &VersionVector) {
        let Some(before) = self.states.get(&namespace).map(EventualState::log_entries) else {
            return;
        };
        if !self.cut(namespace, through) {
            return;
        }
        if let Some(state) = self.change(namespace) {
            state.estimate_log(before);
        }
    }

    /// Whether there was something to remove.
    fn cut(&mut self, namespace: NamespaceId, through: &VersionVector) -> bool {
        let Some(state) = self.states.get(&namespace) else {
            return false;
        };
        let gone: Vec<(StoreId, u64, u64)> = through
            .iter()
            .map(|(origin, last)| (origin, state.truncated.get(origin), last))
            .filter(|(origin, first, last)| last > first && *last <= state.vector.get(*origin))
            .collect();
        let entry_bytes = state.log_bytes / state.log_entries().max(1);
        for (origin, first, last) in &gone {
            if last - first <= MAX_POINT_DELETES {
                // The engine measures only deleted ranges.
                self.batch.note_replaced(Family::OriginLog, entry_bytes * (last - first));
                for sequence in first + 1..=*last {
                    let dot = Dot { origin: *origin, sequence };
                    let entry = layout::entry(self.region, namespace, dot);
                    self.batch.delete(Family::OriginLog, entry);
                }
            } else {
                let range = layout::entries(self.region, namespace, *origin, first + 1, *last);
                if let Some(end) = range.end {
                    self.batch.delete_range(Family::OriginLog, range.start, end);
                }
            }
            if let Some(state) = self.change(namespace) {
                state.truncated.raise(*origin, *last);
            }
        }
        !gone.is_empty()
    }

    /// Shortens the logs to `bound_bytes`, whoever still needs them: who does takes a copy. The longest log goes
    /// first. Sizes are counted, not estimated: old entries may be small, and the new ones large. As much as fits a
    /// batch: answers whether all of it was.
    ///
    /// # Errors
    /// Reading failed.
    pub fn shorten(
        &mut self,
        namespace: NamespaceId,
        bound_bytes: u64,
    ) -> Result<bool, StorageError> {
        let Some(state) = self.states.get(&namespace) else {
            return Ok(true);
        };
        let excess = state.log_bytes.saturating_sub(bound_bytes);
        let length = |(origin, last): &(StoreId, u64)| {
            let at = |number| [(*origin, number)].into_iter().collect();
            let gone = state.truncated.get(*origin);
            state.skipped.writes(&at(gone), &at(*last))
        };
        let longest = state.vector.iter().max_by_key(length);
        let Some((origin, last)) = longest.filter(|_| excess > 0) else {
            return Ok(true);
        };
        let first = state.truncated.get(origin) + 1;
        let range = layout::entries(self.region, namespace, origin, first, last);
        let (mut freed, mut through) = (0, None);
        for item in self.view.scan(Family::OriginLog, &range, false).take(TRUNCATED_PER_BATCH) {
            let (key, entry) = match item {
                Ok(entry) => entry,
                // Nobody can be sent what cannot be read.
                Err(error) if error.is_corruption() => {
                    self.truncate(namespace, &[(origin, last)].into_iter().collect());
                    return Ok(true);
                }
                Err(error) => return Err(error),
            };
            freed += (key.len() + entry.len()) as u64;
            through = layout::sequence_of(&key);
            if freed >= excess.min(TRUNCATED_BYTES) {
                break;
            }
        }
        // Entries of this very batch are not there to be read yet.
        let Some(through) = through else {
            return Ok(true);
        };
        if self.cut(namespace, &[(origin, through)].into_iter().collect())
            && let Some(state) = self.change(namespace)
        {
            state.log_bytes = state.log_bytes.saturating_sub(freed);
        }
        Ok(freed >= excess)
    }
}
