//! Removes the stored responses to quarantined writes. The others stay, so that their retries are still recognized.
//! A write that may lie on either side of the fence keeps its id, and its retry gets an unknown outcome.
//!
//! Invariant: no response that remains acknowledges a write beyond the fence.

use crate::dropping::response_ranges;
use crate::eventual::EventualState;
use crate::layout::{eventual as layout, home};
use crate::request_ids;
use prost::Message;
use rdb_proto::raft::{OriginEntry, RegionDescriptor, RequestIdRow};
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{NamespaceId, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::BTreeMap;

/// The most rows that one batch changes.
const BATCH_ROWS: usize = 16_384;

/// Where the fence divides the writes of an origin.
#[derive(Clone, Copy)]
enum Cutoff {
    /// Before the write with this timestamp.
    Before(Timestamp),
    /// The same, but if that write is a transaction, the fence may include some of its entries.
    Within(Timestamp),
    Unknown,
}

/// Scans a namespace's responses, one batch at a time.
pub(crate) struct ResponseScan {
    region: RegionId,
    /// For each origin that may have writes beyond the fence.
    cutoffs: BTreeMap<StoreId, Cutoff>,
    remaining: Vec<(Family, KeyRange)>,
}

impl ResponseScan {
    /// Starts a scan. The origin logs must still exist. `fence` is `None` if it is no longer known.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub(crate) fn new(
        view: &dyn View,
        (descriptor, namespace): (&RegionDescriptor, NamespaceId),
        fence: Option<&VersionVector>,
        local_state: &EventualState,
    ) -> Result<ResponseScan, StorageError> {
        let (region, mut cutoffs) = (home(descriptor), BTreeMap::new());
        for (origin, last) in local_state.vector.iter() {
            let truncated = local_state.truncated.get(origin);
            let Some(kept) = fence.map(|it| it.get(origin)).filter(|it| *it >= truncated) else {
                cutoffs.insert(origin, Cutoff::Unknown);
                continue;
            };
            let from = |first| {
                first_timestamp(view, &layout::entries(region, namespace, origin, first, last))
            };
            if last > kept
                && let Some(first) = from(kept + 1)?
            {
                // The entries of a transaction share a timestamp. If the last kept entry is truncated, this finds the next.
                let may_divide = kept > 0 && from(kept)? == Some(first);
                cutoffs.insert(
                    origin,
                    if may_divide { Cutoff::Within(first) } else { Cutoff::Before(first) },
                );
            }
        }
        let remaining = response_ranges(view, descriptor, namespace)?;
        Ok(ResponseScan { region, cutoffs, remaining })
    }

    /// Returns the next batch, or `None` at the end.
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
                let version = row.applied.as_ref().map_or(0, |it| it.version);
                let written_at = Timestamp(row.timestamp.max(version));
                let is_txn = row.applied.as_ref().is_some_and(|it| !it.txn.is_empty());
                let is_in_doubt = match cutoff {
                    _ if row.fingerprint == request_ids::IN_DOUBT => continue,
                    Some(Cutoff::Unknown) => true,
                    Some(Cutoff::Within(at)) if written_at == *at && is_txn => true,
                    Some(Cutoff::Before(at) | Cutoff::Within(at)) if written_at >= *at => false,
                    _ => continue,
                };
                if is_in_doubt {
                    let row =
                        RequestIdRow { fingerprint: request_ids::IN_DOUBT, applied: None, ..row };
                    batch.put(family, key, row.encode_to_vec());
                } else {
                    batch.delete(family, key);
                }
                rows += 1;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_ids::{FreshIds, IdTable, IdentifiedWrite, Known};
    use rdb_proto::raft::write_result::Applied;
    use rdb_storage::{Engine, MemoryEngine};
    use rdb_types::{Dot, RequestId};

    /// What the retries of a put, a transaction of two entries and another put get.
    fn retries(fence: Option<u64>, truncated: u64) -> [&'static str; 3] {
        let (region, namespace, me) = (RegionId(2), NamespaceId::DEFAULT, StoreId::new(1).unwrap());
        let (engine, mut batch, mut table) =
            (MemoryEngine::new(), WriteBatch::new(), IdTable::default());
        let time = |at: usize| Timestamp::pack(1_900_000_000_000 + at as u64, 0, me);
        let ids = ["put", "txn", "last"].map(|id| RequestId::new(bytes::Bytes::from(id)).unwrap());
        let write = |at: usize| IdentifiedWrite {
            region: layout::with_top_bit(region),
            namespace,
            fingerprint: 1,
            op: None,
            id: &ids[at],
            now: time(at),
        };
        for (sequence, at) in (1..).zip([0, 1, 1, 2]) {
            let entry = OriginEntry { timestamp: time(at).0, ..Default::default() };
            if sequence > truncated {
                batch.put(
                    Family::OriginLog,
                    layout::entry(region, namespace, Dot { origin: me, sequence }),
                    entry.encode_to_vec(),
                );
            }
            let applied = Applied { txn: vec![0; at % 2].into(), ..Default::default() };
            table.record_result(&mut batch, &mut FreshIds::default(), (write(at), &[]), applied);
        }
        engine.write(&batch).unwrap();
        let through = |sequence| VersionVector::from_iter([(me, sequence)]);
        let state = EventualState {
            vector: through(4),
            truncated: through(truncated),
            ..Default::default()
        };
        let descriptor = RegionDescriptor { id: 2, ..Default::default() };
        // An interrupted install scans again.
        for _ in 0..2 {
            let mut scan = ResponseScan::new(
                &engine,
                (&descriptor, namespace),
                fence.map(through).as_ref(),
                &state,
            )
            .unwrap();
            while let Some(batch) = scan.next_batch(&engine).unwrap() {
                engine.write(&batch).unwrap();
            }
        }
        [0, 1, 2].map(|at| {
            match table
                .look_up(&engine, &FreshIds::default(), write(at), (u64::MAX, rdb_types::Shift(0)))
                .unwrap()
            {
                Ok(Known::AlreadyApplied(_)) => "replayed",
                Ok(Known::New) => "new",
                Err(error) if error.is_unknown() && request_ids::is_in_doubt(&error) => "unknown",
                Err(error) => panic!("{error}"),
            }
        })
    }

    #[test]
    fn only_a_write_that_is_certainly_quarantined_can_be_applied_again() {
        assert_eq!(retries(Some(0), 0), ["new"; 3]);
        assert_eq!(retries(Some(1), 0), ["replayed", "new", "new"]);
        assert_eq!(retries(Some(2), 0), ["replayed", "unknown", "new"]);
        assert_eq!(retries(Some(2), 2), ["replayed", "unknown", "new"]);
        assert_eq!(retries(Some(3), 3), ["replayed", "replayed", "new"]);
        assert_eq!(retries(Some(4), 4), ["replayed"; 3]);
        assert_eq!(retries(Some(1), 2), ["unknown"; 3]);
        assert_eq!(retries(None, 0), ["unknown"; 3]);
    }
}
