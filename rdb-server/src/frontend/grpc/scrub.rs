//! The `Scrub` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::scrub::{PollRequest, PollResponse, scrub_server::Scrub};
use tonic::Request;

service!(impl Scrub for Services {

    async fn poll(services: &Services, request: Request<PollRequest>) -> Reply<PollResponse> {
        let (context, request) = accept(request);
        reply(services.api().scrub.poll_scrub(&context, &request).await)
    }
});
