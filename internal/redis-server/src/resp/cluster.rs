//! The port for Redis Cluster clients: which store serves a key, and which keys a store counts as its own.
//!
//! Usually the announced primary has every slot, and the other stores are its replicas. If database 0 is sharded by slot, each
//! shard has an owner, and every store is a master.
//!
//! Invariant: each key belongs to one master, because clients add up the answers of all.

mod layout;
mod stale_map;

use super::failure::{Failure, Outcome, err};
use super::session::Session;
use super::{Port, Shared};
use crate::pubsub::Guard;
use crate::store::Namespace;
use crate::topology::{Node, Primary, SlotMap, Topology};
use bytes::Bytes;
use layout::Layout;
use rdb_redis::args::word;
use rdb_redis::command::Command;
use rdb_redis::parse::Args;
use rdb_redis::reply::{Reply, help, quoted, unknown_subcommand};
use rdb_redis::table;
use rdb_request::shard::ShardRef;
use rdb_types::ShardSet;
use rdb_types::counter::parse_integer;
use rdb_types::sharding::{SLOT_SHARDS, SLOTS, slot_of};
use std::collections::VecDeque;
use std::sync::Arc;

pub(super) use stale_map::KnownMap;

const HELP: &[&str] = &[
    "INFO | NODES | SHARDS | SLOTS | REPLICAS <node-id>",
    "    Describe the cluster. Change its members with `flaredb member`.",
    "KEYSLOT <key>",
    "    Show the slot of a key.",
    "COUNTKEYSINSLOT <slot> | GETKEYSINSLOT <slot> <count>",
    "    Count or list this node's keys in a slot. Both read the slot's whole shard.",
    "MYID | MYSHARDID",
    "    Show the id of this node, or of its shard.",
];

fn down(why: String) -> Failure {
    Failure::Command(format!("CLUSTERDOWN {why}"))
}

impl Shared {
    /// The topology, if this is the Cluster port.
    fn cluster_topology(&self) -> Option<Arc<Topology>> {
        (self.kind == Port::Cluster).then(|| self.redis.topology())
    }

    /// The address of the master of slot 0, if this is the Cluster port of a replica.
    pub(super) fn replica_of(&self) -> Option<(String, u16)> {
        let (topology, me) = (self.cluster_topology()?, self.redis.store_id);
        let master = match &topology.slots {
            Some(slots) if slots.owners.contains(&Some(me)) => return None,
            Some(slots) => topology.node((*slots.owners.first()?)?, Port::Cluster)?,
            None if topology.primary == Primary::Store(me) => return None,
            None => topology.primary_at(Port::Cluster).ok()?,
        };
        let (host, port) = master.address(Port::Cluster);
        Some((host.to_owned(), port))
    }

    /// The only namespace of this port, if its masters divide the slots.
    pub(super) fn slot_namespace(&self) -> Option<String> {
        Some(self.cluster_topology()?.slots.as_ref()?.namespace.clone())
    }

    /// Whether this port sends a keyspace event. Cluster clients subscribe on every node.
    pub(super) fn sends_event(&self, event: &Guard) -> bool {
        let Some(topology) = self.cluster_topology() else { return true };
        let sender = match topology.slots.as_ref().filter(|it| it.namespace == *event.namespace) {
            Some(slots) => slots.owner_of(&event.prefix),
            None => topology.primary_at(Port::Cluster).ok().map(|it| it.store),
        };
        sender.is_none_or(|store| store == self.redis.store_id)
    }

    /// Fails a connection's handshake while this store is cut off. node-redis keeps its map for as long as it can connect.
    pub(super) fn rejection_of_first(&self, args: &[Bytes]) -> Option<Reply> {
        let topology =
            self.cluster_topology().filter(|it| it.is_cut_off && word(&args[0]) != "cluster")?;
        Some(down(topology.primary_at(Port::Cluster).err()?).into())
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
    fn slots_in<'t>(&self, topology: &'t Topology) -> Option<&'t SlotMap> {
        topology.slots.as_ref().filter(|it| it.namespace == self.namespace)
    }

    /// The store to which a command belongs, unless that is this one. A store stands in for an owner that is down.
    fn redirection<'t>(
        &self,
        topology: &'t Topology,
        command: &Command,
        key: &[u8],
    ) -> Option<&'t Node> {
        let primary = topology.primary_at(Port::Cluster).ok()?;
        let is_replica_read = !command.writes && self.is_readonly == Some(true);
        let me = Some(self.shared.redis.store_id);
        let node = match &topology.slots {
            // A store without a shard is listed as a replica of all.
            Some(slots) if is_replica_read && !slots.owners.contains(&me) => None,
            Some(_) => topology
                .node(self.slots_in(topology)?.owner_of(key)?, Port::Cluster)
                .filter(|it| it.is_up),
            None => (!is_replica_read).then_some(primary),
        };
        node.filter(|it| it.store != self.shared.redis.store_id)
    }

    /// Redirects a command to the master of its slot. This store could run it, but then the client would keep its outdated map.
    pub(super) fn check_slot(&self, command: &Command, args: &[Bytes]) -> Outcome<()> {
        if let Some(topology) = self.shared.cluster_topology()
            && let Some(key) = command.first_key(args)
            && let Some(node) = self.redirection(&topology, command, key)
        {
            let (host, port) = node.address(Port::Cluster);
            return Err(Failure::Command(format!("MOVED {} {host}:{port}", slot_of(key))));
        }
        Ok(())
    }

    /// The place of the first command that no batch may take, because it needs [`Session::check_slot`].
    pub(super) fn first_redirected<'a>(
        &self,
        mut commands: impl Iterator<Item = &'a Args>,
    ) -> Option<usize> {
        let topology = self.shared.cluster_topology()?;
        if topology.slots.is_none() {
            return self.shared.replica_of().map(|_| 0);
        }
        commands.position(|args| {
            let command = table::find(args).ok();
            command.and_then(|it| self.redirection(&topology, it, it.first_key(args)?)).is_some()
        })
    }

    /// Looks for signs that the client has the current slot map, in the next command and those that may run with it.
    pub(super) fn note_use_of_map(&mut self, commands: &VecDeque<Args>) {
        let masters = self.shared.redis.new_masters();
        if self.known_map.is_current(masters) {
            return;
        }
        let topology = self.shared.redis.topology();
        for (at, args) in commands.iter().enumerate().take(stale_map::LOOKAHEAD) {
            let Ok(command) = table::find(args) else { return };
            let is_map = |name: &Bytes| matches!(&*word(name), "slots" | "shards" | "nodes");
            let loads_map = command.name == "cluster" && args.get(1).is_some_and(is_map);
            match command.first_key(args) {
                Some(key) if self.redirection(&topology, command, key).is_none() => {
                    self.known_map.note_slot(masters, slot_of(key));
                }
                key if at == 0 && (key.is_some() || loads_map) => {
                    return self.known_map = KnownMap::of(masters);
                }
                _ => return,
            }
        }
    }

    /// Fails if the client may send a command on all keys to too few masters. Such a command never gets `MOVED`.
    pub(super) fn check_masters(&mut self, name: &str) -> Outcome<()> {
        let redis = &self.shared.redis;
        let (masters, age) = (redis.new_masters(), redis.discovery.age_of_newest_master());
        let rejection = self.known_map.reject((masters, age), name, &self.names.library);
        match rejection.filter(|_| self.shared.slot_namespace().is_some()) {
            None => Ok(()),
            Some(code) => Err(Failure::Command(format!(
                "{code} the cluster has a new master: reload the slot map, and send the command to every master again"
            ))),
        }
    }

    /// Adds the shards that the client may still take for this store's. Flushing a shard twice does no harm.
    pub(super) fn with_former_shards(&self, own: ShardSet) -> ShardSet {
        let former = self.shared.redis.discovery.shards_lost_after(self.known_map.masters());
        let is_covered = |number: &u32| own.contains(*number) || former.contains(*number);
        (0..*SLOT_SHARDS.end()).filter(is_covered).collect()
    }

    /// This store's shards, if this is the Cluster port and its masters divide the slots.
    pub(super) fn announced_shards(&self) -> Option<ShardSet> {
        let topology = self.shared.cluster_topology()?;
        Some(self.slots_in(&topology)?.shards_of(self.shared.redis.store_id))
    }

    /// The shards that a command on all keys covers. A replica stands for every master.
    pub(super) async fn visible_shards(&self) -> Outcome<ShardSet> {
        let own = self.own_shards().await?;
        Ok(if self.shared.replica_of().is_some() { ShardSet::ALL } else { own })
    }

    /// Those that this store owns.
    pub(super) async fn own_shards(&self) -> Outcome<ShardSet> {
        let lacks_slots = |it: Namespace| it.sharding.unwrap_or_default().slots_of(0).is_none();
        if self.shared.kind != Port::Cluster
            || self
                .shared
                .redis
                .store
                .namespace(&ShardRef::whole(&self.namespace))
                .is_some_and(lacks_slots)
        {
            return Ok(ShardSet::ALL);
        }
        let topology = self.shared.redis.await_topology().await;
        let Some(slots) = self.slots_in(&topology) else { return Ok(ShardSet::ALL) };
        topology.primary_at(Port::Cluster).map_err(down)?;
        Ok(slots.shards_of(self.shared.redis.store_id))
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
        let layout = Layout::of(&topology, me).map_err(down);
        let myself = topology
            .node(me, Port::Cluster)
            .ok_or_else(|| down("this store is not announced yet".to_owned()));
        let slot = |text: &Bytes| {
            parse_integer(text).and_then(|it| u16::try_from(it).ok()).filter(|it| *it < SLOTS)
        };
        let is_number = |text: &Bytes| parse_integer(text).is_some();
        Ok(match (&*word(&args[1]), &args[2..]) {
            ("countkeysinslot", numbers @ [_]) | ("getkeysinslot", numbers @ [_, _])
                if !numbers.iter().all(is_number) =>
            {
                return err("value is not an integer or out of range");
            }
            ("countkeysinslot", [text]) => {
                let Some(slot) = slot(text) else { return err("Invalid slot") };
                self.keys_in_slot(slot, None).await?
            }
            ("getkeysinslot", [text, count]) => {
                let count = parse_integer(count).and_then(|it| usize::try_from(it).ok());
                let Some((slot, count)) = slot(text).zip(count) else {
                    return err("Invalid slot or number of keys");
                };
                self.keys_in_slot(slot, Some(count)).await?
            }
            ("help", []) => help("CLUSTER", HELP),
            ("info", []) => Reply::Verbatim(layout::info(&topology, layout.ok().as_ref())),
            ("keyslot", [key]) => Reply::Integer(slot_of(key).into()),
            ("myid", []) => Reply::text(myself?.id()),
            ("myshardid", []) if topology.slots.is_some() => Reply::text(myself?.id()),
            ("myshardid", []) => Reply::text(format!("{:040}", 1)),
            ("nodes", []) => Reply::Verbatim(layout?.lines().map(|line| line + "\n").collect()),
            ("replicas" | "slaves", [id]) => match layout?.replicas_of(id) {
                Some(lines) => Reply::bulks(lines.into_iter().map(Bytes::from)),
                None => return err("The specified node is not a master"),
            },
            ("shards", []) => layout?.shards(self.origin.is_encrypted()),
            ("slots", []) => layout?.slots(),
            _ => unknown_subcommand(args)?,
        })
    }
}
