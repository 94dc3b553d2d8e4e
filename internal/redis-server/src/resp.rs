//! The Redis front end: RESP2 and RESP3 over [`Redis`]. `docs/reference/redis-commands.md` lists the commands.
//!
//! The commands themselves are in [`rdb_redis`]. [`atomic`] submits one command, a `MULTI` or a script to
//! [`crate::jobs`]. The commonest commands need no snapshot, and [`direct`] batches them.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`listener`], [`connection`] | socket I/O |
//! | [`arrivals`] | the order of a `SUBSCRIBE` and a `PUBLISH` on two connections |
//! | [`admin`], [`backups`], [`latency`] | `MEMORY STATS`, `MODULE`, `SHUTDOWN`, `SAVE`, `SYNC` and `LATENCY` |
//! | [`session`], [`server_commands`] | per-connection state and the commands about it |
//! | [`acl`], [`clients`], [`config`], [`databases`], [`wait`] | `ACL`, `CLIENT`, `CONFIG`, `SELECT` and `WAIT` |
//! | [`info`], [`stats`], [`slow_log`], [`monitor`] | `INFO`, its counters, `SLOWLOG` and `MONITOR` |
//! | [`pubsub`], [`tracking`] | subscriptions and messages, and `CLIENT TRACKING` |
//! | [`sentinel`], [`cluster`], [`command_info`] | the two ports for discovery, and `COMMAND` |
//! | [`functions`] | `FUNCTION` and `FCALL` |
//! | [`failure`] | errors and their replies |
//! | [`scan`] | commands on all keys |
//!
//! Invariant: a connection's commands take effect in the order in which they were sent.

mod acl;
mod admin;
mod arrivals;
mod atomic;
mod backups;
mod clients;
mod cluster;
mod command_info;
mod config;
mod connection;
mod databases;
mod direct;
mod failure;
mod functions;
mod info;
mod intake;
mod latency;
mod listener;
mod monitor;
mod pubsub;
mod scan;
mod sentinel;
mod server_commands;
mod session;
mod slow_log;
mod stats;
mod tracking;
mod wait;

pub(crate) use arrivals::Arrivals;
pub(crate) use databases::known as known_databases;
pub(crate) use intake::IntakeBudget;
pub(crate) use monitor::Monitors;
pub(crate) use stats::Stats;

pub use functions::library_of;
use listener::LOCAL_SOCKET;
pub use listener::{Listener, serve};

use crate::Redis;
use rdb_redis::script_cache::Scripts;
use rdb_redis::storage::{Clock, Server};
use rdb_runtime::permits::Permits;
use rdb_runtime::tasks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The kinds of Redis port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// Serves data as a standalone server.
    Data,
    /// Names the primary's data port, and serves no data.
    Sentinel,
    /// Serves data as a node of a Redis Cluster.
    Cluster,
}

impl Port {
    /// The mode in `INFO` and `HELLO`.
    fn mode(self) -> &'static str {
        match self {
            Port::Data => "standalone",
            Port::Sentinel => "sentinel",
            Port::Cluster => "cluster",
        }
    }
}

/// State shared by the connections of a port.
struct Shared {
    redis: Arc<Redis>,
    permits: Arc<Permits>,
    kind: Port,
    /// Cancelled when the store shuts down.
    stop: CancellationToken,
    started: Instant,
    /// Identifies this run of the store.
    run_id: String,
    port: u16,
    memory_limit_bytes: Option<u64>,
}

impl Server for Shared {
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
        &self.redis.caches.scripts
    }

    fn script_timeout(&self) -> Duration {
        self.redis.store.settings().script_timeout
    }

    fn script_clock(&self) -> Clock {
        || Instant::now().into_std()
    }

    fn info(&self) -> Vec<(&'static str, String)> {
        info::for_any_caller(self, (0, crate::directives::NO_EVICTION))
    }
}

impl Redis {
    /// Opens a connection to the data port in memory. For the simulator, which has no sockets.
    pub fn connect(self: &Arc<Self>, permits: Arc<Permits>) -> tokio::io::DuplexStream {
        self.connect_from(([127, 0, 0, 1], 0).into(), permits)
    }

    pub(crate) fn connect_from(
        self: &Arc<Self>,
        from: std::net::SocketAddr,
        permits: Arc<Permits>,
    ) -> tokio::io::DuplexStream {
        let (stop, (near, far)) = (CancellationToken::new(), tokio::io::duplex(1 << 20));
        let shared = Shared {
            redis: self.clone(),
            permits,
            kind: Port::Data,
            stop: stop.clone(),
            started: Instant::now(),
            run_id: String::new(),
            port: 0,
            memory_limit_bytes: None,
        };
        let origin = rdb_tls::Origin::plaintext(from);
        let session =
            session::Session::new(shared.into(), origin.into(), String::new(), stop.clone());
        self.tasks.spawn(connection::serve(far, session, stop));
        near
    }
}
