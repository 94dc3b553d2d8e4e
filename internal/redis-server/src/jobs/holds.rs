//! Keeps other writers away from the keys of a [local](super::local) job that has had conflicts. A job that is too large to travel
//! would otherwise lose to every small one.
//!
//! Invariant: a hold only avoids conflicts. It ends by itself, and losing one changes no result.

use super::limits::{MESSAGE_BYTES, prefix_within};
use crate::Redis;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::raft;
use rdb_request::claims::Scope;
use rdb_request::context::MAX_TIMEOUT;
use rdb_request::shard::ShardRef;
use rdb_types::Mode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

const RELEASE_TIMEOUT_MS: u64 = 1000;

/// The holds that this store grants, by id. Removing one releases it.
pub(super) type Holds = Mutex<BTreeMap<Bytes, oneshot::Sender<()>>>;

/// Releases its keys when it is dropped.
pub(super) struct Hold {
    redis: Arc<Redis>,
    shard: ShardRef,
    mode: Mode,
    pub(super) id: Bytes,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let job = raft::Job {
            id: self.id.clone(),
            hold: Some(Default::default()),
            timeout_ms: RELEASE_TIMEOUT_MS,
            ..Default::default()
        };
        if tokio::runtime::Handle::try_current().is_ok() {
            self.redis.tasks.spawn(self.send(job));
        }
    }
}

impl Hold {
    fn send(&self, job: raft::Job) -> futures::future::BoxFuture<'static, ()> {
        let (redis, shard, mode) = (self.redis.clone(), self.shard.clone(), self.mode);
        Box::pin(async move {
            let timeout = Duration::from_millis(job.timeout_ms);
            match mode {
                Mode::Strong => drop(redis.send_jobs(&shard, vec![job], timeout).await),
                Mode::Eventual => redis.serve_hold(shard, mode, job).await,
            }
        })
    }
}

impl Redis {
    /// Asks the store that runs the shard's batches, and waits for at most half of the time until `deadline`.
    pub(super) async fn hold(
        self: &Arc<Self>,
        (shard, mode): (&ShardRef, Mode),
        mut keys: Vec<Bytes>,
        duration: Duration,
        deadline: Instant,
    ) -> Hold {
        keys.truncate(prefix_within(keys.iter().map(|it| it.len() + 8), usize::MAX, MESSAGE_BYTES));
        let hold = Hold {
            redis: self.clone(),
            shard: shard.clone(),
            mode,
            id: self.store.new_request_id(),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let wanted =
            Some(raft::job::Hold { keys, duration_ms: duration.min(left).as_millis() as u64 });
        hold.send(raft::Job {
            id: hold.id.clone(),
            hold: wanted,
            timeout_ms: left.as_millis() as u64 / 2,
            ..Default::default()
        })
        .await;
        hold
    }

    /// Returns once the earlier writes of the keys have finished.
    pub(super) async fn serve_hold(self: Arc<Self>, shard: ShardRef, mode: Mode, job: raft::Job) {
        let raft::job::Hold { keys, duration_ms } = job.hold.unwrap_or_default();
        let Some(first) = keys.first().cloned() else {
            return drop(self.jobs.holds.lock().remove(&job.id));
        };
        let [wait, max_delay] =
            [job.timeout_ms, duration_ms].map(|it| Duration::from_millis(it).min(MAX_TIMEOUT));
        let (keys, until) =
            (Scope { max_delay, ..Scope::of(keys.into_iter().collect()) }, Instant::now() + wait);
        let ((release, released), (grant, granted)) =
            (oneshot::channel(), oneshot::channel::<()>());
        self.jobs.holds.lock().insert(job.id.clone(), release);
        self.tasks.clone().spawn(async move {
            let hold = async {
                let namespace = self.namespace_id(&shard);
                let claim = self.jobs.executor.claims.add(namespace, keys.clone(), true);
                if timeout_at(until, claim.granted()).await.is_ok() {
                    let _fence = self.store.fence(&shard, namespace, keys);
                    self.store.flush_writes(&shard, &first, mode == Mode::Strong, until).await;
                    drop(grant);
                    sleep(max_delay).await;
                }
            };
            futures::future::select(released, std::pin::pin!(hold)).await;
            self.jobs.holds.lock().remove(&job.id);
        });
        drop(granted.await);
    }
}
