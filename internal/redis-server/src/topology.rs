//! What this store tells Sentinel and Cluster clients, and what it does when that changes.
//!
//! Most clients look for another store only when their connection closes. A store therefore sheds its clients when it is
//! cut off, stopping, or no longer the primary. A connection first gets the replies to the commands that have started.
//! Only a store that is cut off gives up on those, because it cannot learn their outcome.

use crate::{Port, Redis};
use parking_lot::Mutex;
use rdb_proto::raft::RedisAddresses;
use rdb_redis::changes::Message;
use rdb_redis::script_cache::sha1_hex;
use rdb_request::shard::ShardRef;
use rdb_types::{ShardSet, Sharding, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Holds the channels of the Sentinel port. No namespace can have this name.
pub(crate) const SENTINEL_NAMESPACE: &str = "+sentinel";
/// How long a client waits for a [`Primary::Pending`].
const PENDING_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a store that can name no primary sheds the clients that have connected since, and aborts the earlier ones.
const SHED_INTERVAL: Duration = Duration::from_millis(250);

/// The cluster as this store announces it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Topology {
    /// The name that Sentinel clients ask for.
    pub name: String,
    /// Where clients belong.
    pub primary: Primary,
    /// Each zone, and the store that serves it. Sentinel clients ask for `NAME-ZONE`.
    pub zones: BTreeMap<String, Option<StoreId>>,
    /// Whether Sentinel lists those names. Some clients require that it lists exactly one.
    pub lists_zones: bool,
    /// Set if database 0 is sharded by slot.
    pub slots: Option<SlotMap>,
    /// Grows with each announcement.
    pub epoch: u64,
    /// The stores with a Sentinel or Cluster port.
    pub nodes: Vec<Node>,
    /// A store that is silent for this long is down.
    pub down_after: Duration,
    /// Whether this store lacks the meta region's quorum.
    pub is_cut_off: bool,
    /// Whether this store is shutting down.
    pub is_stopping: bool,
    /// Whether this store rejects requests because of its disk.
    pub is_withdrawn: bool,
}

/// The stores to which Cluster clients send the keys of a namespace that is sharded by slot.
#[derive(Clone, Debug, PartialEq)]
pub struct SlotMap {
    /// The namespace of database 0.
    pub namespace: String,
    /// The owner of each shard, by its number.
    pub owners: Vec<Option<StoreId>>,
    /// Grows with each announcement of owners.
    pub epoch: u64,
}

impl SlotMap {
    pub(crate) fn sharding(&self) -> Sharding {
        Sharding::of(self.owners.len() as u32)
    }

    pub(crate) fn owner_of(&self, key: &[u8]) -> Option<StoreId> {
        *self.owners.get(self.sharding().shard_number(key) as usize)?
    }

    pub(crate) fn shards_of(&self, store: StoreId) -> ShardSet {
        (0..)
            .zip(&self.owners)
            .filter(|(_, owner)| **owner == Some(store))
            .map(|(number, _)| number)
            .collect()
    }
}

/// What a store knows of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Primary {
    /// The store or the cluster is starting.
    #[default]
    Pending,
    /// Clients must ask another store, for this reason.
    Unknown(String),
    /// One of the nodes.
    Store(StoreId),
}

/// A store with a Sentinel or Cluster port.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// Its id.
    pub store: StoreId,
    /// The identity of its data directory.
    pub uuid: String,
    /// Where clients reach it.
    pub addresses: RedisAddresses,
    /// Whether it responds and serves.
    pub is_up: bool,
}

impl Node {
    /// Its id for Redis clients: 40 hexadecimal digits that outlast a restart.
    pub(crate) fn id(&self) -> String {
        sha1_hex(self.uuid.as_bytes())
    }

    /// The host, without brackets, and the port number. That is 0 if the port is off.
    pub(crate) fn address(&self, port: Port) -> (&str, u16) {
        let address = match port {
            Port::Data => &self.addresses.data,
            Port::Sentinel => &self.addresses.sentinel,
            Port::Cluster => &self.addresses.cluster,
        };
        let (host, number) = address.rsplit_once(':').unwrap_or_default();
        (host.trim_matches(['[', ']']), number.parse().unwrap_or(0))
    }

    /// The address as Sentinel's events have it.
    fn words(&self, port: Port) -> String {
        let (host, number) = self.address(port);
        format!("{host} {number}")
    }
}

impl Topology {
    pub(crate) fn nodes_with(&self, port: Port) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.address(port).1 != 0)
    }

    pub(crate) fn node(&self, store: StoreId, port: Port) -> Option<&Node> {
        self.nodes_with(port).find(|node| node.store == store)
    }

    /// The primary for the clients of a port, or the reason why there is none.
    pub(crate) fn primary_at(&self, port: Port) -> Result<&Node, String> {
        match &self.primary {
            Primary::Pending => Err("this store knows no primary yet".to_owned()),
            Primary::Unknown(why) => Err(why.clone()),
            Primary::Store(store) => self.node(*store, port).ok_or_else(|| {
                format!(
                    "the primary, store {store}, lacks this port: give every store the same ports"
                )
            }),
        }
    }

    /// The store that Sentinel clients find under a name, or the reason why there is none. `None` for an unknown name.
    pub(crate) fn master(&self, name: &[u8]) -> Option<Result<&Node, String>> {
        let own = match name.strip_prefix(self.name.as_bytes())? {
            [] => None,
            [b'-', zone @ ..] => *self.zones.get(str::from_utf8(zone).ok()?)?,
            _ => return None,
        };
        Some(
            own.and_then(|it| self.node(it, Port::Data))
                .map_or_else(|| self.primary_at(Port::Data), Ok),
        )
    }

    /// The names that Sentinel answers to, beginning with the cluster's.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        let zones = self.zones.keys().map(|zone| format!("{}-{zone}", self.name));
        [self.name.clone()].into_iter().chain(zones)
    }

    /// The names that have a store.
    pub(crate) fn masters(&self) -> impl Iterator<Item = (String, &Node)> {
        self.names().filter_map(|name| self.master(name.as_bytes())?.ok().map(|node| (name, node)))
    }

    pub(crate) fn is_listed(&self, name: &str) -> bool {
        self.lists_zones || name == self.name
    }

    /// Those that Sentinel lists.
    pub(crate) fn listed_masters(&self) -> impl Iterator<Item = (String, &Node)> {
        self.masters().filter(|(name, _)| self.is_listed(name))
    }

    fn names_other_than(&self, me: StoreId) -> bool {
        matches!(self.primary, Primary::Store(store) if store != me)
            && self.slots.as_ref().is_none_or(|it| !it.owners.contains(&Some(me)))
    }
}

#[derive(Default)]
pub(crate) struct Discovery {
    topology: watch::Sender<Arc<Topology>>,
    /// By name: the last store that Sentinel clients were sent to, and since when.
    last_masters: Mutex<BTreeMap<String, (Node, Instant)>>,
    shed_at: Mutex<Option<Instant>>,
    /// Counts the times that another store became a master while this one was.
    new_masters: AtomicU64,
    newest_master_at: Mutex<Option<Instant>>,
    /// By number: the count of new masters when this store last gave up a shard.
    lost_shards: Mutex<BTreeMap<u32, u64>>,
}

impl Discovery {
    /// Records what the slot maps of this store's clients may come to lack.
    fn follow_owners(&self, me: StoreId, old: &SlotMap, new: &SlotMap) {
        if old.owners == new.owners || !old.owners.contains(&Some(me)) {
            return;
        }
        // A store that has become a replica would repeat the masters' keys to a client that still takes it for one.
        let is_replica = !new.owners.contains(&Some(me));
        if is_replica || new.owners.iter().any(|it| it.is_some() && !old.owners.contains(it)) {
            *self.newest_master_at.lock() = Some(Instant::now());
            self.new_masters.fetch_add(1, Ordering::Relaxed);
        }
        let (masters, mut lost) =
            (self.new_masters.load(Ordering::Relaxed), self.lost_shards.lock());
        for (number, (old, new)) in (0..).zip(old.owners.iter().zip(&new.owners)) {
            if *old == Some(me) && old != new {
                lost.insert(number, masters);
            }
        }
    }

    pub(crate) fn age_of_newest_master(&self) -> Duration {
        self.newest_master_at.lock().map_or(Duration::MAX, |it| it.elapsed())
    }

    /// The shards that this store has given up since there were more new masters than this.
    pub(crate) fn shards_lost_after(&self, masters: u64) -> ShardSet {
        self.lost_shards.lock().iter().filter(|it| *it.1 > masters).map(|it| *it.0).collect()
    }
}

impl Redis {
    /// The current topology.
    pub fn topology(&self) -> Arc<Topology> {
        self.discovery.topology.borrow().clone()
    }

    /// Grows whenever the slot map of this store's Cluster clients may have come to lack a master.
    pub(crate) fn new_masters(&self) -> u64 {
        self.discovery.new_masters.load(Ordering::Relaxed)
    }

    /// Like [`Redis::topology`], but waits for a store that is starting.
    pub(crate) async fn await_topology(&self) -> Arc<Topology> {
        let mut changes = self.discovery.topology.subscribe();
        drop(timeout(PENDING_TIMEOUT, changes.wait_for(|it| it.primary != Primary::Pending)).await);
        self.topology()
    }

    /// Updates the topology, and notifies or sheds clients. Call it regularly, also without a change.
    pub fn set_topology(&self, topology: Topology) {
        let (me, now) = (self.store_id, Arc::new(topology));
        if let (Some(old), Some(new)) = (&self.topology().slots, &now.slots) {
            self.discovery.follow_owners(me, old, new);
        }
        let before = self.discovery.topology.send_replace(now.clone());
        now.masters().for_each(|(name, node)| self.follow_master(&now, &name, node));
        self.report_sentinels(&before, &now);
        let own_shards = |it: &Topology| it.slots.as_ref().map(|slots| slots.shards_of(me));
        let sends_events = |it: &SlotMap| {
            self.store
                .namespace(&ShardRef::whole(&it.namespace))
                .is_some_and(|it| it.keyspace_events.is_on())
        };
        if own_shards(&now) != own_shards(&before) && now.slots.as_ref().is_none_or(sends_events) {
            // The stores learn of a new owner at different times, so an event may reach neither's subscribers.
            let listeners = self.listener_ids();
            self.clients
                .shed(|it| it.port == Port::Cluster && listeners.contains(&it.id.unsigned_abs()));
        }
        // The Redis port of a store without a Sentinel keeps its clients.
        let is_announced = |port| now.node(me, port).is_some();
        let is_leaving = |it: &Topology| it.is_stopping && it.names_other_than(me);
        if is_leaving(&now) && !is_leaving(&before) {
            self.clients.shed(|it| it.port != Port::Sentinel && is_announced(it.port));
        }
        let has_primary = matches!(now.primary, Primary::Store(_));
        let mut shed_at = self.discovery.shed_at.lock();
        let is_due = !has_primary && shed_at.is_none_or(|at| at.elapsed() >= SHED_INTERVAL);
        if (now.is_withdrawn && is_due) || (now.is_cut_off && (is_due || !before.is_cut_off)) {
            *shed_at = Some(Instant::now());
            self.clients.abort_shed();
            // A subscriber asks nothing, so only a closed connection tells it to try another Sentinel.
            let has_answers = now.masters().next().is_some();
            self.clients.shed(|it| match it.port {
                Port::Sentinel => !has_primary && (it.is_subscriber || !has_answers),
                port if now.is_withdrawn => is_announced(port),
                port => {
                    let shard = ShardRef::whole(&it.namespace);
                    let is_served = self.store.is_eventual(&shard)
                        || (it.only_reads_locally && self.store.is_within_staleness(&shard));
                    is_announced(port) && !is_served
                }
            });
        }
    }

    fn publish_event(&self, channel: &'static str, text: String) {
        let message = Message::new(false, channel.into(), text.into());
        self.hub.publish_locally(SENTINEL_NAMESPACE, &message);
    }

    /// Records the store of a name. If that is another one, tells the subscribers and sheds the clients that it has sent here.
    fn follow_master(&self, topology: &Topology, name: &str, node: &Node) {
        let mut masters = self.discovery.last_masters.lock();
        if masters
            .get(name)
            .is_some_and(|(last, _)| (last.store, &last.addresses) == (node.store, &node.addresses))
        {
            return;
        }
        let Some((last, since)) = masters.insert(name.to_owned(), (node.clone(), Instant::now()))
        else {
            return;
        };
        let (old, new) = (last.words(Port::Data), node.words(Port::Data));
        if old != new {
            // node-redis does not subscribe to the second.
            self.publish_event("+sdown", format!("master {name} {old}"));
            self.publish_event("+switch-master", format!("{name} {old} {new}"));
        }
        if last.store == self.store_id && node.store != self.store_id {
            // A zone's name did not bring the older connections. Other Sentinels may have named this store a little sooner.
            let since =
                since.checked_sub(2 * topology.down_after).filter(|_| name != topology.name);
            self.clients.retire(|it| it.port == Port::Data && Some(it.connected) >= since);
        }
    }

    /// Publishes the changes of the other Sentinels.
    fn report_sentinels(&self, before: &Topology, now: &Topology) {
        let Ok(primary) = now.primary_at(Port::Data) else { return };
        let (name, new) = (&now.name, primary.words(Port::Data));
        for node in now.nodes_with(Port::Sentinel).filter(|it| it.store != self.store_id) {
            let channel =
                match (before.node(node.store, Port::Sentinel).map(|it| it.is_up), node.is_up) {
                    (None, _) => "+sentinel",
                    (Some(true), false) => "+sdown",
                    (Some(false), true) => "-sdown",
                    _ => continue,
                };
            self.publish_event(
                channel,
                format!("sentinel {} {} @ {name} {new}", node.id(), node.words(Port::Sentinel)),
            );
        }
    }
}
