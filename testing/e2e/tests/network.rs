//! Tests real stores with slow networks, pauses and slow clients.

mod admin_connections;
mod memory;
mod pauses;
mod raw;
mod slow_clients;

use rdb_e2e::cluster::{Cluster, DATA, META};

/// The current term of both regions.
async fn terms(cluster: &Cluster) -> Vec<u64> {
    let mut terms = Vec::new();
    for region in [META, DATA] {
        let leader = cluster.leader_of(region).await;
        terms.push(cluster.report(leader, region).await.unwrap().term);
    }
    terms
}
