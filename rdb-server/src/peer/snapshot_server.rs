//! Serves snapshots to replicas that resync ([`super::resync`]).
//!
//! Keeps one frozen snapshot for each requester, which reads it in chunks.
//!
//! # Invariants
//!
//! - A served snapshot is synced and includes the requested entry, or the one that adds the requester.
//! - A replica that is waiting for a resync serves no snapshot.

use super::Peer;
use parking_lot::Mutex;
use rand::Rng;
use rdb_proto::raft;
use rdb_raft::{Snapshot, SnapshotData, SnapshotReader, wire};
use rdb_region::RegionState;
use rdb_region::owned;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A snapshot that another replica is downloading in chunks.
pub(super) struct ServedSnapshot {
    id: String,
    meta: raft::SnapshotMeta,
    reader: Arc<Mutex<SnapshotReader>>,
    /// The time of the last chunk request.
    last_request_at: Instant,
}

/// How long an unread snapshot is kept. While it exists, compaction cannot remove the data that it references.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(60);

/// The size limit of a chunk, which one record may exceed.
const CHUNK_BYTES: usize = 1 << 20;

impl ServedSnapshot {
    /// Prepares a snapshot for serving. `new_replica_of` is the region, if this is a new replica's first snapshot.
    fn of(
        snapshot: Option<Snapshot>,
        new_replica_of: Option<&raft::RegionDescriptor>,
    ) -> Result<Option<ServedSnapshot>, Error> {
        let Some(Snapshot { snapshot: SnapshotData::Frozen(mut frozen), meta }) = snapshot else {
            return Ok(None);
        };
        if let Some(descriptor) = new_replica_of {
            let state = RegionState::load(descriptor.clone(), frozen.view())?;
            let ranges = owned::local(&state, frozen.view())?;
            frozen = frozen.with_ranges(ranges, tasks::random().next_u64());
        }
        let id = frozen.id().to_owned();
        Ok(Some(ServedSnapshot {
            meta: wire::snapshot_meta_to_wire(&meta, &id),
            reader: Arc::new(Mutex::new(frozen.reader())),
            id,
            last_request_at: Instant::now(),
        }))
    }

    async fn read(&self, offset: u64) -> Result<Option<raft::SnapshotPiece>, Error> {
        let (reader, meta) = (self.reader.clone(), self.meta.clone());
        let piece =
            tasks::blocking(move || reader.lock().read(offset, tasks::threshold(CHUNK_BYTES)))
                .await
                .map_err(|error| Error::new(Reason::NotReady, error.to_string()))??;
        Ok(piece.map(|piece| raft::SnapshotPiece {
            meta: Some(meta),
            offset: piece.offset,
            data: piece.data,
            done: piece.done,
        }))
    }
}

impl Peer {
    /// Drops the snapshots that are no longer being read.
    pub(super) fn drop_abandoned_snapshots(&self) {
        // If the lock is held, a snapshot is being read.
        if let Ok(mut served_snapshots) = self.served_snapshots.try_lock() {
            served_snapshots
                .retain(|_, served| served.last_request_at.elapsed() <= ABANDON_TIMEOUT);
        }
    }

    /// Serves one chunk of a region snapshot to a replica that is resyncing.
    pub(super) async fn serve_snapshot(
        &self,
        to: StoreId,
        read: raft::ReadRegion,
    ) -> Result<raft::SnapshotPiece, Error> {
        let refuse = |why: &str| {
            let text = format!("cannot serve a snapshot of region {}: {why}", self.id());
            Error::new(Reason::NotReady, text).with("region", self.id())
        };
        let (applied, needs_resync) =
            self.cell.with(|summary| (summary.applied_index, summary.resync_reason.is_some()));
        if needs_resync || applied < read.min_index {
            return Err(refuse("this replica has not caught up itself"));
        }
        if read.first && !self.cell.with(|summary| summary.members().all.contains(&to)) {
            return Err(refuse("the requester is not a learner here yet"));
        }
        let mut served_snapshots = self.served_snapshots.lock().await;
        if read.snapshot_id.is_empty() {
            let snapshot = self.raft.snapshot().await.map_err(|error| refuse(&error.message))?;
            served_snapshots.remove(&to);
            let served = ServedSnapshot::of(snapshot, read.first.then(|| self.descriptor()))?;
            served_snapshots.extend(served.map(|served| (to, served)));
        }
        let Some(served) = served_snapshots
            .get_mut(&to)
            .filter(|served| read.snapshot_id.is_empty() || served.id == read.snapshot_id)
        else {
            return Err(refuse("another snapshot transfer has started"));
        };
        served.last_request_at = Instant::now();
        // The snapshot is kept after its last chunk, which may be lost and requested again.
        let piece = served.read(read.offset).await?;
        piece.ok_or_else(|| refuse("no chunk starts at that offset"))
    }
}
