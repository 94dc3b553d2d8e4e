//! The bounded conflict log, which holds writes that lost to a concurrent write.
//!
//! [`super::applier`] detects conflicts. Every replica merges every write and so finds the same conflicts
//! independently. A listing combines the results of the replicas.
//!
//! Invariant: each row by timestamp has exactly one row by key, and the state counts both.

use super::state::EventualState;
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::ConflictRow;
use rdb_storage::{Family, StorageError, View, WriteBatch};
use rdb_types::{Dot, NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

/// Bytes that the log of a namespace in a region may take, given what its policies say; 0: nothing.
pub fn bound_bytes(of_policies: u64) -> u64 {
    match of_policies {
        0 => 64 << 20,
        bytes => bytes,
    }
}

/// Rows of one key at most; the oldest go first. A key that two sides write all the time has a row for each write, and all
/// of them are looked at for the next.
pub(crate) const ROWS_OF_KEY: usize = 64;

/// Rows that the bound pushes out in one batch at most, beside those that the batch adds.
const DROPPED_PER_BATCH: usize = 256;

const RESTORE: &str = "restore/";

/// The request id under which a write is restored that lost under this stamp: asked twice, it is done once.
pub fn restore_id(lost: Timestamp) -> String {
    format!("{RESTORE}{:016x}", lost.0)
}

/// Which write a request restores, by its stamp; `None`: it is another one.
pub(crate) fn restored_by(request_id: &[u8]) -> Option<Timestamp> {
    let stamp = request_id.strip_prefix(RESTORE.as_bytes())?.get(..16)?;
    let stamp = u64::from_str_radix(std::str::from_utf8(stamp).ok()?, 16);
    stamp.ok().map(Timestamp)
}

/// The number that a record's origin gave it; `None` for one that came through a log.
pub fn dot(record: &Record) -> Option<Dot> {
    let origin = record.stamp.store()?;
    (record.origin_sequence > 0).then_some(Dot { origin, sequence: record.origin_sequence })
}

/// The row of a write that lost.
pub fn row(key: &Bytes, loser: &Record, winner: &Record, reason: &str) -> ConflictRow {
    let origin = |record: &Record| u32::from(record.stamp.store_bits());
    ConflictRow {
        key: key.clone(),
        stamp: loser.stamp.0,
        origin: origin(loser),
        sequence: loser.origin_sequence,
        value: loser.value.clone(),
        deletion: loser.tombstone,
        expires_at_ms: loser.expires_at_ms,
        winner_stamp: winner.stamp.0,
        winner_origin: origin(winner),
        winner_sequence: winner.origin_sequence,
        set_aside: false,
        reason: reason.to_owned(),
        // A record does not say what asked for it.
        request_id: Bytes::new(),
        epoch: loser.epoch.0,
        from_backup: false,
    }
}

/// The write that a row holds.
pub fn loser(row: &ConflictRow) -> Option<Dot> {
    Some(Dot { origin: StoreId::new(u64::from(row.origin))?, sequence: row.sequence })
}

/// The write that it lost to.
pub(crate) fn victor(row: &ConflictRow) -> Option<Dot> {
    Some(Dot { origin: StoreId::new(u64::from(row.winner_origin))?, sequence: row.winner_sequence })
}

/// Whether a vector has both writes of a row: the one that lost, and the one that it lost to.
pub fn is_within(row: &ConflictRow, vector: &VersionVector) -> bool {
    [loser(row), victor(row)].iter().all(|write| write.is_some_and(|dot| vector.has(dot)))
}

/// A batch's pending changes to the conflict logs, overlaid on the stored rows.
#[derive(Default)]
pub struct ConflictChanges {
    /// By (namespace, key, stamp); `None`: removed.
    rows: BTreeMap<(NamespaceId, Bytes, Timestamp), Option<ConflictRow>>,
    /// Keys of which all rows are in `rows`.
    read: HashSet<(NamespaceId, Bytes)>,
}

impl ConflictChanges {
    /// The rows of one key.
    pub fn of_key(
        &mut self,
        view: &dyn View,
        region: RegionId,
        namespace: NamespaceId,
        key: &Bytes,
    ) -> Result<Vec<ConflictRow>, StorageError> {
        if !self.read.contains(&(namespace, key.clone())) {
            let range = layout::conflicts_of_key(region, namespace, key);
            for item in view.scan(Family::Conflicts, &range, false) {
                let Some(stamp) = layout::stamp_of(&item?.0) else {
                    continue;
                };
                if let Entry::Vacant(place) = self.rows.entry((namespace, key.clone(), stamp))
                    && let Some(row) = read(view, region, namespace, stamp, key)?
                {
                    place.insert(Some(row));
                }
            }
            self.read.insert((namespace, key.clone()));
        }
        let first = (namespace, key.clone(), Timestamp::ZERO);
        let last = (namespace, key.clone(), Timestamp(u64::MAX));
        let rows = self.rows.range(first..=last);
        Ok(rows.filter_map(|(_, row)| row.clone()).collect())
    }

    /// Adds a row, unless it is there.
    pub fn add(
        &mut self,
        view: &dyn View,
        region: RegionId,
        namespace: NamespaceId,
        row: ConflictRow,
        state: &mut EventualState,
        batch: &mut WriteBatch,
    ) -> Result<(), StorageError> {
        let (stamp, key) = (Timestamp(row.stamp), row.key.clone());
        let at = (namespace, key.clone(), stamp);
        let there = match self.rows.get(&at) {
            Some(row) => row.is_some(),
            None if self.read.contains(&(namespace, key.clone())) => false,
            None => read(view, region, namespace, stamp, &key)?.is_some(),
        };
        if there {
            return Ok(());
        }
        let encoded = row.encode_to_vec();
        state.conflicts += 1;
        state.conflict_bytes += encoded.len() as u64;
        batch.put(Family::Conflicts, layout::conflict(region, namespace, stamp, &key), encoded);
        batch.put(
            Family::Conflicts,
            layout::conflict_of_key(region, namespace, &key, stamp),
            Bytes::new(),
        );
        self.rows.insert(at, Some(row));
        Ok(())
    }

    /// Removes a row that is there.
    pub fn remove(
        &mut self,
        region: RegionId,
        namespace: NamespaceId,
        row: &ConflictRow,
        state: &mut EventualState,
        batch: &mut WriteBatch,
    ) {
        let (stamp, key) = (Timestamp(row.stamp), row.key.clone());
        state.conflicts = state.conflicts.saturating_sub(1);
        state.conflict_bytes = state.conflict_bytes.saturating_sub(row.encoded_len() as u64);
        batch.delete(Family::Conflicts, layout::conflict(region, namespace, stamp, &key));
        batch.delete(Family::Conflicts, layout::conflict_of_key(region, namespace, &key, stamp));
        self.rows.insert((namespace, key, stamp), None);
    }

    /// Pushes out the oldest rows until the log is within its bound.
    pub fn bound(
        &mut self,
        view: &dyn View,
        region: RegionId,
        namespace: NamespaceId,
        bound_bytes: u64,
        state: &mut EventualState,
        batch: &mut WriteBatch,
    ) -> Result<(), StorageError> {
        if state.conflict_bytes <= bound_bytes {
            return Ok(());
        }
        // What this batch adds may be older than what is there, and nothing may come after it for long.
        let mut oldest = BTreeMap::new();
        for ((of, key, stamp), row) in &self.rows {
            if let (true, Some(row)) = (*of == namespace, row) {
                oldest.insert((*stamp, key.clone()), row.clone());
            }
        }
        let range = layout::conflicts(region, namespace);
        let stored = view.scan(Family::Conflicts, &range, false);
        for item in stored.take(DROPPED_PER_BATCH + self.rows.len()) {
            let row = decode(region, item?.1)?;
            let (stamp, key) = (Timestamp(row.stamp), row.key.clone());
            let at = (namespace, key, stamp);
            if !self.rows.contains_key(&at) {
                oldest.insert((stamp, at.1), row);
            }
        }
        for row in oldest.into_values() {
            if state.conflict_bytes <= bound_bytes {
                break;
            }
            self.remove(region, namespace, &row, state, batch);
            state.conflicts_dropped += 1;
        }
        Ok(())
    }
}

/// One row as it is on disk.
pub fn read(
    view: &dyn View,
    region: RegionId,
    namespace: NamespaceId,
    stamp: Timestamp,
    key: &[u8],
) -> Result<Option<ConflictRow>, StorageError> {
    view.get(Family::Conflicts, &layout::conflict(region, namespace, stamp, key))?
        .map(|stored| decode(region, stored))
        .transpose()
}

/// Reads a stored row.
pub fn decode(region: RegionId, stored: Bytes) -> Result<ConflictRow, StorageError> {
    ConflictRow::decode(stored).map_err(|error| {
        StorageError::corruption(format!("the conflict log of region {region}"), error.to_string())
    })
}
