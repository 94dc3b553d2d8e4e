//! The `Kv` gRPC service.

use super::middleware::convert_decode_error;
use super::{Reply, ReplyStream, accept, reply, reply_stream};
use crate::api::Api;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use rdb_proto::SINGLE_SNAPSHOT_HEADER;
use rdb_proto::kv::{self, kv_server::Kv};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Status, Streaming};

/// The page timeout of a scan that cannot resume. Its reader may be uploading over a slow link.
const SINGLE_SNAPSHOT_PAGE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct KvService {
    pub(crate) api: Arc<Api>,
    /// The decoder's message size limit, for error messages.
    pub(crate) max_request_bytes: u64,
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<kv::GetRequest>) -> Reply<kv::GetResponse> {
        let (context, request) = accept(request);
        reply(self.api.keys.get(&context, request).await)
    }

    async fn put(&self, request: Request<kv::PutRequest>) -> Reply<kv::PutResponse> {
        let (context, request) = accept(request);
        reply(self.api.keys.put(&context, request).await)
    }

    async fn delete(&self, request: Request<kv::DeleteRequest>) -> Reply<kv::DeleteResponse> {
        let (context, request) = accept(request);
        reply(self.api.keys.delete(&context, request).await)
    }

    async fn compare_and_swap(
        &self,
        request: Request<kv::CompareAndSwapRequest>,
    ) -> Reply<kv::CompareAndSwapResponse> {
        let (context, request) = accept(request);
        reply(self.api.keys.compare_and_swap(&context, request).await)
    }

    async fn txn(&self, request: Request<kv::TxnRequest>) -> Reply<kv::TxnResponse> {
        let (context, mut request) = accept(request);
        // Such a client cannot say that a lock which is atomic on one store is of no use to it.
        request.only_strong |= request.is_released_lock();
        reply(self.api.keys.txn(&context, request).await)
    }

    type ScanStream = ReplyStream<kv::ScanResponse>;

    async fn scan(&self, request: Request<kv::ScanRequest>) -> Reply<Self::ScanStream> {
        let is_single = request.metadata().contains_key(SINGLE_SNAPSHOT_HEADER);
        let page_timeout = is_single.then_some(SINGLE_SNAPSHOT_PAGE_TIMEOUT);
        let (context, request) = accept(request);
        reply_stream(self.api.keys.scan(&context, request, page_timeout).await)
    }

    type WatchStream = ReplyStream<kv::WatchResponse>;

    async fn watch(&self, request: Request<kv::WatchRequest>) -> Reply<Self::WatchStream> {
        let (context, request) = accept(request);
        reply_stream(self.api.keys.watch(&context, request).await)
    }

    type BatchStream = BoxStream<'static, Result<kv::BatchResponse, Status>>;

    async fn batch(
        &self,
        request: Request<Streaming<kv::BatchRequest>>,
    ) -> Reply<Self::BatchStream> {
        let (context, requests) = accept(request);
        let limit = self.max_request_bytes;
        let requests = requests.map_err(move |status| end_of_batch(status, limit));
        reply(self.api.keys.clone().batch(context, requests))
    }
}

/// The status that ends a batch stream when its next message cannot be read.
fn end_of_batch(status: Status, max_request_bytes: u64) -> Status {
    let Some(mut error) = convert_decode_error(&status, max_request_bytes) else {
        return status;
    };
    error.message += ". The stream ends here; each earlier message has its own response";
    error.to_status(false)
}
