//! The bounded set of events in memory.
//!
//! # Invariants
//!
//! - An id appears once, with the earliest time at which any store recorded it. A replica that was down applies an
//!   entry late, so its own time is wrong.
//! - Each group keeps its newest [`EVENTS_PER_GROUP`] events, so a night of elections cannot push out a removal.
//! - Every insertion gets a higher sequence number, so a reader can continue where it stopped.

use super::kind::group;
use rdb_proto::events::Event;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const EVENTS_PER_GROUP: usize = 1000;

#[derive(Default)]
pub(super) struct History {
    by_sequence: BTreeMap<u64, Event>,
    sequences: BTreeMap<String, u64>,
    /// The time and id of each group's events.
    groups: BTreeMap<String, BTreeSet<(u64, String)>>,
    last_sequence: u64,
}

impl History {
    /// Adds an event, or an earlier record of a known one. Returns whether it was kept.
    pub(super) fn insert(&mut self, event: Event) -> bool {
        if self.get(&event.id).is_some_and(|known| known.time_ms <= event.time_ms) {
            return false;
        }
        let id = event.id.clone();
        self.remove(&id);
        let group = self.groups.entry(group(&event.kind).to_owned()).or_default();
        group.insert((event.time_ms, id.clone()));
        let evicted = group.first().filter(|_| group.len() > EVENTS_PER_GROUP).cloned();
        self.last_sequence += 1;
        self.sequences.insert(id.clone(), self.last_sequence);
        self.by_sequence.insert(self.last_sequence, event);
        if let Some((_, oldest)) = evicted {
            self.remove(&oldest);
        }
        self.sequences.contains_key(&id)
    }

    fn remove(&mut self, id: &str) {
        let sequence = self.sequences.remove(id);
        if let Some(event) = sequence.and_then(|sequence| self.by_sequence.remove(&sequence))
            && let Some(group) = self.groups.get_mut(group(&event.kind))
        {
            group.remove(&(event.time_ms, event.id));
        }
    }

    pub(super) fn get(&self, id: &str) -> Option<&Event> {
        self.by_sequence.get(self.sequences.get(id)?)
    }

    /// The events that were inserted after `sequence`, in that order, each with its own sequence number.
    pub(super) fn after(&self, sequence: u64) -> impl Iterator<Item = (u64, &Event)> {
        let events = self.by_sequence.range(sequence.saturating_add(1)..);
        events.map(|(sequence, event)| (*sequence, event))
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    pub(super) fn len(&self) -> usize {
        self.by_sequence.len()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::events) fn event(kind: &str, id: impl ToString, time_ms: u64) -> Event {
        Event { kind: kind.into(), id: id.to_string(), time_ms, ..Event::default() }
    }

    #[test]
    fn the_earliest_record_wins_and_is_offered_again() {
        let mut history = History::default();
        assert!(history.insert(event("switch.started", "a", 20)));
        let seen = history.last_sequence();
        assert!(!history.insert(event("switch.started", "a", 20)));
        assert!(!history.insert(event("switch.started", "a", 30)));
        assert_eq!(history.after(seen).count(), 0);
        assert!(history.insert(event("switch.started", "a", 10)));
        assert_eq!(Vec::from_iter(history.after(seen).map(|(_, it)| it.time_ms)), [10]);
        assert_eq!(history.len(), 1);
    }

    #[test]
    fn a_full_group_drops_only_its_own_oldest_events() {
        let mut history = History::default();
        history.insert(event("member.removed", "removal", 0));
        for term in 1..=EVENTS_PER_GROUP as u64 + 5 {
            assert!(history.insert(event("election.won", term, term)));
        }
        assert_eq!(history.len(), EVENTS_PER_GROUP + 1);
        let kept = ["removal", "5", "6"].map(|id| history.get(id).is_some());
        assert_eq!(kept, [true, false, true]);
        assert!(!history.insert(event("election.won", 5, 5)), "another store offers it again");
    }
}
