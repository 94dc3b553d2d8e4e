//! Keeps a cache at 95% of its quota. [`rdb_region::eviction`] chooses the keys.
//!
//! The leader evicts from a strong region, and the lowest reachable replica from an eventual one. Each region takes a share of the
//! excess by its size.
//!
//! # Invariants
//!
//! - An eviction is a replicated write, which applies only in the epoch and to the version that it was chosen in.
//! - The policy is confirmed after the victims are chosen. Only an eventual replica without a quorum goes by what it last knew.

use super::KeyService;
use super::caches::{Cache, counts_reads};
use crate::region::{Receipts, Region};
use futures::{StreamExt, stream};
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op::Kind};
use rdb_region::eviction::{ReadTimes, Replica, Selector, Size, Victim, share_of_excess};
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_runtime::{host, tasks};
use rdb_types::{Epoch, Mode, NamespaceId, RegionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the size of an unsharded cache is checked while it changes. Any idle cache is checked a tenth as often.
const INTERVAL: Duration = Duration::from_millis(10);
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A region evicts for at most this long before the size is measured again.
const ROUND: Duration = Duration::from_millis(500);
/// For each such period that a cache stays over its quota, one more eventual replica evicts. The lowest may be unable to.
const TAKEOVER: Duration = Duration::from_secs(1);
/// How long an eventual replica waits for the newest metadata.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_REGIONS: usize = 8;

/// One region's part of a cache, which this store evicts from.
struct Part {
    row: NamespaceRow,
    region: Region,
    mode: Mode,
    epoch: Epoch,
    excess: Size,
}

type Selectors = BTreeMap<(RegionId, Epoch, &'static str), Selector>;

impl KeyService {
    /// Never returns.
    pub(super) async fn run_evictor(&self, name: &str, cache: &Cache) {
        let budget = host::memory_limit_bytes().map_or(0, |it| it / 32).clamp(16 << 20, 1 << 30);
        let (mut selectors, mut size, mut pause) = (Selectors::new(), [0; 2], Duration::ZERO);
        let (mut changed_at, mut stuck_since, mut vain_rounds) = (Instant::now(), None, 0_u8);
        loop {
            sleep(pause).await;
            pause = 10 * INTERVAL;
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let counts = tables.namespace(name).is_some_and(counts_reads);
            if cache.reads.load().counts() != counts {
                cache.reads.store(Arc::new(ReadTimes::new(counts)));
            }
            let holds_part =
                |root: &&NamespaceRow| tables.shards_of(root).any(|it| self.router.is_local(it));
            let Some(root) =
                tables.namespace(name).filter(|it| it.evicts() || counts).filter(holds_part)
            else {
                continue;
            };
            let (before, limits) = (size, root.quota.unwrap_or_default().size_limits());
            let is_sweeping;
            (size, is_sweeping) = match root.shard {
                Some(_) => self.catalog.sharded_size(root).await,
                None => {
                    let is_sweeping = self.may_shrink(root);
                    (self.stored_size(root), is_sweeping)
                }
            };
            if size != before {
                changed_at = Instant::now();
            }
            let was_vain = size == before && stuck_since.is_some();
            vain_rounds = if was_vain { vain_rounds.saturating_add(1) } else { 0 };
            if (0..2).all(|at| size[at] <= limits[at] || size[at] < before[at]) {
                stuck_since = None;
            } else {
                stuck_since.get_or_insert_with(Instant::now);
            }
            let max_bytes = budget / self.caches.load().len().max(1) as u64;
            if let Some(larger) = cache.reads.load().grown_for(size[0], max_bytes) {
                cache.reads.store(Arc::new(larger));
            }
            if !root.evicts() {
                if root.shard.is_some() {
                    self.namespaces.changed(index, IDLE_AFTER).await;
                }
                continue;
            }
            // The elements of an evicted collection count until they are swept, and would otherwise empty the cache.
            let counted = [size[0], if is_sweeping { 0 } else { size[1] }];
            let stuck_for = stuck_since.map_or(Duration::ZERO, |it| it.elapsed());
            let parts = self.parts_of(root, counted, stuck_for, vain_rounds);
            selectors = self.shrink_all(root, parts, selectors, cache).await;
            pause = if root.shard.is_some() { self.size_interval(root) } else { INTERVAL };
            pause *= if changed_at.elapsed() < IDLE_AFTER { 1 } else { 10 };
            pause = pause.min(IDLE_AFTER);
        }
    }

    fn parts_of(
        &self,
        root: &NamespaceRow,
        size: Size,
        stuck_for: Duration,
        vain_rounds: u8,
    ) -> Vec<Part> {
        let (tables, limits) =
            (self.namespaces.tables(), root.quota.unwrap_or_default().size_limits());
        let part = |row: &NamespaceRow, region: Region| {
            let (mode, epoch) = region.mode_and_epoch(NamespaceId(row.id))?;
            let is_next = || {
                let mut others = tables.holders(region.id());
                others.retain(|it| *it != self.store_id && !self.regions.is_silent(*it));
                // One that is catching up knows neither the size nor the reads, so it goes last.
                let is_behind = !region.has_caught_up();
                stuck_for
                    >= TAKEOVER
                        * others.iter().filter(|it| is_behind || **it < self.store_id).count()
                            as u32
            };
            let own = region.usage(NamespaceId(row.id))?.into();
            let is_mine = if mode == Mode::Strong { region.is_leader() } else { is_next() };
            let excess = share_of_excess(own, size, limits, vain_rounds, &mut tasks::random());
            is_mine.then(|| Part { row: row.clone(), region, mode, epoch, excess })
        };
        tables
            .shards_of(root)
            .filter_map(|row| part(row, self.regions.of_namespace(row)?))
            .collect()
    }

    /// Returns the selectors that are still of use.
    async fn shrink_all(
        &self,
        root: &NamespaceRow,
        parts: Vec<Part>,
        mut selectors: Selectors,
        cache: &Cache,
    ) -> Selectors {
        let quota = root.quota.unwrap_or_default();
        let rounds = Vec::from_iter(parts.into_iter().map(|part| {
            let id = (part.region.id(), part.epoch, quota.policy());
            let selector = selectors.remove(&id).unwrap_or_else(|| {
                Selector::new(quota.evict(), part.mode).with_order(quota.evict_order())
            });
            async move {
                let shrunk = self.shrink(root, part, selector, cache).await;
                let failed =
                    |error: &Error| tracing::debug!(namespace = root.name, %error, "cannot evict");
                shrunk.inspect_err(failed).ok().map(|selector| (id, selector))
            }
        }));
        stream::iter(rounds)
            .buffered(CONCURRENT_REGIONS)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    async fn shrink(
        &self,
        root: &NamespaceRow,
        part: Part,
        mut selector: Selector,
        cache: &Cache,
    ) -> Result<Selector, Error> {
        let (id, mut left, until) = (NamespaceId(part.row.id), part.excess, Instant::now() + ROUND);
        while left != [0; 2] && Instant::now() < until {
            let (view, reads) = (self.regions.context().engine.clone(), cache.reads.load_full());
            let (scope, keys) =
                (part.region.scope(id, self.router.cluster_ms()), part.region.keys_of(id));
            let mut rng: rand::rngs::SmallRng = rand::SeedableRng::from_rng(&mut tasks::random());
            let choose = move || {
                let replica = Replica { view: view.as_ref(), scope, keys, reads: &reads };
                selector.choose(&replica, left, &mut rng).map(|victims| (selector, victims))
            };
            let victims;
            (selector, victims) = tasks::costly(self.gate.default_deadline(), choose).await??;
            if victims.is_empty() && selector.is_searching() {
                sleep(Duration::from_millis(1)).await;
                continue;
            }
            if victims.is_empty() || !self.confirm_policy(root, part.mode).await? {
                break;
            }
            // A victim that was spared counts too. Another store may have evicted it, which only the next size shows.
            let bytes = victims.iter().map(|it| it.bytes).sum();
            left = [left[0].saturating_sub(victims.len() as u64), left[1].saturating_sub(bytes)];
            self.evict(&part, victims).await?;
        }
        Ok(selector)
    }

    async fn confirm_policy(&self, root: &NamespaceRow, mode: Mode) -> Result<bool, Error> {
        let tables = match mode {
            Mode::Strong => self.namespaces.refresh(self.gate.default_deadline()).await?,
            Mode::Eventual => {
                self.namespaces.refresh_or_local(Instant::now() + CONFIRM_TIMEOUT).await?
            }
        };
        Ok(tables
            .namespace(&root.name)
            .is_some_and(|it| (it.id, it.quota) == (root.id, root.quota)))
    }

    async fn evict(&self, part: &Part, victims: Vec<Victim>) -> Result<(), Error> {
        let op = |Victim { key, version, .. }| WriteOp {
            kind: Kind::CasDelete.into(),
            key,
            expected_version: version,
            epoch: part.epoch.0,
            is_eviction: true,
            ..WriteOp::default()
        };
        let ops = victims.into_iter().map(|it| (op(it), 0)).collect();
        let (shard, policy) =
            (ShardRef::of(&part.row), Policy::until(self.gate.default_deadline()).here_only());
        #[expect(clippy::disallowed_methods, reason = "the store evicts by itself")]
        let admitted = Admitted::unchecked(Principal::Unrestricted, policy);
        let results =
            self.router.write_row(&shard, &part.row, ops, Receipts::Omit, &admitted).await;
        results.into_iter().try_for_each(|it| it.map(drop))
    }
}
