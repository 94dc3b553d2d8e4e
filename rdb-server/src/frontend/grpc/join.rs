//! The `Join` gRPC service, and its client.

use super::services::{Services, service};
use super::{Reply, accept};
use crate::store::joining::{JOIN_TIMEOUT, SendJoin};
use rdb_proto::raft::join_client::JoinClient;
use rdb_proto::raft::join_server::Join;
use rdb_proto::raft::{JoinReply, JoinRequest};
use rdb_raft::transport::grpc::{Dial, HANDSHAKE_TIMEOUT, explain};
use std::sync::Arc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response};

service!(impl Join for Services {

    async fn join(services: &Services, request: Request<JoinRequest>) -> Reply<JoinReply> {
        let (context, request) = accept(request);
        Ok(Response::new(services.api().members.join(&context, request).await))
    }
});

/// Sends join requests over connections from `dial`.
pub fn join_client(dial: Arc<dyn Dial>) -> SendJoin {
    Box::new(move |address, request| {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint =
            endpoint.map(|it| it.connect_timeout(HANDSHAKE_TIMEOUT).timeout(JOIN_TIMEOUT));
        let channel = endpoint.map(|endpoint| dial.channel(&endpoint));
        Box::pin(async move {
            let mut client = JoinClient::new(channel.map_err(|error| error.to_string())?);
            match client.join(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) if status.code() == Code::Unimplemented => {
                    Err("that store's release cannot add members: upgrade all stores first"
                        .to_owned())
                }
                Err(status) => {
                    Err(format!("no store's gRPC port responds there ({})", explain(&status)))
                }
            }
        })
    })
}
