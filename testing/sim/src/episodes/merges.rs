//! Episodes that race a merge of empty shards with writes, faults, splits and switches.
//!
//! A run is shorter than the retention of request ids, so the operator begins the merge. It therefore uses only ranges in
//! which no key is ever deleted.

use super::{Episodes, STEP_TIMEOUT, SWITCHED};
use crate::features::Feature;
use crate::operator::eventually;
use crate::steps::Step;
use crate::workload::keys::{KEYED, ONCE};
use bytes::Bytes;
use futures::future::join;
use rand::RngExt;
use rdb_proto::raft::change_placement::{Change, SplitShard};
use rdb_region::meta::shards;
use rdb_types::RegionId;
use std::ops::Bound;

impl Episodes {
    pub(super) async fn merge(&mut self, name: &str) -> Option<()> {
        let prefix = if KEYED.iter().any(|it| it.0 == name) { ONCE } else { "c" };
        let (operator, number) = (self.operator.clone(), self.rng.random_range(10..100));
        let namespace_id = operator.tables().namespace(name)?.id;
        let key = |suffix: &str| Bytes::from(format!("{prefix}{number}{suffix}"));
        let split = |suffix, is_automatic| {
            operator.change(Change::SplitShard(SplitShard {
                namespace_id,
                key: key(suffix),
                is_automatic,
            }))
        };
        let shard = |suffix| {
            let tables = operator.tables();
            let row = tables.last_shard(namespace_id, Bound::Included(key(suffix)), |it| {
                !shards::is_pending(it)
            })?;
            (shards::start(row) == key(suffix)).then(|| row.clone())
        };
        for suffix in ["0", "5", ":"] {
            eventually(STEP_TIMEOUT, || split(suffix, true)).await.ok()?;
            self.until(|_| shard(suffix).is_some()).await?;
        }
        self.pause(300..2_500).await;
        let rows = [shard("0")?, shard("5")?];
        let region = RegionId(self.pick(&rows)?.region_id);
        let merge = operator.merge_shards(&rows, self.rng.random_bool(0.8));
        match self.rng.random_range(0..5) {
            0 => join(merge, split("7", false)).await.0.ok(),
            1 | 2 if self.options.has(Feature::Switches) && SWITCHED.contains(&name) => {
                join(merge, operator.switch(name, None)).await.0.ok()
            }
            _ => {
                let step = self.pick([Step::CloseShard, Step::Seal, Step::MergeShards])?;
                self.with_fault_at((step, region), &[], merge).await
            }
        }
    }
}
