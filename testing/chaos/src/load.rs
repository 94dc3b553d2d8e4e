//! A [`Workload`] whose pinned clients can be paused, and pinned again after their store was removed.

use crate::redis::Redis;
use crate::testbed::{STORES, Testbed};
use rdb_testkit::Error;
use rdb_testkit::workload::registers::{CallError, FlareDb, Registers};
use rdb_testkit::workload::{self, History, Workload, WorkloadOptions};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::{RwLock, RwLockWriteGuard};

/// A running workload with pinned clients for each store.
pub struct Load {
    workload: Workload,
    /// Client N uses store N modulo [`STORES`].
    pinned: Vec<Slot>,
}

impl Deref for Load {
    type Target = Workload;

    fn deref(&self) -> &Workload {
        &self.workload
    }
}

impl Load {
    /// Starts gRPC clients of these endpoints.
    pub fn on(endpoints: &[String], options: WorkloadOptions) -> Result<Load, Error> {
        let clients = workload::clients(endpoints, &options)?.into_iter();
        Ok(Load::start(clients.map(|grpc| Slot::new(grpc, None)).collect(), options))
    }

    /// Pins a gRPC client and a Redis client to each store.
    pub fn with_redis(cluster: &Testbed, options: WorkloadOptions) -> Result<Load, Error> {
        let grpc = workload::readers(&cluster.endpoints(), &options)?;
        let slots = (0..2 * STORES).map(|at| {
            let redis =
                (at >= STORES).then(|| Redis::new(cluster.resp_addr(at % STORES), &options));
            Slot::new(grpc[at % STORES].clone(), redis)
        });
        Ok(Load::start(slots.collect(), WorkloadOptions { clients: 0, ..options }))
    }

    fn start(slots: Vec<Slot>, options: WorkloadOptions) -> Load {
        Load {
            pinned: slots[options.clients..].to_vec(),
            workload: Workload::start(slots, options),
        }
    }

    /// Waits for the current calls of a store's pinned clients, and holds back their next ones until the guards are dropped.
    pub(crate) async fn pause(&self, store: usize) -> Vec<RwLockWriteGuard<'_, Client>> {
        let slots = self.pinned.iter().skip(store).step_by(STORES);
        futures::future::join_all(slots.map(|slot| slot.client.write())).await
    }

    /// Points the pinned clients of a store that has left at its successor.
    pub async fn pin(&self, store: usize, cluster: &Testbed) -> Result<(), Error> {
        for mut client in self.pause(store).await {
            client.grpc = workload::pinned(&cluster.addr(store).to_string(), &self.options)?;
            if let Some(redis) = &mut client.redis {
                *redis = Redis::new(cluster.resp_addr(store), &self.options);
            }
        }
        Ok(())
    }

    /// Like [`Workload::stop`].
    pub async fn stop(self) -> Result<Arc<History>, Error> {
        self.workload.stop().await
    }
}

/// With `redis`, only scans use gRPC.
pub(crate) struct Client {
    grpc: FlareDb,
    redis: Option<Redis>,
}

/// A replaceable client. Each call holds the read lock.
#[derive(Clone)]
struct Slot {
    client: Arc<RwLock<Client>>,
    sends_request_ids: bool,
}

impl Slot {
    fn new(grpc: FlareDb, redis: Option<Redis>) -> Slot {
        Slot {
            sends_request_ids: grpc.sends_request_ids(),
            client: Arc::new(RwLock::new(Client { grpc, redis })),
        }
    }
}

impl Registers for Slot {
    fn sends_request_ids(&self) -> bool {
        self.sends_request_ids
    }

    async fn read(&self, key: String) -> Result<(u64, Option<u64>), CallError> {
        match &*self.client.read().await {
            Client { redis: Some(redis), .. } => redis.read(&key).await,
            Client { grpc, .. } => grpc.read(key).await,
        }
    }

    async fn write(&self, key: String, value: u64) -> Result<(), CallError> {
        match &*self.client.read().await {
            Client { redis: Some(redis), .. } => {
                redis.call(&["SET", &key, &value.to_string()]).await.map(drop)
            }
            Client { grpc, .. } => grpc.write(key, value).await,
        }
    }

    async fn delete(&self, key: String) -> Result<(), CallError> {
        match &*self.client.read().await {
            Client { redis: Some(redis), .. } => redis.call(&["DEL", &key]).await.map(drop),
            Client { grpc, .. } => grpc.delete(key).await,
        }
    }

    async fn swap(&self, key: String, version: u64, value: u64) -> Result<bool, CallError> {
        match &*self.client.read().await {
            Client { redis: Some(redis), .. } => redis.swap(&key, version, value).await,
            Client { grpc, .. } => grpc.swap(key, version, value).await,
        }
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>, CallError> {
        self.client.read().await.grpc.keys(prefix).await
    }
}
