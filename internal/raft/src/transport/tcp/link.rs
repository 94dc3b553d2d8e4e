//! Opens a lane's connection, and performs the dialling side of its handshake.

use super::dial::Expected;
use super::frames::Frames;
use super::{Dial, HANDSHAKE_TIMEOUT, MESSAGE_SLACK_BYTES, TcpOptions};
use crate::transport::Handshake;
use bytes::BytesMut;
use rdb_proto::raft::{Hello, PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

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
}

/// The way to one store.
pub(super) struct Link {
    pub(super) to: StoreId,
    pub(super) options: TcpOptions,
    pub(super) handshake: Arc<dyn Handshake>,
    pub(super) dial: Arc<dyn Dial>,
}

impl Link {
    /// Connects to the store's current address, sends `Hello` and verifies the reply.
    pub(super) async fn open(&self) -> Result<Frames, NoStream> {
        let Some(address) = self.handshake.address_of(self.to) else {
            let why = "it is not a member of the cluster, its address is unknown";
            return Err(NoStream::Broken(why.to_owned()));
        };
        let opened = self.open_at(&address).await;
        if let Err(NoStream::Broken(_) | NoStream::Refused(_)) = &opened {
            self.handshake.dial_failed(self.to, &address);
        }
        opened
    }

    async fn open_at(&self, address: &str) -> Result<Frames, NoStream> {
        let store = Some((self.to, self.handshake.inherited_certificate(self.to)));
        let hello = || Hello { dialed: address.to_owned(), ..self.handshake.hello(self.to) };
        let greeted = greet(&*self.dial, (store, address), self.options.connect_timeout, hello);
        let limit = self.options.connect_timeout + HANDSHAKE_TIMEOUT;
        let (mut frames, first) = timeout(limit, Box::pin(greeted))
            .await
            .map_err(|_| NoStream::Broken(format!("no handshake within {} ms", limit.as_millis())))?
            .map_err(|error| NoStream::Broken(error.to_string()))?;
        match first.body {
            Some(peer_response::Body::Hello(reply)) => {
                self.handshake.check_reply(self.to, &reply).map_err(|error| {
                    NoStream::from_error("this store rejected its handshake", &error)
                })?;
                frames.limit(self.options.max_message_bytes.saturating_add(MESSAGE_SLACK_BYTES));
                Ok(frames)
            }
            Some(peer_response::Body::Error(error)) => {
                Err(NoStream::from_error("it refused this store", &Error::from_wire(error)))
            }
            _ => Err(NoStream::Broken("it sent an unexpected response to Hello".to_owned())),
        }
    }
}

/// Connects, and returns the response to a `Hello`. Only connecting has a timeout.
pub(super) async fn greet(
    dial: &dyn Dial,
    (store, address): (Option<Expected>, &str),
    connect_timeout: Duration,
    hello: impl FnOnce() -> Hello,
) -> io::Result<(Frames, PeerResponse)> {
    let io = dial.connect(store, address.to_owned(), connect_timeout).await?;
    let request = PeerRequest {
        timeout_ms: HANDSHAKE_TIMEOUT.as_millis() as u64,
        body: Some(peer_request::Body::Hello(hello())),
        ..PeerRequest::default()
    };
    let mut frames = Frames::open(io, BytesMut::new(), Some(&request)).await?;
    let first = poll_fn(|context| frames.poll_message(context)).await?;
    Ok((frames, first))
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
    }
}
