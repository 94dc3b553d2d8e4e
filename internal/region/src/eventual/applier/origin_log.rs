//! Extends the origin logs: applies their entries in order, and reserves and skips sequence numbers.

use super::joining::is_plain;
use super::{EventualApplier, Merged, RESERVED_NUMBERS, Source, record_of, response_to};
use crate::change::{At, Change, Kind as ChangeKind};
use crate::eventual::conflicts;
use crate::eventual::tail::OwnEntry;
use crate::layout::eventual as layout;
use crate::request_ids::IdentifiedWrite;
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::raft::OriginEntry;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::row_key;
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, RequestId, StoreId, Timestamp};

impl EventualApplier<'_> {
    /// Merges an entry of another origin's log, whichever replica relayed it. `encoded` is stored as is, because
    /// entries never change.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn merge(
        &mut self,
        namespace: NamespaceId,
        origin: StoreId,
        entry: &OriginEntry,
        encoded: Bytes,
        retention_ms: u64,
    ) -> Result<Merged, StorageError> {
        let Some(state) = self.states.get(&namespace) else {
            return Ok(Merged::Gap);
        };
        let last_applied = state.vector.get(origin);
        if entry.sequence <= last_applied {
            return Ok(Merged::Known);
        }
        let first = match entry.filler_from {
            0 => entry.sequence,
            from => from,
        };
        if first > last_applied + 1 {
            return Ok(Merged::Gap);
        }
        let dot = Dot { origin, sequence: entry.sequence };
        if entry.filler_from > 0 {
            self.log(namespace, dot, encoded);
            self.skip(namespace, origin, (first, entry.sequence));
            return Ok(Merged::Applied);
        }
        let timestamp = Timestamp(entry.timestamp);
        let now = state.last_timestamp.max(timestamp);
        if let Some(id) = RequestId::new(entry.request_id.clone()) {
            // Use the latest time, not that of a late write, which could drop responses given since.
            self.rotate_ids(now, retention_ms);
            let identified = IdentifiedWrite {
                region: layout::with_top_bit(self.region),
                namespace,
                fingerprint: entry.fingerprint,
                op: None,
                id: &id,
                now: timestamp,
            };
            let key = self.key_of_shard(namespace, &entry.key);
            self.ids.record_result(
                &mut self.batch,
                &mut self.fresh_ids,
                (identified, key),
                response_to(entry),
            );
        }
        // This write restores a conflict. The request to remove that conflict may have arrived before it was listed
        // here.
        if let Some(restored) = conflicts::restored_by(&entry.request_id) {
            let element = entry.elements.first().map(|it| row_key(&entry.key, &it.subkey));
            self.remove_conflict(namespace, element.as_ref().unwrap_or(&entry.key), restored)?;
        }
        let seen = vector(&entry.seen).unwrap_or_default();
        let global = GlobalKey::new(namespace, &entry.key);
        let current = self.record(&global)?;
        self.apply_entry((global, current), dot, (entry, encoded), &Source::Entry { seen: &seen })?;
        Ok(Merged::Applied)
    }

    /// Logs an entry, and merges it with the `current` record of its key.
    pub(super) fn apply_entry(
        &mut self,
        (global, current): (GlobalKey, Option<Record>),
        dot: Dot,
        (entry, encoded): (&OriginEntry, Bytes),
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let (namespace, record) = (global.namespace(), record_of(entry));
        let Some(state) = self.states.get(&namespace) else {
            return Ok(());
        };
        let is_register = entry.merge_state.is_empty() && current.as_ref().is_none_or(is_plain);
        let (write, mut late) = ((dot, &record), None);
        match is_register {
            true => self.checkpoints.write(&global, state, current.as_ref(), write),
            false => late = self.checkpoints.before_join(&global, state, current.as_ref(), write),
        }
        self.log(namespace, dot, encoded);
        self.largest = self.largest.max(record.timestamp);
        if let Some(state) = self.change(namespace) {
            state.epoch = state.epoch.max(record.epoch);
            state.last_timestamp = state.last_timestamp.max(record.timestamp);
        }
        let next_change = self.changes.len();
        if is_register {
            self.merge_record((global, current), &entry.key, record, source)?;
            self.describe_change(next_change, (namespace, dot), entry);
            return Ok(());
        }
        self.join_entry(global.clone(), current, entry, source)?;
        self.describe_change(next_change, (namespace, dot), entry);
        if let Some((late, state)) = late.zip(self.states.get(&namespace)) {
            let joined = self.fresh.get(&global).and_then(Option::as_ref);
            self.checkpoints.after_join(namespace, late, state, joined);
        }
        Ok(())
    }

    /// Copies an entry's description to its change, which has this index if there is one.
    fn describe_change(
        &mut self,
        index: usize,
        (namespace, dot): (NamespaceId, Dot),
        entry: &OriginEntry,
    ) {
        let mut notice = entry.notice.clone().map(Box::new);
        if let Some((_, change)) = self.changes.get_mut(index) {
            change.is_eviction = entry.is_eviction && change.kind == ChangeKind::Delete;
            // This replica has a concurrent write of the key.
            notice.iter_mut().for_each(|it| it.is_transient = false);
            change.notice = notice.filter(|_| change.kind != ChangeKind::Expire);
        } else if notice.as_ref().is_some_and(|it| it.is_transient)
            && let Some(state) = self.states.get(&namespace)
        {
            let at = At::Eventual { dot: Some(dot), expired_ms: 0 };
            let change =
                Change::new(ChangeKind::Delete, &entry.key, &record_of(entry), state.last_seal, at);
            self.changes.push((namespace, Change { notice, ..change }));
        }
    }

    /// Skips the sequence numbers from the vector's end through `last` with one filler entry. They may have been lost
    /// in a crash or quarantined, and others may have seen them.
    pub fn fill(&mut self, namespace: NamespaceId, last: u64) {
        let me = self.me;
        let Some(state) = self.states.get_mut(&namespace) else {
            return;
        };
        state.accounted_for = true;
        let last_applied = state.vector.get(me);
        if last <= last_applied {
            return;
        }
        let entry =
            OriginEntry { sequence: last, filler_from: last_applied + 1, ..OriginEntry::default() };
        let dot = Dot { origin: me, sequence: last };
        self.log(namespace, dot, entry.encode_to_vec().into());
        self.skip(namespace, me, (last_applied + 1, last));
    }

    /// Reserves local sequence numbers. A restart continues after the reservation. A number may be used only once a
    /// bound above it is synced, so the bound is raised when half the reservation, or less than `count`, is left.
    pub fn reserve(&mut self, namespace: NamespaceId, count: u64) {
        let me = self.me;
        let state = self.states.get(&namespace);
        let last = state.filter(|state| {
            let last = state.vector.get(me);
            last + count.max(RESERVED_NUMBERS / 2) > state.sequence_bound
        });
        let Some(last) = last.map(|state| state.vector.get(me)) else {
            return;
        };
        if let Some(state) = self.change(namespace) {
            state.sequence_bound = last + RESERVED_NUMBERS.max(2 * count);
        }
    }

    fn skip(&mut self, namespace: NamespaceId, origin: StoreId, (first, last): (u64, u64)) {
        self.checkpoints.skip(namespace, Dot { origin, sequence: first }, last);
        if let Some(state) = self.change(namespace) {
            state.skipped.add(origin, first, last);
        }
    }

    fn log(&mut self, namespace: NamespaceId, dot: Dot, encoded: Bytes) {
        let key = layout::entry(self.region, namespace, dot);
        let bytes = (key.len() + encoded.len()) as u64;
        self.batch.put(Family::OriginLog, key, &encoded);
        if let Some(state) = self.states.get(&namespace).filter(|_| dot.origin == self.me) {
            self.own_entries.push(OwnEntry {
                namespace,
                last_seal: state.last_seal,
                previous: state.vector.get(dot.origin),
                sequence: dot.sequence,
                encoded: encoded.clone(),
            });
        }
        self.fresh_entries.insert((namespace, dot), encoded);
        if let Some(state) = self.change(namespace) {
            state.vector.raise(dot.origin, dot.sequence);
            state.log_bytes += bytes;
            state.clear_partial_if_covered();
        }
    }
}
