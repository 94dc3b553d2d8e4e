//! Decides whether a replica holds a write that has stayed unreplicated for longer than `max_unreplicated`.
//!
//! A write is *replicated* once a [witness](witnesses) has synced it. That covers the writes of every origin, because a
//! neighbour's write is lost with the zone too. Times are monotonic, and are passed in.
//!
//! # Invariants
//!
//! - A write's age counts from its arrival here, and is never underestimated.
//! - A write that arrived before the replica started is older than any bound.

use super::EventualState;
use crate::meta::MetaState;
use crate::placement::Role;
use rdb_proto::raft::MemberState;
use rdb_types::{Epoch, RegionId, StoreId, VersionVector};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// An age is overestimated by at most this, plus the age divided by [`PRECISION`].
const RESOLUTION: Duration = Duration::from_millis(20);
/// Makes the number of spans logarithmic in the length of an outage.
const PRECISION: u32 = 32;

/// The arrival times of a namespace's writes that are not causally stable, in one eventual period.
#[derive(Debug)]
pub struct Arrivals {
    last_seal: Epoch,
    /// The writes whose arrival was not recorded.
    inherited: VersionVector,
    /// Oldest first.
    spans: Vec<Span>,
}

/// The writes in `vector` that no earlier span has arrived in `first..=last`.
#[derive(Debug)]
struct Span {
    first: Instant,
    last: Instant,
    vector: VersionVector,
}

impl Arrivals {
    /// Starts the record of a replica that holds `state`.
    pub fn new(state: &EventualState) -> Arrivals {
        Arrivals { last_seal: state.last_seal, inherited: state.vector.clone(), spans: Vec::new() }
    }

    /// Starts again if `state` belongs to another eventual period.
    pub fn follow(&mut self, state: &EventualState) -> &mut Arrivals {
        if self.last_seal != state.last_seal {
            *self = Arrivals::new(state);
        }
        self
    }

    /// Records the state after a batch that began at `now`.
    pub fn record(&mut self, state: &EventualState, now: Instant) {
        if let Some(newest) = self.spans.last_mut().filter(|it| now - it.first <= RESOLUTION) {
            newest.last = now;
            return newest.vector.join(&state.vector);
        }
        self.spans.retain(|span| !state.causally_stable.covers(&span.vector));
        self.spans.dedup_by(|later, span| {
            let is_short = later.last - span.first <= (now - later.last) / PRECISION;
            if is_short {
                (span.last, span.vector) = (later.last, std::mem::take(&mut later.vector));
            }
            is_short
        });
        self.spans.push(Span { first: now, last: now, vector: state.vector.clone() });
    }

    /// Whether a write that is older than `bound` is neither causally stable nor in `replicated`.
    pub fn is_overdue(
        &self,
        state: &EventualState,
        replicated: &VersionVector,
        bound: Duration,
        now: Instant,
    ) -> bool {
        let old = &self.spans[..self.spans.partition_point(|span| now - span.first > bound)];
        let old = old.last().map_or(&self.inherited, |span| &span.vector);
        let mut safe = state.causally_stable.clone();
        safe.join(replicated);
        state.skipped.writes(&safe, old) > 0
    }
}

/// The replicas whose sync makes a write of `me` replicated: those in other zones, or else all `others`.
///
/// A replica that is being added does not make its zone count, or writes would stop until it has its snapshot. The result
/// is empty if there is no other kind.
pub fn witnesses(
    tables: &MetaState,
    (region, me): (RegionId, StoreId),
    others: BTreeSet<StoreId>,
    voters: &[StoreId],
) -> BTreeSet<StoreId> {
    let is_new = |store: &StoreId| {
        let is_joining = |row: &rdb_proto::raft::StoreRow| row.state() == MemberState::Joining;
        !voters.contains(store)
            && (tables.role(region, *store) == Some(Role::Voter)
                || tables.stores.get(store).is_none_or(is_joining))
    };
    let far = others.iter().copied().filter(|store| tables.zone(*store) != tables.zone(me));
    // A store without a zone may be in the same site.
    let choices =
        [far.clone().filter(|it| !tables.zone(*it).is_empty()).collect(), far.collect(), others];
    choices.into_iter().find(|stores| !stores.iter().all(is_new)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{PlannedReplica, RegionPlan, StoreRow};

    const BOUND: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    /// The sequence numbers of stores 1 and 2.
    fn vector(first: u64, second: u64) -> VersionVector {
        [(store(1), first), (store(2), second)].into_iter().collect()
    }

    fn holding(first: u64, second: u64) -> EventualState {
        EventualState { vector: vector(first, second), ..EventualState::default() }
    }

    #[test]
    fn the_oldest_unreplicated_write_of_any_origin_decides() {
        let (mut arrivals, start) = (Arrivals::new(&holding(0, 0)), Instant::now());
        // Time without a write does not count.
        let start = start + 100 * BOUND;
        assert!(!arrivals.is_overdue(&holding(0, 0), &vector(0, 0), BOUND, start));
        for (seconds, state) in [(0, holding(0, 1)), (5, holding(1, 1))] {
            arrivals.record(&state, start + seconds * SECOND);
        }
        for (seconds, replicated, expected) in [
            (10, vector(0, 0), false),
            (11, vector(1, 0), true),
            (15, vector(0, 1), false),
            (16, vector(0, 1), true),
            (1000, vector(1, 1), false),
        ] {
            let now = start + seconds * SECOND;
            let found = arrivals.is_overdue(&holding(1, 1), &replicated, BOUND, now);
            assert_eq!(found, expected, "after {seconds} s");
        }
    }

    #[test]
    fn inherited_writes_are_overdue_unless_they_are_stable_skipped_or_sealed() {
        let (mut state, now) = (holding(100, 0), Instant::now());
        state.skipped.add(store(1), 8, 100);
        let mut arrivals = Arrivals::new(&state);
        assert!(arrivals.is_overdue(&state, &vector(6, 0), BOUND, now));
        assert!(!arrivals.is_overdue(&state, &vector(7, 0), BOUND, now));
        state.causally_stable = vector(7, 0);
        assert!(!arrivals.is_overdue(&state, &vector(0, 0), BOUND, now));

        // The seal has quarantined all but three writes.
        let sealed =
            EventualState { last_seal: Epoch(3), causally_stable: vector(3, 0), ..holding(3, 0) };
        assert!(!arrivals.follow(&sealed).is_overdue(&sealed, &vector(0, 0), BOUND, now));
    }

    #[test]
    fn a_long_outage_takes_few_spans_and_keeps_ages_accurate() {
        let (mut arrivals, start) = (Arrivals::new(&holding(0, 0)), Instant::now());
        let (count, interval) = (20_000, SECOND / 10);
        for number in 1..=count {
            arrivals.record(&holding(number.into(), 0), start + number * interval);
        }
        assert!(arrivals.spans.len() < 500, "{}", arrivals.spans.len());
        let (mut state, now) = (holding(count.into(), 0), start + count * interval);
        for oldest in (1..count).step_by(97) {
            let (age, replicated) = ((count - oldest) * interval, vector(u64::from(oldest) - 1, 0));
            assert!(arrivals.is_overdue(&state, &replicated, age - interval / 2, now));
            assert!(!arrivals.is_overdue(&state, &replicated, age + age / PRECISION, now));
        }
        state.causally_stable = state.vector.clone();
        arrivals.record(&state, now + SECOND);
        assert_eq!(arrivals.spans.len(), 1);
    }

    #[test]
    fn witnesses_are_in_other_zones_if_any_has_an_established_replica() {
        const REGION: RegionId = RegionId(7);
        // The zone, the planned role and whether it votes, for stores 2 and up. Store 1 is in zone `a`.
        let of = |replicas: &[(&str, Role, bool)]| {
            let (mut tables, mut plan) = (MetaState::default(), RegionPlan::default());
            let (mut others, mut voters) = (BTreeSet::new(), Vec::new());
            let row = |zone: &str| StoreRow { zone: zone.to_owned(), ..StoreRow::default() };
            tables.stores.insert(store(1), row("a"));
            for (store_id, (zone, role, votes)) in (2..).zip(replicas) {
                let (id, role) = (store(u64::from(store_id)), (*role).into());
                tables.stores.insert(id, row(zone));
                plan.members.push(PlannedReplica { store_id, role, ..PlannedReplica::default() });
                others.insert(id);
                voters.extend(votes.then_some(id));
            }
            tables.plans.insert(REGION, plan);
            let found = witnesses(&tables, (REGION, store(1)), others, &voters);
            Vec::from_iter(found.into_iter().map(StoreId::get))
        };
        let (near, far) = (("a", Role::Voter, true), ("b", Role::Voter, true));
        let new = ("c", Role::Voter, false);
        assert_eq!(of(&[near, far, new]), [3, 4]);
        assert_eq!(of(&[near, ("b", Role::Learner, false)]), [3]);
        assert_eq!(of(&[near, ("b", Role::Leaving, false)]), [3]);
        assert_eq!(of(&[("", Role::Voter, true), far]), [3]);
        assert_eq!(of(&[near, near]), [2, 3]);
        assert_eq!(of(&[near, new]), [2, 3]);
        assert!(of(&[new]).is_empty());
    }
}
