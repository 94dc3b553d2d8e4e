//! Applies the headers and rows of collections. [`rdb_types::collection`] defines their stored form.
//!
//! # Invariants
//!
//! - A write that replaces or removes a header also removes its rows, or leaves a [sweep] for them.
//! - The work of removing rows is bounded for each log entry, however entries are batched.
//! - A namespace has either rows or users' keys under the rows' prefix, never both.

use super::Applier;
use crate::deferred::is_committed;
use crate::layout;
use crate::sweep::{self, Sweep};
use crate::txn::{self, Commit, Entries, Records, Writes};
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::raft::CollectionWrite;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::threshold;
use rdb_storage::{KeyRange, StorageError};
use rdb_types::collection::{Header, Kind, PREFIX, row_key};
use rdb_types::{GlobalKey, NamespaceId, Record, Timestamp};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The budget of one log entry for removing rows. It decides what is stored, like the other limits here, so changing it
/// needs a new wire version.
pub(super) const ENTRY_BUDGET: usize = 4096;
/// The budget of one removed collection or discarded range. A larger collection is not read at all.
const AT_ONCE: usize = 256;

/// With this many rows in a write, one seek may replace their lookups. It has no effect on what is stored.
const MIN_ROWS_PER_SEEK: usize = 64;

/// A transaction's writes of collections, by key.
pub(super) type Collections = BTreeMap<Bytes, CollectionWrite>;

/// The error for a user's key under the prefix of the rows.
pub fn reserved_key() -> Error {
    let text = format!(
        "keys that start with {} are reserved for the elements of collections",
        PREFIX.escape_ascii()
    );
    Error::invalid("key", text).outcome(Outcome::NotApplied)
}

/// The error for the first collection, or merged counter, of a namespace that has users' keys under the prefix of the rows.
pub(crate) fn prefix_in_use() -> Error {
    rejected(format!(
        "this namespace cannot hold collections or merge counters, because it has keys that start with {}: delete those, or use another namespace",
        PREFIX.escape_ascii()
    ))
}

fn rejected(text: impl Into<String>) -> Error {
    Error::invalid("key", text).outcome(Outcome::NotApplied)
}

/// Gives the headers among `writes` their kinds and timestamps.
pub(super) fn complete_headers<R: Records>(
    stored: &R,
    writes: &mut Writes,
    collections: &Collections,
    timestamp: Timestamp,
) -> Result<(), R::Error> {
    for (key, new) in writes {
        let (Some(new), written) = (new, collections.get(key)) else { continue };
        if let Some(written) = written {
            new.kind =
                convert::value_type(written.r#type).ok_or_else(|| rejected("unknown type"))?;
        }
        if !new.kind.is_collection() {
            continue;
        }
        let mut header = new.header().ok_or_else(|| rejected("the header is malformed"))?;
        (header.cleared_at, header.expiry_timestamp) = (just_before(timestamp), timestamp);
        if !written.is_some_and(|written| written.is_new) {
            let old = stored.get(key)?.filter(|old| old.kind == new.kind);
            let old = old.and_then(|old| Some((old.header()?, old.expires_at_ms)));
            let (Header { cleared_at, expiry_timestamp, .. }, expires_at_ms) =
                old.ok_or_else(|| rejected("the key no longer holds this collection"))?;
            header.cleared_at = cleared_at;
            if expires_at_ms == new.expires_at_ms {
                header.expiry_timestamp = expiry_timestamp;
            }
        }
        new.value = header.encode();
    }
    Ok(())
}

fn just_before(timestamp: Timestamp) -> Timestamp {
    Timestamp(timestamp.0.saturating_sub(1))
}

impl Applier<'_> {
    /// Whether the prefix of the rows belongs to collections in this namespace.
    pub(super) fn has_rows(&self, namespace: NamespaceId) -> bool {
        self.state.namespaces.get(&namespace).is_some_and(|state| state.collections.is_some())
    }

    /// Checks that the namespace can have its first collection.
    pub(super) fn admit_first_collection<R: Records>(&self, stored: &R) -> Result<(), R::Error> {
        let keys = KeyRange::prefix(PREFIX);
        match stored.scan(&keys).next().transpose()? {
            None => Ok(()),
            Some(_) => Err(prefix_in_use().into()),
        }
    }

    /// Like [`Applier::replace`], and removes the rows of `old` if it is a header.
    pub(super) fn replace_whole(
        &mut self,
        global: &GlobalKey,
        old: Option<Record>,
        new: Option<Record>,
    ) -> Result<(), StorageError> {
        if let Some((old, header)) = old.as_ref().and_then(|old| Some((old, old.header()?))) {
            let budget =
                if header.count > threshold(AT_ONCE) as u64 { 0 } else { threshold(AT_ONCE) };
            let now_ms = self.state.last_timestamp.unix_ms();
            self.drop_deferred(global.namespace(), |it| {
                is_committed(it) && it.key == global.user_key()
            });
            self.remove_rows(Sweep::of_header(global, old), budget, now_ms)?;
            // One marker stands for all elements. A delete leaves it anyway.
            if new.is_some() {
                self.note_removal_now(global);
            }
        }
        self.replace(global, old, new);
        Ok(())
    }

    /// Applies a transaction's write of one key, with its rows.
    pub(super) fn replace_with_rows(
        &mut self,
        global: &GlobalKey,
        (old, new): (Option<Record>, Option<Record>),
        written: CollectionWrite,
        commit: Commit,
    ) -> Result<(), StorageError> {
        let is_header = new.as_ref().is_some_and(|new| new.kind.is_collection());
        if written.is_header() && !is_header {
            // Its expiry time had passed.
            return self.replace_whole(global, old, new);
        }
        match written.is_emptied || (is_header && !written.is_new) {
            true => self.replace(global, old, new),
            false => self.replace_whole(global, old, new)?,
        }
        self.settle_deferred(global.namespace(), &written, commit)?;
        let Commit { timestamp, revision, epoch, .. } = commit;
        for range in &written.discarded {
            let subkeys = &range.start[..]..&range.end[..];
            let sweep = Sweep::of_subkeys(global, subkeys, just_before(timestamp));
            self.remove_rows(sweep, threshold(AT_ONCE), timestamp.unix_ms())?;
        }
        let row = Record { kind: Kind::Row, timestamp, revision, epoch, ..Record::default() };
        let vacant = self.vacant_rows(global.namespace(), &written);
        let outer = std::mem::replace(&mut self.vacant, vacant);
        for write in written.rows {
            let row = row.clone().with_deadline(write.deadline());
            let new = write.value.filter(|_| is_header).map(|value| Record { value, ..row });
            self.write_row(global.namespace(), (&written.key, &write.subkey), new)?;
        }
        self.vacant = outer;
        Ok(())
    }

    /// The range that many written rows span, if the view has none in it, as in a new collection or at the end of a list.
    fn vacant_rows(&self, namespace: NamespaceId, written: &CollectionWrite) -> Option<KeyRange> {
        let [first, .., last] = &written.rows[..] else { return None };
        if written.rows.len() < threshold(MIN_ROWS_PER_SEEK) || last.value.is_none() {
            return None;
        }
        let global = |subkey| GlobalKey::new(namespace, &row_key(&written.key, subkey));
        self.if_vacant(global(&first.subkey), &global(&last.subkey))
    }

    /// Applies a client's write of a row.
    pub(super) fn write_row(
        &mut self,
        namespace: NamespaceId,
        (owner, subkey): (&[u8], &[u8]),
        new: Option<Record>,
    ) -> Result<(), StorageError> {
        let key = GlobalKey::new(namespace, &row_key(owner, subkey));
        let old = self.record(&key)?;
        if new.is_none() && Kind::of_member(subkey).is_some() {
            self.note_removal_now(&key);
        }
        self.replace(&key, old, new);
        Ok(())
    }

    /// Works on the sweep of a marker that is due, unless the entry has used its budget.
    pub(super) fn continue_sweep(
        &mut self,
        key: &GlobalKey,
        marker: Record,
        sweep: Sweep,
    ) -> Result<(), StorageError> {
        if self.sweep_budget < sweep::SLICE / 2 {
            return Ok(());
        }
        // The marker falls behind the region's time, so the leader proposes the next tick at once.
        let due_ms = marker.expires_at_ms;
        self.replace(key, Some(marker), None);
        self.remove_rows(sweep, sweep::SLICE, due_ms)
    }

    /// Removes a slice of rows, and leaves the rest to a marker that is due after `after_ms`.
    fn remove_rows(
        &mut self,
        sweep: Sweep,
        budget: usize,
        after_ms: u64,
    ) -> Result<(), StorageError> {
        let rest = match budget.min(self.sweep_budget) {
            _ if sweep.is_empty() => None,
            0 => Some(sweep),
            budget => {
                let range = sweep.range();
                let slice = sweep.slice(self.scan(&range), budget)?;
                self.sweep_budget = self.sweep_budget.saturating_sub(slice.cost);
                for (key, row) in slice.rows {
                    self.replace(&key, Some(row), None);
                }
                slice.remaining
            }
        };
        if let Some(rest) = rest {
            let key = rest.marker_key();
            let old = self.record(&key)?;
            let marker = rest.marker(after_ms, old.as_ref());
            self.replace(&key, old, Some(marker));
        }
        Ok(())
    }

    /// The records in a range of global keys that is not empty, by user key, with the changes of this batch.
    pub(super) fn scan(&self, range: &KeyRange) -> Entries<'_, StorageError> {
        let end = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.fresh_rows.range((Bound::Included(range.start.clone()), end));
        let rows = rows.map(|(key, row)| (key.slice(rdb_types::key::PREFIX_BYTES..), row.clone()));
        let stored = (!self.is_cleared(&range.start)).then(|| sweep::stored(self.view, range));
        let stored = txn::overlay(Box::new(stored.into_iter().flatten()), rows);
        let is_row = |key: &Bytes| layout::is_row(key);
        if is_row(&range.start) && range.end.as_ref().is_some_and(is_row) {
            return stored;
        }
        let fresh = self.fresh.iter().filter(|(key, _)| range.contains(key.as_bytes()));
        let fresh: BTreeMap<_, _> =
            fresh.map(|(key, record)| (key.user_key(), record.clone())).collect();
        txn::overlay(stored, fresh.into_iter())
    }
}
