//! Describes the cluster to Redis Cluster clients, in the formats of `CLUSTER INFO`, `NODES`, `SLOTS` and `SHARDS`.
//!
//! Invariant: the masters cover all slots, even if one is down. Clients refuse a map with a gap.

use crate::Port;
use crate::topology::{Node, Topology};
use rdb_redis::reply::Reply;
use rdb_types::StoreId;
use rdb_types::sharding::SLOTS;

pub(super) struct Layout<'a> {
    masters: Vec<Master<'a>>,
    me: StoreId,
    epoch: u64,
}

struct Master<'a> {
    node: &'a Node,
    /// The first and last slot of each run.
    runs: Vec<[u16; 2]>,
    replicas: Vec<&'a Node>,
}

fn epoch_of(topology: &Topology) -> u64 {
    topology.epoch + topology.slots.as_ref().map_or(0, |it| it.epoch)
}

pub(super) fn info(topology: &Topology, layout: Option<&Layout>) -> String {
    let (state, ok) = if layout.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
    let (epoch, failed) = (epoch_of(topology), SLOTS - ok);
    let (nodes, size) = layout.map_or((1, 1), |it| (it.lines().count(), it.masters.len()));
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )
}

impl<'a> Layout<'a> {
    /// The error says why there is none.
    pub(super) fn of(topology: &'a Topology, me: StoreId) -> Result<Layout<'a>, String> {
        let (primary, epoch) = (topology.primary_at(Port::Cluster)?, epoch_of(topology));
        // Some clients fail on a listed node that is down.
        let is_listed = |node: &Node| node.is_up || node.store == me;
        let nodes = topology.nodes_with(Port::Cluster);
        let Some(slots) = &topology.slots else {
            let replicas = nodes.filter(|it| it.store != primary.store && is_listed(it)).collect();
            let masters = vec![Master { node: primary, runs: vec![[0, SLOTS - 1]], replicas }];
            return Ok(Layout { masters, me, epoch });
        };
        let master = |node: &'a Node| {
            let mut runs: Vec<[u16; 2]> = Vec::new();
            let own = (0..).zip(&slots.owners).filter(|(_, owner)| **owner == Some(node.store));
            for slots in own.filter_map(|(number, _)| slots.sharding().slots_of(number)) {
                match runs.last_mut().filter(|[_, last]| last + 1 == *slots.start()) {
                    Some([_, last]) => *last = *slots.end(),
                    None => runs.push([*slots.start(), *slots.end()]),
                }
            }
            Master { node, runs, replicas: Vec::new() }
        };
        let (mut masters, standbys): (Vec<_>, Vec<_>) =
            nodes.map(master).partition(|it| !it.runs.is_empty());
        // A store without a shard is a replica of all, or clients would forget it. An owner is none, because redis-py keeps the
        // first role that it sees.
        let replicas = Vec::from_iter(standbys.iter().map(|it| it.node).filter(|it| is_listed(it)));
        masters.iter_mut().for_each(|it| it.replicas.clone_from(&replicas));
        Ok(Layout { masters, me, epoch })
    }

    /// The master's line, then those of its replicas. A node has only one line, so those are with the master of slot 0.
    fn lines_of(&self, master: &Master) -> Vec<String> {
        let line = |node: &Node| {
            let ((host, port), id, epoch) = (node.address(Port::Cluster), node.id(), self.epoch);
            let head = format!(
                "{id} {host}:{port}@0 {}",
                if node.store == self.me { "myself," } else { "" }
            );
            if node != master.node {
                return format!("{head}slave {} 0 0 {epoch} connected", master.node.id());
            }
            let runs = master.runs.iter().map(|[first, last]| format!(" {first}-{last}"));
            format!("{head}master - 0 0 {epoch} connected{}", String::from_iter(runs))
        };
        let has_replicas = master.runs[0][0] == 0;
        master.nodes().filter(|it| has_replicas || *it == master.node).map(line).collect()
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.masters.iter().flat_map(|it| self.lines_of(it))
    }

    /// The lines of a master's replicas. `None` if no master has this id.
    pub(super) fn replicas_of(&self, id: &[u8]) -> Option<Vec<String>> {
        let master = self.masters.iter().find(|it| it.node.id().as_bytes() == id)?;
        Some(self.lines_of(master).split_off(1))
    }

    pub(super) fn slots(&self) -> Reply {
        let node = |node: &Node| {
            let (host, port) = node.address(Port::Cluster);
            Reply::Array(vec![
                Reply::text(host),
                Reply::Integer(port.into()),
                Reply::text(node.id()),
                Reply::Map(Vec::new()),
            ])
        };
        let mut runs = Vec::from_iter(
            self.masters.iter().flat_map(|it| it.runs.iter().map(move |run| (*run, it))),
        );
        runs.sort_by_key(|(run, _)| *run);
        let describe = |(run, master): ([u16; 2], &Master)| {
            Reply::Array(bounds(run).into_iter().chain(master.nodes().map(node)).collect())
        };
        Reply::Array(runs.into_iter().map(describe).collect())
    }

    pub(super) fn shards(&self, has_tls: bool) -> Reply {
        let describe = |master: &Master| {
            let nodes = master.nodes().map(|node| {
                let (host, port) = node.address(Port::Cluster);
                Reply::named([
                    ("id", Reply::text(node.id())),
                    (if has_tls { "tls-port" } else { "port" }, Reply::Integer(port.into())),
                    ("ip", Reply::text(host)),
                    ("endpoint", Reply::text(host)),
                    ("role", Reply::text(if node == master.node { "master" } else { "replica" })),
                    ("replication-offset", Reply::Integer(0)),
                    ("health", Reply::text("online")),
                ])
            });
            let slots = master.runs.iter().copied().flat_map(bounds).collect();
            Reply::named([("slots", Reply::Array(slots)), ("nodes", Reply::Array(nodes.collect()))])
        };
        Reply::Array(self.masters.iter().map(describe).collect())
    }
}

impl Master<'_> {
    fn nodes(&self) -> impl Iterator<Item = &Node> {
        [self.node].into_iter().chain(self.replicas.iter().copied())
    }
}

fn bounds(run: [u16; 2]) -> [Reply; 2] {
    run.map(|slot| Reply::Integer(slot.into()))
}
