//! A handle to a running store, for clients, observers and crash triggers.

use crate::disk::Point;
use crate::network::sockets::Sockets;
use parking_lot::Mutex;
use rdb_runtime::tasks::Tasks;
use rdb_server::api::Api;
use rdb_server::server::FrontEnds;
use rdb_server::store::StoreCore;
use std::sync::Arc;
use std::time::Duration;

/// The state of a running store, which is lost in a crash.
#[derive(Clone)]
pub struct Process {
    /// The store.
    pub core: Arc<StoreCore>,
    /// The service that clients call.
    pub api: Arc<Api>,
    /// The store's tasks.
    pub tasks: Tasks,
    pub(crate) front_ends: Arc<FrontEnds>,
    pub(crate) sockets: Sockets,
    pub(crate) address: String,
    /// Whether the process has stopped.
    pub(crate) is_stopped: Arc<Mutex<bool>>,
    pub(crate) stop: Arc<dyn Fn(Ended) + Send + Sync>,
}

impl Process {
    /// Stops the process as SIGTERM does.
    pub(crate) async fn shut_down(self) {
        let tasks = self.tasks.clone();
        let stop = async move {
            rdb_server::server::drain(&self.core, &self.api).await;
            self.front_ends.close();
            tokio::time::sleep(Duration::from_millis(5)).await;
            self.stop(Ended::Gracefully);
        };
        // The task ends with the process.
        let _ = tasks.spawn(stop).await;
    }

    /// Stops the process immediately. One of its own tasks may call this.
    pub fn stop(&self, how: Ended) {
        (self.stop)(how);
    }
}

/// The reason that a store's process stopped itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// An injected crash at this point in the write path.
    At(Point),
    /// A fatal disk error.
    Disk,
    /// The store reported a fatal error, and expects to be restarted.
    Failed,
    /// An injected crash right after it sent a vote.
    AfterVote,
    /// An injected crash when a step of a mode switch took effect, or one of an episode.
    AtStep,
    /// A graceful shutdown.
    Gracefully,
}
