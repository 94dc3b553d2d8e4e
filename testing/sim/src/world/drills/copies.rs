//! Copies of some volumes start on other hosts. They must stop, and their originals must still restart.
//!
//! A copy may be unable to reach its original, and the copies may first run among themselves.

use super::World;
use crate::features::Feature;
use crate::network::sockets::address;
use crate::plan::Keep;
use crate::store::SimStore;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_types::{Mode, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

const NAME: &str = "copies stop";
const FIRST_HOST: u16 = 200;

impl World {
    pub(super) async fn start_copies(&mut self) -> Option<()> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.options.seed ^ 0xc091);
        // The stores reconnect after earlier faults.
        self.during(sleep(Duration::from_secs(5))).await?;
        // One store has no copy, so the copies keep dialling the cluster.
        let hosts = FIRST_HOST..FIRST_HOST + rng.random_range(1..self.stores.len().min(4) as u16);
        let (mut copies, mut cuts, is_apart) = (Vec::new(), BTreeSet::new(), rng.random_bool(0.5));
        for (host, original) in hosts.clone().zip(self.stores.values()) {
            let config = original.config.lock().clone();
            let mut copy = SimStore::new(
                original.id,
                rng.random(),
                original.clock.clone(),
                &BTreeMap::new(),
                |it| *it = config,
            );
            copy.joins(hosts.clone().map(address).collect(), false, None);
            (copy.node, copy.address, copy.is_wildcard) =
                (StoreId::new(host.into())?, address(host), rng.random_bool(0.5));
            (copy.uuid, copy.disk) = (original.uuid.clone(), original.disk.copy().ok()?);
            let is_blind = rng.random_bool(0.5);
            for id in self.stores.keys().filter(|id| is_apart || (is_blind && **id == original.id))
            {
                cuts.extend([(copy.node, *id), (*id, copy.node)]);
            }
            self.findings.check(NAME, copy.start_unobserved(&self.network, &self.trace).map(drop));
            copies.push(copy);
        }
        self.outages.partition(cuts);
        self.during(sleep(Duration::from_secs(5))).await?;
        self.outages.heal();
        let has_stopped = |copy: &SimStore| match copy.failure() {
            Some(why) if why.contains("is a copy of store") => Ok(()),
            other => Err(format!("the copy of store {} ended with {other:?}", copy.id)),
        };
        let verdict = self.poll((0, 60_000), |_| copies.iter().try_for_each(has_stopped)).await?;
        self.findings.check(NAME, verdict);
        for id in self.ids() {
            self.crash(id, Keep::Some, Duration::ZERO).await;
        }
        self.counts.exercise(Feature::Copies);
        self.during(sleep(Duration::from_secs(2))).await?;
        self.write_everywhere(|name| name == "default").await
    }

    /// A follower returns from a snapshot of its last run, without the entries that it has acknowledged since.
    pub(super) async fn start_from_disk_snapshot(&mut self) -> Option<()> {
        let name = "reverted";
        self.create_unsharded(name, Mode::Strong).await?;
        self.settle_map().await?;
        self.run_job(name, self.ids()[0], "SET k 0").await?;
        let replicas = self.replicas_of(name);
        let (_, leader, peer) =
            replicas.iter().find(|(_, id, it)| it.report().leader == u32::from(id.get()))?;
        let (victim, term) = (replicas.iter().find(|it| it.1 != *leader)?.1, peer.report().term);
        let disk = self.stores[&victim].disk.copy().ok()?;
        self.run_job(name, *leader, "SET k 1").await?;
        self.during(sleep(Duration::from_secs(1))).await?;
        self.crash(victim, Keep::Everything, Duration::ZERO).await;
        let mut store = self.stores.remove(&victim)?;
        store.disk = disk;
        self.findings.check(NAME, store.start_unobserved(&self.network, &self.trace).map(drop));
        self.run_job(name, *leader, "SET k 2").await?;
        // A new leader knows nothing of those entries, and sends them again.
        let has_stopped = |_: &World| match store.failure() {
            Some(why) if why.contains("older copy") => Ok(()),
            None if peer.report().term != term => Ok(()),
            other => Err(format!("the snapshot of store {victim} ended with {other:?}")),
        };
        let verdict = self.poll((0, 30_000), has_stopped).await?;
        self.findings.check(NAME, verdict);
        Some(())
    }
}
