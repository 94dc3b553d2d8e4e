//! The server side of the transport: passes each stream's requests to the [`PeerHandler`] in order.
//!
//! # Invariants
//!
//! - With TLS, no message is read from a caller without a store's certificate, and `Hello` must name that store,
//!   or the member that has inherited its certificate.
//! - Without TLS, no message is read from another host, unless the store is insecure.
//! - Nothing is served until `Hello` is accepted. A stream without one closes after
//!   [`super::HANDSHAKE_TIMEOUT`]. If the handshake only discloses this store's identity, the stream
//!   closes after that reply.
//! - A stream has at most `max_in_flight` requests in flight. Reading pauses at that limit, or
//!   while the caller does not read responses, and TCP then applies backpressure.
//! - An unrecognized request fails with `INVALID_ARGUMENT` and the stream stays open.

mod framed;

use super::{MAX_WAIT, MESSAGE_SLACK_BYTES, TcpOptions};
use crate::transport::MAX_LONG_POLLS;
use crate::transport::{Greeting, Handshake, PeerHandler};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use rdb_proto::raft::{Hello, PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::permits::Permit;
use rdb_tls::{Identity, Origin};
use rdb_types::{RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Checks a caller that claims to be a store, on a port without TLS. One in this process has no origin.
///
/// # Errors
/// It is on another host, and the store is not insecure.
pub fn check_plaintext_store(origin: Option<&Origin>, is_insecure: bool) -> Result<(), Error> {
    if is_insecure || origin.is_none_or(Origin::is_loopback) {
        return Ok(());
    }
    Err(Error::permission_denied(
        "that store has no TLS, so it accepts only stores on its own host: start every store with --tls-ca, --tls-cert and --tls-key, or with --insecure",
    ))
}

/// Serves the streams of other stores.
pub struct PeerService {
    handler: Arc<dyn PeerHandler>,
    handshake: Arc<dyn Handshake>,
    max_in_flight: usize,
    max_message_bytes: usize,
    require_certificate: bool,
    is_insecure: bool,
    closed: CancellationToken,
}

impl PeerService {
    /// A service for one store.
    pub fn new(
        handler: Arc<dyn PeerHandler>,
        handshake: Arc<dyn Handshake>,
        options: &TcpOptions,
    ) -> Arc<PeerService> {
        Arc::new(PeerService {
            handler,
            handshake,
            max_in_flight: options.max_in_flight.max(1),
            max_message_bytes: options.max_message_bytes,
            require_certificate: options.require_certificate,
            is_insecure: options.is_insecure,
            closed: CancellationToken::new(),
        })
    }

    /// Ends every stream and rejects new ones.
    pub fn close(&self) {
        self.closed.cancel();
    }

    fn max_bytes(&self) -> usize {
        self.max_message_bytes.saturating_add(MESSAGE_SLACK_BYTES)
    }

    /// The store that the caller's certificate names, if it names one.
    fn certificate_of(&self, permit: &Permit) -> Result<Option<u16>, Error> {
        let origin = permit.origin().map(Arc::as_ref);
        match origin.and_then(Origin::identity) {
            Some(Identity::Store(rdb_tls::ANY_STORE)) => Ok(None),
            Some(Identity::Store(id)) => Ok(Some(*id)),
            _ if self.require_certificate => Err(Error::permission_denied(
                "that store requires TLS with a store's certificate: start every store with --tls-ca, --tls-cert and --tls-key",
            )),
            _ => check_plaintext_store(origin, self.is_insecure).map(|()| None),
        }
    }

    /// Answers the first message of a stream, and returns the server of the others if it was accepted. `None` if it is
    /// no `Hello`.
    async fn greet(
        &self,
        first: PeerRequest,
        certificate_store_id: Option<u16>,
        permit: &Permit,
    ) -> Option<(PeerResponse, Option<Requests>)> {
        let Some(peer_request::Body::Hello(hello)) = &first.body else { return None };
        let (accepted, body) = match self.accept(hello, certificate_store_id).await {
            Ok((from, Greeting { reply, served })) => {
                (served.then_some(from), peer_response::Body::Hello(reply))
            }
            Err(error) => (None, peer_response::Body::Error(error.to_wire())),
        };
        // The connection no longer counts as a client.
        if accepted.is_some() {
            permit.mark_as_store();
        }
        let requests = accepted.map(|from| Requests {
            from,
            handler: Arc::clone(&self.handler),
            max_in_flight: self.max_in_flight,
            max_message_bytes: self.max_message_bytes,
            long_polls: 0,
            running: FuturesUnordered::new(),
        });
        Some((PeerResponse { id: first.id, body: Some(body) }, requests))
    }

    /// Verifies the caller's `Hello` and certificate.
    async fn accept(
        &self,
        hello: &Hello,
        certificate_store_id: Option<u16>,
    ) -> Result<(StoreId, Greeting), Error> {
        let claimed = hello.from.as_ref().map_or(0, |member| member.store_id);
        let Some(from) = StoreId::new(u64::from(claimed)) else {
            return Err(Error::invalid(
                "from",
                format!("{claimed} is not a store id; ids are 1 to {}", StoreId::MAX),
            ));
        };
        let is_own = |id: u16| {
            id == from.get() || self.handshake.inherited_certificate(from) == Some(id.into())
        };
        if let Some(certificate_store_id) = certificate_store_id.filter(|id| !is_own(*id)) {
            let text = format!(
                "the caller claims to be store {from}, but has the certificate of store {certificate_store_id}"
            );
            return Err(Error::permission_denied(text));
        }
        Ok((from, self.handshake.admit(hello).await?))
    }
}

/// The requests of one accepted stream that are being served.
struct Requests {
    from: StoreId,
    handler: Arc<dyn PeerHandler>,
    max_in_flight: usize,
    max_message_bytes: usize,
    /// Raises the limit once the stream has carried a request that may be one. A stream does not name its lane.
    long_polls: usize,
    /// A future yields `None` on timeout. The caller then treats the outcome as unknown, and an error that arrived just
    /// before its own timeout would contradict that.
    running: FuturesUnordered<BoxFuture<'static, Option<PeerResponse>>>,
}

impl Requests {
    fn is_full(&self) -> bool {
        self.running.len() >= self.max_in_flight + self.long_polls
    }

    /// Passes a request to the handler in stream order, and tracks its response future.
    fn start(&mut self, request: PeerRequest) {
        let PeerRequest { id, region_id, timeout_ms, body } = request;
        if matches!(body, Some(peer_request::Body::NextPiece(_))) {
            self.long_polls = MAX_LONG_POLLS;
        }
        let body = match body {
            Some(peer_request::Body::Hello(_)) => {
                Err(Error::invalid("body", "Hello belongs at the start of a stream"))
            }
            Some(body) => Ok(body),
            None => Err(Error::invalid(
                "body",
                "the request is empty, or of a kind that this build does not know",
            )),
        };
        let limit = Duration::from_millis(timeout_ms).clamp(Duration::from_millis(1), MAX_WAIT);
        let max_bytes = self.max_message_bytes;
        self.running.push(match body {
            Err(error) => Box::pin(std::future::ready(Some(respond(id, Err(error), max_bytes)))),
            Ok(body) => {
                let answer = self.handler.handle(self.from, RegionId(region_id), body, limit);
                Box::pin(async move {
                    let answer = timeout(limit, answer).await.ok()?;
                    Some(respond(id, answer, max_bytes))
                })
            }
        });
    }
}

fn respond(id: u64, answer: Result<peer_response::Body, Error>, max_bytes: usize) -> PeerResponse {
    let body = answer.unwrap_or_else(|error| peer_response::Body::Error(error.to_wire()));
    let response = PeerResponse { id, body: Some(body) };
    let size_bytes = response.encoded_len();
    if size_bytes <= max_bytes {
        return response;
    }
    // The request has already been executed.
    let error = Error::over_limit("answer", max_bytes as u64, size_bytes as u64);
    let error = error.outcome(Outcome::Unknown);
    PeerResponse { id, body: Some(peer_response::Body::Error(error.to_wire())) }
}
