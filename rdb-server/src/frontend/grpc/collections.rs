//! The `Collections` and `Functions` gRPC services.

use super::services::{Services, service};
use super::{Reply, ReplyStream, accept, reply, reply_stream};
use rdb_proto::collections::collections_server::Collections;
use rdb_proto::collections::functions_server::Functions;
use rdb_proto::collections::{
    ExportRequest, ExportResponse, ListLibrariesRequest, ListLibrariesResponse, LoadRequest,
    LoadResponse, ReadRequest, ReadResponse,
};
use tonic::Request;

service!(impl Collections for Services {
type ExportStream = ReplyStream<ExportResponse>;

    async fn read(services: &Services, request: Request<ReadRequest>) -> Reply<ReadResponse> {
        let (context, request) = accept(request);
        let api = services.api();
        reply(api.in_wall_time(api.keys.read_collection(&context, request).await))
    }

    async fn export(services: &Services, request: Request<ExportRequest>) -> Reply<ReplyStream<ExportResponse>> {
        let (context, request) = accept(request);
        let pages = services.api().keys.export(&context, request).await?;
        reply_stream(Ok(services.api().pages_in_wall_time(pages)))
    }

    async fn load(services: &Services, request: Request<LoadRequest>) -> Reply<LoadResponse> {
        let (context, request) = accept(request);
        reply(services.api().loads.load_collection(&context, request).await.map(|()| LoadResponse {}))
    }
});

service!(impl Functions for Services {
    async fn list_libraries(services: &Services, request: Request<ListLibrariesRequest>) -> Reply<ListLibrariesResponse> {
        let (context, request) = accept(request);
        reply(services.api().loads.libraries(&context, &request.namespace).await.map(|sources| ListLibrariesResponse { sources }))
    }
});
