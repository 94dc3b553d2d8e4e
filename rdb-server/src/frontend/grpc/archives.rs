//! The `Archives` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::archives::archives_server::Archives;
use rdb_proto::archives::{
    ForgetArchiveRequest, ForgetArchiveResponse, ReportArchiveRequest, ReportArchiveResponse,
};
use tonic::Request;

service!(impl Archives for Services {
    async fn report_archive(services: &Services, request: Request<ReportArchiveRequest>) -> Reply<ReportArchiveResponse> {
        let (context, request) = accept(request);
        reply(services.api().archives.report(&context, &request).await.map(|()| ReportArchiveResponse {}))
    }

    async fn forget_archive(services: &Services, request: Request<ForgetArchiveRequest>) -> Reply<ForgetArchiveResponse> {
        let (context, request) = accept(request);
        let was_known = services.api().archives.forget(&context, &request.archive).await;
        reply(was_known.map(|was_known| ForgetArchiveResponse { was_known }))
    }
});
