//! Finds the writes that a join of [`MergeState`]s hides, and lists those that lost to a concurrent write.

use super::{EventualApplier, Source, reason_for};
use crate::eventual::conflicts;
use bytes::Bytes;
use rdb_storage::StorageError;
use rdb_types::collection::Kind;
use rdb_types::merge::{Assignment, MergeState, WriteId};
use rdb_types::sketch::is_sketch;
use rdb_types::{Deadline, GlobalKey, Record, Timestamp};

/// The states after a join, which decide what is hidden.
#[derive(Clone, Copy)]
pub(super) struct Hider<'a> {
    pub(super) key: &'a MergeState,
    /// The key's incoming state. Its kind hides older elements even if it loses to newer ones.
    pub(super) incoming: &'a MergeState,
    /// For the writes of an element: the kind of its collection, and its own state.
    pub(super) element: Option<(Kind, &'a MergeState)>,
}

impl Hider<'_> {
    /// The write that hides `loser`, which began at `began`. Expiry hides without one.
    fn winner_over(self, loser: &Record, began: Timestamp) -> Option<Record> {
        let (kind, state) = self.element.unwrap_or((Kind::String, self.key));
        let newer =
            |state: &MergeState| assignment(&state.assigned).filter(|it| it.timestamp > began);
        if let Some(winner) = newer(state) {
            // Two stores that add the same member, or remove it, do not conflict.
            let is_same = (winner.tombstone, &winner.value) == (loser.tombstone, &loser.value);
            return (self.element.is_none() || !is_same).then_some(winner);
        }
        // A delete that is followed by another value has had its effect.
        if loser.tombstone {
            return None;
        }
        let other_kind = [self.key, self.incoming]
            .into_iter()
            .find(|it| it.added_kind != kind && it.added.timestamp > began);
        // Increments count a value that is not a number as 0, and additions to a sketch count any other as empty.
        let increment = state.increments.iter().max_by_key(|it| it.write).filter(|newest| {
            let is_alike = if is_sketch(&newest.result) { is_sketch } else { is_number };
            kind != Kind::SortedSet && began > state.cleared_at && !is_alike(&loser.value)
        });
        let added = other_kind.map(|it| it.added).or(increment.map(|it| it.write));
        newer(self.key).or_else(|| added.map(|write| record(write, None)))
    }

    /// The puts, deletes and totals that are visible in `state` and hidden now, each with the write that hides it.
    fn losers(self, state: &MergeState) -> impl Iterator<Item = (Record, Record)> {
        let assigned = assignment(&state.assigned)
            .filter(|it| it.timestamp > state.cleared_at && !state.assigned.is_expiry());
        let assigned = assigned.and_then(|loser| {
            let winner = self.winner_over(&loser, loser.timestamp).or(self.clearer_of(&loser))?;
            Some((loser, winner))
        });
        let totals = state.increments.iter().filter_map(move |total| {
            let loser = record(total.write, Some(total.result.clone()));
            let winner = self.winner_over(&loser, total.began)?;
            Some((Record { value: state.result_of(total), ..loser }, winner))
        });
        assigned
            .into_iter()
            .chain(totals)
            .map(move |(loser, winner)| (self.with_expiry(loser, &winner, state), winner))
    }

    /// Gives a loser the expiry that its value had. An element without a deadline takes that of its collection, and its kind.
    fn with_expiry(self, loser: Record, winner: &Record, state: &MergeState) -> Record {
        // An expiry that followed the winner was not meant for the loser. A counter needs it anyway, or a rate limiter would stick.
        let shares_expiry = self.key.deadline.at_ms > loser.timestamp.unix_ms()
            && (self.key.expiry_timestamp < winner.timestamp || is_increment(state, &loser));
        match (self.element, state.element_deadline()) {
            _ if loser.tombstone => loser,
            (None, _) => loser.with_deadline(state.expiry().1),
            (Some((kind, _)), Deadline::NEVER) if shares_expiry => {
                Record { kind, ..loser.with_deadline(self.key.deadline) }
            }
            (Some(_), deadline) => loser.with_deadline(deadline),
        }
    }

    /// The write that hides the put of a key by clearing an expired value that was newer.
    fn clearer_of(self, put: &Record) -> Option<Record> {
        let is_cleared = self.element.is_none() && put.timestamp <= self.key.cleared_at;
        (is_cleared && !put.tombstone).then(|| record(self.key.newest, None))
    }
}

/// Whether `loser`, one of the writes in `state`, is a store's total of increments.
pub(super) fn is_increment(state: &MergeState, loser: &Record) -> bool {
    let write = WriteId { timestamp: loser.timestamp, sequence: loser.origin_sequence };
    state.increments.iter().any(|total| total.write == write)
}

fn is_number(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| text.parse().is_ok_and(|it: f64| !it.is_nan()))
}

fn assignment(assigned: &Assignment) -> Option<Record> {
    let Assignment { write, value, deadline } = assigned.clone();
    (write != WriteId::default()).then(|| record(write, value).with_deadline(deadline))
}

fn record(write: WriteId, value: Option<Bytes>) -> Record {
    Record {
        tombstone: value.is_none(),
        timestamp: write.timestamp,
        origin_sequence: write.sequence,
        value: value.unwrap_or_default(),
        ..Record::default()
    }
}

impl EventualApplier<'_> {
    /// The stored writes that an incoming one hides without having seen them.
    pub(super) fn unseen_losers(
        &self,
        stored: &MergeState,
        hider: Hider<'_>,
        source: &Source<'_>,
    ) -> Vec<(Record, Record)> {
        if source.seen().covers(&stored.writes) {
            return Vec::new();
        }
        let losers = hider.losers(stored);
        losers.filter(|(loser, winner)| !self.incoming_had_seen(loser, winner, source)).collect()
    }

    /// Lists the conflicts between the stored and the incoming state of a key or a row.
    pub(super) fn list_losers(
        &mut self,
        global: &GlobalKey,
        (stored, incoming): (&MergeState, &MergeState),
        hider: Hider<'_>,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let (namespace, key) = (global.namespace(), global.user_key());
        let overwritten = self.unseen_losers(stored, hider, source);
        // The incoming state also repeats earlier writes, which are checked when they arrive themselves.
        let is_new = |loser: &Record| match source {
            Source::Entry { .. } => conflicts::dot(loser) == incoming.newest.dot(),
            Source::Sync { .. } => !self.was_applied(namespace, loser, source),
        };
        let late: Vec<_> = hider.losers(incoming).filter(|(loser, _)| is_new(loser)).collect();
        if !overwritten.is_empty() || !late.is_empty() {
            self.supersede(namespace, &key, &record(incoming.newest, None), source)?;
        }
        for (loser, winner) in overwritten {
            let reason = reason_for(source.reason(), is_increment(stored, &loser));
            self.conflict(namespace, &key, &loser, &winner, reason)?;
        }
        for (loser, winner) in late {
            self.arrived_late(namespace, &key, &loser, &winner, is_increment(incoming, &loser))?;
        }
        Ok(())
    }
}
