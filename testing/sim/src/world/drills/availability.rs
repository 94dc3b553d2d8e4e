//! Faults of one store that the clients of others must not notice.

use super::{FOR_GOOD_MS, KEYS, WAKES, World, get, put};
use crate::client::CALL_TIMEOUT;
use crate::outages::Outage;
use crate::steps::Step;
use crate::workload::audit::failed_at;
use crate::workload::jobs::run;
use crate::workload::keys::QUIET;
use futures::future::try_join_all;
use rdb_storage::{Family, KeyRange, View};
use rdb_types::{GlobalKey, Mode, NamespaceId, StoreId};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;
use tokio::time::timeout;

const FAILS_OVER: &str = "sleeping regions fail over";
const SEAMLESS: &str = "graceful restarts give no errors";
const AVOIDED: &str = "corrupted replicas are avoided";
const SPLITS: &str = "splits keep eventual writes available";

impl World {
    /// Another leader must take over, although no client asks for anything.
    pub(super) async fn fail_sleeping_leader(&mut self) -> Option<()> {
        let region = self.operator.region_of(QUIET)?;
        let is_asleep = |world: &World| {
            let replicas = world.operator.replicas(region);
            (replicas.len() >= 3 && replicas.iter().all(|(_, it)| it.report().is_asleep))
                .then_some(())
                .ok_or(())
        };
        // A region with an eventual namespace or a key that expires may stay awake.
        if self.poll((0, 4_000), is_asleep).await?.is_err() {
            return Some(());
        }
        let (leader, _) = self.operator.leader(region)?;
        let fault = if self.options.seed.is_multiple_of(2) { Outage::Crash } else { Outage::Mute };
        self.outages.begin(fault, &[leader], FOR_GOOD_MS);
        let successor = |it: &World| {
            it.operator.leader(region).filter(|(store, _)| *store != leader).map(drop).ok_or(())
        };
        let has_successor = self.poll((0, 3_000), successor).await?.is_ok();
        self.expect(
            FAILS_OVER,
            has_successor,
            format!("region {region} has no new leader after {fault:?} of store {leader}"),
        )?;
        self.counts.add(WAKES);
        self.heal().await;
        self.during(sleep(Duration::from_millis(100))).await
    }

    pub(super) async fn restart_in_turn(&mut self) -> Option<()> {
        let name = "restarted";
        self.create(
            name,
            if self.options.seed.is_multiple_of(3) { Mode::Strong } else { Mode::Eventual },
        )
        .await?;
        let (holders, others) = self.holders(name)?;
        let store = self.pick(if others.is_empty() { &holders } else { &others });
        let operator = self.operator.clone();
        for victim in holders.into_iter().filter(|it| *it != store) {
            self.during(sleep(Duration::from_secs(2))).await?;
            let (process, is_over) = (operator.process(victim)?, Cell::new(false));
            let restart = async {
                sleep(Duration::from_millis(30)).await;
                process.shut_down().await;
                sleep(Duration::from_millis(100)).await;
                is_over.set(true);
            };
            let clients = ["SET a 1", "GET a", "HSET h f 1"].map(async |job| {
                while !is_over.get() {
                    match operator.net.call(store, CALL_TIMEOUT * 2, run(name, job)).await {
                        Err(error) if !error.disconnected => {
                            return Err(format!(
                                "while store {victim} restarted, {}",
                                failed_at(store, job)(error)
                            ));
                        }
                        _ => {}
                    }
                }
                Ok(())
            });
            self.require(SEAMLESS, async {
                futures::future::join(try_join_all(clients), restart).await.0.map(drop)
            })
            .await?;
        }
        self.during(sleep(Duration::from_secs(1))).await
    }

    pub(super) async fn corrupt_serving_replica(&mut self) -> Option<()> {
        let name = "corrupted";
        self.create(name, Mode::Eventual).await?;
        let store = self.pick(&self.holders(name)?.1);
        let first = self.call(store, || get(name, KEYS[0])).await?;
        self.expect(
            AVOIDED,
            first.is_ok(),
            format!("a read of a healthy namespace got {first:?}"),
        )?;
        let victim = StoreId::new(first.ok()?.receipt?.store_id.into())?;
        let key = GlobalKey::new(
            NamespaceId(self.operator.tables().namespace(name)?.id),
            KEYS[0].as_bytes(),
        );
        let disk = self.stores[&victim].disk.clone();
        let nth = disk
            .engine
            .scan(Family::Data, &KeyRange::all(), false)
            .flatten()
            .position(|(it, _)| it == key.as_bytes())?;
        disk.corrupt(Family::Data, nth);
        self.corrupted.insert(victim);
        let read = self.call(store, || get(name, KEYS[0])).await?;
        self.expect(
            AVOIDED,
            read.is_ok(),
            format!("with store {victim} corrupted, store {store} answered {read:?}"),
        )?;
        self.heal().await;
        self.during(sleep(Duration::from_secs(1))).await
    }

    /// A split is requested while a replica's links fail on and off. They fail again as soon as a seal begins.
    pub(super) async fn split_in_partition(&mut self) -> Option<()> {
        let name = "divided";
        self.create(name, Mode::Eventual).await?;
        let ((mut holders, _), region) = (self.holders(name)?, self.operator.region_of(name)?);
        let leader = self.operator.leader(region)?.0;
        holders.retain(|it| *it != leader);
        let victim = self.pick(&holders);
        self.during(self.outages.clone().inject(Outage::Isolate, &[victim], 3_000)).await?;
        let seal = timeout(Duration::from_secs(3), self.steps.next(Step::Seal, region));
        self.split(name).await?;
        self.during(seal).await?.ok();
        self.outages.begin(Outage::Isolate, &[victim], FOR_GOOD_MS);
        let written = self.call(victim, || put(name, KEYS[1], 2)).await?;
        self.expect(SPLITS, written.is_ok(), format!("store {victim} answered {written:?}"))?;
        self.heal().await;
        self.settle_map().await
    }
}
