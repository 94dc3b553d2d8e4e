//! The rows of a write that is too large for one log entry, or would hold up its region.
//!
//! | Step | Log entries | Readers see |
//! |---|---|---|
//! | [upload](split) | several, each with a part of the rows, in chunks | nothing |
//! | commit | the transaction, without those rows | the chunks, [over](Deferred::overlay) the stored rows |
//! | placement | ticks, each of which turns some chunks into rows | no change |
//!
//! A commit whose upload is incomplete fails like a compare. A tick deletes an upload that gets no commit.
//!
//! # Invariants
//!
//! - A collection has at most one committed upload. Its chunks cover disjoint ranges, so they can be placed in any order.
//! - A later write first places the chunks that cover its rows.
//! - An eventual namespace has no chunks, and a split moves no collection that has committed ones.

mod upload;

pub use upload::{Split, rows_per_chunk, split};

use crate::layout;
use crate::state::NamespaceState;
use crate::txn::Entries;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::{DeferredRows, RowChunk};
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::{Kind, row_key};
use rdb_types::{Epoch, NamespaceId, Record, RegionId, Timestamp};
use std::cmp::Ordering;

/// Whether readers see the rows.
pub fn is_committed(rows: &DeferredRows) -> bool {
    rows.timestamp != 0
}

/// The committed upload of a collection.
pub fn of_key<'a>(all: &'a [DeferredRows], key: &[u8]) -> Option<&'a DeferredRows> {
    all.iter().find(|rows| is_committed(rows) && rows.key == key)
}

/// The time of a key's fields, while a slow job has stopped it.
pub fn pinned_ms(all: &[DeferredRows], key: &[u8], now_ms: u64) -> Option<u64> {
    all.iter()
        .find(|it| it.pinned_ms != 0 && it.key == key && now_ms < it.expires_at_ms)
        .map(|it| it.pinned_ms.min(now_ms))
}

/// The size of the rows that these writes of a collection store.
pub fn put_bytes(owner: &[u8], rows: &[Row]) -> u64 {
    let prefix = row_key(owner, &[]).len();
    let sizes =
        rows.iter().filter_map(|it| Some(prefix + it.subkey.len() + it.value.as_ref()?.len()));
    sizes.sum::<usize>() as u64
}

impl NamespaceState {
    /// `bytes`, and the committed rows that are not in place yet. A row that they replace counts until then too.
    pub fn visible_bytes(&self) -> u64 {
        self.bytes
            + self.deferred.iter().filter(|it| is_committed(it)).map(|it| it.bytes).sum::<u64>()
    }
}

/// The chunks of one upload.
#[derive(Clone, Copy)]
pub struct Deferred<'a> {
    /// The home of the region.
    pub region: RegionId,
    /// The collection's namespace.
    pub namespace: NamespaceId,
    /// The upload's state.
    pub rows: &'a DeferredRows,
}

pub(crate) fn decode(stored: Bytes) -> Result<Vec<Row>, StorageError> {
    let chunk = RowChunk::decode(stored);
    Ok(chunk
        .map_err(|error| StorageError::corruption("a chunk of deferred rows", error.to_string()))?
        .rows)
}

impl<'a> Deferred<'a> {
    pub(crate) fn key(self, last_subkey: &[u8]) -> Bytes {
        layout::chunk(self.region, self.namespace, self.rows.id, last_subkey)
    }

    /// The keys of the chunks that have a row at or after `subkey`.
    pub(crate) fn keys_from(self, subkey: &[u8]) -> KeyRange {
        KeyRange {
            start: self.key(subkey.max(&self.rows.start[..])),
            ..KeyRange::prefix(&self.key(&[]))
        }
    }

    /// Whether a range is known to have no deferred row.
    pub(crate) fn excludes(self, subkeys: &KeyRange) -> bool {
        subkeys.is_empty() || subkeys.end.as_ref().is_some_and(|end| *end <= self.rows.start)
    }

    /// The record that a row becomes, or `None` for a delete.
    pub(crate) fn record(self, row: &Row) -> Option<Record> {
        let value = row.value.clone()?;
        Some(Record { value, ..self.empty_record().with_deadline(row.deadline()) })
    }

    /// What the records of all rows have in common.
    pub fn empty_record(self) -> Record {
        let (timestamp, epoch) = (Timestamp(self.rows.timestamp), Epoch(self.rows.epoch));
        Record {
            kind: Kind::Row,
            timestamp,
            revision: self.rows.revision,
            epoch,
            ..Record::default()
        }
    }

    /// The write of a row, if there is one. The inner `None` is a delete.
    ///
    /// # Errors
    /// A chunk is unreadable or corrupt.
    pub fn get(
        self,
        view: &dyn View,
        subkey: &[u8],
    ) -> Result<Option<Option<Record>>, StorageError> {
        if subkey < &self.rows.start[..] {
            return Ok(None);
        }
        let Some(chunk) = view.scan(Family::Expiry, &self.keys_from(subkey), false).next() else {
            return Ok(None);
        };
        let row = decode(chunk?.1)?.into_iter().find(|row| row.subkey == subkey);
        Ok(row.map(|row| self.record(&row)))
    }

    /// The stored chunks that may have rows in a range.
    fn chunks(
        self,
        view: &'a dyn View,
        subkeys: &KeyRange,
        is_reverse: bool,
    ) -> rdb_storage::Scan<'a> {
        let mut keys = self.keys_from(&subkeys.start);
        let last = subkeys
            .end
            .as_ref()
            .and_then(|end| view.scan(Family::Expiry, &self.keys_from(end), false).next());
        match last {
            Some(Ok((key, _))) => keys.end = Some(layout::eventual::key_after(&key)),
            Some(error) => return Box::new(std::iter::once(error)),
            None => {}
        }
        view.scan(Family::Expiry, &keys, is_reverse)
    }

    /// Applies the chunks to `stored`, which yields the rows in `subkeys`. `check` sees each chunk that is read.
    pub fn overlay<E: 'a>(
        self,
        view: &'a dyn View,
        (subkeys, is_reverse): (KeyRange, bool),
        stored: Entries<'a, E>,
        check: impl Fn(Result<Vec<Row>, StorageError>) -> Result<Vec<Row>, E> + 'a,
    ) -> Entries<'a, E> {
        if self.excludes(&subkeys) {
            return stored;
        }
        let written = self.chunks(view, &subkeys, is_reverse).flat_map(move |chunk| {
            let mut rows = match check(chunk.and_then(|(_, chunk)| decode(chunk))) {
                Ok(rows) => Vec::from_iter(
                    rows.into_iter().filter(|row| subkeys.contains(&row.subkey)).map(Ok),
                ),
                Err(error) => vec![Err(error)],
            };
            if is_reverse {
                rows.reverse();
            }
            rows
        });
        let (mut stored, mut written) = (stored.peekable(), written.peekable());
        Box::new(std::iter::from_fn(move || {
            loop {
                let order = match (stored.peek(), written.peek()) {
                    (Some(Ok((old, _))), Some(Ok(new))) if is_reverse => new.subkey.cmp(old),
                    (Some(Ok((old, _))), Some(Ok(new))) => old.cmp(&new.subkey),
                    (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                    _ => Ordering::Less,
                };
                match order {
                    Ordering::Less => return stored.next(),
                    Ordering::Equal => drop(stored.next()),
                    Ordering::Greater => {}
                }
                match written.next()? {
                    Ok(row) if let Some(record) = self.record(&row) => {
                        return Some(Ok((row.subkey, record)));
                    }
                    Ok(_) => {}
                    Err(error) => return Some(Err(error)),
                }
            }
        }))
    }
}
