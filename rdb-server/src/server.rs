//! Runs a store: listeners, startup and shutdown. This is also the API for embedding one.
//!
//! Startup binds the ports first, so a port conflict leaves the data directory untouched. It then
//! opens the data directory, engine and clock, and starts serving. The store joins its cluster in
//! the background.
//!
//! Shutdown transfers leadership, keeps serving for `shutdown_delay`, moves forwarded requests to
//! other replicas, closes the streams, stops the regions and flushes the committer.
//!
//! Invariant: `/readyz` reports the shutdown from its start until the last step, because that tells
//! a load balancer more than a closed port does.
//!
//! The public futures are boxed so that each embedding program does not compile them again.

mod auto_id;
mod disk;
mod front_ends;
#[doc(hidden)]
pub mod offline;
pub mod open_files;
pub mod preflight;
#[doc(hidden)]
pub mod rebuild;
mod recover;
mod redis_ports;
mod survivors;
mod task_scope;
mod undo;
mod upgrade;
mod waiting;

use crate::api::Api;
use crate::config::{AUTO_STORE_ID, Config};
use crate::frontend::http;
pub use crate::frontend::http::{
    IDLE_TIMEOUT as HTTP_IDLE_TIMEOUT, MAX_CONNECTIONS as HTTP_MAX_CONNECTIONS,
};
#[doc(hidden)]
pub use crate::frontend::{candidate::serve_grpc as serve_candidate, grpc::join_client};
use crate::peer_manager::PeerManager;
pub use crate::reload::{NewConfig, ReadConfig, Reloaded};
pub use crate::store::StartError;
pub use crate::store::discovery::Progress;
use crate::store::{StoreCore, StoreSetup};
use crate::telemetry::logging::LogLevel;
pub use disk::memory_budget_bytes;
use disk::{Purpose, open_disk, start_journal};
pub use front_ends::{FrontEnds, WrapTransport};
use futures::FutureExt;
use futures::future::BoxFuture;
use rdb_raft::transport::tcp::Tcp;
use rdb_redis_server::Port;
use rdb_runtime::clock::{PhysicalClock, SystemClock};
use rdb_runtime::error::{Ending, Error};
use rdb_runtime::tasks::Tasks;
use rdb_storage::OnFatal;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a stopping store tries to transfer leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long open streams may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the regions may take to stop.
const REGION_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last probe responses may take.
const PROBE_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a shutdown waits for the other users of the database. A program that embeds the store may be one.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a store's process keeps answering after its removal, for a `flaredb member remove` that can reach no other store.
#[doc(hidden)]
pub const REMOVAL_LINGER: Duration = Duration::from_secs(2);

/// Options for [`Store::start`].
pub struct StoreOptions {
    /// The validated configuration.
    pub config: Config,
    /// The source of physical time.
    pub clock: Arc<dyn PhysicalClock>,
    /// Called on a fatal disk error. The process should then exit.
    pub on_fatal: OnFatal,
    /// Listeners that are already bound, client port first. With `None`, the configured addresses are bound.
    pub listeners: Option<(TcpListener, TcpListener)>,
    /// Wraps the peer transport, for fault injection.
    pub wrap_transport: Option<WrapTransport>,
    /// Reads the configuration on reload. `None` disables reloading.
    pub read_config: Option<ReadConfig>,
    /// Controls the process's log filter. With `None` the store cannot change it.
    pub log_level: Option<Arc<LogLevel>>,
    /// Receives the progress while [`Store::start`] waits for the cluster to assign an id, or to be upgraded.
    pub progress: watch::Sender<Progress>,
}

impl StoreOptions {
    /// Uses the system clock and network. A fatal disk error is only logged.
    pub fn new(config: Config) -> StoreOptions {
        StoreOptions {
            config,
            clock: Arc::new(SystemClock::new()),
            on_fatal: Box::new(
                |error| tracing::error!(%error, "the disk can no longer be trusted"),
            ),
            listeners: None,
            wrap_transport: None,
            read_config: None,
            log_level: None,
            progress: watch::Sender::default(),
        }
    }
}

/// A running store.
pub struct Store {
    addr: SocketAddr,
    http_addr: SocketAddr,
    redis_ports: redis_ports::Bound,
    front_ends: Arc<FrontEnds>,
    main_task: JoinHandle<()>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    /// A second handle to the HTTP port, which serves the probes during shutdown.
    probe_listener: TcpListener,
    fatal: watch::Receiver<Option<Ending>>,
}

impl Store {
    /// Binds, opens and serves. Joining the cluster continues in the background; see [`Store::ready`]
    /// and [`Store::failed`]. With [`AUTO_STORE_ID`] and an empty directory, this first waits for an id.
    /// With a directory of an earlier release, it first waits until the cluster is restarted with this one.
    pub fn start(options: StoreOptions) -> BoxFuture<'static, Result<Store, StartError>> {
        Box::pin(Store::serve(options))
    }

    async fn serve(options: StoreOptions) -> Result<Store, StartError> {
        let StoreOptions {
            mut config,
            clock,
            on_fatal,
            listeners,
            wrap_transport,
            read_config,
            log_level,
            progress,
        } = options;
        let (listener, http_listener) = match listeners {
            Some(listeners) => listeners,
            None => (
                listen(config.store.addr, "store.addr", "addr").await?,
                listen(config.store.http_addr, "store.http_addr", "http-addr").await?,
            ),
        };
        let addr = listener.local_addr().map_err(|error| StartError::Disk(error.to_string()))?;
        let http_addr =
            http_listener.local_addr().map_err(|error| StartError::Disk(error.to_string()))?;

        let address =
            if config.store.addr.port() == 0 { addr.to_string() } else { config.advertised_addr() };
        let mut candidacy = None;
        if config.store.id == AUTO_STORE_ID {
            // Only a check. Redis clients are refused, and try another store, until this one has an id.
            drop(redis_ports::bind(&config).await?);
            let (ports, addresses) =
                ((&listener, &http_listener), (address.clone(), http_addr.to_string()));
            candidacy = Some(auto_id::resolve(&mut config, ports, addresses, &progress).await?);
        }
        upgrade::wait_for_cluster(&config, (&listener, &http_listener), &address, &progress)
            .await?;
        let probe_listener = duplicate_port(&http_listener)?;
        let resp_listeners = redis_ports::bind(&config).await?;
        let bound =
            resp_listeners.iter().filter_map(|(port, it)| Some((*port, it.first()?.addr()?)));
        let redis_ports = redis_ports::Bound::from_iter(bound);
        let resp_addr = redis_ports.get(&Port::Data);
        // Before the data directory is created.
        crate::security::load(&config).map_err(StartError::Disk)?;
        crate::api::check_first_load(&config)
            .and_then(|it| it.begin())
            .map_err(StartError::Disk)?;
        let mut disk = open_disk(&config, &Purpose::Serving, on_fatal)?;
        start_journal(&disk, &config)?;
        if let Some(candidacy) = &candidacy {
            auto_id::finish(&mut disk, candidacy)?;
        }
        let setup = StoreSetup {
            config,
            disk,
            clock,
            tasks: Tasks::system(),
            address,
            http_address: http_addr.to_string(),
        };
        let front_ends = FrontEnds::open(setup, Arc::new(Tcp), wrap_transport)?;
        let core = front_ends.core();
        let announced = redis_ports::announced(
            &core.config().load(),
            &core.manager().facts().member.address,
            &redis_ports,
        )
        .inspect_err(|_| core.tasks().abort_all())?;
        announced.iter().for_each(|it| redis_ports::log(it, front_ends.tls().as_deref()));
        front_ends.api().start_discovery(announced);
        core.tasks().spawn(front_ends.api().redis.clone().copy_scripts());
        if let Some(read) = read_config {
            front_ends.core().reloader().reads(read);
        }
        if let Some(level) = log_level {
            front_ends.core().reloader().logs_at(level);
        }
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let events = stop.clone().run_until_cancelled_owned(front_ends.core().keep_events());
        tasks.spawn(events.map(drop));
        tasks.spawn(
            stop.clone()
                .run_until_cancelled_owned(front_ends.core().clone().keep_inventory())
                .map(drop),
        );
        tasks.spawn(front_ends.api().diagnostics.clone().keep_history(stop.clone()));
        front_ends.serve(&mut tasks, listener, &stop);
        let served = http::serve(
            http_listener,
            front_ends.core().config().clone(),
            front_ends.tls(),
            front_ends.http(),
            stop.clone(),
        );
        tasks.spawn(served);
        for (port, listener) in resp_listeners {
            tasks.spawn(front_ends.serve_resp(port, listener, stop.clone()));
        }
        let (fatal, main_task) = (front_ends.core().failure(), front_ends.core().start());
        let cluster = front_ends.core().config().load().cluster.name.clone();
        tracing::info!(store = front_ends.core().me().get(), %addr, %http_addr, resp_addr = resp_addr.map(tracing::field::display), cluster, version = crate::version::full(), "listening");
        Ok(Store {
            addr,
            http_addr,
            redis_ports,
            front_ends,
            main_task,
            tasks,
            stop,
            probe_listener,
            fatal,
        })
    }

    /// The gRPC address, for clients and other stores.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The HTTP address.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// The address of the Redis protocol, if it is on.
    pub fn resp_addr(&self) -> Option<SocketAddr> {
        self.redis_ports.get(&Port::Data).copied()
    }

    /// The address of the Sentinel port, if it is on.
    pub fn sentinel_addr(&self) -> Option<SocketAddr> {
        self.redis_ports.get(&Port::Sentinel).copied()
    }

    /// The address of the port for Redis Cluster clients, if it is on.
    pub fn resp_cluster_addr(&self) -> Option<SocketAddr> {
        self.redis_ports.get(&Port::Cluster).copied()
    }

    /// Whether requests can be served.
    pub fn ready(&self) -> bool {
        self.front_ends.health().ready()
    }

    /// The reason why the store is not ready, in one line.
    pub fn missing(&self) -> Option<String> {
        self.front_ends.health().missing()
    }

    /// The regions of this store.
    pub fn manager(&self) -> &Arc<PeerManager> {
        self.front_ends.core().manager()
    }

    /// Resolves when the store hits a fatal error.
    pub async fn failed(&self) -> Ending {
        let mut fatal = self.fatal.clone();
        match fatal.wait_for(Option::is_some).await {
            Ok(ending) => ending.clone().unwrap_or_else(|| String::new().into()),
            // The store shut down cleanly.
            Err(_) => std::future::pending().await,
        }
    }

    /// Whether the store was drained and removed from its cluster while it ran. [`Store::failed`] resolves then too.
    pub fn has_left(&self) -> bool {
        self.front_ends.core().cluster().has_left()
    }

    /// Allows the Redis command `SHUTDOWN`. The future resolves when a client has sent it.
    pub fn shutdown_requested(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.front_ends.api().redis.allow_shutdown().cancelled_owned())
    }

    /// Reloads the configuration and logs the result.
    ///
    /// # Errors
    /// The new configuration is unreadable or invalid. The old one stays in force.
    pub fn reload(&self) -> Result<Reloaded, Error> {
        self.front_ends.core().reloader().reload()
    }

    /// Reports the store as unready, transfers leadership and keeps serving for `shutdown_delay`,
    /// so that load balancers stop sending requests before [`Store::shutdown`].
    pub fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.prepare_shutdown())
    }

    async fn prepare_shutdown(&self) {
        let core = self.front_ends.core();
        let delay = core.config().load().store.shutdown_delay;
        if delay.is_zero() {
            return;
        }
        let until = Instant::now() + delay;
        core.announce_stop();
        self.front_ends.health().begin_shutdown();
        core.manager().hand_over(TRANSFER_TIMEOUT).await;
        tokio::time::sleep_until(until).await;
    }

    /// Shuts down gracefully.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        self.shutdown_saving(None)
    }

    /// What `shutdown-on-sigterm` and `shutdown-on-sigint` say now, for [`Store::shutdown_saving`].
    #[doc(hidden)]
    pub fn saves_on_signal(&self) -> [Option<bool>; 2] {
        self.front_ends.core().config().load().resp.directives.saves_on_signal
    }

    /// Like [`Store::shutdown`]. `saves` overrides the rules of `save` on whether to write the RDB file.
    #[doc(hidden)]
    pub fn shutdown_saving(self, saves: Option<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_shutdown(saves))
    }

    async fn run_shutdown(mut self, saves: Option<bool>) {
        // A lone store saves after its last client. One of several needs the others for that, and their clients go on anyway.
        let is_alone = self.front_ends.core().cluster().others().is_empty();
        if !is_alone {
            self.front_ends.api().save_at_exit(saves).await;
        }
        drain(self.front_ends.core(), self.front_ends.api()).await;
        self.main_task.abort();
        // Start the probe server before the main HTTP server stops, so that the port is always served.
        let (stop_probes, mut probes) = (CancellationToken::new(), JoinSet::new());
        probes.spawn(http::serve(
            self.probe_listener,
            self.front_ends.core().config().clone(),
            self.front_ends.tls(),
            self.front_ends.last_http(),
            stop_probes.clone(),
        ));
        self.stop.cancel();
        self.front_ends.close();
        let drained = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::info!("closing streams that did not finish in time");
        }
        self.tasks.shutdown().await;
        if is_alone {
            self.front_ends.api().save_at_exit(saves).await;
        }
        if let Some((path, _)) = &self.front_ends.core().config().load().resp.directives.unix_socket
        {
            let _ = std::fs::remove_file(path); // the next start replaces it otherwise
        }
        if let Err(error) = self.front_ends.core().manager().context().events.save().await {
            tracing::warn!(%error, "cannot write the event log");
        }
        let core = self.front_ends.core().clone();
        let _ = tokio::task::spawn_blocking(move || core.save_inventory(Default::default())).await;
        // A region on a full disk waits for its writes, which only the committer's shutdown below releases.
        let regions = self.front_ends.core().manager().shutdown();
        if tokio::time::timeout(REGION_STOP_TIMEOUT, regions).await.is_err() {
            tracing::warn!("a region is still waiting for the disk and will stop with the process");
        }
        self.front_ends.hang_up();
        let committer = self.front_ends.core().committer().clone();
        // Blocks on disk I/O.
        let _ = tokio::task::spawn_blocking(move || committer.shutdown()).await;
        stop_probes.cancel();
        let probes_drained = async { while probes.join_next().await.is_some() {} };
        // Abort whatever has not finished by then.
        let _ = tokio::time::timeout(PROBE_DRAIN_TIMEOUT, probes_drained).await;
        probes.shutdown().await;
        self.front_ends.core().tasks().abort_all();
        // Aborted tasks release the database a moment later, and the caller may open it again at once.
        let engine = self.front_ends.core().manager().context().engine.clone();
        drop(self.front_ends);
        let until = Instant::now() + RELEASE_TIMEOUT;
        while Arc::strong_count(&engine) > 1 && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Hands a store's work to the others, so that their clients notice nothing when it stops. This is the part of
/// [`Store::shutdown`] that needs no listeners. The store must stay connected until it ends.
#[doc(hidden)]
pub fn drain<'a>(core: &'a StoreCore, api: &'a Api) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        core.announce_stop();
        api.probes.health().begin_shutdown();
        // The store may have been re-elected since an earlier transfer.
        core.manager().hand_over(TRANSFER_TIMEOUT).await;
        let has_handed_over = !core.manager().leads_others();
        api.primary.await_successor().await;
        api.forwarded.drain().await;
        // A leader that did not know of the shutdown yet may have handed this store a region meanwhile.
        if has_handed_over && core.manager().leads_others() {
            core.manager().hand_over(TRANSFER_TIMEOUT).await;
        }
    })
}

/// Returns a second handle to a listening socket.
fn duplicate_port(listener: &TcpListener) -> Result<TcpListener, StartError> {
    let second = listener.as_fd().try_clone_to_owned();
    let second = second.and_then(|socket| TcpListener::from_std(socket.into()));
    second.map_err(|error| StartError::Disk(error.to_string()))
}

async fn listen(
    addr: SocketAddr,
    key: &'static str,
    flag: &'static str,
) -> Result<TcpListener, StartError> {
    TcpListener::bind(addr).await.map_err(|source| StartError::Listen { addr, key, flag, source })
}
