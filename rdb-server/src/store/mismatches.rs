//! Publishes the modes that this store's configuration declares, and checks for mode mismatches.
//!
//! The meta region decides whether a changed declaration is a vote. Every store checks itself, and the meta
//! region's leader checks all stores. [`rdb_region::modes::mismatch`] defines a mismatch.

use super::StoreCore;
use crate::stores::{Query, reports_of};
use rdb_proto::raft::{DeclaredNamespace, RegionReport, StoreStatus};
use rdb_region::meta::MetaState;
use rdb_region::modes::mismatch::{Change, ObservedMode};
use rdb_region::modes::{mode_name, regions};
use rdb_region::placement::Role;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(1);
/// The meta region's leader waits one more period for each this many stores that it polls.
const STORES_PER_PERIOD: u32 = 10;

/// The mode that a configuration declares for a namespace, or 0 for none.
pub(crate) fn declared_mode(declared: &[DeclaredNamespace], name: &str) -> i32 {
    let mut declared = declared.iter();
    declared.find(|declared| declared.name == name).map_or(0, |declared| declared.mode)
}

/// A store's reports of these regions. There are none if a move is taking its replica away, because that may lag for good.
pub(crate) fn staying_reports<'s>(
    tables: &MetaState,
    regions: &[RegionId],
    (store, status): (StoreId, &'s StoreStatus),
) -> &'s [RegionReport] {
    let stays =
        |region: &RegionId| tables.role(*region, store).is_some_and(|it| it < Role::Leaving);
    match regions.iter().all(stays) {
        true => reports_of(status, regions),
        false => &[],
    }
}

impl StoreCore {
    /// Republishes this store's declared modes whenever they differ from the cluster metadata.
    pub(super) async fn publish_declared_modes(&self) {
        let mut warned = false;
        loop {
            let tables = self.namespaces.tables();
            let known = tables.stores.get(&self.me).map(|row| (&row.declared, &row.zone));
            if known.is_some_and(|it| it != (&self.manager.declared(), &self.manager.zone())) {
                // A failure is retried in a second.
                match self.register_store().await {
                    Ok(()) => {
                        warned = false;
                        tracing::info!("published this store's declared modes and zone");
                    }
                    Err(error) if !warned => {
                        warned = true;
                        tracing::warn!(%error, "could not publish this store's declared modes yet");
                    }
                    Err(error) => {
                        tracing::debug!(%error, "still cannot publish this store's declared modes");
                    }
                }
            }
            tokio::select! {
                biased;
                () = self.reloader.config_applied() => {}
                () = tokio::time::sleep(PERIOD) => {}
            }
        }
    }

    /// Finds stores that declare or apply a mode other than the cluster's, and logs each mismatch once.
    pub(super) async fn monitor_mismatches(&self) {
        let stores = self.stores();
        // An unreachable store keeps its last known status.
        let mut statuses: BTreeMap<StoreId, StoreStatus> = BTreeMap::new();
        loop {
            let tables = self.namespaces.tables();
            let leads = self.leads_meta();
            if leads {
                let fetched = stores.query(tables.stores.keys().copied(), &Query::brief()).await;
                statuses.retain(|store, _| fetched.contains_key(store));
                let answered = fetched.into_iter();
                statuses.extend(answered.filter_map(|(store, status)| Some((store, status.ok()?))));
            } else {
                statuses = [(self.me, self.manager.status())].into();
            }
            for (row_name, change) in self.observe(&tables, &statuses, leads) {
                log_change(&row_name, &change);
            }
            tokio::time::sleep(PERIOD * (1 + statuses.len() as u32 / STORES_PER_PERIOD)).await;
        }
    }

    fn observe(
        &self,
        tables: &MetaState,
        statuses: &BTreeMap<StoreId, StoreStatus>,
        leads: bool,
    ) -> Vec<(String, Change)> {
        let now = (Instant::now(), self.manager.context().clock.unix_ms());
        let after = self.config.load().consistency.mismatch_after;
        let mut tracker = self.manager.mismatches();
        let mut changes = Vec::new();
        let exists = |id| {
            let row = tables.namespaces.get(&id);
            row.is_some_and(|row| !row.deleted)
        };
        tracker.retain(|namespace, store| exists(namespace) && (leads || store == self.me));
        for row in tables.namespaces.values().filter(|row| !row.deleted) {
            let expected = tables.regions_of(row);
            let reports = statuses.values().flat_map(|status| reports_of(status, &expected));
            let newest = regions(NamespaceId(row.id), &expected, reports);
            for (store, status) in statuses {
                let declared = declared_mode(&status.declared, &row.name);
                let reports = staying_reports(tables, &expected, (*store, status));
                let observed = ObservedMode::of(row, declared, reports, &newest);
                let change = tracker.observe(row, *store, observed, now, after);
                changes.extend(change.map(|change| (row.name.clone(), change)));
            }
        }
        changes
    }
}

fn log_change(namespace: &str, change: &Change) {
    let (store, has) = (change.store.get(), &change.has);
    let (declared, applied) = (mode_name(has.declared), mode_name(has.applied));
    if change.began {
        tracing::warn!(
            namespace,
            store,
            declared,
            applied,
            epoch = has.epoch,
            "a store disagrees with the cluster about a namespace's mode: it {}, but the cluster's mode takes precedence",
            change.differs
        );
    } else {
        tracing::info!(
            namespace,
            store,
            declared,
            applied,
            epoch = has.epoch,
            "the store agrees with the cluster about the namespace's mode again"
        );
    }
}
