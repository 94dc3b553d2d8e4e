//! The HTTP/2 connection that the lanes to one store share, and the client side of each stream's handshake.
//!
//! A lane tries frames only after a handshake over gRPC has offered them. If they fail, as behind a proxy that parses HTTP/2
//! or after a downgrade, it uses gRPC until it next connects.

use super::frames::Frames;
use super::{
    CONNECTION_WINDOW_BYTES, Dial, GrpcOptions, HANDSHAKE_TIMEOUT, MESSAGE_SLACK_BYTES,
    STREAM_WINDOW_BYTES,
};
use crate::transport::Handshake;
use bytes::BytesMut;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use rdb_proto::raft::peer_client::PeerClient;
use rdb_proto::raft::{Hello, HelloReply, PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// How long frames are not tried after they got no answer. Each such attempt delays a lane by a timeout.
const FRAMES_RETRY: Duration = Duration::from_secs(600);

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

/// A stream whose handshake has succeeded.
pub(super) enum Opened {
    Grpc(Box<Streaming<PeerResponse>>),
    Frames(Frames),
}

/// State shared by all lanes to one store.
pub(super) struct Link {
    pub(super) to: StoreId,
    pub(super) options: GrpcOptions,
    handshake: Arc<dyn Handshake>,
    dial: Arc<dyn Dial>,
    /// The connection and its address.
    channel: Mutex<Option<(String, Channel)>>,
    accepts_frames: AtomicBool,
    /// When frames last got no answer although gRPC did.
    frames_ignored_at: Mutex<Option<Instant>>,
}

impl Link {
    pub(super) fn new(
        to: StoreId,
        handshake: Arc<dyn Handshake>,
        options: GrpcOptions,
        dial: Arc<dyn Dial>,
    ) -> Arc<Link> {
        let (channel, accepts_frames, frames_ignored_at) = Default::default();
        Arc::new(Link { to, options, handshake, dial, channel, accepts_frames, frames_ignored_at })
    }

    /// Connects if necessary, sends `Hello` and verifies the reply. If the result is a gRPC stream, `requests` follow
    /// `Hello` on it.
    pub(super) async fn open(
        &self,
        prefers_frames: bool,
        requests: impl Stream<Item = PeerRequest> + Send + 'static,
    ) -> Result<Opened, NoStream> {
        let address = self.handshake.address_of(self.to);
        let opened = self.negotiate(prefers_frames, requests).await;
        if let (Err(NoStream::Broken(_) | NoStream::Refused(_)), Some(address)) = (&opened, address)
        {
            self.handshake.dial_failed(self.to, &address);
        }
        opened
    }

    async fn negotiate(
        &self,
        prefers_frames: bool,
        requests: impl Stream<Item = PeerRequest> + Send + 'static,
    ) -> Result<Opened, NoStream> {
        if prefers_frames && let Some(frames) = self.open_frames().await? {
            return Ok(Opened::Frames(frames));
        }
        let (requests, handle) = futures::stream::abortable(requests);
        let responses = self.in_time(self.open_grpc(requests)).await?;
        let is_ignored =
            self.frames_ignored_at.lock().is_some_and(|at| at.elapsed() < FRAMES_RETRY);
        if is_ignored {
            self.accepts_frames.store(false, Relaxed);
        } else if prefers_frames {
            match self.open_frames().await {
                Ok(Some(frames)) => {
                    handle.abort();
                    return Ok(Opened::Frames(frames));
                }
                Ok(None) => {}
                Err(_) => *self.frames_ignored_at.lock() = Some(Instant::now()),
            }
        }
        Ok(Opened::Grpc(Box::new(responses)))
    }

    async fn in_time<T>(
        &self,
        handshake: impl Future<Output = Result<T, NoStream>>,
    ) -> Result<T, NoStream> {
        let limit = self.options.connect_timeout + HANDSHAKE_TIMEOUT;
        let late = |_| NoStream::Broken(format!("no handshake within {} ms", limit.as_millis()));
        timeout(limit, Box::pin(handshake)).await.map_err(late)?
    }

    /// `None` if gRPC should be tried.
    async fn open_frames(&self) -> Result<Option<Frames>, NoStream> {
        let address = self.handshake.address_of(self.to);
        let Some(address) = address.filter(|_| self.accepts_frames.load(Relaxed)) else {
            return Ok(None);
        };
        let store = (self.to, self.handshake.inherited_certificate(self.to));
        let exchange = async {
            let io =
                self.dial.connect(store, address.clone(), self.options.connect_timeout).await?;
            let mut frames = Frames::open(io, BytesMut::new(), Some(&self.hello(address))).await?;
            let first: PeerResponse = poll_fn(|context| frames.poll_message(context)).await?;
            Ok::<_, std::io::Error>((frames, first))
        };
        match self.in_time(async { Ok(exchange.await) }).await {
            Ok(Ok((mut frames, first))) => {
                self.check(Some(first))?;
                frames.limit(self.max_bytes());
                Ok(Some(frames))
            }
            // gRPC would fail in the same way.
            Ok(Err(error))
                if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::TimedOut) =>
            {
                Err(NoStream::Broken(format!("tcp connect error: {error}")))
            }
            failed => {
                self.accepts_frames.store(false, Relaxed);
                failed.map(|_| None)
            }
        }
    }

    async fn open_grpc(
        &self,
        requests: impl Stream<Item = PeerRequest> + Send + 'static,
    ) -> Result<Streaming<PeerResponse>, NoStream> {
        let (mut client, dialed) = self.client().map_err(NoStream::Broken)?;
        let outbound = futures::stream::iter([self.hello(dialed)]).chain(requests);
        let mut responses = client
            .exchange(outbound)
            .await
            .map_err(|status| NoStream::status(&status))?
            .into_inner();
        let first = responses.message().await.map_err(|status| NoStream::status(&status))?;
        self.accepts_frames.store(self.check(first)?.accepts_frames, Relaxed);
        Ok(responses)
    }

    fn hello(&self, dialed: String) -> PeerRequest {
        PeerRequest {
            timeout_ms: HANDSHAKE_TIMEOUT.as_millis() as u64,
            body: Some(peer_request::Body::Hello(Hello {
                dialed,
                ..self.handshake.hello(self.to)
            })),
            ..PeerRequest::default()
        }
    }

    /// Verifies the response to `Hello`.
    fn check(&self, first: Option<PeerResponse>) -> Result<HelloReply, NoStream> {
        match first.and_then(|first| first.body) {
            Some(peer_response::Body::Hello(reply)) => {
                match self.handshake.check_reply(self.to, &reply) {
                    Ok(()) => Ok(reply),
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

    fn max_bytes(&self) -> usize {
        self.options.max_message_bytes.saturating_add(MESSAGE_SLACK_BYTES)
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
        let max_bytes = self.max_bytes();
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
