//! Middleware that names this store's cluster in responses, and rejects calls meant for another one.
//!
//! A call without the [`CLUSTER_ID_HEADER`] is always served.

use crate::cluster::Cluster;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt, future};
use rdb_proto::CLUSTER_ID_HEADER;
use rdb_proto::kv::kv_server;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tower::{Layer, Service};

/// Wraps tonic's services in [`ClusterIdCheck`].
#[derive(Clone)]
pub(crate) struct ClusterIdLayer {
    cluster: Arc<Cluster>,
    id: Arc<OnceLock<HeaderValue>>,
}

impl ClusterIdLayer {
    pub(crate) fn new(cluster: Arc<Cluster>) -> ClusterIdLayer {
        ClusterIdLayer { cluster, id: Arc::default() }
    }

    /// The cluster id, once this store has joined.
    fn id(&self) -> Option<&HeaderValue> {
        self.id.get().or_else(|| {
            let id = HeaderValue::try_from(self.cluster.bootstrap_config()?.cluster_id).ok()?;
            Some(self.id.get_or_init(|| id))
        })
    }
}

impl<S> Layer<S> for ClusterIdLayer {
    type Service = ClusterIdCheck<S>;

    fn layer(&self, inner: S) -> ClusterIdCheck<S> {
        ClusterIdCheck { inner, layer: self.clone() }
    }
}

/// The middleware instance for one connection.
#[derive(Clone)]
pub(crate) struct ClusterIdCheck<S> {
    inner: S,
    layer: ClusterIdLayer,
}

impl<S, B> Service<Request<B>> for ClusterIdCheck<S>
where
    S: Service<Request<B>, Response = Response<Body>>,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let own_id = self.layer.id().cloned();
        let verdict = check(&request, own_id.as_ref());
        let response = match verdict {
            Ok(()) => self.inner.call(request).left_future(),
            Err(error) => {
                let status = error.outcome(Outcome::NotApplied).to_status(true);
                future::ok(status.into_http()).right_future()
            }
        };
        Box::pin(response.map_ok(|mut response| {
            if let Some(own_id) = own_id {
                response.headers_mut().insert(CLUSTER_ID_HEADER, own_id);
            }
            response
        }))
    }
}

fn check<B>(request: &Request<B>, own_id: Option<&HeaderValue>) -> Result<(), Error> {
    let Some(expected) = request.headers().get(CLUSTER_ID_HEADER) else {
        return Ok(());
    };
    let Some(own_id) = own_id else {
        // A stream opened now would go on to serve whichever cluster this store joins.
        let service = request.uri().path().split('/').nth(1);
        let checked_later = expected.is_empty() && service != Some(kv_server::SERVICE_NAME);
        return checked_later.then_some(()).ok_or_else(Error::joining);
    };
    if expected.is_empty() || expected == own_id {
        return Ok(());
    }
    let [own_id, expected] = [own_id, expected].map(|id| String::from_utf8_lossy(id.as_bytes()));
    // Cluster ids are UUIDs. A longer header is not echoed in full.
    let expected: String = expected.chars().take(64).collect();
    let text = format!(
        "this store belongs to cluster {own_id}, and the client is pinned to cluster {expected}"
    );
    Err(Error::new(Reason::Refused, text)
        .with("cluster_id", own_id)
        .with("expected_cluster_id", expected))
}
