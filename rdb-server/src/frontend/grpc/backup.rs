//! The `Backup` and `Archive` gRPC services.

use super::services::{Services, service};
use super::{Reply, ReplyStream, accept, reply, reply_stream};
use rdb_proto::archive::{self, archive_server::Archive};
use rdb_proto::backup::{self, backup_server::Backup};
use tonic::{Request, Response};

service!(impl Backup for Services {
type CreateStream = ReplyStream<backup::Block>;

    async fn create(services: &Services, request: Request<backup::CreateRequest>) -> Reply<ReplyStream<backup::Block>> {
        let (context, request) = accept(request);
        let blocks = services.api().backup.create_backup(&context, &request).await?;
        reply_stream(Ok(services.api().pages_in_wall_time(blocks)))
    }

    async fn confirm(
        services: &Services,
        request: Request<backup::ConfirmRequest>,
    ) -> Reply<backup::ConfirmResponse> {
        let (context, request) = accept(request);
        services.api().backup.confirm_backup(&context, request.created_at_ms).await?;
        Ok(Response::new(backup::ConfirmResponse {}))
    }

    async fn inspect(
        services: &Services,
        request: Request<backup::InspectRequest>,
    ) -> Reply<backup::InspectResponse> {
        let (context, request) = accept(request);
        reply(services.api().loading.inspect(&context, &request.namespaces).await)
    }

    async fn load(services: &Services, request: Request<backup::LoadRequest>) -> Reply<backup::LoadResponse> {
        let (context, request) = accept(request);
        reply(services.api().loading.step(&context, request).await)
    }
});

service!(impl Archive for Services {
type TakePointStream = ReplyStream<archive::Part>;

    async fn take_point(services: &Services, request: Request<archive::PointRequest>) -> Reply<ReplyStream<archive::Part>> {
        let (context, request) = accept(request);
        reply_stream(services.api().backup.take_point(&context, &request).await)
    }
});
