//! Keeps the summary of a hash's [deadlines](rdb_types::deadlines), and removes the fields that are due.
//!
//! # Invariants
//!
//! - After a merge, the summary is exact, so it is the same on all replicas that have the same fields.
//! - A removal is dated just after the field that it removes, so it loses to any newer write of that field.

use super::EventualApplier;
use crate::layout::{self, row_of};
use crate::notices;
use bytes::Bytes;
use rdb_proto::raft::OriginEntry;
use rdb_proto::raft::origin_entry::Element;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::row_key;
use rdb_types::deadlines::{Deadlines, is_due, parse_subkey, subkey};
use rdb_types::merge::{MergeState, WriteId};
use rdb_types::{Deadline, Epoch, GlobalKey, Timestamp};
use std::ops::Range;

/// One write removes at most this many fields, or about this many bytes.
const REMOVED_FIELDS: usize = 128;
const REMOVED_BYTES: usize = 256 << 10;

impl EventualApplier<'_> {
    /// The visible index subkeys in a range that is not empty.
    fn index_of(
        &self,
        hash: &GlobalKey,
        subkeys: &Range<Bytes>,
        above: Timestamp,
    ) -> impl Iterator<Item = Result<Bytes, StorageError>> {
        let subkey_at = row_key(&hash.user_key(), &[]).len();
        let rows = self.scan(&layout::subkey_range(hash, subkeys));
        rows.filter_map(move |row| {
            row.map(|(key, row)| (row.timestamp > above).then(|| key.slice(subkey_at..)))
                .transpose()
        })
    }

    /// The last of those subkeys.
    fn last_in_index(
        &self,
        hash: &GlobalKey,
        subkeys: &Range<Bytes>,
        above: Timestamp,
    ) -> Result<Option<Bytes>, StorageError> {
        let range = layout::subkey_range(hash, subkeys);
        let mut last = self
            .fresh_rows_in(&range)
            .rfind(|(_, row)| row.as_ref().is_some_and(|it| it.timestamp > above))
            .map(|(key, _)| key.as_bytes().clone());
        for row in self.view.scan(Family::Data, &range, true) {
            let (key, stored) = row?;
            if Some(&key) <= last.as_ref()
                || (!self.fresh_rows.contains(&key) && self.decode(stored)?.timestamp > above)
            {
                last = last.max(Some(key));
                break;
            }
        }
        Ok(last.map(|key| key.slice(row_of(hash, &[]).as_bytes().len()..)))
    }

    /// Reads the whole index.
    pub(super) fn count_deadlines(
        &self,
        hash: &GlobalKey,
        above: Timestamp,
    ) -> Result<Deadlines, StorageError> {
        let mut deadlines = Deadlines::default();
        for found in self.index_of(hash, &(subkey(0, &[])..subkey(u64::MAX, &[])), above) {
            deadlines.replace(0, parse_subkey(&found?).map_or(0, |(at_ms, _)| at_ms));
        }
        Ok(deadlines)
    }

    pub(super) fn tighten(
        &self,
        deadlines: &mut Deadlines,
        hash: &GlobalKey,
        above: Timestamp,
    ) -> Result<(), StorageError> {
        deadlines.tighten(|subkeys, is_last| match is_last {
            true => self.last_in_index(hash, &subkeys, above),
            false => self.index_of(hash, &subkeys, above).next().transpose(),
        })
    }

    /// Like [`EventualApplier::finalize_expiry`], for some fields of the hash that the expiry index has at `indexed_ms`.
    pub(super) fn expire_fields(
        &mut self,
        (indexed_ms, hash): (u64, GlobalKey),
        through_ms: u64,
        (epoch, timestamp): (Epoch, Timestamp),
    ) -> Result<bool, StorageError> {
        let (namespace, current) = (hash.namespace(), self.record(&hash)?);
        // A restore leaves index rows with other times than the header's.
        self.batch.delete(Family::Expiry, layout::expiring_fields(self.region, indexed_ms, &hash));
        let Some(record) = current.as_ref().filter(|it| it.deadlines().count > 0) else {
            return Ok(false);
        };
        let (header, deadlines) = (record.header().unwrap_or_default(), record.deadlines());
        self.batch.put(
            Family::Expiry,
            layout::expiring_fields(self.region, deadlines.first_ms, &hash),
            [],
        );
        if is_due(record.expires_at_ms, through_ms) {
            return self.finalize_expiry(hash, through_ms, (epoch, timestamp));
        }
        if !deadlines.are_due(through_ms) {
            return Ok(false);
        }
        let write = WriteId { timestamp, sequence: self.next_sequence(namespace) };
        let (mut elements, mut bytes) = (Vec::new(), 0);
        for found in self.index_of(&hash, &deadlines.subkeys_through(through_ms), header.cleared_at)
        {
            let Some((at_ms, subkey)) = parse_subkey(&found?) else { continue };
            let Some(row) = self.record(&row_of(&hash, &subkey))? else { continue };
            let (mut removal, just_after) = (
                MergeState::default(),
                Timestamp(self.me.get().into()).at_least_after(row.timestamp),
            );
            removal.assign(WriteId { timestamp: just_after, ..write }, None, Deadline::at(at_ms));
            bytes += subkey.len() + row.value.len();
            elements.push(Element {
                subkey,
                merge_state: removal.encode(None),
                ..Element::default()
            });
            if elements.len() >= REMOVED_FIELDS || bytes >= REMOVED_BYTES {
                break;
            }
        }
        let events: &[&str] = match elements.len() as u64 {
            0 => &[],
            removed if removed < header.count => &["hexpired"],
            _ => &["hexpired", "del"],
        };
        let mut state = self.merge_state_of(namespace, current.as_ref())?;
        state.note(write);
        let (merge_state, notice) = (state.encode(None), Some(notices::named(events)));
        let entry = OriginEntry {
            merge_state,
            elements,
            notice,
            ..super::accepting::entry(hash.user_key(), write, epoch)
        };
        self.append(hash, current, entry).map(|()| !events.is_empty())
    }
}
