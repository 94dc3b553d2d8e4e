//! Evaluates the progress reports of the other replicas. Does no I/O and reads no clock.
//!
//! Reports determine what can be garbage-collected, each replica's lag, local staleness, which replicas need a
//! relay, when and from where to run an anti-entropy sync, and whose digest differs.
//!
//! # Invariants
//!
//! - A report counts only in this replica's epoch, and only if the sender's log is not ahead of this replica's.
//! - A write is *causally stable* once every replica has reported it and the local vector has caught up
//!   with all those reports. No older write can then be in flight to this replica. It is not enough that all
//!   replicas have seen a tombstone: an older write could still arrive.

use super::EventualState;
use super::outbox::Run;
use crate::checkpoint::Checkpoint;
use rdb_types::{Digest, Dot, Epoch, NamespaceId, Skipped, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A replica is stalled if two reports this far apart show no progress.
const STALLED_AFTER: Duration = Duration::from_millis(400);

/// An origin counts as silent if its last report is this much older than another replica's.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// A replica that answers this many polls without sending one cannot connect to this store.
const ONE_WAY_REPORTS: u32 = 8;

/// A replica counts as responsive for this long after its last report.
pub const RECENT: Duration = Duration::from_secs(5);

/// A replica's durable progress in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The namespace's epoch on the replica.
    pub epoch: Epoch,
    /// The last contiguous sequence number applied from each origin.
    pub vector: VersionVector,
    /// The digest of the live records at `vector` and `expired_through_ms`.
    pub digest: Digest,
    /// The Unix time up to which records have been expired.
    pub expired_through_ms: u64,
    /// Whether a sync is in progress, so that the replica holds more than `vector` covers.
    pub partial: bool,
    /// Whether the digest includes hidden rows that other replicas may have removed.
    pub is_sweeping: bool,
    /// The last truncated sequence number of each origin log.
    pub truncated: VersionVector,
    /// Sequence numbers that have no write.
    pub skipped: Skipped,
    /// The latest checkpoint.
    pub checkpoint: Option<Checkpoint>,
}

/// A replica's replication lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The number of writes that it lacks and another replica has.
    pub writes: u64,
    /// The first missing write of each origin, used to compute the lag's age.
    pub first_missing: VersionVector,
}

#[derive(Clone, Debug)]
struct ReceivedReport {
    report: Report,
    /// Whether this report has triggered a sync or repair, whose effect only the next report shows.
    acted_on: bool,
    /// The number of its reports since it last asked for this replica's.
    since_its_poll: u32,
    applied_index: u64,
    at: Instant,
    /// An older vector, and when it was reported.
    earlier: (VersionVector, Instant),
    /// The latest time at which everything on the remote replica is known to be here too.
    fresh_as_of: Option<Instant>,
    /// The vector to catch up with, and the time to which that advances `fresh_as_of`.
    catch_up_target: Option<(Instant, VersionVector)>,
    /// The last acknowledged vector and its time. Reports are too infrequent to measure a busy replica's lag.
    acknowledged: Option<(VersionVector, Instant)>,
}

/// A full set of reports that this replica has yet to catch up with.
#[derive(Clone, Debug)]
struct Round {
    replicas: BTreeSet<StoreId>,
    epoch: Epoch,
    join: VersionVector,
    meet: VersionVector,
    /// The lowest expiry watermark.
    expired_ms: u64,
}

#[derive(Clone, Debug, Default)]
struct NamespaceReports {
    by_store: BTreeMap<StoreId, ReceivedReport>,
    round: Option<Round>,
    /// The lowest expiry watermark of the last completed round.
    expired_everywhere_ms: u64,
    /// Checkpoints up to this Unix time may predate the last sync or repair.
    repaired_ms: u64,
    /// By replica and origin: the first missing sequence number, the Unix time when it was accepted, and when it was
    /// first seen missing.
    oldest_missing: BTreeMap<(StoreId, StoreId), (u64, u64, Instant)>,
}

/// The reports of a region's other replicas.
#[derive(Clone, Debug, Default)]
pub struct Reports(BTreeMap<NamespaceId, NamespaceReports>);

impl Reports {
    /// Records a report. `requested_at` is when it was requested, so the report is at least that recent.
    pub fn record_report(
        &mut self,
        namespace: NamespaceId,
        from: StoreId,
        report: Report,
        applied_index: u64,
        requested_at: Instant,
    ) {
        let namespace_reports = self.0.entry(namespace).or_default();
        let catch_up_target = (requested_at, report.vector.clone());
        let received = match namespace_reports.by_store.remove(&from) {
            Some(old) if old.at > requested_at => old,
            Some(old) => ReceivedReport {
                earlier: if requested_at - old.earlier.1 >= STALLED_AFTER * 2 {
                    (old.report.vector, old.at)
                } else {
                    old.earlier
                },
                // Keep an unreached target. Otherwise a busy replica could never be caught up with.
                catch_up_target: old.catch_up_target.or(Some(catch_up_target)),
                fresh_as_of: old.fresh_as_of,
                since_its_poll: old.since_its_poll.saturating_add(1),
                acknowledged: old.acknowledged.filter(|(_, at)| *at > requested_at),
                acted_on: false,
                report,
                applied_index,
                at: requested_at,
            },
            None => ReceivedReport {
                earlier: (report.vector.clone(), requested_at),
                catch_up_target: Some(catch_up_target),
                fresh_as_of: None,
                since_its_poll: 1,
                acknowledged: None,
                acted_on: false,
                report,
                applied_index,
                at: requested_at,
            },
        };
        namespace_reports.by_store.insert(from, received);
    }

    /// Records that a replica has acknowledged `vector` as synced.
    pub fn acknowledged(
        &mut self,
        namespace: NamespaceId,
        from: StoreId,
        vector: VersionVector,
        now: Instant,
    ) {
        let namespace_reports = self.0.get_mut(&namespace);
        if let Some(received) = namespace_reports
            .and_then(|namespace_reports| namespace_reports.by_store.get_mut(&from))
        {
            received.acknowledged = Some((vector, now));
        }
    }

    /// For the first write of an origin that a replica lacks, returns the Unix time when it was accepted and when it
    /// was first seen missing. `logged_ms` is the time of the oldest remaining log entry from there on, which is too
    /// late if the log has been truncated.
    pub fn lacking_since(
        &mut self,
        namespace: NamespaceId,
        (store, origin): (StoreId, StoreId),
        (first_missing, logged_ms): (u64, Option<u64>),
        now: Instant,
    ) -> Option<(u64, Instant)> {
        let oldest_missing = &mut self.0.entry(namespace).or_default().oldest_missing;
        let known = oldest_missing.get(&(store, origin)).copied();
        let known = known.filter(|(first, ..)| *first == first_missing);
        let known_ms = known.map(|(_, ms, _)| ms);
        let accepted_ms = [known_ms, logged_ms].into_iter().flatten().min()?;
        let seen = known.map_or(now, |(.., seen)| seen);
        oldest_missing.insert((store, origin), (first_missing, accepted_ms, seen));
        Some((accepted_ms, seen))
    }

    /// Discards a namespace's reports.
    pub fn drop_namespace(&mut self, namespace: NamespaceId) {
        self.0.remove(&namespace);
    }

    /// Discards reports from before a seal. Any of their writes that are missing here were quarantined.
    pub fn sealed(&mut self, namespace: NamespaceId, last_seal: Epoch) {
        if let Some(namespace_reports) = self.0.get_mut(&namespace) {
            namespace_reports.by_store.retain(|_, received| received.report.epoch >= last_seal);
        }
    }

    /// A replica's last report.
    pub fn of(&self, namespace: NamespaceId, store: StoreId) -> Option<&Report> {
        Some(&self.0.get(&namespace)?.by_store.get(&store)?.report)
    }

    /// The time since a replica's last report was requested.
    pub fn age(&self, namespace: NamespaceId, store: StoreId, now: Instant) -> Option<Duration> {
        let received = self.0.get(&namespace)?.by_store.get(&store)?;
        Some(now.saturating_duration_since(received.at))
    }

    /// The causally stable vector, once a round of reports completes. `local` is this replica's synced report, and
    /// `others` are all other replicas of the region, including learners.
    pub fn causally_stable(
        &mut self,
        namespace: NamespaceId,
        local: &Report,
        own_applied_index: u64,
        others: &BTreeSet<StoreId>,
    ) -> Option<VersionVector> {
        if others.is_empty() {
            return Some(local.vector.clone());
        }
        let namespace_reports = self.0.get_mut(&namespace)?;
        if namespace_reports
            .round
            .as_ref()
            .is_none_or(|round| round.replicas != *others || round.epoch != local.epoch)
        {
            namespace_reports.round = None;
            let mut round: Option<Round> = None;
            for store in others {
                let received = namespace_reports.by_store.get(store)?;
                if received.report.epoch != local.epoch
                    || received.applied_index > own_applied_index
                {
                    return None;
                }
                let (vector, expired_ms) =
                    (&received.report.vector, received.report.expired_through_ms);
                round = Some(match round {
                    None => Round {
                        replicas: others.clone(),
                        epoch: local.epoch,
                        join: vector.clone(),
                        meet: vector.clone(),
                        expired_ms,
                    },
                    Some(mut round) => {
                        round.join.join(vector);
                        round.meet = round.meet.meet(vector);
                        round.expired_ms = round.expired_ms.min(expired_ms);
                        round
                    }
                });
            }
            namespace_reports.round = round;
        }
        let caught_up =
            namespace_reports.round.take_if(|round| local.vector.covers(&round.join))?;
        namespace_reports.expired_everywhere_ms = caught_up.expired_ms;
        Some(caught_up.meet)
    }

    /// A Unix time that every replica's expiry watermark has passed. Any write that extends a deadline up to that time
    /// has arrived here. It advances with [`Reports::causally_stable`].
    pub fn expired_everywhere_ms(
        &self,
        namespace: NamespaceId,
        local: &Report,
        others: &BTreeSet<StoreId>,
    ) -> u64 {
        let reported = self.0.get(&namespace).map_or(0, |it| it.expired_everywhere_ms);
        local.expired_through_ms.min(if others.is_empty() { u64::MAX } else { reported })
    }

    /// A replica's lag behind all known writes, as of its last report. An upper bound if it never reported.
    pub fn lag(&self, namespace: NamespaceId, store: StoreId, local: &EventualState) -> Lag {
        let (mut known, mut skipped) = (local.vector.clone(), local.skipped.clone());
        let mut replica_vector = local.causally_stable.clone();
        for (from, received) in self
            .0
            .get(&namespace)
            .into_iter()
            .flat_map(|namespace_reports| &namespace_reports.by_store)
        {
            known.join(&received.report.vector);
            skipped.join(&received.report.skipped);
            if *from == store {
                replica_vector.join(&received.report.vector);
                if let Some((vector, _)) = &received.acknowledged {
                    replica_vector.join(vector);
                }
            }
        }
        // A replica always has its own writes, whoever relayed them here.
        replica_vector.raise(store, known.get(store));
        lag_of(&replica_vector, &known, &skipped)
    }

    /// The writes that at least one of `stores` has synced. `local` is this replica's vector.
    pub fn synced_by(
        &self,
        namespace: NamespaceId,
        stores: &BTreeSet<StoreId>,
        local: &VersionVector,
    ) -> VersionVector {
        let mut synced = VersionVector::new();
        for store in stores {
            // An origin syncs its writes before it sends them.
            synced.raise(*store, local.get(*store));
            if let Some(received) = self.0.get(&namespace).and_then(|it| it.by_store.get(store)) {
                synced.join(&received.report.vector);
                received.acknowledged.iter().for_each(|(vector, _)| synced.join(vector));
            }
        }
        synced
    }

    /// Records this replica's vector, and advances freshness for the reports that it now covers.
    pub fn applied(&mut self, namespace: NamespaceId, local: &VersionVector) {
        let Some(namespace_reports) = self.0.get_mut(&namespace) else {
            return;
        };
        for received in namespace_reports.by_store.values_mut() {
            if let Some((requested_at, _)) =
                received.catch_up_target.take_if(|(_, vector)| local.covers(vector))
            {
                received.fresh_as_of = received.fresh_as_of.max(Some(requested_at));
            }
        }
    }

    /// The staleness bound: the local data includes everything that the other replicas had that long ago. `None` if one
    /// of them has not reported.
    pub fn staleness(
        &self,
        namespace: NamespaceId,
        others: &BTreeSet<StoreId>,
        now: Instant,
    ) -> Option<Duration> {
        let namespace_reports = self.0.get(&namespace);
        others
            .iter()
            .map(|store| {
                let fresh = namespace_reports?.by_store.get(store)?.fresh_as_of?;
                Some(now.saturating_duration_since(fresh))
            })
            .try_fold(Duration::ZERO, |oldest, age| Some(oldest.max(age?)))
    }

    /// Whether this replica has, at some time, held all that each responsive replica reported.
    pub fn has_caught_up(&self, namespace: NamespaceId, now: Instant) -> bool {
        let received = self
            .0
            .get(&namespace)
            .into_iter()
            .flat_map(|namespace_reports| namespace_reports.by_store.values());
        let mut recent =
            received.filter(|received| now.saturating_duration_since(received.at) < RECENT);
        recent.clone().next().is_some() && recent.all(|received| received.fresh_as_of.is_some())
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
        let received = self
            .0
            .get(&namespace)
            .into_iter()
            .flat_map(|namespace_reports| &namespace_reports.by_store);
        let recent = received.filter(|(_, received)| {
            received.report.epoch == epoch && now.saturating_duration_since(received.at) < RECENT
        });
        let recent: BTreeMap<_, _> = recent.collect();
        required.iter().all(|store| recent.contains_key(store))
            && recent
                .values()
                .all(|received| received.report.vector.get(dot.origin) <= dot.sequence)
    }

    /// Discards the reports of stores that are no longer replicas.
    pub fn retain(&mut self, others: &BTreeSet<StoreId>) {
        for namespace_reports in self.0.values_mut() {
            namespace_reports.by_store.retain(|store, _| others.contains(store));
            namespace_reports.oldest_missing.retain(|(store, _), _| others.contains(store));
        }
    }

    /// Whether this replica should relay an origin's writes to `store`. It should if `store` lacks some and is stalled,
    /// or the origin is silent or has truncated its log. In the last two cases any progress comes from the relay, and
    /// is no reason to pause.
    pub fn needs_relay(
        &self,
        namespace: NamespaceId,
        store: StoreId,
        origin: StoreId,
        local: &VersionVector,
    ) -> bool {
        let report_from = |store| self.0.get(&namespace)?.by_store.get(&store);
        report_from(store).is_some_and(|received| {
            let last_applied = received.report.vector.get(origin);
            let is_stalled = received.earlier.0.get(origin) == last_applied
                && received.at >= received.earlier.1 + STALLED_AFTER;
            let is_silent =
                report_from(origin).is_none_or(|origin| received.at >= origin.at + SILENT_AFTER);
            let is_truncated = report_from(origin)
                .is_some_and(|at| at.report.truncated.get(origin) > last_applied);
            last_applied < local.get(origin) && (is_stalled || is_silent || is_truncated)
        })
    }

    /// Records that a replica has asked for this one's reports, which shows that it can push too.
    pub fn polled_by(&mut self, store: StoreId) {
        for received in self.0.values_mut().filter_map(|it| it.by_store.get_mut(&store)) {
            received.since_its_poll = 0;
        }
    }

    /// The missing entries in the logs of a replica that responds, but cannot connect to this store to push them.
    pub fn runs_to_fetch(
        &self,
        namespace: NamespaceId,
        store: StoreId,
        local: &VersionVector,
    ) -> Vec<Run> {
        let received = self.0.get(&namespace).and_then(|it| it.by_store.get(&store));
        let Some(received) = received.filter(|it| it.since_its_poll >= ONE_WAY_REPORTS) else {
            return Vec::new();
        };
        let Report { vector, truncated, .. } = &received.report;
        vector
            .iter()
            .map(|(origin, last)| Run { namespace, origin, first: local.get(origin) + 1, last })
            .filter(|run| run.first <= run.last && run.first > truncated.get(run.origin))
            .collect()
    }

    /// Chooses a sync source if writes missing here are no longer in any log. Also returns whether the source is itself
    /// syncing.
    pub fn sync_source(
        &self,
        namespace: NamespaceId,
        local: &Report,
        gc_watermark: &VersionVector,
        now: Instant,
    ) -> Option<(StoreId, bool)> {
        let received = &self.0.get(&namespace)?.by_store;
        // Ignore unresponsive replicas, which cannot send their logs.
        let reports = || {
            received
                .iter()
                .filter(|(_, received)| !received.acted_on)
                .filter(|(_, received)| now.saturating_duration_since(received.at) < RECENT)
                .map(|(store, received)| (*store, &received.report))
                .filter(|(_, report)| report.epoch == local.epoch)
        };
        if !is_lost(&local.vector, reports().map(|(_, report)| (&report.vector, &report.truncated)))
        {
            return None;
        }
        // Use a replica that is itself syncing only as a last resort. It must be allowed, because after a long
        // partition all replicas sync from each other at once.
        reports()
            .filter(|(_, report)| report.vector.covers(gc_watermark))
            .filter(|(_, report)| local.vector.missing(&report.vector) > 0)
            .max_by_key(|(_, report)| (!report.partial, local.vector.missing(&report.vector)))
            .map(|(store, report)| (store, report.partial))
    }

    /// Finds a replica with a different digest for the same writes, now or at a checkpoint. One of the two is corrupt.
    ///
    /// A replica whose log is ahead may have applied this one's removal, and collected tombstones that never came here.
    pub fn differing(
        &self,
        namespace: NamespaceId,
        local: &Report,
        own_applied_index: u64,
    ) -> Option<StoreId> {
        if local.partial {
            return None;
        }
        let namespace_reports = self.0.get(&namespace)?;
        namespace_reports
            .by_store
            .iter()
            .filter(|(_, received)| received.applied_index <= own_applied_index)
            .find(|(_, received)| {
                let report = &received.report;
                if received.acted_on || report.epoch != local.epoch || report.partial {
                    return false;
                }
                if report.vector == local.vector
                    && !(report.is_sweeping || local.is_sweeping)
                    && report.expired_through_ms == local.expired_through_ms
                {
                    return report.digest != local.digest;
                }
                let both = local.checkpoint.as_ref().zip(report.checkpoint.as_ref());
                both.is_some_and(|(local, theirs)| {
                    local.at_ms > namespace_reports.repaired_ms && local.contradicts(theirs)
                })
            })
            .map(|(store, _)| *store)
    }

    /// The highest reported expiry watermark up to `at_most_ms`. Higher ones come from a clock that is ahead.
    pub fn expired_through_ms(&self, namespace: NamespaceId, epoch: Epoch, at_most_ms: u64) -> u64 {
        let received = self.0.get(&namespace).into_iter();
        let reports = received.flat_map(|namespace_reports| {
            namespace_reports.by_store.values().map(|received| &received.report)
        });
        reports
            .filter(|report| report.epoch == epoch && report.expired_through_ms <= at_most_ms)
            .map(|report| report.expired_through_ms)
            .max()
            .unwrap_or(0)
    }

    /// Notes that a report has triggered a sync or repair. Another needs a new report, and any checkpoint must be later
    /// than the Unix time `now_ms`.
    pub fn acted_on(&mut self, namespace: NamespaceId, store: StoreId, now_ms: u64) {
        if let Some(namespace_reports) = self.0.get_mut(&namespace)
            && let Some(received) = namespace_reports.by_store.get_mut(&store)
        {
            (received.acted_on, namespace_reports.repaired_ms) = (true, now_ms);
        }
    }
}

/// Whether `have` lacks writes that are no longer in any log, so that only a sync can deliver them. `replicas` yields
/// each replica's applied and truncated vectors.
pub fn is_lost<'r>(
    have: &VersionVector,
    replicas: impl Iterator<Item = (&'r VersionVector, &'r VersionVector)> + Clone,
) -> bool {
    let mut known = VersionVector::new();
    for (applied, _) in replicas.clone() {
        known.join(applied);
    }
    known.iter().any(|(origin, last)| {
        let have = have.get(origin);
        have < last
            && replicas
                .clone()
                .filter(|(applied, _)| applied.get(origin) > have)
                .all(|(_, truncated)| truncated.get(origin) > have)
    })
}

/// The lag of `vector` behind `known`.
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
mod tests;
