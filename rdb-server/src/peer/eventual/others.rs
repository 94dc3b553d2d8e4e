//! Asks the other replicas which writes they hold.

use super::Eventual;
use futures::future::join_all;
use rdb_proto::convert::vector;
use rdb_proto::raft::{AskSealing, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_types::{Epoch, NamespaceId, VersionVector};
use std::time::Duration;

impl Eventual {
    /// The writes of the other replicas, if all answer within `timeout`.
    pub(crate) async fn writes_of_others(
        &self,
        namespace: NamespaceId,
        epoch: Epoch,
        timeout: Duration,
    ) -> Option<VersionVector> {
        let (core, region) = (&self.0.core, self.0.region);
        let ask = AskSealing {
            namespace_id: namespace.0,
            epoch: epoch.0,
            syncs_first: true,
            ..AskSealing::default()
        };
        let call = |store| {
            core.transport.call(
                store,
                Lane::Control,
                region,
                peer_request::Body::AskSealing(ask.clone()),
                timeout,
            )
        };
        let others = core.quorum.replicas().into_iter().filter(|store| *store != core.me);
        let mut writes = VersionVector::new();
        for answer in join_all(others.map(call)).await {
            let peer_response::Body::Sealing(reply) = answer.ok()? else { return None };
            writes.join(&vector(&reply.vector)?);
        }
        Some(writes)
    }
}
