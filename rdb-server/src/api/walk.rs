//! Reads the keys of a snapshot in order, in pages that can end inside a collection.

use crate::region::Snapshot;
use bytes::Bytes;
use rdb_region::txn::Records;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::Record;

pub(super) use rdb_region::live_records::PAGE_BYTES;

/// A page that is being filled.
pub(super) trait Page {
    fn is_full(&self) -> bool;

    /// Adds a string, or a collection's contents from `cursor` on. Returns the cursor of those that remain.
    fn add(
        &mut self,
        snapshot: &Snapshot,
        key: &Bytes,
        record: &Record,
        cursor: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error>;
}

pub(super) struct Walk {
    pub(super) snapshot: Snapshot,
    /// The keys that have not been read completely.
    rest: KeyRange,
    /// The position in the first of them.
    cursor: Option<Bytes>,
}

impl Walk {
    pub(super) fn new(snapshot: Snapshot, keys: KeyRange) -> Walk {
        Walk { snapshot, rest: keys, cursor: None }
    }

    /// Fills an empty page. Returns whether more follows. Blocks on disk I/O.
    pub(super) fn fill(&mut self, page: &mut impl Page) -> Result<bool, Error> {
        for found in self.snapshot.scan(&self.rest) {
            let (key, record) = found?;
            while !page.is_full() {
                self.cursor = page.add(&self.snapshot, &key, &record, self.cursor.take())?;
                if self.cursor.is_none() {
                    break;
                }
            }
            if page.is_full() {
                self.rest.start = match self.cursor {
                    Some(_) => key,
                    None => [&key[..], &[0]].concat().into(),
                };
                return Ok(!self.rest.is_empty());
            }
        }
        Ok(false)
    }
}
