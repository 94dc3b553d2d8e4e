//! A [`Workload`] whose pinned clients can be paused, and pinned again after their store was removed.

use rdb_testkit::Error;
use rdb_testkit::workload::registers::{CallError, FlareDb, Registers};
use rdb_testkit::workload::{History, Workload, WorkloadOptions};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::{RwLock, RwLockWriteGuard};

/// A running workload with one pinned client for each store.
pub struct Load {
    workload: Workload,
    pinned: Vec<Slot>,
}

impl Deref for Load {
    type Target = Workload;

    fn deref(&self) -> &Workload {
        &self.workload
    }
}

impl Load {
    /// Like [`Workload::on`].
    pub fn on(endpoints: &[String], options: WorkloadOptions) -> Result<Load, Error> {
        let clients = FlareDb::clients(endpoints, &options)?.into_iter();
        let slots = Vec::from_iter(clients.map(|client| Slot {
            sends_request_ids: client.sends_request_ids(),
            client: Arc::new(RwLock::new(client)),
        }));
        Ok(Load {
            pinned: slots[options.clients..].to_vec(),
            workload: Workload::start(slots, options),
        })
    }

    /// Waits for the current call of a store's pinned client, and holds back its next one until the guard is dropped.
    pub async fn pause(&self, store: usize) -> RwLockWriteGuard<'_, FlareDb> {
        self.pinned[store].client.write().await
    }

    /// Replaces a store's pinned client. The old one started to use the other stores when its own left.
    pub async fn pin(&self, store: usize, endpoint: &str) -> Result<(), Error> {
        *self.pause(store).await = FlareDb::pinned(endpoint, &self.options)?;
        Ok(())
    }

    /// Like [`Workload::stop`].
    pub async fn stop(self) -> Result<Arc<History>, Error> {
        self.workload.stop().await
    }
}

/// A replaceable client. Each call holds the read lock.
#[derive(Clone)]
struct Slot {
    client: Arc<RwLock<FlareDb>>,
    sends_request_ids: bool,
}

impl Registers for Slot {
    fn sends_request_ids(&self) -> bool {
        self.sends_request_ids
    }

    async fn read(&self, key: String) -> Result<(u64, Option<u64>), CallError> {
        self.client.read().await.read(key).await
    }

    async fn write(&self, key: String, value: u64) -> Result<(), CallError> {
        self.client.read().await.write(key, value).await
    }

    async fn delete(&self, key: String) -> Result<(), CallError> {
        self.client.read().await.delete(key).await
    }

    async fn swap(&self, key: String, version: u64, value: u64) -> Result<bool, CallError> {
        self.client.read().await.swap(key, version, value).await
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>, CallError> {
        self.client.read().await.keys(prefix).await
    }
}
