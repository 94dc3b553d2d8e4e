//! The workload on the demo's strong namespace.

use super::cluster::{Cluster, STORES};
use crate::exit::Error;
use rdb_client::{Client, Consistency};
use rdb_workload::workload::registers::FlareDb;
use rdb_workload::workload::{Workload, WorkloadOptions};
use std::time::Duration;

/// The strong namespace.
pub(super) const NAMESPACE: &str = "bank";

const ROAMING_CLIENTS: usize = 3;
const TRANSFER_CLIENTS: usize = 2;
/// All clients, including one pinned to each store.
pub(super) const CLIENTS: usize = ROAMING_CLIENTS + STORES as usize + TRANSFER_CLIENTS;

/// Options for a workload with `keys` registers. The pace keeps the history small enough to check in
/// a second or two, and leaves CPU time for the stores.
pub(super) fn options(namespace: &str, prefix: &'static str, keys: u64) -> WorkloadOptions {
    WorkloadOptions {
        namespace: namespace.to_owned(),
        prefix,
        keys,
        pace: Duration::from_millis(2),
        seed: rand::random(),
        ..WorkloadOptions::default()
    }
}

pub(super) fn linearizable(client: &Client, namespace: &str) -> FlareDb {
    FlareDb::new(client.clone(), namespace).with_reads(Consistency::Linearizable)
}

/// Starts the clients. A pinned client keeps calling its store while that is down or partitioned.
pub(super) async fn start(cluster: &Cluster, client: &Client) -> Result<Workload, Error> {
    let mut clients = vec![linearizable(client, NAMESPACE); ROAMING_CLIENTS];
    for store in cluster.ids() {
        clients.push(linearizable(&cluster.probe(store)?, NAMESPACE));
    }
    let mut workload = Workload::start(clients, options(NAMESPACE, "", 16));
    workload.add_transfers(client, TRANSFER_CLIENTS).await?;
    Ok(workload)
}
