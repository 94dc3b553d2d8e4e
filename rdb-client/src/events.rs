//! The call behind `flaredb events`.

use crate::call::Call;
use crate::client::Client;
use crate::cluster_id::PinnedChannel;
use crate::error::ClientError;
use rdb_proto::events::{ListEventsRequest, ListEventsResponse, events_client::EventsClient};

impl Client {
    /// Lists the newest events of the cluster that match the request, oldest first. Needs no quorum.
    pub async fn list_events(
        &self,
        request: ListEventsRequest,
    ) -> Result<ListEventsResponse, ClientError> {
        let call = Call::read("listing the events", "", None);
        self.call_service(call, connect, request, |mut client, request| async move {
            client.list_events(request).await
        })
        .await
    }
}

/// A full log can exceed the default limit on a response.
fn connect(channel: PinnedChannel) -> EventsClient<PinnedChannel> {
    EventsClient::new(channel).max_decoding_message_size(usize::MAX)
}
