//! Final checks of a run with a cache.

use super::World;
use crate::features::Feature;
use crate::invariants::kept::Writes;
use crate::invariants::liveness::WITHIN_MS;
use crate::workload::caches::{CACHE, MAX_KEYS};
use rdb_redis::reply::Reply;
use std::collections::BTreeMap;

const BOUNDED: &str = "a cache returns to its quota";
const SPARED: &str = "only eligible keys are evicted";

impl World {
    /// Whether an acknowledged eventual write may have been left out, or may have lost to an earlier one.
    pub(super) fn may_lose_eventual_writes(&self) -> bool {
        self.has(Feature::AcceptMissing)
            || !self.eventual_ledger.with_writes(Writes::clocks_are_right)
    }

    /// The clients must have stopped, and the replicas converged.
    pub(super) async fn check_cache(&mut self) -> Option<()> {
        let is_within_quota = |world: &World| {
            let mut shards = BTreeMap::new();
            for (row, _, peer) in world.replicas_of(CACHE) {
                let parts = peer.report().namespaces.into_iter();
                let own = parts.filter(|it| it.shard_id.max(it.namespace_id) == row.id);
                shards.insert(peer.id(), own.map(|it| it.keys).sum::<u64>());
            }
            let keys: u64 = shards.values().sum();
            (keys <= MAX_KEYS).then_some(()).ok_or(format!("it has {keys} keys"))
        };
        let verdict = self.poll((0, WITHIN_MS), is_within_quota).await?;
        self.findings.check(BOUNDED, verdict);
        // A key is pinned only once the cache is full.
        if !self.pinned.lock().is_empty() {
            self.counts.exercise(Feature::Caches);
        }
        self.check_rows(CACHE, None).await?;
        if self.has(Feature::Switches) && self.may_lose_eventual_writes() {
            return Some(());
        }
        let pinned = self.pinned.lock().clone();
        for (key, store) in pinned.iter().zip(self.ids().into_iter().cycle()) {
            let found = self.run_job(CACHE, store, &format!("GET {key}")).await?;
            let verdict = (found == [Reply::text("pinned")]).then_some(());
            self.findings.check(
                SPARED,
                verdict.ok_or(format!("{key} has no expiry, but store {store} has {found:?}")),
            );
        }
        Some(())
    }
}
