//! The `Diagnostics` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::diagnostics::diagnostics_server::Diagnostics;
use rdb_proto::diagnostics::{StoreReport, StoreReportRequest};
use tonic::Request;

service!(impl Diagnostics for Services {
    async fn get_store_report(services: &Services, request: Request<StoreReportRequest>) -> Reply<StoreReport> {
        let (context, request) = accept(request);
        reply(services.api().diagnostics.store_report(&context, request).await)
    }
});
