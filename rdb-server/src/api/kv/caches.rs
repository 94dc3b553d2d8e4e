//! The namespaces that evict: which of their keys clients read, and when a write waits for the [evictor](super::evictor).
//!
//! Each store sends the hashes of the keys that it has read to all stores that hold a part of the cache. Any of those can
//! then take over after an election, a switch or a split.
//!
//! Invariant: a read writes nothing, and waits for nothing here. Losing its report only makes the choice of victims worse.

use super::KeyService;
use crate::api::namespaces::holders;
use arc_swap::ArcSwap;
use futures::future::join_all;
use parking_lot::Mutex;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::{
    CacheReads, CacheReadsReply, Eviction, EvictionOrder, NamespaceRow, peer_request,
};
use rdb_raft::transport::Lane;
use rdb_region::eviction::{ReadTimes, hash_of};
use rdb_request::operation::name_of;
use rdb_runtime::tasks;
use std::collections::BTreeMap;
use std::sync::Arc;

use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// The reads that wait for their report are in this many lists, each with a lock and a bound.
const STRIPES: usize = 16;
const STRIPE_READS: usize = 4096;
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
const REPORT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a waiting write checks the size.
const WAIT_INTERVAL: Duration = Duration::from_millis(2);
/// The least time between two checks for a volatile key.
const VOLATILE_INTERVAL: Duration = Duration::from_millis(20);

/// By name.
pub(super) type Caches = ArcSwap<BTreeMap<String, Arc<Cache>>>;

#[derive(Default)]
pub(super) struct Cache {
    pub(super) reads: ArcSwap<ReadTimes>,
    unreported: [Mutex<Vec<u64>>; STRIPES],
    has_unreported: Notify,
    has_waiters: Notify,
    /// When a count last began that found no key for its policy to evict.
    exhausted_at: Mutex<Option<Instant>>,
}

/// Whether a namespace has an LFU policy. Its reads are counted even without a size to keep, for `OBJECT FREQ`.
pub(super) fn counts_reads(row: &NamespaceRow) -> bool {
    !row.deleted && row.quota.is_some_and(|it| it.evict_order() == EvictionOrder::Frequency)
}

impl KeyService {
    /// Runs the tasks of each cache. Never returns.
    pub(in crate::api) async fn run_caches(self: Arc<Self>) {
        let mut running: BTreeMap<u32, (String, Arc<Cache>, AbortOnDropHandle<()>)> =
            BTreeMap::new();
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let start = |row: &NamespaceRow| {
                let cache = Arc::<Cache>::default();
                let task =
                    tasks::spawn_vital(self.clone().run_cache(row.name.clone(), cache.clone()));
                (row.name.clone(), cache, AbortOnDropHandle::new(task))
            };
            let rows = tables.namespaces.values().filter(|row| row.evicts() || counts_reads(row));
            running = rows
                .map(|row| (row.id, running.remove(&row.id).unwrap_or_else(|| start(row))))
                .collect();
            self.caches
                .store(Arc::new(running.values().map(|it| (it.0.clone(), it.1.clone())).collect()));
            // Nothing ends the wait early until this store has metadata. Reads go unreported meanwhile.
            let limit = if index == 0 { 2 * REPORT_INTERVAL } else { Duration::from_secs(1) };
            self.namespaces.changed(index, limit).await;
        }
    }

    async fn run_cache(self: Arc<Self>, name: String, cache: Arc<Cache>) {
        let (name, cache) = (&name, &cache);
        futures::future::join3(
            self.run_evictor(name, cache),
            self.report_reads(name, cache),
            self.watch_volatile(name, cache),
        )
        .await;
    }

    /// Notes the use of keys, if their namespace is a cache.
    pub(super) fn note_reads<'k>(&self, namespace: &str, keys: impl IntoIterator<Item = &'k [u8]>) {
        let caches = self.caches.load();
        let Some(cache) = caches.get(name_of(namespace)) else { return };
        let counts = cache.reads.load().counts();
        for hash in keys.into_iter().map(hash_of) {
            let mut stripe = cache.unreported[hash as usize % STRIPES].lock();
            if stripe.is_empty() {
                cache.has_unreported.notify_one();
            }
            if stripe.len() < STRIPE_READS && (counts || stripe.last() != Some(&hash)) {
                stripe.push(hash);
            }
        }
    }

    /// The number of recent reads of a key, if its namespace has an LFU policy.
    pub(super) fn read_count(&self, namespace: &str, key: &[u8]) -> Option<u32> {
        let count =
            |cache: &Arc<Cache>| cache.reads.load().count(hash_of(key), self.router.cluster_ms());
        let name = name_of(namespace);
        // Counting begins a moment after the policy is set or the store has started.
        counts_reads(self.namespaces.tables().namespace(name)?)
            .then(|| self.caches.load().get(name).and_then(count).unwrap_or(0))
    }

    async fn report_reads(&self, name: &str, cache: &Cache) {
        loop {
            cache.has_unreported.notified().await;
            let key_hashes =
                cache.unreported.iter().flat_map(|it| std::mem::take(&mut *it.lock())).collect();
            let (reads, tables) =
                (CacheReads { namespace: name.to_owned(), key_hashes }, self.namespaces.tables());
            let mut stores =
                tables.namespace(name).map(|row| holders(&tables, row)).unwrap_or_default();
            stores.retain(|it| *it == self.store_id || !self.regions.is_silent(*it));
            let send = |to| {
                self.stores.send(
                    to,
                    Lane::Forward,
                    peer_request::Body::CacheReads(reads.clone()),
                    REPORT_TIMEOUT,
                )
            };
            join_all(stores.into_iter().map(send)).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    pub(in crate::api) fn record_reads(&self, reads: &CacheReads) -> CacheReadsReply {
        if let Some(cache) = self.caches.load().get(&reads.namespace) {
            let (times, now_ms) = (cache.reads.load(), self.router.cluster_ms());
            reads.key_hashes.iter().for_each(|hash| times.record(*hash, now_ms));
        }
        CacheReadsReply {}
    }

    /// Finds out whether waiting can help, while writes wait under a volatile policy.
    async fn watch_volatile(self: &Arc<Self>, name: &str, cache: &Cache) {
        loop {
            cache.has_waiters.notified().await;
            // An earlier count may only show that there are some.
            let (began, all) = (Instant::now(), rdb_types::ShardSet::ALL);
            if self.expiring_keys(name, all).await.is_none_or(|it| it.keys == 0)
                && let Some(root) = self.namespaces.tables().namespace(name)
                && self.count_expiring(root, all).await.is_ok_and(|it| it.0.keys == 0)
            {
                *cache.exhausted_at.lock() = Some(began);
            }
            sleep(VOLATILE_INTERVAL.max(began.elapsed() * 4)).await;
        }
    }

    /// Waits while a cache is over its quota. Returns false if it is, and has not shrunk.
    pub(super) async fn await_eviction(&self, root: &NamespaceRow, until: Instant) -> bool {
        let (quota, mut first, started) = (root.quota.unwrap_or_default(), None, Instant::now());
        loop {
            if root.shard.is_some() {
                self.refresh_size(root).await;
            }
            let used = self.counted_size(root);
            let Some(at) = (0..2).find(|at| used[*at] > quota.size_limits()[*at]) else {
                return true;
            };
            let first = *first.get_or_insert(used);
            if Instant::now() >= until {
                // Catching up with a lowered quota can take long.
                return used[at] < first[at];
            }
            if quota.evict() != Eviction::AllkeysLru
                && let Some(cache) = self.caches.load().get(&root.name)
            {
                if *cache.exhausted_at.lock() >= Some(started) && !self.may_shrink(root) {
                    return false;
                }
                cache.has_waiters.notify_one();
            }
            sleep(WAIT_INTERVAL).during(Phase::Admission).await;
        }
    }
}
