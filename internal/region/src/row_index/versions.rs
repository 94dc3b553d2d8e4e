//! The recent versions of one index, and how a batch turns the newest into the next.

use bytes::Bytes;
use rdb_types::key_set::KeySet;
use rdb_types::{Record, Timestamp};
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_128;

/// Older versions are kept up to this number, and while the nodes that only they hold take no more than this.
const MAX_OLDER: usize = 64;
const MAX_OLDER_BYTES: usize = 4 << 20;
/// The nodes that one changed row copies.
const PATH_BYTES: usize = 4 << 10;
/// A version with an empty root.
const VERSION_BYTES: usize = 160;
/// Following a larger batch would delay the writer, and the collection's readers.
const MAX_CHANGED_ROWS: usize = 8192;
/// An index is unused once this many more rows have changed without a read than it has.
const MAX_UNREAD_ROWS: usize = 4096;

/// What one batch does to a collection.
#[derive(Default)]
pub(super) struct Change {
    /// Subkeys in batch order, each with its timestamp if the row is live.
    rows: Vec<(Bytes, Option<Timestamp>)>,
    /// The inner `None` means that the key no longer holds a collection.
    header: Option<Option<Header>>,
    has_unknown_row: bool,
}

#[derive(Clone, Copy)]
struct Header {
    hash: u128,
    cleared_at: Timestamp,
}

pub(super) struct Versions {
    newest: KeySet,
    /// The hash of the newest version's header, unless the key holds no collection.
    header: Option<u128>,
    cleared_at: Timestamp,
    /// Oldest first, each with its header's hash and the memory that only it holds.
    older: VecDeque<(u128, KeySet, usize)>,
    older_bytes: usize,
    unread_rows: usize,
}

impl Header {
    fn of(stored: &[u8]) -> Option<Header> {
        let record = Record::decode(Bytes::copy_from_slice(stored)).ok()?;
        let cleared_at = record.header().filter(|_| !record.tombstone)?.cleared_at;
        Some(Header { hash: xxh3_128(stored), cleared_at })
    }
}

/// The timestamp of a row, if it is live. The outer `None` is for a corrupt row.
fn live_since(stored: Bytes) -> Option<Option<Timestamp>> {
    let row = Record::decode(stored).ok()?;
    Some((!row.tombstone).then_some(row.timestamp))
}

impl Change {
    pub(super) fn write_row(&mut self, subkey: &[u8], stored: Option<&[u8]>) {
        match stored.map_or(Some(None), |it| live_since(Bytes::copy_from_slice(it))) {
            Some(timestamp) => self.rows.push((Bytes::copy_from_slice(subkey), timestamp)),
            None => self.has_unknown_row = true,
        }
    }

    pub(super) fn write_header(&mut self, stored: Option<&[u8]>) {
        self.header = Some(stored.and_then(Header::of));
    }

    pub(super) fn writes_header(&self, stored: &[u8]) -> bool {
        self.header.flatten().is_some_and(|it| it.hash == xxh3_128(stored))
    }

    /// The change that has the effect of both.
    pub(super) fn then(mut self, later: Change) -> Change {
        self.rows.extend(later.rows);
        let has_unknown_row = self.has_unknown_row || later.has_unknown_row;
        Change { rows: self.rows, header: later.header.or(self.header), has_unknown_row }
    }

    /// Its rows, and one for the header.
    pub(super) fn cost(&self) -> usize {
        1 + self.rows.len()
    }
}

impl Versions {
    /// Takes subkeys and stored rows. Returns `None` if one is missing, or they need more than `max_bytes`.
    pub(super) fn build(
        header: &[u8],
        rows: impl Iterator<Item = Option<(Bytes, Bytes)>>,
        max_bytes: usize,
    ) -> Option<Versions> {
        let (Header { hash, cleared_at }, mut newest) = (Header::of(header)?, KeySet::default());
        for row in rows {
            let (subkey, stored) = row.filter(|_| newest.bytes() <= max_bytes)?;
            if live_since(stored)? > Some(cleared_at) {
                newest.set(&subkey, true);
            }
        }
        let (header, older) = (Some(hash), VecDeque::new());
        Some(Versions { newest, header, cleared_at, older, older_bytes: 0, unread_rows: 0 })
    }

    pub(super) fn find(&mut self, header: &[u8]) -> Option<KeySet> {
        self.unread_rows = 0;
        self.with_header(xxh3_128(header)).cloned()
    }

    fn with_header(&self, hash: u128) -> Option<&KeySet> {
        let older = || self.older.iter().rfind(|it| it.0 == hash).map(|it| &it.1);
        (self.header == Some(hash)).then_some(&self.newest).or_else(older)
    }

    pub(super) fn bytes(&self) -> usize {
        self.newest.bytes() + self.older_bytes
    }

    /// Whether following the writes has cost more than a new build would.
    pub(super) fn is_unused(&self) -> bool {
        self.unread_rows > self.newest.len() + MAX_UNREAD_ROWS
    }

    /// Returns false if the index cannot follow the change. It must then be dropped.
    pub(super) fn apply(&mut self, change: &Change) -> bool {
        if change.has_unknown_row || change.rows.len() > MAX_CHANGED_ROWS {
            return false;
        }
        let header = change.header.map_or(self.header, |it| it.map(|it| it.hash));
        let cleared_at = change.header.flatten().map_or(self.cleared_at, |it| it.cleared_at);
        let mut keys = self.newest.clone();
        if cleared_at != self.cleared_at {
            // The index lacks the timestamps that would show which of its rows stay visible.
            change.rows.iter().for_each(|(subkey, _)| _ = keys.set(subkey, false));
            if cleared_at < self.cleared_at || !keys.is_empty() {
                return false;
            }
        }
        for (subkey, timestamp) in &change.rows {
            keys.set(subkey, *timestamp > Some(cleared_at));
        }
        self.unread_rows += change.cost();
        if header == self.header {
            return change
                .rows
                .iter()
                .all(|(key, _)| keys.contains(key) == self.newest.contains(key));
        }
        // A queue that has been emptied keeps its index, because its next elements lie among the same deleted rows.
        if !header.map_or(keys.is_empty(), |hash| self.with_header(hash).is_none()) {
            return false;
        }
        let before = std::mem::replace(&mut self.newest, keys);
        if let Some(hash) = self.header {
            let bytes = before.bytes().min(change.rows.len() * PATH_BYTES) + VERSION_BYTES;
            self.older_bytes += bytes;
            self.older.push_back((hash, before, bytes));
        }
        while self.older.len() > MAX_OLDER
            || (self.older.len() > 1 && self.older_bytes > MAX_OLDER_BYTES)
        {
            self.older_bytes -= self.older.pop_front().map_or(0, |it| it.2);
        }
        (self.header, self.cleared_at) = (header, cleared_at);
        true
    }
}
