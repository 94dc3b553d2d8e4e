//! The caller of a job, and the store as a job without a connection sees it.

use crate::Redis;
use crate::reservation::Reservation;
use bytes::Bytes;
use rdb_redis::script;
use rdb_redis::script_cache::Scripts;
use rdb_redis::storage::{Clock, Server};
use rdb_request::context::RequestContext;
use rdb_request::shard::ShardRef;
use rdb_runtime::tasks;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A longer script is not compiled on a worker. Lua takes quadratic time for some expressions.
pub(crate) const INLINE_SCRIPT_BYTES: usize = 4 << 10;

/// The caller of a job.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) context: RequestContext,
    /// The whole namespace, or while a job runs its shard.
    pub(crate) shard: ShardRef,
    /// The id for [`Redis::unblock`].
    pub(crate) id: i64,
    pub(crate) server: Arc<dyn Server + Send + Sync>,
    pub(crate) reservation: Arc<Reservation>,
    /// Set for a job that [is linked](super::job::Job::is_linked).
    pub(crate) link: Option<Link>,
}

/// The place of a job among those that its connection has in flight.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) id: Bytes,
    /// The id of the previous job, or empty.
    pub(crate) follows: Bytes,
    /// Cancelled once all previous jobs have ended. Until then, this one runs only where `follows` is checked.
    pub(crate) turn: CancellationToken,
    /// Notified when this job is sent again, and the same for the previous one.
    pub(crate) resends: Arc<Notify>,
    pub(crate) previous_resends: Arc<Notify>,
}

impl Client {
    pub(super) async fn await_turn(&self) {
        if let Some(link) = &self.link {
            link.turn.cancelled().await;
        }
    }

    /// Compiles and caches a script, and returns its digest. Running an invalid one gives its error.
    pub(super) fn load_script(&self, source: &Bytes) -> Option<String> {
        let scripts = self.server.scripts();
        let load = || script::load(scripts, source).ok();
        scripts
            .digest_of(source)
            .or_else(|| tasks::in_place(source.len() > INLINE_SCRIPT_BYTES, load))
    }
}

/// The store, as a job without a connection sees it.
pub(super) struct Host {
    pub(super) redis: Arc<Redis>,
    /// Applies if it is shorter than `resp.script_timeout`.
    pub(super) script_timeout: Duration,
}

impl Server for Host {
    fn cluster_ms(&self) -> i64 {
        self.redis.store.cluster_ms()
    }

    fn clock_lead(&self) -> rdb_types::Shift {
        self.redis.store.clock_lead()
    }

    fn seed(&self) -> u64 {
        rand::RngExt::random(&mut tasks::random())
    }

    fn max_value_bytes(&self) -> u64 {
        self.redis.store.settings().max_value_bytes
    }

    fn scripts(&self) -> &Scripts {
        &self.redis.jobs.scripts
    }

    fn script_timeout(&self) -> Duration {
        self.redis.store.settings().script_timeout.min(self.script_timeout)
    }

    fn script_clock(&self) -> Clock {
        || Instant::now().into_std()
    }

    fn info(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }
}

impl Redis {
    pub(super) fn client_without_connection(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: ShardRef,
    ) -> Client {
        Client {
            context: context.clone(),
            shard,
            id: 0,
            server: Arc::new(Host { redis: self.clone(), script_timeout: Duration::MAX }),
            reservation: Arc::new(Reservation::open(&self.buffers)),
            link: None,
        }
    }
}
