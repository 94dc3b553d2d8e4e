//! The ports of a store that is waiting for its id, or for the upgrade of its cluster. They answer probes, notice members that dial them, and reject everything else as not ready.

use super::grpc::Reply;
use super::http::Remote;
use crate::store::discovery::Progress;
use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::StatusCode;
use axum::routing::get;
use futures::future::BoxFuture;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::join_server::{Join, JoinServer};
use rdb_proto::raft::{Hello, HelloReply, JoinReply, JoinRequest, peer_request, peer_response};
use rdb_raft::transport::tcp::{Incoming, Listen, PeerService, TcpOptions, check_plaintext_store};
use rdb_raft::transport::{Greeting, Handshake, PeerHandler};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::permits::{Permit, Permits};
use rdb_runtime::tasks::Tasks;
use rdb_tls::{Identity, Origin, Tls};
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response};

/// The limits of the gRPC port. A probe is a few bytes, and a join request lists the declared namespaces.
const MAX_CONNECTIONS: usize = 1024;
const MAX_REQUEST_BYTES: usize = 64 << 10;

fn not_ready(progress: &watch::Receiver<Progress>) -> Error {
    let text = match progress.borrow().upgrading {
        Some(_) => {
            "this store runs a new release, and waits until all stores are restarted with it: see its log or /readyz"
        }
        None => "this store belongs to no cluster yet: see its log or /readyz",
    };
    Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied)
}

/// Decides which callers may be stores.
#[derive(Clone, Copy)]
pub(crate) struct Trust {
    pub(crate) has_tls: bool,
    pub(crate) is_insecure: bool,
}

impl Trust {
    pub(super) fn check(self, connection: Option<&Arc<Permit>>) -> Result<(), Error> {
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
        let mut reply = JoinReply { wire_version: WIRE_VERSION, ..JoinReply::default() };
        let checked = self.trust.check(request.extensions().get());
        if checked.is_ok() {
            Progress { candidate: reply.candidate, upgrading: reply.upgrading, .. } =
                self.progress.borrow().clone();
        }
        if reply.candidate.is_none() {
            reply.error =
                Some(checked.err().unwrap_or_else(|| not_ready(&self.progress)).to_wire());
        }
        Ok(Response::new(reply))
    }
}

/// Rejects every store that dials this one.
struct Stranger(watch::Receiver<Progress>);

impl Handshake for Stranger {
    fn accept(&self, hello: &Hello) -> Result<Greeting, Error> {
        let Progress { dialled_at, upgrading, upgraded_member, .. } = self.0.borrow().clone();
        // A probe does not count on a member at this address.
        if hello.to_store != 0 {
            *dialled_at.lock() = Some(Instant::now());
        }
        // This store may know no current address of the caller.
        if hello.wire_version == WIRE_VERSION
            && upgrading.is_some_and(|it| it.cluster_id == hello.cluster_id)
        {
            upgraded_member.notify_one();
        }
        // After a transient error, the caller would not try the member's other addresses.
        Err(Error { reason: Reason::Refused, ..not_ready(&self.0) })
    }

    fn hello(&self, _: StoreId) -> Hello {
        unreachable!("it dials nobody")
    }

    fn check_reply(&self, _: StoreId, _: &HelloReply) -> Result<(), Error> {
        unreachable!("it dials nobody")
    }

    fn address_of(&self, _: StoreId) -> Option<String> {
        None
    }
}

impl PeerHandler for Stranger {
    fn handle(
        &self,
        _: StoreId,
        _: RegionId,
        _: peer_request::Body,
        _: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        unreachable!("it accepts nobody")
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
    let options =
        TcpOptions { require_certificate: trust.has_tls, is_insecure, ..TcpOptions::default() };
    let stranger = Arc::new(Stranger(progress.clone()));
    let peers = PeerService::new(stranger.clone(), stranger, &options);
    let probes = JoinServer::new(Probes { progress: progress.clone(), trust });
    let routes =
        Routes::new(probes.max_decoding_message_size(MAX_REQUEST_BYTES)).into_axum_router();
    let routes = routes.fallback(async move || {
        not_ready(&progress).to_status(true).into_http::<tonic::body::Body>()
    });
    let incoming = Incoming::new(listener, Permits::new(MAX_CONNECTIONS))
        .with_tls(tls)
        .with_frames(&peers, &Tasks::system());
    let server = Server::builder().add_routes(routes.into());
    if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await
    {
        tracing::error!(%error, "the gRPC port is closed");
    }
    peers.close();
}

/// The routes of the HTTP port. The store knows no tokens yet, so only its own host sees why it waits.
pub(crate) fn http_routes(progress: watch::Receiver<Progress>, is_insecure: bool) -> Router {
    let waiting = progress.clone();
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
        .fallback(async move || super::http::Problem::rejected(not_ready(&waiting)))
}
