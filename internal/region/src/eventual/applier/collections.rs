//! Collections in an eventual namespace. They can be read and can expire, but cannot be written.
//!
//! Invariant: headers and rows come from a strong period, and only expiry removes them. A write replaces a header only if
//! that had expired at the write's origin, and then leaves the same marker as the expiry would.

use super::EventualApplier;
use crate::sweep::{self, Sweep};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::StorageError;
use rdb_types::collection::Kind;
use rdb_types::{GlobalKey, Reason, Record};

/// The error for a write to the key of a collection in an eventual namespace.
pub fn read_only(kind: Kind) -> Error {
    let hint = "switch the namespace to strong";
    let text = format!(
        "the key holds a {}, and collections are read-only in an eventual namespace: {hint}",
        kind.as_str()
    );
    let error = Error::new(Reason::WrongMode, text).with("mode", rdb_types::Mode::Eventual);
    error.with("type", kind.as_str()).with("hint", hint).outcome(Outcome::NotApplied)
}

impl EventualApplier<'_> {
    /// If `old` is a header, leaves a marker for its rows. Returns the marker's time and key.
    pub(super) fn abandon_rows(
        &mut self,
        global: &GlobalKey,
        old: Option<&Record>,
    ) -> Result<Option<(u64, GlobalKey)>, StorageError> {
        let Some(header) = old.filter(|old| old.kind.is_collection()) else {
            return Ok(None);
        };
        let expired_ms = self.state(global.namespace()).map_or(0, |it| it.expired_through_ms);
        self.mark(Sweep::of_header(global, header), header.expires_at_ms.max(expired_ms)).map(Some)
    }

    /// Removes a slice of a marker's rows. Returns its cost, and the time and key of the next marker.
    pub(super) fn continue_sweep(
        &mut self,
        key: GlobalKey,
        marker: Record,
        sweep: Sweep,
    ) -> Result<(usize, Option<(u64, GlobalKey)>), StorageError> {
        let (namespace, due_ms) = (key.namespace(), marker.expires_at_ms);
        let is_removed =
            |key: &[u8]| self.fresh.get(&GlobalKey::new(namespace, key)) == Some(&None);
        let rows = sweep::stored(self.view, &sweep.range());
        let rows = rows.filter(|row| !row.as_ref().is_ok_and(|(key, _)| is_removed(key)));
        let slice = sweep.slice(rows, sweep::SLICE)?;
        self.checkpoints.close();
        self.replace(key, Some(marker), None);
        for (key, row) in slice.rows {
            self.replace(key, Some(row), None);
        }
        Ok((slice.cost, slice.remaining.map(|rest| self.mark(rest, due_ms)).transpose()?))
    }

    fn mark(&mut self, sweep: Sweep, after_ms: u64) -> Result<(u64, GlobalKey), StorageError> {
        // Checkpoints track only writes and the expiry of single records.
        self.checkpoints.close();
        let key = sweep.marker_key();
        let old = self.record(&key)?;
        let marker = sweep.marker(after_ms, old.as_ref());
        let due_ms = marker.expires_at_ms;
        self.replace(key.clone(), old, Some(marker));
        Ok((due_ms, key))
    }
}
