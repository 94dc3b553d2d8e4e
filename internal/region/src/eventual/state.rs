//! A replica's local state of an eventual namespace, and its stored row.
//!
//! This state differs between replicas while writes are in flight. The mode and epoch are replicated through the
//! Raft log instead ([`crate::state`]).

use crate::checkpoint::Checkpoint;
use crate::layout::eventual as layout;
use crate::request_ids::IdTable;
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::{skipped, skipped_to_wire, vector, vector_to_wire};
use rdb_proto::raft;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{
    Digest, Epoch, NamespaceId, Record, RegionId, Skipped, StoreId, Timestamp, VersionVector,
};
use std::collections::BTreeMap;

/// This replica's state of one namespace in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventualState {
    /// The epoch in which it was last written.
    pub epoch: Epoch,
    /// The epoch of the seal that preceded this eventual period, or 0 if there was none.
    pub last_seal: Epoch,
    /// The last contiguous sequence number applied from each origin.
    pub vector: VersionVector,
    /// The last truncated sequence number of each origin log.
    pub truncated: VersionVector,
    /// The causally stable writes. This is a lower bound for any replica that has not reported since this store
    /// started.
    pub causally_stable: VersionVector,
    /// The digest of the live records.
    pub digest: Digest,
    /// The number of live records.
    pub keys: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The number of collections among them.
    pub collections: u64,
    /// Whether the namespace has ever had a collection or a merge state, so that the rows' prefix holds no user's key.
    pub has_merged: bool,
    /// This replica has applied every write up to this timestamp, and has garbage-collected no later one.
    pub collected_through: Timestamp,
    /// An estimate of the hidden rows that await a sweep. Unless it is 0, the digest cannot be compared.
    pub unswept_rows: u64,
    /// The expiry watermark: records that expire by this Unix time are dead. It never decreases, so a clock change
    /// cannot revive a record.
    pub expired_through_ms: u64,
    /// The GC watermark: the causally stable vector, including the tombstone, when a tombstone was last collected. A
    /// replica behind it may hold deleted records, and must not be merged from. It goes no higher than that, or two
    /// replicas could never sync from each other after a long partition.
    pub gc_watermark: VersionVector,
    /// Non-empty during a sync. Records up to this vector may have been merged before `vector` covers them.
    pub partial: VersionVector,
    /// Readers and clients may see local sequence numbers below this before they are synced. A restart continues above
    /// it.
    pub sequence_bound: u64,
    /// Whether local sequence numbers that a restart may have lost, or the last seal quarantined, have been skipped. It
    /// is not stored: each start must skip them again, and it becomes true only once that batch is written.
    pub accounted_for: bool,
    /// Sequence numbers that have no write, kept until all replicas have passed them.
    pub skipped: Skipped,
    /// The number of rows in the conflict log.
    pub conflicts: u64,
    /// The size of the conflict log.
    pub conflict_bytes: u64,
    /// The number of rows evicted from the conflict log.
    pub conflicts_dropped: u64,
    /// The size of all origin logs. It is an estimate after a truncation.
    pub log_bytes: u64,
    /// The largest timestamp applied. A restart issues none below it, because new writes claim to have seen everything
    /// applied.
    pub last_timestamp: Timestamp,
    /// Eventual requests up to this Unix time may have responses that this replica lacks, because it got its data from
    /// another replica without them. 0 if there are none.
    pub unanswered_through_ms: u64,
    /// The latest checkpoint. Not stored.
    pub checkpoint: Option<Checkpoint>,
}

impl EventualState {
    /// Whether a record is in this replica's digest: neither a tombstone nor an expired string.
    pub fn is_live(&self, record: &Record) -> bool {
        record.is_counted(self.expired_through_ms)
    }

    /// Whether a sync from a source at `source_vector` may be merged. The source must have seen every tombstone collected here, or
    /// it could resurrect deleted records.
    pub fn may_merge(&self, source_vector: &VersionVector) -> bool {
        source_vector.covers(&self.gc_watermark)
    }

    /// Raises the GC watermark to `causally_stable` when a tombstone within it is collected.
    pub fn raise_gc_watermark(&mut self, causally_stable: &VersionVector) {
        self.gc_watermark.join(causally_stable);
    }

    /// The state after a snapshot resync replaces all of this replica's data. It combines the source's data state with
    /// the local sequence numbers and conflict counts. `took_part_in_seal` says whether this replica took part in the last
    /// eventual period until its seal.
    #[must_use]
    pub fn replaced_by(
        self,
        me: StoreId,
        source: EventualState,
        took_part_in_seal: bool,
    ) -> EventualState {
        EventualState {
            unanswered_through_ms: match took_part_in_seal {
                true => self.unanswered_through_ms,
                false => source.last_timestamp.unix_ms(),
            },
            // Origin logs are not transferred.
            truncated: source.vector.clone(),
            log_bytes: 0,
            skipped: Skipped::default(),
            // Sequence numbers are never reused.
            sequence_bound: self.sequence_bound.max(self.vector.get(me)),
            conflicts: self.conflicts,
            conflict_bytes: self.conflict_bytes,
            conflicts_dropped: self.conflicts_dropped,
            // New writes must also be newer than the records that the source has collected.
            last_timestamp: self.last_timestamp.max(source.last_timestamp),
            ..source
        }
    }

    /// The state of a new replica whose first snapshot came with this one, and with the source's conflicts and request ids.
    #[must_use]
    pub(crate) fn for_new_replica(self) -> EventualState {
        EventualState { truncated: self.vector.clone(), log_bytes: 0, sequence_bound: 0, ..self }
    }

    /// The number of entries in all origin logs.
    pub fn log_entries(&self) -> u64 {
        self.skipped.writes(&self.truncated, &self.vector)
    }

    /// Loads the stored state. A namespace that was never written here gets the default.
    pub fn load(
        region: RegionId,
        namespace: NamespaceId,
        view: &dyn View,
    ) -> Result<EventualState, StorageError> {
        let Some(row) = view.get(Family::Region, &layout::state(region, namespace))? else {
            return Ok(EventualState::default());
        };
        EventualState::decode(region, namespace, row)
    }

    /// Decodes a stored row.
    ///
    /// # Errors
    /// The row is corrupt.
    pub fn decode(
        region: RegionId,
        namespace: NamespaceId,
        row: Bytes,
    ) -> Result<EventualState, StorageError> {
        let corrupt_row = |why: &str| {
            StorageError::corruption(
                format!("the vector of namespace {namespace} in region {region}"),
                why,
            )
        };
        let row =
            raft::EventualRow::decode(row).map_err(|error| corrupt_row(&error.to_string()))?;
        let read = |parts: &[raft::VectorPart]| {
            vector(parts).ok_or_else(|| corrupt_row("it contains an invalid store id"))
        };
        Ok(EventualState {
            epoch: Epoch(row.epoch),
            last_seal: Epoch(row.last_seal),
            vector: read(&row.vector)?,
            truncated: read(&row.truncated)?,
            causally_stable: read(
                row.causally_stable.as_ref().map_or(&row.truncated, |it| &it.vector),
            )?,
            digest: Digest::from_bytes(&row.digest).ok_or_else(|| corrupt_row("no digest"))?,
            keys: row.keys,
            bytes: row.bytes,
            collections: row.collections,
            has_merged: row.has_merged,
            collected_through: Timestamp(row.collected_through),
            unswept_rows: row.unswept_rows,
            expired_through_ms: row.expired_through_ms,
            gc_watermark: read(&row.gc_watermark)?,
            partial: read(&row.partial)?,
            sequence_bound: row.sequence_bound,
            accounted_for: false,
            skipped: skipped(&row.skipped)
                .ok_or_else(|| corrupt_row("the skipped sequence numbers are invalid"))?,
            conflicts: row.conflicts,
            conflict_bytes: row.conflict_bytes,
            conflicts_dropped: row.conflicts_dropped,
            log_bytes: row.log_bytes,
            last_timestamp: Timestamp(row.last_timestamp),
            unanswered_through_ms: row.unanswered_through_ms,
            checkpoint: None,
        })
    }

    /// Loads the stored state of all of a region's namespaces.
    ///
    /// # Errors
    /// A read failed, or a row is corrupt.
    pub fn load_all(
        region: RegionId,
        view: &dyn View,
    ) -> Result<BTreeMap<NamespaceId, EventualState>, StorageError> {
        let range = KeyRange::prefix(&layout::states(region));
        view.scan(Family::Region, &range, false)
            .map(|item| {
                let (key, _) = item?;
                let namespace = layout::namespace_of(&key).ok_or_else(|| {
                    StorageError::corruption(
                        format!("a vector of region {region}"),
                        "its key is too short",
                    )
                })?;
                Ok((namespace, EventualState::load(region, namespace, view)?))
            })
            .collect()
    }

    /// Adds the state row to the batch that produced this state.
    pub fn write_row(&self, region: RegionId, namespace: NamespaceId, batch: &mut WriteBatch) {
        let key = layout::state(region, namespace);
        batch.put(Family::Region, key, self.to_row().encode_to_vec());
    }

    /// The stored form.
    pub(crate) fn to_row(&self) -> raft::EventualRow {
        raft::EventualRow {
            epoch: self.epoch.0,
            vector: vector_to_wire(&self.vector),
            truncated: vector_to_wire(&self.truncated),
            causally_stable: Some(raft::CausallyStable {
                vector: vector_to_wire(&self.causally_stable),
            }),
            digest: Bytes::copy_from_slice(&self.digest.to_bytes()),
            keys: self.keys,
            bytes: self.bytes,
            collections: self.collections,
            has_merged: self.has_merged,
            collected_through: self.collected_through.0,
            unswept_rows: self.unswept_rows,
            expired_through_ms: self.expired_through_ms,
            gc_watermark: vector_to_wire(&self.gc_watermark),
            partial: vector_to_wire(&self.partial),
            sequence_bound: self.sequence_bound,
            skipped: skipped_to_wire(&self.skipped),
            conflicts: self.conflicts,
            conflict_bytes: self.conflict_bytes,
            conflicts_dropped: self.conflicts_dropped,
            log_bytes: self.log_bytes,
            last_timestamp: self.last_timestamp.0,
            last_seal: self.last_seal.0,
            unanswered_through_ms: self.unanswered_through_ms,
        }
    }
}

/// Loads the state of the request id table.
pub fn load_ids(region: RegionId, view: &dyn View) -> Result<IdTable, StorageError> {
    let Some(row) = view.get(Family::Region, &layout::ids(region))? else {
        return Ok(IdTable::default());
    };
    let row = raft::EventualIdsRow::decode(row).map_err(|error| {
        StorageError::corruption(format!("the request ids of region {region}"), error.to_string())
    })?;
    Ok(IdTable {
        generation: row.generation,
        started_ms: row.started_ms,
        count: row.count,
        evicted_through_ms: row.evicted_through_ms,
    })
}

/// Adds the request id table's row to the batch that changed the table.
pub(crate) fn write_ids(ids: &IdTable, region: RegionId, batch: &mut WriteBatch) {
    let row = raft::EventualIdsRow {
        generation: ids.generation,
        started_ms: ids.started_ms,
        count: ids.count,
        evicted_through_ms: ids.evicted_through_ms,
    };
    batch.put(Family::Region, layout::ids(region), row.encode_to_vec());
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, MemoryEngine};

    #[test]
    fn the_state_row_round_trips() {
        let one = StoreId::new(1).unwrap();
        let at = |sequence| [(one, sequence)].into_iter().collect::<VersionVector>();
        let mut skipped = Skipped::default();
        skipped.add(one, 6, 7);
        let state = EventualState {
            epoch: Epoch(3),
            last_seal: Epoch(2),
            vector: at(9),
            truncated: at(4),
            causally_stable: at(2),
            digest: Digest(77),
            keys: 2,
            bytes: 30,
            collections: 1,
            has_merged: true,
            collected_through: Timestamp(99),
            unswept_rows: 7,
            expired_through_ms: 5,
            gc_watermark: at(3),
            partial: at(12),
            sequence_bound: 100,
            accounted_for: false,
            skipped,
            conflicts: 6,
            conflict_bytes: 60,
            conflicts_dropped: 1,
            log_bytes: 500,
            last_timestamp: Timestamp(12_345),
            unanswered_through_ms: 11,
            checkpoint: None,
        };
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
        state.write_row(RegionId(2), NamespaceId(3), &mut batch);
        engine.write(&batch).unwrap();
        let load = |namespace| EventualState::load(RegionId(2), NamespaceId(namespace), &engine);
        assert_eq!(load(3).unwrap(), state);
        assert_eq!(load(4).unwrap(), EventualState::default());
        let all = EventualState::load_all(RegionId(2), &engine).unwrap();
        assert_eq!(all, BTreeMap::from([(NamespaceId(3), state.clone())]));
        assert_eq!(state.log_entries(), 3);
    }

    #[test]
    fn a_snapshot_brings_the_merge_progress_of_its_data() {
        let with = |has_merged, collected_through, unswept_rows| EventualState {
            has_merged,
            collected_through: Timestamp(collected_through),
            unswept_rows,
            ..EventualState::default()
        };
        let me = StoreId::new(1).unwrap();
        for (local, source) in
            [(with(false, 9, 0), with(true, 5, 7)), (with(true, 5, 7), with(true, 9, 0))]
        {
            assert_eq!(local.replaced_by(me, source.clone(), true), source);
            assert_eq!(source.clone().for_new_replica(), source);
        }
    }
}
