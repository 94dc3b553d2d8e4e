//! Publishes the health of the store and of each namespace through `grpc.health.v1`.

use crate::api::Health;
use rdb_proto::kv::kv_server;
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
    let status = |serving| match serving {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    };
    loop {
        let ready = status(health.ready());
        for service in ["", kv_server::SERVICE_NAME] {
            reporter.set_service_status(service, ready).await;
        }
        for (name, serving) in health.namespaces() {
            match serving {
                Some(serving) => reporter.set_service_status(name, status(serving)).await,
                None => reporter.clear_service_status(&name).await,
            }
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
        }
    }
    reporter.set_service_status("", status(false)).await;
}
