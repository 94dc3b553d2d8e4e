//! Moves quarantined writes to the shards that hold their keys.
//!
//! A store that missed a split reports its writes to the parent, because that is the replica that it has. The parent's leader
//! passes them on. So does the leader of a child that has split meanwhile.
//!
//! Invariant: a write leaves a shard's list only after another shard has committed it. Both steps are idempotent.

use super::StoreCore;
use super::membership::STEP_TIMEOUT;
use crate::peer::Peer;
use rdb_proto::raft::{self, ConflictPosition, ConflictRow, NamespaceRow, command};
use rdb_region::meta::{MetaState, shards};
use rdb_region::quarantine;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::element::user_key;
use rdb_types::{NamespaceId, Reason, RegionId};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A list is read again after this even if its size is the same, because one write may have replaced another.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The size limit of the rows in one log entry, which one row may exceed.
const ENTRY_BYTES: usize = 512 << 10;

impl StoreCore {
    /// Never returns.
    pub(super) async fn move_quarantined_writes(&self) {
        // The size of each list when it last had nothing to move, and the time.
        let mut checked = BTreeMap::<RegionId, (_, Instant)>::new();
        loop {
            checked.retain(|_, (_, at)| at.elapsed() < RECHECK_INTERVAL);
            let (tables, mut has_moved) = (self.namespaces.tables(), false);
            for (peer, row) in self.shards(&tables) {
                let id = NamespaceId(row.id);
                let size = peer.cell().with(|it| Some(it.namespaces.get(&id)?.quarantined));
                if !peer.quorum().is_leader()
                    || size.is_none_or(|size| size.rows == 0)
                    || checked.get(&peer.id()).is_some_and(|(known, _)| *known == size)
                {
                    continue;
                }
                match self.move_page(&tables, &peer, row).await {
                    Ok(true) => has_moved = true,
                    Ok(false) => drop(checked.insert(peer.id(), (size, Instant::now()))),
                    Err(error) => {
                        tracing::debug!(region = peer.id().0, %error, "could not move quarantined writes to their shard yet");
                    }
                }
            }
            if !has_moved {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether there was anything to move.
    async fn move_page(
        &self,
        tables: &MetaState,
        peer: &Peer,
        parent: &NamespaceRow,
    ) -> Result<bool, Error> {
        let region = self.regions().require(peer.id())?;
        let list = (peer.home(), NamespaceId(parent.id));
        let (view, end) = (self.engine.snapshot_without_logs(), region.end(list.1));
        let page =
            tasks::blocking(move || quarantine::beyond(view.as_ref(), list, &end, ENTRY_BYTES));
        let page =
            page.await.map_err(|error| Error::new(Reason::NotReady, error.to_string()))??;
        if page.is_empty() {
            return Ok(false);
        }
        let (mut by_shard, mut moved) = (BTreeMap::new(), Vec::new());
        for write in page {
            let key = Bound::Included(user_key(&write.key));
            let shard =
                tables.last_shard(shards::root_id(parent), key, |it| !shards::is_pending(it));
            // The map may not show the split yet.
            if let Some(shard) = shard.filter(|shard| shard.id != parent.id) {
                by_shard.entry(shard.id).or_insert((shard, Vec::new())).1.push(write);
            }
        }
        for (shard, writes) in by_shard.into_values() {
            if self.quarantine_in(tables, shard, writes.clone()).await {
                let position =
                    |it: ConflictRow| ConflictPosition { timestamp: it.timestamp, key: it.key };
                moved.extend(writes.into_iter().map(position));
            }
        }
        if moved.is_empty() {
            return Err(Error::new(Reason::NotReady, "no leader of their shards accepted them"));
        }
        let remove = raft::RemoveQuarantined { namespace_id: parent.id, rows: moved };
        let deadline = Instant::now() + STEP_TIMEOUT;
        region.propose(command::Kind::RemoveQuarantined(remove), deadline).await.map(|()| true)
    }

    /// Offers writes to each replica of a shard. Returns whether its leader has committed them.
    async fn quarantine_in(
        &self,
        tables: &MetaState,
        shard: &NamespaceRow,
        rows: Vec<ConflictRow>,
    ) -> bool {
        let bound_bytes = self.conflict_bound(shard.policies.as_ref());
        let writes =
            raft::QuarantineWrites { namespace_id: shard.id, rows, bound_bytes, is_restore: false };
        self.stores()
            .offer(
                tables,
                RegionId(shard.region_id),
                command::Kind::QuarantineWrites(writes),
                STEP_TIMEOUT,
            )
            .await
    }
}
