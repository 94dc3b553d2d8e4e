//! The `Events` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::events::{ListEventsRequest, ListEventsResponse, events_server::Events};
use tonic::Request;

service!(impl Events for Services {

    async fn list_events(services: &Services, request: Request<ListEventsRequest>) -> Reply<ListEventsResponse> {
        let (context, request) = accept(request);
        reply(services.api().events.list_events(&context, &request).await)
    }
});
