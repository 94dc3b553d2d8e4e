//! The `SlowLog` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::slowlog::slow_log_server::SlowLog;
use rdb_proto::slowlog::{ListSlowRequestsRequest, ResetSlowLogRequest, SlowLogs};
use tonic::Request;

service!(impl SlowLog for Services {

    async fn list_slow_requests(
        services: &Services,
        request: Request<ListSlowRequestsRequest>,
    ) -> Reply<SlowLogs> {
        let (context, request) = accept(request);
        reply(services.api().slow_log.list_slow_requests(&context, request.store_id).await)
    }

    async fn reset_slow_log(services: &Services, request: Request<ResetSlowLogRequest>) -> Reply<SlowLogs> {
        let (context, request) = accept(request);
        reply(services.api().slow_log.reset_slow_log(&context, request.store_id).await)
    }
});
