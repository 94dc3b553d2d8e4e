//! Runs unmodified Redis clients against real stores. `scripts/test-setup.sh` installs them.

mod applications;
mod command_line;
pub(crate) mod discovery;
mod exporter;
mod failover;
mod haproxy;
mod libraries;
mod partition;
#[path = "../../../examples/rust/shop.rs"]
#[allow(dead_code, reason = "the test calls `run`, not `main`")]
mod shop;
pub(crate) mod workload;

use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp;
use rdb_e2e::tool::{TIMEOUT, Tool};
use rdb_testkit::ports::Port;
use std::time::Duration;

/// A Python that can import redis-py, valkey-glide, Django, django-redis, limits, Celery and RQ.
pub(crate) const PYTHON: &str = "python-redis";
/// A Node.js that can require ioredis, node-redis, BullMQ, socket.io, express-session and connect-redis.
pub(crate) const NODE: &str = "node-ioredis";

/// Three stores that serve the Redis protocol. Database 1 is the eventual namespace `cart`.
struct Stores {
    cluster: Cluster,
    ports: Vec<Port>,
}

impl Stores {
    async fn start(args: &[&str]) -> Stores {
        let cart = ["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"];
        let mut cluster = Cluster::prepare(3, &[&cart, args].concat());
        let ports = resp::add_ports(&mut cluster);
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        Stores { cluster, ports }
    }

    fn url(&self, store: usize) -> String {
        format!("redis://{}", self.ports[store].addr())
    }

    /// The URLs of all stores, starting with `first`.
    fn urls_from(&self, first: usize) -> Vec<String> {
        let count = self.ports.len();
        Vec::from_iter((first..first + count).map(|store| self.url(store % count)))
    }
}
