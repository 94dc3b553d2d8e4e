//! Checks the connections that have subscribed to keyspace events or cached keys.

use super::World;
use crate::features::Feature;
use crate::workload::feeds::{CACHED, NOTIFIED, TRACKED};
use rdb_redis::reply::Reply;
use std::collections::BTreeMap;
use std::time::Duration;

/// A feed notices a silent replica of one shard within this many seconds.
const MAX_DELAY_S: u32 = 30;

impl World {
    /// The clients must have stopped, and the replicas converged.
    pub(super) async fn check_feeds(&mut self) -> Option<()> {
        let (keys, mut values) = (self.feeds.lock().cached_keys(), BTreeMap::new());
        for key in keys {
            let store = self.ids().into_iter().next()?;
            let value = match &self.run_job(TRACKED, store, &format!("SCARD {key}")).await?[..] {
                [Reply::Integer(count)] => format!(":{count}"),
                other => format!("{other:?}"),
            };
            values.insert(key, value);
        }
        for _ in 0..MAX_DELAY_S {
            if self.feeds.lock().check(&values).iter().all(Result::is_ok) {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let mut history = std::mem::take(&mut *self.feeds.lock());
        for (name, verdict) in [NOTIFIED, CACHED].into_iter().zip(history.check(&values)) {
            self.findings.check(name, verdict);
        }
        if history.has_heard() {
            self.counts.exercise(Feature::Feeds);
        }
        Some(())
    }
}
