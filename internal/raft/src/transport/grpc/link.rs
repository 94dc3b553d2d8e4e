//! The HTTP/2 connection that all lanes to one store share, and the client side of each stream's
//! handshake.

use super::{
    CONNECTION_WINDOW_BYTES, Dial, GrpcOptions, HANDSHAKE_TIMEOUT, MESSAGE_SLACK_BYTES,
    STREAM_WINDOW_BYTES,
};
use crate::transport::Handshake;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use rdb_proto::raft::peer_client::PeerClient;
use rdb_proto::raft::{Hello, PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::sync::Arc;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// Why there is no stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NoStream {
    /// One store rejects the other. Retrying alone will not help.
    Refused(String),
    /// The remote store is reachable, but one side is not ready. Retry soon.
    NotYet(String),
    /// There is no connection, or it ended before the handshake did.
    Broken(String),
}

impl NoStream {
    pub(super) fn why(&self) -> &str {
        match self {
            NoStream::Refused(why) | NoStream::NotYet(why) | NoStream::Broken(why) => why,
        }
    }

    /// Classifies a handshake error. A transient one is not a rejection.
    fn from_error(context: &str, error: &Error) -> NoStream {
        let why = format!("{context}: {error}");
        if error.is_transient() { NoStream::NotYet(why) } else { NoStream::Refused(why) }
    }

    fn status(status: &Status) -> NoStream {
        NoStream::Broken(explain(status))
    }
}

/// State shared by all lanes to one store.
pub(super) struct Link {
    pub(super) to: StoreId,
    pub(super) options: GrpcOptions,
    handshake: Arc<dyn Handshake>,
    dial: Arc<dyn Dial>,
    /// The connection and its address.
    channel: Mutex<Option<(String, Channel)>>,
}

impl Link {
    pub(super) fn new(
        to: StoreId,
        handshake: Arc<dyn Handshake>,
        options: GrpcOptions,
        dial: Arc<dyn Dial>,
    ) -> Arc<Link> {
        Arc::new(Link { to, options, handshake, dial, channel: Mutex::new(None) })
    }

    /// Connects if necessary, sends `Hello` and verifies the reply, within the sum of both timeouts. `requests` follow
    /// `Hello` on the stream.
    pub(super) async fn open(
        &self,
        requests: impl Stream<Item = PeerRequest> + Send + 'static,
    ) -> Result<Streaming<PeerResponse>, NoStream> {
        let limit = self.options.connect_timeout + HANDSHAKE_TIMEOUT;
        let address = self.handshake.address_of(self.to);
        let opened = match timeout(limit, self.handshake(requests)).await {
            Ok(opened) => opened,
            Err(_elapsed) => {
                Err(NoStream::Broken(format!("no handshake within {} ms", limit.as_millis())))
            }
        };
        if let (Err(NoStream::Broken(_) | NoStream::Refused(_)), Some(address)) = (&opened, address)
        {
            self.handshake.dial_failed(self.to, &address);
        }
        opened
    }

    async fn handshake(
        &self,
        requests: impl Stream<Item = PeerRequest> + Send + 'static,
    ) -> Result<Streaming<PeerResponse>, NoStream> {
        let (mut client, dialed) = self.client().map_err(NoStream::Broken)?;
        let hello = Hello { dialed, ..self.handshake.hello(self.to) };
        let hello = PeerRequest {
            timeout_ms: HANDSHAKE_TIMEOUT.as_millis() as u64,
            body: Some(peer_request::Body::Hello(hello)),
            ..PeerRequest::default()
        };
        let outbound = futures::stream::iter([hello]).chain(requests);
        let mut responses = client
            .exchange(outbound)
            .await
            .map_err(|status| NoStream::status(&status))?
            .into_inner();
        let first = responses.message().await.map_err(|status| NoStream::status(&status))?;
        match first.and_then(|first| first.body) {
            Some(peer_response::Body::Hello(reply)) => {
                match self.handshake.check_reply(self.to, &reply) {
                    Ok(()) => Ok(responses),
                    Err(error) => {
                        Err(NoStream::from_error("this store rejected its handshake", &error))
                    }
                }
            }
            Some(peer_response::Body::Error(error)) => {
                Err(NoStream::from_error("it refused this store", &Error::from_wire(error)))
            }
            Some(_) => Err(NoStream::Broken("it sent an unexpected response to Hello".to_owned())),
            None => Err(NoStream::Broken("it closed the stream during the handshake".to_owned())),
        }
    }

    /// Returns a client for the store's current address, with a new channel if the address changed. The channel
    /// connects on first use and reconnects when needed.
    fn client(&self) -> Result<(PeerClient<Channel>, String), String> {
        let Some(address) = self.handshake.address_of(self.to) else {
            return Err("it is not a member of the cluster, its address is unknown".to_owned());
        };
        let mut current = self.channel.lock();
        let channel = match &*current {
            Some((known, channel)) if *known == address => channel.clone(),
            _ => {
                let channel = self.channel_to(&address)?;
                *current = Some((address.clone(), channel.clone()));
                channel
            }
        };
        let max_bytes = self.options.max_message_bytes.saturating_add(MESSAGE_SLACK_BYTES);
        let client = PeerClient::new(channel)
            .max_decoding_message_size(max_bytes)
            .max_encoding_message_size(max_bytes);
        Ok((client, address))
    }

    fn channel_to(&self, address: &str) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("its address {address:?} is not host:port ({error})"))?;
        let endpoint = endpoint
            .connect_timeout(self.options.connect_timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.options.keep_alive_interval)
            .keep_alive_timeout(self.options.keep_alive_timeout)
            .keep_alive_while_idle(true)
            // A late response to a cancelled stream counts as an error, over the connection's lifetime.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Ok(self
            .dial
            .channel_to((self.to, self.handshake.inherited_certificate(self.to)), &endpoint))
    }

    /// Releases the connection, which closes with its last stream.
    pub(super) fn disconnect(&self) {
        *self.channel.lock() = None;
    }
}

/// Formats a status with its chain of causes, omitting tonic's uninformative "transport error".
pub fn explain(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let layer = error.to_string();
        if !layer.is_empty() && layer != "transport error" && !text.contains(&layer) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&layer);
        }
        cause = error.source();
    }
    if text.is_empty() { format!("{:?}", status.code()) } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::Reason;

    #[test]
    fn handshake_errors_are_classified_by_reason_not_by_message() {
        let from_error =
            |reason| NoStream::from_error("it", &Error::new(reason, "REFUSED, it says"));
        assert!(matches!(from_error(Reason::Refused), NoStream::Refused(_)));
        assert!(matches!(from_error(Reason::InvalidArgument), NoStream::Refused(_)));
        assert!(matches!(from_error(Reason::NotReady), NoStream::NotYet(_)));
        let status = NoStream::status(&Status::unavailable("REFUSED, says a proxy"));
        assert!(matches!(status, NoStream::Broken(_)));
    }

    #[test]
    fn a_broken_connection_is_explained_by_its_cause_alone() {
        /// Mimics tonic's error, whose message omits its cause.
        #[derive(Debug, thiserror::Error)]
        #[error("transport error")]
        struct Opaque(#[source] std::io::Error);
        let mut status = Status::unavailable("tcp connect error");
        status.set_source(std::sync::Arc::new(Opaque(std::io::Error::other("refused"))));
        assert_eq!(explain(&status), "tcp connect error: refused");
    }
}
