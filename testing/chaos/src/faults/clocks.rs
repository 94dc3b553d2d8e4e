//! Skews one store's wall clock with libfaketime, makes it jump, and restores it.
//!
//! The monotonic clock is not affected. Version timestamps must neither decrease nor run ahead of
//! real time.

use super::{Context, Fault, Injected, Step, millis};
use crate::testbed::{STORES, Testbed};
use rdb_client::{ClientOptions, PutOptions};
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::process::faketime_env;
use rdb_testkit::rng::Rng;
use rdb_testkit::security;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// Clock offsets in libfaketime's syntax.
const OFFSETS: [&str; 8] = ["+0.5", "-0.5", "+30", "-30", "+1h", "-1h", "+10y", "-10y"];

/// The most that timestamps may advance beyond the elapsed time. It is twice `max_clock_skew`, because the earlier
/// leader may have been behind and the current one may be ahead.
const MAX_DRIFT_MS: i64 = 1_000;

pub(super) struct Clocks {
    store: usize,
    /// The offset at startup, and the offset after the jump.
    offsets: [&'static str; 2],
    lasts: Duration,
}

impl Clocks {
    pub(super) fn new(rng: &mut Rng) -> Clocks {
        Clocks {
            store: rng.below(STORES as u64) as usize,
            offsets: [*rng.one_of(&OFFSETS), *rng.one_of(&OFFSETS)],
            lasts: millis(rng, 5000, 9000),
        }
    }

    /// The offset file, which libfaketime rereads every second.
    fn file(&self, cluster: &Testbed) -> PathBuf {
        cluster.dir().join(format!("clock-{}", self.store + 1))
    }

    fn set(&self, cluster: &Testbed, offset: &str) -> Result<(), Error> {
        let file = self.file(cluster);
        // Replace the file atomically, so that libfaketime never reads a partial one.
        let new = file.with_extension("new");
        fs::write(&new, format!("{offset}\n"))
            .and_then(|()| fs::rename(&new, &file))
            .map_err(|error| Error::because(file.display(), error))
    }
}

/// Writes a key and returns the physical time of its version, in milliseconds. The low 22 bits are the counter (12) and
/// the store id (10). `None` if the write failed; the workload checks availability.
async fn timestamp_ms(cluster: &Testbed) -> Option<i64> {
    let client = security::client(ClientOptions::new(cluster.endpoints())).ok()?;
    let options = PutOptions::default().with_timeout(Duration::from_secs(3));
    let put = client.put("default", "probe", "x", options).await.ok()?;
    i64::try_from(put.version >> 22).ok()
}

impl Fault for Clocks {
    fn plan(&self) -> String {
        format!(
            "store {} restarts with its clock skewed by {}, which jumps to {}, and back",
            self.store + 1,
            self.offsets[0],
            self.offsets[1]
        )
    }

    fn possible(&self, _: &Testbed) -> Result<(), String> {
        match faketime_env(&[]) {
            Some(_) => Ok(()),
            None => Err("libfaketime is not installed (Debian: libfaketime)".to_owned()),
        }
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let leader = ctx.cluster.leader_of(DATA).await?;

            self.set(ctx.cluster, self.offsets[0])?;
            let file = self.file(ctx.cluster).display().to_string();
            let env = faketime_env(&[
                ("FAKETIME_TIMESTAMP_FILE", &file),
                ("FAKETIME_CACHE_DURATION", "1"),
            ]);
            let at = Instant::now();
            ctx.cluster.kill(self.store);
            ctx.cluster.node_mut(self.store).set_env(env.unwrap_or_default());
            ctx.cluster.launch(self.store)?;
            Ok(Injected { at, description: format!("the leader was store {}", leader + 1) })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            ctx.cluster.wait_ready(self.store).await?;
            tokio::time::sleep(self.lasts / 3).await;
            // Try to transfer leadership to the skewed store.
            let (before, began) = (timestamp_ms(ctx.cluster).await, Instant::now());
            let leader = ctx.cluster.leader_of(DATA).await?;
            let client = ctx.cluster.client_of(leader);
            let id = ctx.cluster.node(self.store).id();
            let asked = client.transfer_leader(DATA, id).await;
            tokio::time::sleep(self.lasts / 6).await;
            self.set(ctx.cluster, self.offsets[1])?;
            tokio::time::sleep(self.lasts / 2).await;
            self.set(ctx.cluster, "+0")?;
            tokio::time::sleep(self.lasts / 4).await;
            let now = timestamp_ms(ctx.cluster).await;
            let led = match asked {
                Ok(_) => "it was made the leader, too".to_owned(),
                Err(error) => format!("it was not made the leader: {error}"),
            };
            let (Some(before), Some(now)) = (before, now) else {
                return Ok(led);
            };
            let passed_ms = began.elapsed().as_millis() as i64;
            let beyond_ms = now - before - passed_ms;
            if beyond_ms > MAX_DRIFT_MS || now < before {
                return Err(Error::Broken(format!(
                    "{led}; timestamps drifted {beyond_ms:+} ms from real time"
                )));
            }
            Ok(format!("{led}; timestamps followed real time ({beyond_ms:+} ms)"))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move {
            ctx.cluster.kill(self.store);
            ctx.cluster.node_mut(self.store).set_env(Vec::new());
            ctx.cluster.launch(self.store)
        })
    }
}
