//! Tracks one remote replica's progress and selects the entries to send to it.
//!
//! Every store pushes the writes that it accepted. It relays those of other origins only if no other store does,
//! and resends lost pushes.
//!
//! # Invariants
//!
//! - No selected entry is beyond the synced vector or known to be on the remote replica.
//! - With no push in flight, every entry not known to be on the remote replica can be selected.

use rdb_types::{NamespaceId, StoreId, VersionVector};
use std::collections::BTreeMap;

/// The most ordinary pushes in flight, of any size. It is large enough that writes do not wait for responses from
/// another data centre. [`super::window`] bounds their bytes.
const WINDOW: usize = 16;

/// The range of a namespace's origin logs that this replica can send.
#[derive(Clone, Copy, Debug)]
pub struct Held<'h> {
    /// The last synced entries.
    pub vector: &'h VersionVector,
    /// The last truncated entries.
    pub truncated: &'h VersionVector,
}

/// Consecutive entries of one origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The store whose log holds the entries.
    pub origin: StoreId,
    /// The first sequence number.
    pub first: u64,
    /// The last sequence number, inclusive.
    pub last: u64,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    /// The entries that the remote replica has reported as synced.
    acknowledged: VersionVector,
    /// The entries sent, including those in flight.
    sent: VersionVector,
}

/// The state of sending to one replica.
#[derive(Clone, Debug, Default)]
pub struct Outbox {
    progress: BTreeMap<NamespaceId, Progress>,
    /// The number of unanswered pushes.
    in_flight: usize,
    /// A push failed, even if later ones succeeded. Sending pauses until all pushes are answered, and then resends the
    /// lost entries.
    has_failed_push: bool,
}

impl Outbox {
    /// Creates an outbox that knows nothing about the remote replica.
    pub fn new() -> Outbox {
        Outbox::default()
    }

    /// Whether the remote replica has reported its vector for a namespace.
    pub fn knows(&self, namespace: NamespaceId) -> bool {
        self.progress.contains_key(&namespace)
    }

    /// Records that the remote replica has everything in `vector`.
    pub fn acknowledged(&mut self, namespace: NamespaceId, vector: &VersionVector) {
        let progress = self.progress.entry(namespace).or_default();
        progress.acknowledged.join(vector);
        progress.sent.join(vector);
    }

    /// Whether another push may be sent.
    pub fn is_open(&self) -> bool {
        self.in_flight < WINDOW && !self.has_failed_push
    }

    /// Whether a push has failed and others are still unanswered. Nothing may be sent meanwhile.
    pub fn is_recovering(&self) -> bool {
        self.has_failed_push
    }

    /// Records a push of these runs.
    pub fn sent(&mut self, runs: &[Run]) {
        self.in_flight += 1;
        for run in runs {
            if let Some(progress) = self.progress.get_mut(&run.namespace) {
                progress.sent.raise(run.origin, run.last);
            }
        }
    }

    /// Completes a push that was answered or has failed. The response's vectors must already be recorded. Returns
    /// whether the remote replica has the whole push.
    pub fn answered(&mut self, runs: &[Run]) -> bool {
        let is_acknowledged = runs.iter().all(|run| {
            let progress = self.progress.get(&run.namespace);
            progress.is_some_and(|progress| progress.acknowledged.get(run.origin) >= run.last)
        });
        self.has_failed_push |= !is_acknowledged;
        self.in_flight = self.in_flight.saturating_sub(1);
        if self.in_flight == 0 && std::mem::take(&mut self.has_failed_push) {
            for progress in self.progress.values_mut() {
                progress.sent = progress.acknowledged.clone();
            }
        }
        is_acknowledged
    }

    /// Drops a namespace's progress until the remote replica reports it again.
    pub fn reset(&mut self, namespace: NamespaceId) {
        self.progress.remove(&namespace);
    }

    /// The runs to send next: this store's entries, and those of origins for which `relay` is true.
    pub fn runs(
        &self,
        namespace: NamespaceId,
        me: StoreId,
        held: Held<'_>,
        relay: impl Fn(StoreId) -> bool,
    ) -> Vec<Run> {
        let Some(progress) = self.progress.get(&namespace) else {
            return Vec::new();
        };
        held.vector
            .iter()
            .filter(|(origin, _)| *origin == me || relay(*origin))
            .map(|(origin, last)| Run {
                namespace,
                origin,
                first: progress.sent.get(origin) + 1,
                last,
            })
            // Truncated entries cannot be sent. A replica that needs them uses an anti-entropy sync.
            .filter(|run| run.first <= run.last && run.first > held.truncated.get(run.origin))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(3);

    struct Held {
        vector: VersionVector,
        truncated: VersionVector,
    }

    impl Held {
        fn borrowed(&self) -> super::Held<'_> {
            super::Held { vector: &self.vector, truncated: &self.truncated }
        }
    }

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn vector(parts: &[(u64, u64)]) -> VersionVector {
        parts.iter().map(|(id, last)| (store(*id), *last)).collect()
    }

    fn runs(outbox: &Outbox, held: &Held, relay: bool) -> Vec<(u64, u64, u64)> {
        outbox
            .runs(NAMESPACE, store(1), held.borrowed(), |_| relay)
            .into_iter()
            .map(|run| (u64::from(run.origin.get()), run.first, run.last))
            .collect()
    }

    #[test]
    fn own_entries_go_out_and_others_only_as_a_relay() {
        let mut outbox = Outbox::new();
        let held = Held { vector: vector(&[(1, 5), (2, 3)]), truncated: VersionVector::new() };
        assert!(runs(&outbox, &held, true).is_empty(), "what it has is not known");
        outbox.acknowledged(NAMESPACE, &vector(&[(1, 2)]));
        assert_eq!(runs(&outbox, &held, false), [(1, 3, 5)]);
        assert_eq!(runs(&outbox, &held, true), [(1, 3, 5), (2, 1, 3)]);
    }

    /// Pushes everything that is unsent.
    fn push(outbox: &mut Outbox, held: &Held, namespace: NamespaceId) -> Vec<Run> {
        assert!(outbox.is_open());
        let runs = outbox.runs(namespace, store(1), held.borrowed(), |_| false);
        assert!(!runs.is_empty(), "nothing to push");
        outbox.sent(&runs);
        runs
    }

    fn up_to(last: u64) -> Held {
        Held { vector: vector(&[(1, last)]), truncated: VersionVector::new() }
    }

    #[test]
    fn only_unacknowledged_entries_are_resent() {
        let (mut outbox, held) = (Outbox::new(), up_to(5));
        outbox.acknowledged(NAMESPACE, &VersionVector::new());
        let lost = push(&mut outbox, &held, NAMESPACE);
        assert!(runs(&outbox, &held, false).is_empty());
        outbox.acknowledged(NAMESPACE, &vector(&[(1, 3)]));
        assert!(!outbox.answered(&lost));
        assert_eq!(runs(&outbox, &held, false), [(1, 4, 5)]);
    }

    /// Regression: the first of two pushes was lost and the second, for another namespace, succeeded last. The first
    /// push's entries then counted as sent until another store relayed them.
    #[test]
    fn a_lost_push_is_resent_even_if_a_later_one_succeeds() {
        let other = NamespaceId(4);
        for first_answer in ["of the lost one", "of the taken one"] {
            let (mut outbox, held) = (Outbox::new(), up_to(5));
            outbox.acknowledged(NAMESPACE, &VersionVector::new());
            outbox.acknowledged(other, &VersionVector::new());
            let lost = push(&mut outbox, &held, NAMESPACE);
            let delivered = push(&mut outbox, &held, other);
            if first_answer == "of the lost one" {
                assert!(!outbox.answered(&lost));
                assert!(!outbox.is_open(), "the order would be lost");
                outbox.acknowledged(other, &vector(&[(1, 5)]));
                assert!(outbox.answered(&delivered));
            } else {
                outbox.acknowledged(other, &vector(&[(1, 5)]));
                assert!(outbox.answered(&delivered));
                assert!(outbox.is_open(), "nothing is known to be lost");
                assert!(!outbox.answered(&lost));
            }
            assert!(outbox.is_open());
            assert_eq!(runs(&outbox, &held, false), [(1, 1, 5)], "{first_answer}");
            assert!(outbox.runs(other, store(1), held.borrowed(), |_| false).is_empty());
        }
    }

    /// Nothing is resent while a response is outstanding, because entries could arrive twice or out of order.
    #[test]
    fn after_a_loss_everything_waits_for_the_last_answer() {
        let mut outbox = Outbox::new();
        outbox.acknowledged(NAMESPACE, &VersionVector::new());
        let pushes: Vec<_> =
            (1..=WINDOW as u64).map(|last| push(&mut outbox, &up_to(last), NAMESPACE)).collect();
        let held = up_to(99);
        assert!(!outbox.is_open(), "the window is full");
        for (answered, lost) in pushes.iter().enumerate() {
            assert!(!outbox.is_open(), "{answered} answers");
            assert_eq!(runs(&outbox, &held, false), [(1, WINDOW as u64 + 1, 99)]);
            assert!(!outbox.answered(lost));
        }
        assert!(outbox.is_open());
        assert_eq!(runs(&outbox, &held, false), [(1, 1, 99)]);
    }

    /// A report acknowledges the entries, so the push's own response is not needed.
    #[test]
    fn entries_acknowledged_by_a_report_are_not_resent() {
        let (mut outbox, held) = (Outbox::new(), up_to(5));
        outbox.acknowledged(NAMESPACE, &VersionVector::new());
        let unanswered = push(&mut outbox, &held, NAMESPACE);
        outbox.acknowledged(NAMESPACE, &vector(&[(1, 5)]));
        assert!(outbox.answered(&unanswered));
        assert!(runs(&outbox, &held, false).is_empty());
    }

    /// Without the remote vector, a push in flight counts as failed and nothing is sent until the next report.
    #[test]
    fn a_push_fails_if_its_namespace_progress_was_dropped() {
        let (mut outbox, held) = (Outbox::new(), up_to(5));
        outbox.acknowledged(NAMESPACE, &VersionVector::new());
        let in_flight = push(&mut outbox, &held, NAMESPACE);
        outbox.reset(NAMESPACE);
        assert!(!outbox.answered(&in_flight));
        assert!(runs(&outbox, &held, false).is_empty());
        outbox.acknowledged(NAMESPACE, &vector(&[(1, 2)]));
        assert_eq!(runs(&outbox, &held, false), [(1, 3, 5)]);
    }

    #[test]
    fn truncated_entries_are_not_selected() {
        let mut outbox = Outbox::new();
        outbox.acknowledged(NAMESPACE, &vector(&[(1, 2)]));
        let held = Held { vector: vector(&[(1, 5)]), truncated: vector(&[(1, 3)]) };
        assert!(runs(&outbox, &held, false).is_empty());
    }
}
