//! The `Collections` gRPC service.

use super::{Reply, ReplyStream, accept, reply, reply_stream};
use crate::api::Api;
use rdb_proto::collections::collections_server::Collections;
use rdb_proto::collections::{
    ExportRequest, ExportResponse, LoadRequest, LoadResponse, ReadRequest, ReadResponse,
};
use std::sync::Arc;
use tonic::Request;

pub(crate) struct CollectionsService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Collections for CollectionsService {
    async fn read(&self, request: Request<ReadRequest>) -> Reply<ReadResponse> {
        let (context, request) = accept(request);
        reply(self.api.keys.read_collection(&context, request).await)
    }

    type ExportStream = ReplyStream<ExportResponse>;

    async fn export(&self, request: Request<ExportRequest>) -> Reply<Self::ExportStream> {
        let (context, request) = accept(request);
        reply_stream(self.api.keys.export(&context, request).await)
    }

    async fn load(&self, request: Request<LoadRequest>) -> Reply<LoadResponse> {
        let (context, request) = accept(request);
        reply(self.api.loads.load_collection(&context, request).await.map(|()| LoadResponse {}))
    }
}
