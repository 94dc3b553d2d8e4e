//! The `Backup` gRPC service.

use super::{Reply, ReplyStream, accept, reply, reply_stream};
use crate::api::Api;
use rdb_proto::backup::{self, backup_server::Backup};
use std::sync::Arc;
use tonic::{Request, Response};

pub(crate) struct BackupService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Backup for BackupService {
    type CreateStream = ReplyStream<backup::Block>;

    async fn create(&self, request: Request<backup::CreateRequest>) -> Reply<Self::CreateStream> {
        let (context, request) = accept(request);
        reply_stream(self.api.backup.create_backup(&context, &request).await)
    }

    async fn confirm(
        &self,
        request: Request<backup::ConfirmRequest>,
    ) -> Reply<backup::ConfirmResponse> {
        let (context, request) = accept(request);
        self.api.backup.confirm_backup(&context, request.created_at_ms).await?;
        Ok(Response::new(backup::ConfirmResponse {}))
    }

    async fn inspect(
        &self,
        request: Request<backup::InspectRequest>,
    ) -> Reply<backup::InspectResponse> {
        let (context, request) = accept(request);
        reply(self.api.restore.inspect_restore(&context, &request.namespaces).await)
    }

    async fn restore(
        &self,
        request: Request<backup::RestoreRequest>,
    ) -> Reply<backup::RestoreResponse> {
        let (context, request) = accept(request);
        reply(self.api.restore.restore(&context, request).await)
    }
}
