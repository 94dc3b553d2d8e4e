//! Middleware that enforces gRPC timeouts and converts tonic's errors to FlareDB errors.
//!
//! tonic rejects undecodable and timed-out calls with a bare status that has no reason, outcome or
//! remedy. This layer reads the timeout from the headers, responds before tonic's timer fires, and
//! rewrites bare statuses as an [`Error`]. It also applies the limits of [`request_body`], and
//! [`metering`].
//!
//! Invariants:
//! - A call rejected before a handler accepted it is `not_applied`.
//! - A write that times out after a handler accepted it is `unknown`.
//! - With TLS, every call on a plaintext connection is rejected.

mod metering;

use super::{old_handshake, request_body};
use futures::future::BoxFuture;
use metering::{Meter, Metered};
use rdb_proto::PROBE_HEADER;
use rdb_proto::admin::admin_server;
use rdb_proto::archive::archive_server;
use rdb_proto::archives::archives_server;
use rdb_proto::auth::auth_server;
use rdb_proto::backup::backup_server;
use rdb_proto::collections::{collections_server, functions_server};
use rdb_proto::diagnostics::diagnostics_server;
use rdb_proto::events::events_server;
use rdb_proto::kv::kv_server;
use rdb_proto::migrations::migrations_server;
use rdb_proto::placement::{placement_server, zones_server};
use rdb_proto::raft::{join_server, raft_service_server};
use rdb_proto::scrub::scrub_server;
use rdb_proto::slowlog::slow_log_server;
use rdb_raft::transport::tcp::Accepted;
use rdb_request::client_buffers::ClientBuffers;
use rdb_request::context::{Caller, Credentials, MAX_TIMEOUT, RequestContext, require_tls};
use rdb_runtime::error::{Error, Outcome};
use rdb_tls::Identity;
use rdb_types::Reason;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};
use tower::{Layer, Service};

/// The timeout for receiving a message. The partial message stays in memory until then.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest message of a call that needs no credentials, such as a health check.
const MAX_ANONYMOUS_BYTES: usize = 4 << 10;

/// The client-facing services. Their callers are authenticated before a message is read.
const SERVICES: [&str; 16] = [
    archives_server::SERVICE_NAME,
    zones_server::SERVICE_NAME,
    migrations_server::SERVICE_NAME,
    diagnostics_server::SERVICE_NAME,
    placement_server::SERVICE_NAME,
    auth_server::SERVICE_NAME,
    backup_server::SERVICE_NAME,
    archive_server::SERVICE_NAME,
    collections_server::SERVICE_NAME,
    functions_server::SERVICE_NAME,
    scrub_server::SERVICE_NAME,
    slow_log_server::SERVICE_NAME,
    events_server::SERVICE_NAME,
    kv_server::SERVICE_NAME,
    raft_service_server::SERVICE_NAME,
    admin_server::SERVICE_NAME,
];

/// Reads whose responses can be large, and are rejected when buffers are short. The API admits
/// the responses of scans, batches and transactions itself.
const LARGE_READS: [&str; 3] = ["Get", "Watch", "ListConflicts"];

/// A request extension shared between the middleware and the handler.
#[derive(Clone, Debug)]
struct CallState {
    /// `None` if the caller set no timeout.
    deadline: Option<Instant>,
    /// Whether a handler has accepted the call.
    accepted: Arc<AtomicBool>,
}

/// Splits a request into its context and message. Every handler must call this first: from here
/// on, the middleware reports the outcome of a write that times out as unknown.
///
/// The deadline is slightly earlier than the caller's, so that the API's more specific error wins.
pub(crate) fn accept<T>(request: tonic::Request<T>) -> (RequestContext, T) {
    let deadline = request.extensions().get::<CallState>().and_then(|state| {
        state.accepted.store(true, Ordering::Release);
        state.deadline
    });
    let meter = request.extensions().get::<Arc<Meter>>();
    let account = meter.map(|meter| meter.account.clone());
    let credentials = request.extensions().get().cloned().unwrap_or_else(|| {
        let origin = meter.and_then(|meter| meter.permit.origin()).cloned();
        let authorization = request.metadata().get("authorization");
        Credentials::new(origin, authorization.map(|value| value.as_bytes()))
    });
    let context = RequestContext::new(Caller::Grpc, deadline)
        .with_account(account)
        .with_credentials(credentials)
        .with_probe(request.metadata().contains_key(PROBE_HEADER));
    (context, request.into_inner())
}

/// Wraps tonic's services in [`ClientMiddleware`].
#[derive(Clone, Debug)]
pub(crate) struct ClientLayer {
    has_tls: bool,
    max_request_bytes: u64,
    buffers: Arc<ClientBuffers>,
}

impl ClientLayer {
    /// Creates the layer for services that decode messages of at most `max_request_bytes`.
    pub(crate) fn new(
        max_request_bytes: u64,
        has_tls: bool,
        buffers: Arc<ClientBuffers>,
    ) -> ClientLayer {
        ClientLayer { has_tls, max_request_bytes, buffers }
    }

    /// Wraps a new connection. Every connection that the layer serves must pass through here.
    pub(crate) fn meter<I>(&self, connection: Accepted<I>) -> Metered<Accepted<I>> {
        Metered::new(connection, self.buffers.open())
    }
}

impl<S> Layer<S> for ClientLayer {
    type Service = ClientMiddleware<S>;

    fn layer(&self, inner: S) -> ClientMiddleware<S> {
        ClientMiddleware {
            inner,
            has_tls: self.has_tls,
            max_request_bytes: self.max_request_bytes,
            buffers: self.buffers.clone(),
        }
    }
}

/// The middleware instance for one connection.
#[derive(Clone, Debug)]
pub(crate) struct ClientMiddleware<S> {
    inner: S,
    has_tls: bool,
    max_request_bytes: u64,
    buffers: Arc<ClientBuffers>,
}

impl<S> Service<Request<Body>> for ClientMiddleware<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let meter = request.extensions().get::<Arc<Meter>>().cloned();
        if let Some(meter) = &meter {
            request.extensions_mut().insert(meter.permit.clone());
        }
        let origin = meter.as_ref().and_then(|meter| meter.permit.origin());
        if let Err(error) = require_tls(self.has_tls, origin.map(Arc::as_ref)) {
            return Box::pin(std::future::ready(Ok(error.to_status(false).into_http())));
        }
        let path = request.uri().path();
        let method = client_method(path);
        let rejectable = method.is_some_and(|method| LARGE_READS.contains(&method));
        let is_of_store = || {
            let identity = origin.and_then(|origin| origin.identity());
            (service_of(path) == Some(join_server::SERVICE_NAME) || path == old_handshake::PATH)
                && (!self.has_tls || matches!(identity, Some(Identity::Store(_))))
        };
        // tonic enforces the limit of the other calls.
        let max_bytes = match method.is_some() || is_of_store() {
            true => usize::MAX,
            false => MAX_ANONYMOUS_BYTES,
        };
        let received = Arc::new(self.buffers.receiving.open());
        let request = request_body::limit(request, max_bytes, received.clone());
        let Some(meter) = meter else {
            return self.call_client(request);
        };
        let charge = meter.call();
        let call = self.call_client(request.map(|body| meter.request(body)));
        Box::pin(async move {
            let response = call.await?;
            drop(received);
            Ok(response.map(|body| meter.response(body, charge, rejectable)))
        })
    }
}

impl<S> ClientMiddleware<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    fn call_client(
        &mut self,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, S::Error>> {
        if client_method(request.uri().path()).is_none() {
            let (call, limit) = (self.inner.call(request), self.max_request_bytes);
            // For an unknown service, tonic returns only a bare `UNIMPLEMENTED`.
            return Box::pin(async move {
                let response = call.await?;
                let unknown = bare_status(response.headers())
                    .filter(|status| status.code() == Code::Unimplemented)
                    .and_then(|status| convert_decode_error(&status, limit));
                Ok(unknown.map_or(response, |error| error.to_status(false).into_http()))
            });
        }
        let is_read = rdb_proto::READ_METHODS.contains(&request.uri().path());
        let started = Instant::now();
        let timeout = timeout_of(request.headers());
        let accepted = Arc::new(AtomicBool::new(false));
        request.extensions_mut().insert(CallState {
            deadline: timeout.map(|timeout| started + shortened(timeout, 10)),
            accepted: accepted.clone(),
        });
        let call = self.inner.call(request);
        let max_request_bytes = self.max_request_bytes;
        Box::pin(async move {
            let mut call = std::pin::pin!(call);
            // tonic's timer runs for the full timeout and polls this future first, so this timer always fires first.
            let call_deadline = timeout.map(|timeout| started + shortened(timeout, 20));
            let receive_deadline = started + RECEIVE_TIMEOUT;
            let first_deadline = call_deadline
                .map_or(receive_deadline, |call_deadline| call_deadline.min(receive_deadline));
            let result = match timeout_at(first_deadline, call.as_mut()).await {
                Ok(result) => Some(result),
                Err(_elapsed) if !accepted.load(Ordering::Acquire) => None,
                Err(_elapsed) => match call_deadline {
                    None => Some(call.await),
                    Some(call_deadline) => timeout_at(call_deadline, call).await.ok(),
                },
            };
            let Some(result) = result else {
                let error = timed_out(accepted.load(Ordering::Acquire), is_read);
                return Ok(error.to_status(false).into_http());
            };
            Ok(match result {
                Ok(response) if !accepted.load(Ordering::Acquire) => {
                    match bare_status(response.headers())
                        .and_then(|status| convert_decode_error(&status, max_request_bytes))
                    {
                        Some(error) => error.to_status(false).into_http(),
                        None => response,
                    }
                }
                result => result?,
            })
        })
    }
}

/// Returns the method in `path`, if it belongs to a client-facing service.
pub(super) fn client_method(path: &str) -> Option<&str> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    SERVICES.contains(&service).then_some(method)
}

pub(super) fn service_of(path: &str) -> Option<&str> {
    let (service, _) = path.strip_prefix('/')?.split_once('/')?;
    Some(service)
}

/// Returns an error status that has no details. FlareDB's own errors always have details.
fn bare_status(headers: &HeaderMap) -> Option<Status> {
    if headers.contains_key("grpc-status-details-bin") {
        return None;
    }
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

/// Converts an error from tonic's decoder, raised before any handler saw the message. Returns
/// `None` for any other status.
///
/// `status` must come from tonic's decoder: it was made before any service saw the message.
pub(super) fn convert_decode_error(status: &Status, max_request_bytes: u64) -> Option<Error> {
    // A FlareDB error that the decoder passed through.
    if !status.details().is_empty() {
        return None;
    }
    let tonic_message = status.message();
    let error = match status.code() {
        Code::OutOfRange | Code::ResourceExhausted => {
            let size_clause = found_bytes(tonic_message).map_or_else(
                || "the message is larger than".to_owned(),
                |bytes| format!("the message has {bytes} bytes, more than"),
            );
            Error::invalid(
                "message",
                format!(
                    "{size_clause} limits.max_request ({max_request_bytes} bytes) allows; it was not read and nothing of it was applied: send less in one message, or raise the limit on all stores"
                ),
            )
            .with("limit", max_request_bytes)
        }
        Code::Internal => Error::invalid(
            "message",
            format!(
                "the message cannot be decoded ({tonic_message}); nothing of it was applied: send what kv.proto describes"
            ),
        ),
        Code::Unimplemented if tonic_message.is_empty() => Error::new(
            Reason::Unimplemented,
            "this store does not implement that method; list its methods by reflection, or upgrade it",
        ),
        Code::Unimplemented => Error::new(
            Reason::Unimplemented,
            format!("unsupported request encoding ({tonic_message}): send it uncompressed"),
        ),
        _ => return None,
    };
    Some(error.outcome(Outcome::NotApplied))
}

/// The size in tonic's "Error, decoded message length too large: found 5 bytes, the limit is: 4 bytes".
fn found_bytes(tonic_message: &str) -> Option<u64> {
    let (_, found) = tonic_message.split_once("found ")?;
    found.split(' ').next()?.parse().ok()
}

fn timed_out(accepted: bool, is_read: bool) -> Error {
    let error = |text| Error::new(Reason::DeadlineExceeded, text);
    match (accepted, is_read) {
        (false, _) => error(
            "the deadline passed while the message was still arriving; nothing of it was applied: use a longer timeout",
        )
        .outcome(Outcome::NotApplied),
        (true, true) => {
            error("the deadline passed before the request completed; use a longer timeout")
        }
        (true, false) => error(
            "the deadline passed before the request completed, and it may have been applied: read the key, or retry with the same request id",
        )
        .outcome(Outcome::Unknown),
    }
}

/// A timeout shortened by one part in `parts`, but by no more than 200 ms divided by `parts`.
fn shortened(timeout: Duration, parts: u32) -> Duration {
    timeout.saturating_sub((timeout / parts).min(Duration::from_millis(200) / parts))
}

/// The caller's timeout, from the `grpc-timeout` header.
fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let amount: u64 = digits.parse().ok()?;
    let timeout = match unit {
        "H" => Duration::from_secs(amount.saturating_mul(3600)),
        "M" => Duration::from_secs(amount.saturating_mul(60)),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    };
    Some(timeout.min(MAX_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_methods_that_cannot_write_are_reads() {
        let is_read = |method| {
            rdb_proto::READ_METHODS.contains(&&*format!("/{}/{method}", kv_server::SERVICE_NAME))
        };
        assert_eq!(["Get", "Scan", "Watch"].map(is_read), [true; 3]);
        assert_eq!(["Put", "Delete", "CompareAndSwap", "Batch", "Txn"].map(is_read), [false; 5]);
    }

    #[test]
    fn client_method_matches_only_client_services() {
        assert_eq!(client_method("/flaredb.kv.v1.Kv/Put"), Some("Put"));
        assert_eq!(client_method("/flaredb.raft.v1.Join/Join"), None);
        assert_eq!(client_method("/grpc.health.v1.Health/Check"), None);
        assert_eq!(client_method("flaredb.kv.v1.Kv"), None);
    }

    #[test]
    fn grpc_timeout_header_is_parsed() {
        let parse = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            timeout_of(&headers)
        };
        assert_eq!(parse("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse("7u"), Some(Duration::from_micros(7)));
        assert_eq!(parse("99999999H"), Some(MAX_TIMEOUT));
        for garbage in ["", "m", "5", "-5m", "5x", "m5"] {
            assert_eq!(parse(garbage), None, "{garbage:?}");
        }
    }

    #[test]
    fn the_api_times_out_before_the_middleware_and_the_middleware_before_tonic() {
        for ms in [1, 20, 200, 1000, 3_600_000] {
            let timeout = Duration::from_millis(ms);
            let (service, middleware) = (shortened(timeout, 10), shortened(timeout, 20));
            assert!(service < middleware && middleware < timeout, "{ms} ms");
            assert!(timeout - service <= Duration::from_millis(20), "{ms} ms");
        }
    }

    /// Regression: a call with no deadline and an incomplete message held up to 4 MiB forever.
    #[tokio::test(start_paused = true)]
    async fn receive_timeout_ends_stalled_messages_but_not_slow_handlers() {
        let layer = ClientLayer::new(4 << 20, false, ClientBuffers::new(64 << 20));
        let put = || {
            let request = Request::builder().uri("/flaredb.kv.v1.Kv/Put");
            request.body(Body::empty()).unwrap()
        };
        type CallResult = Result<Response<Body>, std::convert::Infallible>;
        let silent = tower::service_fn(|_: Request<Body>| std::future::pending::<CallResult>());
        let started = Instant::now();
        let result = layer.layer(silent).call(put()).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), RECEIVE_TIMEOUT.as_secs());
        assert_eq!(result.headers()["grpc-status"], "4");

        let slow = tower::service_fn(|request: Request<Body>| async move {
            let state = request.extensions().get::<CallState>().unwrap();
            state.accepted.store(true, Ordering::Release);
            tokio::time::sleep(RECEIVE_TIMEOUT * 3).await;
            CallResult::Ok(Response::new(Body::empty()))
        });
        let result = layer.layer(slow).call(put()).await.unwrap();
        assert!(!result.headers().contains_key("grpc-status"));
    }

    #[test]
    fn only_decoder_errors_are_converted() {
        let large = convert_decode_error(&Status::out_of_range("found 9 bytes"), 4).unwrap();
        assert_eq!(large.reason, Reason::InvalidArgument);
        assert_eq!(large.metadata.get("limit").map(String::as_str), Some("4"));
        assert!(large.message.contains("has 9 bytes"), "{large}");
        assert!(!large.is_unknown());
        assert_eq!(convert_decode_error(&Status::unavailable("x"), 4), None);
        let ours = Error::new(Reason::Overloaded, "x").to_status(true);
        assert_eq!(convert_decode_error(&ours, 4), None);
    }
}
