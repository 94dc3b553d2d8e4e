//! The Redis front end: RESP2 and RESP3 over [`Redis`]. `docs/reference/redis-commands.md` lists the commands.
//!
//! The commands themselves are in [`rdb_redis`]. [`atomic`] submits one command, a `MULTI` or a script to
//! [`crate::jobs`]. The commonest commands need no snapshot, and [`direct`] batches them.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`connection`] | socket I/O |
//! | [`session`], [`server_commands`] | per-connection state and the commands about it |
//! | [`clients`], [`config`], [`databases`], [`wait`] | `CLIENT`, `CONFIG`, `SELECT` and `WAIT` |
//! | [`info`], [`stats`], [`slow_log`], [`monitor`] | `INFO`, its counters, `SLOWLOG` and `MONITOR` |
//! | [`pubsub`], [`tracking`] | subscriptions and messages, and `CLIENT TRACKING` |
//! | [`sentinel`], [`cluster`], [`command_info`] | the two ports for discovery, and `COMMAND` |
//! | [`functions`] | `FUNCTION` and `FCALL` |
//! | [`failure`] | errors and their replies |
//! | [`scan`] | commands on all keys |
//!
//! Invariant: a connection's commands take effect in the order in which they were sent.

mod atomic;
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

pub(crate) use databases::known as known_databases;
pub(crate) use monitor::Monitors;
pub(crate) use stats::Stats;

pub use cluster::slot_of;
pub use functions::library_of;

use crate::Redis;
use futures::future::BoxFuture;
use rdb_redis::script_cache::Scripts;
use rdb_redis::storage::{Clock, Server};
use rdb_runtime::permits::Permits;
use rdb_runtime::tasks;
use rdb_tls::{Protocol, Stream, Tls};
use socket2::{SockRef, TcpKeepalive};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// After this long without traffic, the kernel checks that the client still exists.
const KEEPALIVE: Duration = Duration::from_secs(300);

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
    fn unix_ms(&self) -> i64 {
        self.redis.store.unix_ms()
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
        info::for_any_caller(self, (0, config::NO_EVICTION))
    }
}

impl Redis {
    /// Opens a connection to the data port in memory. For the simulator, which has no sockets.
    pub fn connect(self: &Arc<Self>, permits: Arc<Permits>) -> tokio::io::DuplexStream {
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
        let origin = rdb_tls::Origin::plaintext(([127, 0, 0, 1], 0).into());
        let session =
            session::Session::new(shared.into(), origin.into(), String::new(), stop.clone());
        self.tasks.spawn(connection::serve(far, session, stop));
        near
    }
}

/// Serves connections until `stop` is cancelled, then lets each finish its current commands.
pub fn serve(
    kind: Port,
    listener: TcpListener,
    redis: Arc<Redis>,
    permits: Arc<Permits>,
    tls: Option<Arc<Tls>>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(accept(kind, listener, redis, permits, tls, stop))
}

async fn accept(
    kind: Port,
    mut listener: TcpListener,
    redis: Arc<Redis>,
    permits: Arc<Permits>,
    tls: Option<Arc<Tls>>,
    stop: CancellationToken,
) {
    let shared = Arc::new(Shared {
        redis,
        permits,
        kind,
        stop: stop.clone(),
        started: Instant::now(),
        run_id: rand::random::<[u8; 20]>().map(|byte| format!("{byte:02x}")).concat(),
        port: listener.local_addr().map_or(0, |address| address.port()),
        memory_limit_bytes: rdb_runtime::host::memory_limit_bytes(),
    });
    let mut connections = JoinSet::new();
    let (sampled, until) = (shared.clone(), stop.clone());
    connections.spawn(async move {
        until.run_until_cancelled(sampled.redis.stats.sample(&sampled.redis)).await;
    });
    loop {
        // axum's `accept` logs errors and retries.
        let accepted = stop.run_until_cancelled(axum::serve::Listener::accept(&mut listener));
        let Some((socket, from)) = accepted.await else {
            break;
        };
        while connections.try_join_next().is_some() {}
        let options = SockRef::from(&socket);
        let Some(permit) = shared.permits.admit_client() else {
            let _ = options.send(b"-ERR max number of clients reached\r\n"); // it is closed anyway
            continue;
        };
        // The connection works without these.
        let _ = options.set_tcp_nodelay(true);
        let _ = options.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
        let local = socket.local_addr().map(|address| address.to_string()).unwrap_or_default();
        let fields = format!("addr={from} laddr={local} fd={}", socket.as_raw_fd());
        let (stream, origin) = Stream::accept(socket, from, tls.as_ref(), Protocol::Resp);
        let stop = stop.child_token();
        let session = session::Session::new(shared.clone(), origin, fields, stop.clone());
        connections.spawn(tasks::inherit(async move {
            if let Err(error) = connection::serve(stream, session, stop).await {
                tracing::debug!(%from, %error, "a Redis connection failed");
            }
            drop(permit);
        }));
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}
