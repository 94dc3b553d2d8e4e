//! Plans the later steps of a large command, so that it merges like one write at the time of its first step.
//!
//! # Invariants
//!
//! - A put of an element, and the delete of a source, have the first step's timestamp. Every write since then wins.
//! - A removal is dated just after the version that the command saw, and leaves any other version alone.
//! - An entry claims to have seen only what the first step had, so whatever else it hides is listed as a conflict.
//! - An element of a `RENAME` that loses to another store's write is written anyway, and so listed as a conflict.
//!   The last step deletes its only other copy. One that loses to its own removal, or to a value with a deadline, is not.

use super::EventualApplier;
use super::accepting::Moment;
use crate::layout::row_of;
use crate::txn::Failure;
use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft::origin_entry::Element;
use rdb_proto::raft::{CollectionWrite, LaterStep, OriginEntry};
use rdb_runtime::error::Error;
use rdb_types::collection::Kind;
use rdb_types::merge::{MergeState, WriteId};
use rdb_types::{GlobalKey, Reason, Record, Timestamp};

/// A `RENAME` without another step for this long counts as interrupted.
const STEP_TIMEOUT_MS: u64 = 10_000;
/// The time after the last step in which a concurrent `RENAME` takes its next.
const LAST_STEP_MS: u64 = 500;

impl EventualApplier<'_> {
    /// Fills in the entry of a key. Without `written`, the step deletes it.
    pub(super) fn plan_later_step(
        &self,
        (global, current): (&GlobalKey, Option<&Record>),
        (step, written): (&LaterStep, Option<CollectionWrite>),
        moment: Moment,
        entry: &mut OriginEntry,
    ) -> Result<(), Failure> {
        let (namespace, began) = (global.namespace(), Timestamp(step.timestamp));
        // After a newer tombstone has been collected, the step would win here and lose on a replica that still has it.
        let local = self
            .state(namespace)
            .filter(|it| it.collected_through < began && began.store() == Some(self.me));
        let (local, mut seen) = local.zip(vector(&step.seen)).ok_or_else(|| {
            Error::new(Reason::Refused, "this replica cannot continue the command")
        })?;
        if step.has_source {
            entry.surplus_until_ms = moment.time.unix_ms()
                + if written.is_some() { STEP_TIMEOUT_MS } else { LAST_STEP_MS };
        }
        let write_at = |timestamp| WriteId { timestamp, sequence: entry.sequence };
        let mut state = self.state_to_update(namespace, current, moment)?;
        state.note(write_at(Timestamp(entry.timestamp)));
        if written.is_none() && began > state.assigned.write.timestamp {
            state.assign(write_at(began), None, 0);
        }
        let is_contested = step.has_source
            && state
                .writes
                .iter()
                .any(|(origin, last)| origin != self.me && last > seen.get(origin));
        for row in written.into_iter().flat_map(|it| it.rows) {
            let Some(kind) = Kind::of_member(&row.subkey) else { continue };
            let stored = self.record(&row_of(global, &row.subkey))?;
            let held = self.merge_state_of(namespace, stored.as_ref())?;
            // An increment makes the row live again, but the put still loses to the removal or the expiry below it.
            let is_lasting = held.assigned.value.is_some()
                && held.assigned.expires_at_ms == 0
                && held.deadline_ms() == 0;
            let timestamp = match (&row.value, stored) {
                (Some(_), _) => began,
                (None, Some(stored))
                    if stored.epoch < local.last_seal || seen.covers(&held.writes) =>
                {
                    self.just_after(stored.timestamp)
                }
                (None, _) => continue,
            };
            // The entry carries the key's state but not the element's, whose tombstone another replica may have collected.
            let loses_to_element = timestamp <= held.hidden_through();
            let loses = loses_to_element || timestamp <= state.hidden_through();
            if (loses && !is_contested) || (loses_to_element && !is_lasting) {
                continue;
            }
            if row.value.is_some() {
                state.add(write_at(began), kind);
            }
            let mut element = MergeState::default();
            element.assign(write_at(timestamp), row.value, row.expires_at_ms);
            let merge_state = element.encode(None);
            entry.elements.push(Element { subkey: row.subkey, merge_state, ..Element::default() });
        }
        seen.raise(self.me, entry.sequence - 1);
        (entry.merge_state, entry.seen) = (state.encode(None), vector_to_wire(&seen));
        Ok(())
    }

    /// This store's first timestamp after another.
    pub(super) fn just_after(&self, timestamp: Timestamp) -> Timestamp {
        Timestamp(self.me.get().into()).at_least_after(timestamp)
    }
}
