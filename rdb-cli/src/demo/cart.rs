//! Writes to the eventual namespace on both sides of a partition, and observes convergence.

use super::cluster::{Cluster, TIMEOUT};
use super::hash::{self, Merged};
use super::screen::{Screen, grouped, spent};
use crate::cmd::verify::compare::{self, Comparison};
use crate::exit::Error;
use bytes::Bytes;
use rdb_workload::wait::eventually;

use rdb_check::convergence::Replica;
use rdb_client::{Client, ClientError, NamespaceOptions, PutOptions};
use rdb_types::{Mode, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::sleep;

/// The eventual namespace.
pub(super) const NAMESPACE: &str = "cart";

/// The number of keys that both sides write repeatedly.
const CONTESTED: u64 = 20;
const CONTESTED_PREFIX: &str = "shared/";
/// The pause between one side's writes.
const PACE: Duration = Duration::from_millis(2);
/// The number of conflicts to print.
const SHOWN: usize = 3;

/// A store's digests: the region id, the version vector and the digest of each region.
pub(super) type Digests = Vec<(u64, String, String)>;

/// The observations of the eventual namespace.
#[derive(Debug)]
pub(super) struct Cart {
    /// The writes made while the leader was down.
    pub(super) leaderless: Side,
    /// The writes at the isolated store, and at one of the others.
    pub(super) sides: Vec<Side>,
    /// The time from healing until all stores had applied the same writes, or the reason why they did not.
    pub(super) converged: Result<Duration, String>,
    /// The key and value of each conflict of a string.
    pub(super) conflicts: Vec<(Bytes, Bytes)>,
    /// Each store's local replica.
    pub(super) replicas: Vec<Replica<Digests, Bytes, Bytes>>,
    /// The hash that both sides added to.
    pub(super) hash: Merged,
}

/// The writes on one side of the partition.
#[derive(Clone, Debug)]
pub(super) struct Side {
    pub(super) store: StoreId,
    /// The last acknowledged value of each key, and its version.
    pub(super) acknowledged: BTreeMap<String, (String, u64)>,
    /// Acknowledged writes.
    pub(super) writes: u64,
    /// The error of the first write that failed.
    pub(super) rejected: Option<String>,
}

/// Creates the namespace and makes sure that every store serves it.
pub(super) async fn open(cluster: &Cluster, client: &Client) -> Result<(), Error> {
    client.create_namespace(NAMESPACE, NamespaceOptions::new(Mode::Eventual)).await?;
    for store in cluster.ids() {
        // A store that does not know the namespace yet would need the others for its first write.
        let there = cluster.client_of(&[store])?;
        let key = format!("open/{store}");
        there.put(NAMESPACE, key, "open", PutOptions::default()).await?;
    }
    Ok(())
}

/// Writes unique keys at `store` for `how_long`.
pub(super) async fn write_without_leader(
    cluster: &Cluster,
    store: StoreId,
    how_long: Duration,
) -> Result<Side, Error> {
    let client = cluster.probe(store)?;
    let key = |number| format!("leaderless/{number:06}");
    Ok(write(store, &client, Instant::now() + how_long, key).await)
}

/// Waits for the partition, then writes on both sides of it: to the hash once, and to strings for `how_long`.
pub(super) async fn write_on_both_sides(
    cluster: &Cluster,
    alone: StoreId,
    how_long: Duration,
) -> Result<Vec<Side>, Error> {
    let ids = cluster.ids();
    let other = ids.into_iter().find(|&store| store != alone);
    let stores = [Some(alone), other].into_iter().flatten();
    let clients = stores
        .map(|store| Ok((store, cluster.probe(store)?)))
        .collect::<Result<Vec<_>, ClientError>>()?;
    while cluster.partitioned_from(alone).is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    for ((_, client), fields) in clients.iter().zip(hash::WRITES) {
        hash::set(client, fields).await?;
    }
    let until = Instant::now() + how_long;
    let sides = clients
        .iter()
        .map(|(store, client)| write(*store, client, until, |number| contested(*store, number)));
    Ok(futures::future::join_all(sides).await)
}

/// Every other key is one that both sides write.
fn contested(store: StoreId, number: u64) -> String {
    if number.is_multiple_of(2) {
        format!("{CONTESTED_PREFIX}{:02}", number / 2 % CONTESTED)
    } else {
        format!("store-{store}/{number:06}")
    }
}

async fn write(
    store: StoreId,
    client: &Client,
    until: Instant,
    key: impl Fn(u64) -> String,
) -> Side {
    let mut side = Side { store, acknowledged: BTreeMap::new(), writes: 0, rejected: None };
    for number in 0u64.. {
        // Write every contested key at least once, even after the deadline.
        if number >= 2 * CONTESTED && Instant::now() > until {
            break;
        }
        let key = key(number);
        let value = format!("{number} from store {store}");
        let put = client.put(NAMESPACE, key.clone(), value.clone(), PutOptions::default());
        match put.await {
            Ok(answer) => {
                side.writes += 1;
                side.acknowledged.insert(key, (value, answer.version));
            }
            Err(error) => {
                side.rejected.get_or_insert_with(|| error.to_string());
                break;
            }
        }
        sleep(PACE).await;
    }
    side
}

/// Waits until all stores have applied the same writes. Returns the time since `healed`.
pub(super) async fn converge(client: &Client, healed: Instant) -> Result<Duration, String> {
    let converged = eventually(TIMEOUT, "the replicas converge", async || {
        let regions = client.replication_status(NAMESPACE).await;
        let regions = regions.map_err(|error| error.to_string())?;
        let comparison = Comparison::of(regions, None);
        if comparison.outcome == compare::Outcome::Equal {
            return Ok(healed.elapsed());
        }
        let behind = comparison.regions.iter().flat_map(|region| &region.replicas);
        let behind: u64 = behind.map(|replica| replica.lag_writes).sum();
        Err(format!("{} writes are not replicated", grouped(behind)))
    });
    converged.await.map_err(|error| error.to_string())
}

/// Reads the conflict log and each store's replica, then restores the hash's conflict.
pub(super) async fn gather(
    screen: &Screen,
    cluster: &Cluster,
    client: &Client,
    leaderless: Side,
    sides: Vec<Side>,
    converged: Result<Duration, String>,
) -> Result<Cart, Error> {
    let (mut conflicts, mut elements) = (Vec::new(), Vec::new());
    let mut listing = client.list_conflicts(NAMESPACE, "", 0).await?;
    while let Some(conflict) = listing.next().await? {
        match conflict.element {
            Some(element) => elements.push((conflict.id, element)),
            None => conflicts.push((conflict.key, conflict.value)),
        }
    }
    let status = client.replication_status(NAMESPACE).await?;
    let comparison = Comparison::of(status, None);
    let mut replicas = Vec::new();
    for store in cluster.ids() {
        let digests = comparison.regions.iter().filter_map(|region| {
            let mut replicas = region.replicas.iter();
            let replica = replicas.find(|it| it.store_id == u32::from(store.get()))?;
            let digest = hex::encode(&replica.digest);
            Some((region.id, region.position_of(replica), digest))
        });
        replicas.push(cluster.replica(store, NAMESPACE, Ok(digests.collect())).await?);
    }
    let shown = conflicts.iter().take(SHOWN).map(|(key, value)| {
        let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
        format!("{key} = \"{value}\"")
    });
    screen.say(format!(
        "{NAMESPACE}: {} concurrent writes lost to newer ones and are listed: {}, ...",
        conflicts.len(),
        shown.collect::<Vec<_>>().join(", ")
    ))?;
    let hash = hash::observe(screen, cluster, client, elements).await?;
    Ok(Cart { leaderless, sides, converged, conflicts, replicas, hash })
}

/// Prints each side's number of writes, and what it added to the hash.
pub(super) fn report(screen: &Screen, sides: &[Side]) -> Result<(), Error> {
    let counts: Vec<String> = sides
        .iter()
        .map(|side| format!("store {} accepted {}", side.store, grouped(side.writes)))
        .collect();
    screen.say(format!(
        "{NAMESPACE}, eventual, is written on both sides of the partition meanwhile: {}",
        counts.join(", ")
    ))?;
    for (side, fields) in sides.iter().zip(hash::WRITES) {
        let fields = hash::show(&hash::fields(fields));
        screen.say(format!(
            "{NAMESPACE}: store {} added {fields} to the hash {}",
            side.store,
            hash::KEY
        ))?;
    }
    Ok(())
}

/// Prints the convergence time.
pub(super) fn report_converged(
    screen: &Screen,
    converged: &Result<Duration, String>,
) -> Result<(), Error> {
    match converged {
        Ok(after) => {
            screen.say(format!("{NAMESPACE}: all stores converged {} after healing", spent(*after)))
        }
        Err(why) => screen.say(format!("{NAMESPACE}: the stores did not converge: {why}")),
    }
}
