//! Reports the history, configuration, metrics and Redis connections of any store, and samples this store's history.
//!
//! Invariant: a report has no secrets, keys or values, so `monitor` may read all of it.

use super::ApiResult;
use super::gate::Gate;
use super::handles::Handles;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use crate::telemetry::metrics::Metrics;
use futures::future::join_all;
use parking_lot::Mutex;
use rdb_diagnostics::history::{History, interval_from};
use rdb_proto::diagnostics::{Sample, StoreReport, StoreReportRequest};
use rdb_proto::raft::ListClientsRequest;
use rdb_proto::raft::peer_request::Body as Request;
use rdb_proto::raft::peer_response::Body as Response;
use rdb_raft::transport::{Lane, TransportError};
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use rdb_runtime::host::Process;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// After this long a store counts as unreachable.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports on stores.
pub(crate) struct DiagnosticsService {
    gate: Arc<Gate>,
    store_id: StoreId,
    store: LocalStore,
    stores: Stores,
    metrics: Arc<Metrics>,
    history: Mutex<History>,
    started: Instant,
}

impl DiagnosticsService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            store_id: handles.store_id,
            store: handles.store.clone(),
            stores: handles.stores.clone(),
            metrics: handles.metrics.clone(),
            history: Mutex::default(),
            started: Instant::now(),
        })
    }

    /// The report of one store.
    pub(crate) async fn store_report(
        &self,
        context: &RequestContext,
        request: StoreReportRequest,
    ) -> ApiResult<StoreReport> {
        let work = |deadline| async move {
            let store = match request.store_id {
                0 => self.store_id,
                id => StoreId::new(id.into())
                    .filter(|store| self.members().contains(store))
                    .ok_or_else(|| Error::invalid("store_id", format!("there is no store {id}")))?,
            };
            Ok(self.ask_report(store, request.history_only, deadline).await)
        };
        self.gate.run(context, Operation::StoreReport, work).await
    }

    /// The reports of all stores, with only their history.
    pub(crate) async fn histories(&self, context: &RequestContext) -> ApiResult<Vec<StoreReport>> {
        let work = |deadline| async move {
            let ask = |store| self.ask_report(store, true, deadline);
            Ok(join_all(self.members().into_iter().map(ask)).await)
        };
        self.gate.run(context, Operation::StoreReport, work).await
    }

    /// Each store's id, with its lines of `CLIENT LIST` or its error.
    pub(crate) async fn clients(
        &self,
        context: &RequestContext,
    ) -> ApiResult<Vec<(u32, Result<Vec<String>, String>)>> {
        let work = |deadline| async move {
            let ask = |store: StoreId| async move {
                let request = Request::ListClients(ListClientsRequest::default());
                let lines = match self.ask(store, request, deadline).await {
                    Ok(Response::ListClients(reply)) => Ok(reply.clients),
                    other => Err(failure(other.err())),
                };
                (u32::from(store.get()), lines)
            };
            Ok(join_all(self.members().into_iter().map(ask)).await)
        };
        self.gate.run(context, Operation::ListClients, work).await
    }

    /// Samples the history until `stop` is cancelled. A simulated store does not run this.
    pub(crate) async fn keep_history(self: Arc<Self>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let totals = self.totals();
            let interval = interval_from(totals.time_ms);
            self.history.lock().record(totals);
            stop.run_until_cancelled(tokio::time::sleep(interval)).await;
        }
    }

    /// This store's report, for a store that has authorized the caller.
    pub(super) async fn serve_report(&self, request: StoreReportRequest) -> StoreReport {
        let mut report = StoreReport { store_id: self.store_id.get().into(), ..Default::default() };
        if !request.history_only {
            let metrics = self.metrics.clone();
            // The engine's statistics read the data directory.
            let Ok(Ok(text)) = tokio::task::spawn_blocking(move || metrics.encode()).await else {
                return StoreReport { error: "it cannot encode its metrics".to_owned(), ..report };
            };
            // No setting is a secret, and only this one has keys.
            let config = self.gate.config();
            (report.metrics, report.config) = (text, config.to_toml());
        }
        let totals = self.totals();
        report.history = self.history.lock().samples(&totals);
        report
    }

    fn totals(&self) -> Sample {
        let (context, process) = (self.store.context(), Process::now());
        let (served, latency) = (context.counters.served(), context.counters.latency());
        Sample {
            time_ms: context.clock.unix_ms(),
            duration_ms: self.started.elapsed().as_millis() as u64,
            reads: served.iter().map(|it| it.reads).sum(),
            writes: served.iter().map(|it| it.writes).sum(),
            errors: served.iter().map(|it| it.refused).sum(),
            latency_us: latency.iter().map(|it| (it.up_to_us, it.count)).collect(),
            cpu_time_ms: process.cpu_seconds.map(|seconds| (seconds * 1000.0).round() as u64),
            resident_bytes: process.resident_bytes,
        }
    }

    fn members(&self) -> BTreeSet<StoreId> {
        self.store.context().cluster.others().into_iter().chain([self.store_id]).collect()
    }

    async fn ask_report(
        &self,
        store: StoreId,
        history_only: bool,
        deadline: Instant,
    ) -> StoreReport {
        let store_id = store.get().into();
        let request = Request::StoreReport(StoreReportRequest { store_id, history_only });
        match self.ask(store, request, deadline).await {
            Ok(Response::StoreReport(report)) => report,
            other => StoreReport { store_id, error: failure(other.err()), ..Default::default() },
        }
    }

    async fn ask(
        &self,
        store: StoreId,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, TransportError> {
        // Leaves time to report the stores that did answer.
        let timeout = ASK_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        self.stores.send(store, Lane::Bulk, request, timeout).await
    }
}

fn failure(error: Option<TransportError>) -> String {
    match error {
        Some(error) => error.to_string(),
        None => "unexpected response".to_owned(),
    }
}
