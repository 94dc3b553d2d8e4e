//! Reads and changes one sorted set.
//!
//! # Invariants
//!
//! - Each member has one member row and one index row, with the same score.
//! - In a saved set, the bounds are those of the first and last members. Every read of the index stays within them, so
//!   it never passes the deleted rows that a queue leaves at either end. A header that an eventual write has
//!   touched has no bounds, and opening it seeks them.

use super::format::{Bounds, Entry, bound, decode_score, entry_of, index_key};
use crate::changes::Intent;
use crate::collection::{
    Collection, RowIter, corrupt, tag, tag::SORTED_BY_SCORE, tag::SORTED_MEMBER,
};
use crate::commands::ordered::End;
use crate::db::Db;
use crate::reply::{Abort, Outcome};
use bytes::Bytes;
use rdb_types::collection::{Kind, encode_score, member_subkey};
use std::ops::Range;

/// A count reads this many rows before it also tries the rows outside its range.
const SHORT_COUNT: usize = 32;

pub(super) struct SortedSet {
    pub(super) collection: Collection,
    bounds: Bounds,
    /// Whether a member at that bound has been removed.
    is_first_stale: bool,
    is_last_stale: bool,
    is_changed: bool,
}

impl SortedSet {
    pub(super) fn of(db: &Db, collection: Collection) -> Result<SortedSet, Abort> {
        let seek =
            |is_reverse| first_bound(db.rows(&collection, tag::all(SORTED_BY_SCORE), is_reverse));
        let bounds = match collection.count {
            0 => Bounds::default(),
            _ if collection.fields.is_empty() => Bounds { first: seek(false)?, last: seek(true)? },
            _ => Bounds::decode(&collection.fields).ok_or_else(|| corrupt("sorted set header"))?,
        };
        let (is_first_stale, is_last_stale, is_changed) = (false, false, false);
        Ok(SortedSet { collection, bounds, is_first_stale, is_last_stale, is_changed })
    }

    pub(super) fn open(db: &mut Db, key: &Bytes) -> Outcome<Option<SortedSet>> {
        Ok(db.open(key, Kind::SortedSet)?.map(|it| SortedSet::of(db, it)).transpose()?)
    }

    /// Starts a set that replaces the key's value. It must be given a member, and saved.
    pub(super) fn create(db: &mut Db, key: &Bytes) -> Result<SortedSet, Abort> {
        let collection = db.create(key, Kind::SortedSet)?;
        SortedSet::of(db, collection)
    }

    /// Replaces a key's value with distinct entries, and returns their number.
    pub(super) fn store(db: &mut Db, key: &Bytes, entries: &[Entry]) -> Result<usize, Abort> {
        if !entries.is_empty() {
            SortedSet::create(db, key)?.fill(db, entries)?;
        } else if db.exists(key)? {
            db.delete(key)?;
        }
        Ok(entries.len())
    }

    /// Adds new members, and saves.
    pub(super) fn fill(mut self, db: &mut Db, entries: &[Entry]) -> Result<(), Abort> {
        entries.iter().try_for_each(|(member, score)| {
            self.put(db, member, None, *score, Intent::Overwrite)
        })?;
        self.save(db)
    }

    /// Writes the header if a member has changed.
    pub(super) fn save(mut self, db: &mut Db) -> Result<(), Abort> {
        if !self.is_changed {
            return Ok(());
        }
        if self.is_first_stale && self.len() > 0 {
            self.bounds.first = self.find_bound(db, End::Front)?;
        }
        if self.is_last_stale && self.len() > 0 {
            self.bounds.last = self.find_bound(db, End::Back)?;
        }
        self.collection.fields = self.bounds.encode();
        db.save(&self.collection)
    }

    fn find_bound(&self, db: &Db, end: End) -> Result<Bytes, Abort> {
        first_bound(self.index(db, self.whole(), end))
    }

    pub(super) fn len(&self) -> u64 {
        self.collection.count
    }

    /// The range of all index rows.
    pub(super) fn whole(&self) -> Range<Bytes> {
        self.bounds.range()
    }

    /// The score of all members, if they have the same.
    pub(super) fn only_score(&self) -> Result<Option<f64>, Abort> {
        let (lowest, highest) = (entry_of(&self.bounds.first)?.1, entry_of(&self.bounds.last)?.1);
        Ok((lowest == highest).then_some(lowest))
    }

    pub(super) fn score(&self, db: &Db, member: &[u8]) -> Result<Option<f64>, Abort> {
        score_of(db, &self.collection, member)
    }

    /// Sets the score of a member, which had the score `old` or is new.
    pub(super) fn put(
        &mut self,
        db: &mut Db,
        member: &[u8],
        old: Option<f64>,
        score: f64,
        intent: Intent,
    ) -> Result<(), Abort> {
        db.check_element(member)?;
        if let Some(old) = old {
            self.unindex(db, member, old)?;
        }
        let key = index_key(score, member);
        let (at, is_only) = (bound(&key), self.len() == 0);
        if is_only || at < self.bounds.first {
            (self.bounds.first, self.is_first_stale) = (at.clone(), false);
        }
        if is_only || at > self.bounds.last {
            (self.bounds.last, self.is_last_stale) = (at, false);
        }
        self.collection.count += 1;
        self.is_changed = true;
        db.put_row(&self.collection, key, Bytes::new())?;
        let score = Bytes::copy_from_slice(&encode_score(score));
        db.write_row(&self.collection, member_subkey(SORTED_MEMBER, member), score, intent)
    }

    /// Removes a member that has this score.
    pub(super) fn remove(&mut self, db: &mut Db, member: &[u8], score: f64) -> Result<(), Abort> {
        self.unindex(db, member, score)?;
        db.delete_row(&self.collection, member_subkey(SORTED_MEMBER, member))
    }

    /// Removes a member that only another store can have.
    pub(super) fn remove_absent(&mut self, db: &mut Db, member: &[u8]) -> Result<(), Abort> {
        if !db.merges() {
            return Ok(());
        }
        self.is_changed = true;
        db.delete_row(&self.collection, member_subkey(SORTED_MEMBER, member))
    }

    fn unindex(&mut self, db: &mut Db, member: &[u8], score: f64) -> Result<(), Abort> {
        let key = index_key(score, member);
        self.is_first_stale |= bound(&key) == self.bounds.first;
        self.is_last_stale |= bound(&key) == self.bounds.last;
        self.collection.count = self.len().checked_sub(1).ok_or_else(|| corrupt("sorted set"))?;
        self.is_changed = true;
        db.delete_row(&self.collection, key)
    }

    /// Lazily reads a range of the index, starting at one end of it.
    pub(super) fn index<'a>(&self, db: &'a Db, range: Range<Bytes>, from: End) -> RowIter<'a> {
        let whole = self.whole();
        let range = range.start.max(whole.start)..range.end.min(whole.end);
        db.rows(&self.collection, range, from == End::Back)
    }

    /// The entries at `positions` of a range, counted from one end of it.
    pub(super) fn entries(
        &self,
        db: &Db,
        range: Range<Bytes>,
        from: End,
        positions: Range<u64>,
    ) -> Result<Vec<Entry>, Abort> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if positions.is_empty() || positions.start >= self.len() {
            return Ok(entries);
        }
        let (range, positions) = self.skip(db, range, from, positions);
        for (position, row) in (0..positions.end).zip(self.index(db, range, from)) {
            let (key, _) = row?;
            if position >= positions.start {
                bytes += key.len() + size_of::<Entry>();
                db.check_size(bytes)?;
                entries.push(entry_of(&key)?);
            }
        }
        Ok(entries)
    }

    /// Narrows a range so that `positions` start at its end `from`, if the store can find that point without counting.
    fn skip(
        &self,
        db: &Db,
        range: Range<Bytes>,
        from: End,
        positions: Range<u64>,
    ) -> (Range<Bytes>, Range<u64>) {
        if positions.start == 0 {
            return (range, positions);
        }
        let Some(keys) = db.subkeys(&self.collection, SORTED_BY_SCORE) else {
            db.storage.report_counted(&self.collection.key, SORTED_BY_SCORE, positions.start);
            return (range, positions);
        };
        let key_at = |rank| keys.get(rank).map(Bytes::copy_from_slice);
        let skipped = positions.start as usize;
        let rest = match from {
            End::Front => key_at(keys.rank(&range.start) + skipped).map(|start| start..range.end),
            End::Back => {
                let end = keys.rank(&range.end).checked_sub(skipped).and_then(key_at);
                end.map(|end| range.start..end)
            }
        };
        (rest.unwrap_or_default(), 0..positions.end - positions.start)
    }

    /// The entries with these ranks, counted from `from`. They are read from the nearer end.
    pub(super) fn ranked(
        &self,
        db: &Db,
        ranks: Range<u64>,
        from: End,
    ) -> Result<Vec<Entry>, Abort> {
        let mirrored = End::Back.positions(ranks.clone(), self.len());
        if ranks.start <= mirrored.start {
            return self.entries(db, self.whole(), from, ranks);
        }
        let opposite = if from == End::Front { End::Back } else { End::Front };
        let mut entries = self.entries(db, self.whole(), opposite, mirrored)?;
        entries.reverse();
        Ok(entries)
    }

    /// The two ranges of the index that lie outside this one.
    pub(super) fn outside(&self, range: &Range<Bytes>) -> [Range<Bytes>; 2] {
        let whole = self.whole();
        [whole.start..range.start.clone(), range.end.clone()..whole.end]
    }

    /// Counts the members in a range.
    pub(super) fn count(&self, db: &Db, range: Range<Bytes>) -> Result<u64, Abort> {
        if self.outside(&range).iter().all(Range::is_empty) {
            return Ok(self.len());
        }
        if let Some(keys) = db.subkeys(&self.collection, SORTED_BY_SCORE) {
            return Ok(keys.rank(&range.end).saturating_sub(keys.rank(&range.start)) as u64);
        }
        let count = self.count_rows(db, range)?;
        let rows = 2 * count.min(self.len().saturating_sub(count));
        db.storage.report_counted(&self.collection.key, SORTED_BY_SCORE, rows);
        Ok(count)
    }

    /// Reads the rows inside and outside a range by turns, until either side ends.
    fn count_rows(&self, db: &Db, range: Range<Bytes>) -> Result<u64, Abort> {
        let mut outside =
            self.outside(&range).into_iter().flat_map(|range| self.index(db, range, End::Front));
        let (mut inside_count, mut outside_count) = (0, 0);
        for row in self.index(db, range, End::Front) {
            row?;
            inside_count += 1;
            if inside_count > SHORT_COUNT {
                match outside.next().transpose()? {
                    Some(_) => outside_count += 1,
                    None => return Ok(self.len().saturating_sub(outside_count)),
                }
            }
        }
        Ok(inside_count as u64)
    }

    /// Removes and returns up to `count` entries, and saves.
    pub(super) fn pop(mut self, db: &mut Db, end: End, count: u64) -> Result<Vec<Entry>, Abort> {
        let entries = self.ranked(db, 0..count.min(self.len()), end)?;
        if self.is_cheaper_to_rebuild(entries.len() as u64) {
            let kept = self.ranked(db, entries.len() as u64..self.len(), end)?;
            self.rebuild(db, &kept)?;
        } else {
            entries.iter().try_for_each(|(member, score)| self.remove(db, member, *score))?;
            self.save(db)?;
        }
        Ok(entries)
    }

    /// Whether writing the other members anew costs much less than deleting `removed` of them.
    pub(super) fn is_cheaper_to_rebuild(&self, removed: u64) -> bool {
        removed > 1024 && removed > self.len().saturating_sub(removed)
    }

    /// Replaces the set with some of its entries, and keeps its expiry.
    pub(super) fn rebuild(self, db: &mut Db, kept: &[Entry]) -> Result<(), Abort> {
        if kept.is_empty() {
            return db.delete(&self.collection.key);
        }
        let mut new = SortedSet::create(db, &self.collection.key)?;
        new.collection.expiry = self.collection.expiry;
        new.fill(db, kept)
    }
}

pub(super) fn score_of(db: &Db, set: &Collection, member: &[u8]) -> Result<Option<f64>, Abort> {
    let row = db.row(set, &member_subkey(SORTED_MEMBER, member))?;
    row.map(|score| decode_score(&score)).transpose()
}

fn first_bound(mut index: RowIter<'_>) -> Result<Bytes, Abort> {
    Ok(bound(&index.next().ok_or_else(|| corrupt("sorted set"))??.0))
}
