//! Tests placement with real stores. Store index `i` has the id `i + 1`.

mod backups;
mod blocking;
mod caches;
mod disk_space;
mod failover;
mod feeds;
mod forwarding;
mod growth;
mod left_out;
mod merges;
mod moves;
mod recovery;
mod restarts;
mod shard_bounds;
pub(crate) mod shard_outages;
mod shard_restores;
mod shard_switches;
pub(crate) mod shards;
mod sleep;
pub(crate) mod slots;
mod wait;

use rdb_client::{Client, ClientOptions};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::wait::eventually;
use rdb_proto::placement::{EnablePlacementRequest, ListRegionsRequest, RegionInfo, RegionState};
use std::time::Duration;

/// How long moves and splits may take on a busy machine.
const SETTLE: Duration = Duration::from_secs(90);

/// Prepares stores in the zones `a`, `b` and `c`, in turn.
fn prepare(count: usize, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(count, args);
    for store in 0..count {
        cluster.node_mut(store).set_flag("--zone", ["a", "b", "c"][store % 3]);
    }
    cluster
}

/// Enables placement. With `is_paused`, only the test moves anything.
async fn enable(cluster: &Cluster, is_paused: bool) -> Client {
    let client = cluster.client();
    eventually(SETTLE, "every store has registered its zone", async || {
        let members = client.list_members().await.map_err(|error| error.to_string())?;
        let all = members.iter().all(|member| member.reachable && !member.zone.is_empty());
        all.then_some(()).ok_or_else(|| format!("{members:?}"))
    })
    .await;
    client.enable_placement(EnablePlacementRequest::default()).await.unwrap();
    client.set_placement_paused(is_paused).await.unwrap();
    client
}

/// Starts stores in three zones and enables placement, as [`enable`] does.
async fn start(count: usize, args: &[&str], is_paused: bool) -> (Cluster, Client) {
    let mut cluster = prepare(count, args);
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, is_paused).await;
    (cluster, client)
}

/// A client of only these stores.
fn client_of(cluster: &Cluster, stores: &[usize]) -> Client {
    let endpoints = stores.iter().map(|store| cluster.addr(*store).to_string());
    Client::new(ClientOptions::new(Vec::from_iter(endpoints))).unwrap()
}

/// Waits until a namespace has one region, and that satisfies `wanted`.
async fn region_where(
    client: &Client,
    namespace: &str,
    wanted: impl Fn(&RegionInfo) -> bool,
) -> RegionInfo {
    eventually(SETTLE, &format!("the region of {namespace} is as expected"), async || {
        let request = ListRegionsRequest { namespace: namespace.to_owned(), region_id: 0 };
        let listed = client.list_regions(request).await.map_err(|error| error.to_string())?;
        match &listed.regions[..] {
            [region] if wanted(region) => Ok(region.clone()),
            regions => Err(format!("{regions:?}")),
        }
    })
    .await
}

fn is_settled(region: &RegionInfo) -> bool {
    region.state() == RegionState::Ok && region.pending.is_empty() && region.leader != 0
}

/// Waits until a namespace's region has a leader, and no move or split in progress.
pub(crate) async fn settled(client: &Client, namespace: &str) -> RegionInfo {
    region_where(client, namespace, is_settled).await
}

/// The id of a store without a replica of the region.
pub(crate) fn outsider(cluster: &Cluster, region: &RegionInfo) -> u32 {
    (1..=cluster.len() as u32).find(|id| !region.stores.contains(id)).expect("a store has none")
}

/// Moves a namespace's replica from one store id to another, and waits until the old one is deleted.
async fn move_replica(client: &Client, namespace: &str, from: u32, to: u32) -> RegionInfo {
    let region = settled(client, namespace).await;
    client.move_replica(region.id, from, to).await.unwrap();
    let has_moved = |it: &RegionInfo| it.voters.contains(&to) && !it.stores.contains(&from);
    region_where(client, namespace, |region| has_moved(region) && is_settled(region)).await
}
