//! Runs unmodified Redis clients against real stores. `scripts/test-setup.sh` installs them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "a skipped check says so")]

#[path = "test_redis_clients/applications.rs"]
mod applications;
#[path = "test_redis_clients/command_line.rs"]
mod command_line;
#[path = "test_redis_clients/failover.rs"]
mod failover;
#[path = "test_redis_clients/libraries.rs"]
mod libraries;
#[path = "test_redis_clients/partition.rs"]
mod partition;
#[path = "../../examples/rust/shop.rs"]
#[allow(dead_code, reason = "the test calls `run`, not `main`")]
mod shop;
mod support;

use rdb_testkit::ports::Port;
use std::time::Duration;
use support::cluster::Cluster;
use support::resp;
use support::tool::{TIMEOUT, Tool};

/// A Python that can import redis-py, Django, django-redis, limits, Celery and RQ.
const PYTHON: &str = "python-redis";
/// A Node.js that can require ioredis, BullMQ, socket.io, express-session and connect-redis.
const NODE: &str = "node-ioredis";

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
