//! The Redis server of a store. It reaches data and other replicas only through the traits in [`store`].
//!
//! | Module | Contents |
//! |---|---|
//! | `resp` | connections, pipelines and the commands about the server |
//! | `jobs` | atomic execution of the commands in `rdb-redis`, batches and blocked clients |
//! | [`pubsub`], `channels` | pub/sub across the stores, and its grants |
//! | `reservation` | the memory of a running command |
//! | `feeds` | keyspace notifications, and invalidations for client-side caching |
//! | [`clients`] | the list of connections |
//! | [`topology`] | what Sentinel and Cluster clients are told, and when they are disconnected |
//! | [`directives`] | the directives of `redis.conf` |
//! | `caches` | the scripts and `SCAN` cursors that the stores share |
//! | [`store`] | the interface that a store implements |

mod caches;
mod channels;
pub mod clients;
pub mod directives;
pub mod elements;
mod feeds;
mod jobs;
mod keyspace;
pub mod pubsub;
mod reservation;
mod resp;
pub mod store;
#[cfg(test)]
mod tests;
pub mod topology;

pub use jobs::{from_abort, kind_of, to_abort};
pub use reservation::Reservation;
pub use resp::{Listener, Port, library_of, serve};

use clients::Clients;
use pubsub::Hub;
use rdb_request::access::Authorize;
use rdb_request::admitted::Demand;
use rdb_request::client_buffers::ClientBuffers;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::Tasks;
use rdb_types::StoreId;
use std::sync::Arc;
use store::{Control, Store};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The Redis server of one store. It also runs other stores' jobs, so it exists without a Redis port too.
pub struct Redis {
    store_id: StoreId,
    store: Arc<dyn Store>,
    control: Arc<dyn Control>,
    access: Arc<dyn Authorize>,
    tasks: Tasks,
    buffers: Arc<ClientBuffers>,
    hub: Arc<Hub>,
    clients: Arc<Clients>,
    jobs: jobs::Jobs,
    caches: caches::Caches,
    discovery: topology::Discovery,
    stats: resp::Stats,
    monitors: resp::Monitors,
    feeds: feeds::Feeds,
    arrivals: resp::Arrivals,
    intake: Arc<resp::IntakeBudget>,
    /// The values that `CONFIG SET` has given to needless directives.
    needless: parking_lot::Mutex<std::collections::BTreeMap<&'static str, String>>,
    /// Cancelled by `SHUTDOWN`. Unset unless the process obeys that.
    shutdown: std::sync::OnceLock<CancellationToken>,
    /// Whether `SHUTDOWN` has asked for a last save, or for none.
    saves_at_exit: std::sync::OnceLock<bool>,
}

impl Redis {
    /// Creates the server. [`serve`] gives it a port.
    pub fn new(
        store_id: StoreId,
        store: Arc<impl Store + Control + 'static>,
        access: Arc<dyn Authorize>,
        tasks: Tasks,
        buffers: Arc<ClientBuffers>,
        hub: Arc<Hub>,
        clients: Arc<Clients>,
    ) -> Arc<Redis> {
        let jobs = jobs::Jobs::default();
        let intake = Arc::new(resp::IntakeBudget::new(buffers.budget()));
        Arc::new(Redis {
            store_id,
            control: store.clone(),
            store,
            access,
            tasks,
            buffers,
            hub,
            clients,
            jobs,
            caches: Default::default(),
            discovery: Default::default(),
            stats: Default::default(),
            monitors: Default::default(),
            feeds: Default::default(),
            arrivals: Default::default(),
            intake,
            needless: Default::default(),
            shutdown: Default::default(),
            saves_at_exit: Default::default(),
        })
    }

    /// Allows `SHUTDOWN`, which cancels the token.
    pub fn allow_shutdown(&self) -> CancellationToken {
        self.shutdown.get_or_init(CancellationToken::new).clone()
    }

    /// Whether `SHUTDOWN` has asked for a last save, or for none.
    pub fn saves_at_exit(&self) -> Option<bool> {
        self.saves_at_exit.get().copied()
    }

    /// Admits an operation on the server itself, and records it in the audit log.
    fn admit_audited(&self, context: &RequestContext, operation: Operation) -> Result<(), Error> {
        self.store.admit_now(context, &Demand::of(operation))?;
        self.store.audit(context, &operation.into(), None);
        Ok(())
    }

    /// Wall time in Unix milliseconds.
    fn unix_ms(&self) -> i64 {
        self.store.clock_lead().back().signed(self.store.cluster_ms())
    }

    /// The deadline of a command that starts now.
    fn default_deadline(&self) -> Instant {
        Instant::now() + self.store.settings().request_timeout
    }
}
