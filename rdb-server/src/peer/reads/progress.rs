//! What the read rounds have learned: the replica's freshness, its lag and the round trip. Pure: times are arguments.

use std::time::Duration;
use tokio::time::Instant;

/// On a faster network, one round runs at a time: more would cost CPU time and save little.
pub(super) const MIN_OVERLAPPED_ROUND_TRIP: Duration = Duration::from_millis(4);

/// State learned from the rounds.
#[derive(Default)]
pub(super) struct RoundState {
    /// The start of the last round that succeeded.
    pub(super) fresh_as_of: Option<Instant>,
    /// The last time at which this store's clients may have read from another replica.
    pub(super) overtaken_at: Option<Instant>,
    /// When a round was last started only to keep the replica within a bound.
    refresh_asked_at: Option<Instant>,
    /// The oldest read index that was still unapplied when last checked.
    pending: Option<PendingIndex>,
    /// The shortest recent time to obtain a read index. A busy store takes longer, but that is no reason for more rounds.
    pub(super) round_trip: Option<Duration>,
    /// When a read last asked for the lease to be renewed.
    pub(super) renewal_asked_at: Option<Instant>,
}

#[derive(Clone, Copy)]
pub(super) struct PendingIndex {
    pub(super) index: u64,
    pub(super) since: Instant,
}

impl RoundState {
    pub(super) fn opened_at(now: Instant) -> RoundState {
        RoundState { overtaken_at: Some(now), ..RoundState::default() }
    }

    /// The replica's age, if it is below `bound`, and the replica has all that a connection has written or read.
    pub(super) fn age_within(
        &self,
        bound: Duration,
        written_at: Option<Instant>,
        now: Instant,
    ) -> Option<Duration> {
        let fresh_as_of =
            self.fresh_as_of.filter(|at| Some(*at) > written_at.max(self.overtaken_at))?;
        Some(now.saturating_duration_since(fresh_as_of)).filter(|age| *age < bound)
    }

    /// Whether `interval` has passed without a round. The caller must then start one.
    pub(super) fn take_refresh(&mut self, interval: Duration, now: Instant) -> bool {
        let is_due =
            self.fresh_as_of.max(self.refresh_asked_at).is_none_or(|at| at + interval <= now);
        if is_due {
            self.refresh_asked_at = Some(now);
        }
        is_due
    }

    pub(super) fn record_round_trip(&mut self, took: Duration) {
        self.round_trip = Some(self.round_trip.map_or(took, |known| {
            took.min(known + took.saturating_sub(known).min(MIN_OVERLAPPED_ROUND_TRIP) / 32)
        }));
    }

    /// Records that a round needs `index`, while the replica has applied up to `applied`.
    pub(super) fn record_read_index(&mut self, index: u64, applied: u64, now: Instant) {
        self.clear_if_applied(applied);
        if index > applied {
            let pending = self.pending.get_or_insert(PendingIndex { index, since: now });
            pending.index = pending.index.min(index);
        } else {
            // A new leader's read index is its own first entry, which is uncommitted and may be lost with its
            // leadership, along with earlier entries. An index that a later round does not need was never committed.
            self.pending = None;
        }
    }

    /// Returns the read index that has been unapplied for at least `min_age`, if any.
    pub(super) fn pending_for(
        &mut self,
        min_age: Duration,
        applied: u64,
        now: Instant,
    ) -> Option<PendingIndex> {
        self.clear_if_applied(applied);
        self.pending.filter(|pending| now.saturating_duration_since(pending.since) >= min_age)
    }

    fn clear_if_applied(&mut self, applied: u64) {
        self.pending = self.pending.filter(|pending| pending.index > applied);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::reads::TIMEOUT;

    #[test]
    fn a_read_is_local_within_the_bound_and_after_all_that_it_must_include() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let age_ms = |state: &RoundState, written_ms: Option<u64>, now_ms| {
            let age = state.age_within(Duration::from_secs(1), written_ms.map(at), at(now_ms));
            age.map(|it| it.as_millis())
        };
        let mut state = RoundState::opened_at(at(100));
        assert_eq!(age_ms(&state, None, 200), None, "no round has succeeded");
        state.fresh_as_of = Some(at(50));
        assert_eq!(age_ms(&state, None, 200), None, "an earlier replica may have been ahead");
        state.fresh_as_of = Some(at(300));
        assert_eq!([1299, 1300].map(|now| age_ms(&state, None, now)), [Some(999), None]);
        assert_eq!([299, 300].map(|write| age_ms(&state, Some(write), 400)), [Some(100), None]);
        state.overtaken_at = Some(at(350));
        assert_eq!(age_ms(&state, None, 400), None);
    }

    #[test]
    fn a_refresh_is_due_once_per_interval_without_other_rounds() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let (mut state, interval) = (RoundState::default(), Duration::from_millis(250));
        assert_eq!(
            [0, 249, 250].map(|ms| state.take_refresh(interval, at(ms))),
            [true, false, true]
        );
        state.fresh_as_of = Some(at(400));
        assert_eq!([500, 650].map(|ms| state.take_refresh(interval, at(ms))), [false, true]);
    }

    #[test]
    fn oldest_read_index_stays_pending_until_applied() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut round_state = RoundState::default();
        let pending = |round_state: &mut RoundState, applied, now| {
            round_state.pending_for(TIMEOUT, applied, now).map(|pending| pending.index)
        };
        round_state.record_read_index(10, 10, at(0));
        assert_eq!(pending(&mut round_state, 10, at(5000)), None, "all is applied");
        round_state.record_read_index(20, 10, at(5000));
        round_state.record_read_index(90, 15, at(5900));
        assert_eq!(pending(&mut round_state, 15, at(5999)), None, "not long enough");
        assert_eq!(pending(&mut round_state, 15, at(6000)), Some(20));
        // A replica that lags slightly but keeps up has no index pending for long.
        assert_eq!(pending(&mut round_state, 20, at(6500)), None);
        round_state.record_read_index(95, 21, at(6500));
        assert_eq!(pending(&mut round_state, 94, at(7500)), Some(95));
    }

    /// Regression: a store was elected with a long unreplicated log tail, and a read needed its first entry as leader.
    /// It lost leadership and that tail, and no writes followed. It then rejected linearizable reads and stayed not
    /// ready forever.
    #[test]
    fn index_lost_with_leadership_is_not_pending() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut round_state = RoundState::default();
        round_state.record_read_index(185, 178, at(0));
        assert!(round_state.pending_for(TIMEOUT, 183, at(5000)).is_some());
        // The next leader needs a lower index. It is already applied, or keeps the start time of the earlier wait.
        round_state.record_read_index(183, 183, at(5000));
        assert!(round_state.pending_for(TIMEOUT, 183, at(9000)).is_none());
        round_state.record_read_index(190, 183, at(9000));
        round_state.record_read_index(184, 183, at(9500));
        let pending = round_state.pending_for(TIMEOUT, 183, at(10_000)).unwrap();
        assert_eq!(pending.index, 184);
        assert!(round_state.pending_for(TIMEOUT, 184, at(10_000)).is_none());
    }
}
