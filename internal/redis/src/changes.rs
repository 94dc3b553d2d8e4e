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
const WRITE_OVERHEAD_BYTES: usize = 16;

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
    /// Reverses the writes since the savepoint, and the size that they had then.
    undo: (Vec<Undo>, usize),
}

#[derive(Debug)]
enum Undo {
    Key(Bytes, Option<Option<Value>>),
    AllRows(Bytes, Option<Rows>),
    Row(Bytes, Bytes, Option<Option<Bytes>>),
    Discard(Bytes),
    Publish,
    Flags(Bytes, (bool, bool)),
}

fn restore<V>(map: &mut BTreeMap<Bytes, V>, key: Bytes, before: Option<V>) {
    match before {
        Some(before) => map.insert(key, before),
        None => map.remove(&key),
    };
}

fn write_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    WRITE_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

impl Changes {
    /// The approximate size of the writes in a commit.
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// Starts a transaction that [`Changes::roll_back`] can undo.
    pub(crate) fn savepoint(&mut self) {
        self.undo = (Vec::new(), self.written_bytes);
    }

    /// Whether the latest transaction wrote anything.
    pub fn has_new_writes(&self) -> bool {
        self.undo.0.iter().any(|undo| matches!(undo, Undo::Key(..)))
    }

    /// Undoes the writes of the latest transaction. Its reads remain.
    pub fn roll_back(&mut self) {
        self.written_bytes = self.undo.1;
        while let Some(undo) = self.undo.0.pop() {
            match undo {
                Undo::Key(key, before) => restore(&mut self.writes, key, before),
                Undo::AllRows(owner, before) => restore(&mut self.rows, owner, before),
                Undo::Row(owner, subkey, before) => {
                    restore(&mut self.rows.entry(owner).or_default().writes, subkey, before)
                }
                Undo::Flags(owner, before) => {
                    let rows = self.rows.entry(owner).or_default();
                    (rows.is_new, rows.is_emptied) = before;
                }
                Undo::Publish => drop(self.published.pop()),
                Undo::Discard(owner) => drop(self.rows.entry(owner).or_default().discarded.pop()),
            }
        }
    }

    /// Adds a message to the latest transaction.
    pub fn publish(&mut self, message: Message) {
        self.published.push(message);
        self.undo.0.push(Undo::Publish);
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
        let before = (rows.is_new, rows.is_emptied);
        (rows.is_new, rows.is_emptied) = flags;
        self.undo.0.push(Undo::Flags(owner.clone(), before));
    }

    fn write_key(&mut self, key: &Bytes, value: Option<Value>) {
        let size = |value: &Option<Value>| write_bytes(key, value.as_ref().map(|it| &it.bytes));
        self.written_bytes += size(&value);
        let before = self.writes.insert(key.clone(), value);
        self.written_bytes -= before.as_ref().map_or(0, size);
        self.undo.0.push(Undo::Key(key.clone(), before));
    }

    fn replace_rows(&mut self, owner: &Bytes, rows: Option<Rows>) {
        let before = self.rows.remove(owner);
        if before.is_none() && rows.is_none() {
            return;
        }
        let dropped = before.iter().flat_map(|before| &before.writes);
        self.written_bytes -=
            dropped.map(|(key, it)| owner.len() + write_bytes(key, it.as_ref())).sum::<usize>();
        self.rows.extend(rows.map(|rows| (owner.clone(), rows)));
        self.undo.0.push(Undo::AllRows(owner.clone(), before));
    }

    fn rows_of(&mut self, owner: &Bytes) -> &mut Rows {
        if !self.rows.contains_key(owner) {
            self.replace_rows(owner, Some(Rows::default()));
        }
        self.rows.entry(owner.clone()).or_default()
    }

    pub(crate) fn write_row(&mut self, owner: &Bytes, subkey: Bytes, value: Option<Bytes>) {
        // The stored key of each row repeats its owner.
        let size = |value: &Option<Bytes>| owner.len() + write_bytes(&subkey, value.as_ref());
        let (mut added, rows) = (size(&value), self.rows_of(owner));
        let before = if value.is_none() && rows.is_new && !rows.is_emptied {
            added = 0;
            rows.writes.remove(&subkey)
        } else {
            rows.writes.insert(subkey.clone(), value)
        };
        self.written_bytes = self.written_bytes + added - before.as_ref().map_or(0, size);
        self.undo.0.push(Undo::Row(owner.clone(), subkey, before));
    }

    pub(crate) fn discard(&mut self, owner: &Bytes, subkeys: Range<Bytes>) {
        let rows = self.rows_of(owner);
        let written: Vec<_> = rows.writes.range(subkeys.clone()).map(|it| it.0.clone()).collect();
        if !rows.is_new {
            rows.discarded.push(subkeys);
            self.undo.0.push(Undo::Discard(owner.clone()));
        }
        for subkey in written {
            self.write_row(owner, subkey, None);
        }
    }
}
