//! The `Join` gRPC service, and its client.

use super::services::{Services, service};
use super::{Reply, accept};
use crate::store::joining::{JOIN_TIMEOUT, SendJoin};
use rdb_proto::raft::join_client::JoinClient;
use rdb_proto::raft::join_server::Join;
use rdb_proto::raft::{JoinReply, JoinRequest};
use rdb_raft::transport::tcp::{Dial, HANDSHAKE_TIMEOUT};
use std::sync::Arc;
use tonic::transport::Endpoint;
use tonic::{Request, Response};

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
                Err(status) => {
                    Err(format!("no store's gRPC port responds there ({})", explain(&status)))
                }
            }
        })
    })
}

/// Formats a status with its chain of causes, omitting tonic's uninformative "transport error".
fn explain(status: &tonic::Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let layer = error.to_string();
        if !layer.is_empty() && layer != "transport error" && !text.contains(&layer) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&layer);
        }
        cause = error.source();
    }
    if text.is_empty() { format!("{:?}", status.code()) } else { text }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_broken_connection_is_explained_by_its_cause_alone() {
        /// Mimics tonic's error, whose message omits its cause.
        #[derive(Debug, thiserror::Error)]
        #[error("transport error")]
        struct Opaque(#[source] std::io::Error);
        let mut status = tonic::Status::unavailable("tcp connect error");
        status.set_source(std::sync::Arc::new(Opaque(std::io::Error::other("refused"))));
        assert_eq!(super::explain(&status), "tcp connect error: refused");
    }
}
