//! One embedded store with its own runtime, ports and data directory.
//!
//! Invariants:
//! - Killing a store drops its runtime with all tasks, connections and listeners. Data already handed
//!   to the operating system survives, as after `kill -9`.
//! - The ports stay reserved while the store is down, and connections to them are refused.

use super::failed;
use crate::exit::Error;
use rdb_server::config::Config;
use rdb_server::server::{StartError, Store, StoreOptions};
use rdb_server::transport::faults::{Faults, FaultyTransport};
use rdb_storage::DataDirError;
use rdb_types::StoreId;
use rdb_workload::ports::Port;
use rdb_workload::wait::eventually;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout};

/// The time that a start waits for a killed predecessor to release the database and the ports. Its committer still
/// finishes its queued work, and its threads exit slowly on a busy machine.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for a graceful shutdown, after which the store is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

/// A store, running or not.
pub(super) struct Node {
    id: StoreId,
    ports: [Port; 2],
    data_dir: PathBuf,
    /// The dead store that this one replaces. It then joins instead of bootstrapping.
    replaces: Option<StoreId>,
    running: Option<Running>,
}

struct Running {
    // Field order matters: the runtime stops its tasks before the store's resources are released.
    runtime: OwnRuntime,
    store: Store,
}

impl Node {
    /// Reserves the ports for a store, without starting it.
    pub(super) fn reserve(id: StoreId, data_dir: PathBuf) -> Result<Node, Error> {
        Ok(Node {
            id,
            ports: [Port::take()?, Port::take()?],
            data_dir,
            replaces: None,
            running: None,
        })
    }

    pub(super) fn id(&self) -> StoreId {
        self.id
    }

    /// The gRPC address, for clients and other stores.
    pub(super) fn addr(&self) -> SocketAddr {
        self.ports[0].addr()
    }

    pub(super) fn http_addr(&self) -> SocketAddr {
        self.ports[1].addr()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the store is ready to serve requests.
    pub(super) fn is_ready(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.store.ready())
    }

    /// Starts the store on its data directory. It joins the cluster in the background.
    pub(super) async fn start(
        &mut self,
        peers: &BTreeMap<u16, String>,
        faults: &Arc<Faults>,
    ) -> Result<(), Error> {
        if self.running.is_some() {
            return Ok(());
        }
        let give_up = Instant::now() + RELEASE_TIMEOUT;
        loop {
            match self.try_start(peers, faults).await {
                Ok(running) => {
                    self.running = Some(running);
                    return Ok(());
                }
                // The ports are reserved, so only the killed predecessor can still be using them.
                Err(
                    StartError::DataDir(DataDirError::InUse { .. })
                    | StartError::Storage(_)
                    | StartError::Listen { .. },
                ) if Instant::now() < give_up => {
                    sleep(Duration::from_millis(20)).await;
                }
                Err(error) => {
                    return Err(failed(format!("store {} failed to start: {error}", self.id)));
                }
            }
        }
    }

    async fn try_start(
        &self,
        peers: &BTreeMap<u16, String>,
        faults: &Arc<Faults>,
    ) -> Result<Running, StartError> {
        let mut config = Config::default();
        config.store.id = self.id.get();
        config.store.addr = self.ports[0].addr();
        config.store.http_addr = self.ports[1].addr();
        config.store.data_dir.clone_from(&self.data_dir);
        config.storage.memory = rdb_server::config::MIN_MEMORY;
        config.cluster.name = "demo".to_owned();
        match self.replaces.map(StoreId::get) {
            Some(dead) => {
                let others = peers.iter().filter(|(id, _)| **id != dead);
                config.cluster.join = others.map(|(_, addr)| addr.clone()).collect();
                config.cluster.replace = Some(dead);
            }
            None => config.cluster.peers.clone_from(peers),
        }
        let faults = Arc::clone(faults);
        let runtime = OwnRuntime::new(self.id)
            .map_err(|error| StartError::Disk(format!("no threads: {error}")))?;
        // Start on the store's runtime, so that every task it spawns ends with that runtime.
        let started = runtime.spawn(async move {
            let mut options = StoreOptions::new(config);
            options.wrap_transport =
                Some(Box::new(move |me, inner| FaultyTransport::new(me, inner, faults)));
            Store::start(options).await
        });
        let store = started
            .await
            .map_err(|error| StartError::Disk(format!("start-up failed: {error}")))??;
        Ok(Running { runtime, store })
    }

    /// Stops the store abruptly.
    pub(super) fn kill(&mut self) {
        self.running = None;
    }

    /// Kills the store and deletes its data. The next start is that of its replacement `id`, on the same ports.
    pub(super) async fn destroy(&mut self, id: StoreId) -> Result<(), Error> {
        self.kill();
        // The killed store's threads share this process, and close their files in the background.
        let dir = &self.data_dir;
        let unlocked = async || {
            let lock = File::open(dir.join("LOCK")).map_err(|it| it.to_string())?;
            lock.try_lock().map_err(|it| it.to_string())
        };
        eventually(RELEASE_TIMEOUT, "the killed store unlocks its data", unlocked).await?;
        let deleted = async || fs::remove_dir_all(dir).map_err(|it| it.to_string());
        eventually(RELEASE_TIMEOUT, "its data is deleted", deleted).await?;
        self.data_dir.set_file_name(format!("store-{id}"));
        (self.replaces, self.id) = (Some(self.id), id);
        Ok(())
    }

    /// Shuts the store down gracefully.
    pub(super) async fn stop(&mut self) {
        if let Some(Running { runtime, store }) = self.running.take() {
            let left = runtime.spawn(store.shutdown());
            if !matches!(timeout(SHUTDOWN_TIMEOUT, left).await, Ok(Ok(()))) {
                tracing::warn!(
                    store = self.id.get(),
                    "graceful shutdown failed; killing the store"
                );
            }
        }
    }
}

/// A runtime whose drop does not block, so it may be dropped in async code.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn new(store: StoreId) -> io::Result<OwnRuntime> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        // Three stores share the machine with their clients; two threads keep a slow disk from
        // stopping heartbeats.
        let runtime =
            builder.worker_threads(2).thread_name(format!("store-{store}")).enable_all().build()?;
        Ok(OwnRuntime(Some(runtime)))
    }

    async fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        match &self.0 {
            Some(runtime) => runtime.spawn(work).await.map_err(|error| error.to_string()),
            None => Err("its runtime is gone".to_owned()),
        }
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
