//! Discovers stores, leaders and the nearest replica in the background.
//!
//! The results are only hints: any store serves any call, but going to the leader saves a hop. A
//! store is never added or preferred if the client cannot connect to it (another network, a mapped
//! port) or if its address leads to a different cluster.

mod follower;

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::shard_route;
use crate::client::{Client, with_deadline};
use crate::error::Stage;
use crate::failure::Failure;
use crate::node::Node;
use crate::options::ReadOptions;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rdb_proto::admin::{ClusterStatusRequest, ClusterStatusResponse, admin_client::AdminClient};
use rdb_proto::kv::{self, kv_client::KvClient};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{MemberState, NamespaceRow, Shard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for probing a namespace's mode.
const MODE_PROBE_TIMEOUT: Duration = Duration::from_millis(250);

impl Client {
    /// Starts a background discovery through `node`, which has just responded, if one is due.
    pub(crate) fn discover_if_due(&self, node: &Arc<Node>) {
        if self.is_pinned() {
            return;
        }
        if self.discovery().start_following() {
            tokio::spawn(follower::follow(self.downgrade()));
        }
        if !self.discovery().is_due() {
            return;
        }
        let (client, node) = (self.clone(), node.clone());
        tokio::spawn(async move { client.discover(&node).await });
    }

    async fn discover(&self, node: &Arc<Node>) {
        let deadline = Instant::now() + TIMEOUT;
        let Some(status) = fetch_status(node, deadline).await else {
            return;
        };
        let topology = topology_of(&status);
        let reached = topology.addresses.into_iter().map(async |address| {
            let position = self.reachable(&address, &status.cluster_id).await;
            position.map(|position| (address, position))
        });
        let reached = futures::future::join_all(reached).await;
        let positions: BTreeMap<String, usize> = reached.into_iter().flatten().collect();
        let deadline = Instant::now() + TIMEOUT;
        for (namespace, shards) in topology.shards {
            self.cache().record_shards(&namespace, shards);
        }
        for (namespace, address) in topology.leaders {
            if let Some(position) = positions.get(&address)
                && !self.cache().is_eventual(&namespace)
            {
                self.endpoints().prefer(&namespace, *position);
            }
        }
        self.measure_latencies(deadline).await;
    }

    /// Learns a namespace's mode from the first store that responds.
    pub(crate) async fn probe_mode(&self, namespace: &str, deadline: Instant) {
        let deadline = deadline.min(Instant::now() + MODE_PROBE_TIMEOUT);
        let mut nodes = self.endpoints().all();
        if !self.may_use_any_endpoint() {
            nodes.truncate(1);
        }
        let probes = nodes.iter().map(|node| async move {
            let receipt = probe(node, namespace, deadline).await.ok()?.receipt?;
            self.cache().record_receipt(namespace, &receipt);
            Some(())
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Some(answer) = probes.next().await {
            if answer.is_some() {
                return;
            }
        }
    }

    /// Asks one store for a namespace's mode, unless that is known. Fails if the store cannot answer now.
    pub(crate) async fn learn_mode_from(
        &self,
        node: &Arc<Node>,
        namespace: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if self.cache().mode(namespace).is_some() {
            return Ok(());
        }
        match probe(node, namespace, deadline).await.map(|answer| answer.receipt) {
            Ok(Some(receipt)) => self.cache().record_receipt(namespace, &receipt),
            Err(failure)
                if failure.stage != Stage::Refused || failure.code == Code::Unavailable =>
            {
                return Err(Failure { may_be_applied: false, ..failure });
            }
            // For example, the namespace does not exist yet.
            Ok(None) | Err(_) => {}
        }
        Ok(())
    }

    /// Measures each store's latency and prefers the nearest, if any namespace is eventual.
    async fn measure_latencies(&self, deadline: Instant) {
        let eventual = self.cache().eventual();
        let Some(namespace) = eventual.first() else {
            return;
        };
        let nodes = self.endpoints().all();
        let measured = nodes.iter().map(async |node| {
            let answer = probe(node, namespace, deadline).await;
            // Otherwise its last measured latency would attract calls again.
            if answer.is_err_and(|failure| failure.stage != Stage::Refused) {
                node.mark_unfit(Instant::now(), Duration::ZERO);
            }
        });
        futures::future::join_all(measured).await;
        for namespace in &eventual {
            self.endpoints().prefer_nearest(namespace, Instant::now());
        }
    }

    /// Connects to a store of `cluster`, and returns its position among the endpoints.
    pub(crate) async fn reachable(&self, address: &str, cluster: &str) -> Option<usize> {
        let deadline = Instant::now() + TIMEOUT;
        let known = self.endpoints().position_of(address).and_then(|at| self.endpoints().node(at));
        if let Some(node) = known {
            node.connection(deadline).await.ok()?;
            return self.endpoints().add(node);
        }
        let address = crate::address::parse(address).ok()?;
        let node = Arc::new(self.new_node(address).ok()?);
        let cluster_id = fetch_status(&node, deadline).await?.cluster_id;
        if cluster_id != cluster {
            tracing::debug!(endpoint = node.address(), "a store of another cluster answers there");
            return None;
        }
        self.endpoints().add(node)
    }
}

/// Fetches a store's view of the cluster.
async fn fetch_status(node: &Arc<Node>, deadline: Instant) -> Option<ClusterStatusResponse> {
    let answer = node
        .unary(deadline, async |channel| {
            AdminClient::new(channel)
                .max_decoding_message_size(MAX_ANSWER_BYTES)
                .cluster_status(with_deadline(
                    ClusterStatusRequest { routing_only: true },
                    deadline,
                ))
                .await
        })
        .await;
    answer
        .inspect_err(|failure| {
            tracing::debug!(
                endpoint = node.address(),
                error = failure.message,
                "the cluster's status is not known"
            );
        })
        .ok()
}

/// Measures latency with a stale read of a key that nobody writes.
async fn probe(
    node: &Arc<Node>,
    namespace: &str,
    deadline: Instant,
) -> Result<kv::GetResponse, Failure> {
    // Connect first, so that the measurement excludes connection setup.
    node.connection(deadline).await?;
    let request = kv::GetRequest {
        namespace: namespace.to_owned(),
        key: Bytes::from_static(b"\0"),
        read: Some(ReadOptions::stale().to_wire()),
    };
    let began = Instant::now();
    let answer = node
        .unary(deadline, async |channel| {
            let mut client = KvClient::new(channel);
            let mut request = with_deadline(request, deadline);
            request.metadata_mut().insert(rdb_proto::PROBE_HEADER, 1.into());
            client.get(request).await
        })
        .await;
    // An error from the store also measures the round trip.
    let answered = match &answer {
        Ok(_) => true,
        Err(failure) => failure.stage == Stage::Refused,
    };
    if answered {
        node.record_latency(began.elapsed());
    }
    answer
}

/// The stores and leaders of a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
struct Topology {
    /// The stores that the responding store can reach.
    addresses: Vec<String>,
    /// Namespace, or route of a shard -> address of the store that leads its (first) region.
    leaders: BTreeMap<String, String>,
    /// Namespace -> the first keys of its further shards -> their regions.
    shards: BTreeMap<String, BTreeMap<Bytes, u64>>,
}

fn topology_of(status: &ClusterStatusResponse) -> Topology {
    let mut addresses = BTreeMap::new();
    // Region -> (term, leader): the report of the highest term is the newest.
    let mut leaders: BTreeMap<u64, (u64, u32)> = BTreeMap::new();
    for store in &status.stores {
        let serves = store.reachable && store.state() == MemberState::Up;
        let Some(member) = store.member.as_ref().filter(|_| serves) else {
            continue;
        };
        addresses.insert(member.store_id, member.address.clone());
        for region in store
            .status
            .iter()
            .flat_map(|status| &status.regions)
            .filter(|region| region.leader != 0)
        {
            let highest_term = leaders.entry(region.region_id).or_default();
            *highest_term = (*highest_term).max((region.term, region.leader));
        }
    }
    let leader_of = |row: &NamespaceRow| {
        let reported = |region| addresses.get(&leaders.get(&region)?.1);
        if row.region_id != 0 {
            // During an election, any voter is better than a store that must forward.
            let plan = status.plans.iter().filter(|plan| plan.id == row.region_id);
            let mut voters = plan.flat_map(|it| &it.members).filter(|it| it.role() == Role::Voter);
            let voter = || voters.find_map(|voter| addresses.get(&voter.store_id));
            return reported(row.region_id).or_else(voter).cloned();
        }
        // A namespace's keys begin with its id, so it lies where its first key would.
        let first_key = row.id.to_be_bytes();
        let region = status.regions.iter().find(|region| {
            region.start[..] <= first_key[..]
                && (region.end.is_empty() || first_key[..] < region.end[..])
        })?;
        reported(region.id).cloned()
    };
    let mut topology =
        Topology { addresses: addresses.values().cloned().collect(), ..Topology::default() };
    for root in status.namespaces.iter().filter(|row| !row.deleted) {
        let name = &root.name;
        topology.leaders.extend(leader_of(root).map(|leader| (name.clone(), leader)));
        let is_own = |shard: &&Shard| shard.root_id == root.id && !shard.is_pending;
        for row in status.shards.iter().filter(|_| root.shard.is_some()) {
            if let Some(shard) = row.shard.as_ref().filter(is_own) {
                topology
                    .shards
                    .entry(name.clone())
                    .or_default()
                    .insert(shard.span().0, row.region_id);
                topology.leaders.extend(
                    leader_of(row).map(|leader| (shard_route(name, row.region_id), leader)),
                );
            }
        }
    }
    topology
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::admin::StoreSummary;
    use rdb_proto::raft::{
        Member, PlannedReplica, RegionDescriptor, RegionPlan, RegionReport, StoreStatus,
    };

    fn store(id: u32, reachable: bool, regions: &[(u64, u32, u64)]) -> StoreSummary {
        let regions = regions
            .iter()
            .map(|&(region_id, leader, term)| RegionReport {
                region_id,
                leader,
                term,
                ..Default::default()
            })
            .collect();
        StoreSummary {
            member: Some(Member {
                store_id: id,
                address: format!("s{id}:1"),
                ..Default::default()
            }),
            reachable,
            status: reachable.then(|| StoreStatus { regions, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn leader_of_the_highest_term_is_used_if_reachable() {
        let region = |id, start: &[u8], end: &[u8]| RegionDescriptor {
            id,
            start: start.to_vec().into(),
            end: end.to_vec().into(),
            generation: 1,
            ..Default::default()
        };
        let namespace =
            |id, name: &str| NamespaceRow { id, name: name.into(), ..Default::default() };
        let status = ClusterStatusResponse {
            stores: vec![
                store(1, true, &[(2, 1, 5), (3, 3, 9)]),
                store(2, true, &[(2, 2, 6), (3, 0, 11)]),
                store(3, false, &[]),
            ],
            regions: vec![region(2, &[], &[0, 0, 0, 2]), region(3, &[0, 0, 0, 2], &[])],
            namespaces: vec![namespace(1, "default"), namespace(7, "logs")],
            ..Default::default()
        };
        let topology = topology_of(&status);
        assert_eq!(topology.addresses, ["s1:1", "s2:1"]);
        // Region 3 is led by store 3, which cannot be reached: no preference for `logs`.
        assert_eq!(topology.leaders, [("default".to_owned(), "s2:1".to_owned())].into());
    }

    #[test]
    fn a_placed_namespace_prefers_its_own_leader_or_else_a_voter() {
        let namespace = |name: &str, region_id| NamespaceRow {
            name: name.into(),
            region_id,
            ..Default::default()
        };
        let voter = |store_id| PlannedReplica { store_id, ..Default::default() };
        let status = ClusterStatusResponse {
            stores: vec![
                store(1, true, &[(2, 1, 5)]),
                store(2, true, &[(7, 2, 1)]),
                store(3, true, &[]),
                store(4, false, &[]),
            ],
            regions: vec![RegionDescriptor { id: 2, ..Default::default() }],
            plans: vec![RegionPlan {
                id: 8,
                members: vec![voter(4), voter(3)],
                ..Default::default()
            }],
            namespaces: vec![namespace("a", 0), namespace("b", 7), namespace("c", 8)],
            ..Default::default()
        };
        let leaders = Vec::from_iter(topology_of(&status).leaders.into_values());
        assert_eq!(leaders, ["s1:1", "s2:1", "s3:1"]);
    }

    /// Regression: every three seconds, all calls returned to an unresponsive store.
    #[tokio::test]
    async fn failed_probe_discards_the_measured_latency() {
        let client = Client::new(crate::ClientOptions::new(["127.0.0.1:1"])).unwrap();
        let receipt =
            kv::Receipt { mode: kv::Mode::Eventual as i32, epoch: 1, ..Default::default() };
        client.cache().record_receipt("n", &receipt);
        let node = client.endpoints().node(0).unwrap();
        node.record_latency(Duration::from_millis(1));
        client.measure_latencies(Instant::now() + TIMEOUT).await;
        assert_eq!(node.distance(Instant::now()), None);
    }
}
