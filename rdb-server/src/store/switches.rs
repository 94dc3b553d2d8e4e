//! A store's reconciliation loop for mode switches.
//!
//! Passes the desired modes from the cluster metadata to the local regions, whose leaders act on them. On the meta
//! region's leader, it also completes switches that all regions have followed and aborts those that time out, as
//! [`rdb_region::modes::reconciler`] decides. Its only state is timers, so the next leader can resume after a crash
//! at any step.

use super::StoreCore;
use super::neighbours::{self, Neighbours};
use crate::peer::Peer;
use crate::stores::{Query, Stores, poll_interval};
use futures::future::{BoxFuture, pending};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rdb_proto::kv::Mode;
use rdb_proto::raft::{NamespaceRow, RegionReport, SettleTarget};
use rdb_region::meta::modes::{is_rolling_back, is_switching};
use rdb_region::meta::{MetaState, shards};
use rdb_region::modes::reconciler::{Next, next};
use rdb_region::modes::{RegionView, mode_name, regions, write_pause_us};
use rdb_region::sharding::check_range_end;
use rdb_types::{NamespaceId, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The polling interval while no switch is running. A metadata change ends the wait at once.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval for the regions during a switch.
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The interval between queries of the other replicas during a switch, if this store has one. Its state is usually
/// sufficient.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of a meta region command.
const META_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a starting store waits for the others' positions in the meta region, and then for its own replica to get there.
const POSITION_TIMEOUT: Duration = Duration::from_millis(500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A switch attempt, and when this store first saw it as the meta region's leader.
struct ObservedAttempt {
    attempt: u64,
    since: Instant,
    /// The most regions that had followed it, and when that number last rose.
    progress: (usize, Instant),
}

/// The latest region reports of the other stores.
struct RemoteReports<'a> {
    stores: Stores,
    query: Option<BoxFuture<'a, Vec<RegionReport>>>,
    answered_at: Option<Instant>,
    reports: Vec<RegionReport>,
}

impl StoreCore {
    /// Catches up with the metadata of the stores that answer, before the data regions open. Clients reconnect at once, and an
    /// eventual replica would serve them even if its namespace has become strong. The waits are short, because it must also
    /// serve alone.
    pub(super) async fn learn_of_missed_switches(&self, meta: &Peer) {
        let may_be_eventual = |row: &NamespaceRow| {
            !row.deleted && (row.mode() == Mode::Eventual || is_switching(row))
        };
        if !self.namespaces.tables().namespaces.values().any(may_be_eventual) {
            return;
        }
        let (stores, query) = (self.stores(), Query::brief().of([RegionId::META]));
        let others = self.cluster.others();
        // Any quorum without this store includes one of so many.
        let mut needed = others.len().div_ceil(2);
        let asked =
            FuturesUnordered::from_iter(others.iter().map(|it| stores.query([*it], &query)));
        let (mut answers, mut newest) = (Box::pin(asked.take_until(sleep(POSITION_TIMEOUT))), 0);
        while needed > 0
            && let Some(answer) = answers.next().await
        {
            let mut reports = answer.into_values().flatten().flat_map(|status| status.regions);
            if let Some(report) = reports.find(|it| it.region_id == RegionId::META.0) {
                (newest, needed) = (newest.max(report.applied_index), needed - 1);
            }
        }
        let _ = timeout(CATCH_UP_TIMEOUT, meta.cell().wait_applied(newest)).await;
    }

    /// Passes metadata changes to the local regions as they are applied, and logs changes in the reachability of other
    /// stores.
    pub(super) async fn follow_metadata(&self) {
        let mut neighbours = Neighbours::default();
        loop {
            let index = self.namespaces.applied_index();
            let tables = self.namespaces.tables();
            self.manager.switches().look(tables.namespaces.values(), Instant::now());
            let changes = neighbours
                .detect_changes(self.me, &tables.stores, |store| self.manager.contact_age(store));
            neighbours::log_changes(&tables.stores, changes);
            self.update_roster();
            self.publish_policies();
            self.desired_state.set(self.namespaces.desired_state());
            self.namespaces.changed(index, IDLE_POLL_INTERVAL).await;
        }
    }

    pub(super) fn publish_policies(&self) {
        self.manager.context().tables.store(self.namespaces.tables());
        self.policies.set(self.namespaces.policies());
    }

    /// Completes or aborts running switches while this store leads the meta region.
    pub(super) async fn drive_switches(&self) {
        let mut remote = RemoteReports {
            stores: self.stores(),
            query: None,
            answered_at: None,
            reports: Vec::new(),
        };
        let mut observed: BTreeMap<NamespaceId, ObservedAttempt> = BTreeMap::new();
        loop {
            let index = self.namespaces.applied_index();
            let tables = self.namespaces.tables();
            let switching = self.switching(&tables);
            observed.retain(|id, _| switching.iter().any(|row| row.id == id.0));
            for row in &switching {
                self.drive(row, &tables, &mut observed, &remote.reports).await;
            }
            if switching.is_empty() {
                remote.reset();
                self.namespaces.changed(index, IDLE_POLL_INTERVAL).await;
            } else {
                let regions =
                    BTreeSet::from_iter(switching.iter().flat_map(|it| tables.regions_of(it)));
                let is_local = regions.iter().all(|region| self.manager.peer(*region).is_some());
                let interval = if is_local { STATUS_POLL_INTERVAL } else { SWITCH_POLL_INTERVAL };
                remote.query_if_due(&tables, regions, interval);
                tokio::select! {
                    biased;
                    () = remote.wait_for_reports() => {}
                    () = self.namespaces.changed(index, SWITCH_POLL_INTERVAL) => {}
                }
            }
        }
    }

    /// A client for status queries to the cluster's stores.
    pub(super) fn stores(&self) -> Stores {
        Stores::new(self.me, self.manager.clone(), self.transport.clone())
    }

    /// The namespaces that are switching. Empty unless this store leads the meta region.
    fn switching(&self, tables: &MetaState) -> Vec<NamespaceRow> {
        if !self.leads_meta() {
            return Vec::new();
        }
        let rows = tables.namespaces.values();
        rows.filter(|row| !row.deleted && is_switching(row)).cloned().collect()
    }

    async fn drive(
        &self,
        row: &NamespaceRow,
        tables: &MetaState,
        observed: &mut BTreeMap<NamespaceId, ObservedAttempt>,
        remote: &[RegionReport],
    ) {
        let id = NamespaceId(row.id);
        let now = Instant::now();
        let known = observed.get(&id).filter(|observed| observed.attempt == row.attempt);
        let since = known.map_or(now, |observed| observed.since);
        if known.is_none() {
            let attempt = row.attempt;
            observed.insert(id, ObservedAttempt { attempt, since, progress: (0, since) });
            log_start(row);
        }
        let expected = tables.regions_of(row);
        let local_reports =
            Vec::from_iter(expected.iter().filter_map(|id| Some(self.manager.peer(*id)?.report())));
        let views = regions(id, &expected, local_reports.iter().chain(remote));
        let limit = self.config.load().consistency.switch_timeout;
        let followed = views.values().filter(|view| view.followed(row.target, row.attempt)).count();
        let Some(ObservedAttempt { progress, .. }) = observed.get_mut(&id) else { return };
        if followed > progress.0 {
            *progress = (followed, now);
        }
        let (why, waiting_for) = match next(row, &views, now - progress.1, limit) {
            Next::Wait => return,
            Next::Settle if !covers_all_keys(tables, row, &views) => return,
            Next::Settle => (String::new(), Vec::new()),
            Next::GiveUp { why, waiting_for } => (why, waiting_for),
        };
        let settle = SettleTarget {
            namespace_id: row.id,
            attempt: row.attempt,
            why: why.clone(),
            waiting_for,
        };
        match self.namespaces.settle(settle, now + META_COMMAND_TIMEOUT).await {
            // Another leader acted first, or the local metadata was stale.
            Ok(after) if !is_end_of(row, &after, !why.is_empty()) => {}
            Ok(_) if !why.is_empty() => {
                tracing::warn!(namespace = %row.name, to = mode_name(row.target), attempt = row.attempt, %why, "mode switch aborted; rolling back");
            }
            Ok(after) => self.report_end(row, &after, &views, since.elapsed()),
            Err(error) => {
                tracing::debug!(namespace = %row.name, %error, "could not record the end of a mode switch yet");
            }
        }
    }

    /// Logs the end of a switch and updates the metrics.
    fn report_end(
        &self,
        before: &NamespaceRow,
        after: &NamespaceRow,
        views: &BTreeMap<RegionId, RegionView>,
        took: Duration,
    ) {
        let end = after.last_switch.clone().unwrap_or_default();
        let (from, to) = (mode_name(end.from), mode_name(end.to));
        let name = &after.name;
        if before.mode == after.mode {
            tracing::info!(namespace = %name, from, to, attempt = before.attempt, why = %end.why, "mode switch rolled back");
            self.metrics.switched(name, from, to, "aborted", None);
            return;
        }
        let pause = Duration::from_micros(write_pause_us(after.mode, views));
        tracing::info!(namespace = %name, from, to, attempt = before.attempt, ?took, write_pause = ?pause, "mode switch complete");
        self.metrics.switched(name, from, to, "done", Some(pause));
    }
}

impl RemoteReports<'_> {
    fn query_if_due(
        &mut self,
        tables: &Arc<MetaState>,
        regions: BTreeSet<RegionId>,
        interval: Duration,
    ) {
        let interval = poll_interval(interval, self.reports.len());
        let fresh = self.answered_at.is_some_and(|at| at.elapsed() < interval);
        if self.query.is_some() || fresh {
            return;
        }
        let (stores, tables) = (self.stores.clone(), tables.clone());
        self.query = Some(async move { stores.reports(&tables, regions).await }.boxed());
    }

    /// Waits for the pending query and stores its reports.
    async fn wait_for_reports(&mut self) {
        let Some(query) = &mut self.query else {
            return pending().await;
        };
        self.reports = query.await;
        self.query = None;
        self.answered_at = Some(Instant::now());
    }

    fn reset(&mut self) {
        self.query = None;
        self.reports.clear();
    }
}

/// Whether the regions of the map have no child that it lacks. A child inherits the mode from before its parent followed.
fn covers_all_keys(
    tables: &MetaState,
    row: &NamespaceRow,
    views: &BTreeMap<RegionId, RegionView>,
) -> bool {
    tables.shards_of(row).all(|shard| {
        let end = views.get(&RegionId(shard.region_id)).and_then(|view| view.end.as_deref());
        check_range_end(end.unwrap_or_default(), shards::range(shard).end.as_deref()).is_ok()
    })
}

/// Whether the row's new state resulted from this store's command.
fn is_end_of(before: &NamespaceRow, after: &NamespaceRow, aborted: bool) -> bool {
    if aborted {
        after.attempt == before.attempt + 1 && is_rolling_back(after)
    } else {
        after.settled_attempt == before.attempt
    }
}

fn log_start(row: &NamespaceRow) {
    let (mode, target) = (mode_name(row.mode), mode_name(row.target));
    if is_rolling_back(row) {
        let end = row.last_switch.clone().unwrap_or_default();
        tracing::info!(namespace = %row.name, mode, attempt = row.attempt, why = %end.why, "mode switch rollback started");
    } else {
        tracing::info!(namespace = %row.name, from = mode, to = target, attempt = row.attempt, accept_missing = ?row.accept_missing, "mode switch started");
    }
}
