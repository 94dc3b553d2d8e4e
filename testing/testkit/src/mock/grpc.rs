//! The gRPC front end of a mock store.
//!
//! Dispatches by method name instead of implementing the generated traits, so a new RPC needs no
//! change here. On the wire a unary response is a stream of one message.

use super::{Act, Net, Seen, failure};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use rdb_client::Io;
use rdb_proto::kv::{self, batch_request::Op, batch_response::Result as Reply};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::{Server, server::Connected};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tonic_types::{ErrorDetails, StatusExt};
use tower::service_fn;

type HttpRequest = http::Request<tonic::body::Body>;
type HttpResponse = http::Response<tonic::body::Body>;
pub(super) type Handler =
    Arc<dyn Fn(HttpRequest) -> BoxFuture<'static, HttpResponse> + Send + Sync>;

/// The result of a server-streaming handler.
pub type Replies<R> = tonic::Result<Response<stream::BoxStream<'static, tonic::Result<R>>>>;

impl Net {
    /// Sets the handler of a unary method, such as `"ClusterStatus"`, on all stores.
    pub fn on<Q: Message + Default + 'static, R: Message + 'static>(
        &self,
        method: &'static str,
        reply: impl Fn(Q) -> tonic::Result<R> + Send + Sync + 'static,
    ) {
        self.on_stream(method, move |request| {
            Ok(stream::iter([Ok(reply(request)?)]).boxed().into())
        });
    }

    /// Sets the handler of a server-streaming method on all stores.
    pub fn on_stream<Q: Message + Default + 'static, R: Message + 'static>(
        &self,
        method: &'static str,
        reply: impl Fn(Q) -> Replies<R> + Send + Sync + 'static,
    ) {
        self.handlers.lock().insert(method, handler(reply));
    }
}

fn grpc<Q: Message + Default + 'static, R: Message + 'static>() -> Grpc<ProstCodec<R, Q>> {
    Grpc::new(ProstCodec::default())
}

fn handler<Q: Message + Default + 'static, R: Message + 'static>(
    reply: impl Fn(Q) -> Replies<R> + Send + Sync + 'static,
) -> Handler {
    let reply = Arc::new(reply);
    Arc::new(move |request| {
        let reply = reply.clone();
        let service = service_fn(move |request: Request<Q>| ready(reply(request.into_inner())));
        Box::pin(async move { grpc::<Q, R>().server_streaming(service, request).await })
    })
}

/// Converts a failure to the status that a store returns outside a batch.
pub fn status(failure: kv::Failure) -> Status {
    let metadata = HashMap::from_iter(failure.metadata);
    let mut details = ErrorDetails::with_error_info(failure.reason, "flaredb", metadata);
    if failure.retry_after_ms > 0 {
        details.set_retry_info(Some(Duration::from_millis(failure.retry_after_ms)));
    }
    Status::with_error_details(failure.code.into(), failure.message, details)
}

pub(super) async fn serve<C: Io + Connected>(
    net: Net,
    name: String,
    incoming: impl Stream<Item = std::io::Result<C>>,
) {
    let store = Store { net, name };
    let service = service_fn(move |request| store.clone().dispatch(request));
    let server = Server::builder().serve_with_incoming(service, incoming);
    server.await.unwrap();
}

#[derive(Clone)]
struct Store {
    net: Net,
    name: String,
}

impl Store {
    async fn dispatch(self, request: HttpRequest) -> Result<HttpResponse, Infallible> {
        macro_rules! unary {
            ($op:ident) => {{
                let timeout_ms = timeout_ms(&request);
                let service = service_fn(move |request: Request<_>| {
                    let reply =
                        self.clone().execute(Op::$op(request.into_inner()), timeout_ms, false);
                    async move {
                        match reply.await? {
                            Reply::$op(reply) => Ok(Response::new(reply)),
                            Reply::Failure(failure) => Err(status(failure)),
                            other => unreachable!("reply to another operation: {other:?}"),
                        }
                    }
                });
                grpc().unary(service, request).await
            }};
        }
        let method = request.uri().path().rsplit('/').next().unwrap();
        let custom = self.net.handlers.lock().get(method).cloned();
        Ok(match (custom, method) {
            (Some(handler), _) => handler(request).await,
            (_, "Get") => unary!(Get),
            (_, "Put") => unary!(Put),
            (_, "Delete") => unary!(Delete),
            (_, "CompareAndSwap") => unary!(CompareAndSwap),
            (_, "Scan") => {
                let scan = move |scan| Ok(stream::iter(self.net.state().scan(scan)).boxed().into());
                handler(scan)(request).await
            }
            (_, "Export") => {
                let export = move |it| Ok(stream::iter(self.net.state().export(it)).boxed().into());
                handler(export)(request).await
            }
            (_, "Batch") => {
                let service = service_fn(move |request| ready(self.clone().batch(request)));
                grpc().streaming(service, request).await
            }
            _ => Status::unimplemented(method).into_http(),
        })
    }

    /// Runs the operations of a stream concurrently. The first status ends the stream.
    fn batch(self, request: Request<Streaming<kv::BatchRequest>>) -> Replies<kv::BatchResponse> {
        let net = self.net.clone();
        let requests = request.into_inner().map_ok(move |mut first| {
            net.state().messages += 1;
            let rest = std::mem::take(&mut first.also);
            stream::iter([first].into_iter().chain(rest).map(Ok::<_, Status>))
        });
        let replies = requests.try_flatten().map_ok(move |request| {
            let (id, op) = (request.id, request.op.unwrap());
            let reply = self.clone().execute(op, request.timeout_ms, true);
            async move {
                let (result, also) = (Some(reply.await?), Vec::new());
                Ok(kv::BatchResponse { id, result, also })
            }
        });
        Ok(replies.try_buffer_unordered(usize::MAX).boxed().into())
    }

    async fn execute(self, op: Op, timeout_ms: u64, batched: bool) -> tonic::Result<Reply> {
        let Store { net, name } = self;
        let act =
            net.state().next_act(Seen { store: name.clone(), op: op.clone(), timeout_ms, batched });
        if matches!(act, Act::Apply | Act::ApplyAndDisconnect | Act::ApplyAndReportUnknown) {
            let reply = net.state().apply(&name, op);
            if matches!(act, Act::Apply) || matches!(reply, Reply::Failure(_)) {
                return Ok(reply);
            }
        }
        match act {
            Act::Reject(failure) => return Ok(Reply::Failure(failure)),
            Act::ApplyAndReportUnknown => {
                let unknown =
                    failure(Code::Unavailable, "OUTCOME_UNKNOWN", &[("outcome", "unknown")], 20);
                return Ok(Reply::Failure(unknown));
            }
            Act::EndStream(code) => return Err(Status::new(code, "scripted error")),
            Act::Disconnect | Act::ApplyAndDisconnect => {
                net.listeners.lock().remove(&format!("{name}:1"));
            }
            Act::Apply | Act::Hang => {}
        }
        pending().await
    }
}

fn timeout_ms(request: &HttpRequest) -> u64 {
    let timeout = request.headers()["grpc-timeout"].to_str().unwrap();
    let (number, unit) = timeout.split_at(timeout.len() - 1);
    let nanos = HashMap::from([("n", 1), ("u", 1000), ("m", 1000000), ("S", 1000000000)]);
    number.parse::<u64>().unwrap() * nanos[unit] / 1_000_000
}
