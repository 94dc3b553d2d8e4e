//! Quarantines writes that can no longer be merged, before a snapshot resync replaces them.
//!
//! Finds the writes of any origin beyond the fence that ended an eventual period: in the origin logs or, if those
//! were truncated, in the records. Writes that the snapshot turns out to contain are released again. The rest stay
//! on a local list in the conflict log until `rdb_server::peer::quarantine` replicates them through Raft.
//!
//! # Invariants
//!
//! - This module only reads. The caller writes the returned batches and syncs them before it deletes anything.
//! - Every step is idempotent, so a crash between batches loses nothing.

use crate::eventual::{EventualState, conflicts};
use crate::layout as rows;
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{ConflictRow, OriginEntry, RegionDescriptor};
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{GlobalKey, NamespaceId, Record, RegionId, Timestamp, VersionVector};

/// A batch holds this many bytes of rows, plus at most one row.
const BATCH_BYTES: usize = 4 << 20;

/// The reason recorded with each quarantined write.
const REASON: &str =
    "it was not exchanged before a switch to strong or a removal went ahead without this store";

/// Scans for writes beyond a fence, one batch at a time.
pub(crate) struct FenceScan {
    region: RegionId,
    namespace: NamespaceId,
    fence: VersionVector,
    /// Origin log and record ranges still to scan, taken from the end.
    remaining: Vec<(Family, KeyRange)>,
}

impl FenceScan {
    /// Starts a scan. `local_state` is the namespace's state on disk.
    pub(crate) fn new(
        descriptor: &RegionDescriptor,
        namespace: NamespaceId,
        fence: VersionVector,
        local_state: &EventualState,
    ) -> FenceScan {
        let region = RegionId(descriptor.id);
        let mut applied = local_state.vector.clone();
        applied.join(&local_state.partial);
        let origins_beyond_fence =
            || applied.iter().filter(|(origin, last)| *last > fence.get(*origin));
        let mut remaining = Vec::new();
        // Scan the records too if a log was truncated beyond the fence, or if a sync brought records without log
        // entries.
        if origins_beyond_fence()
            .any(|(origin, _)| local_state.truncated.get(origin) > fence.get(origin))
            || !local_state.partial.is_empty()
        {
            let whole = KeyRange {
                start: GlobalKey::namespace_start(namespace),
                end: GlobalKey::namespace_end(namespace),
            };
            // Sequence numbers from another region's logs are meaningless here.
            remaining.push((Family::Data, rows::intersect(descriptor, &whole)));
        }
        remaining.extend(origins_beyond_fence().map(|(origin, last)| {
            let first = fence.get(origin) + 1;
            let range = layout::entries(region, namespace, origin, first, last);
            (Family::OriginLog, range)
        }));
        FenceScan { region, namespace, fence, remaining }
    }

    /// Returns the next batch of rows for the list, or `None` at the end.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub(crate) fn next_batch(
        &mut self,
        view: &dyn View,
    ) -> Result<Option<WriteBatch>, StorageError> {
        let (mut batch, mut bytes) = (WriteBatch::new(), 0);
        'full: while let Some((family, mut range)) = self.remaining.pop() {
            for item in view.scan(family, &range, false) {
                let (key, value) = item?;
                let row = match family {
                    Family::OriginLog => self.row_from_entry(&key, value)?,
                    _ => self.row_from_record(&key, value)?,
                };
                let Some(row) = row else { continue };
                bytes += row.encoded_len();
                self.add(row, &mut batch);
                if bytes >= BATCH_BYTES {
                    range.start = layout::key_after(&key);
                    self.remaining.push((family, range));
                    break 'full;
                }
            }
        }
        Ok((!batch.is_empty()).then_some(batch))
    }

    fn row_from_entry(
        &self,
        key: &[u8],
        stored: Bytes,
    ) -> Result<Option<ConflictRow>, StorageError> {
        let corrupt = |why: String| {
            StorageError::corruption(format!("an entry of a log in region {}", self.region), why)
        };
        let (_, _, dot) =
            layout::entry_of(key).ok_or_else(|| corrupt("its key is too short".into()))?;
        let entry = OriginEntry::decode(stored).map_err(|error| corrupt(error.to_string()))?;
        Ok((entry.filler_from == 0).then(|| ConflictRow {
            key: entry.key,
            timestamp: entry.timestamp,
            origin: u32::from(dot.origin.get()),
            sequence: entry.sequence,
            value: entry.value,
            deletion: entry.deletion,
            expires_at_ms: entry.expires_at_ms,
            request_id: entry.request_id,
            epoch: entry.epoch,
            ..ConflictRow::default()
        }))
    }

    fn row_from_record(
        &self,
        key: &Bytes,
        stored: Bytes,
    ) -> Result<Option<ConflictRow>, StorageError> {
        let record = Record::decode(stored).map_err(|error| {
            StorageError::corruption(format!("record in region {}", self.region), error.to_string())
        })?;
        let is_beyond_fence = conflicts::dot(&record).is_some_and(|dot| !self.fence.has(dot));
        let global = GlobalKey::from_bytes(key.clone()).filter(|_| is_beyond_fence);
        let no_winner = Record::default();
        Ok(global.map(|global| conflicts::row(&global.user_key(), &record, &no_winner, "")))
    }

    fn add(&self, row: ConflictRow, batch: &mut WriteBatch) {
        let row = ConflictRow { quarantined: true, reason: REASON.to_owned(), ..row };
        let row_key =
            layout::unreported(self.region, self.namespace, Timestamp(row.timestamp), &row.key);
        batch.put(Family::Conflicts, row_key, row.encode_to_vec());
    }
}

/// Checks quarantined writes against the installed snapshot.
pub(crate) struct SnapshotCheck {
    /// The range still to check.
    remaining: Option<KeyRange>,
    region: RegionId,
    namespace: NamespaceId,
}

impl SnapshotCheck {
    pub(crate) fn new(region: RegionId, namespace: NamespaceId) -> SnapshotCheck {
        SnapshotCheck {
            remaining: Some(layout::all_unreported(region, namespace)),
            region,
            namespace,
        }
    }

    /// Returns the next batch, or `None` at the end. It releases writes that the snapshot holds with the same
    /// timestamp, and records the winning write in the other rows.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub(crate) fn next_batch(
        &mut self,
        view: &dyn View,
    ) -> Result<Option<WriteBatch>, StorageError> {
        let Some(mut remaining) = self.remaining.take() else {
            return Ok(None);
        };
        let (mut batch, mut bytes) = (WriteBatch::new(), 0);
        for item in view.scan(Family::Conflicts, &remaining, false) {
            let (row_key, stored) = item?;
            if bytes >= BATCH_BYTES {
                remaining.start = row_key;
                self.remaining = Some(remaining);
                return Ok(Some(batch));
            }
            bytes += row_key.len() + stored.len();
            // An earlier build wrote empty markers, which have nothing to compare.
            if stored.is_empty() {
                continue;
            }
            let row = conflicts::decode(self.region, stored)?;
            let global = GlobalKey::new(self.namespace, &row.key);
            let Some(existing) = view.get(Family::Data, global.as_bytes())? else {
                continue;
            };
            let existing = Record::decode(existing).map_err(|error| {
                StorageError::corruption(
                    format!("record in region {}", self.region),
                    error.to_string(),
                )
            })?;
            if existing.timestamp.0 == row.timestamp {
                batch.delete(Family::Conflicts, row_key);
                continue;
            }
            let row = ConflictRow {
                winner_timestamp: existing.timestamp.0,
                winner_origin: u32::from(existing.timestamp.store_bits()),
                winner_sequence: existing.origin_sequence,
                ..row
            };
            batch.put(Family::Conflicts, row_key, row.encode_to_vec());
        }
        Ok((!batch.is_empty()).then_some(batch))
    }
}

#[cfg(test)]
mod tests;
