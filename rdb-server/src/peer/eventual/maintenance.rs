//! Maintenance worker for a region's eventual namespaces.
//!
//! Periodically starts senders, expires records, collects garbage, runs anti-entropy and checks lag objectives.
//! [`rdb_region::eventual::reports`] decides what is due.
//!
//! Invariant: at most one anti-entropy sync runs at a time.

use super::{ASLEEP_INTERVAL, ServingState, Shared, anti_entropy, link};
use crate::peer::sleep::DORMANT_INTERVAL;
use rdb_region::eventual::applier::expired_collections;
use rdb_region::eventual::reports::RECENT;
use rdb_region::eventual::{EventualState, Report};
use rdb_region::{dates, expiring};
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Dot, Epoch, NamespaceId, Reason, Shift, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::writer::{Job, SyncPiece};

/// The interval between maintenance passes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed sync before another may start.
const SYNC_BACKOFF: Duration = Duration::from_secs(2);
/// The interval between repeated warnings about a missed lag objective.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// How long a store leaves an expired collection to each store with a lower id.
const FINALIZE_DELAY_MS: u64 = 1000;

/// While a replica syncs from here, the origin logs may grow to this many times their limit, plus the namespace's size.
const SYNC_LOG_FACTOR: u64 = 4;
const MIN_SYNC_LOG_BYTES: u64 = 128 << 20;
/// A replica that lacks no more writes than this has caught up after its sync.
const CAUGHT_UP_WRITES: u64 = 100;

/// Runs the worker until the region stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut worker = MaintenanceWorker {
        shared: shared.clone(),
        links: BTreeMap::new(),
        sync_task: None,
        first: NamespaceId(0),
        corrupted: BTreeSet::new(),
        lag_logged_at: BTreeMap::new(),
    };
    let (mut pacer, mut asleep_delay) = (shared.core.sleep.pacer(), DORMANT_INTERVAL);
    let mut has_dates = false;
    loop {
        let is_due = std::mem::take(&mut has_dates);
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = std::future::ready(()), if is_due => {}
            () = pacer.wait(POLL_INTERVAL, asleep_delay) => {}
        }
        shared.evict_dropped();
        worker.sync_task.take_if(|(_, task)| task.is_finished());
        let served = shared.served();
        shared.tail.lock().expire(|namespace| served.get(&namespace).map(|it| it.last_seal));
        if served.is_empty() {
            asleep_delay = DORMANT_INTERVAL;
            continue;
        }
        let others = shared.other_replicas();
        shared.reports.lock().retain(&others);
        worker.start_links(&others);
        let (first, served) = (worker.first, &served);
        match worker.move_dates(served).await {
            Ok(has_more) => has_dates = has_more,
            Err(error) => tracing::debug!(region = shared.region.0, %error, "moving dates failed"),
        }
        for (&namespace, &served) in served.range(first..).chain(served.range(..first)) {
            if let Err(error) = worker.maintain(namespace, served).await {
                tracing::debug!(region = shared.region.0, namespace = shared.name_of(namespace), namespace_id = namespace.0, %error, "namespace maintenance failed");
            }
        }
        if pacer.was_asleep() {
            let is_idle = served.keys().all(|namespace| worker.is_at_rest(*namespace));
            let longest = if is_idle { DORMANT_INTERVAL } else { ASLEEP_INTERVAL };
            asleep_delay = until_next_expiry(&shared, served).clamp(POLL_INTERVAL, longest);
        }
    }
}

/// The time until a record of these namespaces expires. It is short if there is any, because the clock may be corrected.
fn until_next_expiry(shared: &Shared, served: &BTreeMap<NamespaceId, ServingState>) -> Duration {
    let first_served = |from| served.range(from..).next().map(|(id, _)| *id);
    let earliest =
        expiring::earliest_per_namespace(shared.core.engine.as_ref(), shared.home, first_served);
    let at_ms = earliest.map_while(Result::ok).map(|(_, at_ms)| at_ms).min();
    let left_ms = at_ms.map(|at_ms| at_ms.saturating_sub(shared.core.clock.next_timestamp_ms()));
    left_ms.map_or(Duration::MAX, |ms| Duration::from_millis(ms).min(ASLEEP_INTERVAL))
}

struct MaintenanceWorker {
    shared: Arc<Shared>,
    links: BTreeMap<StoreId, JoinHandle<()>>,
    sync_task: Option<(NamespaceId, JoinHandle<()>)>,
    /// The namespace that a pass starts with: the one after the last synced, so that failing syncs cannot starve the
    /// others.
    first: NamespaceId,
    /// Namespaces with an unreadable expired record or tombstone.
    corrupted: BTreeSet<NamespaceId>,
    /// When each replica's missed lag objective was last logged.
    lag_logged_at: BTreeMap<(NamespaceId, StoreId), Instant>,
}

impl MaintenanceWorker {
    /// Whether there is nothing to collect, sweep or fetch. A push would wake the replica.
    fn is_at_rest(&self, namespace: NamespaceId) -> bool {
        let (state, reports) = (self.shared.state(namespace), &self.shared.reports);
        state.causally_stable.covers(&state.vector)
            && state.partial.is_empty()
            && state.unswept_rows == 0
            && reports.lock().has_caught_up(namespace, Instant::now())
    }

    /// Ensures that one sender runs for each other replica.
    fn start_links(&mut self, others: &BTreeSet<StoreId>) {
        self.links.retain(|_, link| !link.is_finished());
        for store in others {
            let shared = &self.shared;
            self.links
                .entry(*store)
                .or_insert_with(|| tasks::spawn_vital(link::run(shared.clone(), *store)));
        }
    }

    async fn maintain(
        &mut self,
        namespace: NamespaceId,
        served: ServingState,
    ) -> Result<(), Error> {
        let shared = self.shared.clone();
        // The order matters. A store added by an entry after the index starts from a later snapshot, which holds
        // everything in the vector. The replicas are those as of the index.
        let Some(durable) = shared.durable_in(served, namespace) else {
            return Ok(());
        };
        let own_report = shared.own_report(served.epoch, &durable);
        let (applied_index, others) = shared.applied();
        let causally_stable = {
            let mut reports = shared.reports.lock();
            reports.sealed(namespace, served.last_seal);
            reports.applied(namespace, &shared.state(namespace).vector);
            others.as_ref().and_then(|others| {
                reports.causally_stable(namespace, &own_report, applied_index, others)
            })
        };
        // Collecting a tombstone would make the records in flight from the sync source too old.
        let causally_stable = causally_stable
            .filter(|_| self.sync_task.as_ref().is_none_or(|(id, _)| *id != namespace));
        // A store with a skewed clock expires nothing on its own, and follows the other replicas.
        let clock = &shared.core.clock;
        let (own_ms, is_skewed) = (clock.next_timestamp_ms(), clock.excess_skew().is_some());
        let trusted_ms = if is_skewed { clock.hybrid_ms() } else { own_ms };
        let expired_elsewhere_ms = {
            let reports = shared.reports.lock();
            reports.expired_through_ms(namespace, served.epoch, trusted_ms)
        };
        let now_ms = own_ms.max(expired_elsewhere_ms);
        loop {
            // Unreadable records cannot be expired or collected. Skipping that work still lets the logs be truncated,
            // and keeps the other jobs of a batch from failing repeatedly.
            let is_corrupt = self.corrupted.contains(&namespace);
            let causally_stable = causally_stable.clone().filter(|_| !is_corrupt);
            let result = shared
                .do_job(|reply| Job::Maintain {
                    namespace,
                    expired_through_ms: if is_corrupt { 0 } else { now_ms },
                    expired_elsewhere_ms: if is_corrupt { 0 } else { expired_elsewhere_ms },
                    causally_stable,
                    log_bytes: self.log_limit(namespace, &durable),
                    reply,
                })
                .await;
            match result {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) if error.reason == Reason::Corruption && !is_corrupt => {
                    self.corrupted.insert(namespace);
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(others) = others.filter(|_| !self.corrupted.contains(&namespace)) {
            self.finalize_expiry(namespace, &own_report, &others, now_ms).await?;
        }
        self.check_lag(namespace, served.epoch, &durable, now_ms);
        self.repair_from_source(namespace, served);
        self.abandon_sync(namespace, served, &durable).await
    }

    /// Makes [dates] follow a corrected clock, and removes the index rows that are past. Returns whether
    /// it has left some for the next pass, so that the other maintenance goes on.
    async fn move_dates(
        &self,
        served: &BTreeMap<NamespaceId, ServingState>,
    ) -> Result<bool, Error> {
        let (shared, core, began) = (&self.shared, &self.shared.core, Instant::now());
        let mut namespaces = BTreeSet::from_iter(served.keys().copied());
        namespaces.retain(|id| !self.corrupted.contains(id));
        while began.elapsed() < POLL_INTERVAL {
            let is_cut_off = !core.quorum.available();
            let lead = match core.disk_levels.local() {
                Level::Normal if is_cut_off => Some(core.clock.lead()),
                Level::Normal if core.quorum.is_leader() => core.clock.agreed_lead(),
                _ => None,
            };
            let is_stale =
                |of: Shift| lead.is_some_and(|it| of.0 < it.0 || (of != it && !is_cut_off));
            let past = namespaces.iter().map(|id| (*id, shared.state(*id).expired_through_ms));
            let pending = dates::pending(core.engine.as_ref(), shared.home, past, is_stale)?;
            let Some((namespace, rows)) = pending else { return Ok(false) };
            let job = shared.do_job(|reply| Job::MoveDates {
                namespace,
                rows,
                lead,
                is_due: false,
                reply,
            });
            // One that makes no progress must not keep the others waiting.
            if job.await.unwrap_or(true) {
                namespaces.remove(&namespace);
            }
        }
        Ok(true)
    }

    /// Clears the collections whose deadline every replica has passed. The store with the lowest id does it, and each
    /// further one steps in later.
    async fn finalize_expiry(
        &self,
        namespace: NamespaceId,
        own_report: &Report,
        others: &BTreeSet<StoreId>,
        now_ms: u64,
    ) -> Result<(), Error> {
        let (shared, state) = (&self.shared, self.shared.state(namespace));
        if !state.has_merged && state.collections == 0 && state.unswept_rows == 0 {
            return Ok(());
        }
        let delay_ms = others.range(..shared.core.me).count() as u64 * FINALIZE_DELAY_MS;
        let final_ms = shared.reports.lock().expired_everywhere_ms(namespace, own_report, others);
        let through_ms = final_ms.min(now_ms.saturating_sub(delay_ms));
        loop {
            let view = shared.core.engine.as_ref();
            let keys = expired_collections(view, shared.home, namespace, through_ms)?;
            if keys.is_empty()
                || shared
                    .do_job(|reply| Job::Finalize { namespace, keys, through_ms, reply })
                    .await?
            {
                return Ok(());
            }
        }
    }

    /// The size limit of a namespace's origin logs. It is higher while a replica syncs from here and until that replica has
    /// caught up, because otherwise a sustained load would truncate the writes that it needs next.
    fn log_limit(&self, namespace: NamespaceId, state: &EventualState) -> u64 {
        let (shared, now) = (&self.shared, Instant::now());
        let (reports, mut syncing) = (shared.reports.lock(), shared.syncing.lock());
        syncing.retain(|(id, store), requested_at| {
            let is_catching_up = || {
                let responds = reports.age(namespace, *store, now).is_some_and(|age| age < RECENT);
                responds && reports.lag(namespace, *store, state).writes > CAUGHT_UP_WRITES
            };
            *id != namespace || now - *requested_at < RECENT || is_catching_up()
        });
        let limit = shared.core.config.load().limits.origin_log.as_bytes();
        let is_source = syncing.keys().any(|(id, _)| *id == namespace);
        match is_source && shared.core.disk_levels.local() == Level::Normal {
            true => (SYNC_LOG_FACTOR * limit).max(MIN_SYNC_LOG_BYTES) + state.bytes,
            false => limit,
        }
    }

    /// Ends a sync whose source is gone for good, with the part of that store's writes that has arrived. The replica would
    /// otherwise stay partial forever. The others then sync those writes from it.
    async fn abandon_sync(
        &self,
        namespace: NamespaceId,
        served: ServingState,
        state: &EventualState,
    ) -> Result<(), Error> {
        if state.partial.is_empty() || self.sync_task.is_some() {
            return Ok(());
        }
        let shared = &self.shared;
        let (mut others, retired, missing) = shared.core.cell.with(|summary| {
            let due = summary.namespaces.get(&namespace).and_then(|it| it.fence_due.clone());
            (summary.members().all, summary.retired.clone(), due.unwrap_or_default())
        });
        let is_removed = |origin: &StoreId| {
            !others.contains(origin) || (retired.contains(origin) && missing.contains(origin))
        };
        let mut lost: Vec<_> = state
            .partial
            .iter()
            .filter(|(origin, last)| is_removed(origin) && *last > state.vector.get(*origin))
            .collect();
        others.retain(|store| *store != shared.core.me && !missing.contains(store));
        lost.retain(|(origin, _)| {
            let own_last = Dot { origin: *origin, sequence: state.vector.get(*origin) };
            shared.reports.lock().is_last(
                namespace,
                served.epoch,
                own_last,
                &others,
                Instant::now(),
            )
        });
        if lost.is_empty() {
            return Ok(());
        }
        let lost: VersionVector = lost.into_iter().collect();
        tracing::warn!(region = shared.region.0, namespace = shared.name_of(namespace), through = %lost, "the source of an anti-entropy sync was removed: keeping the part of its writes that arrived");
        let (epoch, piece) = (served.epoch, SyncPiece::Complete(lost));
        shared.do_job(|reply| Job::SyncedRange { namespace, epoch, piece, reply }).await
    }

    /// Logs and counts replicas that are further behind than the namespace's lag objective.
    fn check_lag(
        &mut self,
        namespace: NamespaceId,
        epoch: Epoch,
        durable: &EventualState,
        now_ms: u64,
    ) {
        let epoch = epoch.0;
        let objective_ms = self.shared.core.policies.of(namespace).max_lag_ms;
        if objective_ms == 0 {
            return;
        }
        let now = Instant::now();
        for lag in self.shared.lags(namespace, durable, now, now_ms) {
            let Some(store) = StoreId::new(u64::from(lag.store_id)) else {
                continue;
            };
            if lag.oldest_ms <= objective_ms {
                if self.lag_logged_at.remove(&(namespace, store)).is_some() {
                    tracing::info!(
                        region = self.shared.region.0,
                        namespace = self.shared.name_of(namespace),
                        namespace_id = namespace.0,
                        epoch,
                        store = store.get(),
                        "replica lag is within max_lag again"
                    );
                }
                continue;
            }
            let last_logged = self.lag_logged_at.get(&(namespace, store));
            if last_logged.is_none_or(|at| now.saturating_duration_since(*at) >= WARN_INTERVAL) {
                if last_logged.is_none() {
                    self.shared.core.counters.lag_breached(namespace, store);
                }
                self.lag_logged_at.insert((namespace, store), now);
                tracing::warn!(
                    region = self.shared.region.0,
                    namespace = self.shared.name_of(namespace),
                    namespace_id = namespace.0,
                    epoch,
                    store = store.get(),
                    writes = lag.writes,
                    lag_ms = lag.oldest_ms,
                    objective_ms,
                    "a replica is further behind than the namespace's max_lag"
                );
            }
        }
    }

    /// Starts an anti-entropy sync if the origin logs do not go back far enough, or if replicas have diverged.
    fn repair_from_source(&mut self, namespace: NamespaceId, served: ServingState) {
        if self.sync_task.is_some() {
            return;
        }
        let shared = self.shared.clone();
        // A full disk rejects pushes, and a sync would bring the same data.
        if shared.core.disk_levels.local() == Level::Full {
            return;
        }
        // The namespace may have been sealed since `served` was read.
        let Some(durable) = shared.durable_in(served, namespace) else {
            return;
        };
        let own_report = shared.own_report(served.epoch, &durable);
        let (applied_index, others) = shared.applied();
        let (behind, differing) = {
            let reports = shared.reports.lock();
            let behind =
                reports.sync_source(namespace, &own_report, &durable.gc_watermark, Instant::now());
            (behind, others.and_then(|_| reports.differing(namespace, &own_report, applied_index)))
        };
        let (region, name) = (shared.region.0, shared.name_of(namespace));
        let (from, reason) = match (behind, differing) {
            (Some((from, source_is_partial)), _) => {
                tracing::info!(
                    region,
                    namespace = name,
                    namespace_id = namespace.0,
                    from = from.get(),
                    "the missing writes are no longer in any origin log: starting an anti-entropy sync"
                );
                (from, anti_entropy::SyncReason::CatchUp { source_is_partial })
            }
            (None, Some(from)) => {
                tracing::error!(
                    region,
                    namespace = name,
                    namespace_id = namespace.0,
                    store = from.get(),
                    vector = %own_report.vector,
                    "two replicas have seen the same writes and hold different data, which is a bug or disk corruption: comparing ranges and merging"
                );
                shared.core.counters.repaired(namespace);
                (from, anti_entropy::SyncReason::Repair)
            }
            (None, None) => return,
        };
        self.first = NamespaceId(namespace.0.wrapping_add(1));
        let task = tasks::spawn_vital(async move {
            match anti_entropy::sync_from(&shared, namespace, from, reason).await {
                Ok(synced) => tracing::info!(
                    region,
                    namespace = name,
                    namespace_id = namespace.0,
                    records = synced.records,
                    "anti-entropy sync complete"
                ),
                Err(error) => {
                    tracing::warn!(region, namespace = name, namespace_id = namespace.0, %error, "anti-entropy sync incomplete; retrying");
                    tokio::time::sleep(SYNC_BACKOFF).await;
                }
            }
            // The source's earlier report has now been acted on.
            let now_ms = shared.core.clock.hybrid_ms();
            shared.reports.lock().acted_on(namespace, from, now_ms);
        });
        self.sync_task = Some((namespace, task));
    }
}
