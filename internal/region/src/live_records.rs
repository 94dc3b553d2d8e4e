//! Reads the records of a backup from the stored rows of a shard, in a replica or in a replayed archive.
//!
//! Invariant: only rows that are part of their collection are copied. A restore assigns new timestamps, after which
//! nothing would hide the others.

use crate::deferred::Deferred;
use crate::layout::{eventual::key_after, global_range, user_ranges};
use crate::sharding::overlap;
use crate::sweep::PendingSweeps;
use crate::txn::Entries;
use bytes::Bytes;
use prost::Message;
use rdb_proto::archive::{Extent, Shard};
use rdb_proto::backup;
use rdb_proto::raft::DeferredRows;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::{Header, Kind, MEMBER_AT, row_key};
use rdb_types::deadlines::{self, BACKUP_KIND, BY_DEADLINE, Deadlines, parse_subkey};
use rdb_types::key::{PREFIX_BYTES, prefix_end};
use rdb_types::{GlobalKey, NamespaceId, Record, RegionId, Shift, Timestamp};
use std::sync::Arc;

/// A page is full at this size.
pub const PAGE_BYTES: usize = 1 << 20;

/// Yields a shard's records in key order, in pages that can end inside a collection.
pub struct LiveRecords {
    view: Arc<dyn View>,
    shard: Shard,
    /// The shard's uploads, with the home of their region.
    uploads: Vec<(RegionId, DeferredRows)>,
    /// Read with the first page.
    sweeps: Option<PendingSweeps>,
    /// The keys that have not been read completely.
    rest: KeyRange,
    /// The next subkey of the first of them, if its header has been read.
    cursor: Option<Bytes>,
    lead: Shift,
}

#[derive(Default)]
struct Page {
    records: Vec<backup::Record>,
    bytes: usize,
}

impl Page {
    fn is_full(&self) -> bool {
        self.bytes >= threshold(PAGE_BYTES)
    }

    fn push(&mut self, key: &Bytes, expires_at_ms: u64, subkey: Bytes, record: Record) {
        let record = backup::Record {
            key: key.clone(),
            value: record.value,
            expires_at_ms,
            version: record.timestamp.0,
            kind: if subkey.starts_with(&[BY_DEADLINE]) { BACKUP_KIND } else { record.kind as u32 },
            subkey,
        };
        self.bytes += size_of_val(&record) + record.encoded_len();
        self.records.push(record);
    }
}

pub(crate) fn decode(stored: Bytes) -> Result<Record, StorageError> {
    Record::decode(stored).map_err(|error| StorageError::corruption("a record", error.to_string()))
}

impl LiveRecords {
    /// Reads those of the shard's keys that are in `keys`.
    pub fn new(view: Arc<dyn View>, shard: Shard, keys: &KeyRange) -> LiveRecords {
        let end = Some(shard.end.clone()).filter(|end| !end.is_empty());
        let rest = overlap(keys, &KeyRange { start: shard.start.clone(), end });
        let uploads = shard.extents.iter().flat_map(|extent| {
            extent.uploads.iter().map(|it| {
                let (id, key, timestamp, start) =
                    (it.id, it.key.clone(), it.timestamp, it.start.clone());
                let rows = DeferredRows { id, key, timestamp, start, ..DeferredRows::default() };
                (RegionId(extent.home_id), rows)
            })
        });
        let uploads = uploads.collect();
        LiveRecords { uploads, view, shard, sweeps: None, rest, cursor: None, lead: Shift(0) }
    }

    /// Gives the keys and fields their dates [under this clock lead](Record::with_clock_lead), instead of the stored ones.
    #[must_use]
    pub fn with_clock_lead(self, lead: Shift) -> LiveRecords {
        LiveRecords { lead, ..self }
    }

    /// The next page, and whether it is the last. Blocks on disk I/O.
    ///
    /// # Errors
    /// A row is unreadable or corrupt.
    pub fn next_page(&mut self) -> Result<(Vec<backup::Record>, bool), StorageError> {
        if self.sweeps.is_none() {
            self.sweeps = Some(PendingSweeps::read(self.view.as_ref(), self.namespace())?);
        }
        let (mut page, mut cursor) = (Page::default(), self.cursor.take());
        let mut next = None;
        for found in self.keys() {
            let (key, record) = found?;
            cursor = self.add(&mut page, &key, &record, cursor.take())?;
            if page.is_full() {
                next = Some(if cursor.is_some() { key } else { key_after(&key) });
                break;
            }
        }
        let Some(next) = next else { return Ok((page.records, true)) };
        (self.rest.start, self.cursor) = (next, cursor);
        Ok((page.records, self.rest.is_empty()))
    }

    /// A hash of all remaining records, whatever their pages.
    ///
    /// # Errors
    /// A row is unreadable or corrupt.
    pub fn checksum(mut self) -> Result<u64, StorageError> {
        let mut hasher = xxhash_rust::xxh3::Xxh3::new();
        loop {
            let (records, is_last) = self.next_page()?;
            records.iter().for_each(|it| hasher.update(&it.encode_length_delimited_to_vec()));
            if is_last {
                return Ok(hasher.digest());
            }
        }
    }

    /// Adds a string, or a collection's rows from `cursor` on. Returns the subkey of those that do not fit.
    fn add(
        &self,
        page: &mut Page,
        key: &Bytes,
        record: &Record,
        cursor: Option<Bytes>,
    ) -> Result<Option<Bytes>, StorageError> {
        if cursor.is_none() {
            page.push(key, record.expires_at_ms, Bytes::new(), self.summarized(key, record)?);
        }
        let Some(header) = record.header() else {
            return Ok(None);
        };
        for found in self.rows(key, cursor.unwrap_or_default()) {
            let (subkey, row) = found?;
            if page.is_full() {
                return Ok(Some(subkey));
            }
            if let Some((subkey, row)) = self.copied_row((key, &header), subkey, row)? {
                page.push(key, record.expires_at_ms, subkey, row);
            }
        }
        Ok(None)
    }

    /// A row as a backup has it, if it does. A field with a deadline takes the place of its index row.
    fn copied_row(
        &self,
        (key, header): (&Bytes, &Header),
        subkey: Bytes,
        row: Record,
    ) -> Result<Option<(Bytes, Record)>, StorageError> {
        let is_swept = self.sweeps.iter().any(|it| it.removes(key, &subkey, row.timestamp));
        if row.timestamp <= header.cleared_at || row.expires_at_ms != 0 || is_swept {
            return Ok(None);
        }
        let Some((_, name)) = parse_subkey(&subkey) else { return Ok(Some((subkey, row))) };
        let Some(field) = self.row(key, &name)? else { return Ok(Some((subkey, row))) };
        let deadline = field.deadline().postponed(self.lead);
        let now = || self.now(GlobalKey::new(self.namespace(), key).as_bytes());
        Ok(Some(match deadline == field.deadline() || field.is_expired_at(now().unix_ms()) {
            true => (subkey, field),
            false => (deadlines::subkey(deadline.at_ms, &name[MEMBER_AT..]), field),
        }))
    }

    /// A key's record. That of a hash summarizes the deadlines that its fields get.
    fn summarized(&self, key: &Bytes, record: &Record) -> Result<Record, StorageError> {
        let may_move = self.lead.0 > 0 && record.deadlines().count > 0;
        let Some(header) = may_move.then(|| record.header()).flatten() else {
            return Ok(record.clone());
        };
        let mut summary = Deadlines::default();
        for found in self.rows(key, Bytes::from_static(&[BY_DEADLINE])) {
            let (subkey, row) = found?;
            if !subkey.starts_with(&[BY_DEADLINE]) {
                break;
            }
            let copied = self.copied_row((key, &header), subkey, row)?;
            if let Some((at_ms, _)) = copied.and_then(|(subkey, _)| parse_subkey(&subkey)) {
                summary.replace(0, at_ms);
            }
        }
        Ok(Record {
            value: Header { fields: summary.encode(), ..header }.encode(),
            ..record.clone()
        })
    }

    fn namespace(&self) -> NamespaceId {
        NamespaceId(self.shard.id)
    }

    /// The strings and the headers that remain.
    fn keys(&self) -> impl Iterator<Item = Result<(Bytes, Record), StorageError>> {
        let range = global_range(self.namespace(), &self.rest);
        let ranges = user_ranges(self.namespace(), range, self.shard.has_rows);
        let all = ranges.into_iter().flat_map(|range| self.scan(&range));
        all.filter(|found| !found.as_ref().is_ok_and(|(_, it)| it.kind == Kind::Row))
    }

    /// The live records of a range of global keys, under their user keys.
    fn scan(&self, range: &KeyRange) -> Entries<'_, StorageError> {
        Box::new(self.view.scan(Family::Data, range, false).filter_map(|row| {
            let live = row.and_then(|(key, stored)| {
                Ok(self.live(&key, stored)?.map(|record| (key.slice(PREFIX_BYTES..), record)))
            });
            live.transpose()
        }))
    }

    /// The time at which a global key is read.
    fn now(&self, global: &[u8]) -> Timestamp {
        let extents = &self.shard.extents;
        let after = extents.partition_point(|extent| *extent.start <= *global);
        Timestamp(extents.get(after.saturating_sub(1)).map_or(0, |extent: &Extent| extent.now))
    }

    fn live(&self, global: &[u8], stored: Bytes) -> Result<Option<Record>, StorageError> {
        let now = self.now(global);
        let is_live = |it: &Record| !it.tombstone && (it.kind == Kind::Row || !it.is_expired(now));
        Ok(Some(decode(stored)?).filter(is_live).map(|it| it.with_clock_lead(|| self.lead)))
    }

    fn deferred(&self, owner: &[u8]) -> Option<Deferred<'_>> {
        let (region, rows) = self.uploads.iter().find(|(_, rows)| rows.key == owner)?;
        Some(Deferred { region: *region, namespace: self.namespace(), rows })
    }

    /// The rows of a collection from a subkey on, even those that its header hides.
    fn rows(&self, owner: &[u8], start: Bytes) -> Entries<'_, StorageError> {
        let prefix = row_key(owner, &[]);
        let keys = KeyRange { start: row_key(owner, &start), end: prefix_end(&prefix) };
        let rows = self.scan(&global_range(self.namespace(), &keys));
        let stored =
            Box::new(rows.map(move |row| row.map(|(key, row)| (key.slice(prefix.len()..), row))));
        let Some(deferred) = self.deferred(owner) else { return stored };
        deferred.overlay(self.view.as_ref(), (KeyRange::from(start), false), stored, |chunk| chunk)
    }

    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, StorageError> {
        if let Some(deferred) = self.deferred(owner)
            && let Some(written) = deferred.get(self.view.as_ref(), subkey)?
        {
            return Ok(written);
        }
        let global = GlobalKey::new(self.namespace(), &row_key(owner, subkey));
        match self.view.get(Family::Data, global.as_bytes())? {
            Some(stored) => self.live(global.as_bytes(), stored),
            None => Ok(None),
        }
    }
}
