//! Splits origin log entries and records into writes that can be restored one by one.
//!
//! A write is a put, a delete, an element, or a store's increments, for which its last result stands. A new expiry of a
//! string or a field is a put of its value. An element without a deadline has the expiry of its collection. Headers, index rows and markers are left out.

use crate::eventual::{EventualState, conflicts};
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{ConflictRow, OriginEntry};
use rdb_storage::{Family, StorageError, View};
use rdb_types::collection::{Kind, row_key};
use rdb_types::element::Element;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::merge::{MergeState, WriteId};
use rdb_types::{Dot, Epoch, GlobalKey, NamespaceId, Record, RegionId, Timestamp};

/// Reads the writes of one namespace on this replica.
pub struct Writes {
    region: RegionId,
    namespace: NamespaceId,
    last_seal: Epoch,
}

/// A write, its value unless it is a delete, and its expiry.
type Part = (WriteId, Option<Bytes>, u64);

impl Writes {
    /// `state` is the namespace's state on disk.
    pub fn new(region: RegionId, namespace: NamespaceId, state: &EventualState) -> Writes {
        Writes { region, namespace, last_seal: state.last_seal }
    }

    /// The wanted writes that a stored record consists of.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub fn of_record(
        &self,
        view: &dyn View,
        global: &Bytes,
        stored: Bytes,
        is_wanted: impl Fn(Dot) -> bool,
    ) -> Result<Vec<ConflictRow>, StorageError> {
        let record = decode(self.region, stored)?;
        let key = global.slice(PREFIX_BYTES.min(global.len())..);
        let state = self.state_of(&record)?;
        let row_of = |part: Part| ConflictRow {
            is_increment: state.increments.iter().any(|it| it.write == part.0),
            ..row(key.clone(), record.epoch, part)
        };
        let mut parts = parts(&record, &state);
        parts.retain(|(write, ..)| write.dot().is_some_and(&is_wanted));
        if record.kind == Kind::Row && !parts.is_empty() {
            let Some(element) = Element::of_key(&key) else {
                return Ok(Vec::new());
            };
            let (hidden_through, expires_at_ms) = self.owner(view, &element.owner)?;
            parts.retain(|(write, ..)| write.timestamp > hidden_through);
            return Ok(parts
                .into_iter()
                .map(|part| inherit(row_of(part), expires_at_ms))
                .collect());
        }
        Ok(parts.into_iter().map(row_of).collect())
    }

    /// The writes of a stored log entry. Increments and changes of expiry are left to [`Writes::of_record`], which lists
    /// only the last.
    pub(super) fn of_entry(
        &self,
        view: &dyn View,
        at: &[u8],
        stored: Bytes,
    ) -> Result<Vec<ConflictRow>, StorageError> {
        let corrupt = |why: &str| {
            StorageError::corruption(format!("an entry of a log in region {}", self.region), why)
        };
        let (_, _, dot) = layout::entry_of(at).ok_or_else(|| corrupt("its key is too short"))?;
        let entry = OriginEntry::decode(stored).map_err(|error| corrupt(&error.to_string()))?;
        if entry.filler_from != 0 {
            return Ok(Vec::new());
        }
        let (key, epoch) = (entry.key, Epoch(entry.epoch));
        let write = WriteId { timestamp: Timestamp(entry.timestamp), sequence: entry.sequence };
        if entry.merge_state.is_empty() {
            let part = (write, (!entry.deletion).then_some(entry.value), entry.expires_at_ms);
            return Ok(vec![ConflictRow { request_id: entry.request_id, ..row(key, epoch, part) }]);
        }
        let state = MergeState::decode(entry.merge_state, &entry.value);
        let assigned = state.ok_or_else(|| corrupt("its merge state is malformed"))?.assigned;
        let mut rows = Vec::new();
        // A write that replaces a collection deletes it first.
        if assigned.write.dot() == Some(dot) {
            let part = (assigned.write, assigned.value, assigned.deadline.at_ms);
            rows.push(row(key.clone(), epoch, part));
        }
        let (_, expires_at_ms) = self.owner(view, &key)?;
        let elements = entry.elements.into_iter().filter(|it| it.merge_state.is_empty());
        rows.extend(elements.map(|it| {
            inherit(
                row(row_key(&key, &it.subkey), epoch, (write, it.value, it.expires_at_ms)),
                expires_at_ms,
            )
        }));
        Ok(rows)
    }

    /// The timestamp through which a key's elements are hidden, and their expiry.
    fn owner(&self, view: &dyn View, key: &[u8]) -> Result<(Timestamp, u64), StorageError> {
        let global = GlobalKey::new(self.namespace, key);
        let Some(stored) = view.get(Family::Data, global.as_bytes())? else {
            return Ok((Timestamp::ZERO, 0));
        };
        let record = decode(self.region, stored)?;
        let expires_at_ms = if record.kind.is_collection() { record.expires_at_ms } else { 0 };
        Ok((self.state_of(&record)?.hidden_through(), expires_at_ms))
    }

    fn state_of(&self, record: &Record) -> Result<MergeState, StorageError> {
        MergeState::of(record, self.last_seal).ok_or_else(|| {
            let what = format!("record in region {}", self.region);
            StorageError::corruption(what, "its merge state is malformed")
        })
    }
}

/// Whether a record includes the write with this timestamp. Even a merge state that a seal has made void shows that.
pub(super) fn is_part_of(record: &Record, write: Timestamp) -> bool {
    let parts = MergeState::of(record, Epoch(0)).map(|state| parts(record, &state));
    record.timestamp == write || parts.iter().flatten().any(|(it, ..)| it.timestamp == write)
}

pub(super) fn decode(region: RegionId, stored: Bytes) -> Result<Record, StorageError> {
    Record::decode(stored).map_err(|error| {
        StorageError::corruption(format!("record in region {region}"), error.to_string())
    })
}

/// The writes in a record's state, oldest first.
fn parts(record: &Record, state: &MergeState) -> Vec<Part> {
    let MergeState { assigned, increments, newest, .. } = state;
    let mut parts = Vec::from_iter(
        (!assigned.is_expiry())
            .then(|| (assigned.write, assigned.value.clone(), assigned.deadline.at_ms)),
    );
    parts.extend(
        increments.iter().map(|it| (it.write, Some(state.result_of(it)), record.expires_at_ms)),
    );
    let has_value = !record.kind.is_collection() && !record.tombstone;
    if has_value && state.expiry_timestamp == newest.timestamp {
        parts.push((*newest, Some(record.value.clone()), record.expires_at_ms));
    }
    parts.sort_by_key(|(write, ..)| *write);
    parts.dedup_by_key(|(write, ..)| *write);
    parts
}

/// Gives the write of an element the expiry of its collection, unless it has its own.
fn inherit(row: ConflictRow, expires_at_ms: u64) -> ConflictRow {
    if row.deletion || row.is_field_expiry { row } else { ConflictRow { expires_at_ms, ..row } }
}

fn row(key: Bytes, epoch: Epoch, (write, value, expires_at_ms): Part) -> ConflictRow {
    let record = Record {
        tombstone: value.is_none(),
        timestamp: write.timestamp,
        origin_sequence: write.sequence,
        epoch,
        expires_at_ms: if value.is_some() { expires_at_ms } else { 0 },
        value: value.unwrap_or_default(),
        ..Record::default()
    };
    conflicts::row(&key, &record, &Record::default(), "")
}
