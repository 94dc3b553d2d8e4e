//! The replicated state of a key or an element that is more than a last-writer-wins register.
//!
//! A [`MergeState`] is a join-semilattice: [`MergeState::join`] is commutative, associative and idempotent. A record is
//! the *view* of a state, in the same form as a strong namespace stores it. It carries the encoded state, which readers
//! ignore and which a seal makes void. A record without one implies a state.
//!
//! # Invariants
//!
//! - A write carries its key's whole state, so a replica that has garbage-collected the key still converges.
//! - Whatever [`MergeState::hidden_through`] covers stays hidden, and may be removed.
//! - What only a passed deadline hides can return, because a later expiry may still arrive.

use super::increment::{self, Increment, Number};
use crate::collection::{Header, Kind};
use crate::sketch::is_sketch;
use crate::{Deadline, Dot, Epoch, Record, Timestamp, VersionVector};
use bytes::Bytes;

/// Identifies a write. Writes are ordered by their timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId {
    /// Its timestamp, which names its origin.
    pub timestamp: Timestamp,
    /// Its sequence number at that origin, or 0 if it came through the Raft log.
    pub sequence: u64,
}

impl WriteId {
    /// The write that stored a record.
    pub fn of(record: &Record) -> WriteId {
        WriteId { timestamp: record.timestamp, sequence: record.origin_sequence }
    }

    /// Its position in an origin log, if it has one.
    pub fn dot(self) -> Option<Dot> {
        let origin = self.timestamp.store().filter(|_| self.sequence > 0)?;
        Some(Dot { origin, sequence: self.sequence })
    }
}

/// A write that replaces everything older: a put or a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Assignment {
    /// The default if there has been none.
    pub write: WriteId,
    /// `None` for a delete, and for a value that is hidden.
    pub value: Option<Bytes>,
    /// When the value expires.
    pub deadline: Deadline,
}

impl Assignment {
    /// Whether it removes a field that was due. Such a delete keeps the deadline.
    pub fn is_expiry(&self) -> bool {
        self.value.is_none() && self.deadline != Deadline::NEVER
    }
}

/// The join of the writes to a key or to an element.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MergeState {
    /// The newest write of any sort, which is the record's version.
    pub newest: WriteId,
    /// The last write of each origin. The record may be garbage-collected once all of them are causally stable.
    pub writes: VersionVector,
    /// The newest put or delete.
    pub assigned: Assignment,
    /// Hides everything up to this timestamp.
    pub cleared_at: Timestamp,
    /// The newest write that added an element or incremented a counter. Removing an element does not count.
    pub added: WriteId,
    /// The kind of value that `added` wrote to. A counter is a string.
    pub added_kind: Kind,
    /// The newest write that only gave a field a deadline, or 0 if that is hidden or older than `added`.
    pub deadline_set_at: Timestamp,
    /// The timestamp of the write that set `deadline`.
    pub expiry_timestamp: Timestamp,
    /// A newer visible put has its own.
    pub deadline: Deadline,
    /// The timestamp of the last write that [moved](MergeState::move_date) `deadline`, or 0.
    pub moved_at: Timestamp,
    /// At most one for each store, in the order of the stores.
    pub increments: Vec<Increment>,
}

impl MergeState {
    /// The state of a record in the eventual period that follows the seal at `last_seal`. `None` if it is corrupt.
    pub fn of(record: &Record, last_seal: Epoch) -> Option<MergeState> {
        if !record.merge_state.is_empty() && record.epoch >= last_seal {
            return MergeState::decode(record.merge_state.clone(), &record.value);
        }
        let (write, deadline) = (WriteId::of(record), record.deadline());
        let mut state = MergeState::default();
        state.note(write);
        if record.kind.is_collection() {
            let Header { cleared_at, expiry_timestamp, .. } = record.header()?;
            (state.added, state.added_kind, state.cleared_at) = (write, record.kind, cleared_at);
            (state.expiry_timestamp, state.deadline) = (expiry_timestamp, deadline);
        } else {
            let value = (!record.tombstone).then(|| record.value.clone());
            state.assigned = Assignment { write, value, deadline };
        }
        Some(state)
    }

    /// Merges another state of the same key or element.
    pub fn join(&mut self, other: &MergeState) {
        self.newest = self.newest.max(other.newest);
        self.writes.join(&other.writes);
        self.cleared_at = self.cleared_at.max(other.cleared_at);
        self.deadline_set_at = self.deadline_set_at.max(other.deadline_set_at);
        if other.assigned.write > self.assigned.write {
            self.assigned = other.assigned.clone();
        }
        if (other.expiry_timestamp, other.moved_at) > (self.expiry_timestamp, self.moved_at) {
            (self.expiry_timestamp, self.moved_at, self.deadline) =
                (other.expiry_timestamp, other.moved_at, other.deadline);
        }
        other.increments.iter().for_each(|it| increment::join(&mut self.increments, it));
        self.add(other.added, other.added_kind);
    }

    /// Records a write that changes nothing else in this state, such as the removal of an element.
    pub fn note(&mut self, write: WriteId) {
        self.newest = self.newest.max(write);
        if let Some(dot) = write.dot() {
            self.writes.raise(dot.origin, dot.sequence);
        }
    }

    /// Applies a put, or a delete if there is no value.
    pub fn assign(&mut self, write: WriteId, value: Option<Bytes>, deadline: Deadline) {
        self.note(write);
        self.assigned = Assignment { write, value, deadline };
        self.drop_hidden();
    }

    /// Applies a write that adds to a value of this kind. Of two kinds, the one with the newer write hides the other.
    pub fn add(&mut self, write: WriteId, kind: Kind) {
        self.note(write);
        if kind != self.added_kind {
            self.cleared_at = self.cleared_at.max(write.timestamp.min(self.added.timestamp));
        }
        if write > self.added {
            (self.added, self.added_kind) = (write, kind);
        }
        self.drop_hidden();
    }

    /// Applies an increment whose result, on the store that makes it, is `result`.
    pub fn increment(&mut self, write: WriteId, number: Number, result: Bytes) {
        self.note(write);
        let new = increment::next(&self.assigned, &self.increments, write, number, result);
        increment::join(&mut self.increments, &new);
    }

    /// Applies a write that sets or removes the expiry, and leaves the value alone.
    pub fn set_expiry(&mut self, write: WriteId, deadline: Deadline) {
        self.note(write);
        (self.expiry_timestamp, self.moved_at, self.deadline) =
            (write.timestamp, Timestamp::ZERO, deadline);
    }

    /// Makes a put's own expiry outlast the put, in case a concurrent delete hides only that.
    pub fn detach_expiry(&mut self) {
        let (timestamp, deadline) = self.expiry();
        if timestamp != self.expiry_timestamp {
            (self.expiry_timestamp, self.moved_at, self.deadline) =
                (timestamp, Timestamp::ZERO, deadline);
        }
    }

    /// Applies a write that [moves](Deadline::moved) the date in force. The date keeps the timestamp of the write that
    /// gave it, so the move loses to every later change of the expiry, even one that it has not seen.
    pub fn move_date(&mut self, write: WriteId, deadline: Deadline) {
        self.note(write);
        self.detach_expiry();
        (self.moved_at, self.deadline) = (write.timestamp, deadline);
    }

    /// Hides everything up to a timestamp for good.
    pub fn clear(&mut self, through: Timestamp) {
        self.cleared_at = self.cleared_at.max(through);
        self.drop_hidden();
    }

    /// Applies a write that hides the value so far, and nothing newer.
    pub fn evict(&mut self, write: WriteId) {
        self.clear(self.newest_element().max(self.assigned.write.timestamp));
        self.note(write);
    }

    fn drop_hidden(&mut self) {
        if self.collection().is_some() {
            self.cleared_at = self.hidden_through();
        }
        if self.assigned.write.timestamp <= self.cleared_at {
            (self.assigned.value, self.assigned.deadline) = (None, Deadline::NEVER);
        }
        let hidden_through = self.hidden_through();
        self.increments.retain(|increment| increment.began > hidden_through);
        if self.deadline_set_at <= hidden_through.max(self.added.timestamp) {
            self.deadline_set_at = Timestamp::ZERO;
        }
    }

    /// No element has a newer row, unless that is a tombstone.
    pub fn newest_element(&self) -> Timestamp {
        self.added.timestamp.max(self.deadline_set_at)
    }

    /// Elements and increments up to this timestamp are gone for good.
    pub fn hidden_through(&self) -> Timestamp {
        self.cleared_at.max(self.assigned.write.timestamp)
    }

    /// The kind of the key's collection, which may be empty.
    pub fn collection(&self) -> Option<Kind> {
        let is_visible = self.added.timestamp > self.hidden_through();
        Some(self.added_kind).filter(|kind| kind.is_collection() && is_visible)
    }

    /// The expiry in force, with the timestamp of the write that set it.
    pub fn expiry(&self) -> (Timestamp, Deadline) {
        let Assignment { write, value, deadline } = &self.assigned;
        match value.is_some() && write.timestamp > self.expiry_timestamp {
            true => (write.timestamp, *deadline),
            false => (self.expiry_timestamp, self.deadline),
        }
    }

    /// The deadline of an element. A change of expiry holds only while a part of the value that it met is left, so a
    /// replica that has garbage-collected that value agrees.
    pub fn element_deadline(&self) -> Deadline {
        let put = Some(&self.assigned).filter(|it| it.value.is_some());
        let mut parts =
            self.increments.iter().map(|it| it.began).chain(put.map(|it| it.write.timestamp));
        match parts.any(|began| began <= self.expiry_timestamp) {
            true => self.deadline,
            false => put.map_or(Deadline::NEVER, |it| it.deadline),
        }
    }

    /// Whether a store that did not know the deadline has added an element after it. The collection then lives on without
    /// its older elements, and without an expiry.
    fn has_outlived_deadline(&self) -> bool {
        self.collection().is_some_and(Kind::merges)
            && (1..=self.added.timestamp.unix_ms()).contains(&self.deadline.at_ms)
    }

    /// Readers see the elements above this timestamp.
    pub fn visible_above(&self) -> Timestamp {
        let expired = self.has_outlived_deadline().then(|| last_before(self.deadline.at_ms));
        self.hidden_through().max(expired.unwrap_or_default())
    }

    /// Hides for good what has expired. `now` is the timestamp of the write that does so.
    pub fn clear_expired(&mut self, now: Timestamp) {
        let deadline = self.collection().map(|_| last_before(self.deadline.at_ms));
        let deadline = deadline.unwrap_or_default().min(Timestamp(now.0.saturating_sub(1)));
        // A counter expires whole, even if a store began to add to it after the deadline.
        self.clear(deadline.max(self.newest_element()).max(self.assigned.write.timestamp));
    }

    /// The value of a string or an element.
    pub fn value(&self, number: Number) -> Option<Bytes> {
        increment::sum(&self.assigned, &self.increments, number)
    }

    /// The value to restore if a store's increments are lost.
    pub fn result_of(&self, total: &Increment) -> Bytes {
        let whole = is_sketch(&total.result).then(|| self.value(Number::Text)).flatten();
        whole.filter(|it| is_sketch(it)).unwrap_or_else(|| total.result.clone())
    }

    /// The record of a key. If it holds a collection, that has `count` elements and these fields.
    pub fn key_record(&self, epoch: Epoch, count: u64, fields: Bytes) -> Record {
        let (expiry_timestamp, deadline) = self.expiry();
        let (kind, value) = match self.collection() {
            Some(kind) if count > 0 || kind == Kind::Stream => {
                let cleared_at = self.visible_above();
                (kind, Some(Header { cleared_at, expiry_timestamp, count, fields }.encode()))
            }
            _ => (Kind::String, self.value(Number::Text)),
        };
        let expires = value.is_some() && !self.has_outlived_deadline();
        let record = self.record(epoch, kind, value);
        let is_register = self.is_plain() && self.expiry_timestamp == Timestamp::ZERO;
        Record {
            merge_state: if is_register { Bytes::new() } else { self.encode(Some(&record.value)) },
            ..record.with_deadline(if expires { deadline } else { Deadline::NEVER })
        }
    }

    /// The record of an element, in a collection whose elements are visible above a timestamp.
    pub fn element_record(&self, epoch: Epoch, number: Number, visible_above: Timestamp) -> Record {
        if self.is_plain() {
            let Assignment { value, deadline, .. } = self.assigned.clone();
            return self.record(epoch, Kind::Row, value).with_deadline(deadline);
        }
        let mut visible = self.clone();
        visible.clear(visible_above);
        let record = self.record(epoch, Kind::Row, visible.value(number));
        let merge_state = self.encode(Some(&record.value));
        Record { merge_state, ..record }.with_deadline(visible.element_deadline())
    }

    /// Whether the newest write is a put or a delete.
    pub fn is_plain(&self) -> bool {
        self.newest == self.assigned.write
    }

    fn record(&self, epoch: Epoch, kind: Kind, value: Option<Bytes>) -> Record {
        Record {
            tombstone: value.is_none(),
            kind,
            timestamp: self.newest.timestamp,
            origin_sequence: self.newest.sequence,
            epoch,
            value: value.unwrap_or_default(),
            ..Record::default()
        }
    }
}

/// The last timestamp before a Unix time.
fn last_before(unix_ms: u64) -> Timestamp {
    Timestamp(Timestamp::ZERO.at_unix_ms_or_later(unix_ms).0.saturating_sub(1))
}
