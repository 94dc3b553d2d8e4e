//! The reads and writes of one or more transactions that will commit together.
//!
//! # Invariants
//!
//! - If [`Changes::reads`] and [`Changes::counts`] still hold, every read would give the same result. Rows need no
//!   entry there, because each write of a row rewrites its header.
//! - An entry of [`Changes::rows`] counts only if its key is in [`Changes::writes`].

use crate::storage::Value;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;

/// The approximate cost of a write in a commit, beyond its key and value.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 16;

/// The part of a key's state that a command depended on.
#[derive(Clone, Copy, Debug)]
pub enum Read {
    /// Its version, or 0 if it was missing.
    Version(u64),
    /// Only whether it exists.
    Exists(bool),
}

/// The changes to the rows of one collection.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    /// Whether the collection replaces the key's stored value, and all of its rows.
    pub is_new: bool,
    /// Whether `discarded` and `writes` remove every row of the stored collection, so that the store need not look
    /// for them. That search would pass all the rows that a queue has ever deleted.
    pub is_emptied: bool,
    /// Ranges of subkeys whose stored rows nothing will read again. The store removes them in the background.
    pub discarded: Vec<Range<Bytes>>,
    /// By subkey. `None` deletes the row. These apply after `discarded`.
    pub writes: BTreeMap<Bytes, Option<Bytes>>,
}

/// A pub/sub message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether it comes from `SPUBLISH`, whose channels are separate from those of `PUBLISH`.
    pub is_shard: bool,
    /// The channel's name.
    pub channel: Bytes,
    /// The content.
    pub payload: Bytes,
}

impl Message {
    /// The approximate size in memory.
    pub fn size(&self) -> usize {
        size_of::<Message>() + self.channel.len() + self.payload.len()
    }
}

/// The read set and the write set.
#[derive(Debug, Default)]
pub struct Changes {
    /// The keys that were read from the snapshot.
    pub reads: BTreeMap<Bytes, Read>,
    /// The number of keys under each prefix that was listed.
    pub counts: BTreeMap<Bytes, u64>,
    /// `None` deletes the key. A delete or a string also removes the rows of a stored collection.
    pub writes: BTreeMap<Bytes, Option<Value>>,
    /// By owner.
    pub rows: BTreeMap<Bytes, Rows>,
    /// A key that was read although its expiry time has passed on this store's clock.
    pub overdue: Option<Bytes>,
    /// The messages to send once the writes are committed, in order. There may be some even without writes.
    pub published: Vec<Message>,
    written_bytes: usize,
    savepoint: Savepoint,
}

/// The state before the latest transaction. It holds each key and row once, however often they are written.
#[derive(Debug, Default)]
struct Savepoint {
    written_bytes: usize,
    published: usize,
    writes: BTreeMap<Bytes, Option<Option<Value>>>,
    rows: BTreeMap<Bytes, SavedRows>,
}

#[derive(Debug)]
enum SavedRows {
    /// The whole entry of [`Changes::rows`].
    Entry(Option<Rows>),
    /// How the current entry differed.
    Difference {
        flags: (bool, bool),
        discarded: usize,
        writes: BTreeMap<Bytes, Option<Option<Bytes>>>,
    },
}

impl SavedRows {
    fn restore(self, current: Option<Rows>) -> Option<Rows> {
        match self {
            SavedRows::Entry(rows) => rows,
            SavedRows::Difference { flags, discarded, writes } => current.map(|mut rows| {
                (rows.is_new, rows.is_emptied) = flags;
                rows.discarded.truncate(discarded);
                writes.into_iter().for_each(|(key, it)| drop(set(&mut rows.writes, key, it)));
                rows
            }),
        }
    }
}

/// Inserts or removes an entry, and returns the previous one.
fn set<V>(map: &mut BTreeMap<Bytes, V>, key: Bytes, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

fn write_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    WRITE_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

/// The stored key of each row repeats its owner.
fn row_bytes(owner: &Bytes, subkey: &Bytes, value: Option<&Bytes>) -> usize {
    owner.len() + write_bytes(subkey, value)
}

impl Changes {
    /// The approximate size of the writes in a commit.
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// Starts a transaction that [`Changes::roll_back`] can undo.
    pub(crate) fn savepoint(&mut self) {
        let (written_bytes, published) = (self.written_bytes, self.published.len());
        self.savepoint = Savepoint { written_bytes, published, ..Savepoint::default() };
    }

    /// Whether the latest transaction wrote anything.
    pub fn has_new_writes(&self) -> bool {
        !self.savepoint.writes.is_empty()
    }

    /// Undoes the writes of the latest transaction. Its reads remain.
    pub fn roll_back(&mut self) {
        self.written_bytes = self.savepoint.written_bytes;
        self.published.truncate(self.savepoint.published);
        for (key, before) in std::mem::take(&mut self.savepoint.writes) {
            set(&mut self.writes, key, before);
        }
        for (owner, saved) in std::mem::take(&mut self.savepoint.rows) {
            let before = saved.restore(self.rows.remove(&owner));
            set(&mut self.rows, owner, before);
        }
    }

    /// Adds a message to the latest transaction.
    pub fn publish(&mut self, message: Message) {
        self.published.push(message);
    }

    pub(crate) fn write(&mut self, key: &Bytes, value: Option<Value>) {
        if !value.as_ref().is_some_and(|value| value.kind.is_collection()) {
            self.replace_rows(key, None);
        }
        self.write_key(key, value);
    }

    /// Deletes a collection whose rows have all been deleted or discarded.
    pub(crate) fn delete_emptied(&mut self, owner: &Bytes) {
        match self.rows.get(owner).filter(|rows| rows.is_emptied || !rows.is_new) {
            Some(_) => self.set_flags(owner, (false, true)),
            None => self.replace_rows(owner, None),
        }
        self.write_key(owner, None);
    }

    /// Starts a collection that replaces the key's value.
    pub(crate) fn create(&mut self, owner: &Bytes) {
        let is_deleted = self.writes.get(owner) == Some(&None);
        match self.rows.get(owner).filter(|rows| rows.is_emptied && is_deleted) {
            Some(_) => self.set_flags(owner, (true, true)),
            None => self.replace_rows(owner, Some(Rows { is_new: true, ..Rows::default() })),
        }
    }

    fn set_flags(&mut self, owner: &Bytes, flags: (bool, bool)) {
        let rows = self.rows_of(owner);
        (rows.is_new, rows.is_emptied) = flags;
    }

    fn write_key(&mut self, key: &Bytes, value: Option<Value>) {
        let size = |value: &Option<Value>| write_bytes(key, value.as_ref().map(|it| &it.bytes));
        self.written_bytes += size(&value);
        let before = self.writes.insert(key.clone(), value);
        self.written_bytes -= before.as_ref().map_or(0, size);
        self.savepoint.writes.entry(key.clone()).or_insert(before);
    }

    fn replace_rows(&mut self, owner: &Bytes, rows: Option<Rows>) {
        if rows.is_none() && !self.rows.contains_key(owner) {
            return;
        }
        let mut before = set(&mut self.rows, owner.clone(), rows);
        if let Some(Rows { writes, discarded, .. }) = &before {
            let writes = writes.iter().map(|(key, it)| row_bytes(owner, key, it.as_ref()));
            let discarded = discarded.iter().map(|it| row_bytes(owner, &it.start, Some(&it.end)));
            self.written_bytes -= writes.chain(discarded).sum::<usize>();
        }
        if let Some(saved) = self.savepoint.rows.remove(owner) {
            before = saved.restore(before);
        }
        self.savepoint.rows.insert(owner.clone(), SavedRows::Entry(before));
    }

    /// The entry to change. The savepoint then covers all of it but its `writes`.
    fn rows_of(&mut self, owner: &Bytes) -> &mut Rows {
        self.savepoint.rows.entry(owner.clone()).or_insert_with(|| match self.rows.get(owner) {
            None => SavedRows::Entry(None),
            Some(rows) => SavedRows::Difference {
                flags: (rows.is_new, rows.is_emptied),
                discarded: rows.discarded.len(),
                writes: BTreeMap::new(),
            },
        });
        self.rows.entry(owner.clone()).or_default()
    }

    pub(crate) fn write_row(&mut self, owner: &Bytes, subkey: Bytes, value: Option<Bytes>) {
        let size = |value: &Option<Bytes>| row_bytes(owner, &subkey, value.as_ref());
        let rows = self.rows_of(owner);
        // A new collection has no stored row to delete.
        let write = (value.is_some() || !rows.is_new || rows.is_emptied).then_some(value);
        let (added, is_written) = (write.as_ref().map_or(0, size), write.is_some());
        let before = set(&mut rows.writes, subkey.clone(), write);
        self.written_bytes = self.written_bytes + added - before.as_ref().map_or(0, size);
        if let Some(SavedRows::Difference { writes, .. }) = self.savepoint.rows.get_mut(owner)
            && writes.entry(subkey.clone()).or_insert(before).is_none()
            && !is_written
        {
            writes.remove(&subkey);
        }
    }

    pub(crate) fn discard(&mut self, owner: &Bytes, subkeys: Range<Bytes>) {
        let bytes = row_bytes(owner, &subkeys.start, Some(&subkeys.end));
        let rows = self.rows_of(owner);
        let written = rows.writes.range(subkeys.clone()).filter(|(_, value)| value.is_some());
        let written: Vec<_> = written.map(|(subkey, _)| subkey.clone()).collect();
        if !rows.is_new {
            rows.discarded.push(subkeys);
            self.written_bytes += bytes;
        }
        for subkey in written {
            self.write_row(owner, subkey, None);
        }
    }
}
