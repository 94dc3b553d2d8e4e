//! Reads the rows of a collection through its [index](rdb_region::row_index), or reports what the lack of one costs.

use super::Snapshot;
use bytes::Bytes;
use rdb_redis::storage::{RowVisitor, visit_each};
use rdb_region::row_index::small::Version;
use rdb_region::row_index::{RowIndexes, Target};
use rdb_region::txn::{Entries, Records};
use rdb_runtime::error::Error;
use rdb_storage::{Family, KeyRange};
use rdb_types::collection::{Kind, SET_MEMBER, SORTED_BY_SCORE, row_key};
use rdb_types::key_set::KeySet;
use rdb_types::{GlobalKey, Record, Timestamp};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

impl Snapshot {
    fn indexes(&self) -> &RowIndexes {
        self.part.peer.row_indexes()
    }

    /// The visible subkeys with a tag, if they are indexed.
    pub(crate) fn subkeys(&self, owner: &[u8], tag: u8) -> Option<KeySet> {
        let (generation, target) = (
            self.index_generation.filter(|_| self.deferred(owner).is_none())?,
            Target::new(self.namespace, owner, tag),
        );
        let header = || self.view.get(Family::Data, target.header()).ok()?;
        self.indexes().find(&target, generation, header)
    }

    /// Reports that a read went through `passed` rows with a tag, which it did not need, to get `returned` others.
    pub(crate) fn report_passed(&self, owner: &[u8], tag: u8, passed: u64, returned: u64) {
        if self.indexes().is_wasteful(passed, returned)
            && self.deferred(owner).is_none()
            && let Some(header) = self.get(owner).ok().flatten().and_then(|it| it.header())
        {
            let target = Target::new(self.namespace, owner, tag);
            self.indexes().record_waste(target, passed, header.count);
        }
    }

    /// Like [`Snapshot::rows`], for a caller that needs only the subkeys and values of the visible rows.
    pub(crate) fn visible_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        is_reverse: bool,
    ) -> Entries<'_, Error> {
        let scan = || {
            self.rows(owner, &KeyRange::new(subkeys.start.clone(), subkeys.end.clone()), is_reverse)
        };
        let Some(tag) = only_tag(subkeys) else {
            return scan();
        };
        let (index, owner) = (self.subkeys(owner, tag), Bytes::copy_from_slice(owner));
        let Some(index) = index else {
            let rows = scan();
            return Box::new(MeasuredScan {
                snapshot: self,
                owner,
                tag,
                rows,
                passed: 0,
                returned: 0,
            });
        };
        let mut ranks = index.rank(&subkeys.start)..index.rank(&subkeys.end);
        let ranks =
            std::iter::from_fn(move || if is_reverse { ranks.next_back() } else { ranks.next() });
        Box::new(ranks.take_while(|_| !self.budget.is_exceeded()).filter_map(move |rank| {
            let subkey = Bytes::copy_from_slice(index.get(rank)?);
            let row = match tag {
                // These rows have no values.
                SET_MEMBER | SORTED_BY_SCORE => self.budget.spend(subkey.len()).map(|()| {
                    Some(Record {
                        kind: Kind::Row,
                        timestamp: Timestamp(u64::MAX),
                        ..Record::default()
                    })
                }),
                _ => self.get_stored(&row_key(&owner, &subkey)),
            };
            Some(row.transpose()?.map(|row| (subkey, row)))
        }))
    }

    /// Like an ascending [`Snapshot::visible_rows`], for a caller that only borrows the rows.
    pub(crate) fn visit_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Error> {
        let Some(tag) = only_tag(subkeys).filter(|_| self.deferred(owner).is_none()) else {
            return visit_each(self.visible_rows(owner, subkeys, false), visit);
        };
        let read = |visit: RowVisitor<'_>| self.visit_uncached(owner, tag, subkeys, visit);
        let Some(version) = self.small_version(owner, subkeys) else { return read(visit) };
        match self.indexes().small.get(&version) {
            Some(rows) => self.budget.spend(rows.bytes()).map(|()| rows.visit(visit)),
            None => self.indexes().small.read_through(version, visit, read),
        }
    }

    /// The key of a range in the cache of small collections, if it may be there.
    fn small_version(&self, owner: &[u8], subkeys: &Range<Bytes>) -> Option<Version> {
        let (key, part) =
            (self.is_strong().then(|| GlobalKey::new(self.namespace, owner))?, &self.part);
        let header = self.view.get(Family::Data, key.as_bytes()).ok()??;
        // An eventual period or an installed snapshot may have changed the rows under this header.
        let [epoch, installs] = [part.receipt.epoch, part.installs].map(u64::to_le_bytes);
        Version::of(&header, &[key.as_bytes(), &epoch, &installs, &subkeys.start, &subkeys.end])
    }

    fn visit_uncached(
        &self,
        owner: &[u8],
        tag: u8,
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Error> {
        if self.subkeys(owner, tag).is_some() {
            return visit_each(self.visible_rows(owner, subkeys, false), visit);
        }
        let (before, mut returned) = (self.deleted_rows(), 0);
        let outcome = self.visit_stored_rows(owner, subkeys, &mut |subkey, row, value| {
            returned += 1;
            visit(subkey, row, value)
        });
        self.report_passed(owner, tag, self.deleted_rows().saturating_sub(before), returned);
        outcome
    }

    /// A running total of the deleted rows that scans on this thread have passed.
    fn deleted_rows(&self) -> u64 {
        rdb_storage::rocks::skipped_on_thread().wrapping_add(self.dead_records.load(Relaxed))
    }
}

/// The tag of a range whose subkeys all have the same one.
fn only_tag(subkeys: &Range<Bytes>) -> Option<u8> {
    subkeys.start.first().copied().filter(|tag| subkeys.end[..] <= [tag.saturating_add(1)][..])
}

/// A scan that reports the deleted rows that it has passed, when it is dropped.
struct MeasuredScan<'a> {
    snapshot: &'a Snapshot,
    owner: Bytes,
    tag: u8,
    rows: Entries<'a, Error>,
    passed: u64,
    returned: u64,
}

impl Iterator for MeasuredScan<'_> {
    type Item = Result<(Bytes, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let before = self.snapshot.deleted_rows();
        let row = self.rows.next();
        self.passed += self.snapshot.deleted_rows().saturating_sub(before);
        self.returned += 1;
        row
    }
}

impl Drop for MeasuredScan<'_> {
    fn drop(&mut self) {
        self.snapshot.report_passed(&self.owner, self.tag, self.passed, self.returned);
    }
}
