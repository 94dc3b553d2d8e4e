//! Tracks how long each mode switch has been in progress. Pure: rows and times are arguments.
//!
//! Every store keeps its own timers, so any surviving store can report a stuck switch. They reset on restart.
//!
//! Invariant: an aborted switch counts as in progress until its rollback is complete.

use crate::meta::modes::is_switching;
use rdb_proto::raft::NamespaceRow;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The time at which each switch in progress was first seen.
#[derive(Debug, Default)]
pub struct SwitchTimes(BTreeMap<NamespaceId, Begun>);

#[derive(Debug)]
struct Begun {
    /// Increases when a switch ends, which distinguishes it from the next one.
    settled_attempt: u64,
    at: Instant,
}

impl SwitchTimes {
    /// Updates the timers from the rows of all namespaces.
    pub fn look<'a>(&mut self, rows: impl Iterator<Item = &'a NamespaceRow>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        for row in rows.filter(|row| !row.deleted && is_switching(row)) {
            let id = NamespaceId(row.id);
            let known =
                before.remove(&id).filter(|begun| begun.settled_attempt == row.settled_attempt);
            let begun = known.unwrap_or(Begun { settled_attempt: row.settled_attempt, at: now });
            self.0.insert(id, begun);
        }
    }

    /// Returns the elapsed time of each switch in progress.
    pub fn in_flight(&self, now: Instant) -> BTreeMap<NamespaceId, Duration> {
        let begun = self.0.iter();
        begun.map(|(id, begun)| (*id, now.saturating_duration_since(begun.at))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(attempt: u64, settled_attempt: u64) -> [NamespaceRow; 1] {
        [NamespaceRow { id: 4, attempt, settled_attempt, ..Default::default() }]
    }

    #[test]
    fn timer_runs_through_rollback_and_resets_for_next_switch() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut times = SwitchTimes::default();
        let mut age_secs = |row: [NamespaceRow; 1], seconds| {
            times.look(row.iter(), after(seconds));
            let in_flight = times.in_flight(after(seconds + 1));
            in_flight.get(&NamespaceId(4)).map(Duration::as_secs)
        };
        assert_eq!(age_secs(row(2, 2), 0), None);
        assert_eq!(age_secs(row(3, 2), 10), Some(1));
        assert_eq!(age_secs(row(3, 2), 15), Some(6));
        assert_eq!(age_secs(row(4, 2), 20), Some(11), "given up, and being undone");
        // One switch ended and another began between two updates.
        assert_eq!(age_secs(row(5, 4), 30), Some(1));
        assert_eq!(age_secs(row(5, 5), 40), None);
    }
}
