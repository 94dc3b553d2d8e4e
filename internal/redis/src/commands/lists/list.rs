//! The stored form of a list.
//!
//! ```text
//! header fields   head u64
//! row             'l', index u64  ->  item
//! ```
//!
//! Integers are big endian. The item at position `n` has the index `head + n`.
//!
//! # Invariants
//!
//! - Each index in `head..head + count` has a row. No other row is read, so reads never pass the rows of popped items.

use crate::collection::{Collection, corrupt, tag::LIST_ITEM};
use crate::commands::ordered::End;
use crate::db::Db;
use crate::reply::{Abort, Outcome};
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::ops::Range;

/// The head of a new list.
const ORIGIN: u64 = 1 << 63;
/// No count, and no distance of the head from its origin, reaches this. Sums of them cannot overflow.
const UNREACHABLE: u64 = 1 << 61;
/// A longer run of rows is discarded instead of being deleted row by row.
const MAX_DELETES: u64 = 64;

pub(crate) struct List {
    collection: Collection,
    head: u64,
}

impl List {
    pub(crate) fn of(collection: Collection) -> Result<List, Abort> {
        let head = match collection.count {
            0 => Some(ORIGIN),
            1..UNREACHABLE => collection.fields[..].try_into().ok().map(u64::from_be_bytes),
            _ => None,
        };
        let head = head.filter(|head| head.abs_diff(ORIGIN) < UNREACHABLE);
        Ok(List { head: head.ok_or_else(|| corrupt("list header"))?, collection })
    }

    pub(super) fn open(db: &mut Db, key: &Bytes) -> Outcome<Option<List>> {
        Ok(db.open(key, Kind::List)?.map(List::of).transpose()?)
    }

    pub(super) fn open_or_create(db: &mut Db, key: &Bytes) -> Outcome<List> {
        Ok(List::of(db.open_or_create(key, Kind::List)?)?)
    }

    pub(in crate::commands) fn save(mut self, db: &mut Db) -> Result<(), Abort> {
        self.collection.fields = Bytes::copy_from_slice(&self.head.to_be_bytes());
        db.save(&self.collection)
    }

    pub(super) fn len(&self) -> u64 {
        self.collection.count
    }

    fn subkey(&self, position: u64) -> Bytes {
        [&[LIST_ITEM][..], &(self.head + position).to_be_bytes()].concat().into()
    }

    /// The position of the first item at or after a row. The row itself may have left the list.
    pub(crate) fn position_from(&self, subkey: &[u8]) -> Option<u64> {
        let index = u64::from_be_bytes(subkey.strip_prefix(&[LIST_ITEM])?.try_into().ok()?);
        Some(index.saturating_sub(self.head).min(self.len()))
    }

    pub(crate) fn subkeys(&self, positions: Range<u64>) -> Range<Bytes> {
        self.subkey(positions.start)..self.subkey(positions.end)
    }

    pub(super) fn get(&self, db: &Db, position: u64) -> Result<Bytes, Abort> {
        db.row(&self.collection, &self.subkey(position))?.ok_or_else(|| corrupt("list"))
    }

    pub(super) fn set(&self, db: &mut Db, position: u64, item: Bytes) -> Result<(), Abort> {
        db.put_row(&self.collection, self.subkey(position), item)
    }

    /// Reads a range of items, starting at one end of it.
    pub(in crate::commands) fn items(
        &self,
        db: &Db,
        range: Range<u64>,
        from: End,
    ) -> Result<Vec<Bytes>, Abort> {
        let len = (range.end - range.start) as usize;
        if len == 1 {
            return Ok(vec![self.get(db, range.start)?]);
        }
        let (subkeys, is_reverse) = (self.subkeys(range), from == End::Back);
        let copy = |_: &[u8], item: &[u8]| Bytes::copy_from_slice(item);
        let items = db.collect_with(&self.collection, subkeys, is_reverse, len, copy)?;
        if items.len() == len { Ok(items) } else { Err(corrupt("list")) }
    }

    /// Lazily finds the positions of an item among the `within` items nearest to an end.
    pub(super) fn find<'a>(
        &self,
        db: &'a Db,
        item: &'a [u8],
        from: End,
        within: u64,
    ) -> impl Iterator<Item = Result<u64, Abort>> + use<'a> {
        let (len, within) = (self.len(), within.min(self.len()));
        let subkeys = self.subkeys(from.positions(0..within, len));
        let rows = (0..within).zip(db.rows(&self.collection, subkeys, from == End::Back));
        rows.filter_map(move |(at, row)| {
            let position = from.positions(at..at + 1, len).start;
            row.map(|(_, found)| (found == item).then_some(position)).transpose()
        })
    }

    pub(in crate::commands) fn push(
        &mut self,
        db: &mut Db,
        end: End,
        item: Bytes,
    ) -> Result<(), Abort> {
        self.insert(db, if end == End::Front { 0 } else { self.len() }, item)
    }

    /// Inserts an item, and shifts the shorter side.
    pub(super) fn insert(&mut self, db: &mut Db, position: u64, item: Bytes) -> Result<(), Abort> {
        db.check_element(&item)?;
        if position < self.len() - position {
            self.shift(db, 0..position, -1)?;
            self.head -= 1;
        } else {
            self.shift(db, position..self.len(), 1)?;
        }
        self.collection.count += 1;
        self.set(db, position, item)
    }

    fn shift(&self, db: &mut Db, range: Range<u64>, by: i64) -> Result<(), Abort> {
        let head = self.head.saturating_add_signed(by);
        let shifted = List { collection: self.collection.clone(), head };
        let items = self.items(db, range.clone(), End::Front)?;
        range.zip(items).try_for_each(|(position, item)| shifted.set(db, position, item))
    }

    /// Removes and returns up to `count` items.
    pub(super) fn pop(&mut self, db: &mut Db, end: End, count: u64) -> Result<Vec<Bytes>, Abort> {
        let count = count.min(self.len());
        let items = self.items(db, end.positions(0..count, self.len()), end)?;
        self.trim(db, end, count).map(|()| items)
    }

    /// Removes `count` items without reading them.
    pub(super) fn trim(&mut self, db: &mut Db, end: End, count: u64) -> Result<(), Abort> {
        let mut range = end.positions(0..count, self.len());
        if count > MAX_DELETES {
            db.discard_rows(&self.collection, self.subkeys(range));
        } else {
            range.try_for_each(|at| db.delete_row(&self.collection, self.subkey(at)))?;
        }
        self.head += if end == End::Front { count } else { 0 };
        self.collection.count -= count;
        Ok(())
    }

    /// Removes the items at ascending positions. The longest run of other items stays, and the rest close up to it.
    pub(super) fn remove(&mut self, db: &mut Db, positions: &[u64]) -> Result<(), Abort> {
        let len = self.len();
        let run = |n: usize| {
            let start = n.checked_sub(1).map_or(0, |before| positions[before] + 1);
            start..positions.get(n).copied().unwrap_or(len)
        };
        let longest = (0..=positions.len()).max_by_key(|&n| run(n).end - run(n).start).unwrap_or(0);
        // Nearer runs go first, so that no item is overwritten before it is read.
        for n in (0..longest).rev().chain(longest + 1..=positions.len()) {
            self.shift(db, run(n), longest as i64 - n as i64)?;
        }
        self.trim(db, End::Front, longest as u64)?;
        self.trim(db, End::Back, (positions.len() - longest) as u64)
    }
}
