//! An open consumer group: its consumers and its pending entries.
//!
//! # Invariants
//!
//! - Each pending entry has one index row, under its consumer. Both [`PendingList`]s count it.
//! - After [`Group::save`], `lowest` is the id of a list's first entry, so that a seek passes no acknowledged rows
//!   before it.

use super::format::{self, ConsumerRow, GroupRow, PendingList, PendingRow, WHOLE_GROUP};
use super::id::StreamId;
use super::stream::Stream;
use crate::collection::{corrupt, tag};
use crate::db::Db;
use crate::reply::{Abort, Outcome};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// A consumer that receives nothing records that it was seen at most this often. Each write wakes the blocked
/// consumers, which would otherwise wake each other forever.
const SEEN_INTERVAL_MS: i64 = 10_000;
/// A deleted consumer with more pending entries than this leaves them as orphans, which costs no writes.
const MAX_DELETED_AT_ONCE: u64 = 1000;

/// A copy of a group's row and of its stream's header. Changes take effect with [`Group::save`].
pub(crate) struct Group {
    pub(crate) stream: Stream,
    pub(crate) name: Bytes,
    pub(crate) row: GroupRow,
    /// `None` in a new group.
    saved_row: Option<GroupRow>,
    changed_consumers: BTreeMap<Bytes, ConsumerRow>,
    /// The numbers of the consumers whose first pending entry was removed, and [`WHOLE_GROUP`] if the group's was.
    stale_bounds: BTreeSet<u64>,
}

type PendingIter<'a> = Box<dyn Iterator<Item = Result<(StreamId, PendingRow), Abort>> + 'a>;

impl PendingList {
    fn add(&mut self, id: StreamId) {
        self.lowest = if self.count == 0 { id } else { self.lowest.min(id) };
        self.count += 1;
    }

    /// Returns whether the entry was the first.
    fn remove(&mut self, id: StreamId) -> bool {
        self.count = self.count.saturating_sub(1);
        id == self.lowest
    }
}

impl Group {
    /// Returns `None` if the key or the group is missing.
    pub(crate) fn open(db: &mut Db, key: &Bytes, name: &Bytes) -> Outcome<Option<Group>> {
        let Some(stream) = Stream::open(db, key)? else {
            return Ok(None);
        };
        let row = db.row(&stream.collection, &format::group_key(name))?;
        Ok(row.map(GroupRow::decode).transpose()?.map(|row| Group::of(stream, name, row)))
    }

    pub(super) fn of(stream: Stream, name: &Bytes, row: GroupRow) -> Group {
        let (changed_consumers, stale_bounds) = Default::default();
        let (name, saved_row) = (name.clone(), Some(row.clone()));
        Group { stream, name, row, saved_row, changed_consumers, stale_bounds }
    }

    /// Starts a group with a name that is not in use.
    pub(crate) fn create(mut stream: Stream, name: &Bytes) -> Group {
        stream.state.groups += 1;
        let row = GroupRow { number: stream.new_number(), ..GroupRow::default() };
        Group { saved_row: None, ..Group::of(stream, name, row) }
    }

    pub(super) fn destroy(mut self, db: &mut Db) -> Result<(), Abort> {
        db.delete_row(&self.stream.collection, format::group_key(&self.name))?;
        for tag in [tag::STREAM_CONSUMER, tag::STREAM_PENDING] {
            db.discard_rows(&self.stream.collection, format::keys_of_group(tag, self.row.number));
        }
        self.stream.state.groups = self.stream.state.groups.saturating_sub(1);
        self.stream.save(db)
    }

    /// Writes nothing if nothing has changed.
    pub(crate) fn save(mut self, db: &mut Db) -> Result<(), Abort> {
        if self.stale_bounds.contains(&WHOLE_GROUP) {
            self.raise_lowest(db)?;
        }
        let is_row_changed = self.saved_row.as_ref() != Some(&self.row);
        if !is_row_changed && self.changed_consumers.is_empty() {
            return Ok(());
        }
        let of = &self.stream.collection;
        for (name, mut consumer) in self.changed_consumers.clone() {
            if self.stale_bounds.contains(&consumer.number)
                && let Some(first) = self.ids_of(db, &consumer, StreamId::ALL).next()
            {
                consumer.pending.lowest = first?;
            }
            db.put_row(of, format::consumer_key(self.row.number, &name), consumer.encode())?;
        }
        if is_row_changed {
            db.put_row(of, format::group_key(&self.name), self.row.encode())?;
        }
        self.stream.save(db)
    }

    /// Moves the group's lower bound to its first pending entry, and discards the orphans before it.
    fn raise_lowest(&mut self, db: &mut Db) -> Result<(), Abort> {
        let ids = self.row.pending.lowest..=StreamId::MAX;
        let mut passed = format::pending_keys(self.row.number, WHOLE_GROUP, ids);
        let first = self.pending(db, StreamId::ALL, false).next().transpose()?;
        if let Some((id, _)) = first {
            self.row.pending.lowest = id;
            passed.end = self.pending_key(WHOLE_GROUP, id);
        }
        if self.row.has_orphans {
            db.discard_rows(&self.stream.collection, passed);
            self.row.has_orphans = first.is_some();
        }
        Ok(())
    }

    pub(crate) fn consumer(&self, db: &Db, name: &[u8]) -> Result<Option<ConsumerRow>, Abort> {
        if let Some(changed) = self.changed_consumers.get(name) {
            return Ok(Some(*changed));
        }
        let row = db.row(&self.stream.collection, &format::consumer_key(self.row.number, name))?;
        row.map(ConsumerRow::decode).transpose()
    }

    /// The saved consumers, by name.
    pub(super) fn consumers(&self, db: &Db) -> Result<Vec<(Bytes, ConsumerRow)>, Abort> {
        let keys = format::keys_of_group(tag::STREAM_CONSUMER, self.row.number);
        let rows =
            db.collect_rows(&self.stream.collection, keys, false, self.row.consumers as usize)?;
        rows.into_iter()
            .map(|(key, row)| Ok((format::split_key::<1>(key)?.1, ConsumerRow::decode(row)?)))
            .collect()
    }

    /// A consumer to change. It is created if it is missing.
    pub(crate) fn consumer_mut(
        &mut self,
        db: &Db,
        name: &Bytes,
    ) -> Result<&mut ConsumerRow, Abort> {
        let consumer = match self.consumer(db, name)? {
            Some(consumer) => consumer,
            None => {
                db.check_element(name)?;
                self.row.consumers += 1;
                let (number, pending) = (self.stream.new_number(), PendingList::default());
                ConsumerRow { number, seen_ms: db.now.wall_ms(), active_ms: None, pending }
            }
        };
        Ok(self.changed_consumers.entry(name.clone()).or_insert(consumer))
    }

    /// Records a consumer's attempt to read or claim. The caller does this after its other changes.
    pub(super) fn see(&mut self, db: &Db, name: &Bytes, is_active: bool) -> Result<(), Abort> {
        let is_recent =
            |it: ConsumerRow| db.now.wall_ms().saturating_sub(it.seen_ms) < SEEN_INTERVAL_MS;
        let is_idle =
            self.changed_consumers.is_empty() && self.saved_row.as_ref() == Some(&self.row);
        if is_idle && self.consumer(db, name)?.is_some_and(is_recent) {
            return Ok(());
        }
        let consumer = self.consumer_mut(db, name)?;
        consumer.seen_ms = db.now.wall_ms();
        consumer.active_ms = is_active.then_some(db.now.wall_ms()).or(consumer.active_ms);
        Ok(())
    }

    /// Deletes a consumer and its pending entries, and returns their number.
    pub(super) fn delete_consumer(&mut self, db: &mut Db, name: &Bytes) -> Result<u64, Abort> {
        let Some(consumer) = self.consumer(db, name)? else {
            return Ok(0);
        };
        let (of, PendingList { count, lowest }) = (&self.stream.collection, consumer.pending);
        if count <= MAX_DELETED_AT_ONCE {
            for id in self.ids_of(db, &consumer, StreamId::ALL).collect::<Vec<_>>() {
                db.delete_row(of, self.pending_key(WHOLE_GROUP, id?))?;
            }
        } else {
            self.row.has_orphans = true;
        }
        if count > 0 {
            let ids = lowest..=StreamId::MAX;
            db.discard_rows(of, format::pending_keys(self.row.number, consumer.number, ids));
            self.row.pending.count = self.row.pending.count.saturating_sub(count);
            self.stale_bounds.insert(WHOLE_GROUP);
        }
        self.row.consumers = self.row.consumers.saturating_sub(1);
        db.delete_row(of, format::consumer_key(self.row.number, name))?;
        Ok(count)
    }

    fn pending_key(&self, consumer: u64, id: StreamId) -> Bytes {
        format::pending_key(self.row.number, consumer, id)
    }

    fn has_consumer(&self, db: &Db, entry: &PendingRow) -> Result<bool, Abort> {
        Ok(self.consumer(db, &entry.consumer)?.is_some_and(|it| it.number == entry.consumer_number))
    }

    pub(crate) fn pending_entry(&self, db: &Db, id: StreamId) -> Result<Option<PendingRow>, Abort> {
        if self.row.pending.count == 0 || id < self.row.pending.lowest {
            return Ok(None);
        }
        let row = db.row(&self.stream.collection, &self.pending_key(WHOLE_GROUP, id))?;
        match row.map(PendingRow::decode).transpose()? {
            Some(entry) if self.has_consumer(db, &entry)? => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    /// The group's pending entries with these ids.
    pub(super) fn pending<'a>(
        &'a self,
        db: &'a Db,
        ids: RangeInclusive<StreamId>,
        is_reverse: bool,
    ) -> PendingIter<'a> {
        let PendingList { count, lowest } = self.row.pending;
        if count == 0 {
            return Box::new(std::iter::empty());
        }
        let ids = lowest.max(*ids.start())..=*ids.end();
        let keys = format::pending_keys(self.row.number, WHOLE_GROUP, ids);
        let mut known = BTreeMap::new();
        let mut decode = move |(key, row): (Bytes, Bytes)| {
            let entry = PendingRow::decode(row)?;
            let has_consumer = match known.get(&entry.consumer_number) {
                Some(known) => *known,
                None => self.has_consumer(db, &entry)?,
            };
            known.insert(entry.consumer_number, has_consumer);
            Ok(has_consumer.then_some((format::id_of(&key)?, entry)))
        };
        let rows = db.rows(&self.stream.collection, keys, is_reverse);
        let entries = rows.filter_map(move |row| row.and_then(&mut decode).transpose());
        Box::new(entries.take(count as usize))
    }

    fn ids_of<'a>(
        &self,
        db: &'a Db,
        consumer: &ConsumerRow,
        ids: RangeInclusive<StreamId>,
    ) -> Box<dyn Iterator<Item = Result<StreamId, Abort>> + 'a> {
        let PendingList { count, lowest } = consumer.pending;
        if count == 0 {
            return Box::new(std::iter::empty());
        }
        let ids = lowest.max(*ids.start())..=*ids.end();
        let keys = format::pending_keys(self.row.number, consumer.number, ids);
        let rows = db.rows(&self.stream.collection, keys, false).take(count as usize);
        Box::new(rows.map(|row| format::id_of(&row?.0)))
    }

    /// A consumer's pending entries with these ids.
    pub(super) fn pending_of<'a>(
        &'a self,
        db: &'a Db,
        consumer: &ConsumerRow,
        ids: RangeInclusive<StreamId>,
    ) -> PendingIter<'a> {
        Box::new(self.ids_of(db, consumer, ids).map(move |id| {
            let id = id?;
            let row = db.row(&self.stream.collection, &self.pending_key(WHOLE_GROUP, id))?;
            Ok((id, PendingRow::decode(row.ok_or_else(|| corrupt("pending entry"))?)?))
        }))
    }

    /// Makes an entry pending for a consumer. `old` is its current [`Group::pending_entry`].
    pub(crate) fn assign(
        &mut self,
        db: &mut Db,
        id: StreamId,
        old: Option<&PendingRow>,
        consumer: &Bytes,
        (delivered_ms, deliveries): (i64, u64),
    ) -> Result<(), Abort> {
        let is_new_owner = old.is_none_or(|old| old.consumer != consumer);
        match old {
            Some(old) if is_new_owner => self.unassign(db, id, old)?,
            Some(_) => {}
            None => self.row.pending.add(id),
        }
        let owner = self.consumer_mut(db, consumer)?;
        let consumer_number = owner.number;
        if is_new_owner {
            owner.pending.add(id);
            let key = self.pending_key(consumer_number, id);
            db.put_row(&self.stream.collection, key, Bytes::new())?;
        }
        let consumer = consumer.clone();
        let entry = PendingRow { consumer_number, delivered_ms, deliveries, consumer };
        db.put_row(&self.stream.collection, self.pending_key(WHOLE_GROUP, id), entry.encode())
    }

    fn unassign(&mut self, db: &mut Db, id: StreamId, entry: &PendingRow) -> Result<(), Abort> {
        if self.consumer_mut(db, &entry.consumer)?.pending.remove(id) {
            self.stale_bounds.insert(entry.consumer_number);
        }
        db.delete_row(&self.stream.collection, self.pending_key(entry.consumer_number, id))
    }

    pub(super) fn acknowledge(
        &mut self,
        db: &mut Db,
        id: StreamId,
        entry: &PendingRow,
    ) -> Result<(), Abort> {
        self.unassign(db, id, entry)?;
        if self.row.pending.remove(id) {
            self.stale_bounds.insert(WHOLE_GROUP);
        }
        db.delete_row(&self.stream.collection, self.pending_key(WHOLE_GROUP, id))
    }
}
