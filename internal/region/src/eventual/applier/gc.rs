//! Expires records and garbage-collects dead records and origin log entries, in bounded batches.
//!
//! The caller decides when collection is safe ([`crate::eventual::reports`]).
//!
//! # Invariants
//!
//! - An expired record stays, hidden, until it is collected, unless it was written through the Raft log.
//! - An expired collection stays in the digest until a write [finalizes](super::sweeps) its expiry.
//! - Collection raises the GC watermark, below which no anti-entropy sync is merged.

use super::{EventualApplier, corrupt};
use crate::change::{At, Change, Kind as ChangeKind};
use crate::eventual::{EventualState, conflicts};
use crate::layout::AT_ONCE_MS;
use crate::layout::eventual as layout;
use crate::{layout as rows, removals};
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError};
use rdb_types::collection::Kind;
use rdb_types::{Dot, Epoch, GlobalKey, NamespaceId, Record, RegionId, StoreId, VersionVector};
use std::collections::BTreeSet;

/// The most records that one batch garbage-collects, or expires.
const COLLECTED_PER_BATCH: usize = 1000;
/// The most entries, and bytes, that one batch truncates from a log. It has to read them.
const TRUNCATED_PER_BATCH: usize = 20_000;
const TRUNCATED_BYTES: u64 = 32 << 20;
/// Up to this many entries are deleted individually, and more with a range delete. RocksDB re-sorts a memtable's range
/// deletes after each new one, and log readers wait for that. With a thousand rarely written namespaces, this dominated
/// the run time.
const MAX_POINT_DELETES: u64 = 1000;

/// The key of a dead record in the index of what awaits garbage collection. The rows of one write share its dot.
pub(super) fn dead_row(region: RegionId, global: &GlobalKey, record: &Record) -> Option<Bytes> {
    let row = rows::dead(region, global.namespace(), conflicts::dot(record)?);
    Some(if record.kind == Kind::Row { [&row[..], global.as_bytes()].concat().into() } else { row })
}

impl EventualApplier<'_> {
    /// Expires one batch of the records due by `through_ms`, and returns whether none remain. An expired record keeps
    /// its timestamp and stays, hidden, until it is garbage-collected.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn expire(
        &mut self,
        namespace: NamespaceId,
        through_ms: u64,
    ) -> Result<bool, StorageError> {
        let is_complete = self.expire_due(namespace, through_ms)?;
        if is_complete && self.checkpoints.expired_records(namespace, through_ms) {
            self.touched.insert(namespace);
        }
        Ok(is_complete)
    }

    fn expire_due(
        &mut self,
        namespace: NamespaceId,
        through_ms: u64,
    ) -> Result<bool, StorageError> {
        let Some(state) = self.states.get(&namespace) else {
            return Ok(true);
        };
        if through_ms <= state.expired_through_ms {
            return Ok(true);
        }
        // Collections stay in the index after their deadline.
        let after_ms = state.expired_through_ms.max(AT_ONCE_MS);
        let [done, range] =
            [after_ms, through_ms].map(|ms| rows::expiring_through(self.region, namespace, ms));
        let range = KeyRange { start: done.end.unwrap_or(done.start), ..range };
        let mut due: BTreeSet<(u64, GlobalKey)> = BTreeSet::new();
        let (mut is_complete, mut limit_ms) = (true, through_ms);
        for item in self.view.scan(Family::Expiry, &range, false) {
            let (key, _) = item?;
            let (at_ms, global) = rows::parse_expiring(&key)
                .ok_or_else(|| corrupt(self.region, "an expiry", "its key is too short"))?;
            // Stop only between milliseconds, because the state records the last one fully expired.
            if due.len() >= threshold(COLLECTED_PER_BATCH).max(8)
                && due.last().is_some_and(|(last, _)| *last < at_ms)
            {
                is_complete = false;
                limit_ms = at_ms - 1;
                break;
            }
            due.insert((at_ms, global));
        }
        // Records written in this batch are not in the view yet, but must expire too.
        due.extend(self.fresh.iter().filter_map(|(global, record)| {
            let at_ms = record.as_ref().filter(|record| !record.tombstone)?.expires_at_ms;
            let is_due = at_ms > after_ms && at_ms <= limit_ms;
            (is_due && global.namespace() == namespace).then(|| (at_ms, global.clone()))
        }));
        // Advance to the last expiry, not to the current time. Replicas with the same records then report the same
        // value, whenever they ran.
        if due.is_empty() {
            return Ok(true);
        }
        let (mut reached, mut has_fields) = (0, false);
        for (at_ms, global) in due {
            reached = at_ms;
            if let Some(state) = self.states.get(&namespace) {
                self.checkpoints.before(namespace, state, at_ms);
            }
            let is_due = |record: &Record| record.expires_at_ms == at_ms && !record.tombstone;
            let Some(record) = self.record(&global)?.filter(is_due) else {
                match rows::parse_expiring_fields(&global) {
                    Some(_) => has_fields = true,
                    None => self
                        .batch
                        .delete(Family::Expiry, rows::expiring(self.region, at_ms, &global)),
                }
                continue;
            };
            if record.kind == Kind::String {
                // The record still counts as live here, so expiring it removes it from the digest.
                self.expire_records(&global, &record);
            }
        }
        if let Some(state) = self.change(namespace) {
            state.expired_through_ms = reached;
        }
        // The index has only the first deadline of a hash.
        if has_fields {
            self.expired_elsewhere(namespace, limit_ms);
        }
        Ok(is_complete)
    }

    /// Adopts another replica's expiry watermark. Call it after [`EventualApplier::expire`] has reached `through_ms`.
    /// Replicas with the same data then report the same watermark, even if a record was overwritten before it expired
    /// on one and after on the other.
    pub fn expired_elsewhere(&mut self, namespace: NamespaceId, through_ms: u64) {
        let state = self.states.get_mut(&namespace);
        if let Some(state) = state.filter(|state| state.expired_through_ms < through_ms) {
            self.checkpoints.before(namespace, state, through_ms);
            self.touched.insert(namespace);
            state.expired_through_ms = through_ms;
        }
    }

    /// Removes an expired record from the live counts and digest. Its data row stays, unless it was written through the
    /// Raft log: every replica started with that record, so no older write can arrive.
    fn expire_records(&mut self, global: &GlobalKey, record: &Record) {
        let (region, namespace) = (self.region, global.namespace());
        let key = global.user_key();
        if let Some(state) = self.states.get(&namespace) {
            self.checkpoints.expire_records(global, state, record);
        }
        rows::index_rows(region, global, record)
            .for_each(|row| self.batch.delete(Family::Expiry, row));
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
            // The record has no sequence number, so nothing else would reveal its removal. Only writes quarantined by a
            // seal need the note, so skip it if there was no seal.
            let state = self.states.get(&namespace);
            if let Some(state) = state.filter(|state| state.last_seal > Epoch(0)) {
                let note = removals::encode_marker((state.epoch, record.timestamp));
                self.batch.put(Family::Expiry, rows::removed(region, global), note);
            }
        }
        let Some(state) = self.change(namespace).filter(|state| state.is_live(record)) else {
            return;
        };
        state.uncount(&key, record);
        // A seal may have kept a record beyond its fence, which no watch position would ever cover.
        let dot = conflicts::dot(record)
            .filter(|dot| record.epoch >= state.last_seal || state.vector.has(*dot));
        let at = At::Eventual { dot, expired_ms: record.expires_at_ms };
        let change = Change {
            epoch: state.epoch.max(record.epoch),
            revision: 0,
            ..Change::new(ChangeKind::Expire, &key, record, state.last_seal, at)
        };
        self.changes.push((namespace, change));
    }

    /// Garbage-collects one batch of causally stable log entries, tombstones and expired records (see
    /// [`crate::eventual::reports`]). Returns whether none remain.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn collect_garbage(
        &mut self,
        namespace: NamespaceId,
        causally_stable: &VersionVector,
    ) -> Result<bool, StorageError> {
        // An element that only a provisional expiry hides looks dead.
        if self.state(namespace).is_some_and(|state| state.unswept_rows > 0) {
            return Ok(true);
        }
        let mut dead_rows = Vec::new();
        let (mut is_complete, mut has_progressed) = (true, false);
        for (origin, last) in causally_stable.iter() {
            let range = rows::dead_through(self.region, namespace, origin, last);
            for item in self.view.scan(Family::Expiry, &range, false) {
                if dead_rows.len() >= threshold(COLLECTED_PER_BATCH).max(8) {
                    is_complete = false;
                    break;
                }
                dead_rows.push(item?);
            }
        }
        for (row, global) in dead_rows {
            let global = GlobalKey::from_bytes(global)
                .ok_or_else(|| corrupt(self.region, "a dead record", "its key is too short"))?;
            let current = self.record(&global)?;
            let Some(state) = self.states.get(&namespace) else {
                return Ok(true);
            };
            // The row refers to one write, and the key may have been rewritten since.
            let matches_row =
                |record: &Record| dead_row(self.region, &global, record).as_ref() == Some(&row);
            if let Some(record) =
                current.as_ref().filter(|record| matches_row(record) && !state.is_live(record))
            {
                // The record may also have merged older writes that are not stable yet.
                if !record.merge_state.is_empty()
                    && !causally_stable
                        .covers(&self.merge_state_of(namespace, Some(record))?.writes)
                {
                    continue;
                }
                let (timestamp, record) = (record.timestamp, record.clone());
                // Collecting a record from before the seal may not raise the GC watermark past the seal, so record the
                // removal explicitly.
                if record.epoch < state.last_seal {
                    let removed_in = match record.tombstone {
                        true => Epoch(state.last_seal.0 - 1),
                        false => state.epoch,
                    };
                    let note = removals::encode_marker((removed_in, record.timestamp));
                    self.batch.put(Family::Expiry, rows::removed(self.region, &global), note);
                }
                self.replace(global, Some(record), None);
                if let Some(state) = self.change(namespace) {
                    state.raise_gc_watermark(causally_stable);
                    state.collected_through = state.collected_through.max(timestamp);
                }
            } else {
                self.batch.delete(Family::Expiry, row);
            }
            has_progressed = true;
        }
        let is_complete = is_complete || !has_progressed;
        if is_complete {
            self.truncate(namespace, causally_stable);
            let state = self.states.get(&namespace);
            if state.is_some_and(|state| !state.causally_stable.covers(causally_stable))
                && let Some(state) = self.change(namespace)
            {
                state.causally_stable.join(causally_stable);
                // Not done with the logs, which may be truncated sooner. An absent replica would then appear to lack
                // these numbers.
                state.skipped.prune(causally_stable);
            }
        }
        Ok(is_complete)
    }

    /// Truncates all origin logs up to `through`. The bytes freed are estimated from the share of entries removed.
    pub fn truncate(&mut self, namespace: NamespaceId, through: &VersionVector) {
        let Some(before) = self.states.get(&namespace).map(EventualState::log_entries) else {
            return;
        };
        if !self.truncate_log(namespace, through) {
            return;
        }
        if let Some(state) = self.change(namespace) {
            state.estimate_log(before);
        }
    }

    /// Deletes log entries up to `through`, and returns whether there were any.
    fn truncate_log(&mut self, namespace: NamespaceId, through: &VersionVector) -> bool {
        let Some(state) = self.states.get(&namespace) else {
            return false;
        };
        let spans: Vec<(StoreId, u64, u64)> = through
            .iter()
            .map(|(origin, last)| (origin, state.truncated.get(origin), last))
            .filter(|(origin, first, last)| last > first && *last <= state.vector.get(*origin))
            .collect();
        let entry_bytes = state.log_bytes / state.log_entries().max(1);
        for (origin, first, last) in &spans {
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
        !spans.is_empty()
    }

    /// Truncates one batch of entries from the longest log, and returns whether the logs now fit `bound_bytes`. A
    /// replica that still needs those entries must use an anti-entropy sync. Sizes are measured, not estimated, because
    /// old entries may be much smaller than new ones.
    ///
    /// # Errors
    /// A read failed.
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
            let truncated = state.truncated.get(*origin);
            state.skipped.writes(&at(truncated), &at(*last))
        };
        let longest = state.vector.iter().max_by_key(length);
        let Some((origin, last)) = longest.filter(|_| excess > 0) else {
            return Ok(true);
        };
        let first = state.truncated.get(origin) + 1;
        let range = layout::entries(self.region, namespace, origin, first, last);
        let (mut freed, mut through) = (0, None);
        for item in
            self.view.scan(Family::OriginLog, &range, false).take(threshold(TRUNCATED_PER_BATCH))
        {
            let (key, entry) = match item {
                Ok(entry) => entry,
                // A corrupt log cannot be replicated anyway.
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
        // Entries of the current batch are not readable yet.
        let Some(through) = through else {
            return Ok(true);
        };
        if self.truncate_log(namespace, &[(origin, through)].into_iter().collect())
            && let Some(state) = self.change(namespace)
        {
            state.log_bytes = state.log_bytes.saturating_sub(freed);
        }
        Ok(freed >= excess)
    }
}
