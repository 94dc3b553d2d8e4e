//! The `Kv` gRPC service.

use super::middleware::convert_decode_error;
use super::services::{Services, service};
use super::{Reply, ReplyStream, accept, reply, reply_stream};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use rdb_proto::SINGLE_SNAPSHOT_HEADER;
use rdb_proto::kv::{self, kv_server::Kv};
use std::time::Duration;
use tonic::{Request, Status, Streaming};

/// The page timeout of a scan that cannot resume. Its reader may be uploading over a slow link.
const SINGLE_SNAPSHOT_PAGE_TIMEOUT: Duration = Duration::from_secs(600);

service!(impl Kv for Services {
type ScanStream = ReplyStream<kv::ScanResponse>;
type WatchStream = ReplyStream<kv::WatchResponse>;
type BatchStream = BoxStream<'static, Result<kv::BatchResponse, Status>>;

    async fn get(services: &Services, request: Request<kv::GetRequest>) -> Reply<kv::GetResponse> {
        let (context, request) = accept(request);
        let api = services.api();
        reply(api.in_wall_time(api.keys.get(&context, request).await))
    }

    async fn put(services: &Services, request: Request<kv::PutRequest>) -> Reply<kv::PutResponse> {
        let (context, request) = accept(request);
        reply(services.api().keys.put(&context, request).await)
    }

    async fn delete(services: &Services, request: Request<kv::DeleteRequest>) -> Reply<kv::DeleteResponse> {
        let (context, request) = accept(request);
        reply(services.api().keys.delete(&context, request).await)
    }

    async fn compare_and_swap(
        services: &Services,
        request: Request<kv::CompareAndSwapRequest>,
    ) -> Reply<kv::CompareAndSwapResponse> {
        let (context, request) = accept(request);
        reply(services.api().keys.compare_and_swap(&context, request).await)
    }

    async fn txn(services: &Services, request: Request<kv::TxnRequest>) -> Reply<kv::TxnResponse> {
        let (context, request) = accept(request);
        let api = services.api();
        reply(api.in_wall_time(api.keys.txn(&context, request).await))
    }

    async fn scan(services: &Services, request: Request<kv::ScanRequest>) -> Reply<ReplyStream<kv::ScanResponse>> {
        let is_single = request.metadata().contains_key(SINGLE_SNAPSHOT_HEADER);
        let page_timeout = is_single.then_some(SINGLE_SNAPSHOT_PAGE_TIMEOUT);
        let (context, request) = accept(request);
        let pages = services.api().keys.scan(&context, request, page_timeout).await?;
        reply_stream(Ok(services.api().pages_in_wall_time(pages)))
    }

    async fn watch(services: &Services, request: Request<kv::WatchRequest>) -> Reply<ReplyStream<kv::WatchResponse>> {
        let (context, request) = accept(request);
        let changes = services.api().keys.watch(&context, request).await?;
        reply_stream(Ok(services.api().stream_in_wall_time(changes)))
    }

    async fn batch(
        services: &Services,
        request: Request<Streaming<kv::BatchRequest>>,
    ) -> Reply<BoxStream<'static, Result<kv::BatchResponse, Status>>> {
        let (context, requests) = accept(request);
        let limit = services.max_request_bytes;
        let requests = requests.map_err(move |status| end_of_batch(status, limit));
        let responses = services.api().keys.clone().batch(context, requests)?;
        reply(Ok(services.api().stream_in_wall_time(responses)))
    }
});

/// The status that ends a batch stream when its next message cannot be read.
fn end_of_batch(status: Status, max_request_bytes: u64) -> Status {
    let Some(mut error) = convert_decode_error(&status, max_request_bytes) else {
        return status;
    };
    error.message += ". The stream ends here; each earlier message has its own response";
    error.to_status(false)
}
