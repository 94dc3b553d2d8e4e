//! The `Scrub` gRPC service.

use super::{Reply, accept, reply};
use crate::api::Api;
use rdb_proto::scrub::{PollRequest, PollResponse, scrub_server::Scrub};
use std::sync::Arc;
use tonic::Request;

pub(crate) struct ScrubService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Scrub for ScrubService {
    async fn poll(&self, request: Request<PollRequest>) -> Reply<PollResponse> {
        let (context, request) = accept(request);
        reply(self.api.scrub.poll_scrub(&context, &request).await)
    }
}
