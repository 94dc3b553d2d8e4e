//! Final checks of a run with collections: an audit at every store, then a comparison of each disk's rows and headers.

use super::{OBSERVE_INTERVAL, World};
use crate::client_network::CallError;
use crate::invariants::{liveness, no_leaked_rows};
use crate::store::SimStore;
use crate::switch_observer::live_records;
use crate::workload::audit::call_with_retries;
use crate::workload::collections::{self, History, WORK};
use bytes::Bytes;
use rdb_types::{NamespaceId, Record, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

impl World {
    /// The clients must have stopped.
    pub(super) async fn check_collections(&mut self) {
        for history in self.histories.clone() {
            // After clock skew, a switch may stay unfinished.
            if history.namespace == WORK || self.skewed.is_empty() {
                for id in self.ids.clone() {
                    self.audit_collections(&history, id).await;
                    let verdict = self.check_rows(history.namespace, id).await;
                    let place = format!("{} at store {id}", history.namespace);
                    let verdict = verdict.map_err(|why| format!("{place}: {why}"));
                    self.findings.check(no_leaked_rows::NAME, verdict);
                }
            }
        }
    }

    async fn audit_collections(&self, history: &History, id: StoreId) {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        let audit = history.audit_all(true);
        let read = || collections::run(history.namespace, audit.job());
        match call_with_retries(&self.client_net, id, give_up, read).await {
            Ok(replies) => history.check(&audit, &history.numbers(&replies)),
            Err(CallError { reason, message, .. }) => {
                let what = format!("audit failed at store {id}: {reason}: {message}");
                self.findings.report(liveness::NAME, what);
            }
        }
    }

    /// Waits for the store's sweeps to end, and checks its rows.
    async fn check_rows(&mut self, namespace: &str, id: StoreId) -> Result<(), String> {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        loop {
            let records = records(self.stores.get(&id).ok_or("the store is gone")?, namespace)?;
            if !records.iter().any(|(key, record)| no_leaked_rows::is_marker(key, record)) {
                return no_leaked_rows::check(&records);
            }
            if Instant::now() >= give_up {
                // A marker that was written with a skewed clock is not due yet.
                return (!self.skewed.is_empty()).then_some(()).ok_or("a sweep never ends".into());
            }
            self.advance_until(Instant::now() + OBSERVE_INTERVAL).await;
        }
    }
}

/// Reads a store's live records of a namespace, by user key.
fn records(store: &SimStore, namespace: &str) -> Result<BTreeMap<Bytes, Record>, String> {
    let core = &store.process().ok_or("the store is down")?.core;
    let tables = core.namespaces().tables();
    let id = NamespaceId(tables.namespace(namespace).ok_or("the namespace is unknown")?.id);
    let mut records = BTreeMap::new();
    for peer in core.manager().data_peers() {
        if let Some(state) = peer.cell().with(|summary| summary.namespaces.get(&id).cloned()) {
            let live = live_records(&peer, id, &state, store.disk.engine.as_ref());
            records.extend(live.map_err(|error| error.to_string())?);
        }
    }
    Ok(records)
}
