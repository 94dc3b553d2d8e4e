//! Final checks of a run with collections: an audit at every store, then a comparison of each disk's rows and headers.

use super::{OBSERVE_INTERVAL, World};
use crate::client_network::CallError;
use crate::invariants::{liveness, no_leaked_rows};
use crate::store::SimStore;
use crate::switch_observer::live_records;
use crate::workload::audit::call_with_retries;
use crate::workload::collections::{self, History, WORK};
use bytes::Bytes;
use rdb_types::{Mode, NamespaceId, Record, StoreId};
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
                    self.check_rows(history.namespace, id, None).await;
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

    /// Waits until the store's sweeps have ended and the keys that start with `expiring` are gone, and checks its rows.
    pub(super) async fn check_rows(
        &mut self,
        namespace: &str,
        id: StoreId,
        expiring: Option<&str>,
    ) {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        let verdict = loop {
            let store = self.stores.get(&id).ok_or_else(|| "the store is gone".to_owned());
            let (records, is_sweeping) = match store.and_then(|store| records(store, namespace)) {
                Ok(found) => found,
                Err(why) => break Err(why),
            };
            let must_expire =
                |key: &&Bytes| expiring.is_some_and(|it| key.starts_with(it.as_bytes()));
            let pending = match records.keys().find(must_expire) {
                Some(key) => format!("{} never expires", key.escape_ascii()),
                None if is_sweeping => "a sweep never ends".to_owned(),
                None => break no_leaked_rows::check(&records),
            };
            if Instant::now() >= give_up {
                // A marker that was written with a skewed clock is not due yet.
                break if self.skewed.is_empty() { Err(pending) } else { Ok(()) };
            }
            self.advance_until(Instant::now() + OBSERVE_INTERVAL).await;
        };
        let verdict = verdict.map_err(|why| format!("{namespace} at store {id}: {why}"));
        self.findings.check(no_leaked_rows::NAME, verdict);
    }
}

/// Reads a store's live records of a namespace by user key, and whether it has hidden rows left to sweep.
fn records(store: &SimStore, namespace: &str) -> Result<(BTreeMap<Bytes, Record>, bool), String> {
    let core = &store.process().ok_or("the store is down")?.core;
    let tables = core.namespaces().tables();
    let id = NamespaceId(tables.namespace(namespace).ok_or("the namespace is unknown")?.id);
    let (mut records, mut is_sweeping) = (BTreeMap::new(), false);
    for peer in core.manager().data_peers() {
        if let Some(state) = peer.cell().with(|summary| summary.namespaces.get(&id).cloned()) {
            let live = live_records(&peer, id, &state, store.disk.engine.as_ref());
            records.extend(live.map_err(|error| error.to_string())?);
            is_sweeping |=
                state.mode == Mode::Eventual && peer.eventual().state(id).unswept_rows > 0;
        }
    }
    is_sweeping |= records.iter().any(|(key, record)| no_leaked_rows::is_marker(key, record));
    Ok((records, is_sweeping))
}
