//! A sharded namespace in each mode, with a gRPC client and a Redis client on every store.
//!
//! Just before each fault, they start a split and change between two and three replicas. With two, one store forwards.
//! The seed chooses the layout: key ranges, or slots in one of the two.

use crate::load::Load;
use crate::run::eventual_options;
use crate::testbed::{STORES, Testbed};
use rdb_client::{NamespaceOptions, Sharding};
use rdb_proto::placement::{ListRegionsRequest, RegionInfo, RegionState};
use rdb_testkit::Error;
use rdb_testkit::wait::{ensure, eventually};
use rdb_testkit::workload::WorkloadOptions;
use rdb_types::Mode;
use std::collections::BTreeSet;

const STRONG: &str = "strong-shards";
const EVENTUAL: &str = "eventual-shards";
const CLIENTS: u64 = 2 * STORES as u64;
const REGISTERS: u64 = 4;
const SLOT_SHARDS: u32 = 4;
/// A namespace splits no further, so that a long run does not slow down.
const MAX_SPLITS: u64 = 16;

/// The workloads that need placement.
pub struct Placed {
    /// Registers and unique keys in the strong namespace.
    pub strong: Load,
    /// Unique keys in the eventual namespace.
    pub eventual: Load,
    rounds: u64,
}

impl Placed {
    /// Enables placement, creates the namespaces and starts their clients.
    pub(crate) async fn start(cluster: &Testbed, seed: u64) -> Result<Placed, Error> {
        let client = cluster.client_of(0);
        eventually(cluster.timeout, "placement is enabled", async || {
            client.enable_placement(Default::default()).await.map_err(|error| error.to_string())
        })
        .await?;
        let has_slots = [2, 0].map(|it| seed % 3 == it);
        let start = async |name: &str, mode, keys, has_slots: bool| {
            let sharding = if has_slots { Sharding::of(SLOT_SHARDS) } else { Sharding::RANGES };
            let options = NamespaceOptions::new(mode).with_replicas(2).with_sharding(sharding);
            eventually(cluster.timeout, "a sharded namespace is created", async || {
                client
                    .create_namespace(name, options.clone())
                    .await
                    .map_err(|error| error.to_string())
            })
            .await?;
            Load::with_redis(cluster, WorkloadOptions { keys, ..eventual_options(name, seed) })
        };
        let strong = start(STRONG, Mode::Strong, REGISTERS, has_slots[1]).await?;
        let placed = Placed {
            strong,
            eventual: start(EVENTUAL, Mode::Eventual, 0, has_slots[0]).await?,
            rounds: 0,
        };
        placed.recovered(cluster).await.map(|()| placed)
    }

    /// Starts the changes that the next fault interrupts, and describes them.
    pub(crate) async fn change(&mut self, cluster: &Testbed) -> Result<String, Error> {
        self.rounds += 1;
        self.strong.rotate_keys();
        // Both keys divide a range that is being written to.
        let register = self.strong.options.register(self.rounds * REGISTERS + REGISTERS / 2);
        let next_client =
            format!("{}{:03}", self.eventual.options.unique_prefix(), self.rounds % CLIENTS + 1);
        let unique =
            self.eventual.observed().unique.acknowledged.range(..next_client).next_back().cloned();
        let replicas = if self.rounds.is_multiple_of(3) { STORES } else { 2 };
        let mut report = format!("shards get {replicas} replicas");
        for (name, key) in [(STRONG, Some(register)), (EVENTUAL, unique)] {
            // A shard rejects a split while its last one is unfinished, and always if it has slots.
            if let Some(key) = key.filter(|_| self.rounds <= MAX_SPLITS)
                && cluster.client_of(0).split_namespace(name, key.clone()).await.is_ok()
            {
                report += &format!("; {name} splits at {key}");
            }
        }
        set_replicas(cluster, replicas).await.map(|()| report)
    }

    /// Gives every store a replica of every shard, so that the loss of one disk leaves a quorum.
    pub(crate) async fn replicate_fully(&self, cluster: &Testbed) -> Result<(), Error> {
        set_replicas(cluster, STORES).await?;
        settled(cluster, STORES).await.map(drop)
    }

    /// Waits until every client writes again, and every store serves the acknowledged writes.
    pub(crate) async fn recovered(&self, cluster: &Testbed) -> Result<(), Error> {
        for load in [&self.strong, &self.eventual] {
            let within = |error: Error| error.within(&load.options.namespace);
            let writes = (0..CLIENTS).map(|client| load.more_writes_of(client, 1));
            futures::future::try_join_all(writes).await.map_err(within)?;
            cluster.converged(load).await.map_err(within)?;
        }
        Ok(())
    }

    /// Stops the clients. Checks their histories, that all moves and splits end, and that the replicas are equal.
    pub(crate) async fn check(self, cluster: &Testbed) -> Result<String, Error> {
        // A short run needs a history too.
        self.strong.more(100).await?;
        let (strong, eventual) = futures::try_join!(self.strong.stop(), self.eventual.stop())?;
        let registers = strong.check(&cluster.readers(&strong)?).await;
        let registers =
            registers.inspect_err(|_| crate::run::write_history(&strong, cluster.dir()))?;
        cluster.converged(&eventual).await?;
        let keys = eventual.check_unique(&cluster.readers(&eventual)?).await?;
        let (mut count, mut has_split) = (0, false);
        // Balancing may start another move at any time.
        eventually(cluster.timeout, "the replicas of each shard are equal", async || {
            let regions = settled(cluster, 2).await.map_err(|error| error.to_string())?;
            count = regions.len();
            has_split = regions.iter().flat_map(|it| &it.shard).any(|it| !it.start.is_empty());
            for region in regions {
                let mut digests = BTreeSet::new();
                for store in
                    (0..STORES).filter(|it| region.stores.contains(&cluster.node(*it).id()))
                {
                    let shards = cluster.report(store, region.id).await?.namespaces;
                    digests
                        .insert(Vec::from_iter(shards.into_iter().map(|it| (it.digest, it.keys))));
                }
                ensure(digests.len() == 1, format!("region {}: {digests:?}", region.id))?;
            }
            Ok(())
        })
        .await?;
        if self.rounds > 0 && !has_split {
            return Err(Error::Broken("no shard has split".to_owned()));
        }
        Ok(format!("{STRONG}: {registers}\n{EVENTUAL}: {keys}\n{count} shards have equal replicas"))
    }
}

async fn set_replicas(cluster: &Testbed, replicas: usize) -> Result<(), Error> {
    eventually(cluster.timeout, "the number of replicas is set", async || {
        for name in [STRONG, EVENTUAL] {
            let set = cluster.client_of(0).set_replicas(name, replicas as u32, false);
            set.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    })
    .await
}

/// Waits until every shard has at least this many voters, and no move or split in progress.
async fn settled(cluster: &Testbed, voters: usize) -> Result<Vec<RegionInfo>, Error> {
    eventually(cluster.timeout, "all moves and splits end", async || {
        let listed = cluster.client_of(0).list_regions(ListRegionsRequest::default()).await;
        let mut regions = listed.map_err(|error| error.to_string())?.regions;
        regions.retain(|it| it.shard.is_some());
        let is_busy = |it: &&RegionInfo| {
            it.state() != RegionState::Ok || !it.pending.is_empty() || it.voters.len() < voters
        };
        let busy = regions.iter().find(is_busy).map(|it| format!("{it:?}"));
        busy.map_or(Ok(regions), Err)
    })
    .await
}
