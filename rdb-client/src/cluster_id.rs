//! Pins a client to one cluster.
//!
//! The first response that names a cluster sets the pin. Every later request carries it, and a store
//! of another cluster rejects the request unread.
//!
//! Invariant: no response from another cluster reaches the caller.

use crate::credentials::{Token, TokenFile};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use rdb_proto::CLUSTER_ID_HEADER;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::{Channel, Error};
use tower::Service;

/// The cluster id that all connections of a client share.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterPin(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    id: OnceLock<HeaderValue>,
    token: Option<Token>,
    /// The endpoints after the first were compared, and did not disagree.
    may_fall_back: AtomicBool,
}

impl ClusterPin {
    pub(crate) fn new(token: Option<Token>) -> ClusterPin {
        ClusterPin(Arc::new(Shared { token, ..Shared::default() }))
    }

    pub(crate) fn token_file(&self) -> Option<&TokenFile> {
        match &self.0.token {
            Some(Token::File(file)) => Some(file),
            _ => None,
        }
    }

    pub(crate) fn get(&self) -> Option<&str> {
        self.0.id.get()?.to_str().ok()
    }

    /// Sets the pin unless it is set already. Returns whether the client is now pinned to `id`.
    pub(crate) fn set(&self, id: &HeaderValue) -> bool {
        self.0.id.get_or_init(|| id.clone()) == id
    }

    /// Whether the pin is set, or the endpoints were found to agree.
    pub(crate) fn accepts_any_endpoint(&self) -> bool {
        self.0.id.get().is_some() || self.0.may_fall_back.load(Ordering::Relaxed)
    }

    pub(crate) fn allow_fallback(&self) {
        self.0.may_fall_back.store(true, Ordering::Relaxed);
    }

    pub(crate) fn wrap(&self, channel: Channel) -> PinnedChannel {
        PinnedChannel { channel, pin: self.clone() }
    }
}

/// A channel that sends the token, and sends and checks the cluster id.
#[derive(Clone, Debug)]
pub(crate) struct PinnedChannel {
    channel: Channel,
    pin: ClusterPin,
}

impl PinnedChannel {
    /// The underlying channel, which sends no token and does not set the pin.
    pub(crate) fn into_inner(self) -> Channel {
        self.channel
    }
}

impl Service<Request<Body>> for PinnedChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let pinned = self.pin.0.id.get().cloned();
        let store_checks = pinned.is_some();
        let expected = pinned.unwrap_or(HeaderValue::from_static(""));
        request.headers_mut().insert(CLUSTER_ID_HEADER, expected);
        if let Some(token) = &self.pin.0.token {
            request.headers_mut().insert("authorization", token.header());
        }
        let response = self.channel.call(request);
        if store_checks {
            return Box::pin(response);
        }
        let pin = self.pin.clone();
        Box::pin(response.map_ok(move |response| {
            match response.headers().get(CLUSTER_ID_HEADER) {
                // A concurrent call pinned the client while this one was in flight.
                Some(id) if !pin.set(id) => {
                    Status::unavailable("a store of another cluster responded").into_http()
                }
                _ => response,
            }
        }))
    }
}
