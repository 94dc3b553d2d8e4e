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
use rdb_types::element::Element;
use rdb_types::merge::MergeState;
use rdb_types::{Dot, Epoch, NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

/// The least that a log may take by default.
const MIN_DEFAULT_BYTES: u64 = 64 << 20;
/// By default a log may take the disk's available space divided by this. Its growth lowers that, so no number of logs fills a disk.
const DISK_DIVISOR: u64 = 10;

/// The size limit of a namespace's conflict log in one region. A policy value of 0 selects the default.
pub fn bound_bytes(policy_bytes: u64, available_bytes: Option<u64>) -> u64 {
    match policy_bytes {
        0 => MIN_DEFAULT_BYTES.max(available_bytes.unwrap_or(0) / DISK_DIVISOR),
        bytes => bytes,
    }
}

/// The most rows per key. The oldest are evicted first. A key that two sides keep writing gets a row per write, and
/// each new write examines all of them.
pub(crate) const MAX_ROWS_PER_KEY: usize = 64;

/// The most rows that one batch evicts, in addition to as many as it adds.
const DROPPED_PER_BATCH: usize = 256;

/// The metadata key of the rejection that `WriteOp.untouched_version` causes.
pub const TOUCHED: &str = "touched";

const RESTORE: &str = "restore/";

/// The request id for restoring a write. It makes the restore idempotent.
pub fn restore_id(row: &ConflictRow) -> String {
    format!("{}:{:016x}", legacy_restore_id(row), xxhash_rust::xxh3::xxh3_64(&row.key))
}

/// The [`restore_id`] of releases up to 0.2.0, which a data directory may still hold.
pub(crate) fn legacy_restore_id(row: &ConflictRow) -> String {
    format!("{RESTORE}{:016x}", row.timestamp)
}

/// The timestamp of the write that a request restores, or `None` if it is not a restore.
pub fn restored_by(request_id: &[u8]) -> Option<Timestamp> {
    let timestamp = request_id.strip_prefix(RESTORE.as_bytes())?.get(..16)?;
    let timestamp = u64::from_str_radix(std::str::from_utf8(timestamp).ok()?, 16);
    timestamp.ok().map(Timestamp)
}

/// Whether the row's write was itself the restore of a conflict.
pub fn is_lost_restore(row: &ConflictRow) -> bool {
    restored_by(&row.request_id).is_some()
}

/// A number that changes with every write that a restore of a key or an element would overwrite. `read` returns tombstones too.
pub fn last_touched<E>(
    key: &Bytes,
    read: impl Fn(&[u8]) -> Result<Option<Record>, E>,
) -> Result<u64, E> {
    let owner = Element::of_key(key).map(|it| read(&it.owner)).transpose()?.flatten();
    let replaced =
        owner.and_then(|it| MergeState::of(&it, Epoch(0))).map(|it| it.assigned.write.timestamp);
    let record = read(key)?.filter(|it| Some(it.timestamp) >= replaced);
    Ok(record.map_or(replaced.unwrap_or_default().0, |it| it.change_tag()))
}

/// A record's origin and sequence number, or `None` if it was written through the Raft log.
pub fn dot(record: &Record) -> Option<Dot> {
    let origin = record.timestamp.store()?;
    (record.origin_sequence > 0).then_some(Dot { origin, sequence: record.origin_sequence })
}

/// Builds the conflict row for `loser`. An element with the kind of its collection has the expiry of that.
pub fn row(key: &Bytes, loser: &Record, winner: &Record, reason: &str) -> ConflictRow {
    let origin = |record: &Record| u32::from(record.timestamp.store_bits());
    ConflictRow {
        key: key.clone(),
        timestamp: loser.timestamp.0,
        origin: origin(loser),
        sequence: loser.origin_sequence,
        value: loser.value.clone(),
        deletion: loser.tombstone,
        expires_at_ms: loser.expires_at_ms,
        winner_timestamp: winner.timestamp.0,
        winner_origin: origin(winner),
        winner_sequence: winner.origin_sequence,
        quarantined: false,
        reason: reason.to_owned(),
        // Records do not store their request id.
        request_id: Bytes::new(),
        epoch: loser.epoch.0,
        from_backup: false,
        is_stray: false,
        is_increment: false,
        is_field_expiry: loser.expires_at_ms != 0
            && !loser.kind.is_collection()
            && Element::of_key(key).is_some(),
    }
}

/// Whether the row was copied from the conflict log of a leaving replica. A row from a backup has no sequence number.
pub fn is_copy(row: &ConflictRow) -> bool {
    row.from_backup && row.sequence > 0
}

/// Whether a row of the list of quarantined writes is only a conflict, from a leaving replica or from a backup.
pub(crate) fn is_evicted_first(row: &ConflictRow) -> bool {
    row.from_backup && !row.quarantined
}

/// The row's losing write.
pub fn loser(row: &ConflictRow) -> Option<Dot> {
    Some(Dot { origin: StoreId::new(u64::from(row.origin))?, sequence: row.sequence })
}

/// The row's winning write.
pub(crate) fn winning_dot(row: &ConflictRow) -> Option<Dot> {
    Some(Dot { origin: StoreId::new(u64::from(row.winner_origin))?, sequence: row.winner_sequence })
}

/// Whether `vector` covers both the losing and the winning write of a row.
pub fn is_within(row: &ConflictRow, vector: &VersionVector) -> bool {
    [loser(row), winning_dot(row)].iter().all(|write| write.is_some_and(|dot| vector.has(dot)))
}

/// A batch's pending changes to the conflict logs, overlaid on the stored rows.
#[derive(Default)]
pub struct ConflictChanges {
    /// Keyed by namespace, key and timestamp. `None` marks a removed row.
    rows: BTreeMap<(NamespaceId, Bytes, Timestamp), Option<ConflictRow>>,
    /// The keys whose rows are all in `rows`.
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
                let Some(timestamp) = layout::timestamp_of(&item?.0) else {
                    continue;
                };
                if let Entry::Vacant(entry) = self.rows.entry((namespace, key.clone(), timestamp))
                    && let Some(row) = read(view, region, namespace, timestamp, key)?
                {
                    entry.insert(Some(row));
                }
            }
            self.read.insert((namespace, key.clone()));
        }
        let first = (namespace, key.clone(), Timestamp::ZERO);
        let last = (namespace, key.clone(), Timestamp(u64::MAX));
        let rows = self.rows.range(first..=last);
        Ok(rows.filter_map(|(_, row)| row.clone()).collect())
    }

    /// Adds a row unless it exists.
    pub fn add(
        &mut self,
        view: &dyn View,
        region: RegionId,
        namespace: NamespaceId,
        row: ConflictRow,
        state: &mut EventualState,
        batch: &mut WriteBatch,
    ) -> Result<(), StorageError> {
        let (timestamp, key) = (Timestamp(row.timestamp), row.key.clone());
        let at = (namespace, key.clone(), timestamp);
        let exists = match self.rows.get(&at) {
            Some(row) => row.is_some(),
            None if self.read.contains(&(namespace, key.clone())) => false,
            None => read(view, region, namespace, timestamp, &key)?.is_some(),
        };
        if exists {
            return Ok(());
        }
        let encoded = row.encode_to_vec();
        state.conflicts += 1;
        state.conflict_bytes += encoded.len() as u64;
        batch.put(Family::Conflicts, layout::conflict(region, namespace, timestamp, &key), encoded);
        batch.put(
            Family::Conflicts,
            layout::conflict_of_key(region, namespace, &key, timestamp),
            Bytes::new(),
        );
        self.rows.insert(at, Some(row));
        Ok(())
    }

    /// Removes a row, which must exist.
    pub fn remove(
        &mut self,
        region: RegionId,
        namespace: NamespaceId,
        row: &ConflictRow,
        state: &mut EventualState,
        batch: &mut WriteBatch,
    ) {
        let (timestamp, key) = (Timestamp(row.timestamp), row.key.clone());
        state.conflicts = state.conflicts.saturating_sub(1);
        state.conflict_bytes = state.conflict_bytes.saturating_sub(row.encoded_len() as u64);
        batch.delete(Family::Conflicts, layout::conflict(region, namespace, timestamp, &key));
        batch
            .delete(Family::Conflicts, layout::conflict_of_key(region, namespace, &key, timestamp));
        self.rows.insert((namespace, key, timestamp), None);
    }

    /// Evicts the oldest rows until the log is within its bound.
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
        // This batch's rows may be older than stored ones, and no further batch may follow for a long time.
        let mut oldest = BTreeMap::new();
        for ((row_namespace, key, timestamp), row) in &self.rows {
            if let (true, Some(row)) = (*row_namespace == namespace, row) {
                oldest.insert((*timestamp, key.clone()), row.clone());
            }
        }
        let range = layout::conflicts(region, namespace);
        let stored = view.scan(Family::Conflicts, &range, false);
        for item in stored.take(DROPPED_PER_BATCH + self.rows.len()) {
            let row = decode(region, item?.1)?;
            let (timestamp, key) = (Timestamp(row.timestamp), row.key.clone());
            let at = (namespace, key, timestamp);
            if !self.rows.contains_key(&at) {
                oldest.insert((timestamp, at.1), row);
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

/// Reads one stored row.
pub fn read(
    view: &dyn View,
    region: RegionId,
    namespace: NamespaceId,
    timestamp: Timestamp,
    key: &[u8],
) -> Result<Option<ConflictRow>, StorageError> {
    view.get(Family::Conflicts, &layout::conflict(region, namespace, timestamp, key))?
        .map(|stored| decode(region, stored))
        .transpose()
}

/// Decodes a stored row.
pub fn decode(region: RegionId, stored: Bytes) -> Result<ConflictRow, StorageError> {
    ConflictRow::decode(stored).map_err(|error| {
        StorageError::corruption(format!("the conflict log of region {region}"), error.to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_ids_differ_by_key_and_name_the_timestamp_as_released() {
        let row = |key: &'static str| ConflictRow {
            key: key.into(),
            timestamp: 10,
            ..Default::default()
        };
        assert_ne!(restore_id(&row("a")), restore_id(&row("b")));
        assert_eq!(legacy_restore_id(&row("a")), "restore/000000000000000a");
        let with_version = format!("{}/{:016x}", restore_id(&row("a")), u64::MAX);
        assert!(with_version.len() <= rdb_types::request_id::MAX_BYTES);
        for id in [restore_id(&row("a")), legacy_restore_id(&row("a")), with_version] {
            assert_eq!(restored_by(id.as_bytes()), Some(Timestamp(10)));
        }
    }
}
