//! Episodes that race a split by key with a fault, a switch, a move or a deletion.

use super::{Episodes, STEP_TIMEOUT, SWITCHED};
use crate::features::Feature;
use crate::outages::Outage;
use crate::steps::Step;
use crate::workload::keys::ONCE;
use crate::workload::{keys, merging, restores, waiters};
use crate::world::setup::{self, SNAPSHOT_AFTER};
use bytes::Bytes;
use futures::future::join;
use rand::RngExt;
use rdb_proto::raft::change_placement::{Change, SplitShard};
use rdb_region::meta::shards;
use rdb_region::placement::{ALL, voters};
use rdb_types::{Mode, RegionId, StoreId};
use std::ops::Bound;
use std::time::Duration;
use tokio::time::{sleep, timeout};

impl Episodes {
    pub(super) async fn one_of_shards(mut self) -> Option<()> {
        let name = self.pick(setup::namespaces(&self.options).iter().map(|it| it.name))?;
        shards::check_splits(self.operator.tables().namespace(name)?).ok()?;
        if self.operator.tables().namespace(name)?.shard.is_none() {
            self.operator.change(Change::MakeSharded(name.to_owned())).await.ok()?;
            self.pause(200..1_500).await;
        }
        match self.rng.random_range(0..100) {
            0..15 => self.merge(name).await,
            15..25 => self.cancelled_key_split(name).await,
            25..45 => self.key_split_with_fault(name).await,
            45..55 => self.missed_key_split(name).await,
            55..75 if self.options.has(Feature::Switches) && SWITCHED.contains(&name) => {
                self.key_split_in_switch(name).await
            }
            75.. if self.options.has(Feature::Moves) => self.key_split_in_move(name).await,
            _ => self.operator.clone().change(self.pick_key_split(name)?.1).await.ok(),
        }
    }

    /// A split among the keys of the workload, and the region that it divides.
    fn pick_key_split(&mut self, name: &str) -> Option<(RegionId, Change)> {
        let prefix = match name {
            merging::MERGED => self.pick(["merge:count:", "merge:kept:Set:", "merge:lease:"])?,
            restores::RESTORED | waiters::QUEUES => "q",
            _ if keys::KEYED.iter().any(|it| it.0 == name) => {
                self.pick([ONCE, ONCE, ONCE, ONCE, "r", "t"])?
            }
            _ => self.pick(["b", "y"])?,
        };
        let key = Bytes::from(format!("{prefix}{}", self.rng.random_range(1..60)));
        let tables = self.operator.tables();
        let namespace_id = tables.namespace(name)?.id;
        let shard = tables.last_shard(namespace_id, Bound::Included(key.clone()), |_| true)?;
        Some((
            rdb_region::placement::own_region(shard),
            Change::SplitShard(SplitShard { namespace_id, key, is_automatic: false }),
        ))
    }

    async fn key_split_with_fault(&mut self, name: &str) -> Option<()> {
        let ((region, change), operator) = (self.pick_key_split(name)?, self.operator.clone());
        let (step, other) =
            (self.pick(Step::OF_KEY_SPLIT)?, self.pick(operator.tables().holders(region))?);
        self.with_fault_at((step, region), &[other], operator.change(change)).await
    }

    /// A cancellation races the commit of a split.
    async fn cancelled_key_split(&mut self, name: &str) -> Option<()> {
        let ((region, change), operator) = (self.pick_key_split(name)?, self.operator.clone());
        operator.change(change).await.ok()?;
        self.pause(0..100).await;
        let store = self.pick(operator.tables().holders(region))?;
        operator.cli(store).ok()?.cancel_splits(name).await.map(drop).ok()
    }

    /// A replica is cut off at the split, and the parent then compacts its log.
    async fn missed_key_split(&mut self, name: &str) -> Option<()> {
        let ((region, change), operator) = (self.pick_key_split(name)?, self.operator.clone());
        let (tables, leader) = (operator.tables(), operator.leader(region)?.0);
        let victim = self.pick(tables.holders(region).into_iter().filter(|it| *it != leader))?;
        let split = timeout(STEP_TIMEOUT, self.steps.next(Step::CommitSplit, region));
        let fault = async {
            split.await.ok()?.ok()?;
            self.inject(&[Outage::Isolate, Outage::Isolate, Outage::Crash], &[victim], 2_000..5_000)
                .await
        };
        let commands = async {
            operator.change(change).await.ok()?;
            let start = tables.namespaces_in(region).next()?.shard.clone()?.start;
            for _ in 0..2 * SNAPSHOT_AFTER {
                operator.delete_key(name, [&start[..], b"!"].concat().into()).await.ok()?;
            }
            Some(())
        };
        join(fault, commands).await.0
    }

    /// A switch begins at about the time of a split, and is sometimes cancelled.
    async fn key_split_in_switch(&mut self, name: &str) -> Option<()> {
        let operator = self.operator.clone();
        let (_, change) = self.pick_key_split(name)?;
        let split = async {
            sleep(Duration::from_millis(50)).await;
            operator.change(change).await
        };
        let switch = async {
            self.pause(0..300).await;
            operator.switch(name, None).await.ok()?;

            self.rng.random_bool(0.3).then_some(())?;
            self.pause(0..40).await;
            operator.cancel_switch(name).await.ok()
        };
        join(switch, split).await.0
    }

    async fn key_split_in_move(&mut self, name: &str) -> Option<()> {
        let ((region, change), operator) = (self.pick_key_split(name)?, self.operator.clone());
        let (tables, step) = (operator.tables(), self.pick(Step::OF_MOVE)?);
        let now = voters(tables.plans.get(&region)?);
        let from = self.pick(now.iter().copied())?;
        let is_target = |to: &StoreId| tables.zone(*to) == tables.zone(from) && !now.contains(to);
        let to = self.pick(tables.voters().into_iter().filter(is_target))?;
        if self.rng.random_bool(0.5) {
            operator.change(change).await.ok()?;
            self.pause(0..100).await;
            return operator.move_replica(region, from, to).await.ok();
        }
        let next = timeout(STEP_TIMEOUT, self.steps.next(step, region));
        let split = async {
            next.await.ok()?.ok()?;
            operator.change(change).await.ok()
        };
        join(split, operator.move_replica(region, from, to)).await.0
    }

    /// A namespace is deleted during a split, or soon after.
    pub(super) async fn short_lived_shards(&mut self) -> Option<()> {
        let (name, operator) =
            (format!("idle-sharded-{}", self.rng.random_range(0..2)), self.operator.clone());
        operator
            .create(&name, self.pick([Mode::Strong, Mode::Eventual])?, self.pick([ALL, 3, 3]), None)
            .await
            .ok()?;
        operator.change(Change::MakeSharded(name.clone())).await.ok()?;
        for number in 0..4 {
            operator.put(&name, number).await.ok()?;
        }
        let namespace_id = operator.tables().namespace(&name)?.id;
        for key in ["filler2", "filler3"] {
            self.pause(300..1_000).await;
            // It is refused while the earlier split lasts.
            operator
                .change(Change::SplitShard(SplitShard {
                    namespace_id,
                    key: key.into(),
                    is_automatic: false,
                }))
                .await
                .ok();
        }
        let longest_ms = self.pick([10, 200, 1_000])?;
        self.pause(0..longest_ms).await;
        operator.delete(&name).await.ok()?;
        self.counts.exercise(Feature::Deletions);
        Some(())
    }
}
