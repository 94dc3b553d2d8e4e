//! Copies the keys of a pending split, with their rows and request ids, to the child's ids. No I/O but reads.
//!
//! Each replica does this by itself, a slice at a time, while the parent is written. It copies a changed row again.
//!
//! Invariant: once nothing remains and no change is left, the child's rows are the parent's live ones from the split key on, and
//! [`Totals`] describes them. That is the same on all replicas whose parents are the same.

use crate::eventual::state::load_ids;
use crate::layout::eventual::with_top_bit;
use crate::layout::{self, global_range};
use crate::owned;
use crate::request_ids::{IdTable, key_prefix};
use crate::sweep::Sweep;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{PendingSplit, RegionDescriptor, RequestIdRow};
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::collection::{Kind, PREFIX, row_key};
use rdb_types::{Digest, GlobalKey, NamespaceId, Record, RegionId};
use std::collections::VecDeque;

/// One slice reads this many rows, or about this many bytes.
pub(super) const SLICE_ROWS: usize = 2048;
const SLICE_BYTES: usize = 2 << 20;

/// The child's share of the parent's digest and counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) digest: Digest,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) collections: u64,
}

/// The progress of a copy.
pub(crate) struct Stage {
    home: RegionId,
    split: PendingSplit,
    /// The parent's rows that have not been read yet.
    remaining: VecDeque<(Family, KeyRange)>,
    /// The child has no string that expires by this Unix time.
    pub(super) expired_through_ms: u64,
    pub(crate) totals: Totals,
}

fn corrupt(error: impl ToString) -> StorageError {
    StorageError::corruption("a row of a shard", error.to_string())
}

impl Stage {
    /// Begins a copy. The batch deletes what an earlier one has left. `ids` is the region's replicated table.
    pub(crate) fn begin(
        view: &dyn View,
        (parent, namespace): (&RegionDescriptor, NamespaceId),
        ids: IdTable,
        split: PendingSplit,
    ) -> Result<(Stage, WriteBatch), StorageError> {
        if crate::replicas::has_data(view, RegionId(split.child_region_id))? {
            let detail = format!("region {} exists already", split.child_region_id).into();
            return Err(StorageError::Internal { doing: "preparing a split", detail });
        }
        let home = layout::home(parent);
        let keys = KeyRange::from(split.key.clone().min(Bytes::from_static(PREFIX)));
        let mut remaining = VecDeque::from([(Family::Data, global_range(namespace, &keys))]);
        for (region, table) in
            [(home, ids), (with_top_bit(home), load_ids(RegionId(parent.id), view)?)]
        {
            let prefixes = table
                .retained_generations()
                .map(|it| layout::request_id(region, it, namespace, &[]));
            remaining
                .extend(prefixes.map(|prefix| (Family::RequestIds, KeyRange::prefix(&prefix))));
        }
        let mut batch = WriteBatch::new();
        layout::ranges::delete(&mut batch, owned::staged_by(&split));
        let stage =
            Stage { home, split, remaining, expired_through_ms: 0, totals: Totals::default() };
        Ok((stage, batch))
    }

    /// Whether every row was read once.
    pub(crate) fn is_complete(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Copies changed rows of the parent, which must be distinct, and then one more slice.
    pub(crate) fn advance(
        &mut self,
        view: &dyn View,
        changed: Vec<(Family, Bytes)>,
    ) -> Result<WriteBatch, StorageError> {
        let mut batch = WriteBatch::new();
        for (family, key) in changed {
            if self.remaining.iter().any(|it| it.0 == family && it.1.contains(&key)) {
                continue;
            }
            if let Some(key) = self.child_key(family, &key) {
                self.remove(view, &key, &mut batch)?;
            }
            if let Some(value) = view.get(family, &key)? {
                self.copy(family, &key, value, &mut batch)?;
            }
        }
        let Some((family, range)) = self.remaining.pop_front() else { return Ok(batch) };
        let mut bytes = 0;
        for (count, row) in view.scan(family, &range, false).enumerate() {
            let (key, value) = row?;
            if count >= SLICE_ROWS || bytes >= threshold(SLICE_BYTES) {
                self.remaining
                    .push_front((family, KeyRange { start: key, end: range.end.clone() }));
                break;
            }
            bytes += key.len() + value.len();
            self.copy(family, &key, value, &mut batch)?;
        }
        Ok(batch)
    }

    /// Removes a slice of the strings that expire by `through_ms`, and advances `expired_through_ms`. An eventual parent
    /// hides those without changing their rows.
    pub(crate) fn expire(
        &mut self,
        view: &dyn View,
        through_ms: u64,
    ) -> Result<WriteBatch, StorageError> {
        let (region, namespace) = self.child();
        let [done, due] = [self.expired_through_ms, through_ms]
            .map(|ms| layout::expiring_through(region, namespace, ms));
        let range = KeyRange { start: done.end.unwrap_or(done.start), ..due };
        let mut batch = WriteBatch::new();
        for (count, row) in view.scan(Family::Expiry, &range, false).enumerate() {
            let (at_ms, key) =
                layout::parse_expiring(&row?.0).ok_or_else(|| corrupt("its key is too short"))?;
            if count >= SLICE_ROWS && at_ms > self.expired_through_ms {
                return Ok(batch);
            }
            self.expired_through_ms = at_ms;
            if read(view, &key)?.is_some_and(|record| !record.is_counted(at_ms)) {
                self.remove(view, &key, &mut batch)?;
            }
        }
        self.expired_through_ms = through_ms;
        Ok(batch)
    }

    fn child(&self) -> (RegionId, NamespaceId) {
        (RegionId(self.split.child_region_id), NamespaceId(self.split.child_namespace_id))
    }

    /// The child's key for one of the parent's records.
    fn child_key(&self, family: Family, key: &Bytes) -> Option<GlobalKey> {
        let key = GlobalKey::from_bytes(key.clone()).filter(|_| family == Family::Data)?;
        Some(GlobalKey::new(self.child().1, &key.user_key()))
    }

    /// Copies a row if it belongs to the child, which must not have it.
    fn copy(
        &mut self,
        family: Family,
        key: &Bytes,
        value: Bytes,
        batch: &mut WriteBatch,
    ) -> Result<(), StorageError> {
        let (region, namespace) = self.child();
        let Some(global) = self.child_key(family, key) else {
            let prefix = RequestIdRow::decode(value.clone()).map_err(corrupt)?.key_prefix;
            let (table, generation, id) =
                layout::parse_request_id(key).ok_or_else(|| corrupt("its key is too short"))?;
            if prefix.is_empty() || *prefix >= *key_prefix(&self.split.key) {
                let table = if table == self.home { region } else { with_top_bit(region) };
                batch.put(family, layout::request_id(table, generation, namespace, id), value);
            }
            return Ok(());
        };
        let (key, record) = (global.user_key(), Record::decode(value.clone()).map_err(corrupt)?);
        let is_moving = match record.kind {
            // Rows sort by their owners.
            Kind::Row => {
                let first = Sweep::of_marker(&global, &record).map(Sweep::into_first_key);
                first.as_ref().unwrap_or(&key) >= &row_key(&self.split.key, &[])
            }
            _ => key >= self.split.key,
        };
        if !is_moving || !record.is_counted(self.expired_through_ms) {
            return Ok(());
        }
        self.totals.digest.add(&key, &record);
        self.totals.keys += record.key_count();
        self.totals.bytes += record.size_bytes(&key);
        self.totals.collections += u64::from(record.kind.is_collection());
        batch.put(Family::Data, global.as_bytes(), value);
        layout::index_rows(region, &global, &record)
            .for_each(|row| batch.put(Family::Expiry, row, []));
        Ok(())
    }

    /// Removes the child's record, if it has one.
    fn remove(
        &mut self,
        view: &dyn View,
        global: &GlobalKey,
        batch: &mut WriteBatch,
    ) -> Result<(), StorageError> {
        let Some(record) = read(view, global)? else { return Ok(()) };
        let key = global.user_key();
        self.totals.digest.remove(&key, &record);
        self.totals.keys -= record.key_count();
        self.totals.bytes -= record.size_bytes(&key);
        self.totals.collections -= u64::from(record.kind.is_collection());
        batch.delete(Family::Data, global.as_bytes());
        layout::index_rows(self.child().0, global, &record)
            .for_each(|row| batch.delete(Family::Expiry, row));
        Ok(())
    }
}

fn read(view: &dyn View, key: &GlobalKey) -> Result<Option<Record>, StorageError> {
    let stored = view.get(Family::Data, key.as_bytes())?;
    stored.map(|stored| Record::decode(stored).map_err(corrupt)).transpose()
}
