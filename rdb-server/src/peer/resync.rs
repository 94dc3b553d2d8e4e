//! Snapshot resync: fetches the region for a new replica, or one that cannot continue with its own data.
//!
//! Selects a source, downloads chunks into a spool slot, and retries on failure. The caller installs the snapshot.
//! Any replica can be the source if it has applied the required entry and needs no resync itself.

use futures::future::BoxFuture;
use rdb_proto::raft::{ReadRegion, SnapshotPiece, peer_request, peer_response};
use rdb_raft::transport::{Lane, SharedTransport, TransportError};
use rdb_raft::{SnapshotMeta, SnapshotSpool, wire};
use rdb_region::machine::{SnapshotSource, Wanted};
use rdb_runtime::disk_space::{DiskLevels, Level};
use rdb_runtime::tasks;
use rdb_types::{RegionId, StoreId};
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The timeout for one chunk.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a chunk is retried before the transfer restarts from another replica. Longer than a reconnect takes, and
/// shorter than a source keeps its snapshot.
const CHUNK_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after no replica could serve the region, or a chunk did not arrive.
const BACKOFF: Duration = Duration::from_millis(200);
/// The backoff after a snapshot did not fit on the disk. Each attempt takes up to the region's size away from all other
/// writers to this disk. It ends early once the free space has grown by an eighth.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// The store's knowledge of other replicas.
pub(crate) trait Topology: Send + Sync {
    /// The stores to ask, the likeliest first. The region's own membership will not do, since it stops at the entry that
    /// cannot be applied.
    fn sources(&self, region: RegionId) -> Vec<StoreId>;

    /// The bytes per second that a new replica may fetch. 0: no limit.
    fn move_rate(&self) -> u64;
}

/// Chooses the sources of a store's snapshots, and paces its new replicas.
pub(crate) struct Sources {
    topology: Weak<dyn Topology>,
    /// Held while a new replica downloads its snapshot.
    turn: Mutex<()>,
    /// When a replica last waited for disk space.
    lacked_space_at: parking_lot::Mutex<Option<Instant>>,
}

impl Sources {
    pub(crate) fn new(topology: Weak<dyn Topology>) -> Sources {
        Sources { topology, turn: Mutex::new(()), lacked_space_at: Default::default() }
    }

    /// Whether a replica is waiting for disk space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.lacked_space_at.lock().is_some_and(|at| at.elapsed() < 5 * BACKOFF)
    }

    fn of(&self, region: RegionId) -> Vec<StoreId> {
        self.topology.upgrade().map_or_else(Vec::new, |it| it.sources(region))
    }

    /// The time that a new replica may take for this many bytes.
    fn time_for(&self, bytes: usize) -> Duration {
        match self.topology.upgrade().map(|it| it.move_rate()) {
            None | Some(0) => Duration::ZERO,
            Some(rate) => Duration::from_secs_f64(bytes as f64 / rate as f64),
        }
    }
}

/// Fetches snapshots from other replicas.
pub(super) struct Resync {
    /// The store's sources.
    pub sources: Arc<Sources>,
    /// The region's id.
    pub region: RegionId,
    /// The transport to other stores.
    pub transport: SharedTransport,
    /// Holds the chunks until the snapshot is complete.
    pub spool: Arc<dyn SnapshotSpool>,
    /// Provides the local disk space level.
    pub disk_levels: Arc<DiskLevels>,
    /// Measures the free space.
    pub reserve: Arc<dyn rdb_storage::Reserve>,
    /// Cancels the fetch when the replica stops.
    pub stop: CancellationToken,
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl SnapshotSource for Resync {
    fn fetch(&self, wanted: Wanted, slot: RegionId) -> BoxFuture<'_, io::Result<SnapshotMeta>> {
        Box::pin(self.fetch_from_any(wanted, slot))
    }
}

impl Resync {
    /// Fetches the region into a slot of the spool, asking each store in turn until one provides it.
    ///
    /// # Errors
    /// This replica was stopped, or writing to its disk failed.
    async fn fetch_from_any(&self, wanted: Wanted, slot: RegionId) -> io::Result<SnapshotMeta> {
        let free_bytes =
            || self.reserve.space().map_or(0, |it| it.free_bytes + self.reserve.held_bytes());
        // The time and the free space after a snapshot that did not fit.
        let (mut was_logged, mut too_large) = (false, None::<(Instant, u64)>);
        loop {
            too_large.take_if(|(at, free)| {
                at.elapsed() >= NO_SPACE_BACKOFF || free_bytes() > *free + *free / 8
            });
            for source_store in self.sources.of(self.region) {
                if too_large.is_some() || self.disk_levels.local() != Level::Normal {
                    *self.sources.lacked_space_at.lock() = Some(Instant::now());
                    if !std::mem::replace(&mut was_logged, true) {
                        tracing::warn!(
                            region = self.region.0,
                            "a snapshot resync is waiting for disk space; the region is not served here until it completes"
                        );
                    }
                    break;
                }
                let fetched = tokio::select! {
                    biased;
                    () = self.stop.cancelled() => return Err(io::Error::other("the store is stopped")),
                    fetched = self.fetch_from(source_store, wanted, slot) => fetched,
                };
                match fetched {
                    Ok(Ok(meta)) => return Ok(meta),
                    Ok(Err(why)) => tracing::debug!(
                        region = self.region.0,
                        donor = source_store.get(),
                        why,
                        "could not fetch a snapshot from this source"
                    ),
                    // The partial download is deleted with its file, and there may be space later.
                    Err(error) if is_full(&error) => {
                        tracing::warn!(
                            region = self.region.0,
                            %error,
                            again_s = NO_SPACE_BACKOFF.as_secs(),
                            "the resync snapshot does not fit on the disk; the region is not served here until space is freed"
                        );
                        too_large = Some((Instant::now(), free_bytes()));
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return Err(io::Error::other("the store is stopped")),
                () = tokio::time::sleep(BACKOFF) => {}
            }
        }
    }

    /// Downloads a snapshot from one source. `Ok(Err)` means that the source cannot provide it.
    async fn fetch_from(
        &self,
        source_store: StoreId,
        wanted: Wanted,
        slot: RegionId,
    ) -> io::Result<Result<SnapshotMeta, String>> {
        let (index, first) = match wanted {
            Wanted::Through(index) => (index, false),
            Wanted::First(index) => (index, true),
        };
        let _turn = if first { Some(self.sources.turn.lock().await) } else { None };
        let mut spooled = self.spool.create(slot)?;
        let (mut id, mut offset) = (String::new(), 0);
        let mut last_chunk_at = Instant::now();
        loop {
            let read = ReadRegion { min_index: index, snapshot_id: id.clone(), offset, first };
            let piece = match self.request_chunk(source_store, read).await {
                Ok(piece) => piece,
                // The source keeps the snapshot for a while, and can resend its last chunk.
                Err(TransportError::Unreachable { .. } | TransportError::NoAnswer { .. })
                    if offset > 0 && last_chunk_at.elapsed() < CHUNK_RETRY_TIMEOUT =>
                {
                    tokio::time::sleep(BACKOFF).await;
                    continue;
                }
                Err(error) => return Ok(Err(error.to_string())),
            };
            let pause =
                if first { self.sources.time_for(piece.data.len()) } else { Duration::ZERO };
            if !pause.is_zero() {
                tokio::time::sleep_until(last_chunk_at + pause).await;
            }
            last_chunk_at = Instant::now();
            let Some(meta) = &piece.meta else {
                return Ok(Err("it names no snapshot".to_owned()));
            };
            if piece.offset != offset || (offset > 0 && meta.snapshot_id != id) {
                return Ok(Err("it returned the wrong chunk".to_owned()));
            }
            id.clone_from(&meta.snapshot_id);
            offset += piece.data.len() as u64;
            let final_meta = match wire::snapshot_meta(meta) {
                _ if !piece.done => None,
                Ok(meta) if meta.last_log_id.is_none_or(|last| last.index < index) => {
                    return Ok(Err("it ends too early".to_owned()));
                }
                Ok(meta) => Some(meta),
                Err(error) => return Ok(Err(error.to_string())),
            };
            let data = piece.data;
            // The final sync may flush gigabytes.
            let written = tasks::blocking(move || -> io::Result<_> {
                spooled.append(&data)?;
                let Some(meta) = final_meta else {
                    return Ok(ControlFlow::Continue(spooled));
                };
                spooled.finish()?;
                Ok(ControlFlow::Break(meta))
            });
            match written.await?? {
                ControlFlow::Continue(unfinished) => spooled = unfinished,
                ControlFlow::Break(meta) => return Ok(Ok(meta)),
            }
        }
    }

    async fn request_chunk(
        &self,
        source_store: StoreId,
        read: ReadRegion,
    ) -> Result<SnapshotPiece, TransportError> {
        let request = peer_request::Body::ReadRegion(read);
        let reply = self.transport.call(source_store, Lane::Bulk, self.region, request, TIMEOUT);
        match reply.await {
            Ok(peer_response::Body::RegionPiece(piece)) => Ok(piece),
            Ok(_) => Err(TransportError::NoAnswer {
                to: source_store,
                why: "unexpected response".to_owned(),
            }),
            Err(error) => Err(error),
        }
    }
}
