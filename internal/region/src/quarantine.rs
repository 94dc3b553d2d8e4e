//! Quarantines writes that can no longer be merged, before a snapshot resync replaces them.
//!
//! Finds the writes of any origin beyond the fence that ended an eventual period, in the origin logs and in the
//! records ([`writes`]). Writes that the snapshot turns out to contain are released again. The rest stay
//! on a local list in the conflict log until `rdb_server::peer::quarantine` replicates them through Raft.
//!
//! # Invariants
//!
//! - This module only reads. The caller writes the returned batches and syncs them before it deletes anything.
//! - Every step is idempotent, so a crash between batches loses nothing.

pub(crate) mod responses;
pub mod writes;

use crate::eventual::{EventualState, conflicts};
use crate::layout as rows;
use crate::layout::eventual as layout;
use crate::sharding::check_key;
use prost::Message;
use rdb_proto::raft::{ConflictRow, RegionDescriptor};
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::element::user_key;
use rdb_types::{GlobalKey, NamespaceId, RegionId, Timestamp, VersionVector};
use writes::Writes;

/// A batch holds this many bytes of rows, plus at most those of one write.
const BATCH_BYTES: usize = 4 << 20;

/// The reason recorded with each quarantined write.
const REASON: &str =
    "it was not exchanged before a switch to strong or a removal went ahead without this store";

/// Scans for writes beyond a fence, one batch at a time.
pub(crate) struct FenceScan {
    region: RegionId,
    namespace: NamespaceId,
    fence: VersionVector,
    writes: Writes,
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
        let region = crate::layout::home(descriptor);
        let mut applied = local_state.vector.clone();
        applied.join(&local_state.partial);
        let origins_beyond_fence =
            || applied.iter().filter(|(origin, last)| *last > fence.get(*origin));
        let logs = origins_beyond_fence().map(|(origin, last)| {
            let first = fence.get(origin) + 1;
            (Family::OriginLog, layout::entries(region, namespace, origin, first, last))
        });
        let mut remaining: Vec<_> = logs.collect();
        // Only the records have the totals of increments, the writes of a truncated log, and those that a sync brought.
        // They are scanned first, so that the row from a log entry, which has the request id, replaces theirs.
        if origins_beyond_fence().any(|(origin, _)| {
            local_state.has_merged || local_state.truncated.get(origin) > fence.get(origin)
        }) || !local_state.partial.is_empty()
        {
            let whole = KeyRange {
                start: GlobalKey::namespace_start(namespace),
                end: GlobalKey::namespace_end(namespace),
            };
            // Sequence numbers from another region's logs are meaningless here.
            remaining.push((Family::Data, rows::intersect(descriptor, &whole)));
        }
        let writes = Writes::new(region, namespace, local_state);
        FenceScan { region, namespace, fence, writes, remaining }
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
                let rows = match family {
                    Family::OriginLog => self.writes.of_entry(view, &key, value)?,
                    _ => self.writes.of_record(view, &key, value, |dot| !self.fence.has(dot))?,
                };
                for row in rows {
                    bytes += row.encoded_len();
                    self.add(row, &mut batch);
                }
                if bytes >= BATCH_BYTES {
                    range.start = layout::key_after(&key);
                    self.remaining.push((family, range));
                    break 'full;
                }
            }
        }
        Ok((!batch.is_empty()).then_some(batch))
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

    /// Returns the next batch, or `None` at the end. It releases writes that the snapshot
    /// holds, and records the winning write in the other rows.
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
            let existing = writes::decode(self.region, existing)?;
            if writes::is_part_of(&existing, Timestamp(row.timestamp)) {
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

/// The oldest writes in a shard's replicated list whose keys are at or beyond its `end`, up to about `max_bytes`.
///
/// # Errors
/// Reading failed, or the data is corrupt.
pub fn beyond(
    view: &dyn View,
    (region, shard): (RegionId, NamespaceId),
    end: &[u8],
    max_bytes: usize,
) -> Result<Vec<ConflictRow>, StorageError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for item in view.scan(Family::Conflicts, &layout::all_quarantined(region, shard), false) {
        let row = conflicts::decode(region, item?.1)?;
        if check_key(end, &user_key(&row.key)).is_err() {
            bytes += row.encoded_len();
            rows.push(row);
        }
        if bytes >= max_bytes {
            break;
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests;
