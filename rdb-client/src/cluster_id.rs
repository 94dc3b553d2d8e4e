//! Pins a client to one cluster.
//!
//! The first response that names a cluster sets the pin. Every later request carries it, and a store
//! of another cluster rejects the request unread.
//!
//! Until then, the first endpoint decides. If it is down, the client falls back on the others only
//! if they agree, so that callers with the same endpoint list do not choose different clusters.
//!
//! Invariant: no response from another cluster reaches the caller. Stores of release 0.1.0 do not
//! name their cluster, and are not checked.

use crate::client::Client;
use crate::credentials::{Token, TokenFile};
use crate::failure::Failure;
use crate::node::Node;
use futures::TryFutureExt;
use futures::future::{BoxFuture, join_all};
use rdb_proto::CLUSTER_ID_HEADER;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::{Channel, Error};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::Service;

/// How long the other endpoints get to name their clusters before a fallback.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(250);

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

    pub(crate) fn wrap(&self, channel: Channel) -> PinnedChannel {
        PinnedChannel { channel, pin: self.clone() }
    }
}

impl Client {
    /// Whether a response from any endpoint may set the pin.
    pub(crate) fn may_use_any_endpoint(&self) -> bool {
        let pin = self.cluster_pin();
        pin.0.id.get().is_some()
            || self.is_pinned()
            || self.options().endpoints.len() < 3
            || pin.0.may_fall_back.load(Ordering::Relaxed)
    }

    /// Fails if a call to `node` would choose among endpoints that belong to different clusters.
    pub(crate) fn check_fallback<'a>(
        &'a self,
        node: &'a Node,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let nodes = self.endpoints().all();
            let Some((first, others)) =
                nodes.split_first().filter(|(first, _)| first.address() != node.address())
            else {
                return Ok(());
            };
            let deadline = deadline.min(Instant::now() + AGREEMENT_TIMEOUT);
            let responses = join_all(others.iter().map(|other| cluster_of(other, deadline))).await;
            let responses: Vec<_> = responses.into_iter().flatten().collect();
            if responses.iter().flatten().collect::<BTreeSet<_>>().len() > 1 {
                return Err(Failure::foreign(format!(
                    "{} is unavailable, and the other endpoints belong to different clusters",
                    first.address()
                )));
            }
            self.cluster_pin().0.may_fall_back.fetch_or(!responses.is_empty(), Ordering::Relaxed);
            Ok(())
        })
    }
}

/// Asks a store for its cluster without setting the pin. The outer `None` means no response.
async fn cluster_of(node: &Node, deadline: Instant) -> Option<Option<String>> {
    let mut health = HealthClient::new(node.connection(deadline).await.ok()?.channel.channel);
    let response = timeout_at(deadline, health.check(HealthCheckRequest::default()));
    let response = response.await.ok()?.ok()?;
    let id = response.metadata().get(CLUSTER_ID_HEADER);
    Some(id.and_then(|id| id.to_str().ok()).map(str::to_owned))
}

/// A channel that sends the token, and sends and checks the cluster id.
#[derive(Clone, Debug)]
pub(crate) struct PinnedChannel {
    channel: Channel,
    pin: ClusterPin,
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
