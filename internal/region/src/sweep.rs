//! Removes the rows that a collection has left behind, a slice at a time.
//!
//! A sweep that does not fit its write is stored as a marker, which is a record of the namespace:
//!
//! ```text
//! key     PREFIX, 00 02, cutoff u64, the next row key
//! value   the end of the range
//! ```
//!
//! A marker has an expiry time. When that comes, a tick removes a slice of rows, and replaces the
//! marker with one that is due a millisecond later. Ticks, snapshots and scrubs thus need no case for sweeps. In an
//! eventual namespace each replica sweeps on its own, without waiting for that time.
//!
//! # Invariants
//!
//! - A sweep removes only rows whose timestamp is at most its cutoff, so it spares a newer value of the key.
//! - A slice depends only on the live rows in its range, which are the same on every replica of a strong namespace.

mod pending;

pub use pending::PendingSweeps;

use crate::layout;
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::{Kind, PREFIX, row_key};
use rdb_types::{GlobalKey, NamespaceId, Record, Timestamp};
use std::ops::Range;

/// Follows [`PREFIX`] in the key of a marker, and in no row key.
const MARKER: [u8; 2] = [0, 2];
/// The budget of one slice of a marker's sweep. Writers wait while a slice is applied.
pub(crate) const SLICE: usize = 256;
/// A row costs one unit of a budget, and one more for each of these.
const BYTES_PER_UNIT: usize = 2048;
/// The cost of starting a slice.
const SEEK_UNITS: usize = 4;

/// A stored record, or a failed read.
pub(crate) type StoredRecord = Result<(Bytes, Record), StorageError>;

/// Rows to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sweep {
    namespace: NamespaceId,
    keys: Range<Bytes>,
    cutoff: Timestamp,
}

/// One step of a sweep.
pub(crate) struct Slice {
    pub(crate) rows: Vec<(GlobalKey, Record)>,
    pub(crate) remaining: Option<Sweep>,
    /// The part of the budget that it used. The last row may exceed the budget.
    pub(crate) cost: usize,
}

impl Sweep {
    /// All rows of a header.
    pub(crate) fn of_header(owner: &GlobalKey, header: &Record) -> Sweep {
        let KeyRange { start, end } = KeyRange::prefix(&row_key(&owner.user_key(), &[]));
        let keys = start..end.unwrap_or_default();
        Sweep { namespace: owner.namespace(), keys, cutoff: header.timestamp }
    }

    /// A range of an owner's subkeys.
    pub(crate) fn of_subkeys(owner: &GlobalKey, subkeys: Range<&[u8]>, cutoff: Timestamp) -> Sweep {
        let key = |subkey| row_key(&owner.user_key(), subkey);
        Sweep { namespace: owner.namespace(), keys: key(subkeys.start)..key(subkeys.end), cutoff }
    }

    /// Returns `None` unless the record is a marker.
    pub(crate) fn of_marker(key: &GlobalKey, marker: &Record) -> Option<Sweep> {
        let user_key = (marker.kind == Kind::Row).then(|| key.user_key())?;
        let keys = next_row_of_marker(&user_key)?..marker.value.clone();
        Some(Sweep { namespace: key.namespace(), keys, cutoff: marker.timestamp })
    }

    pub(crate) fn marker_key(&self) -> GlobalKey {
        let key = [PREFIX, &MARKER[..], &self.cutoff.0.to_be_bytes(), &self.keys.start].concat();
        GlobalKey::new(self.namespace, &key)
    }

    /// A marker that is due just after `after_ms`. It takes over the work of `replaced`, the record with the same key.
    pub(crate) fn marker(self, after_ms: u64, replaced: Option<&Record>) -> Record {
        Record {
            kind: Kind::Row,
            timestamp: self.cutoff,
            expires_at_ms: after_ms.saturating_add(1),
            value: self.keys.end.max(replaced.map(|it| it.value.clone()).unwrap_or_default()),
            ..Record::default()
        }
    }

    /// The user key of the next row.
    pub(crate) fn into_first_key(self) -> Bytes {
        self.keys.start
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The global keys that are left.
    pub(crate) fn range(&self) -> KeyRange {
        let keys = KeyRange::new(self.keys.start.clone(), self.keys.end.clone());
        layout::global_range(self.namespace, &keys)
    }

    /// Takes the next slice from `records`, which are those of [`Sweep::range`] by user key.
    pub(crate) fn slice(
        self,
        records: impl Iterator<Item = StoredRecord>,
        budget: usize,
    ) -> Result<Slice, StorageError> {
        let mut slice = Slice { rows: Vec::new(), remaining: None, cost: SEEK_UNITS };
        for found in records {
            let (key, record) = found?;
            // Replicas can hold different tombstones, so those must cost nothing.
            if record.kind != Kind::Row || record.tombstone {
                continue;
            }
            if slice.cost >= budget.min(threshold(SLICE).max(4 * SEEK_UNITS)) {
                slice.remaining = Some(Sweep { keys: key..self.keys.end, ..self });
                break;
            }
            slice.cost += 1 + (key.len() + record.value.len()) / BYTES_PER_UNIT;
            if record.timestamp <= self.cutoff {
                slice.rows.push((GlobalKey::new(self.namespace, &key), record));
            }
        }
        Ok(slice)
    }
}

/// The row key in the user key of a marker. `None` for any other key.
pub(crate) fn next_row_of_marker(key: &Bytes) -> Option<Bytes> {
    Some(key.slice_ref(key.strip_prefix(PREFIX)?.strip_prefix(&MARKER)?.get(size_of::<u64>()..)?))
}

/// The global keys of a namespace's markers.
pub fn markers(namespace: NamespaceId) -> KeyRange {
    layout::global_range(namespace, &KeyRange::prefix(&[PREFIX, &MARKER[..]].concat()))
}

/// The records in a range of global keys, by user key.
pub(crate) fn stored<'a>(
    view: &'a dyn View,
    range: &KeyRange,
) -> impl Iterator<Item = StoredRecord> + use<'a> {
    view.scan(Family::Data, range, false).map(|row| {
        let (key, value) = row?;
        let record = Record::decode(value)
            .map_err(|error| StorageError::corruption("a record", error.to_string()))?;
        Ok((GlobalKey::from_bytes(key).map_or_else(Bytes::new, |key| key.user_key()), record))
    })
}
