//! Tests the Redis protocol with real stores.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "a skipped check says so")]

#[path = "test_redis/blocking.rs"]
mod blocking;
#[path = "test_redis/clients.rs"]
mod clients;
#[path = "test_redis/combining.rs"]
mod combining;
#[path = "test_redis/costly.rs"]
mod costly;
#[path = "test_redis/differential.rs"]
mod differential;
#[path = "test_redis/jobs.rs"]
mod jobs;
#[path = "test_redis/merging.rs"]
mod merging;
#[path = "test_redis/modes.rs"]
mod modes;
#[path = "test_redis/protocol.rs"]
mod protocol;
#[path = "test_redis/pubsub.rs"]
mod pubsub;
#[path = "test_redis/scripts.rs"]
mod scripts;
#[path = "test_redis/server.rs"]
mod server;
#[path = "test_redis/slow_log.rs"]
mod slow_log;
#[path = "test_redis/storage.rs"]
mod storage;
mod support;
#[path = "test_redis/transactions.rs"]
mod transactions;

use rdb_testkit::ports::Port;
use std::net::SocketAddr;
use std::time::Duration;
use support::cluster::Cluster;
use support::resp::{self, Resp};

/// A cluster that serves the Redis protocol. Database 1 is the eventual namespace `cart`.
struct Redis {
    cluster: Cluster,
    ports: Vec<Port>,
}

impl Redis {
    async fn start(count: usize, args: &[&str]) -> Redis {
        let cart = ["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"];
        let mut cluster = Cluster::prepare(count, &[&cart, args].concat());
        let ports = resp::add_ports(&mut cluster);
        if count > 1 {
            cluster.add_mesh(Duration::ZERO).await;
        }
        cluster.start_all().await.unwrap();
        Redis { cluster, ports }
    }

    fn addr(&self, store: usize) -> SocketAddr {
        self.ports[store].addr()
    }

    async fn connect(&self, store: usize) -> Resp {
        Resp::connect(self.addr(store)).await
    }

    async fn select(&self, store: usize, database: &str) -> Resp {
        let mut connection = self.connect(store).await;
        assert_eq!(connection.call(&["SELECT", database]).await, "+OK");
        connection
    }
}
