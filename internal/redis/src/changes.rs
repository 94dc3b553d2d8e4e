//! The reads and writes of one or more transactions that will commit together.
//!
//! # Invariants
//!
//! - If the `reads`, `listings` and `counts` of [`Changes`] still hold, every read would give the same result. Rows need no
//!   entry there, because each write of a row rewrites its header.
//! - An entry of [`Changes::rows`] counts only if its key is in [`Changes::writes`].

mod intent;
mod merging;

pub(crate) use intent::Intent;
pub use intent::{Edit, Needs};

use crate::collection::tag;
use crate::notices::Notices;
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::Deadline;
use rdb_types::keyspace::Event;
use rdb_types::listing::Listing;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The approximate cost of a write in a commit, beyond its key and value.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 16;

/// The same for a keyspace event.
const EVENT_BYTES: usize = 24;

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
    /// The subkeys among `writes` that were only incremented or given a deadline, and whether they were given one.
    pub incremented: BTreeMap<Bytes, bool>,
}

impl Rows {
    /// Removes the writes, and returns each with its deadline.
    pub fn take_writes(
        &mut self,
    ) -> impl Iterator<Item = (Bytes, Option<Bytes>, Deadline)> + use<> {
        let writes = self.writes.split_off(&[tag::UNCOMMITTED_DEADLINE + 1][..]);
        let deadlines = Rows { writes: std::mem::take(&mut self.writes), ..Rows::default() };
        writes.into_iter().map(move |(subkey, value)| {
            let deadline = if deadlines.writes.is_empty() {
                Deadline::NEVER
            } else {
                deadlines.deadline_of(&subkey)
            };
            (subkey, value, deadline)
        })
    }

    /// The deadline of a row among `writes`.
    pub(crate) fn deadline_of(&self, subkey: &[u8]) -> Deadline {
        let written = self.writes.get(&tag::deadline_of(subkey)).and_then(Option::as_deref);
        written.map_or(Deadline::NEVER, Deadline::decode)
    }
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
    /// The namespaces of the other databases whose subscribers get it too.
    pub also_in: Vec<String>,
}

impl Message {
    /// A message for the subscribers in one namespace.
    pub fn new(is_shard: bool, channel: Bytes, payload: Bytes) -> Message {
        Message { is_shard, channel, payload, also_in: Vec::new() }
    }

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
    /// The ranges whose keys were listed, by start and end.
    pub listings: BTreeMap<(Bytes, Option<Bytes>), Listing>,
    /// The prefixes of those ranges.
    pub prefixes: BTreeSet<Bytes>,
    /// A key that expires by this Unix time may be gone at the commit, if it is only listed or deleted. Usually 0.
    pub horizon_ms: u64,
    /// The keys among `reads` that expire by then.
    pub expiring: BTreeSet<Bytes>,
    /// `None` deletes the key. A delete or a string also removes the rows of a stored collection.
    pub writes: BTreeMap<Bytes, Option<Value>>,
    /// By owner.
    pub rows: BTreeMap<Bytes, Rows>,
    /// The keys among `writes` that were only incremented or given an expiry, and the collections that were given one.
    pub edits: BTreeMap<Bytes, Edit>,
    /// Whether a transaction has run `FLUSHDB`, even one that was rolled back. A protected namespace must not commit that.
    pub has_flushed: bool,
    /// The highest level that the latest transaction has asked for, in either mode.
    pub needs: Needs,
    /// A key that was read although its expiry time has passed on this store's clock.
    pub overdue: Option<Bytes>,
    /// The earliest deadline of the fields that were read by name. The commit must come before it.
    pub valid_before_ms: Option<u64>,
    /// The keys among `reads` that have fields with deadlines. Each removal of a field changes its key's version.
    pub timed_keys: BTreeSet<Bytes>,
    /// How long the store stops the time of those fields for the next attempt, if the commit fails.
    pub pin_ms: u64,
    /// The messages to send once the writes are committed, in order. There may be some even without writes.
    pub published: Vec<Message>,
    /// The keyspace events.
    pub notices: Notices,
    written_bytes: usize,
    savepoint: Savepoint,
}

/// The state before the latest transaction. It holds each key and row once, however often they are written.
#[derive(Debug, Default)]
struct Savepoint {
    written_bytes: usize,
    published: usize,
    events: usize,
    writes: BTreeMap<Bytes, Option<Option<Value>>>,
    edits: BTreeMap<Bytes, Option<Edit>>,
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
        incremented: BTreeMap<Bytes, Option<bool>>,
    },
}

impl SavedRows {
    fn restore(self, current: Option<Rows>) -> Option<Rows> {
        match self {
            SavedRows::Entry(rows) => rows,
            SavedRows::Difference { flags, discarded, writes, incremented } => {
                current.map(|mut rows| {
                    for (subkey, was_incremented) in incremented {
                        set(&mut rows.incremented, subkey, was_incremented);
                    }
                    (rows.is_new, rows.is_emptied) = flags;
                    rows.discarded.truncate(discarded);
                    writes.into_iter().for_each(|(key, it)| drop(set(&mut rows.writes, key, it)));
                    rows
                })
            }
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
        let events = self.notices.events.len();
        self.savepoint = Savepoint { written_bytes, published, events, ..Savepoint::default() };
        self.needs = Needs::Nothing;
    }

    /// Whether the latest transaction wrote anything.
    pub fn has_new_writes(&self) -> bool {
        !self.savepoint.writes.is_empty()
    }

    /// Undoes the writes of the latest transaction. Its reads remain.
    pub fn roll_back(&mut self) {
        self.written_bytes = self.savepoint.written_bytes;
        self.published.truncate(self.savepoint.published);
        self.notices.roll_back(self.savepoint.events);
        for (key, before) in std::mem::take(&mut self.savepoint.writes) {
            set(&mut self.writes, key, before);
        }
        for (key, before) in std::mem::take(&mut self.savepoint.edits) {
            set(&mut self.edits, key, before);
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

    /// Adds a keyspace event to the latest transaction, if Redis has one of this name.
    pub(crate) fn notify(&mut self, key: &Bytes, name: &str) {
        if self.notices.is_on
            && let Some(event) = Event::new(name, self.notices.events.len())
        {
            self.notices.events.push((key.clone(), event));
            self.written_bytes += EVENT_BYTES;
        }
    }

    pub(crate) fn write(&mut self, key: &Bytes, value: Option<Value>, intent: Intent) {
        let is_header = value.as_ref().is_some_and(|value| value.kind.is_collection());
        if !is_header {
            self.replace_rows(key, None);
        }
        let edit = self.edits.get(key).copied();
        let is_overwritten = !is_header && edit.is_none() && self.writes.contains_key(key);
        self.set_edit(key, intent.apply(edit, is_overwritten));
        self.write_key(key, value);
    }

    fn set_edit(&mut self, key: &Bytes, edit: Option<Edit>) {
        if self.edits.get(key) != edit.as_ref() {
            let before = set(&mut self.edits, key.clone(), edit);
            self.savepoint.edits.entry(key.clone()).or_insert(before);
        }
    }

    /// Whether the key was read, and missing from the snapshot.
    fn was_missing(&self, key: &Bytes) -> bool {
        matches!(self.reads.get(key), Some(Read::Version(0) | Read::Exists(false)))
    }

    /// Deletes a collection whose rows have all been deleted or discarded.
    pub(crate) fn delete_emptied(&mut self, owner: &Bytes) {
        match self.rows.get(owner).filter(|rows| rows.is_emptied || !rows.is_new) {
            Some(_) => self.set_flags(owner, (false, true)),
            None => self.replace_rows(owner, None),
        }
        self.set_edit(owner, None);
        self.write_key(owner, None);
    }

    /// Records the removal of a member of a missing key, unless the key has been deleted whole or had another type.
    pub(crate) fn remove_absent(&mut self, owner: &Bytes, subkey: Bytes) {
        let is_needed = match self.rows.get(owner) {
            Some(rows) => {
                rows.writes.keys().next_back().is_none_or(|it| it.first() == subkey.first())
            }
            None => !self.writes.contains_key(owner),
        };
        if is_needed {
            self.write_row(owner, subkey, None, Intent::Overwrite);
            self.delete_emptied(owner);
        }
    }

    /// Starts a collection that replaces the key's value. With `merges`, a missing key counts as emptied, so that the
    /// removals that follow are kept row by row.
    pub(crate) fn create(&mut self, owner: &Bytes, merges: bool) {
        let written = self.writes.get(owner);
        let is_deleted = written == Some(&None);
        let is_emptied = merges && written.is_none() && self.was_missing(owner);
        match self.rows.get(owner).filter(|rows| rows.is_emptied && is_deleted) {
            Some(_) => self.set_flags(owner, (true, true)),
            None => {
                self.replace_rows(owner, Some(Rows { is_new: true, is_emptied, ..Rows::default() }))
            }
        }
        self.set_edit(owner, None);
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
        self.notices.note_write(key, &before);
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
                incremented: BTreeMap::new(),
            },
        });
        self.rows.entry(owner.clone()).or_default()
    }

    pub(crate) fn write_row(
        &mut self,
        owner: &Bytes,
        subkey: Bytes,
        value: Option<Bytes>,
        intent: Intent,
    ) {
        let size = |value: &Option<Bytes>| row_bytes(owner, &subkey, value.as_ref());
        let rows = self.rows_of(owner);
        // A new collection has no stored row to delete.
        let write = (value.is_some() || !rows.is_new || rows.is_emptied).then_some(value);
        let (added, is_written) = (write.as_ref().map_or(0, size), write.is_some());
        let before = set(&mut rows.writes, subkey.clone(), write);
        let was_incremented = rows.incremented.get(&subkey).copied();
        let merges = matches!(intent, Intent::Increment | Intent::SetExpiry)
            && (before.is_none() || was_incremented.is_some());
        let is_incremented =
            merges.then_some(intent == Intent::SetExpiry || was_incremented == Some(true));
        set(&mut rows.incremented, subkey.clone(), is_incremented);
        if was_incremented != is_incremented
            && let Some(SavedRows::Difference { incremented, .. }) =
                self.savepoint.rows.get_mut(owner)
        {
            incremented.entry(subkey.clone()).or_insert(was_incremented);
        }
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
            self.write_row(owner, subkey, None, Intent::Overwrite);
        }
    }
}

#[cfg(test)]
mod tests;
