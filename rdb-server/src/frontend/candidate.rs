//! The ports of a store that is waiting for its id. They answer probes, notice members that dial them, and reject everything else as not ready.

use super::grpc::Reply;
use super::http::Remote;
use crate::store::discovery::Progress;
use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::StatusCode;
use axum::routing::get;
use rdb_proto::raft::join_server::{Join, JoinServer};
use rdb_proto::raft::{JoinReply, JoinRequest, peer_server};
use rdb_raft::transport::grpc::{Incoming, Listen, PROBE_HEADER, check_plaintext_store};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::permits::{Permit, Permits};
use rdb_tls::{Identity, Origin, Tls};
use rdb_types::Reason;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response};

/// The limits of the gRPC port. A probe is a few bytes, and a join request lists the declared namespaces.
const MAX_CONNECTIONS: usize = 1024;
const MAX_REQUEST_BYTES: usize = 64 << 10;

fn not_ready() -> Error {
    Error::new(Reason::NotReady, "this store belongs to no cluster yet: see its log or /readyz")
        .outcome(Outcome::NotApplied)
}

/// Decides which callers may be stores.
#[derive(Clone, Copy)]
struct Trust {
    has_tls: bool,
    is_insecure: bool,
}

impl Trust {
    fn check(self, connection: Option<&Arc<Permit>>) -> Result<(), Error> {
        let origin = connection.and_then(|permit| permit.origin()).map(Arc::as_ref);
        match origin.and_then(Origin::identity) {
            Some(Identity::Store(_)) => Ok(()),
            _ if self.has_tls => {
                Err(Error::permission_denied("probing needs a store's certificate"))
            }
            _ => check_plaintext_store(origin, self.is_insecure),
        }
    }
}

struct Probes {
    progress: watch::Receiver<Progress>,
    trust: Trust,
}

#[tonic::async_trait]
impl Join for Probes {
    async fn join(&self, request: Request<JoinRequest>) -> Reply<JoinReply> {
        let checked = self.trust.check(request.extensions().get());
        let candidate =
            checked.and_then(|()| self.progress.borrow().candidate.clone().ok_or_else(not_ready));
        let error = candidate.as_ref().err().map(Error::to_wire);
        Ok(Response::new(JoinReply { candidate: candidate.ok(), error, ..JoinReply::default() }))
    }
}

/// Serves the gRPC port until `stop` is cancelled, which also closes its connections.
pub async fn serve_grpc<L: Listen>(
    listener: L,
    tls: Option<Arc<Tls>>,
    is_insecure: bool,
    progress: watch::Receiver<Progress>,
    stop: CancellationToken,
) {
    let trust = Trust { has_tls: tls.is_some(), is_insecure };
    let dialled_at = progress.borrow().dialled_at.clone();
    let probes = JoinServer::new(Probes { progress, trust });
    let routes =
        Routes::new(probes.max_decoding_message_size(MAX_REQUEST_BYTES)).into_axum_router();
    let routes = routes.fallback(async move |request: axum::extract::Request| {
        let service = request.uri().path().split('/').nth(1);
        if service == Some(peer_server::SERVICE_NAME)
            && !request.headers().contains_key(PROBE_HEADER)
            && trust.check(request.extensions().get()).is_ok()
        {
            *dialled_at.lock() = Some(Instant::now());
        }
        not_ready().to_status(true).into_http::<tonic::body::Body>()
    });
    let incoming = Incoming::new(listener, Permits::new(MAX_CONNECTIONS)).with_tls(tls);
    let server = Server::builder().add_routes(routes.into());
    if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await
    {
        tracing::error!(%error, "the gRPC port is closed");
    }
}

/// The routes of the HTTP port. The store knows no tokens yet, so only its own host sees why it waits.
pub(crate) fn http_routes(progress: watch::Receiver<Progress>, is_insecure: bool) -> Router {
    let readyz = async move |ConnectInfo(remote): ConnectInfo<Remote>| {
        let why = match is_insecure || remote.origin.is_loopback() {
            true => progress.borrow().why.clone(),
            false => "failed; the log gives details".to_owned(),
        };
        (StatusCode::SERVICE_UNAVAILABLE, format!("[-] cluster: {why}\n"))
    };
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .fallback(async || super::http::Problem::rejected(not_ready()))
}
