//! Simulated disk timing: writes, syncs and crash points.
//!
//! This module runs a store's committer step by step in simulated time. [`MemoryEngine`] determines what a crash
//! loses, also for a store that runs on its [`Journal`].
//!
//! Invariant: a write is reported as synced only after the engine has synced it. Durability bugs are therefore
//! planted in the engine (see `bugs`).

use crate::journal::Journal;
use crate::trace::Trace;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_storage::journal::simulated::copy_of;
use rdb_storage::{CommitDriver, Family, Group, MemoryEngine, Reserve, Space, WrittenGroup};
use rdb_storage::{Engine, IoWatch, StorageError};
use rdb_types::StoreId;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A point in the write path at which a store can be made to crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Submitted, but not written.
    BeforeWrite,
    /// Written, not synced.
    BeforeSync,
    /// Synced, but not acknowledged.
    BeforeAnswer,
    /// Immediately after the acknowledgement.
    AfterAnswer,
}

impl Point {
    /// Every point, in the order in which a write group passes them.
    pub const ALL: [Point; 4] =
        [Point::BeforeWrite, Point::BeforeSync, Point::BeforeAnswer, Point::AfterAnswer];
}

/// Retry interval for a write that found the disk full.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Simulated disk space. The disk is either empty or full.
pub struct SimDiskSpace(pub Arc<Disk>);

/// The reported disk size.
const DISK_BYTES: u64 = 1 << 40;

impl Reserve for SimDiskSpace {
    fn space(&self) -> Option<Space> {
        let is_hidden = self.0.disk_settings.lock().is_over_quota;
        let free_bytes = if self.0.engine.is_full() && !is_hidden { 0 } else { DISK_BYTES };
        Some(Space { free_bytes, total_bytes: DISK_BYTES })
    }

    fn held_bytes(&self) -> u64 {
        0
    }

    fn hold(&self, _bytes: u64) -> std::io::Result<()> {
        if self.0.disk_settings.lock().is_over_quota {
            return Err(std::io::ErrorKind::QuotaExceeded.into());
        }
        // There is no reserve, so a full disk has no free space at all. This is the harder case.
        Err(std::io::ErrorKind::Unsupported.into())
    }

    fn give_up(&self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The latencies and injected faults of a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskSettings {
    /// Maximum write latency, in microseconds.
    pub write_us: u64,
    /// Maximum sync latency, in microseconds.
    pub sync_us: u64,
    /// Every sync first waits for this long, or until the setting is lowered.
    pub sync_stall: Duration,
    /// Crash the store at this point, after this many groups have passed it.
    pub stop_at: Option<(Point, u32)>,
    /// Whether allocations exceed a quota, which the free space does not show.
    pub is_over_quota: bool,
}

impl DiskSettings {
    /// A good local disk.
    pub const HEALTHY: DiskSettings = DiskSettings {
        write_us: 100,
        sync_us: 900,
        sync_stall: Duration::ZERO,
        stop_at: None,
        is_over_quota: false,
    };
}

/// The disk of one store, the same across its restarts.
pub struct Disk {
    /// The disk's contents.
    pub engine: Arc<MemoryEngine>,
    /// The same contents in a journal and its base.
    pub(crate) journal: Arc<Journal>,
    pub(crate) io: Arc<IoWatch>,
    disk_settings: Mutex<DiskSettings>,
    rng: Mutex<Xoshiro256PlusPlus>,
}

impl Disk {
    /// An empty disk.
    pub fn new(seed: u64) -> Arc<Disk> {
        let engine = Arc::new(MemoryEngine::new());
        Arc::new(Disk {
            journal: Arc::new(Journal::new(engine.clone(), seed ^ 0x10c5)),
            engine,
            io: Arc::default(),
            disk_settings: Mutex::new(DiskSettings::HEALTHY),
            rng: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
        })
    }

    /// Another disk with the synced contents of this one.
    pub(crate) fn copy(&self) -> Result<Arc<Disk>, StorageError> {
        let copy = Disk::new(self.rng.lock().random());
        copy.engine.write(&copy_of(&*self.engine.durable())?)?;
        copy.engine.sync()?;
        Ok(copy)
    }

    /// Changes the disk's settings.
    pub fn configure(&self, change: impl FnOnce(&mut DiskSettings)) {
        change(&mut self.disk_settings.lock());
    }

    /// Picks a random count between zero and the number of unsynced batches.
    pub fn some_unsynced(&self) -> usize {
        let unsynced = self.engine.unsynced_batches();
        self.rng.lock().random_range(0..=unsynced)
    }

    /// Discards the unsynced batches, except for the first `keep`.
    pub fn crash(&self, keep: usize) {
        self.journal.crash(keep, self.engine.unsynced_batches().saturating_sub(keep));
        self.engine.crash(keep);
    }

    /// Flips a bit in the `nth` value of a family.
    pub fn corrupt(&self, family: Family, nth: usize) {
        self.journal.set_corrupted(true);
        self.engine.corrupt(family, nth);
    }

    /// Restores all flipped bits.
    pub fn repair(&self) {
        self.engine.repair();
        self.journal.set_corrupted(false);
    }

    /// Sets whether reads of records fail with `EIO`.
    pub fn fail_reads(&self, fails: bool) {
        self.journal.fails_reads.store(fails, std::sync::atomic::Ordering::Relaxed);
    }

    async fn sync_delay(&self) {
        let (_in_flight, began) = (self.io.begin(), Instant::now());
        while began.elapsed() < self.disk_settings.lock().sync_stall {
            sleep(RETRY_INTERVAL).await;
        }
        self.delay(|disk_settings| disk_settings.sync_us).await;
    }

    async fn delay(&self, max_us: fn(&DiskSettings) -> u64) {
        let max_us = max_us(&self.disk_settings.lock());
        let us = self.rng.lock().random_range(0..=max_us);
        sleep(Duration::from_micros(us)).await;
    }

    /// Whether the store must crash at this point.
    fn must_crash(&self, here: Point) -> bool {
        let mut disk_settings = self.disk_settings.lock();
        match &mut disk_settings.stop_at {
            Some((point, 0)) if *point == here => {
                disk_settings.stop_at = None;
                true
            }
            Some((point, groups)) if *point == here => {
                *groups -= 1;
                false
            }
            _ => false,
        }
    }

    /// Writes a group, retrying while the disk is full, as the real committer does.
    async fn write(
        &self,
        store: StoreId,
        driver: &mut CommitDriver,
        mut group: Group,
        trace: &Trace,
    ) -> Option<WrittenGroup> {
        loop {
            match driver.try_write(group) {
                Ok(written) => return written,
                Err(rejected) => group = rejected,
            }
            trace.record(format_args!("store {store}: there is no room"));
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Writes the groups that arrive during a sync, as the real committer's second thread does, until the disk is full.
    ///
    /// Returns only if the store must crash. For half of the syncs it does nothing, because that thread may not be
    /// scheduled.
    async fn write_meanwhile(
        &self,
        driver: &mut CommitDriver,
        written_during_sync: &mut Option<WrittenGroup>,
        unwritten: &mut Option<Group>,
    ) {
        let gets_turn = self.rng.lock().random_bool(0.5);
        while gets_turn
            && unwritten.is_none()
            && let Some(group) = driver.next_group().await
        {
            match (driver.try_write(group), written_during_sync.as_mut()) {
                (Ok(Some(written)), Some(earlier)) => earlier.join(written),
                (Ok(written), None) => *written_during_sync = written,
                (Ok(None), Some(_)) => {}
                (Err(group), _) => *unwritten = Some(group),
            }
            // Callers that wait only for the write are answered first.
            self.delay(|disk_settings| disk_settings.write_us).await;
            if self.must_crash(Point::BeforeSync) {
                return;
            }
        }
        pending().await
    }

    /// Runs the committer. Calls `stop` at a crash point; the store must do nothing after that call returns.
    pub async fn drive(
        self: Arc<Self>,
        store: StoreId,
        mut driver: CommitDriver,
        trace: Trace,
        stop: impl Fn(Point),
    ) {
        let halt = async |point| {
            stop(point);
            pending::<()>().await;
        };
        let crash_if_due = async |point| {
            if self.must_crash(point) {
                halt(point).await;
            }
        };
        // Written during the last sync, which did not cover it.
        let mut written_during_sync: Option<WrittenGroup> = None;
        // Received during the last sync, but not written because the disk was full.
        let mut unwritten: Option<Group> = None;
        loop {
            let written = match written_during_sync.take() {
                Some(written) => written,
                None => {
                    if unwritten.is_none() {
                        unwritten = driver.next_group().await;
                    }
                    let Some(group) = unwritten.take() else { return };
                    crash_if_due(Point::BeforeWrite).await;
                    self.delay(|disk_settings| disk_settings.write_us).await;
                    let Some(written) = self.write(store, &mut driver, group, &trace).await else {
                        trace.record(format_args!("store {store}: a write was refused"));
                        continue;
                    };
                    written
                }
            };
            crash_if_due(Point::BeforeSync).await;
            if written.needs_sync() {
                self.journal.sync();
                self.engine.begin_sync();
                tokio::select! {
                    biased;
                    () = self.sync_delay() => {}
                    () = self.write_meanwhile(&mut driver, &mut written_during_sync, &mut unwritten) => halt(Point::BeforeSync).await,
                }
                trace.record(format_args!("store {store}: sync"));
            }
            // The driver has no await between a sync and its callbacks. To crash between them, sync the engine directly
            // and halt before the driver runs.
            if self.must_crash(Point::BeforeAnswer) {
                self.journal.sync();
                let _ = rdb_storage::Engine::sync(self.engine.as_ref());
                halt(Point::BeforeAnswer).await;
            }
            driver.sync(written);
            crash_if_due(Point::AfterAnswer).await;
        }
    }
}
