//! Removes the stored responses to quarantined writes. The others stay, so that their retries are still recognized.
//!
//! Invariant: no response that remains acknowledges a write beyond the fence.

use crate::dropping::response_ranges;
use crate::eventual::EventualState;
use crate::layout::{eventual as layout, home};
use crate::request_ids;
use prost::Message;
use rdb_proto::raft::{OriginEntry, RegionDescriptor};
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{NamespaceId, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::BTreeMap;

/// The most rows that one batch deletes.
const BATCH_ROWS: usize = 16_384;

/// Scans a namespace's responses, one batch at a time.
pub(crate) struct ResponseScan {
    region: RegionId,
    /// A lower bound on the timestamps of each origin's writes beyond the fence, if it has any.
    cutoffs: BTreeMap<StoreId, Timestamp>,
    remaining: Vec<(Family, KeyRange)>,
}

impl ResponseScan {
    /// Starts a scan. The origin logs must still exist.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub(crate) fn new(
        view: &dyn View,
        (descriptor, namespace): (&RegionDescriptor, NamespaceId),
        fence: &VersionVector,
        local_state: &EventualState,
    ) -> Result<ResponseScan, StorageError> {
        let (region, mut cutoffs) = (home(descriptor), BTreeMap::new());
        for (origin, last) in local_state.vector.iter() {
            let first = fence.get(origin) + 1;
            if local_state.truncated.get(origin) >= first {
                cutoffs.insert(origin, Timestamp::ZERO);
            } else if last >= first {
                let beyond = layout::entries(region, namespace, origin, first, last);
                cutoffs.extend(first_timestamp(view, &beyond)?.map(|cutoff| (origin, cutoff)));
            }
        }
        let remaining = response_ranges(view, descriptor, namespace)?;
        Ok(ResponseScan { region, cutoffs, remaining })
    }

    /// Returns the next batch of deletes, or `None` at the end.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub(crate) fn next_batch(
        &mut self,
        view: &dyn View,
    ) -> Result<Option<WriteBatch>, StorageError> {
        let (mut batch, mut rows) = (WriteBatch::new(), 0);
        while let Some((family, range)) = self.remaining.pop().filter(|_| !self.cutoffs.is_empty())
        {
            for item in view.scan(family, &range, false) {
                let (key, stored) = item?;
                if rows == BATCH_ROWS {
                    self.remaining.push((family, KeyRange { start: key, end: range.end.clone() }));
                    return Ok(Some(batch));
                }
                let row = request_ids::row(self.region, stored)?;
                let cutoff = Timestamp(row.timestamp).store().and_then(|it| self.cutoffs.get(&it));
                // A transaction writes at the timestamp after that of its request.
                let written_at = row.timestamp.max(row.applied.map_or(0, |it| it.version));
                if cutoff.is_some_and(|cutoff| written_at >= cutoff.0) {
                    batch.delete(family, key);
                    rows += 1;
                }
            }
        }
        Ok((rows > 0).then_some(batch))
    }
}

/// The timestamp of the first write in a range of an origin log.
fn first_timestamp(view: &dyn View, entries: &KeyRange) -> Result<Option<Timestamp>, StorageError> {
    for item in view.scan(Family::OriginLog, entries, false) {
        let entry = OriginEntry::decode(item?.1)
            .map_err(|error| StorageError::corruption("an origin log", error.to_string()))?;
        if entry.filler_from == 0 {
            return Ok(Some(Timestamp(entry.timestamp)));
        }
    }
    Ok(None)
}
