//! Monitors this store's free disk space several times a second.
//!
//! Publishes and logs the level, allocates and releases the reserve, and asks the engine to reclaim the space of
//! deleted data. The policy is in [`rdb_runtime::disk_space`].
//!
//! Invariant: nothing here waits for the committer, which may itself be waiting for space.

use super::StoreCore;
use crate::peer_manager::PeerManager;
use futures::FutureExt;
use rdb_runtime::disk_space::{self, Action, Level, SpaceMonitor};
use rdb_runtime::error::Ending;
use rdb_runtime::tasks::blocking;
use rdb_storage::{Committer, DataDir, Reserve, Space};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval between free space checks. The amount written in one interval must be small compared with the reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between samples of the store's file sizes, for its status.
const FILE_SIZE_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before retrying a failed allocation of the reserve.
const RESERVE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Writes that stall this long despite free space will not resume. RocksDB checks every five seconds, and then has to
/// flush.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);
/// Free space that counts as sufficient. On a disk less than twice this size, half of the disk does.
const ENOUGH_FREE_BYTES: u64 = 256 << 20;
/// The minimum pause after a reclaim, which also lasts at least `BACKOFF_FACTOR` times the reclaim's duration. A
/// reclaim rewrites much data for a few deletes.
const BACKOFF: Duration = Duration::from_secs(5);
const BACKOFF_FACTOR: u32 = 5;

impl StoreCore {
    /// Spawns the disk monitoring tasks.
    pub(super) fn monitor_disk(&self) {
        // A `--recover` that was killed may have left one.
        self.data_dir.iter().for_each(DataDir::discard_staged_checkpoint);
        let path = self.data_dir.as_ref().map(|it| it.path().to_owned());
        let mut disk_monitor = DiskMonitor {
            manager: self.manager.clone(),
            committer: self.committer.clone(),
            reserve: self.manager.context().reserve.clone(),
            monitor: SpaceMonitor::default(),
            last_logged: (Level::Normal, false),
            hold_after: Instant::now(),
            is_over_quota: false,
            stuck_since: None,
            reclaim: Reclaim::default(),
            checkpoints_in: path.filter(|it| DataDir::last_checkpoint(it).is_some()),
        };
        self.tasks.spawn_vital(async move {
            loop {
                disk_monitor.check().await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        // A separate task, because it reads the whole directory and the reserve cannot wait for that.
        let manager = self.manager.clone();
        self.tasks.spawn_vital(async move {
            loop {
                let manager = manager.clone();
                if blocking(move || manager.sample_disk()).await.is_err() {
                    return;
                }
                tokio::time::sleep(FILE_SIZE_INTERVAL).await;
            }
        });
    }
}

/// Releases the reserve of an earlier process if there is not enough space to open the database otherwise.
///
/// # Errors
/// The file system returned an error.
pub(crate) fn free_space_to_start(reserve: &dyn Reserve, reserve_bytes: u64) -> io::Result<()> {
    let (space, held) = (reserve.space(), reserve.held_bytes());
    // Opening replays the journal or the write-ahead log into SST files. The reserve is allocated again once there is space.
    match SpaceMonitor::default().look(space, held, false, reserve_bytes) {
        (Level::Normal, Action::Keep | Action::Hold(_)) => Ok(()),
        _ => reserve.give_up(),
    }
}

fn exceeds_quota(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::QuotaExceeded)
}

struct DiskMonitor {
    manager: Arc<PeerManager>,
    committer: Committer,
    reserve: Arc<dyn Reserve>,
    monitor: SpaceMonitor,
    /// The level and stall state that were last logged.
    last_logged: (Level, bool),
    hold_after: Instant,
    /// Whether a disk quota leaves no space for the reserve. The free space does not show the quota of a user or a group.
    is_over_quota: bool,
    /// The time since which writes have stalled despite free space.
    stuck_since: Option<Instant>,
    reclaim: Reclaim,
    /// The data directory, while it has a checkpoint from before a recovery.
    checkpoints_in: Option<PathBuf>,
}

impl DiskMonitor {
    async fn check(&mut self) {
        let reserve = self.reserve.clone();
        let sampled =
            blocking(move || (reserve.is_removed(), reserve.space(), reserve.held_bytes()));
        // The runtime is shutting down.
        let Ok((removed, space, held)) = sampled.await else {
            return;
        };
        let context = self.manager.context();
        if removed {
            let why = "the data directory was removed under the running store: further acknowledged writes would be lost. Bring the directory back; only a single-store cluster can start over with an empty one";
            tracing::error!("{why}");
            let _ = context.fatal.send(Some(why.to_owned().into()));
            return;
        }
        let stalled = self.committer.is_stalled();
        let (level, action) = self.monitor.look(space, held, stalled, context.reserve_bytes);
        let level = if self.is_over_quota { level.max(Level::AlmostFull) } else { level };
        context.disk_levels.set_own(level, stalled, space, held);
        self.log_change(level, stalled, space, held);
        self.check_stuck_writes(stalled, space).await;
        match action {
            Action::Keep => {}
            Action::GiveUp => {
                let reserve = self.reserve.clone();
                match blocking(move || reserve.give_up()).await {
                    Ok(Ok(())) => tracing::warn!(
                        held_bytes = held,
                        "released the disk reserve for deletes and compactions"
                    ),
                    Ok(Err(error)) => tracing::error!(%error, "could not release the disk reserve"),
                    Err(_) => {}
                }
            }
            Action::Hold(bytes) if Instant::now() >= self.hold_after => {
                let reserve = self.reserve.clone();
                let result = blocking(move || reserve.hold(bytes)).await;
                self.is_over_quota = result.as_ref().is_ok_and(exceeds_quota);
                match result {
                    Ok(Ok(())) => tracing::info!(held_bytes = bytes, "disk reserve allocated"),
                    Ok(Err(error)) => {
                        self.hold_after = Instant::now() + RESERVE_RETRY_DELAY;
                        tracing::warn!(%error, "could not allocate the disk reserve: deletes will fail if other programs fill the disk");
                    }
                    Err(_) => {}
                }
            }
            Action::Hold(_) => {}
        }
        if level != Level::Normal {
            if let Some(path) = self.checkpoints_in.take() {
                tracing::warn!("deleting the checkpoints for --recover --undo, to free disk space");
                if let Ok(Err(error)) = blocking(move || DataDir::delete_checkpoints(&path)).await {
                    tracing::warn!(%error, "could not delete a checkpoint");
                }
            }
            let submitted = self.committer.stats().submissions;
            self.reclaim.start_if_due(&self.manager, submitted);
        }
    }

    /// Requests a restart if writes stay stalled after space was freed. RocksDB does not recover by itself from every
    /// error that a full disk can cause. The measures against those errors are no guarantee, so this is the last
    /// resort.
    async fn check_stuck_writes(&mut self, stalled: bool, space: Option<Space>) {
        let reserve_bytes = self.manager.context().reserve_bytes;
        let enough_bytes = space.filter(|_| stalled).and_then(|space| {
            let kept = disk_space::kept_bytes(reserve_bytes, space.total_bytes);
            let enough_bytes = kept.max(ENOUGH_FREE_BYTES.min(space.total_bytes / 2));
            (space.free_bytes >= enough_bytes).then_some(enough_bytes)
        });
        let Some(enough_bytes) = enough_bytes else {
            self.stuck_since = None;
            return;
        };
        let since = *self.stuck_since.get_or_insert_with(Instant::now);
        if since.elapsed() > STUCK_TIMEOUT {
            self.stuck_since = None;
            let reserve = self.reserve.clone();
            let probe =
                blocking(move || reserve.hold(enough_bytes).and_then(|()| reserve.give_up()));
            if probe.await.as_ref().is_ok_and(exceeds_quota) {
                return tracing::warn!(
                    needed_bytes = enough_bytes,
                    "the disk quota is exceeded: raise it"
                );
            }
            let why = "the disk was full, and the database did not resume after space was freed: start the store again; nothing acknowledged is lost";
            tracing::error!("{why}");
            let _ = self
                .manager
                .context()
                .fatal
                .send(Some(Ending { why: why.to_owned(), again: true }));
        }
    }

    fn log_change(&mut self, level: Level, stalled: bool, space: Option<Space>, held_bytes: u64) {
        if std::mem::replace(&mut self.last_logged, (level, stalled)) == (level, stalled) {
            return;
        }
        let free_bytes = space.map(|space| space.free_bytes);
        let reserve_bytes = space.map(|space| {
            disk_space::kept_bytes(self.manager.context().reserve_bytes, space.total_bytes)
        });
        match level {
            Level::Normal => tracing::info!(
                free_bytes,
                held_bytes,
                reserve_bytes,
                "disk space is available again"
            ),
            Level::AlmostFull => tracing::warn!(
                free_bytes,
                held_bytes,
                reserve_bytes,
                "the disk is full: this store rejects new data; deletes and reads continue"
            ),
            Level::Full => tracing::warn!(
                free_bytes,
                held_bytes,
                reserve_bytes,
                waiting = stalled,
                "the disk is full and its reserve is used: replication from other stores is also paused"
            ),
        }
    }
}

/// Reclaims the space of deleted data while the disk is full.
#[derive(Default)]
struct Reclaim {
    /// Cancelled with the store. The engine works on its own thread, which shutdown would otherwise wait for.
    stop: CancelOnDrop,
    /// The running reclaim, which returns its end time, and its start time.
    in_flight: Option<(JoinHandle<Instant>, Instant)>,
    /// The committer's submission count when the last reclaim started.
    submitted: Option<u64>,
    backoff_until: Option<Instant>,
}

#[derive(Default)]
struct CancelOnDrop(CancellationToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Reclaim {
    fn start_if_due(&mut self, manager: &Arc<PeerManager>, submitted: u64) {
        if let Some((mut task, began)) = self.in_flight.take() {
            let Some(ended) = (&mut task).now_or_never() else {
                self.in_flight = Some((task, began));
                return;
            };
            // It may have ended long ago: the task is not polled while the disk has space.
            let ended = ended.unwrap_or_else(|_| Instant::now());
            let backoff = ((ended - began) * BACKOFF_FACTOR).max(BACKOFF);
            self.backoff_until = Some(ended + backoff);
        }
        let is_backing_off = self.backoff_until.is_some_and(|until| Instant::now() < until);
        if is_backing_off || self.submitted == Some(submitted) {
            return;
        }
        self.submitted = Some(submitted);
        let task = rdb_runtime::tasks::spawn_vital(reclaim(manager.clone(), self.stop.0.clone()));
        self.in_flight = Some((task, Instant::now()));
    }
}

async fn reclaim(manager: Arc<PeerManager>, stop: CancellationToken) -> Instant {
    let began = Instant::now();
    // The logs still hold deleted data.
    let logs = manager.peers();
    futures::future::join_all(logs.iter().map(|peer| peer.shorten_log())).await;
    let engine = manager.context().engine.clone();
    // No handle on the store is kept while the engine works.
    drop((logs, manager));
    match blocking(move || engine.reclaim(&|| stop.is_cancelled())).await {
        Ok(Ok(())) => tracing::info!(
            took_ms = began.elapsed().as_millis() as u64,
            "reclaimed the space of deleted data"
        ),
        Ok(Err(error)) => {
            tracing::warn!(%error, "could not reclaim the space of deleted data yet");
        }
        Err(_) => {}
    }
    Instant::now()
}
