//! Middleware that decides from its headers whether a client's call may start.
//!
//! Invariants:
//! - No message of a caller without a valid token is read.
//! - A connection over `limits.max_connections` is served every call but those of the `Kv` service.

use super::middleware::{client_method, service_of};
use crate::api::Api;
use bytes::Bytes;
use futures::future::{self, BoxFuture, Either};
use http_body::Frame;
use rdb_proto::kv::kv_server;
use rdb_request::context::{Caller, Credentials, RequestContext};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::permits::Permit;
use rdb_types::Reason;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tower::{Layer, Service};

const REFLECTION: &str = "/grpc.reflection.";

/// Puts [`Admission`] around tonic's services. It must be inside the layer that adds the [`Permit`].
#[derive(Clone)]
pub(crate) struct AdmissionLayer {
    api: Arc<Api>,
}

impl AdmissionLayer {
    pub(crate) fn new(api: Arc<Api>) -> AdmissionLayer {
        AdmissionLayer { api }
    }

    /// Returns the connection's permit if this is an administrative call over the connection limit.
    fn admit(
        &self,
        request: &mut Request<Body>,
        credentials: Credentials,
    ) -> Result<Option<Arc<Permit>>, Error> {
        let path = request.uri().path();
        let context = RequestContext::new(Caller::Grpc, None).with_credentials(credentials);
        let Some(method) = client_method(path) else {
            return self.api.gate.check_host(&context).map(|()| None);
        };
        let permit = request.extensions().get::<Arc<Permit>>();
        let over_limit = permit.filter(|permit| permit.is_over_limit()).cloned();
        if let Some(permit) = &over_limit
            && service_of(path) == Some(kv_server::SERVICE_NAME)
        {
            permit.record_rejection();
            return Err(too_many_connections(permit.max_clients()));
        }
        self.api.gate.authenticate(&context, || (method, path.to_owned()))?;
        // The handler need not hash the secret again.
        request.extensions_mut().insert(context.credentials);
        Ok(over_limit)
    }
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = Admission<S>;

    fn layer(&self, inner: S) -> Admission<S> {
        Admission { inner, layer: self.clone() }
    }
}

/// The layer around one connection's services.
#[derive(Clone)]
pub(crate) struct Admission<S> {
    inner: S,
    layer: AdmissionLayer,
}

type Call<S> = Either<
    <S as Service<Request<Body>>>::Future,
    BoxFuture<'static, Result<Response<Body>, <S as Service<Request<Body>>>::Error>>,
>;

impl<S> Service<Request<Body>> for Admission<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Call<S>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        // Stores are checked by their services, and probes not at all.
        if client_method(path).is_none() && !path.starts_with(REFLECTION) {
            return Either::Left(self.inner.call(request));
        }
        let origin = request.extensions().get::<Arc<Permit>>().and_then(|it| it.origin()).cloned();
        if path.starts_with(REFLECTION) {
            return self.call_as(request, Ok(Credentials::new(origin, None)));
        }
        let authorization = request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let login = match self.layer.api.gate.credentials(Caller::Grpc, origin, authorization) {
            (credentials, None) => return self.call_as(request, Ok(credentials)),
            (_, Some(login)) => login,
        };
        // The service that was polled is the one that is ready.
        let mut ready = std::mem::replace(self, self.clone());
        Either::Right(Box::pin(async move {
            let credentials = login.await;
            ready.call_as(request, credentials).await
        }))
    }
}

impl<S> Admission<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    fn call_as(
        &mut self,
        mut request: Request<Body>,
        credentials: Result<Credentials, Error>,
    ) -> Call<S> {
        match credentials.and_then(|it| self.layer.admit(&mut request, it)) {
            Ok(None) => Either::Left(self.inner.call(request)),
            Ok(Some(permit)) => {
                let (_call, response) = (permit.start_admin_call(), self.inner.call(request));
                Either::Right(Box::pin(async move {
                    let response = response.await?;
                    Ok(response.map(|body| Body::new(AdminBody { body, _call })))
                }))
            }
            Err(error) => Either::Right(Box::pin(future::ok(error.to_status(true).into_http()))),
        }
    }
}

fn too_many_connections(limit: usize) -> Error {
    Error::new(
        Reason::Overloaded,
        "this store has reached limits.max_connections: use another store, share connections between callers, or raise the limit",
    )
    .with("field", "limits.max_connections")
    .with("limit", limit)
    .of_this_store()
    .outcome(Outcome::NotApplied)
}

/// A response that keeps its connection open until it ends.
struct AdminBody<C> {
    body: Body,
    _call: C,
}

impl<C: Unpin> http_body::Body for AdminBody<C> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
