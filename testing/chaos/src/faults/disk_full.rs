//! Fills one store's disk. The store must keep running and serving reads, and must catch up once
//! space is freed.
//!
//! A store preallocates space, so the fault writes large values until that is used up.

use super::{Context, Fault, Injected, Step, millis};
use crate::testbed::{STORES, Testbed};
use rdb_client::{ClientOptions, PutOptions, ReadOptions};
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::rng::Rng;
use rdb_testkit::security;
use std::time::Duration;
use tokio::time::Instant;

/// The size of one incompressible value.
const VALUE_BYTES: usize = 256 << 10;
/// The number of bytes to write: more than a store preallocates.
const FILL_BYTES: usize = 160 << 20;
/// The time limit for writing `FILL_BYTES` bytes.
const FILL_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) struct DiskFull {
    store: usize,
    rng: Rng,
    lasts: Duration,
}

impl DiskFull {
    pub(super) fn new(rng: &mut Rng) -> DiskFull {
        DiskFull {
            store: rng.below(STORES as u64) as usize,
            rng: Rng::new(rng.draw()),
            lasts: millis(rng, 3000, 8000),
        }
    }
}

impl DiskFull {
    fn value(&mut self) -> Vec<u8> {
        let words = (0..VALUE_BYTES / 8).map(|_| self.rng.draw().to_le_bytes());
        words.flatten().collect()
    }

    fn still_runs(&self, ctx: &mut Context<'_>) -> Result<(), Error> {
        let running = ctx.cluster.node_mut(self.store).check_running();
        running.map_err(|error| error.within("with a full disk"))
    }
}

impl Fault for DiskFull {
    fn plan(&self) -> String {
        let (store, lasts) = (self.store + 1, self.lasts);
        format!("the disk of store {store} is full for {lasts:.1?}")
    }

    fn possible(&self, cluster: &Testbed) -> Result<(), String> {
        match cluster.disks() {
            Ok(_) => Ok(()),
            Err(why) => Err(format!("no small disk: {why}")),
        }
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let leader = ctx.cluster.leader_of(DATA).await?;
            let at = Instant::now();
            if let Ok(disks) = ctx.cluster.disks() {
                disks.fill(ctx.cluster.host_of(self.store))?;
            }
            Ok(Injected { at, description: format!("the leader was store {}", leader + 1) })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            // Write through the other stores, because this one may hang.
            let mut endpoints = ctx.cluster.endpoints();
            endpoints.remove(self.store);
            let writer = security::client(ClientOptions::new(endpoints))?;
            let (began, mut written) = (Instant::now(), 0);
            while began.elapsed() < self.lasts
                || (written < FILL_BYTES && began.elapsed() < FILL_TIMEOUT)
            {
                // Overwrite a few keys, so that the live data stays small.
                let key = format!("large/{}", written / VALUE_BYTES % 8);
                let options = PutOptions::default().with_timeout(Duration::from_secs(2));
                let value = self.value();
                // The workload checks write availability.
                let _ = writer.put("default", key, value, options).await;
                written += VALUE_BYTES;
                self.still_runs(ctx)?;
            }
            let client = ctx.cluster.client_of(self.store);
            match client.get("default", "probe", ReadOptions::stale()).await {
                Ok(_) => Ok(format!("it still serves reads {} MiB later", written >> 20)),
                Err(error) => Err(Error::Broken(format!(
                    "store {} fails reads while its disk is full: {error}",
                    self.store + 1
                ))),
            }
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move {
            if let Ok(disks) = ctx.cluster.disks() {
                disks.empty(ctx.cluster.host_of(self.store))?;
            }
            // The store may have just exited, which takes a moment to detect.
            tokio::time::sleep(Duration::from_millis(300)).await;
            self.still_runs(ctx)
        })
    }
}
