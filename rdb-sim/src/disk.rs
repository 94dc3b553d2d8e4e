//! Simulated disk timing: writes, syncs and crash points.
//!
//! This module runs a store's committer step by step in simulated time. [`MemoryEngine`] determines what a crash
//! loses.
//!
//! Invariant: a write is reported as synced only after the engine has synced it. Durability bugs are therefore
//! planted in the engine (see `bugs`).

use crate::trace::Trace;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_storage::{CommitDriver, Group, MemoryEngine, Reserve, Space, WrittenGroup};
use rdb_types::StoreId;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A point in the write path at which a store can be made to crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Handed over, not written.
    BeforeWrite,
    /// Written, not synced.
    BeforeSync,
    /// Synced, and nobody was told.
    BeforeAnswer,
    /// Everybody was told, and nothing else has happened yet.
    AfterAnswer,
}

impl Point {
    /// Every point, in the order in which a group of writes comes by.
    pub const ALL: [Point; 4] =
        [Point::BeforeWrite, Point::BeforeSync, Point::BeforeAnswer, Point::AfterAnswer];
}

/// Between two tries of a write for which there was no room.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// Simulated disk space. The disk is either empty or full.
pub struct SimDiskSpace(pub Arc<MemoryEngine>);

/// How large a disk is said to be.
const DISK_BYTES: u64 = 1 << 40;

impl Reserve for SimDiskSpace {
    fn space(&self) -> Option<Space> {
        let free_bytes = if self.0.is_full() { 0 } else { DISK_BYTES };
        Some(Space { free_bytes, total_bytes: DISK_BYTES })
    }

    fn held_bytes(&self) -> u64 {
        0
    }

    fn hold(&self, _bytes: u64) -> std::io::Result<()> {
        // A disk that is full is so to the last byte: the harder case.
        Err(std::io::ErrorKind::Unsupported.into())
    }

    fn give_up(&self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The latencies and injected faults of a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskSettings {
    /// How long a write takes, in microseconds, at most.
    pub write_us: u64,
    /// How long a sync takes, in microseconds, at most.
    pub sync_us: u64,
    /// Stop the store at this point, after so many groups that came by it.
    pub stop_at: Option<(Point, u32)>,
}

impl DiskSettings {
    /// A good local disk.
    pub const HEALTHY: DiskSettings = DiskSettings { write_us: 100, sync_us: 900, stop_at: None };
}

/// The disk of one store, the same across its restarts.
pub struct Disk {
    /// What it holds.
    pub engine: Arc<MemoryEngine>,
    orders: Mutex<DiskSettings>,
    chance: Mutex<Xoshiro256PlusPlus>,
}

impl Disk {
    /// An empty disk.
    pub fn new(seed: u64) -> Arc<Disk> {
        Arc::new(Disk {
            engine: Arc::new(MemoryEngine::new()),
            orders: Mutex::new(DiskSettings::HEALTHY),
            chance: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
        })
    }

    /// Changes what is ordered.
    pub fn order(&self, change: impl FnOnce(&mut DiskSettings)) {
        change(&mut self.orders.lock());
    }

    /// A random number of the batches that a crash could lose.
    pub fn some_unsynced(&self) -> usize {
        let unsynced = self.engine.unsynced_batches();
        self.chance.lock().random_range(0..=unsynced)
    }

    async fn take(&self, most_us: fn(&DiskSettings) -> u64) {
        let most_us = most_us(&self.orders.lock());
        let us = self.chance.lock().random_range(0..=most_us);
        sleep(Duration::from_micros(us)).await;
    }

    /// Whether the store stops here.
    fn stops(&self, here: Point) -> bool {
        let mut orders = self.orders.lock();
        match &mut orders.stop_at {
            Some((point, 0)) if *point == here => {
                orders.stop_at = None;
                true
            }
            Some((point, groups)) if *point == here => {
                *groups -= 1;
                false
            }
            _ => false,
        }
    }

    /// Waits for room, as a store's own committer does.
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
                Err(back) => group = back,
            }
            trace.note(format_args!("store {store}: there is no room"));
            sleep(TRY_AGAIN).await;
        }
    }

    /// Writes what comes while a sync is under way, as the second thread of a real committer does, until there is no room.
    /// Ends only where the store stops. During every other sync it does nothing: that thread may not get its turn.
    async fn write_meanwhile(
        &self,
        driver: &mut CommitDriver,
        behind: &mut Option<WrittenGroup>,
        held: &mut Option<Group>,
    ) {
        let gets_turn = self.chance.lock().random_bool(0.5);
        while gets_turn
            && held.is_none()
            && let Some(group) = driver.next_group().await
        {
            match (driver.try_write(group), behind.as_mut()) {
                (Ok(Some(written)), Some(earlier)) => earlier.join(written),
                (Ok(written), None) => *behind = written,
                (Ok(None), Some(_)) => {}
                (Err(group), _) => *held = Some(group),
            }
            // Whoever waited for the write alone is answered first.
            self.take(|orders| orders.write_us).await;
            if self.stops(Point::BeforeSync) {
                return;
            }
        }
        pending().await
    }

    /// Does the committer's work. `stop` is called when the store is to stop at a point; nothing of the
    /// store goes on after it returns.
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
        let meet = async |point| {
            if self.stops(point) {
                halt(point).await;
            }
        };
        // Written during the last sync, which did not cover it.
        let mut behind: Option<WrittenGroup> = None;
        // Taken during the last sync, and there was no room for it.
        let mut held: Option<Group> = None;
        loop {
            let written = match behind.take() {
                Some(written) => written,
                None => {
                    if held.is_none() {
                        held = driver.next_group().await;
                    }
                    let Some(group) = held.take() else { return };
                    meet(Point::BeforeWrite).await;
                    self.take(|orders| orders.write_us).await;
                    let Some(written) = self.write(store, &mut driver, group, &trace).await else {
                        trace.note(format_args!("store {store}: a write was refused"));
                        continue;
                    };
                    written
                }
            };
            meet(Point::BeforeSync).await;
            if written.needs_sync() {
                self.engine.begin_sync();
                tokio::select! {
                    biased;
                    () = self.take(|orders| orders.sync_us) => {}
                    () = self.write_meanwhile(&mut driver, &mut behind, &mut held) => halt(Point::BeforeSync).await,
                }
                trace.note(format_args!("store {store}: sync"));
            }
            // Between a sync and its answer there is no await in a driver: the crash comes before the
            // callbacks by coming before the sync that is made all the same.
            if self.stops(Point::BeforeAnswer) {
                let _ = rdb_storage::Engine::sync(self.engine.as_ref());
                halt(Point::BeforeAnswer).await;
            }
            driver.sync(written);
            meet(Point::AfterAnswer).await;
        }
    }
}
