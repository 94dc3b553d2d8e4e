//! Destroys a store's disk under load and replaces the store.
//!
//! The eventual namespace is idle and has converged. Otherwise the writes that only the destroyed
//! disk held would be lost.

use super::cluster::Cluster;
use super::screen::{Screen, grouped, spent};
use super::{cart, failed, load};
use crate::exit::Error;
use bytes::Bytes;
use rdb_check::convergence::Replica;
use rdb_client::Consistency;
use rdb_workload::workload::Workload;
use rdb_workload::workload::registers::FlareDb;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The observations of this step.
pub(super) struct Replaced {
    /// From the loss of the disk until the new store was ready.
    pub(super) took: Duration,
    /// Strong writes acknowledged in that time.
    pub(super) writes: u64,
    /// The strong unique keys that were acknowledged before the loss.
    pub(super) acknowledged: BTreeSet<String>,
    /// Those in the new store's own replica as soon as it was ready.
    pub(super) found: Result<BTreeSet<String>, String>,
    /// The eventual namespace on the old store and on the new one.
    pub(super) carts: [Replica<(), Bytes, Bytes>; 2],
}

/// Replaces the last store, and reads the new store's own replicas.
pub(super) async fn replace_a_store(
    screen: &Screen,
    cluster: &mut Cluster,
    load: &Workload,
) -> Result<Replaced, Error> {
    let old = cluster.ids().pop().ok_or_else(|| failed("the cluster has no store"))?;
    let old_cart = cluster.replica(old, cart::NAMESPACE, Ok(())).await?;
    let acknowledged = load.observed().unique.acknowledged.clone();
    let began = Instant::now();
    let new = cluster.destroy(old).await?;
    screen.say(format!(
        "killed store {old} and deleted its data under load; starting store {new} with an empty disk and --replace {old}"
    ))?;
    screen.doing(format!("store {new} is joining, load continues"));
    cluster.start().await?;
    let took = began.elapsed();
    let seen = load.observed().acks.between(began, Instant::now());
    let local = FlareDb::new(cluster.probe(new)?, load::NAMESPACE).with_reads(Consistency::Stale);
    let found = load.scan(&local).await;
    let new_cart = cluster.replica(new, cart::NAMESPACE, Ok(())).await?;
    screen.say(format!(
        "store {new} replaced store {old} after {}: it copied the data and votes; {} writes were acknowledged meanwhile, longest gap {}",
        spent(took),
        grouped(seen.count),
        spent(seen.longest_pause)
    ))?;
    Ok(Replaced { took, writes: seen.count, acknowledged, found, carts: [old_cart, new_cart] })
}
