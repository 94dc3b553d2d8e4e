//! Tests the Redis protocol with real stores.

mod blocking;
mod bounded;
mod caches;
mod clients;
mod clocks;
mod combining;
mod costly;
mod databases;
mod differential;
mod discovery;
mod distance;
mod fields;
mod functions;
mod indexes;
mod jobs;
mod large;
mod leases;
mod listings;
mod memory;
mod merging;
pub(crate) mod modes;
mod monitoring;
mod notifications;
mod one_server;
mod pipelines;
mod protection;
mod protocol;
mod pubsub;
mod replacing;
mod restores;
mod scripts;
mod server;
mod sketches;
mod slow_log;
mod storage;
mod tracking;
mod transactions;
mod unreplicated;
mod whole;

use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::ports::Port;
use std::net::SocketAddr;
use std::time::Duration;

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
