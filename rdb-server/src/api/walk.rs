//! Reads the keys of a snapshot in order, in pages that can end inside a collection.

use crate::region::Snapshot;
use bytes::Bytes;
use rdb_region::txn::Records;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::Record;
use std::collections::BTreeMap;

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
        Ok(self.fill_before(page, None)?.is_some())
    }

    /// Adds the keys before `end` until the page is full. Returns the next key.
    fn fill_before(
        &mut self,
        page: &mut impl Page,
        end: Option<&Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        for found in self.snapshot.scan(&self.rest) {
            let (key, record) = found?;
            loop {
                if page.is_full() || end.is_some_and(|end| key >= end) {
                    self.rest.start = key.clone();
                    return Ok(Some(key));
                }
                self.cursor = page.add(&self.snapshot, &key, &record, self.cursor.take())?;
                if self.cursor.is_none() {
                    break;
                }
            }
        }
        Ok(None)
    }
}

/// Walks of shards whose keys may interleave, in one order.
pub(super) struct MergedWalk {
    pub(super) walks: Vec<Walk>,
    /// The next key of each walk that has one. `None` before the first page.
    heads: Option<BTreeMap<Bytes, usize>>,
}

impl MergedWalk {
    pub(super) fn new(walks: Vec<Walk>) -> MergedWalk {
        MergedWalk { walks, heads: None }
    }

    /// Like [`Walk::fill`].
    pub(super) fn fill(&mut self, page: &mut impl Page) -> Result<bool, Error> {
        let is_first = self.heads.is_none();
        let heads = self.heads.get_or_insert_default();
        for (at, walk) in self.walks.iter_mut().enumerate().filter(|_| is_first) {
            heads.extend(walk.fill_before(page, Some(&Bytes::new()))?.map(|key| (key, at)));
        }
        while !page.is_full()
            && let Some((_, at)) = heads.pop_first()
        {
            let next = self.walks[at].fill_before(page, heads.keys().next())?;
            heads.extend(next.map(|key| (key, at)));
        }
        Ok(!heads.is_empty())
    }
}
