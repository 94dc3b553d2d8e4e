//! Removes the rows that merges have hidden, and finalizes the expiry of collections.
//!
//! Replicas sweep on their own schedules, so their digests differ meanwhile. A sweep's marker never outlives a seal.
//!
//! Invariant: `unswept_rows` is not 0 while the namespace has a marker, or rows that only a deadline hides in a collection
//! that lives on.

use super::{EventualApplier, corrupt};
use crate::layout::{self, AT_ONCE_MS};
use crate::sweep::{self, Sweep};
use bytes::Bytes;
use rdb_proto::raft::OriginEntry;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, StorageError, View};
use rdb_types::merge::{MergeState, WriteId};
use rdb_types::{Epoch, GlobalKey, NamespaceId, Record, RegionId, Timestamp};

/// The estimate of work whose size is unknown. A switch waits for it.
pub(crate) const MANY_ROWS: u64 = 1 << 32;
/// The most collections that one batch finalizes.
const FINALIZED_PER_BATCH: usize = 256;

/// Some index rows for [`EventualApplier::finalize_indexed`], as times and keys. `through_ms` must not exceed the expiry watermark.
///
/// # Errors
/// A read failed or returned corrupt data.
pub fn expired_collections(
    view: &dyn View,
    region: RegionId,
    namespace: NamespaceId,
    through_ms: u64,
) -> Result<Vec<(u64, GlobalKey)>, StorageError> {
    let range = layout::expiring_through(region, namespace, through_ms.max(AT_ONCE_MS));
    let rows = view.scan(Family::Expiry, &range, false).take(threshold(FINALIZED_PER_BATCH).max(2));
    rows.map(|row| {
        layout::parse_expiring(&row?.0)
            .ok_or_else(|| corrupt(region, "an expiry", "its key is too short"))
    })
    .collect()
}

/// Whether some elements are hidden only by a deadline that a later write may still change.
pub(super) fn is_provisional(state: &MergeState) -> bool {
    state.visible_above() > state.hidden_through()
}

impl EventualApplier<'_> {
    /// Removes a collection's rows up to `cutoff`: at once if it had few elements, and otherwise by a sweep.
    pub(super) fn remove_hidden(
        &mut self,
        owner: &GlobalKey,
        cutoff: Timestamp,
        elements: u64,
    ) -> Result<(), StorageError> {
        let sweep = Sweep::of_header(owner, &Record { timestamp: cutoff, ..Record::default() });
        let rest = match elements > threshold(sweep::SLICE) as u64 {
            true => Some(sweep),
            false => self.remove_slice(owner.namespace(), sweep)?,
        };
        rest.map_or(Ok(()), |rest| self.mark(rest, elements.max(1)))
    }

    /// Returns the rest of the sweep.
    fn remove_slice(
        &mut self,
        namespace: NamespaceId,
        sweep: Sweep,
    ) -> Result<Option<Sweep>, StorageError> {
        let range = sweep.range();
        let slice = sweep.slice(self.scan(&range), sweep::SLICE)?;
        if let Some(state) = self.change(namespace).filter(|state| state.unswept_rows > 0) {
            state.unswept_rows = state.unswept_rows.saturating_sub(slice.rows.len() as u64).max(1);
        }
        for (key, row) in slice.rows {
            self.replace(key, Some(row), None);
        }
        Ok(slice.remaining)
    }

    fn mark(&mut self, sweep: Sweep, rows: u64) -> Result<(), StorageError> {
        let key = sweep.marker_key();
        self.add_unswept(key.namespace(), rows);
        let old = self.record(&key)?;
        let marker = sweep.marker(AT_ONCE_MS - 1, old.as_ref());
        self.replace(key, old, Some(marker));
        Ok(())
    }

    fn add_unswept(&mut self, namespace: NamespaceId, rows: u64) {
        self.has_new_sweeps = true;
        if let Some(state) = self.change(namespace) {
            state.unswept_rows = state.unswept_rows.saturating_add(rows);
        }
    }

    /// Keeps a collection in the expiry index while its expiry is provisional.
    pub(super) fn track_provisional_expiry(
        &mut self,
        global: &GlobalKey,
        old: &MergeState,
        new: &MergeState,
    ) {
        let row = || layout::expiring(self.region, AT_ONCE_MS, global);
        match (is_provisional(old), is_provisional(new)) {
            (false, true) => {
                self.batch.put(Family::Expiry, row(), Bytes::new());
                self.add_unswept(global.namespace(), MANY_ROWS);
                self.note_date(global, new.expiry().1);
            }
            (true, false) => self.batch.delete(Family::Expiry, row()),
            _ => {}
        }
    }

    /// Removes one slice of hidden rows. Returns whether none were left.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn sweep(&mut self, namespace: NamespaceId) -> Result<bool, StorageError> {
        if self.state(namespace).is_none_or(|state| state.unswept_rows == 0) {
            return Ok(true);
        }
        let first = self.scan(&sweep::markers(namespace)).next().transpose()?;
        if let Some((key, marker)) = first {
            let key = GlobalKey::new(namespace, &key);
            let sweep = Sweep::of_marker(&key, &marker)
                .ok_or_else(|| corrupt(self.region, "a sweep", "its marker is malformed"))?;
            self.replace(key, Some(marker), None);
            if let Some(rest) = self.remove_slice(namespace, sweep)? {
                self.mark(rest, 0)?;
            }
            return Ok(false);
        }
        let due = layout::expiring_through(self.region, namespace, AT_ONCE_MS);
        let is_due = self.view.scan(Family::Expiry, &due, false).next().transpose()?.is_some();
        if !is_due
            && !self.has_new_sweeps
            && let Some(state) = self.change(namespace)
        {
            state.unswept_rows = 0;
        }
        Ok(true)
    }

    /// Like [`EventualApplier::finalize_expiry`], for a row of the expiry index. Deletes the row if it has no record, as
    /// after a split, because it would keep the later rows from being reached. Returns whether it has made progress.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn finalize_indexed(
        &mut self,
        (at_ms, global): (u64, GlobalKey),
        through_ms: u64,
        now: (Epoch, Timestamp),
    ) -> Result<bool, StorageError> {
        let hash = layout::parse_expiring_fields(&global).map(|(_, hash)| hash);
        let record = self.record(hash.as_ref().unwrap_or(&global))?;
        let is_needed =
            |it: &Record| hash.is_some() || at_ms == AT_ONCE_MS || at_ms == it.expires_at_ms;
        if record.as_ref().is_some_and(is_needed) {
            return self.finalize_expiry(global, through_ms, now);
        }
        self.batch.delete(Family::Expiry, layout::expiring(self.region, at_ms, &global));
        Ok(true)
    }

    /// Makes the expiry of a collection final with a write of this store, if its deadline is at most `through_ms` or it
    /// has newer elements. Returns whether it wrote. The rules for `timestamp` are those of [`EventualApplier::accept`].
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn finalize_expiry(
        &mut self,
        global: GlobalKey,
        through_ms: u64,
        (epoch, timestamp): (Epoch, Timestamp),
    ) -> Result<bool, StorageError> {
        // A sync may have delivered an element, but not yet the header that extends the deadline.
        if self.state(global.namespace()).is_some_and(|it| !it.partial.is_empty()) {
            return Ok(false);
        }
        if let Some(due) = layout::parse_expiring_fields(&global) {
            return self.expire_fields(due, through_ms, (epoch, timestamp));
        }
        let (namespace, current) = (global.namespace(), self.record(&global)?);
        let mut state = self.merge_state_of(namespace, current.as_ref())?;
        let has_expired = current.as_ref().is_some_and(|record| {
            record.kind.is_collection() && (1..=through_ms).contains(&record.expires_at_ms)
        });
        if !(has_expired || is_provisional(&state)) {
            return Ok(false);
        }
        // Clearing no further than the last element spares a new value from a store whose clock is behind.
        state.clear(if has_expired { state.newest_element() } else { state.visible_above() });
        let write = WriteId { timestamp, sequence: self.next_sequence(namespace) };
        state.note(write);
        let entry = OriginEntry {
            merge_state: state.encode(None),
            ..super::accepting::entry(global.user_key(), write, epoch)
        };
        self.append(global, current, entry).map(|()| true)
    }
}
