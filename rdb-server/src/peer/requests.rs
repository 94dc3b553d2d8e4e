//! Serves other stores' requests to this replica.

use super::Peer;
use super::strong::Proposer;
use futures::future::BoxFuture;
use prost::Message;
use rdb_proto::raft::{self, command_outcome, peer_request, peer_response};
use rdb_region::layout::eventual as eventual_layout;
use rdb_runtime::error::Error;
use rdb_storage::Family;
use rdb_types::{NamespaceId, Reason, StoreId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

impl Peer {
    /// Handles a request from another store. The request is queued by the time this returns.
    pub fn handle(
        self: &Arc<Self>,
        from: StoreId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        self.wake_for(&request);
        if let peer_request::Body::Append(append) = &request {
            self.quorum.record_leader_contact(from, Duration::from_millis(append.quorum_age_ms));
            if !self.log.agrees(append) {
                // The process will exit; see `monitor`.
                let message = format!(
                    "region {} has a divergent history on this store; stopping the store",
                    self.id()
                );
                let rejection = Error::new(Reason::Refused, message).with("region", self.id());
                return Box::pin(std::future::ready(Err(rejection)));
            }
        }
        if let peer_request::Body::TransferLeader(transfer) = &request
            && transfer.to == u64::from(self.me.get())
            && self.abstains()
        {
            let declined = raft::TransferLeaderReply { accepted: false };
            let declined = peer_response::Body::TransferLeader(declined);
            return Box::pin(std::future::ready(Ok(declined)));
        }
        if let Some(rejection) = self.reject_if_no_space(&request) {
            return Box::pin(std::future::ready(Err(rejection)));
        }
        let request = match self.inbound.handle(from, request) {
            Ok(response) => return response,
            Err(request) => request,
        };
        let deadline = Instant::now() + timeout;
        let peer = Arc::clone(self);
        let request = match self.eventual.handle(from, request) {
            Ok(response) => return response,
            Err(request) => request,
        };
        Box::pin(async move {
            match request {
                peer_request::Body::ReadRegion(read) => {
                    let piece = peer.serve_snapshot(from, read).await?;
                    Ok(peer_response::Body::RegionPiece(piece))
                }
                peer_request::Body::RemoveConflicts(remove) => {
                    peer.remove_conflicts(remove, deadline).await?;
                    let is_retired = peer.cell().with(|it| it.retired.contains(&peer.me));
                    let reply = raft::RemoveConflictsReply { is_retired };
                    Ok(peer_response::Body::RemoveConflicts(reply))
                }
                peer_request::Body::MoveLeader(raft::MoveLeader { to_store }) => {
                    let accepted = peer.transfer_leader(StoreId::new(to_store.into())).await?;
                    Ok(peer_response::Body::TransferLeader(raft::TransferLeaderReply { accepted }))
                }
                peer_request::Body::Salvage(writes) => peer
                    .receive_salvaged(from, writes, deadline)
                    .await
                    .map(peer_response::Body::Salvaged),
                peer_request::Body::ReadIndex(request) => {
                    let index = peer.reads.serve(from, request, deadline).await?;
                    Ok(peer_response::Body::ReadIndex(raft::ReadIndexReply { index }))
                }
                peer_request::Body::Write(write) => {
                    let results = peer.write_strong(write.ops, true, deadline).await?;
                    Ok(peer_response::Body::Write(raft::WriteForwardReply { results }))
                }
                peer_request::Body::Propose(propose) => {
                    let outcome =
                        peer.queue.command(propose.command, true, Proposer::Here, deadline).await?;
                    let outcome = raft::CommandOutcome { outcome: Some(outcome) };
                    Ok(peer_response::Body::Propose(raft::ProposeReply {
                        outcome: outcome.encode_to_vec().into(),
                    }))
                }
                _ => {
                    Err(Error::new(Reason::Unimplemented, "this store does not know that request"))
                }
            }
        })
    }

    /// Removes writes from the conflict log. Quarantined writes, and all entries of a strong namespace, are removed
    /// through Raft. Conflicts that this replica detected in an eventual namespace are removed locally.
    async fn remove_conflicts(
        &self,
        remove: raft::RemoveConflicts,
        deadline: Instant,
    ) -> Result<(), Error> {
        let _no_copy = self.conflict_copy.read().await;
        let (region, namespace) = (self.home(), NamespaceId(remove.namespace_id));
        self.check_holds(namespace)?;
        let is_strong = self.is_strong(namespace);
        let mut rows = Vec::new();
        for row in &remove.rows {
            let lists = [eventual_layout::quarantined, eventual_layout::unreported];
            let keys =
                lists.map(|list| list(region, namespace, Timestamp(row.timestamp), &row.key));
            let [listed, unreported] = keys.map(|key| self.engine.get(Family::Conflicts, &key));
            if listed?.is_some() || unreported?.is_some() || is_strong {
                rows.push(row.clone());
            }
        }
        if !rows.is_empty() {
            let remove = raft::RemoveQuarantined { namespace_id: namespace.0, rows };
            let command =
                raft::Command { kind: Some(raft::command::Kind::RemoveQuarantined(remove)) };
            if let command_outcome::Outcome::Error(error) = self.command(command, deadline).await? {
                return Err(Error::from_wire(error));
            }
        }
        if is_strong {
            return Ok(());
        }
        let rows = remove.rows.into_iter();
        let rows = rows.map(|row| (row.key, Timestamp(row.timestamp))).collect();
        self.eventual.remove_conflicts(namespace, rows).await
    }
}
