//! Measures strong `GET` and `SET` on one store whose data is ten times its cache. The files stay in the page cache.

use super::{System, Testbed};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD};
use crate::target::LOADERS;
use crate::valkey::callers;
use rdb_load::{Generator, Load, Workload};
use rdb_testkit::Error;

/// The store's `storage.memory`, and the block cache of [`crate::valkey::SMALL_KVROCKS`].
pub(super) const MEMORY_MIB: u64 = 64;

pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let suite = testbed.suite;
    // Fewer --elements than the default shorten the run.
    let bytes = 10 * (MEMORY_MIB << 20) * suite.types.elements.min(1_000_000) / 1_000_000;
    let keys = (bytes / u64::from(suite.value_bytes)).max(1);
    let generator = Generator::new(keys, suite.value_bytes as usize);
    for System { servers, addrs } in testbed.systems() {
        let connection = callers(addrs[0], 0, 1).await?.remove(0);
        let loaded = generator.preload(vec![connection; 4 * LOADERS]).await;
        loaded.map_err(|error| Error::because(format!("cannot fill {}", servers.name), error))?;
        host::wait_idle(&servers.pids, SETTLE_AFTER_PRELOAD).await;
    }
    for (name, workload) in [("GET", Workload::Get), ("SET", Workload::Put)] {
        let name = format!("{name} among {keys} keys, {MEMORY_MIB} MiB of cache");
        for round in suite.rounds.each() {
            for System { servers, addrs } in testbed.systems() {
                let callers = callers(addrs[0], 0, testbed.driver.connections).await?;
                let load = Load { workload, duration: suite.rounds.duration(), rate: None };
                let measuring = async { Ok(generator.measure(callers, load).await) };
                record.sample(round, &name, &servers.name, servers, measuring).await?;
            }
        }
    }
    Ok(())
}
