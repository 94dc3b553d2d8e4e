//! An open stream: its entries, and the counters from which a group's lag follows.

use super::format::{self, GroupRow, State};
use super::id::StreamId;
use crate::collection::{Collection, corrupt};
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply};
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::ops::RangeInclusive;

/// A copy of a stream's header. Changes take effect with [`Stream::save`].
#[derive(Clone)]
pub(crate) struct Stream {
    pub(crate) collection: Collection,
    pub(crate) state: State,
}

/// An id, and the encoded fields.
pub(super) type Entry = (StreamId, Bytes);

/// The entries that a trim keeps.
#[derive(Clone, Copy)]
pub(super) enum Keep {
    Newest(u64),
    From(StreamId),
}

pub(super) fn entry_reply((id, fields): Entry) -> Result<Reply, Abort> {
    Ok(Reply::Array(vec![id.into(), Reply::bulks(format::decode_entry(fields)?)]))
}

/// Collects an array within the memory limit.
pub(super) fn array(
    db: &Db,
    items: impl Iterator<Item = Result<Reply, Abort>>,
) -> Result<Reply, Abort> {
    let mut bytes = 0;
    let items = items.map(|item| {
        let item = item?;
        bytes += item.size();
        db.check_size(bytes).map(|()| item)
    });
    items.collect::<Result<_, _>>().map(Reply::Array)
}

impl Stream {
    pub(crate) fn open(db: &mut Db, key: &Bytes) -> Outcome<Option<Stream>> {
        let Some(collection) = db.open(key, Kind::Stream)? else {
            return Ok(None);
        };
        Ok(Some(Stream { state: State::decode(collection.fields.clone())?, collection }))
    }

    pub(crate) fn create(db: &mut Db, key: &Bytes) -> Result<Stream, Abort> {
        Ok(Stream { collection: db.create(key, Kind::Stream)?, state: State::default() })
    }

    pub(crate) fn save(&mut self, db: &mut Db) -> Result<(), Abort> {
        self.collection.fields = self.state.encode();
        db.save(&self.collection)
    }

    pub(crate) fn len(&self) -> u64 {
        self.collection.count
    }

    /// A number for a new group or consumer.
    pub(super) fn new_number(&mut self) -> u64 {
        self.state.last_number += 1;
        self.state.last_number
    }

    pub(super) fn entry(&self, db: &Db, id: StreamId) -> Result<Option<Bytes>, Abort> {
        match self.len() > 0 && (self.state.first..=self.state.top).contains(&id) {
            true => db.row(&self.collection, &self.state.entry_key(id)),
            false => Ok(None),
        }
    }

    pub(super) fn entries<'a>(
        &self,
        db: &'a Db,
        ids: RangeInclusive<StreamId>,
        is_reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Entry, Abort>> + 'a> {
        let rows = db.rows(&self.collection, self.state.entry_keys(ids), is_reverse);
        Box::new(rows.map(|row| row.and_then(|(key, fields)| Ok((format::id_of(&key)?, fields)))))
    }

    /// The id of an entry that must exist, by its distance from one end.
    fn nth_id(&self, db: &Db, distance: u64, is_reverse: bool) -> Result<StreamId, Abort> {
        let mut entries = self.entries(db, StreamId::ALL, is_reverse);
        let mut next = || entries.next().unwrap_or_else(|| Err(corrupt("stream length")));
        for _ in 0..distance {
            next()?;
        }
        Ok(next()?.0)
    }

    /// Adds an entry whose id is greater than `top`. It leaves `entries_added` to the caller.
    pub(crate) fn push(&mut self, db: &mut Db, id: StreamId, fields: Bytes) -> Result<(), Abort> {
        if self.len() == 0 {
            self.state.first = id;
            self.state.generation += u64::from(id <= self.state.last);
        }
        (self.state.top, self.state.last) = (id, self.state.last.max(id));
        self.collection.count += 1;
        db.put_row(&self.collection, self.state.entry_key(id), fields)
    }

    /// Sets the last id, which must not be smaller than `top`.
    pub(crate) fn set_last(&mut self, id: StreamId) {
        if self.len() == 0 && id < self.state.last {
            self.state.generation += 1;
        }
        self.state.last = id;
    }

    /// Returns the number of entries that existed.
    pub(super) fn delete(&mut self, db: &mut Db, ids: &[StreamId]) -> Result<u64, Abort> {
        let before = self.len();
        for &id in ids {
            if self.entry(db, id)?.is_some() {
                db.delete_row(&self.collection, self.state.entry_key(id))?;
                self.collection.count -= 1;
                self.state.max_deleted = self.state.max_deleted.max(id);
            }
        }
        if self.len() == 0 {
            (self.state.first, self.state.top) = Default::default();
            return Ok(before);
        }
        if ids.contains(&self.state.first) {
            self.state.first = self.nth_id(db, 0, false)?;
        }
        if ids.contains(&self.state.top) {
            self.state.top = self.nth_id(db, 0, true)?;
        }
        Ok(before - self.len())
    }

    /// Removes at most `limit` of the oldest entries, and returns their number.
    pub(super) fn trim(&mut self, db: &mut Db, keep: Keep, limit: u64) -> Result<u64, Abort> {
        let (removed, first) = match keep {
            Keep::Newest(count) => (self.len().saturating_sub(count).min(limit), None),
            Keep::From(id) if id <= self.state.first => (0, None),
            Keep::From(id) if id > self.state.top => (self.len().min(limit), None),
            Keep::From(id) => self.count_before(db, id, limit)?,
        };
        if removed == 0 {
            return Ok(0);
        }
        let mut keys = self.state.entry_keys(StreamId::ALL);
        let kept = self.len().saturating_sub(removed);
        if kept == 0 {
            (self.state.first, self.state.top) = Default::default();
        } else {
            self.state.first = match first {
                Some(first) => first,
                None if kept < removed => self.nth_id(db, kept - 1, true)?,
                None => self.nth_id(db, removed, false)?,
            };
            keys.end = self.state.entry_key(self.state.first);
        }
        db.discard_rows(&self.collection, keys);
        self.collection.count = kept;
        Ok(removed)
    }

    /// Counts up to `limit` entries with ids below `end`, and finds the entry that follows them.
    fn count_before(
        &self,
        db: &Db,
        end: StreamId,
        limit: u64,
    ) -> Result<(u64, Option<StreamId>), Abort> {
        for (count, entry) in (0..).zip(self.entries(db, StreamId::ALL, false)) {
            let (id, _) = entry?;
            if id >= end || count == limit {
                return Ok((count, Some(id)));
            }
        }
        Err(corrupt("stream length"))
    }

    /// Whether `XDEL` may have removed an entry with this id or a greater one.
    fn has_gaps_from(&self, id: StreamId) -> bool {
        let deleted = self.state.max_deleted;
        self.len() > 0 && deleted != StreamId::MIN && id <= deleted
    }

    /// The number of entries that were ever added up to this id, if the header is enough to know it.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let State { first, last, max_deleted, entries_added, .. } = self.state;
        if entries_added == 0 || (self.len() == 0 && id <= last) {
            return Some(entries_added);
        }
        if id > last || (id != StreamId::MIN && id < max_deleted) {
            return None;
        }
        if id == last {
            return Some(entries_added);
        }
        let removed = entries_added.saturating_sub(self.len());
        (max_deleted < first && id <= first).then(|| removed + u64::from(id == first))
    }

    /// Moves a group to the next entry, which has this id.
    pub(super) fn advance(&self, group: &mut GroupRow, id: StreamId) {
        let previous = std::mem::replace(&mut group.last_delivered, id);
        match group.entries_read {
            Some(read) if previous >= self.state.first && !self.has_gaps_from(previous) => {
                group.entries_read = Some(read.saturating_add(1))
            }
            _ if self.state.entries_added > 0 => group.entries_read = self.added_up_to(id),
            _ => {}
        }
    }

    /// The number of entries that a group has yet to read, if it is known.
    pub(super) fn lag(&self, group: &GroupRow) -> Option<i64> {
        let read = match group.entries_read {
            _ if self.state.entries_added == 0 => 0,
            Some(read) if !self.has_gaps_from(group.last_delivered) => read,
            _ => self.added_up_to(group.last_delivered)?,
        };
        Some(self.state.entries_added.wrapping_sub(read) as i64)
    }
}
