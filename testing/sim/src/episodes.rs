//! Events that depend on the cluster's state. An episode combines an operator's commands with faults aimed at their steps.
//!
//! Episodes start at random times and overlap. One whose precondition fails ends early.

mod merges;
mod shards;

use crate::features::{Counts, Feature};
use crate::operator::Operator;
use crate::outages::{Outage, Outages};
use crate::steps::{Step, Steps};
use crate::workload::keys::{FEED, FLAGS, MIXED, QUIET};
use crate::world::RunOptions;
use crate::world::setup::{self, DEAD_AFTER_MS, SNAPSHOT_AFTER};
use futures::future::{OptionFuture, join};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::change_placement::{Change, SetReplicas};
use rdb_region::placement::{ALL, Role, voters};
use rdb_types::{Mode, RegionId, StoreId};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long an episode waits for a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The namespaces that episodes switch. The plan switches another one.
const SWITCHED: [&str; 2] = [MIXED, FLAGS];

/// A group of episodes, from which a seed picks one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Episode {
    /// Namespaces get their numbers of replicas.
    EnablePlacement,
    /// A replica moves, or a namespace gets a region of its own.
    Move,
    /// A shard splits, or empty ones merge.
    Split,
    /// A namespace switches modes.
    Switch,
    /// A namespace is created and deleted.
    Deletion,
    /// A store restarts gracefully.
    Restart,
    /// A fault that matters with placement.
    Outage,
    /// A store that neither works nor stops.
    Grey,
    /// The preferred zones change.
    Preference,
}

impl Episode {
    /// The groups that repeat, each with the relative length of its pauses.
    pub(crate) const SCHEDULE: [(Episode, u64); 7] = [
        (Episode::Move, 3),
        (Episode::Split, 2),
        (Episode::Switch, 8),
        (Episode::Deletion, 8),
        (Episode::Restart, 8),
        (Episode::Outage, 8),
        (Episode::Grey, 8),
    ];

    pub(crate) fn needs(self) -> &'static [Feature] {
        match self {
            Episode::EnablePlacement => &[Feature::LatePlacement],
            Episode::Move => &[Feature::Moves],
            Episode::Split => &[Feature::Shards],
            Episode::Switch => &[Feature::Switches, Feature::Keys],
            Episode::Deletion => &[Feature::Deletions],
            Episode::Restart => &[Feature::Restarts],
            Episode::Outage => &[Feature::Placement],
            Episode::Grey => &[Feature::Grey],
            Episode::Preference => &[Feature::Preferences],
        }
    }
}

pub(crate) struct Episodes {
    pub(crate) options: RunOptions,
    pub(crate) operator: Operator,
    pub(crate) faults: Arc<Outages>,
    pub(crate) steps: Arc<Steps>,
    pub(crate) counts: Counts,
    pub(crate) rng: Xoshiro256PlusPlus,
}

impl Episodes {
    pub(crate) async fn run(mut self, episode: Episode) -> Option<()> {
        match (episode, self.rng.random_range(0..100)) {
            (Episode::EnablePlacement, _) => {
                setup::enable_placement(&self.operator, &self.options).await.ok()
            }
            (Episode::Move, 0..30) => self.move_with_fault().await,
            (Episode::Move, 30..54) => self.away_and_back().await,
            (Episode::Move, 54..77) => self.split_with_fault().await,
            (Episode::Move, 77..94) => self.missed_split().await,
            (Episode::Move, _) => self.freeze_map().await,
            (Episode::Split, _) => self.one_of_shards().await,
            (Episode::Switch, _) => self.switch().await,
            (Episode::Deletion, 0..50) if self.options.has(Feature::Shards) => {
                self.short_lived_shards().await
            }
            (Episode::Deletion, _) => self.short_lived_namespace().await,
            (Episode::Restart, _) => self.restart().await,
            (Episode::Preference, count) => self.prefer_zones(count % 4).await,
            (Episode::Outage, 0..20) => self.fault_of_sleeping_leader().await,
            (Episode::Outage, 20..32) => self.lose_zone().await,
            (Episode::Outage, 32..52) => self.dead_store().await,
            (Episode::Outage, 52..80) => self.mute_eventual_replica().await,
            (Episode::Outage, _) => self.random_fault().await,
            (Episode::Grey, roll) => self.grey_failure(if roll < 30 { 2 } else { 1 }).await,
        }
    }

    async fn pause(&mut self, ms: Range<u64>) {
        sleep(Duration::from_millis(self.rng.random_range(ms))).await;
    }

    fn pick<T: Clone>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        Vec::from_iter(items).choose(&mut self.rng).cloned()
    }

    async fn inject(&mut self, kinds: &[Outage], stores: &[StoreId], ms: Range<u64>) -> Option<()> {
        let kinds = Vec::from_iter(kinds.iter().filter(|it| self.options.has(it.feature())));
        let (fault, for_ms) = (*self.pick(kinds)?, self.rng.random_range(ms));
        self.counts.exercise(fault.feature());
        self.faults.inject(fault, stores, for_ms).await;
        Some(())
    }

    async fn until(&self, holds: impl Fn(&Operator) -> bool) -> Option<()> {
        let poll = async {
            while !holds(&self.operator) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(STEP_TIMEOUT * 2, poll).await.ok()
    }

    /// Runs `command`, and injects a fault or changes the leader when `step` is taken.
    async fn with_fault_at<T>(
        &mut self,
        (step, region): (Step, RegionId),
        others: &[StoreId],
        command: impl Future<Output = T>,
    ) -> Option<()> {
        let next = timeout(STEP_TIMEOUT, self.steps.next(step, region));
        let fault = async {
            let [sender, receiver] = next.await.ok()?.ok()?;
            // The entry is then in flight, committed or applied.
            self.pause(0..12).await;
            self.counts.add("faults at steps");
            if self.rng.random_bool(0.2) {
                return self.operator.transfer_leader(region).await.ok();
            }
            let victim = self.pick([sender, sender, receiver].iter().chain(others).copied())?;
            let kinds = [
                Outage::Crash,
                Outage::Crash,
                Outage::Isolate,
                Outage::Mute,
                Outage::Deafen,
                Outage::Freeze,
            ];
            self.inject(&kinds, &[victim], 100..2_000).await
        };
        join(fault, command).await.0
    }

    /// A region, one of its voters, and another store in that voter's zone.
    fn pick_move(&mut self, needs_copy: bool) -> Option<(RegionId, StoreId, StoreId)> {
        let tables = &self.operator.tables();
        let is_used =
            |id: u64| tables.namespaces_in(RegionId(id)).any(|row| !row.name.starts_with("idle"));
        let plans = tables.plans.values().filter(|plan| !plan.is_splitting);
        let plan =
            self.pick(plans.filter(|it| !needs_copy || it.replicas != ALL && is_used(it.id)))?;
        let pairs = voters(plan).into_iter().flat_map(|from| {
            let is_target = move |to: &StoreId| {
                tables.zone(*to) == tables.zone(from) && !voters(plan).contains(to)
            };
            tables.voters().into_iter().filter(is_target).map(move |to| (from, to))
        });
        let (from, to) = self.pick(pairs)?;
        Some((RegionId(plan.id), from, to))
    }

    async fn move_with_fault(&mut self) -> Option<()> {
        let needs_copy = self.rng.random_bool(0.8);
        let ((region, from, to), operator) = (self.pick_move(needs_copy)?, self.operator.clone());
        let command = operator.move_replica(region, from, to);
        match self.rng.random_range(0..10) {
            0 => join(self.inject(&[Outage::FullDisk], &[to], 500..3_000), command).await.0,
            1..3 => join(self.inject(&[Outage::Clog], &[from], 1_000..3_000), command).await.0,
            _ => {
                let step = self.pick(Step::OF_MOVE)?;
                self.with_fault_at((step, region), &[from, to], command).await
            }
        }
    }

    /// The first replica's messages arrive again while its store gets the second.
    async fn away_and_back(&mut self) -> Option<()> {
        let (region, from, to) = self.pick_move(true)?;
        self.steps.record(region, from);
        if self.rng.random_bool(0.5) {
            self.operator.transfer_leader(region).await.ok()?;
            self.pause(200..600).await;
        }
        self.operator.move_replica(region, from, to).await.ok()?;
        self.until(|it| it.tables().role(region, from).is_none()).await?;
        let delayed = self.steps.take_recorded();
        self.operator.move_replica(region, to, from).await.ok()?;
        let replay = || delayed.iter().for_each(|it| self.faults.network.replay(it.clone()));
        replay();
        self.until(|it| it.replicas(region).iter().any(|(store, _)| *store == from)).await?;
        replay();
        self.until(|it| it.tables().role(region, to) != Some(Role::Leaving)).await?;
        replay();
        self.counts.add("replays");
        Some(())
    }

    /// A namespace with clients, and a change that gives it its own region if it has none.
    fn pick_split(&mut self, must_split: bool) -> Option<(RegionId, Change)> {
        let tables = self.operator.tables();
        let region = |row: &NamespaceRow| tables.regions_of(row).first().copied();
        let is_shared = |row| region(row).is_some_and(|it| tables.namespaces_in(it).count() > 1);
        let rows = tables.namespaces.values().filter(|row| !row.deleted && !is_filler(row));
        let row = self.pick(rows.filter(|row| !must_split || is_shared(row)))?;
        // The store of a single replica must not be given up.
        let least = if self.options.has(Feature::AcceptMissing) { 3 } else { 1 };
        let replicas = self.pick([3, 3, 3, 3, 5, ALL, least])?;
        let change = match replicas == row.replicas {
            true => Change::Dedicate(row.id),
            false => Change::SetReplicas(SetReplicas { namespace: row.name.clone(), replicas }),
        };
        Some((region(row)?, change))
    }

    async fn split_with_fault(&mut self) -> Option<()> {
        let must_split = self.rng.random_bool(0.6);
        let ((region, change), operator) = (self.pick_split(must_split)?, self.operator.clone());
        let step = if must_split { self.pick(Step::OF_SPLIT)? } else { self.pick(Step::OF_MOVE)? };
        let holders = operator.tables().holders(region);
        let other = self.pick(holders)?;
        self.with_fault_at((step, region), &[other], operator.change(change)).await
    }

    /// Replicas are cut off, and the parent then compacts its log or is deleted. They still accept eventual writes.
    async fn missed_split(&mut self) -> Option<()> {
        let ((region, change), operator) = (self.pick_split(true)?, self.operator.clone());
        let (tables, leader) = (operator.tables(), operator.leader(region)?.0);
        let victim = self.pick(tables.holders(region).into_iter().filter(|it| *it != leader))?;
        let split = timeout(STEP_TIMEOUT, self.steps.next(Step::SplitOff, region));
        let fault = async {
            split.await.ok()?.ok()?;
            self.inject(&[Outage::Isolate, Outage::Isolate, Outage::Crash], &[victim], 2_000..5_000)
                .await
        };
        let commands = async {
            operator.change(change).await.ok()?;
            let filler = tables.namespaces_in(region).find(|row| is_filler(row))?;
            for number in 0..2 * SNAPSHOT_AFTER {
                operator.put(&filler.name, number).await.ok()?;
            }
            if filler.replicas != ALL && victim.get().is_multiple_of(2) {
                operator.change(Change::Dedicate(filler.id)).await.ok()?;
                operator.delete(&filler.name).await.ok()?;
            }
            Some(())
        };
        join(fault, commands).await.0
    }

    async fn switch(&mut self) -> Option<()> {
        let (name, operator) = (self.pick(SWITCHED)?, self.operator.clone());
        let holder = self.pick(operator.tables().holders(operator.region_of(name)?))?;
        let leaves_out = self.options.has(Feature::AcceptMissing) && self.rng.random_bool(0.5);
        let (missing, stores) = (leaves_out.then_some(holder), [holder]);
        let fault = missing.map(|_| self.inject(&[Outage::Isolate], &stores, 2_000..5_000));
        let command = async {
            sleep(Duration::from_millis(500)).await;
            operator.switch(name, missing).await.ok()
        };
        join(OptionFuture::from(fault), command).await.1?;

        Some(())
    }

    /// A namespace is deleted while it gets a region of its own, or soon after.
    async fn short_lived_namespace(&mut self) -> Option<()> {
        let name = format!("idle-temporary-{}", self.rng.random_range(0..3));
        let (mode, replicas) = (self.pick([Mode::Strong, Mode::Eventual])?, self.pick([ALL, 3])?);
        let replicas = self.operator.is_scaled_out().then_some(replicas);
        self.operator.create(&name, mode, replicas, None).await.ok()?;
        for number in 0..3 {
            self.operator.put(&name, number).await.ok()?;
        }
        let id = self.operator.tables().namespace(&name)?.id;
        if replicas.is_some() {
            self.operator.change(Change::Dedicate(id)).await.ok()?;
        }
        let longest_ms = self.pick([10, 2_000])?;
        self.pause(0..longest_ms).await;
        self.operator.delete(&name).await.ok()?;
        self.counts.exercise(Feature::Deletions);
        Some(())
    }

    async fn restart(&mut self) -> Option<()> {
        self.pick(self.operator.net.running())?.1.shut_down().await;
        self.counts.exercise(Feature::Restarts);
        Some(())
    }

    async fn prefer_zones(&mut self, count: usize) -> Option<()> {
        let zones = [0, 1, 2].sample(&mut self.rng, count).map(|it| format!("zone-{it}"));
        self.operator.prefer_zones(zones.collect()).await.ok()?;
        self.counts.exercise(Feature::Preferences);
        Some(())
    }

    async fn fault_of_sleeping_leader(&mut self) -> Option<()> {
        let region = self.operator.region_of(QUIET)?;
        self.until(|it| it.leader(region).is_some_and(|(_, peer)| peer.report().is_asleep)).await?;
        self.counts.add("faults of sleeping leaders");
        let kinds = [Outage::Mute, Outage::Deafen, Outage::StallDisk, Outage::Crash];
        self.inject(&kinds, &[self.operator.leader(region)?.0], 1_000..3_000).await
    }

    /// The meta region loses its quorum during a move.
    async fn freeze_map(&mut self) -> Option<()> {
        let (region, from, to) = self.pick_move(true)?;
        self.operator.move_replica(region, from, to).await.ok()?;
        self.pause(0..600).await;
        let voters = Vec::from_iter(voters(self.operator.tables().plans.get(&RegionId::META)?));
        let majority = Vec::from_iter(voters.sample(&mut self.rng, voters.len() / 2 + 1).copied());
        self.inject(&[Outage::Crash], &majority, 1_000..4_000).await
    }

    async fn lose_zone(&mut self) -> Option<()> {
        let (tables, mut stores) = (self.operator.tables(), self.operator.net.stores());
        let zone = Some(tables.zone(self.pick(stores.clone())?)).filter(|it| !it.is_empty())?;
        stores.retain(|store| tables.zone(*store) == zone);
        self.inject(&[Outage::Crash, Outage::Isolate], &stores, 1_000..2 * DEAD_AFTER_MS).await
    }

    /// A store is silent for long enough to be replaced.
    async fn dead_store(&mut self) -> Option<()> {
        let store = self.pick(self.operator.net.stores())?;
        let ms = DEAD_AFTER_MS + 1_000..3 * DEAD_AFTER_MS;
        self.inject(&[Outage::Crash, Outage::Isolate], &[store], ms).await
    }

    /// A replica applies forwarded eventual writes, but neither answers nor replicates them.
    async fn mute_eventual_replica(&mut self) -> Option<()> {
        let holders = self.operator.tables().holders(self.operator.region_of(FEED)?);
        let store = self.pick(holders)?;
        self.inject(&[Outage::Mute], &[store], 4_000..6_000).await
    }

    async fn grey_failure(&mut self, count: usize) -> Option<()> {
        let stores =
            Vec::from_iter(self.operator.net.stores().sample(&mut self.rng, count).copied());
        self.inject(
            &[Outage::Freeze, Outage::Freeze, Outage::HangDisk, Outage::ReadErrors],
            &stores,
            200..6_000,
        )
        .await
    }

    async fn random_fault(&mut self) -> Option<()> {
        use Outage::{Clog, Crash, Deafen, FullDisk, Isolate, Mute, StallDisk, Storm};
        let store = self.pick(self.operator.net.stores())?;
        let kinds = [Crash, Isolate, Mute, Deafen, FullDisk, StallDisk, Clog, Storm, Storm];
        self.inject(&kinds, &[store], 200..3_000).await
    }
}

/// Whether a namespace has no clients.
fn is_filler(row: &NamespaceRow) -> bool {
    row.name == "default" || row.name.starts_with("idle")
}
