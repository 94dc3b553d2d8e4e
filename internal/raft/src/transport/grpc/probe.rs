//! Asks which store runs at an address, on a connection of its own.

use super::{Dial, GrpcOptions};
use rdb_proto::raft::peer_client::PeerClient;
use rdb_proto::raft::{Hello, HelloReply, PeerRequest, peer_request, peer_response};
use std::sync::Arc;
use std::time::Duration;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;

/// Marks a probe for a port that does not read `Hello`. The caller does not count on a member at that address.
pub const PROBE_HEADER: &str = "flaredb-probe";

/// Sends probes.
pub struct Prober {
    dial: Arc<dyn Dial>,
    connect_timeout: Duration,
}

impl Prober {
    /// Connects like a transport with these arguments.
    pub fn new(dial: Arc<dyn Dial>, options: &GrpcOptions) -> Prober {
        Prober { dial, connect_timeout: options.connect_timeout }
    }

    /// Returns the reply to `hello`, or `None` if no member of a cluster is there. Only connecting has a timeout.
    pub async fn probe(&self, address: &str, hello: Hello) -> Option<HelloReply> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = self.dial.channel(&endpoint.connect_timeout(self.connect_timeout));
        let body = Some(peer_request::Body::Hello(hello));
        let mut request =
            Request::new(futures::stream::iter([PeerRequest { body, ..PeerRequest::default() }]));
        request.metadata_mut().insert(PROBE_HEADER, MetadataValue::from_static("1"));
        let mut client = PeerClient::new(channel);
        let mut responses = client.exchange(request).await.ok()?.into_inner();
        match responses.message().await.ok()??.body? {
            peer_response::Body::Hello(reply) => Some(reply),
            _ => None,
        }
    }
}
