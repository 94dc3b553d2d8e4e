//! The port for Redis Cluster clients. It shows one shard: the announced primary has every slot, and the other stores
//! are its replicas. Clients ask one node per shard, so they count each key once.

use super::failure::{Failure, Outcome, err};
use super::session::Session;
use super::{Port, Shared};
use crate::topology::{Node, Primary, Topology};
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::command::Command;
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand};
use rdb_types::StoreId;

const SLOTS: u16 = 16_384;
const HELP: &[&str] = &[
    "INFO | NODES | SHARDS | SLOTS | REPLICAS <node-id>",
    "    Describe the cluster as one shard. Change its members with `flaredb member`.",
    "KEYSLOT <key>",
    "    Show the slot of a key.",
    "MYID | MYSHARDID",
    "    Show the id of this node, or of the shard.",
];

/// The CRC-16/XMODEM of a key's hash tag, or else of the key.
pub fn slot_of(key: &[u8]) -> u16 {
    let rest = key.iter().position(|it| *it == b'{').map(|at| &key[at + 1..]);
    let tag = rest.and_then(|rest| Some(&rest[..rest.iter().position(|it| *it == b'}')?]));
    let shift = |crc: u16, _| (crc << 1) ^ ((crc >> 15) * 0x1021);
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift)) % SLOTS
}

impl Shared {
    /// The primary's address, if this is the Cluster port of another store.
    pub(super) fn replica_of(&self) -> Option<(String, u16)> {
        let topology = (self.kind == Port::Cluster).then(|| self.redis.topology());
        let topology = topology.filter(|it| it.primary != Primary::Store(self.redis.store_id))?;
        let (host, port) = topology.primary_at(Port::Cluster).ok()?.address(Port::Cluster);
        Some((host.to_owned(), port))
    }

    /// Fails a connection's handshake while this store is cut off. node-redis keeps its map for as long as it can connect.
    pub(super) fn rejection_of_first(&self, args: &[Bytes]) -> Option<Reply> {
        let topology = (self.kind == Port::Cluster && word(&args[0]) != "cluster")
            .then(|| self.redis.topology());
        let why = topology.filter(|it| it.is_cut_off)?.primary_at(Port::Cluster).err()?;
        Some(Reply::Error(format!("CLUSTERDOWN {why}")))
    }

    /// The reply to `ROLE`. There are no replication offsets.
    pub(super) fn role(&self) -> Reply {
        Reply::Array(match self.replica_of() {
            None => vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())],
            Some((host, port)) => vec![
                Reply::text("slave"),
                Reply::text(host),
                Reply::Integer(port.into()),
                Reply::text("connected"),
                Reply::Integer(0),
            ],
        })
    }
}

impl Session {
    /// Redirects a command to the primary. This store could run it, but then the client would keep its outdated map.
    pub(super) fn check_slot(&self, command: &Command, args: &[Bytes]) -> Outcome<()> {
        if (command.writes || self.is_readonly != Some(true))
            && let Some((host, port)) = self.shared.replica_of()
            && let Some(key) = command.first_key(args)
        {
            return Err(Failure::Command(format!("MOVED {} {host}:{port}", slot_of(key))));
        }
        Ok(())
    }

    /// Runs `CLUSTER` or `ASKING`.
    pub(super) async fn cluster(&mut self, name: &str, args: &[Bytes]) -> Outcome {
        if self.shared.kind != Port::Cluster {
            return err(format_args!(
                "unsupported command {}: this port has cluster support disabled; Redis Cluster clients need --resp-cluster-addr",
                quoted(&args[0])
            ));
        }
        if name != "cluster" {
            return Ok(Reply::ok());
        }
        let (me, topology) = (self.shared.redis.store_id, self.shared.redis.await_topology().await);
        let down = |why: String| Failure::Command(format!("CLUSTERDOWN {why}"));
        let shard = topology
            .primary_at(Port::Cluster)
            .map(|primary| Shard { topology: &topology, primary, me })
            .map_err(down);
        Ok(match (&*word(&args[1]), &args[2..]) {
            ("help", []) => help("CLUSTER", HELP),
            ("info", []) => Reply::Verbatim(info(&topology, shard.ok())),
            ("keyslot", [key]) => Reply::Integer(slot_of(key).into()),
            ("myid", []) => Reply::text(
                topology
                    .node(me, Port::Cluster)
                    .ok_or_else(|| down("this store is not announced yet".to_owned()))?
                    .id(),
            ),
            ("myshardid", []) => Reply::text(format!("{:040}", 1)),
            ("nodes", []) => Reply::Verbatim(shard?.lines().map(|line| line + "\n").collect()),
            ("replicas" | "slaves", [id]) => match shard? {
                shard if shard.primary.id() == *id => {
                    Reply::bulks(shard.lines().skip(1).map(Bytes::from))
                }
                _ => return err("The specified node is not a master"),
            },
            ("shards", []) => Reply::Array(vec![shard?.describe(self.origin.is_encrypted())]),
            ("slots", []) => Reply::Array(vec![shard?.slots()]),
            _ => unknown_subcommand(args)?,
        })
    }
}

fn info(topology: &Topology, shard: Option<Shard>) -> String {
    let (state, ok) = if shard.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
    let (epoch, failed, nodes) =
        (topology.epoch, SLOTS - ok, shard.map_or(1, |it| it.nodes().count()));
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\ncluster_known_nodes:{nodes}\r\ncluster_size:1\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )
}

struct Shard<'a> {
    topology: &'a Topology,
    primary: &'a Node,
    me: StoreId,
}

impl Shard<'_> {
    const RANGE: [Reply; 2] = [Reply::Integer(0), Reply::Integer(SLOTS as i64 - 1)];

    /// The primary, then its replicas. Some clients fail on a listed node that is down.
    fn nodes(&self) -> impl Iterator<Item = &Node> {
        let others =
            self.topology.nodes_with(Port::Cluster).filter(|it| it.store != self.primary.store);
        [self.primary].into_iter().chain(others.filter(|it| it.is_up || it.store == self.me))
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        self.nodes().map(|node| {
            let ((host, port), id, epoch) =
                (node.address(Port::Cluster), node.id(), self.topology.epoch);
            let head = format!(
                "{id} {host}:{port}@0 {}",
                if node.store == self.me { "myself," } else { "" }
            );
            match node == self.primary {
                true => format!("{head}master - 0 0 {epoch} connected 0-{}", SLOTS - 1),
                false => format!("{head}slave {} 0 0 {epoch} connected", self.primary.id()),
            }
        })
    }

    fn slots(&self) -> Reply {
        let nodes = self.nodes().map(|node| {
            let (host, port) = node.address(Port::Cluster);
            Reply::Array(vec![
                Reply::text(host),
                Reply::Integer(port.into()),
                Reply::text(node.id()),
                Reply::Map(Vec::new()),
            ])
        });
        Reply::Array(Self::RANGE.into_iter().chain(nodes).collect())
    }

    fn describe(&self, has_tls: bool) -> Reply {
        let nodes = self.nodes().map(|node| {
            let (host, port) = node.address(Port::Cluster);
            Reply::named([
                ("id", Reply::text(node.id())),
                (if has_tls { "tls-port" } else { "port" }, Reply::Integer(port.into())),
                ("ip", Reply::text(host)),
                ("endpoint", Reply::text(host)),
                ("role", Reply::text(if node == self.primary { "master" } else { "replica" })),
                ("replication-offset", Reply::Integer(0)),
                ("health", Reply::text("online")),
            ])
        });
        Reply::named([
            ("slots", Reply::Array(Self::RANGE.into())),
            ("nodes", Reply::Array(nodes.collect())),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::slot_of;

    #[test]
    fn slots_follow_the_cluster_specification() {
        assert_eq!(slot_of(b"123456789"), 0x31c3);
        assert_eq!(slot_of(b"a{123456789}{b}"), 0x31c3);
        assert_eq!(slot_of(b"a{{b}}c"), slot_of(b"{b"));
        assert_ne!(slot_of(b"a{}{b}"), slot_of(b"b"));
        assert_ne!(slot_of(b"a{}"), slot_of(b""));
    }
}
