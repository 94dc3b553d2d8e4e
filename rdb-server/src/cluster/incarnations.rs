//! Detects a data directory that was restored from an older copy.
//!
//! An older copy has the same UUID but lacks some of the store's acknowledged writes and votes. Each start
//! therefore increments a counter and draws a random number, the **incarnation**. Both are synced before any other
//! store learns of them. Every store records the last incarnation that it saw of each other store, and accepts a
//! directory only if that incarnation is in the directory's history.
//!
//! The counter alone is not enough, because restarting a copy often enough overtakes it. A store therefore reports
//! its last [`RETAINED_INCARNATIONS`] incarnations. An older one cannot be checked and is trusted. A copy cannot reach that
//! point by restarting, because it persists its first rejection (`refused`).
//!
//! Two cases go undetected, unless the original is running ([`super::copies`]):
//! a copy made during the run that the others last saw, and a copy that meets only stores
//! that never saw the incarnations it lacks.
//!
//! This module is pure. `store::incarnations` persists the rows.

use rdb_proto::raft::{IncarnationHistory, Start};

/// Number of incarnations that a data directory retains.
pub(crate) const RETAINED_INCARNATIONS: usize = 64;

/// Adds a new incarnation to a directory's history.
pub fn started(before: IncarnationHistory, incarnation: u64) -> IncarnationHistory {
    let earlier = before.incarnations.into_iter().take(RETAINED_INCARNATIONS - 1);
    IncarnationHistory {
        count: before.count + 1,
        incarnations: std::iter::once(incarnation).chain(earlier).collect(),
        ..IncarnationHistory::default()
    }
}

/// The current incarnation, or `None` if the store's build does not count starts.
pub fn latest(history: &IncarnationHistory) -> Option<Start> {
    let incarnation = *history.incarnations.first()?;
    (history.count > 0).then_some(Start { count: history.count, incarnation })
}

/// Whether a directory with this history may be the one seen in that incarnation, or a later state of it.
pub fn continues(history: &IncarnationHistory, seen: Start) -> bool {
    if history.count == 0 || seen.count == 0 {
        return true; // a build that does not count starts
    }
    let Some(since) = history.count.checked_sub(seen.count) else {
        return false;
    };
    let starts_since = usize::try_from(since).ok();
    match starts_since.and_then(|since| history.incarnations.get(since)) {
        Some(incarnation) => *incarnation == seen.incarnation,
        None => true, // older than the retained history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that was started with these incarnations, oldest first.
    fn directory(incarnations: impl IntoIterator<Item = u64>) -> IncarnationHistory {
        incarnations.into_iter().fold(IncarnationHistory::default(), started)
    }

    fn seen(count: u64, incarnation: u64) -> Start {
        Start { count, incarnation }
    }

    #[test]
    fn directory_continues_only_from_its_own_incarnations() {
        let three = directory([7, 8, 9]);
        assert_eq!(latest(&three), Some(seen(3, 9)));
        let cases = [
            (seen(3, 9), true, "the same start"),
            (seen(2, 8), true, "an earlier one of its own"),
            (seen(1, 7), true, "its first"),
            (seen(4, 10), false, "a later one: this is an older copy"),
            (seen(3, 10), false, "as many, but another one"),
            (seen(2, 10), false, "fewer, but of a copy that was used beside it"),
            (seen(0, 0), true, "of a build that does not count"),
        ];
        for (seen, fits, what) in cases {
            assert_eq!(continues(&three, seen), fits, "{what}");
        }
        assert!(continues(&IncarnationHistory::default(), seen(3, 9)), "does not count");
    }

    #[test]
    fn a_copy_does_not_become_the_original_by_being_started_more_often() {
        let original = directory([1, 2, 3]);
        for again in 0..(RETAINED_INCARNATIONS as u64 - 3) {
            let copy = directory([1, 2].into_iter().chain(100..=100 + again));
            assert!(!continues(&copy, latest(&original).unwrap()), "{again}");
        }
    }

    #[test]
    fn incarnation_history_is_bounded() {
        let history = directory(1..=200);
        assert_eq!(history.incarnations.len(), RETAINED_INCARNATIONS);
        assert_eq!(history.count, 200);
        let oldest = 200 - RETAINED_INCARNATIONS as u64 + 1;
        assert!(continues(&history, seen(oldest, oldest)));
        assert!(!continues(&history, seen(oldest, 1)));
        assert!(continues(&history, seen(oldest - 1, 1)), "nobody can tell");
    }
}
