//! Merges adjacent empty shards. The meta region's leader takes the steps:
//!
//! ```text
//! idle on every replica ──> CloseShard in each region ──> MergeShards in the map ──> the stores found the new region
//! ```
//!
//! If it stops halfway, the leader of each closed shard takes the last step for that shard alone.

use super::StoreCore;
use super::membership::{BUSY_INTERVAL, IDLE_INTERVAL, STEP_TIMEOUT};
use crate::stores::Query;
use futures::future::{FutureExt, join_all, pending};
use rdb_proto::raft::change_placement::{Change, MergeShards};
use rdb_proto::raft::{ClosedShard, RegionReport, command};
use rdb_region::meta::MetaState;
use rdb_region::sharding::idle::{self, IdleShards, Merge};
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How long the shards that have closed wait for the others of their merge.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl StoreCore {
    /// Never returns.
    pub(super) async fn merge_shards(&self) {
        let (mut shards, retention) =
            (IdleShards::default(), self.manager.context().request_id_retention);
        loop {
            sleep((retention / 30).max(IDLE_INTERVAL)).await;
            if !self.may_merge() {
                continue;
            }
            let tables = self.namespaces.tables();
            let reports = self.reports_by_region(&tables, idle::candidates(&tables)).await;
            for merge in shards.observe(&tables, &reports, Instant::now(), retention) {
                if self.may_merge()
                    && let Err(error) = self.merge(&tables, merge).await
                {
                    tracing::debug!(%error, "could not merge empty regions yet");
                    break;
                }
            }
        }
    }

    fn may_merge(&self) -> bool {
        let tables = self.namespaces.tables();
        self.leads_meta() && !tables.placement().is_paused
    }

    async fn reports_by_region(
        &self,
        tables: &MetaState,
        regions: BTreeSet<RegionId>,
    ) -> BTreeMap<RegionId, Vec<RegionReport>> {
        let mut holders = BTreeSet::from_iter(regions.iter().flat_map(|it| tables.holders(*it)));
        holders.retain(|store| !self.manager.is_silent(*store));
        let statuses = self.stores().query(holders, &Query::default().of(regions)).await;
        let mut reports = BTreeMap::<_, Vec<_>>::new();
        for report in statuses.into_values().flatten().flat_map(|status| status.regions) {
            reports.entry(RegionId(report.region_id)).or_default().push(report);
        }
        reports
    }

    async fn merge(&self, tables: &MetaState, merge: Merge) -> Result<(), Error> {
        // The keys of a closed shard are unavailable until the map changes, which needs a quorum.
        self.namespaces.refresh(Instant::now() + STEP_TIMEOUT).await?;
        let (stores, mut closed) = (self.stores(), BTreeMap::new());
        let offers = join_all(merge.iter().map(|(region, close)| {
            stores.offer(tables, *region, command::Kind::CloseShard(close.clone()), STEP_TIMEOUT)
        }));
        let collect = async {
            // A shard that was written meanwhile stays open.
            let mut deadline = Instant::now() + 2 * STEP_TIMEOUT;
            while closed.len() < merge.len() && Instant::now() < deadline {
                sleep(BUSY_INTERVAL).await;
                let reports = stores.reports(tables, merge.iter().map(|it| it.0).collect());
                let shards = timeout_at(deadline, reports)
                    .await
                    .into_iter()
                    .flatten()
                    .flat_map(|it| it.namespaces);
                closed.extend(shards.filter_map(|it| Some((it.shard_id, it.closed?))));
                if !closed.is_empty() {
                    deadline = deadline.min(Instant::now() + CLOSE_TIMEOUT);
                }
            }
        };
        tokio::select! {
            biased;
            () = offers.then(|_| pending()) => {}
            () = collect => {}
        }
        self.replace_closed(
            merge.iter().filter_map(|it| closed.remove(&it.1.namespace_id)).collect(),
        )
        .await
    }

    /// Replaces closed shards, which must be in key order.
    pub(super) async fn replace_closed(&self, mut closed: Vec<ClosedShard>) -> Result<(), Error> {
        let tables = self.namespaces.tables();
        let row =
            |it: &ClosedShard| tables.row(rdb_types::NamespaceId(it.id)).filter(|row| !row.deleted);
        closed.retain(|it| row(it).is_some());
        let Some(first) = closed.first().and_then(row) else { return Ok(()) };
        let regions = Vec::from_iter(closed.iter().filter_map(row).map(|it| it.region_id));
        let merge =
            Change::MergeShards(MergeShards { closed, avoid: self.namespaces.unfit_stores() });
        self.namespaces.change_placement(merge, Instant::now() + STEP_TIMEOUT).await?;
        tracing::info!(namespace = first.name, ?regions, "merged empty regions");
        Ok(())
    }
}
