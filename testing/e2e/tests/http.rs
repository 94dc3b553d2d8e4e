//! Tests the HTTP API against real processes.

mod events;
mod kv;
mod listing;
mod operating;
mod protocol;
mod semantics;
mod tokens;
mod web;

use rdb_e2e::cluster::Cluster;

async fn one() -> Cluster {
    Cluster::start(1, &[]).await
}
