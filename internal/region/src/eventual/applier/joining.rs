//! Merges a write into a key that has a [`MergeState`], and keeps the key's records equal to the view of that state.
//!
//! # Invariants
//!
//! - A header's count is the number of its visible member rows.
//! - A header's change tag changes whenever one of its elements does, because jobs compare only the header.
//! - Each live member row of a sorted set, and each field with a deadline, has one index row, with its timestamp. Index rows are never replicated.
//! - Rows that a merge hides for good are removed, or left to a sweep.

use super::losers::{Hider, is_increment};
use super::{EventualApplier, Source, corrupt, reason_for};
use crate::change::{At, Kind as ChangeKind};
use crate::layout::{self, row_of};
use bytes::Bytes;
use rdb_proto::raft::OriginEntry;
use rdb_storage::{KeyRange, StorageError};
use rdb_types::collection::{Kind, index_of, parse_row_key, row_key};
use rdb_types::deadlines::Deadlines;
use rdb_types::merge::{MergeState, Number, WriteId};
use rdb_types::{Dot, Epoch, GlobalKey, NamespaceId, Record, Timestamp};
use std::iter::{empty, once};

/// The memory that a conflict takes until its batch is written, beyond its key and value.
const HIDDEN_OVERHEAD_BYTES: usize = 1400;

/// The states that a write or a sync brings for one key.
struct Incoming<'a> {
    state: MergeState,
    /// By subkey. Each is decoded in its turn, because a state is much larger than a short member.
    elements: &'a mut dyn ExactSizeIterator<Item = Result<(Bytes, MergeState), StorageError>>,
    epoch: Epoch,
}

/// Whether a record is a last-writer-wins register and nothing more.
pub(super) fn is_plain(record: &Record) -> bool {
    record.kind == Kind::String && record.merge_state.is_empty()
}

/// The form of the number in a member row.
pub(super) fn number_in(subkey: &[u8]) -> Number {
    match Kind::of_member(subkey) {
        Some(Kind::SortedSet) => Number::Score,
        _ => Number::Text,
    }
}

impl EventualApplier<'_> {
    /// The state of a record, which is empty if there is none.
    pub(super) fn merge_state_of(
        &self,
        namespace: NamespaceId,
        record: Option<&Record>,
    ) -> Result<MergeState, StorageError> {
        let last_seal = self.state(namespace).map_or(Epoch(0), |state| state.last_seal);
        let state = record.map_or(Some(MergeState::default()), |it| MergeState::of(it, last_seal));
        state.ok_or_else(|| corrupt(self.region, "a record", "its merge state is malformed"))
    }

    /// Merges an entry of an origin log.
    pub(super) fn join_entry(
        &mut self,
        global: GlobalKey,
        current: Option<Record>,
        entry: &OriginEntry,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let region = self.region;
        let malformed = || corrupt(region, "an entry", "its merge state is malformed");
        let write = WriteId { timestamp: Timestamp(entry.timestamp), sequence: entry.sequence };
        let state_of = |encoded: &Bytes, value: Option<Bytes>, deadline| {
            if !encoded.is_empty() {
                return MergeState::decode(encoded.clone(), &Bytes::new()).ok_or_else(malformed);
            }
            let mut state = MergeState::default();
            state.assign(write, value, deadline);
            Ok(state)
        };
        let elements = &mut entry.elements.iter().map(|element| {
            Kind::of_member(&element.subkey).ok_or_else(malformed)?;
            let state = state_of(&element.merge_state, element.value.clone(), element.deadline())?;
            Ok((element.subkey.clone(), state))
        });
        let value = (!entry.deletion).then(|| entry.value.clone());
        let state = state_of(&entry.merge_state, value, entry.deadline())?;
        self.join(global, current, Incoming { state, elements, epoch: Epoch(entry.epoch) }, source)
    }

    /// Merges a key's record from a sync.
    pub(super) fn join_synced_key(
        &mut self,
        global: GlobalKey,
        current: Option<Record>,
        record: &Record,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let state = self.merge_state_of(global.namespace(), Some(record))?;
        let incoming = Incoming { state, elements: &mut empty(), epoch: record.epoch };
        self.join(global, current, incoming, source)
    }

    /// Merges a row from a sync. Only member rows are merged. The others are local, or never change in an eventual period.
    pub(super) fn join_synced_row(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        row: Record,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let member = parse_row_key(key).and_then(|(owner, subkey)| {
            Some((GlobalKey::new(namespace, &owner), Kind::of_member(&subkey)?, subkey))
        });
        let (Some((owner, kind, subkey)), Some(local)) = (member, self.state(namespace)) else {
            return Ok(());
        };
        let current = self.record(&owner)?;
        // Its header has been garbage-collected here, so the source has yet to sweep it.
        if current.is_none() && row.timestamp <= local.collected_through {
            return Ok(());
        }
        if row.origin_sequence == 0 || row.epoch < local.last_seal {
            // Every replica began the period with this row, and its header counts it. Only corruption loses one.
            let state = self.merge_state_of(namespace, current.as_ref())?;
            let is_lost = !row.tombstone
                && row.timestamp > state.hidden_through()
                && self.record(&row_of(&owner, &subkey))?.is_none();
            return if is_lost { self.replace_member(&owner, &subkey, None, row) } else { Ok(()) };
        }
        let element = self.merge_state_of(namespace, Some(&row))?;
        let mut state = MergeState { writes: element.writes.clone(), ..MergeState::default() };
        state.note(element.newest);
        let put = element.assigned.value.as_ref().map(|_| element.assigned.write);
        state.deadline_set_at = element.expiry_timestamp.max(element.moved_at);
        for write in element.increments.iter().map(|it| it.write).chain(put) {
            state.add(write, kind);
        }
        let elements = &mut once(Ok((subkey, element)));
        self.join(owner, current, Incoming { state, elements, epoch: row.epoch }, source)
    }

    /// Joins `incoming` with the key's `current` record and its rows.
    fn join(
        &mut self,
        global: GlobalKey,
        current: Option<Record>,
        incoming: Incoming<'_>,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let namespace = global.namespace();
        let old = self.merge_state_of(namespace, current.as_ref())?;
        let mut new = old.clone();
        new.join(&incoming.state);
        let header = current.as_ref().and_then(Record::header);
        // The rows of a list or a stream are not replicated, so its header is of no use without them.
        let is_unusable = header.is_none() && new.collection().is_some_and(|kind| !kind.merges());
        if is_unusable || (new == old && incoming.elements.len() == 0) {
            return Ok(());
        }
        if let Some(state) = self.change(namespace) {
            state.has_merged = true;
        }
        let hider = Hider { key: &new, incoming: &incoming.state, element: None };
        self.list_losers(&global, (&old, &incoming.state), hider, source)?;

        let mut count = header.as_ref().map_or(0, |header| header.count);
        count = match (&current, source) {
            // A repair may bring back a lost header.
            (None, Source::Sync { .. }) => self.recount(&global, (&new, hider), source)?,
            _ => self.hide_elements(&global, (&old, hider), count, source)?,
        };
        let visible_above = new.visible_above();
        let mut deadlines = match &current {
            _ if count == 0 || new.collection() != Some(Kind::Hash) => Deadlines::default(),
            Some(current) if old.visible_above() == visible_above => current.deadlines(),
            _ => self.count_deadlines(&global, visible_above)?,
        };
        for element in &mut *incoming.elements {
            let (subkey, element) = &element?;
            let [before, after] =
                self.join_element(&global, hider, (subkey, element), incoming.epoch, source)?;
            count = (count + u64::from(after.is_some())).saturating_sub(before.is_some().into());
            deadlines.replace(before.unwrap_or(0), after.unwrap_or(0));
        }
        self.tighten(&mut deadlines, &global, visible_above)?;
        self.track_provisional_expiry(&global, &old, &new);

        let fields = header.filter(|_| !new.added_kind.merges()).map(|header| header.fields);
        let epoch = current.as_ref().map_or(incoming.epoch, |it| it.epoch.max(incoming.epoch));
        let mut record = new.key_record(epoch, count, fields.unwrap_or_else(|| deadlines.encode()));
        // A third store's entry has already brought this write's state, but not its elements.
        if let Some(current) = current.as_ref().filter(|_| new == old) {
            record.renew_change_tag(current);
        }
        self.replace_joined(global, current, record, incoming.state.newest.dot());
        Ok(())
    }

    /// Like [`EventualApplier::replace`]. Watches learn of the merged write, which may be older than the record's version.
    fn replace_joined(
        &mut self,
        global: GlobalKey,
        old: Option<Record>,
        new: Record,
        dot: Option<Dot>,
    ) {
        let expired_ms = self.state(global.namespace()).map_or(0, |it| it.expired_through_ms);
        let had_expired =
            old.as_ref().is_some_and(|it| (1..=expired_ms).contains(&it.expires_at_ms));
        let next_change = self.changes.len();
        self.replace(global, old, Some(new));
        if let Some((_, change)) = self.changes.get_mut(next_change) {
            change.at = At::Eventual { dot, expired_ms: 0 };
            if had_expired && change.kind == ChangeKind::Delete {
                change.kind = ChangeKind::Expire;
            }
        }
    }

    /// If the element changes, returns its deadline before and after, or `None` where it is not visible.
    fn join_element(
        &mut self,
        owner: &GlobalKey,
        hider: Hider<'_>,
        (subkey, incoming): (&Bytes, &MergeState),
        epoch: Epoch,
        source: &Source<'_>,
    ) -> Result<[Option<u64>; 2], StorageError> {
        let (key, global) = (hider.key, row_of(owner, subkey));
        let current = self.record(&global)?;
        let mut old = self.merge_state_of(owner.namespace(), current.as_ref())?;
        old.clear(key.hidden_through());
        let mut new = old.clone();
        new.join(incoming);
        let hider = Hider { element: Kind::of_member(subkey).map(|kind| (kind, &new)), ..hider };
        self.list_losers(&global, (&old, incoming), hider, source)?;
        if new == old || new.newest.timestamp <= key.hidden_through() {
            return Ok([None; 2]);
        }
        let epoch = current.as_ref().map_or(epoch, |it| it.epoch.max(epoch));
        let row = new.element_record(epoch, number_in(subkey), key.visible_above());
        let deadline = |row: &Record| {
            (!row.tombstone && row.timestamp > key.visible_above()).then_some(row.expires_at_ms)
        };
        let change = [current.as_ref().and_then(deadline), deadline(&row)];
        self.replace_member(owner, subkey, current, row).map(|()| change)
    }

    /// Replaces a member row and its index row.
    fn replace_member(
        &mut self,
        owner: &GlobalKey,
        subkey: &[u8],
        old: Option<Record>,
        new: Record,
    ) -> Result<(), StorageError> {
        let Record { timestamp, epoch, .. } = new;
        let indexed = Record { kind: Kind::Row, timestamp, epoch, ..Record::default() };
        for (member, index_row) in [(old.as_ref(), None), (Some(&new), Some(indexed))] {
            let Some(index) = member
                .filter(|it| !it.tombstone)
                .and_then(|it| index_of(subkey, &it.value, it.expires_at_ms))
            else {
                continue;
            };
            let index = row_of(owner, &index);
            let stored = self.record(&index)?;
            self.replace(index, stored, index_row);
        }
        self.replace(row_of(owner, subkey), old, Some(new));
        Ok(())
    }

    /// Applies a change of the key's state to the rows that it had. Returns how many of its `count` elements are left.
    fn hide_elements(
        &mut self,
        owner: &GlobalKey,
        (old, hider): (&MergeState, Hider<'_>),
        count: u64,
        source: &Source<'_>,
    ) -> Result<u64, StorageError> {
        let new = hider.key;
        let is_cleared = new.hidden_through() > old.hidden_through();
        let has_changed = is_cleared || new.visible_above() != old.visible_above();
        let Some(kind) = old.collection().filter(|_| has_changed) else {
            return Ok(count);
        };
        let is_gone = new.hidden_through() >= old.newest_element();
        if !kind.merges() && !is_gone {
            return Ok(count);
        }
        // Only a delete that is concurrent with other writes has to read the rows.
        let left = match !kind.merges() || (is_gone && source.seen().covers(&old.writes)) {
            true => 0,
            false => self.recount(owner, (old, hider), source)?,
        };
        if is_cleared {
            self.remove_hidden(owner, new.hidden_through(), count)?;
        }
        Ok(left)
    }

    /// Reads all member rows. Lists those that are now hidden as conflicts, updates sums, and counts the visible ones.
    fn recount(
        &mut self,
        owner: &GlobalKey,
        (old, hider): (&MergeState, Hider<'_>),
        source: &Source<'_>,
    ) -> Result<u64, StorageError> {
        let new = hider.key;
        let (namespace, visible_above) = (owner.namespace(), new.visible_above());
        let Some((kind, tag)) = old.collection().and_then(|it| Some((it, it.member_tag()?))) else {
            return Ok(0);
        };
        let prefix = row_key(&owner.user_key(), &[tag]);
        let range = layout::global_range(namespace, &KeyRange::prefix(&prefix));
        let (mut count, mut lost, mut unlisted, mut changed) = (0, Vec::new(), 0, Vec::new());
        let mut lost_bytes = 0;
        for found in self.scan(&range) {
            let (key, mut row) = found?;
            let mut state = self.merge_state_of(namespace, Some(&row))?;
            state.clear(old.hidden_through());
            let hider = Hider { element: Some((kind, &state)), ..hider };
            for (loser, winner) in self.unseen_losers(&state, hider, source) {
                let reason = reason_for(source.reason(), is_increment(&state, &loser));
                lost_bytes += key.len() + loser.value.len() + HIDDEN_OVERHEAD_BYTES;
                match lost_bytes <= self.max_hidden_bytes {
                    true => lost.push((key.clone(), loser, winner, reason)),
                    false => unlisted += 1,
                }
            }
            if !state.is_plain() && row.timestamp > new.hidden_through() {
                let subkey = key.slice(prefix.len() - 1..);
                let view = state.element_record(row.epoch, number_in(&subkey), visible_above);
                if (view.tombstone, view.deadline(), &view.value)
                    != (row.tombstone, row.deadline(), &row.value)
                {
                    changed.push((subkey, std::mem::replace(&mut row, view.clone()), view));
                }
            }
            count += u64::from(!row.tombstone && row.timestamp > visible_above);
        }
        for (subkey, old, new) in changed {
            self.replace_member(owner, &subkey, Some(old), new)?;
        }
        for (key, loser, winner, reason) in lost {
            self.conflict(namespace, &key, &loser, &winner, reason)?;
        }
        if let Some(state) = self.change(namespace) {
            state.conflicts_dropped += unlisted;
        }
        Ok(count)
    }
}
