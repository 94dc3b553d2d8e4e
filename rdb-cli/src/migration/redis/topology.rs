//! Finds the servers that have the keys: one primary, the one that a Sentinel names, or those of a Redis Cluster.
//!
//! Invariant: without a Sentinel, a server at another address is used only if the earlier primary points to it, or it has
//! taken over that primary's history.

use super::reply::{Failure, Reply, unexpected};
use super::server::{Node, fatal};
use super::{Access, Address, Role};
use rdb_types::sharding::slot_of;
use std::ops::RangeInclusive;

const SLOTS: i64 = 16_384;

pub(super) struct Topology {
    pub(super) nodes: Vec<Node>,
    /// The last slot of each range with its node, in order. It is empty if one node has all keys.
    slots: Vec<(i64, usize)>,
    /// The Sentinels, or the nodes of the cluster. Any of them can give the current topology.
    guides: Vec<Address>,
}

impl Topology {
    pub(super) fn discover(access: &Access) -> Result<Topology, Failure> {
        let mut node = Node::open(access.clone())?;
        match &*node.mode {
            "sentinel" => return Topology::of_sentinel(node),
            "cluster" if !access.cluster_node => return Topology::of_cluster(node),
            _ if node.is_replica && access.role == Role::Target => {
                return fatal("this is a replica. Give the address of its primary");
            }
            _ if node.is_replica => node.check_replica()?,
            _ => {}
        }
        Ok(Topology::of(node, Vec::new()))
    }

    /// Finds the servers again, after there may have been a failover.
    pub(super) fn rediscover(&self) -> Result<Topology, Failure> {
        let old = &self.nodes[0];
        let others = if self.guides.is_empty() {
            Vec::from_iter([old.access.address.clone()].into_iter().chain(old.replicas()))
        } else {
            self.guides.clone()
        };
        let ask = |address: Address| {
            if !self.guides.is_empty() || old.is_replica {
                return Topology::discover(&old.access.at(address));
            }
            let mut node = Node::open(old.access.at(address))?;
            if node.access.address != old.access.address
                && node.info.get("master_replid2") != old.info.get("master_replid")
            {
                return fatal("no replica has taken over");
            }
            if let Some(primary) = node.primary() {
                node = Node::open(old.access.at(primary))?;
            }
            primary(node).map(|it| Topology::of(it, Vec::new()))
        };
        let mut first_failure = None;
        let found = others.into_iter().find_map(|it| {
            ask(it).map_err(|failure| _ = first_failure.get_or_insert(failure)).ok()
        });
        found.ok_or_else(|| first_failure.unwrap_or_else(unexpected))
    }

    fn of(node: Node, guides: Vec<Address>) -> Topology {
        Topology { nodes: vec![node], slots: Vec::new(), guides }
    }

    fn of_sentinel(Node { access, mut connection, .. }: Node) -> Result<Topology, Failure> {
        let text = |reply: &Reply, name| {
            reply.field(name).map(|it| String::from_utf8_lossy(it).into_owned())
        };
        let mut names = Vec::from_iter(
            connection
                .call(&[b"SENTINEL", b"MASTERS"])?
                .array()?
                .iter()
                .filter_map(|it| text(it, "name")),
        );
        let choice = format!(
            "this Sentinel has the primaries {names:?}. Choose one with --sentinel-primary"
        );
        names.retain(|it| access.sentinel_primary.as_ref().is_none_or(|wanted| wanted == it));
        let [name] = &names[..] else { return fatal(&choice) };
        let [host, port] = connection
            .call(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name.as_bytes()])?
            .tuple()?;
        let address =
            access.address.of_node(&host.text()?, &port.text()?).ok_or_else(unexpected)?;
        let others = connection.call(&[b"SENTINEL", b"SENTINELS", name.as_bytes()])?.array()?;
        let others = others
            .iter()
            .filter_map(|it| access.address.of_node(&text(it, "ip")?, &text(it, "port")?));
        let node =
            open_primary(Access { sentinel_primary: Some(name.clone()), ..access.at(address) })?;
        Ok(Topology::of(node, [access.address.clone()].into_iter().chain(others).collect()))
    }

    fn of_cluster(mut seed: Node) -> Result<Topology, Failure> {
        let mut topology = Topology {
            nodes: Vec::new(),
            slots: Vec::new(),
            guides: vec![seed.access.address.clone()],
        };
        let ranges = slot_ranges(&mut seed)?;
        if ranges.iter().map(|(it, _)| it.end() - it.start() + 1).sum::<i64>() != SLOTS {
            return fatal("some slots of this Redis Cluster have no node");
        }
        for (range, addresses) in ranges {
            let address = addresses.first().ok_or_else(unexpected)?;
            let known = topology.nodes.iter().position(|it| it.access.address == *address);
            topology.slots.push((*range.end(), known.unwrap_or(topology.nodes.len())));
            if known.is_none() {
                topology.nodes.push(open_primary(seed.access.at(address.clone()))?);
                topology.guides.extend(addresses);
            }
        }
        Ok(topology)
    }

    /// The index of the node that has a key.
    pub(super) fn node_of(&self, key: &[u8]) -> usize {
        let slot = if self.slots.is_empty() { 0 } else { slot_of(key).into() };
        self.slots
            .get(self.slots.partition_point(|(last, _)| *last < slot))
            .map_or(0, |(_, node)| *node)
    }

    /// Differs after a restart, a failover, or a move of slots.
    pub(super) fn identity(&self) -> String {
        format!("{:?} {:?}", self.slots, Vec::from_iter(self.nodes.iter().map(Node::identity)))
    }

    /// Asks the nodes whether it still holds.
    pub(super) fn is_current(&mut self) -> Result<bool, Failure> {
        let owners = Vec::from_iter(
            self.slots
                .iter()
                .map(|(last, node)| (*last, Some(self.nodes[*node].access.address.clone()))),
        );
        for node in &mut self.nodes {
            let (before, was_replica) = (node.identity(), node.is_replica);
            node.survey()?;
            if node.identity() != before {
                // Its earlier role decides where to look next.
                node.is_replica = was_replica;
                return Ok(false);
            }
        }
        let ranges = if owners.is_empty() { Vec::new() } else { slot_ranges(&mut self.nodes[0])? };
        Ok(ranges
            .into_iter()
            .map(|(range, nodes)| (*range.end(), nodes.into_iter().next()))
            .eq(owners))
    }
}

fn primary(node: Node) -> Result<Node, Failure> {
    if node.is_replica {
        fatal("it is a replica, so a failover may be in progress")
    } else {
        Ok(node)
    }
}

fn open_primary(access: Access) -> Result<Node, Failure> {
    let address = access.address.clone();
    Node::open(access)
        .and_then(primary)
        .or_else(|failure| fatal(&format!("its primary {address}: {}", failure.into_message())))
}

/// A range of slots, with its primary and then its replicas.
type SlotRange = (RangeInclusive<i64>, Vec<Address>);

fn slot_ranges(node: &mut Node) -> Result<Vec<SlotRange>, Failure> {
    let denied = |failure: Failure| {
        fatal(&format!(
            "cannot list the primaries of this Redis Cluster: {}",
            failure.into_message()
        ))
    };
    let address = |reply: Reply| {
        let mut parts = reply.array().ok()?.into_iter();
        node.access.address.of_node(
            &parts.next()?.text().unwrap_or_default(),
            &parts.next()?.integer().ok()?.to_string(),
        )
    };
    let range = |reply: Reply| {
        let mut parts = reply.array().ok()?.into_iter();
        let mut slot = || parts.next()?.integer().ok().filter(|it| (0..SLOTS).contains(it));
        Some((slot()?..=slot()?, parts.map(address).collect::<Option<_>>()?))
    };
    let ranges = node.connection.call(&[b"CLUSTER", b"SLOTS"])?.array().or_else(denied)?;
    let mut ranges: Vec<SlotRange> =
        ranges.into_iter().map(range).collect::<Option<_>>().ok_or_else(unexpected)?;
    ranges.sort_by_key(|(it, _)| *it.start());
    Ok(ranges)
}
