//! Publishes the health of the store and of each namespace through `grpc.health.v1`.
//!
//! Invariant: a status is published only when it changes, because the reporter sends every update
//! to all `Watch` streams.

use crate::api::Health;
use rdb_proto::kv::kv_server;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps `reporter` up to date until `stop` is cancelled.
pub(crate) async fn report_health(
    mut reporter: HealthReporter,
    health: Health,
    stop: CancellationToken,
) {
    let mut published = BTreeMap::new();
    loop {
        let stopping = stop.is_cancelled();
        let ready = Some(health.ready());
        let store = ["", kv_server::SERVICE_NAME].map(|name| (name.to_owned(), ready));
        for (name, serving) in store.into_iter().chain(health.namespaces()) {
            let status = serving.map(|serving| match serving && !stopping {
                true => ServingStatus::Serving,
                false => ServingStatus::NotServing,
            });
            if published.insert(name.clone(), status) == Some(status) {
                continue;
            }
            match status {
                Some(status) => reporter.set_service_status(name, status).await,
                None => reporter.clear_service_status(&name).await,
            }
        }
        if stopping {
            return;
        }
        stop.run_until_cancelled(tokio::time::sleep(REFRESH_INTERVAL))
            .await;
    }
}
