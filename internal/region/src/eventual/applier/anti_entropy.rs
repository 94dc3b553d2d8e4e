//! Merges the records of an anti-entropy sync, which arrive without log entries, and then advances the vector.
//!
//! Invariant: while the replica holds records that its vector does not cover, the state's `partial` field bounds
//! them.

use super::joining::is_plain;
use super::{EventualApplier, Source};
use crate::layout::eventual as layout;
use crate::request_ids::IdentifiedWrite;
use bytes::Bytes;
use rdb_proto::raft::read_request_ids_reply;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::{Kind, parse_row_key};
use rdb_types::{GlobalKey, NamespaceId, Record, RequestId, StoreId, Timestamp, VersionVector};

impl EventualApplier<'_> {
    /// Merges synced records. `source_vector` is the source's vector, and `source_partial` bounds any further writes among them. Returns
    /// `false` and merges nothing if `source_vector` is behind the GC watermark. That is checked here and not on arrival, because
    /// a tombstone may be garbage-collected in between.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn merge_synced(
        &mut self,
        namespace: NamespaceId,
        records: impl IntoIterator<Item = (Bytes, Record)>,
        source_vector: &VersionVector,
        source_partial: &VersionVector,
    ) -> Result<bool, StorageError> {
        let state = self.states.get(&namespace);
        if state.is_none_or(|state| !state.may_merge(source_vector)) {
            return Ok(false);
        }
        self.checkpoints.close();
        for (key, record) in records {
            self.largest = self.largest.max(record.timestamp);
            if let Some(state) = self.change(namespace) {
                state.last_timestamp = state.last_timestamp.max(record.timestamp);
                state.partial.join(source_vector);
                state.partial.join(source_partial);
                state.clear_partial_if_covered();
            }
            self.merge_synced_record(namespace, &key, record, &Source::Sync { source_vector })?;
        }
        Ok(true)
    }

    /// Restores the headers and rows of lists and streams that this replica has lost. Every replica began the period with
    /// them. The source must have finished its sweeps, because trimmed rows look like any others until then.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn restore_read_only(
        &mut self,
        namespace: NamespaceId,
        records: &[(Bytes, Record)],
        source_vector: &VersionVector,
    ) -> Result<(), StorageError> {
        if self.state(namespace).is_none_or(|state| !state.may_merge(source_vector)) {
            return Ok(());
        }
        self.checkpoints.close();
        let is_read_only = |it: &Record| it.kind.is_collection() && !it.kind.merges();
        for (key, record) in records {
            let is_wanted = match parse_row_key(key).filter(|_| record.kind == Kind::Row) {
                Some((owner, _)) => {
                    let owner = self.record(&GlobalKey::new(namespace, &owner))?;
                    let state = self.merge_state_of(namespace, owner.as_ref())?;
                    // A newer row belongs to a collection that has replaced this one on the source.
                    owner.as_ref().is_some_and(is_read_only)
                        && record.timestamp > state.hidden_through()
                        && record.timestamp <= state.added.timestamp
                }
                None => is_read_only(record),
            };
            let global = GlobalKey::new(namespace, key);
            if is_wanted && self.record(&global)?.is_none() {
                self.replace(global, None, Some(record.clone()));
            }
        }
        Ok(())
    }

    fn merge_synced_record(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        record: Record,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        if record.kind == Kind::Row {
            return self.join_synced_row(namespace, key, record, source);
        }
        // The record has expired and been removed here, as it will be on the source.
        if record.origin_sequence == 0
            && self.state(namespace).is_some_and(|it| !it.is_live(&record))
        {
            return Ok(());
        }
        let global = GlobalKey::new(namespace, key);
        let current = self.record(&global)?;
        match is_plain(&record) && current.as_ref().is_none_or(is_plain) {
            true => self.merge_record((global, current), key, record, source),
            false => self.join_synced_key(global, current, &record, source),
        }
    }

    /// Remembers the responses to writes that a sync brought. `unknown_through_ms` comes with the last of them, and replaces
    /// the bound that [`EventualApplier::finish_sync`] set.
    ///
    /// # Errors
    /// Reading failed.
    pub fn adopt_request_ids(
        &mut self,
        namespace: NamespaceId,
        rows: &[read_request_ids_reply::Row],
        unknown_through_ms: Option<u64>,
        retention_ms: u64,
    ) -> Result<(), StorageError> {
        let Some(now) = self.states.get(&namespace).map(|state| state.last_timestamp) else {
            return Ok(());
        };
        let region = layout::with_top_bit(self.region);
        for row in rows {
            let (Some(id), Some(response)) = (RequestId::new(row.id.clone()), row.response.clone())
            else {
                continue;
            };
            if self.ids.contains(self.view, &self.fresh_ids, (region, namespace), &row.id)? {
                continue;
            }
            self.rotate_ids(now, retention_ms);
            let write = IdentifiedWrite {
                region,
                namespace,
                fingerprint: response.fingerprint,
                op: None,
                id: &id,
                now: Timestamp(response.timestamp),
            };
            let applied = response.applied.unwrap_or_default();
            self.ids.record_result(&mut self.batch, &mut self.fresh_ids, (write, &[]), applied);
        }
        if let Some(through_ms) = unknown_through_ms
            && let Some(state) = self.change(namespace)
        {
            state.unanswered_through_ms = through_ms;
        }
        Ok(())
    }

    /// Completes a sync that has merged everything up to `source_vector`.
    pub fn finish_sync(&mut self, namespace: NamespaceId, source_vector: &VersionVector) {
        let region = self.region;
        let Some(state) = self.states.get(&namespace) else {
            return;
        };
        self.checkpoints.close();
        let entries = state.log_entries();
        let ahead: Vec<(StoreId, u64)> = source_vector
            .iter()
            .filter(|(origin, sequence)| *sequence > state.vector.get(*origin))
            .collect();
        if let Some(state) = self.change(namespace).filter(|_| !ahead.is_empty()) {
            // The responses to these writes are unknown until they are synced too.
            let last_ms = state.last_timestamp.unix_ms();
            state.unanswered_through_ms = state.unanswered_through_ms.max(last_ms);
        }
        for (origin, sequence) in ahead {
            // An origin log must be contiguous up to its end, and synced writes have no entries.
            let obsolete_entries = layout::entries(region, namespace, origin, 0, sequence);
            if let Some(end) = obsolete_entries.end {
                self.batch.delete_range(Family::OriginLog, obsolete_entries.start, end);
            }
            if let Some(state) = self.change(namespace) {
                state.truncated.raise(origin, sequence);
                state.vector.raise(origin, sequence);
            }
        }
        if let Some(state) = self.change(namespace) {
            state.estimate_log(entries);
            state.clear_partial_if_covered();
        }
    }
}
