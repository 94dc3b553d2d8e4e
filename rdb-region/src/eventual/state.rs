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

/// A namespace in a region, as this replica has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventualState {
    /// The epoch in which it was last written.
    pub epoch: Epoch,
    /// Of which eventual time this is: the epoch of the seal before it; 0: there was none.
    pub last_seal: Epoch,
    /// Up to which number all writes of each origin were applied.
    pub vector: VersionVector,
    /// Up to which number the log of each origin is gone.
    pub truncated: VersionVector,
    /// What all replicas were last known to have: where one stands at least that has said nothing since this store's start.
    pub settled: VersionVector,
    /// Of the live records.
    pub digest: Digest,
    /// Live records.
    pub keys: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// Records that expire up to this time (Unix) count as dead. Never goes back, so what is dead stays
    /// dead whatever a clock says.
    pub expired_through_ms: u64,
    /// What all replicas had seen when a tombstone was last dropped, that among it: who has not seen all this may not be
    /// merged from, since it may hold what the tombstone deleted. Nothing beyond: two replicas that were apart for long
    /// could never take a copy of each other.
    pub floor: VersionVector,
    /// Not empty: a copy is being taken, and records up to here may have been merged before the vector
    /// says so.
    pub partial: VersionVector,
    /// Own numbers below this may be known to readers and clients before they are synced; a restart goes on above it.
    pub sequence_bound: u64,
    /// Own numbers that may have been lost before this start, or set aside by the last seal, are skipped. Not stored: it is to be
    /// found out anew by each start, and true only once the batch that did it was written.
    pub accounted_for: bool,
    /// Numbers that no write stands behind, until all replicas have passed them.
    pub skipped: Skipped,
    /// Writes in the conflict log.
    pub conflicts: u64,
    /// Their bytes.
    pub conflict_bytes: u64,
    /// Writes that its bound pushed out.
    pub conflicts_dropped: u64,
    /// Bytes of all logs; an estimate once something was truncated.
    pub log_bytes: u64,
    /// The largest stamp applied: a restart gives out none below it, since what is written then claims
    /// to have seen all this.
    pub last_stamp: Timestamp,
    /// Requests that were made up to this time (Unix) may have been answered in an eventual time where this replica does not
    /// know: its data came from another one, and answers do not come along. 0: none.
    pub unanswered_through_ms: u64,
    /// The last one that was taken. Not stored.
    pub checkpoint: Option<Checkpoint>,
}

impl EventualState {
    /// Whether a record is alive as this replica counts.
    pub fn is_live(&self, record: &Record) -> bool {
        !record.tombstone
            && (record.expires_at_ms == 0 || record.expires_at_ms > self.expired_through_ms)
    }

    /// Whether a copy may be merged of which the vector says all: it has seen every tombstone that was dropped here. Older
    /// ones may hold what that deleted.
    pub fn may_merge(&self, of: &VersionVector) -> bool {
        of.covers(&self.floor)
    }

    /// A tombstone goes that is in `settled`, which all replicas have seen: from here on nothing older than that may be
    /// merged.
    pub fn raise_floor(&mut self, settled: &VersionVector) {
        self.floor.join(settled);
    }

    /// What a replica goes on with whose data comes from a donor, in the place of all that it had: the donor's
    /// words about the data, and its own numbers and list of conflicts. `was_there`: it took part in the last eventual time
    /// until that was sealed.
    #[must_use]
    pub fn replaced_by(self, me: StoreId, donor: EventualState, was_there: bool) -> EventualState {
        EventualState {
            unanswered_through_ms: match was_there {
                true => self.unanswered_through_ms,
                false => donor.last_stamp.unix_ms(),
            },
            // Logs do not come along.
            truncated: donor.vector.clone(),
            log_bytes: 0,
            skipped: Skipped::default(),
            // A number that was given out is never given out again.
            sequence_bound: self.sequence_bound.max(self.vector.get(me)),
            conflicts: self.conflicts,
            conflict_bytes: self.conflict_bytes,
            conflicts_dropped: self.conflicts_dropped,
            // What the donor dropped was stamped, too: what is written here from now on is newer.
            last_stamp: self.last_stamp.max(donor.last_stamp),
            ..donor
        }
    }

    /// The state of a new replica whose first snapshot came with this one, and with the source's conflicts and request ids.
    #[must_use]
    pub(crate) fn for_new_replica(self) -> EventualState {
        EventualState { truncated: self.vector.clone(), log_bytes: 0, sequence_bound: 0, ..self }
    }

    /// Entries in all logs.
    pub fn log_entries(&self) -> u64 {
        self.skipped.writes(&self.truncated, &self.vector)
    }

    /// Reads what is on disk; nothing there is a namespace that was never written here.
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

    /// Reads a stored row.
    ///
    /// # Errors
    /// It is damaged.
    pub fn decode(
        region: RegionId,
        namespace: NamespaceId,
        row: Bytes,
    ) -> Result<EventualState, StorageError> {
        let damaged = |why: &str| {
            StorageError::corruption(
                format!("the vector of namespace {namespace} in region {region}"),
                why,
            )
        };
        let row = raft::EventualRow::decode(row).map_err(|error| damaged(&error.to_string()))?;
        let read = |parts: &[raft::VectorPart]| {
            vector(parts).ok_or_else(|| damaged("it contains an invalid store id"))
        };
        Ok(EventualState {
            epoch: Epoch(row.epoch),
            last_seal: Epoch(row.last_seal),
            vector: read(&row.vector)?,
            truncated: read(&row.truncated)?,
            settled: read(row.settled.as_ref().map_or(&row.truncated, |it| &it.vector))?,
            digest: Digest::from_bytes(&row.digest).ok_or_else(|| damaged("no digest"))?,
            keys: row.keys,
            bytes: row.bytes,
            expired_through_ms: row.expired_through_ms,
            floor: read(&row.floor)?,
            partial: read(&row.partial)?,
            sequence_bound: row.sequence_bound,
            accounted_for: false,
            skipped: skipped(&row.skipped)
                .ok_or_else(|| damaged("the skipped sequence numbers are invalid"))?,
            conflicts: row.conflicts,
            conflict_bytes: row.conflict_bytes,
            conflicts_dropped: row.conflicts_dropped,
            log_bytes: row.log_bytes,
            last_stamp: Timestamp(row.last_stamp),
            unanswered_through_ms: row.unanswered_through_ms,
            checkpoint: None,
        })
    }

    /// Reads what is on disk of all namespaces of a region.
    ///
    /// # Errors
    /// Reading failed, or a row is damaged.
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

    /// Adds the row to the batch that made it true.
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
            settled: Some(raft::Settled { vector: vector_to_wire(&self.settled) }),
            digest: Bytes::copy_from_slice(&self.digest.to_bytes()),
            keys: self.keys,
            bytes: self.bytes,
            expired_through_ms: self.expired_through_ms,
            floor: vector_to_wire(&self.floor),
            partial: vector_to_wire(&self.partial),
            sequence_bound: self.sequence_bound,
            skipped: skipped_to_wire(&self.skipped),
            conflicts: self.conflicts,
            conflict_bytes: self.conflict_bytes,
            conflicts_dropped: self.conflicts_dropped,
            log_bytes: self.log_bytes,
            last_stamp: self.last_stamp.0,
            last_seal: self.last_seal.0,
            unanswered_through_ms: self.unanswered_through_ms,
        }
    }
}

/// Reads where the table of request ids stands.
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
        forgotten_through_ms: row.forgotten_through_ms,
    })
}

/// Adds the row of the table of request ids to the batch that made it true.
pub(crate) fn write_ids(ids: &IdTable, region: RegionId, batch: &mut WriteBatch) {
    let row = raft::EventualIdsRow {
        generation: ids.generation,
        started_ms: ids.started_ms,
        count: ids.count,
        forgotten_through_ms: ids.forgotten_through_ms,
    };
    batch.put(Family::Region, layout::ids(region), row.encode_to_vec());
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, MemoryEngine};

    #[test]
    fn a_row_comes_back_whole() {
        let one = StoreId::new(1).unwrap();
        let at = |sequence| [(one, sequence)].into_iter().collect::<VersionVector>();
        let mut skipped = Skipped::default();
        skipped.add(one, 6, 7);
        let state = EventualState {
            epoch: Epoch(3),
            last_seal: Epoch(2),
            vector: at(9),
            truncated: at(4),
            settled: at(2),
            digest: Digest(77),
            keys: 2,
            bytes: 30,
            expired_through_ms: 5,
            floor: at(3),
            partial: at(12),
            sequence_bound: 100,
            accounted_for: false,
            skipped,
            conflicts: 6,
            conflict_bytes: 60,
            conflicts_dropped: 1,
            log_bytes: 500,
            last_stamp: Timestamp(12_345),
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
}
