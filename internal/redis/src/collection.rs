//! Reads and writes the header and rows of a collection in a transaction.
//!
//! A command opens a [`Collection`], changes rows and `count`, and saves it. It must report its own errors before its
//! first write, because they undo nothing.

use crate::changes::{Intent, Needs, WRITE_OVERHEAD_BYTES};
use crate::db::Db;
use crate::reply::{Abort, Outcome};
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind, MEMBER_AT, member_subkey};
use rdb_types::key_set::KeySet;
use rdb_types::{Deadline, Expiry, Record, Timestamp};
use std::cmp::Ordering;
use std::ops::Range;

/// The first byte of a subkey. No two types share one.
pub(crate) mod tag {
    pub(crate) use rdb_types::collection::{
        HASH_FIELD, SET_MEMBER, SORTED_BY_SCORE, SORTED_MEMBER,
    };

    pub(crate) const LIST_ITEM: u8 = b'l';
    pub(crate) const STREAM_ENTRY: u8 = b'e';
    pub(crate) const STREAM_GROUP: u8 = b'g';
    pub(crate) const STREAM_CONSUMER: u8 = b'n';
    pub(crate) const STREAM_PENDING: u8 = b'p';

    /// Holds the deadline of a written field until the commit, which stores it in the field's row. It is the lowest tag.
    pub(crate) const UNCOMMITTED_DEADLINE: u8 = 0;

    pub(crate) fn deadline_of(subkey: &[u8]) -> bytes::Bytes {
        [&[UNCOMMITTED_DEADLINE], subkey].concat().into()
    }

    /// The subkeys with a tag.
    pub(crate) fn all(tag: u8) -> std::ops::Range<bytes::Bytes> {
        vec![tag].into()..vec![tag + 1].into()
    }
}

/// Subkeys and values, in order.
pub(crate) type RowIter<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Abort>> + 'a>;

/// A copy of a collection's header.
#[derive(Clone, Debug)]
pub(crate) struct Collection {
    pub(crate) key: Bytes,
    pub(crate) kind: Kind,
    /// It includes the fields of a hash that are due.
    pub(crate) count: u64,
    /// The type's own fields. They are empty in a new collection.
    pub(crate) fields: Bytes,
    pub(crate) expiry: Expiry,
    cleared_at: Timestamp,
}

/// The error for a header or row that cannot be decoded.
pub(crate) fn corrupt(what: &str) -> Abort {
    Abort::Rejected(format!("the stored {what} is corrupt"))
}

/// The least that a commit counts for `count` elements under `key`, if the elements have `bytes` in all.
pub(crate) fn commit_bytes(key: &[u8], kind: Kind, count: u64, bytes: usize) -> usize {
    let row = WRITE_OVERHEAD_BYTES + key.len();
    let (overhead, copies) = match kind {
        Kind::Hash | Kind::Set => (row + MEMBER_AT, 1),
        // The member's row and its index row each hold the score.
        Kind::SortedSet => (2 * (row + size_of::<f64>()) + MEMBER_AT + 1, 2),
        _ => (row, 1),
    };
    (count as usize).saturating_mul(overhead).saturating_add(copies * bytes)
}

/// Fails if one commit cannot write the elements. A command that stores its result calls this before and while it reads.
pub(crate) fn check_result(key: &[u8], kind: Kind, count: u64, bytes: usize) -> Result<(), Abort> {
    crate::db::check_commit(commit_bytes(key, kind, count, bytes))
}

impl Collection {
    /// Decodes the value of a key that is not a string.
    pub(crate) fn of(key: &Bytes, value: Value) -> Result<Collection, Abort> {
        let Header { cleared_at, count, fields, .. } =
            Header::decode(value.bytes).ok_or_else(|| corrupt("header"))?;
        Ok(Collection {
            key: key.clone(),
            kind: value.kind,
            count,
            fields,
            expiry: value.expiry,
            cleared_at,
        })
    }
}

impl Db<'_> {
    /// Opens the collection at a key, which must be missing or have this type.
    pub(crate) fn open(&mut self, key: &Bytes, kind: Kind) -> Outcome<Option<Collection>> {
        Ok(self.get_as(key, kind)?.map(|value| Collection::of(key, value)).transpose()?)
    }

    /// Starts an empty collection, which replaces the key's value of any type. It must be saved.
    pub(crate) fn create(&mut self, key: &Bytes, kind: Kind) -> Result<Collection, Abort> {
        self.require(Needs::of(kind))?;
        let merges = self.merges();
        self.changes.create(key, merges);
        let (fields, cleared_at) = (Bytes::new(), Timestamp::default());
        Ok(Collection {
            key: key.clone(),
            kind,
            count: 0,
            fields,
            expiry: Expiry::Default,
            cleared_at,
        })
    }

    /// Opens a collection for writing. If the key is missing, the new collection must be saved.
    pub(crate) fn open_or_create(&mut self, key: &Bytes, kind: Kind) -> Outcome<Collection> {
        self.require(Needs::of(kind))?;
        match self.open(key, kind)? {
            Some(collection) => Ok(collection),
            None => Ok(self.create(key, kind)?),
        }
    }

    /// Writes the header, or deletes the key if the collection is empty and no stream. Each of its rows must then
    /// have been deleted or discarded; [`Db::delete`] needs neither.
    pub(crate) fn save(&mut self, collection: &Collection) -> Result<(), Abort> {
        self.require(Needs::of(collection.kind))?;
        let Collection { key, kind, count, fields, expiry, cleared_at } = collection.clone();
        if count == 0 && kind != Kind::Stream {
            self.storage.check_write(&key, None)?;
            self.changes.delete_emptied(&key);
            return self.check_size(0);
        }
        let bytes = Header { cleared_at, count, fields, ..Header::default() }.encode();
        self.write(&key, Some(Value { kind, bytes, expiry }), Intent::ChangeElements)
    }

    pub(crate) fn row(&self, of: &Collection, subkey: &[u8]) -> Result<Option<Bytes>, Abort> {
        Ok(self.row_with_deadline(of, subkey)?.map(|(value, _)| value))
    }

    /// A row's value and its deadline, even if that has passed.
    pub(crate) fn row_with_deadline(
        &self,
        of: &Collection,
        subkey: &[u8],
    ) -> Result<Option<(Bytes, Deadline)>, Abort> {
        if let Some(rows) = self.changes.rows.get(&of.key) {
            match rows.writes.get(subkey) {
                Some(written) => {
                    let deadline = if of.deadlines().count > 0 {
                        rows.deadline_of(subkey)
                    } else {
                        Deadline::NEVER
                    };
                    return Ok(written.clone().map(|value| (value, deadline)));
                }
                None if rows.is_new => return Ok(None),
                None => {}
            }
        }
        let stored = self.storage.row(&of.key, subkey)?;
        Ok(stored
            .filter(|row| row.timestamp > of.cleared_at)
            .map(|row| (row.deadline(), row.value))
            .map(|(deadline, value)| (value, deadline)))
    }

    /// The subkeys with a tag, if the store has an index of them and few have been written since.
    pub(crate) fn subkeys(&self, of: &Collection, tag: u8) -> Option<KeySet> {
        let mut subkeys = self.storage.subkeys(&of.key, tag)?;
        let Some(rows) = self.changes.rows.get(&of.key) else {
            return Some(subkeys);
        };
        // A change of the index costs as much as scanning several rows.
        if rows.is_new || !rows.discarded.is_empty() || rows.writes.len() > 16 + subkeys.len() / 8 {
            return None;
        }
        for (subkey, value) in rows.writes.range(tag::all(tag)) {
            subkeys.set(subkey, value.is_some());
        }
        Some(subkeys)
    }

    /// Tells whether a stored row belongs to the collection's present value, and is not due.
    fn visibility(&self, of: &Collection) -> impl Fn(&Record) -> bool + use<> {
        let time_ms = if of.deadlines().count > 0 { self.storage.time_ms(&of.key) } else { 0 };
        let cleared_at = of.cleared_at;
        move |row| row.timestamp > cleared_at && !row.is_expired_at(time_ms)
    }

    /// Reads a range lazily, without the fields that are due. Deleted rows slow it down until the store has an index, so the range should be tight. A caller
    /// that keeps the rows counts them with [`Db::check_size`].
    pub(crate) fn rows(
        &self,
        of: &Collection,
        subkeys: Range<Bytes>,
        is_reverse: bool,
    ) -> RowIter<'_> {
        if subkeys.is_empty() {
            return Box::new(std::iter::empty());
        }
        let (changed, is_visible) = (self.changes.rows.get(&of.key), self.visibility(of));
        let is_stored = changed.is_none_or(|rows| !rows.is_new);
        let stored = is_stored.then(|| self.storage.rows(&of.key, &subkeys, is_reverse));
        let stored = stored.into_iter().flatten();
        let mut stored = stored
            .filter(move |row| !row.as_ref().is_ok_and(|(_, row)| !is_visible(row)))
            .peekable();
        let mut written = changed.map(|rows| rows.writes.range(subkeys)).unwrap_or_default();
        let mut written =
            std::iter::from_fn(
                move || if is_reverse { written.next_back() } else { written.next() },
            )
            .peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                let order = match (stored.peek(), written.peek()) {
                    (Some(Ok((old, _))), Some((new, _))) if is_reverse => (**new).cmp(old),
                    (Some(Ok((old, _))), Some((new, _))) => old.cmp(*new),
                    (None, Some(_)) => Ordering::Greater,
                    _ => Ordering::Less,
                };
                match order {
                    Ordering::Less => {
                        return Some(stored.next()?.map(|(key, row)| (key, row.value)));
                    }
                    Ordering::Equal => drop(stored.next()),
                    Ordering::Greater => {}
                }
                if let (subkey, Some(value)) = written.next()? {
                    return Some(Ok((subkey.clone(), value.clone())));
                }
            }
        }))
    }

    /// Lends the subkeys and values of up to `limit` rows of a range. It is faster than [`Db::rows`].
    pub(crate) fn visit_rows(
        &self,
        of: &Collection,
        subkeys: Range<Bytes>,
        is_reverse: bool,
        limit: usize,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Abort>,
    ) -> Result<(), Abort> {
        if is_reverse || limit == 0 || subkeys.is_empty() || self.changes.rows.contains_key(&of.key)
        {
            let mut rows = self.rows(of, subkeys, is_reverse).take(limit);
            return rows.try_for_each(|row| row.and_then(|(subkey, value)| visit(&subkey, &value)));
        }
        let (is_visible, mut left, mut outcome) = (self.visibility(of), limit, Ok(()));
        self.storage.visit_rows(&of.key, &subkeys, &mut |subkey, row, value| {
            if is_visible(row) {
                (outcome, left) = (visit(subkey, value), left - 1);
            }
            outcome.is_ok() && left > 0
        })?;
        outcome
    }

    /// Reads up to `limit` rows of a range, within the memory limit. `copy` takes what it needs of a subkey and a value.
    pub(crate) fn collect_with<T>(
        &self,
        of: &Collection,
        subkeys: Range<Bytes>,
        is_reverse: bool,
        limit: usize,
        copy: impl Fn(&[u8], &[u8]) -> T,
    ) -> Result<Vec<T>, Abort> {
        let (mut rows, mut bytes) = (Vec::with_capacity(limit.min(16)), 0);
        self.visit_rows(of, subkeys, is_reverse, limit, |subkey, value| {
            bytes += subkey.len() + value.len() + size_of::<Bytes>();
            self.check_size(bytes).map(|()| rows.push(copy(subkey, value)))
        })?;
        Ok(rows)
    }

    /// Like [`Db::collect_with`], for whole subkeys and values.
    pub(crate) fn collect_rows(
        &self,
        of: &Collection,
        subkeys: Range<Bytes>,
        is_reverse: bool,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Abort> {
        self.collect_with(of, subkeys, is_reverse, limit, |subkey, value| {
            (Bytes::copy_from_slice(subkey), Bytes::copy_from_slice(value))
        })
    }

    /// Fails if a field, member or item is over the size limit of a value.
    pub(crate) fn check_element(&self, element: &[u8]) -> Result<(), Abort> {
        let (bytes, limit) = (element.len(), self.server.max_value_bytes());
        match bytes as u64 <= limit {
            true => Ok(()),
            false => Err(Abort::Rejected(format!(
                "an element has {bytes} bytes; the limit is {limit} (limits.max_value)"
            ))),
        }
    }

    pub(crate) fn put_row(
        &mut self,
        of: &Collection,
        subkey: Bytes,
        value: Bytes,
    ) -> Result<(), Abort> {
        self.write_row(of, subkey, value, Intent::Overwrite)
    }

    pub(crate) fn write_row(
        &mut self,
        of: &Collection,
        subkey: Bytes,
        value: Bytes,
        intent: Intent,
    ) -> Result<(), Abort> {
        self.changes.write_row(&of.key, subkey, Some(value), intent);
        self.check_size(0)
    }

    /// Removes members of a missing key. That matters in an eventual namespace, where another store may have them.
    pub(crate) fn remove_absent(
        &mut self,
        key: &Bytes,
        tag: u8,
        members: &[Bytes],
    ) -> Result<(), Abort> {
        if !self.merges() {
            return Ok(());
        }
        self.storage.check_write(key, None)?;
        members.iter().try_for_each(|member| {
            self.changes.remove_absent(key, member_subkey(tag, member));
            self.check_size(0)
        })
    }

    pub(crate) fn delete_row(&mut self, of: &Collection, subkey: Bytes) -> Result<(), Abort> {
        self.changes.write_row(&of.key, subkey, None, Intent::Overwrite);
        self.check_size(0)
    }

    /// Removes a range of rows at a cost that does not depend on its size. They can still be read for a while, so the
    /// header must exclude them. A subkey in the range may be written again.
    pub(crate) fn discard_rows(&mut self, of: &Collection, subkeys: Range<Bytes>) {
        if !subkeys.is_empty() {
            self.changes.discard(&of.key, subkeys);
        }
    }
}

#[cfg(test)]
mod tests;
