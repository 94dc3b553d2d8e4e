//! Counts the keys that have an expiry, for `INFO keyspace`.
//!
//! A count scans the expiry index of each shard, so a large one is reused for a while, and finishes in the background.

use super::KeyService;
use super::inspect::{ESTIMATE_TIMEOUT, request_for};
use parking_lot::Mutex;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{Replica, inspect::Subject};
use rdb_region::expiring::Expiring;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{NamespaceId, ShardSet};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A count is reused for a second for each this many keys. A shard counts as a tenth of that.
const KEYS_PER_SECOND: u64 = 50_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// By namespace id and shards.
#[derive(Default)]
pub(super) struct Counts(Mutex<BTreeMap<(u32, ShardSet), Arc<Count>>>);

#[derive(Default)]
struct Count {
    last: Mutex<Option<Expiring>>,
    /// Locked while a count runs.
    valid_until: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl KeyService {
    /// Returns the previous count, if there is one, when a new one fails or takes long.
    pub(in crate::api) async fn expiring_keys(
        self: &Arc<Self>,
        namespace: &str,
        shards: ShardSet,
    ) -> Option<Expiring> {
        let tables = self.namespaces.tables();
        let root = tables.namespace(namespace)?.clone();
        let count = {
            let mut counts = self.expiring.0.lock();
            counts.retain(|(id, known), _| {
                // This store's shards have changed since.
                let is_outdated = *known != shards && ![*known, shards].contains(&ShardSet::ALL);
                !is_outdated && tables.row(NamespaceId(*id)).is_some_and(|it| !it.deleted)
            });
            counts.entry((root.id, shards)).or_default().clone()
        };
        let (service, shared, asked_at) = (self.clone(), count.clone(), Instant::now());
        let refresh = async move {
            let mut valid_until = shared.valid_until.clone().lock_owned().await;
            if valid_until.is_some_and(|until| asked_at < until) {
                return;
            }
            let counting = self.regions.context().tasks.spawn(async move {
                let started = Instant::now();
                if let Ok((found, shards)) = service.count_expiring(&root, shards).await {
                    let seconds = found.keys / KEYS_PER_SECOND + shards as u64 / 10;
                    (*shared.last.lock(), *valid_until) =
                        (Some(found), Some(started + Duration::from_secs(seconds)));
                }
            });
            let _ = counting.await; // the store may be stopping
        };
        let _ = timeout(ESTIMATE_TIMEOUT, refresh).await; // the count continues
        *count.last.lock()
    }

    /// Also returns the number of shards.
    pub(super) async fn count_expiring(
        &self,
        root: &NamespaceRow,
        shards: ShardSet,
    ) -> Result<(Expiring, usize), Error> {
        let deadline = Instant::now() + COUNT_TIMEOUT;
        if root.shard.is_none() && self.router.is_local(root) {
            return Ok((self.count_expiring_here(root).await?, 1));
        }
        let ask = |shard: NamespaceRow| async move {
            if !shards.contains(shard.shard_number()) {
                return Ok(Replica::default());
            }
            let answer = self.router.forward(&shard, request_for(Subject::Expiring), deadline);
            answer.await?.only::<Replica>().await
        };
        let all = self.router.at_each_shard(root, deadline, ask).await?;
        let keys = all.iter().map(|it| it.0.keys).sum();
        Ok((
            Expiring { keys, total_ttl_ms: all.iter().map(|it| it.0.total_ttl_ms).sum() },
            all.len(),
        ))
    }

    pub(super) async fn count_expiring_here(&self, row: &NamespaceRow) -> Result<Expiring, Error> {
        let Some(region) = self.regions.of_namespace(row) else { return Ok(Expiring::default()) };
        let scope = region.scope(NamespaceId(row.id), self.router.cluster_ms());
        let view = self.regions.context().engine.clone();
        let count = move || scope.count(view.as_ref(), Expiring::default());
        Ok(tasks::costly(self.gate.default_deadline(), count).await??)
    }
}
