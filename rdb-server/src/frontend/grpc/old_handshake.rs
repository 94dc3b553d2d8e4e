//! Answers the call with which release 0.5.0 opens every connection to a store. Only its first message is read.
//!
//! A store that was removed can return with that release. Unless it learns of its removal, it keeps acknowledging eventual
//! writes that reach no member.
//!
//! Invariant: nothing is served here. A member gets an error that names its wire version.

use crate::cluster::Cluster;
use crate::frontend::candidate::Trust;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_raft::transport::Handshake;
use std::sync::Arc;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

pub(super) const PATH: &str = "/flaredb.raft.v1.Peer/Exchange";

/// Adds the call to `routes`.
pub(crate) fn route(routes: Routes, cluster: Arc<Cluster>, trust: Trust) -> Routes {
    let exchange = tower::service_fn(move |request: Request<Streaming<PeerRequest>>| {
        let cluster = cluster.clone();
        async move {
            trust.check(request.extensions().get()).map_err(|it| it.to_status(false))?;
            let first = request.into_inner().message().await?.unwrap_or_default();
            let body = match first.body {
                Some(peer_request::Body::Hello(hello)) if hello.wire_version < WIRE_VERSION => {
                    match cluster.accept(&hello) {
                        Ok(greeting) => peer_response::Body::Hello(greeting.reply),
                        Err(error) => peer_response::Body::Error(error.to_wire()),
                    }
                }
                _ => return Err(Status::invalid_argument("expected the Hello of release 0.5.0")),
            };
            let response = PeerResponse { id: first.id, body: Some(body) };
            Ok(Response::new(futures::stream::iter([Ok(response)])))
        }
    });
    let call = axum::routing::post(async move |request: axum::extract::Request| {
        Grpc::new(tonic_prost::ProstCodec::default()).streaming(exchange, request).await
    });
    routes.into_axum_router().route(PATH, call).into()
}
