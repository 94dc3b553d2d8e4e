//! The `grpc.health.v1` service, for the store and for each namespace.
//!
//! Invariant: `Watch` sends the current status and then only changes. An unknown service is
//! `SERVICE_UNKNOWN` and the stream stays open, as the protocol requires; `tonic_health` ends it.

use crate::api::Health;
use futures::StreamExt;
use futures::stream::BoxStream;
use rdb_proto::kv::kv_server;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// Whether each service is serving.
type Statuses = BTreeMap<String, bool>;

/// Serves the statuses that [`report_health`] publishes.
pub(crate) struct HealthService(watch::Receiver<Statuses>);

/// Returns the service, and the sender to pass to [`report_health`].
pub(crate) fn health_service(
    health: &Health,
) -> (watch::Sender<Statuses>, HealthServer<HealthService>) {
    let (sender, receiver) = watch::channel(statuses(health));
    (sender, HealthServer::new(HealthService(receiver)))
}

/// Publishes changes until `stop` is cancelled. Then reports `NOT_SERVING` and ends the watches.
pub(crate) async fn report_health(
    sender: watch::Sender<Statuses>,
    health: Health,
    stop: CancellationToken,
) {
    let tick = || stop.run_until_cancelled(tokio::time::sleep(REFRESH_INTERVAL));
    while tick().await.is_some() {
        let now = statuses(&health);
        if now != *sender.borrow() {
            sender.send_replace(now);
        }
    }
    sender.send_modify(|all| all.values_mut().for_each(|serving| *serving = false));
}

fn statuses(health: &Health) -> Statuses {
    let ready = health.ready();
    let store = ["", kv_server::SERVICE_NAME].map(|name| (name.to_owned(), ready));
    let namespaces = health.namespaces().into_iter();
    let namespaces = namespaces.filter_map(|(name, serving)| Some((name, serving?)));
    namespaces.chain(store).collect()
}

fn response(serving: Option<bool>) -> HealthCheckResponse {
    let status = match serving {
        Some(true) => ServingStatus::Serving,
        Some(false) => ServingStatus::NotServing,
        None => ServingStatus::ServiceUnknown,
    };
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl health_server::Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.0.borrow().get(&request.get_ref().service).copied() {
            None => Err(Status::not_found("service not registered")),
            serving => Ok(Response::new(response(serving))),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (service, mut sent) = (request.into_inner().service, None);
        let changes = WatchStream::new(self.0.clone()).filter_map(move |all| {
            let serving = all.get(&service).copied();
            let changed = sent.replace(serving) != Some(serving);
            std::future::ready(changed.then(|| Ok(response(serving))))
        });
        Ok(Response::new(changes.boxed()))
    }
}
