//! Tests real stores with slow networks, pauses and slow clients.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "what was measured is worth reading")]

#[path = "test_network/admin_connections.rs"]
mod admin_connections;
#[path = "test_network/memory.rs"]
mod memory;
#[path = "test_network/pauses.rs"]
mod pauses;
#[path = "test_network/raw.rs"]
mod raw;
#[path = "test_network/slow_clients.rs"]
mod slow_clients;
mod support;

use support::cluster::{Cluster, DATA, META};

/// The current term of both regions.
async fn terms(cluster: &Cluster) -> Vec<u64> {
    let mut terms = Vec::new();
    for region in [META, DATA] {
        let leader = cluster.leader_of(region).await;
        terms.push(cluster.report(leader, region).await.unwrap().term);
    }
    terms
}
