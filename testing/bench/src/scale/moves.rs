//! The write pause of a split and of a move, and the data that moves when a store joins.

use super::{Args, REPLICAS, Stores, VALUE_BYTES, ZONES, is_settled, mib, poll, zone};
use rdb_client::{NamespaceOptions, PutOptions};
use rdb_load::Generator;
use rdb_proto::placement::RegionInfo;
use rdb_testkit::Error;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between the timed writes.
const PACE: Duration = Duration::from_millis(2);
/// Writes continue for this long after a change, while the stores finish it.
const AFTERMATH: Duration = Duration::from_secs(1);

impl Stores {
    /// Writes one key at a time while `change` runs. Returns the milliseconds of the slowest write.
    pub(super) async fn slowest_write_ms(
        &self,
        namespace: &str,
        change: impl Future<Output = Result<(), Error>>,
    ) -> Result<f64, Error> {
        let is_done = Cell::new(false);
        let change = async {
            change.await?;
            sleep(AFTERMATH).await;
            is_done.set(true);
            Ok::<(), Error>(())
        };
        let write = async {
            let mut slowest = Duration::ZERO;
            while !is_done.get() {
                let began = Instant::now();
                self.client.put(namespace, "timed", "value", PutOptions::default()).await?;
                slowest = slowest.max(began.elapsed());
                sleep(PACE).await;
            }
            Ok::<Duration, Error>(slowest)
        };
        let (slowest, ()) = tokio::try_join!(write, change)?;
        Ok(slowest.as_secs_f64() * 1000.0)
    }

    /// Waits until a namespace's region has settled and passes `is_expected`.
    async fn region_where(
        &self,
        namespace: &str,
        is_expected: impl Fn(&RegionInfo) -> bool,
    ) -> Result<RegionInfo, Error> {
        poll(&format!("the region of {namespace} has changed"), async || {
            let mut regions = self.regions().await?;
            regions.retain(|region| region.namespaces.iter().any(|name| name == namespace));
            match &regions[..] {
                [region] if is_settled(region) && is_expected(region) => Ok(region.clone()),
                _ => Err(format!("{regions:?}")),
            }
        })
        .await
    }
}

pub(super) async fn measure_pauses(args: &Args) -> Result<(), Error> {
    let stores = Stores::start(&args.server, REPLICAS as usize).await?;
    for round in 0..args.rounds {
        let name = format!("split-{round}");
        stores.client.create_namespace(&name, NamespaceOptions::new(Mode::Strong)).await?;
        let callers = vec![stores.namespace(&name); super::CALLERS];
        Generator::new(args.keys, VALUE_BYTES).preload(callers).await?;
        let unchanged_ms = stores.slowest_write_ms(&name, async { Ok(()) }).await?;
        let split = async {
            stores.client.set_replicas(&name, REPLICAS, false).await?;
            stores.region_where(&name, |region| region.replicas == REPLICAS).await.map(drop)
        };
        let pause_ms = stores.slowest_write_ms(&name, split).await?;
        println!(
            "split: the slowest write took {pause_ms:.0} ms, and {unchanged_ms:.0} ms before it (goal: 100)"
        );
    }
    drop(stores);

    let stores = Stores::start(&args.server, 2 * ZONES).await?;
    let spread = stores.fill(1, &Generator::new(args.keys, VALUE_BYTES)).await?;
    let name = &*spread.0[0].name;
    for role in ["follower", "leader"].repeat(args.rounds.into()) {
        let region = stores.region_where(name, |_| true).await?;
        let from = region.voters.iter().find(|id| (**id == region.leader) == (role == "leader"));
        let from = *from.ok_or_else(|| Error::Harness(format!("no {role} in {region:?}")))?;
        // The other store of its zone.
        let to = (from - 1 + ZONES as u32) % (2 * ZONES as u32) + 1;
        let moved = async {
            stores.client.move_replica(region.id, from, to).await?;
            stores.region_where(name, |region| !region.stores.contains(&from)).await.map(drop)
        };
        let pause_ms = stores.slowest_write_ms(name, moved).await?;
        println!("move of a {role}: the slowest write took {pause_ms:.0} ms (goal: 100)");
    }
    Ok(())
}

/// The stores of the regions with a fixed number of replicas, as (region, store, bytes).
fn replicas(regions: &[RegionInfo]) -> impl Iterator<Item = (u64, u32, u64)> {
    let placed = regions.iter().filter(|region| region.replicas == REPLICAS);
    placed.flat_map(|region| region.stores.iter().map(|store| (region.id, *store, region.bytes)))
}

pub(super) async fn measure_join(args: &Args) -> Result<(), Error> {
    let mut stores = Stores::start(&args.server, 2 * ZONES).await?;
    stores.fill(args.regions, &Generator::new(args.keys, VALUE_BYTES)).await?;
    let before = stores.wait_settled().await?;
    // Its zone holds one copy of everything, and will have three stores.
    let share = replicas(&before).map(|(.., bytes)| bytes).sum::<u64>() / u64::from(REPLICAS) / 3;

    let (began, zone) = (Instant::now(), zone(stores.cluster.len()));
    let flags = [args.server.args(), vec!["--zone", &zone]].concat();
    let joined = stores.cluster.join(0, &flags)?;
    stores.cluster.wait_ready(joined).await?;
    let known = RefCell::new(BTreeSet::from_iter(replicas(&before).map(|it| (it.0, it.1))));
    let (moves, moved_bytes, changed_at) = (Cell::new(0), Cell::new(0), Cell::new(Instant::now()));
    poll("no more replicas move", async || {
        let regions = stores.regions().await?;
        let earlier = known.replace(replicas(&regions).map(|it| (it.0, it.1)).collect());
        for (.., bytes) in replicas(&regions).filter(|it| !earlier.contains(&(it.0, it.1))) {
            moves.set(moves.get() + 1);
            moved_bytes.set(moved_bytes.get() + bytes);
        }
        if earlier != *known.borrow() || !regions.iter().all(is_settled) {
            changed_at.set(Instant::now());
        }
        let is_quiet = changed_at.get().elapsed().as_secs() >= args.quiet_seconds.into();
        ensure(is_quiet, format!("{} have moved", moves.get()))
    })
    .await?;
    println!(
        "a seventh store joins: {} replicas of {:.1} MiB moved in {:.0} s, {:.2} times its share (goal: 1.2), then none for {} s",
        moves.get(),
        mib(moved_bytes.get() as f64),
        (changed_at.get() - began).as_secs_f64(),
        moved_bytes.get() as f64 / share as f64,
        args.quiet_seconds
    );
    Ok(())
}
