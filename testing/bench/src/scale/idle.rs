//! The CPU time and memory of idle replicas, and the failover of sleeping regions.

use super::{Args, REPLICAS, Stores, mib, poll};
use crate::host;
use rdb_client::{NamespaceOptions, PutOptions};
use rdb_testkit::Error;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The mean over the sleeping stores of the percentage of a core that they use, and of their resident MiB.
pub(super) async fn cost(stores: &Stores, duration: Duration) -> Result<(f64, f64), Error> {
    stores.wait_asleep().await?;
    let pids = stores.pids();
    let cpu_seconds = || host::cpu_time(&pids).map_or(f64::NAN, |time| time.as_secs_f64());
    let before = cpu_seconds();
    sleep(duration).await;
    let percent = (cpu_seconds() - before) / duration.as_secs_f64() * 100.0;
    let resident: u64 = stores.cluster.resident_bytes().iter().sum();
    Ok((percent / pids.len() as f64, mib(resident as f64) / pids.len() as f64))
}

pub(super) async fn measure(args: &Args) -> Result<(), Error> {
    let count = args.idle_replicas;
    for mode in [Mode::Strong, Mode::Eventual] {
        let mut stores = Stores::start(&args.server, REPLICAS as usize).await?;
        let (empty_percent, empty_mib) = cost(&stores, args.duration()).await?;
        for number in 0..count {
            // Only a split gives a store this many regions.
            let name = format!("idle-{number}");
            stores.client.create_namespace(&name, NamespaceOptions::new(mode)).await?;
            stores.client.put(&name, "key", "value", PutOptions::default()).await?;
            stores.client.set_replicas(&name, REPLICAS, false).await?;
        }
        stores.wait_settled().await?;
        let (percent, resident_mib) = cost(&stores, args.duration()).await?;
        println!(
            "{count} idle {mode} replicas: a store uses {percent:.1}% of a core ({empty_percent:.1}% without them), and {:.2} MiB for each (goals for 200: 10% and 1 MiB)",
            (resident_mib - empty_mib) / f64::from(count)
        );
        for _ in (0..args.rounds).filter(|_| mode == Mode::Strong) {
            fail_over(&mut stores).await?;
        }
    }
    Ok(())
}

/// Kills the leader of a sleeping region, and restarts it.
async fn fail_over(stores: &mut Stores) -> Result<(), Error> {
    stores.wait_asleep().await?;
    let regions = stores.wait_settled().await?;
    let region = regions.iter().rfind(|region| !region.namespaces.is_empty());
    let region = region.ok_or_else(|| Error::Harness("no region has a namespace".into()))?;
    let (leader, store) = (region.leader, region.leader as usize - 1);
    let led = regions.iter().filter(|region| region.leader == leader).count();

    let began = Instant::now();
    stores.cluster.kill(store);
    stores.client.put(&region.namespaces[0], "key", "value", PutOptions::default()).await?;
    let written_ms = began.elapsed().as_millis();
    poll("every region has a new leader", async || {
        let regions = stores.regions().await?;
        let waiting = regions.iter().filter(|it| [0, leader].contains(&it.leader)).count();
        ensure(waiting == 0, format!("{waiting} have none"))
    })
    .await?;
    println!(
        "failover of a sleeping region: written after {written_ms} ms (goal: 1000); the store's {led} regions had new leaders within {} ms",
        began.elapsed().as_millis()
    );
    stores.cluster.restart(store).await
}
