//! Keeps the conflicts that only a leaving replica lists.
//!
//! Replicas detect conflicts by themselves, so their logs differ. Before a leader removes one, it adds the rows that its own log
//! lacks to the replicated list. That step is idempotent.

use super::StoreCore;
use super::membership::STEP_TIMEOUT;
use crate::peer::Peer;
use rdb_proto::raft::{self, ConflictRow, command, peer_request, peer_response};
use rdb_raft::transport::{Lane, TransportError};
use rdb_region::eventual::conflicts;
use rdb_runtime::error::Error;
use rdb_types::{Epoch, NamespaceId, Reason, StoreId, Timestamp};
use tokio::time::Instant;

impl StoreCore {
    /// The size limit of a conflict log with these policies, by this store's disk.
    pub(super) fn conflict_bound(&self, policies: Option<&raft::Policies>) -> u64 {
        let available_bytes = self.manager.context().disk_levels.available_bytes();
        rdb_region::eventual::conflicts::bound_bytes(
            policies.map_or(0, |it| it.conflict_log_bytes),
            available_bytes,
        )
    }

    /// Each page has its own timeout.
    pub(super) async fn keep_conflicts_of(&self, peer: &Peer, store: StoreId) -> Result<(), Error> {
        let (tables, region) = (self.namespaces.tables(), self.regions().require(peer.id())?);
        let sealed: Vec<_> = peer.cell().with(|summary| {
            let open = summary.namespaces.iter().filter(|(_, state)| state.closed.is_none());
            open.map(|(id, state)| (*id, state.last_seal())).filter(|it| it.1 > Epoch(0)).collect()
        });
        for (namespace, last_seal) in sealed {
            let mut after = None;
            loop {
                let _no_removal = peer.conflict_copy.write().await;
                let Some(page) = self.conflicts_at(peer, store, namespace, after).await? else {
                    break;
                };
                // The seal that retired the store made the earlier rows final. Later ones are between the remaining stores.
                let rows = page
                    .rows
                    .into_iter()
                    .filter(|row| !row.quarantined && row.sequence > 0 && row.epoch < last_seal.0);
                let is_missing = |row: &ConflictRow| {
                    let own = conflicts::read(
                        self.engine.as_ref(),
                        peer.home(),
                        namespace,
                        Timestamp(row.timestamp),
                        &row.key,
                    );
                    !matches!(own, Ok(Some(_)))
                };
                // Without `from_backup`, replicas would list them as quarantined.
                let rows = Vec::from_iter(
                    rows.filter(is_missing).map(|row| ConflictRow { from_backup: true, ..row }),
                );
                if !rows.is_empty() {
                    let policies = tables
                        .namespaces_in(peer.id())
                        .find(|row| row.id == namespace.0)
                        .and_then(|row| row.policies.as_ref());
                    let bound_bytes = self.conflict_bound(policies);
                    let writes = raft::QuarantineWrites {
                        namespace_id: namespace.0,
                        rows,
                        bound_bytes,
                        is_restore: false,
                    };
                    region
                        .propose(
                            command::Kind::QuarantineWrites(writes),
                            Instant::now() + STEP_TIMEOUT,
                        )
                        .await?;
                }
                after = page.last.filter(|_| page.more);
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reads a page of a replica's conflict log. Returns `None` if the log is corrupt, which must not prevent the removal.
    async fn conflicts_at(
        &self,
        peer: &Peer,
        store: StoreId,
        namespace: NamespaceId,
        after: Option<raft::ConflictPosition>,
    ) -> Result<Option<raft::ReadConflictsReply>, Error> {
        let read = raft::ReadConflicts {
            namespace_id: namespace.0,
            limit: u32::MAX,
            after,
            ..Default::default()
        };
        match self
            .regions()
            .call(
                store,
                Lane::Bulk,
                peer.id(),
                peer_request::Body::ReadConflicts(read),
                STEP_TIMEOUT,
            )
            .await
        {
            Ok(peer_response::Body::ReadConflicts(page)) => Ok(Some(page)),
            Ok(_) => Err(Error::new(Reason::NotReady, "unexpected response")),
            Err(TransportError::Refused(error)) if error.reason == Reason::Corruption => Ok(None),
            Err(error) => Err(Error::new(Reason::NotReady, error.to_string())),
        }
    }
}
