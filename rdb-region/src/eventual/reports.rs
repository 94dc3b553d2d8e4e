//! Evaluates the progress reports of the other replicas. Does no I/O and reads no clock.
//!
//! Reports determine what can be garbage-collected, each replica's lag, local staleness, which replicas need a
//! relay, when and from where to run an anti-entropy sync, and whose digest differs.
//!
//! # Invariants
//!
//! - A report counts only in this replica's epoch, and only if the sender's log is not ahead of this replica's.
//! - A write is *causally stable* (`settled`) once every replica has reported it and the local vector has caught up
//!   with all those reports. No older write can then be in flight to this replica. It is not enough that all
//!   replicas have seen a tombstone: an older write could still arrive.

use super::EventualState;
use crate::checkpoint::Checkpoint;
use rdb_types::{Digest, Dot, Epoch, NamespaceId, Skipped, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Two reports this far apart that show no progress mean that nobody brings the missing writes.
const STALLED: Duration = Duration::from_millis(400);

/// An origin whose last report is so much older than another replica's is taken to send nothing.
const SILENT: Duration = Duration::from_secs(2);

/// A replica that was not heard of for so long is not counted on.
pub const RECENT: Duration = Duration::from_secs(5);

/// What a replica holds of a namespace, synced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// In which epoch.
    pub epoch: Epoch,
    /// Up to which number all writes of each origin.
    pub vector: VersionVector,
    /// Of the live records at this vector and expiry.
    pub digest: Digest,
    /// Up to which time records were taken for expired.
    pub expired_through_ms: u64,
    /// It holds more than its vector says: a copy is being taken.
    pub partial: bool,
    /// Up to which number the log of each origin is gone there.
    pub truncated: VersionVector,
    /// Numbers that no write stands behind.
    pub skipped: Skipped,
    /// The last one that was taken.
    pub checkpoint: Option<Checkpoint>,
}

/// How far a replica is behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lag {
    /// Writes that some replica has and this one has not.
    pub writes: u64,
    /// The first missing write of each origin, for its age.
    pub first_missing: VersionVector,
}

#[derive(Clone, Debug)]
struct ReceivedReport {
    report: Report,
    /// What it says was answered with a copy or a repair, which the next report tells of.
    acted_on: bool,
    applied_index: u64,
    at: Instant,
    /// An older vector, and when it was reported.
    before: (VersionVector, Instant),
    /// When this replica had all that the other had at that time.
    fresh_as_of: Option<Instant>,
    /// What has to be caught up with to be fresh as of a later time.
    chasing: Option<(Instant, VersionVector)>,
    /// What it acknowledged last, and when: reports come too seldom to tell how far a busy replica is behind.
    acknowledged: Option<(VersionVector, Instant)>,
}

/// Reports that are complete, and wait until this replica has caught up with all of them.
#[derive(Clone, Debug)]
struct Round {
    of: BTreeSet<StoreId>,
    epoch: Epoch,
    join: VersionVector,
    meet: VersionVector,
}

#[derive(Clone, Debug, Default)]
struct NamespaceReports {
    heard: BTreeMap<StoreId, ReceivedReport>,
    round: Option<Round>,
    /// Checkpoints up to this time (Unix) may be from before the last copy or repair.
    mended_ms: u64,
    /// The first write of an origin that a replica lacks, by its number, when that was accepted (Unix time), and since when it
    /// was seen to be lacking.
    lacking: BTreeMap<(StoreId, StoreId), (u64, u64, Instant)>,
}

/// The reports of a region's other replicas.
#[derive(Clone, Debug, Default)]
pub struct Reports(BTreeMap<NamespaceId, NamespaceReports>);

impl Reports {
    /// Takes a report. `asked` is when it was asked for: it says what was there then, or later.
    pub fn heard(
        &mut self,
        namespace: NamespaceId,
        from: StoreId,
        report: Report,
        applied_index: u64,
        asked: Instant,
    ) {
        let of = self.0.entry(namespace).or_default();
        let chasing = (asked, report.vector.clone());
        let heard = match of.heard.remove(&from) {
            Some(old) if old.at > asked => old,
            Some(old) => ReceivedReport {
                before: if asked - old.before.1 >= STALLED * 2 {
                    (old.report.vector, old.at)
                } else {
                    old.before
                },
                // An unfinished chase goes on: a busy replica would else never be caught up with.
                chasing: old.chasing.or(Some(chasing)),
                fresh_as_of: old.fresh_as_of,
                acknowledged: old.acknowledged.filter(|(_, at)| *at > asked),
                acted_on: false,
                report,
                applied_index,
                at: asked,
            },
            None => ReceivedReport {
                before: (report.vector.clone(), asked),
                chasing: Some(chasing),
                fresh_as_of: None,
                acknowledged: None,
                acted_on: false,
                report,
                applied_index,
                at: asked,
            },
        };
        of.heard.insert(from, heard);
    }

    /// A replica has synced what it was sent: all of this is there.
    pub fn acknowledged(
        &mut self,
        namespace: NamespaceId,
        from: StoreId,
        vector: VersionVector,
        now: Instant,
    ) {
        let of = self.0.get_mut(&namespace);
        if let Some(heard) = of.and_then(|of| of.heard.get_mut(&from)) {
            heard.acknowledged = Some((vector, now));
        }
    }

    /// When the first write that a replica lacks of an origin was accepted (Unix time), and since when it is seen to be
    /// lacking. `logged_ms` is what the log says: the oldest entry that is left from there on. It was older where the log has
    /// been shortened since.
    pub fn lacking_since(
        &mut self,
        namespace: NamespaceId,
        (store, origin): (StoreId, StoreId),
        (first_missing, logged_ms): (u64, Option<u64>),
        now: Instant,
    ) -> Option<(u64, Instant)> {
        let lacking = &mut self.0.entry(namespace).or_default().lacking;
        let known = lacking.get(&(store, origin)).copied();
        let known = known.filter(|(first, ..)| *first == first_missing);
        let known_ms = known.map(|(_, ms, _)| ms);
        let accepted_ms = [known_ms, logged_ms].into_iter().flatten().min()?;
        let seen = known.map_or(now, |(.., seen)| seen);
        lacking.insert((store, origin), (first_missing, accepted_ms, seen));
        Some((accepted_ms, seen))
    }

    /// Nothing more is said of a namespace.
    pub fn drop_namespace(&mut self, namespace: NamespaceId) {
        self.0.remove(&namespace);
    }

    /// Forgets what was said before a seal: of the writes that it named, those that are not here were set aside.
    pub fn sealed(&mut self, namespace: NamespaceId, last_seal: Epoch) {
        if let Some(of) = self.0.get_mut(&namespace) {
            of.heard.retain(|_, heard| heard.report.epoch >= last_seal);
        }
    }

    /// What a replica said last.
    pub fn of(&self, namespace: NamespaceId, store: StoreId) -> Option<&Report> {
        Some(&self.0.get(&namespace)?.heard.get(&store)?.report)
    }

    /// When a replica's last report was asked for.
    pub fn age(&self, namespace: NamespaceId, store: StoreId, now: Instant) -> Option<Duration> {
        let heard = self.0.get(&namespace)?.heard.get(&store)?;
        Some(now.saturating_duration_since(heard.at))
    }

    /// Up to where everything may be forgotten, if something newly may. `own` is this replica's synced
    /// report, `others` all other replicas of the region, learners too.
    pub fn settled(
        &mut self,
        namespace: NamespaceId,
        own: &Report,
        own_applied_index: u64,
        others: &BTreeSet<StoreId>,
    ) -> Option<VersionVector> {
        if others.is_empty() {
            return Some(own.vector.clone());
        }
        let of = self.0.get_mut(&namespace)?;
        if of.round.as_ref().is_none_or(|round| round.of != *others || round.epoch != own.epoch) {
            of.round = None;
            let mut round: Option<Round> = None;
            for store in others {
                let heard = of.heard.get(store)?;
                if heard.report.epoch != own.epoch || heard.applied_index > own_applied_index {
                    return None;
                }
                let vector = &heard.report.vector;
                round = Some(match round {
                    None => Round {
                        of: others.clone(),
                        epoch: own.epoch,
                        join: vector.clone(),
                        meet: vector.clone(),
                    },
                    Some(mut round) => {
                        round.join.join(vector);
                        round.meet = round.meet.meet(vector);
                        round
                    }
                });
            }
            of.round = round;
        }
        let caught_up = of.round.take_if(|round| own.vector.covers(&round.join))?;
        Some(caught_up.meet)
    }

    /// How far another replica is behind all that any is known to have: as it said last, or at most, where it never reported.
    pub fn lag(&self, namespace: NamespaceId, store: StoreId, own: &EventualState) -> Lag {
        let (mut known, mut skipped) = (own.vector.clone(), own.skipped.clone());
        let mut has = own.settled.clone();
        for (from, heard) in self.0.get(&namespace).into_iter().flat_map(|of| &of.heard) {
            known.join(&heard.report.vector);
            skipped.join(&heard.report.skipped);
            if *from == store {
                has.join(&heard.report.vector);
                if let Some((vector, _)) = &heard.acknowledged {
                    has.join(vector);
                }
            }
        }
        // Whoever brought them here, it has its own.
        has.raise(store, known.get(store));
        lag_of(&has, &known, &skipped)
    }

    /// Says how far this replica is, which ends the chases that it has caught up with.
    pub fn applied(&mut self, namespace: NamespaceId, own: &VersionVector) {
        let Some(of) = self.0.get_mut(&namespace) else {
            return;
        };
        for heard in of.heard.values_mut() {
            if let Some((asked, _)) = heard.chasing.take_if(|(_, vector)| own.covers(vector)) {
                heard.fresh_as_of = heard.fresh_as_of.max(Some(asked));
            }
        }
    }

    /// How old the data here may be at most: all that the other replicas had that long ago is in it.
    /// `None`: not known, since one of them was not heard of.
    pub fn staleness(
        &self,
        namespace: NamespaceId,
        others: &BTreeSet<StoreId>,
        now: Instant,
    ) -> Option<Duration> {
        let of = self.0.get(&namespace);
        others
            .iter()
            .map(|store| {
                let fresh = of?.heard.get(store)?.fresh_as_of?;
                Some(now.saturating_duration_since(fresh))
            })
            .try_fold(Duration::ZERO, |oldest, age| Some(oldest.max(age?)))
    }

    /// Whether this replica has, at some time, held all that each responsive replica reported.
    pub fn has_caught_up(&self, namespace: NamespaceId, now: Instant) -> bool {
        let heard = self.0.get(&namespace).into_iter().flat_map(|of| of.heard.values());
        let mut recent = heard.filter(|heard| now.saturating_duration_since(heard.at) < RECENT);
        recent.clone().next().is_some() && recent.all(|heard| heard.fresh_as_of.is_some())
    }

    /// Whether no replica can provide a write after `dot`. Each of `required` must have reported recently in this epoch.
    pub fn is_last(
        &self,
        namespace: NamespaceId,
        epoch: Epoch,
        dot: Dot,
        required: &BTreeSet<StoreId>,
        now: Instant,
    ) -> bool {
        let heard = self.0.get(&namespace).into_iter().flat_map(|of| &of.heard);
        let recent = heard.filter(|(_, heard)| {
            heard.report.epoch == epoch && now.saturating_duration_since(heard.at) < RECENT
        });
        let recent: BTreeMap<_, _> = recent.collect();
        required.iter().all(|store| recent.contains_key(store))
            && recent.values().all(|heard| heard.report.vector.get(dot.origin) <= dot.sequence)
    }

    /// Forgets the reports of stores that are no longer replicas.
    pub fn retain(&mut self, others: &BTreeSet<StoreId>) {
        for of in self.0.values_mut() {
            of.heard.retain(|store, _| others.contains(store));
            of.lacking.retain(|(store, _), _| others.contains(store));
        }
    }

    /// Whether nobody else brings a replica the writes of an origin that it misses and this one has: it makes no progress, or the
    /// origin has fallen silent or truncated its log. Then its progress is the relay's own, and no reason to pause.
    pub fn needs_relay(
        &self,
        namespace: NamespaceId,
        store: StoreId,
        origin: StoreId,
        own: &VersionVector,
    ) -> bool {
        let heard_of = |store| self.0.get(&namespace)?.heard.get(&store);
        heard_of(store).is_some_and(|heard| {
            let has = heard.report.vector.get(origin);
            let stands = heard.before.0.get(origin) == has && heard.at >= heard.before.1 + STALLED;
            let is_silent = heard_of(origin).is_none_or(|origin| heard.at >= origin.at + SILENT);
            let is_truncated =
                heard_of(origin).is_some_and(|at| at.report.truncated.get(origin) > has);
            has < own.get(origin) && (stands || is_silent || is_truncated)
        })
    }

    /// A replica to take a copy from, if the writes that are missing here are in nobody's log any more, and whether it is
    /// taking one itself.
    pub fn copy_from(
        &self,
        namespace: NamespaceId,
        own: &Report,
        floor: &VersionVector,
        now: Instant,
    ) -> Option<(StoreId, bool)> {
        let heard = &self.0.get(&namespace)?.heard;
        // Who has not been heard of for a while may have the log, and cannot send it.
        let reports = || {
            heard
                .iter()
                .filter(|(_, heard)| !heard.acted_on)
                .filter(|(_, heard)| now.saturating_duration_since(heard.at) < RECENT)
                .map(|(store, heard)| (*store, &heard.report))
                .filter(|(_, report)| report.epoch == own.epoch)
        };
        if !is_lost(&own.vector, reports().map(|(_, report)| (&report.vector, &report.truncated))) {
            return None;
        }
        // One that takes a copy itself only where nobody else is left: replicas that were apart for long all begin one at
        // once, of each other.
        reports()
            .filter(|(_, report)| report.vector.covers(floor))
            .filter(|(_, report)| own.vector.missing(&report.vector) > 0)
            .max_by_key(|(_, report)| (!report.partial, own.vector.missing(&report.vector)))
            .map(|(store, report)| (store, report.partial))
    }

    /// A replica that shows another digest of the same writes, now or at a checkpoint: one of the two is damaged.
    pub fn differing(&self, namespace: NamespaceId, own: &Report) -> Option<StoreId> {
        if own.partial {
            return None;
        }
        let of = self.0.get(&namespace)?;
        of.heard
            .iter()
            .find(|(_, heard)| {
                let report = &heard.report;
                if heard.acted_on || report.epoch != own.epoch || report.partial {
                    return false;
                }
                if report.vector == own.vector
                    && report.expired_through_ms == own.expired_through_ms
                {
                    return report.digest != own.digest;
                }
                let both = own.checkpoint.as_ref().zip(report.checkpoint.as_ref());
                both.is_some_and(|(own, theirs)| {
                    own.at_ms > of.mended_ms && own.contradicts(theirs)
                })
            })
            .map(|(store, _)| *store)
    }

    /// Up to where some replica has buried what expired, as far as that is no later than `at_most_ms`: one whose clock is
    /// ahead says more.
    pub fn expired_through_ms(&self, namespace: NamespaceId, epoch: Epoch, at_most_ms: u64) -> u64 {
        let heard = self.0.get(&namespace).into_iter();
        let reports = heard.flat_map(|of| of.heard.values().map(|heard| &heard.report));
        reports
            .filter(|report| report.epoch == epoch && report.expired_through_ms <= at_most_ms)
            .map(|report| report.expired_through_ms)
            .max()
            .unwrap_or(0)
    }

    /// What a replica said of a namespace was answered with a copy or a repair: only its next report may ask for another, and only a
    /// checkpoint later than `now_ms` (Unix).
    pub fn acted_on(&mut self, namespace: NamespaceId, store: StoreId, now_ms: u64) {
        if let Some(of) = self.0.get_mut(&namespace)
            && let Some(heard) = of.heard.get_mut(&store)
        {
            (heard.acted_on, of.mended_ms) = (true, now_ms);
        }
    }
}

/// Whether writes are missing in `have` that are in nobody's log any more, given what each replica holds and up to
/// where its logs are gone: only a copy brings them.
pub fn is_lost<'r>(
    have: &VersionVector,
    replicas: impl Iterator<Item = (&'r VersionVector, &'r VersionVector)> + Clone,
) -> bool {
    let mut known = VersionVector::new();
    for (holds, _) in replicas.clone() {
        known.join(holds);
    }
    known.iter().any(|(origin, last)| {
        let have = have.get(origin);
        have < last
            && replicas
                .clone()
                .filter(|(holds, _)| holds.get(origin) > have)
                .all(|(_, gone)| gone.get(origin) > have)
    })
}

/// What a replica with this vector lacks of what is known.
fn lag_of(vector: &VersionVector, known: &VersionVector, skipped: &Skipped) -> Lag {
    Lag {
        writes: skipped.writes(vector, known),
        first_missing: known
            .iter()
            .filter(|(origin, last)| vector.get(*origin) < *last)
            .map(|(origin, _)| (origin, vector.get(origin) + 1))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(3);

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn vector(parts: &[(u64, u64)]) -> VersionVector {
        parts.iter().map(|(id, last)| (store(*id), *last)).collect()
    }

    fn report(parts: &[(u64, u64)]) -> Report {
        Report { epoch: Epoch(1), vector: vector(parts), ..Report::default() }
    }

    fn holding(vector: &VersionVector) -> EventualState {
        EventualState { vector: vector.clone(), ..EventualState::default() }
    }

    fn others() -> BTreeSet<StoreId> {
        [store(2), store(3)].into()
    }

    #[test]
    fn nothing_is_settled_before_every_replica_has_reported() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let own = report(&[(1, 5), (2, 5)]);
        reports.heard(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
        assert_eq!(reports.settled(NAMESPACE, &own, 9, &others()), None);
        reports.heard(NAMESPACE, store(3), report(&[(1, 4), (2, 2)]), 7, now);
        let settled = reports.settled(NAMESPACE, &own, 9, &others());
        assert_eq!(settled, Some(vector(&[(1, 4)])));
    }

    /// Store 3 has seen the tombstone (1, 5) and also has a write of its own that is older and not here
    /// yet: the tombstone must stay until that write has come.
    #[test]
    fn all_have_seen_it_is_not_enough() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let mut own = report(&[(1, 5)]);
        reports.heard(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
        reports.heard(NAMESPACE, store(3), report(&[(1, 5), (3, 1)]), 7, now);
        assert_eq!(reports.settled(NAMESPACE, &own, 9, &others()), None);
        own.vector.raise(store(3), 1);
        // Newer reports do not start the wait anew.
        reports.heard(NAMESPACE, store(3), report(&[(1, 5), (3, 9)]), 7, now);
        let settled = reports.settled(NAMESPACE, &own, 9, &others());
        assert_eq!(settled, Some(vector(&[(1, 5)])));
    }

    #[test]
    fn reports_of_another_epoch_or_a_newer_log_do_not_count() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let own = report(&[(1, 5)]);
        reports.heard(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
        reports.heard(NAMESPACE, store(3), report(&[(1, 5)]), 10, now);
        assert_eq!(reports.settled(NAMESPACE, &own, 9, &others()), None);
        let older = Report { epoch: Epoch(0), ..report(&[(1, 5)]) };
        reports.heard(NAMESPACE, store(3), older, 9, now);
        assert_eq!(reports.settled(NAMESPACE, &own, 9, &others()), None);
    }

    #[test]
    fn the_data_is_as_fresh_as_the_replica_that_was_caught_up_with_longest_ago() {
        let (mut reports, began) = (Reports::default(), Instant::now());
        let at = |ms| began + Duration::from_millis(ms);
        let mut own = vector(&[(1, 5)]);
        reports.heard(NAMESPACE, store(2), report(&[(1, 5)]), 0, at(0));
        reports.heard(NAMESPACE, store(3), report(&[(3, 2)]), 0, at(100));
        reports.applied(NAMESPACE, &own);
        assert_eq!(reports.staleness(NAMESPACE, &others(), at(200)), None);
        own.raise(store(3), 2);
        reports.applied(NAMESPACE, &own);
        let staleness = reports.staleness(NAMESPACE, &others(), at(200));
        assert_eq!(staleness, Some(Duration::from_millis(200)));
    }

    #[test]
    fn lag_counts_what_anybody_has() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let own = vector(&[(1, 5)]);
        reports.heard(NAMESPACE, store(2), report(&[(1, 2)]), 0, now);
        reports.heard(NAMESPACE, store(3), report(&[(3, 4)]), 0, now);
        let lag_of = |reports: &Reports, of| reports.lag(NAMESPACE, store(of), &holding(&own));
        let lag = lag_of(&reports, 2);
        assert_eq!(lag.writes, 7);
        assert_eq!(lag.first_missing, vector(&[(1, 3), (3, 1)]));
        assert_eq!(lag_of(&reports, 4).writes, 9);
        // What was acknowledged since counts, until a later report says what is there.
        let later = now + Duration::from_millis(10);
        reports.acknowledged(NAMESPACE, store(2), vector(&[(1, 5)]), later);
        assert_eq!(lag_of(&reports, 2).writes, 4);
        reports.heard(NAMESPACE, store(2), report(&[(1, 3)]), 0, now);
        assert_eq!(lag_of(&reports, 2).writes, 4);
        let later = later + Duration::from_millis(10);
        reports.heard(NAMESPACE, store(2), report(&[(1, 3)]), 0, later);
        assert_eq!(lag_of(&reports, 2).writes, 6);
    }

    #[test]
    fn who_never_reported_has_what_was_settled_and_its_own_however_short_the_logs_are() {
        let all = vector(&[(1, 105), (3, 30)]);
        let own =
            EventualState { settled: vector(&[(1, 5)]), truncated: all.clone(), ..holding(&all) };
        assert_eq!(Reports::default().lag(NAMESPACE, store(3), &own).writes, 100);
    }

    #[test]
    fn nobody_lags_by_what_another_replica_skipped_or_a_seal_set_aside() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let mut restarted = report(&[(3, 1002)]);
        restarted.skipped.add(store(3), 1, 1000);
        reports.heard(NAMESPACE, store(3), restarted, 0, now);
        let later = Report { epoch: Epoch(4), ..report(&[]) };
        reports.heard(NAMESPACE, store(2), later, 0, now);
        let lag = |reports: &Reports| {
            let lag = reports.lag(NAMESPACE, store(2), &EventualState::default());
            lag.writes
        };
        assert_eq!(lag(&reports), 2);
        reports.sealed(NAMESPACE, Epoch(3));
        assert_eq!(lag(&reports), 0);
    }

    #[test]
    fn numbers_that_were_skipped_are_no_writes() {
        let mut skipped = Skipped::default();
        skipped.add(store(1), 6, 1000);
        let lag = lag_of(&vector(&[(1, 3)]), &vector(&[(1, 1001)]), &skipped);
        assert_eq!(lag.writes, 3);
    }

    #[test]
    fn what_is_missing_stays_as_old_as_it_is_when_the_log_is_shortened() {
        let (mut reports, mut now) = (Reports::default(), Instant::now());
        let mut since = |first_missing, logged_ms| {
            let of = (store(2), store(1));
            let since = reports.lacking_since(NAMESPACE, of, (first_missing, logged_ms), now);
            now += Duration::from_millis(1);
            since.map(|(accepted_ms, _)| accepted_ms)
        };
        assert_eq!(since(4, Some(100)), Some(100));
        // The log begins with a later entry now, or holds none.
        assert_eq!(since(4, Some(900)), Some(100));
        assert_eq!(since(4, None), Some(100));
        assert_eq!(since(7, Some(900)), Some(900));
        assert_eq!(since(8, None), None);
    }

    #[test]
    fn what_expired_elsewhere_counts_here_unless_a_clock_is_ahead() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        for (of, expired_through_ms) in [(2, 50), (3, 900)] {
            let report = Report { expired_through_ms, ..report(&[(1, 5)]) };
            reports.heard(NAMESPACE, store(of), report, 0, now);
        }
        let through = |epoch, now_ms| reports.expired_through_ms(NAMESPACE, epoch, now_ms);
        assert_eq!(through(Epoch(1), 100), 50);
        assert_eq!(through(Epoch(1), 1_000), 900);
        assert_eq!(through(Epoch(2), 1_000), 0);
    }

    #[test]
    fn what_was_acted_on_asks_for_nothing_more_and_counts_for_lag() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let own = report(&[(1, 5)]);
        let differs = Report { digest: Digest(9), ..own.clone() };
        reports.heard(NAMESPACE, store(2), differs.clone(), 0, now);
        assert_eq!(reports.differing(NAMESPACE, &own), Some(store(2)));
        reports.acted_on(NAMESPACE, store(2), 0);
        assert_eq!(reports.differing(NAMESPACE, &own), None);
        let lag = reports.lag(NAMESPACE, store(2), &holding(&own.vector));
        assert_eq!(lag.writes, 0);
        let later = now + Duration::from_millis(250);
        reports.heard(NAMESPACE, store(2), differs, 0, later);
        assert_eq!(reports.differing(NAMESPACE, &own), Some(store(2)));
    }

    #[test]
    fn a_relay_is_needed_when_two_reports_show_no_progress() {
        let (mut reports, began) = (Reports::default(), Instant::now());
        let at = |ms| began + Duration::from_millis(ms);
        let own = vector(&[(1, 5), (3, 5)]);
        let stalled = |reports: &Reports, origin| {
            reports.needs_relay(NAMESPACE, store(2), store(origin), &own)
        };
        reports.heard(NAMESPACE, store(1), report(&[(1, 5)]), 0, at(0));
        reports.heard(NAMESPACE, store(2), report(&[(1, 1), (3, 5)]), 0, at(0));
        assert!(!stalled(&reports, 1));
        reports.heard(NAMESPACE, store(2), report(&[(1, 1), (3, 5)]), 0, at(500));
        assert!(stalled(&reports, 1) && !stalled(&reports, 3));
        reports.heard(NAMESPACE, store(2), report(&[(1, 2), (3, 5)]), 0, at(1000));
        assert!(!stalled(&reports, 1));
        reports.heard(NAMESPACE, store(2), report(&[(1, 3), (3, 5)]), 0, at(2000));
        assert!(stalled(&reports, 1), "its origin says nothing any more");
    }

    #[test]
    fn a_copy_is_needed_only_when_nobodys_log_has_it() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let (own, floor) = (report(&[(1, 1)]), VersionVector::new());
        let truncated = |to| Report { truncated: vector(&[(1, to)]), ..report(&[(1, 9)]) };
        reports.heard(NAMESPACE, store(2), truncated(1), 0, now);
        reports.heard(NAMESPACE, store(3), truncated(5), 0, now);
        assert_eq!(reports.copy_from(NAMESPACE, &own, &floor, now), None);
        reports.heard(NAMESPACE, store(2), truncated(2), 0, now);
        let from = reports.copy_from(NAMESPACE, &own, &floor, now);
        assert!(from.is_some());
        // Who has not seen what this replica dropped a tombstone at may bring back what it deleted.
        let beyond = vector(&[(4, 1)]);
        assert_eq!(reports.copy_from(NAMESPACE, &own, &beyond, now), None);
    }

    #[test]
    fn replicas_that_are_never_at_one_place_are_compared_at_each_checkpoint_once() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let at = |at_ms, last, digest| Report {
            checkpoint: Some(Checkpoint {
                at_ms,
                vector: vector(&[(1, last)]),
                digest: Digest(digest),
                ..Checkpoint::default()
            }),
            ..report(&[(1, 9)])
        };
        let own = Report { vector: vector(&[(1, 8)]), ..at(2000, 5, 7) };
        let differs = |reports: &mut Reports, theirs| {
            reports.heard(NAMESPACE, store(2), theirs, 0, now);
            reports.differing(NAMESPACE, &own).is_some()
        };
        for harmless in [at(2000, 5, 7), at(2000, 4, 6), at(4000, 5, 6)] {
            assert!(!differs(&mut reports, harmless));
        }
        assert!(differs(&mut reports, at(2000, 5, 6)));
        reports.acted_on(NAMESPACE, store(2), 2500);
        assert!(!differs(&mut reports, at(2000, 5, 6)));
    }

    #[test]
    fn only_equal_cuts_are_compared() {
        let (mut reports, now) = (Reports::default(), Instant::now());
        let own = report(&[(1, 5)]);
        let other = Report { digest: Digest(9), ..own.clone() };
        for same in [
            Report { expired_through_ms: 4, ..other.clone() },
            Report { partial: true, ..other.clone() },
            report(&[(1, 6)]),
            own.clone(),
        ] {
            reports.heard(NAMESPACE, store(2), same, 0, now);
            assert_eq!(reports.differing(NAMESPACE, &own), None);
        }
        reports.heard(NAMESPACE, store(2), other, 0, now);
        assert_eq!(reports.differing(NAMESPACE, &own), Some(store(2)));
    }
}
