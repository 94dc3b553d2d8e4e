//! Receives the eventual writes that a corrupt store has salvaged, as if another replica had relayed them.

use super::Peer;
use rdb_proto::convert::vector;
use rdb_proto::raft::salvage_reply::Received;
use rdb_proto::raft::{OriginRun, OwnWrites, PushOrigins, peer_request, peer_response};
use rdb_region::meta::members::store_id;
use rdb_runtime::error::Error;
use rdb_types::{Mode, NamespaceId, Reason, StoreId};
use tokio::time::Instant;

impl Peer {
    /// Merges the entries, and reports how many of the store's writes this replica has synced.
    pub(super) async fn receive_salvaged(
        &self,
        from: StoreId,
        writes: OwnWrites,
        deadline: Instant,
    ) -> Result<Received, Error> {
        let OwnWrites { namespace_id, origin, last_seal, entries, .. } = writes;
        let store = store_id(origin)?;
        if let Some(corruption) = self.corruption.first() {
            return Err(Error::new(Reason::Corruption, corruption));
        }
        self.barrier(deadline).await?;
        let state = self.cell.with(|it| it.namespaces.get(&NamespaceId(namespace_id)).cloned());
        let state = state.ok_or_else(|| Error::moved(self.id()))?;
        if state.mode == Mode::Strong || state.last_seal().0 != last_seal {
            // The store has written in no later period, so all later fences agree on its writes.
            let sequence = state.fences.last().map_or(0, |fence| fence.vector.get(store));
            return Ok(Received { sequence, is_sealed: true });
        }
        let runs = vec![OriginRun { namespace_id, epoch: state.epoch.0, origin, entries }];
        let push = peer_request::Body::PushOrigins(PushOrigins { runs, accepting_data: false });
        if let Ok(pushed) = self.eventual.handle(from, push)
            && let peer_response::Body::PushOrigins(reply) = pushed.await?
            && let Some(synced) = reply.vectors.first().filter(|it| it.epoch == state.epoch.0)
            && let Some(synced) = vector(&synced.vector)
        {
            return Ok(Received { sequence: synced.get(store), is_sealed: false });
        }
        Err(Error::new(Reason::ModeSwitching, "the namespace is being sealed"))
    }
}
