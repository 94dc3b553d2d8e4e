//! The `Events` gRPC service.

use super::{Reply, accept, reply};
use crate::api::Api;
use rdb_proto::events::{ListEventsRequest, ListEventsResponse, events_server::Events};
use std::sync::Arc;
use tonic::Request;

pub(crate) struct EventsService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Events for EventsService {
    async fn list_events(&self, request: Request<ListEventsRequest>) -> Reply<ListEventsResponse> {
        let (context, request) = accept(request);
        reply(self.api.events.list_events(&context, &request).await)
    }
}
