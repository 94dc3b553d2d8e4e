//! The `Admin` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::admin::{self, admin_server::Admin};
use tonic::{Request, Response};

service!(impl Admin for Services {

    async fn cluster_status(
        services: &Services,
        request: Request<admin::ClusterStatusRequest>,
    ) -> Reply<admin::ClusterStatusResponse> {
        let (context, request) = accept(request);
        reply(services.api().admin.cluster_status(&context, request.routing_only).await)
    }

    async fn transfer_leader(
        services: &Services,
        request: Request<admin::TransferLeaderRequest>,
    ) -> Reply<admin::TransferLeaderResponse> {
        let (context, request) = accept(request);
        reply(services.api().admin.transfer_leader(&context, &request).await)
    }

    async fn reload(services: &Services, request: Request<admin::ReloadRequest>) -> Reply<admin::ReloadResponse> {
        let (context, _) = accept(request);
        reply(services.api().admin.reload(&context).await)
    }

    async fn set_log_level(
        services: &Services,
        request: Request<admin::SetLogLevelRequest>,
    ) -> Reply<admin::SetLogLevelResponse> {
        let store = request.metadata().get(rdb_proto::STORE_ID_HEADER).cloned();
        let store = store.as_ref().map(|id| id.to_str().unwrap_or_default());
        let (context, request) = accept(request);
        reply(services.api().admin.set_log_level(&context, store, &request.level).await)
    }

    async fn advance_clock(
        services: &Services,
        request: Request<admin::AdvanceClockRequest>,
    ) -> Reply<admin::AdvanceClockResponse> {
        let (context, request) = accept(request);
        services.api().admin.advance_clock(&context, &request).await?;
        Ok(Response::new(admin::AdvanceClockResponse {}))
    }

    async fn list_members(
        services: &Services,
        request: Request<admin::ListMembersRequest>,
    ) -> Reply<admin::ListMembersResponse> {
        let (context, request) = accept(request);
        reply(services.api().members.list_members(&context, request).await)
    }

    async fn remove_member(
        services: &Services,
        request: Request<admin::RemoveMemberRequest>,
    ) -> Reply<admin::RemoveMemberResponse> {
        let (context, request) = accept(request);
        reply(services.api().members.remove_member(&context, request).await)
    }

    async fn set_quota(
        services: &Services,
        request: Request<rdb_proto::raft::SetQuota>,
    ) -> Reply<rdb_proto::raft::Namespace> {
        let (context, request) = accept(request);
        reply(services.api().catalog.set_quota(&context, request).await)
    }

    async fn set_member_role(
        services: &Services,
        request: Request<admin::SetMemberRoleRequest>,
    ) -> Reply<admin::SetMemberRoleResponse> {
        let (context, request) = accept(request);
        reply(services.api().members.set_member_role(&context, request).await)
    }
});
