//! Keeps one store announced as the primary for Redis Sentinel and Cluster clients.
//!
//! Every store serves every key, so the announcement is only advice, and no guarantee depends on it. The meta region
//! holds it, and its leader replaces it ([`choice`]). All stores probe, so that a new leader already knows who has failed.
//! If database 0 is sharded by slot, the same holds for the owner of each shard ([`slots`]).

mod choice;
mod owners;
mod slots;

use super::gate::Gate;
use super::handles::Handles;
use super::{Health, RequestContext};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::stores::Stores;
use choice::Candidate;
use parking_lot::Mutex;
use rdb_proto::convert;
use rdb_proto::raft::fitness_reply::Fitness;
use rdb_proto::raft::{self, NamespaceRow, RedisAddresses, command, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_redis_server::Redis;
use rdb_redis_server::topology::{Node, Primary, Topology};
use rdb_region::meta::MetaState;
use rdb_request::operation::Operation;
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::Error;
use rdb_types::{Mode, Reads, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between checks, and between probes of the primary.
const INTERVAL: Duration = Duration::from_millis(50);
/// The interval between checks in a cluster without discovery.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A store that is silent for this long is down. Longer election timeouts raise it.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known of a store.
struct Probe {
    fitness: Fitness,
    serves_eventual: bool,
    /// The shards of database 0 that it leads.
    leads: Vec<u32>,
    /// Since when it has had this fitness. `None` until the first probe ends.
    since: Option<Instant>,
    /// The end of the last probe. `None` while one is in flight.
    ended: Option<Instant>,
}

impl Probe {
    const NEW: Probe = Probe {
        fitness: Fitness::Down,
        serves_eventual: false,
        leads: Vec::new(),
        since: None,
        ended: None,
    };
}

pub(crate) struct PrimaryService {
    me: StoreId,
    gate: Arc<Gate>,
    health: Health,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
    probes: Mutex<BTreeMap<StoreId, Probe>>,
    /// While database 0 has lease reads: its leader, and since when that has led with this primary announced.
    lease_holder: Mutex<Option<(StoreId, u64, Instant)>>,
    /// The leader of each of database 0's shards of slots, and since when it has led.
    leaders: Mutex<BTreeMap<u32, (StoreId, Instant)>>,
}

fn announced(tables: &MetaState) -> Option<StoreId> {
    tables.primary().map(|(store, _)| store)
}

/// The serving store of each zone. A zone keeps its name after its last store was removed.
fn zone_primaries(
    tables: &MetaState,
    all: &[Candidate],
    is_cut_off: bool,
    is_withdrawn: bool,
) -> BTreeMap<String, Option<StoreId>> {
    let rows = tables.stores.values().chain(tables.removed.values());
    let names = rows.map(|row| &*row.zone).filter(|zone| !zone.is_empty());
    let mut zones: BTreeMap<&str, Vec<Candidate>> = names.map(|it| (it, Vec::new())).collect();
    for it in all.iter().filter(|_| !is_withdrawn) {
        let has_port = tables.stores[&it.store].redis.iter().any(|it| !it.data.is_empty());
        zones.entry(tables.zone(it.store)).and_modify(|zone| zone.extend(has_port.then_some(*it)));
    }
    let primary = all.iter().find(|it| Some(it.store) == announced(tables) && !is_cut_off);
    let has_fit_primary = primary.is_some_and(|it| it.fitness == Fitness::Fit);
    let choose = |(zone, stores): (&str, Vec<Candidate>)| {
        (zone.to_owned(), choice::of_zone(&stores, announced(tables), has_fit_primary))
    };
    zones.into_iter().map(choose).collect()
}

impl PrimaryService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>, health: Health) -> Arc<Self> {
        Arc::new(Self {
            me: handles.store_id,
            gate: gate.clone(),
            health,
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            probes: Mutex::default(),
            lease_holder: Mutex::default(),
            leaders: Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, redis: Arc<Redis>, own: Option<RedisAddresses>) {
        let tasks = &self.regions.context().tasks;
        tasks.spawn_vital(self.clone().observe(redis, own.clone()));
        let this = self.clone();
        tasks.spawn_vital(async move {
            loop {
                let index = this.namespaces.applied_index();
                if let Err(error) = this.update_metadata(&own).await {
                    tracing::debug!(%error, "could not update the announcement for Redis clients");
                }
                this.pause(index, own.is_some()).await;
            }
        });
    }

    async fn pause(&self, applied_index: u64, has_ports: bool) {
        let tables = self.namespaces.tables();
        let is_busy = has_ports
            || tables.cluster.is_none()
            || tables.stores.values().any(|row| row.redis.is_some());
        self.namespaces
            .changed(applied_index, if is_busy { INTERVAL } else { IDLE_INTERVAL })
            .await;
    }

    fn timeout(&self) -> Duration {
        let raft = &self.regions.context().config.load().raft;
        MIN_TIMEOUT.max(2 * (raft.election_min + raft.election_max))
    }

    /// Probes the stores, and tells the Redis server what to announce. It never waits for another store.
    async fn observe(self: Arc<Self>, redis: Arc<Redis>, own: Option<RedisAddresses>) {
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            self.start_probes(&tables);
            self.track_leaders();
            if own.is_some() {
                let is_listed = tables.stores.get(&self.me).is_some_and(|row| row.redis == own);
                let fitness = if is_listed { self.own_fitness(&tables) } else { Fitness::Down };
                let serves_eventual = is_listed && self.serves_eventual(&tables, fitness);
                let reply = raft::FitnessReply {
                    fitness: fitness.into(),
                    serves_eventual,
                    leads: self.led_shards(&tables),
                };
                self.record(self.me, reply, Instant::now());
                redis.set_topology(self.topology(&tables, fitness));
            }
            self.pause(index, own.is_some()).await;
        }
    }

    fn start_probes(self: &Arc<Self>, tables: &MetaState) {
        let replaces_owners = self.regions.get(RegionId::META).is_some_and(|it| it.is_leader())
            && !self.slot_shards(tables).is_empty();
        let mut probes = self.probes.lock();
        probes.retain(|store, _| tables.stores.get(store).is_some_and(|row| row.redis.is_some()));
        for (&store, _) in
            tables.stores.iter().filter(|(id, row)| **id != self.me && row.redis.is_some())
        {
            // The other stores share about one probe per interval, however many there are.
            let rounds = if replaces_owners || announced(tables) == Some(store) {
                0
            } else {
                tables.stores.len() as u32
            };
            if probes
                .get(&store)
                .is_some_and(|it| it.ended.is_none_or(|at| at.elapsed() < INTERVAL * rounds))
            {
                continue;
            }
            probes.entry(store).or_insert(Probe::NEW).ended = None;
            let (this, sent) = (self.clone(), Instant::now());
            self.regions.context().tasks.spawn(async move {
                let request = peer_request::Body::ProbeFitness(raft::ProbeFitness {});
                let reply =
                    match this.stores.send(store, Lane::Control, request, this.timeout()).await {
                        Ok(peer_response::Body::Fitness(reply)) => reply,
                        _ => raft::FitnessReply::default(),
                    };
                this.record(store, reply, sent);
            });
        }
    }

    fn record(&self, store: StoreId, reply: raft::FitnessReply, at: Instant) {
        let (fitness, serves_eventual) = (reply.fitness(), reply.serves_eventual);
        let mut probes = self.probes.lock();
        let since = probes.get(&store).filter(|it| it.fitness == fitness).and_then(|it| it.since);
        probes.insert(
            store,
            Probe {
                fitness,
                serves_eventual,
                leads: reply.leads,
                since: since.or(Some(at)),
                ended: Some(Instant::now()),
            },
        );
    }

    pub(super) fn serve_probe(&self) -> raft::FitnessReply {
        let probes = self.probes.lock();
        let reply = |own: &Probe| raft::FitnessReply {
            fitness: own.fitness.into(),
            serves_eventual: own.serves_eventual,
            leads: own.leads.clone(),
        };
        probes.get(&self.me).map(reply).unwrap_or_default()
    }

    /// Whether this store is down only for strong namespaces, and there are eventual ones, or bounded reads.
    fn serves_eventual(&self, tables: &MetaState, own: Fitness) -> bool {
        let is_served = |row: &NamespaceRow| {
            !row.deleted
                && (convert::mode(row.mode) == Some(Mode::Eventual)
                    || self.regions.is_within_staleness(tables, row))
        };
        own == Fitness::Down
            && !self.regions.context().disk_levels.is_paused()
            && tables.namespaces.values().any(is_served)
            && self.health.serves_eventual()
    }

    fn database_0<'t>(&self, tables: &'t MetaState) -> Option<&'t NamespaceRow> {
        tables.namespace(tables.database_0())
    }

    fn is_cut_off(&self) -> bool {
        self.regions.get(RegionId::META).is_some_and(|meta| !meta.has_quorum())
    }

    fn own_fitness(&self, tables: &MetaState) -> Fitness {
        let (row, context) = (self.database_0(tables), self.regions.context());
        let is_eventual = row.is_some_and(|row| convert::mode(row.mode) == Some(Mode::Eventual));
        let is_ready =
            if is_eventual { self.health.serves_eventual() } else { self.health.ready() };
        let reaches_data = row.is_none_or(|row| self.health.reaches_region(tables, row));
        let is_degraded = !reaches_data
            || (is_eventual && self.is_cut_off())
            || tables.stores.get(&self.me).is_some_and(|row| row.is_draining)
            || context.disk_levels.local() != Level::Normal
            || context.clock.excess_skew().is_some();
        let is_leaving = tables
            .stores
            .get(&self.me)
            .is_some_and(|row| row.state() == raft::MemberState::Leaving);
        if is_leaving || self.health.is_stopping() {
            Fitness::Stopping
        } else if !is_ready || (!reaches_data && self.is_cut_off()) {
            Fitness::Down
        } else if is_degraded {
            Fitness::Degraded
        } else {
            Fitness::Fit
        }
    }

    /// The only region of database 0, if that is strong and has lease reads.
    fn leased_region(&self, tables: &MetaState) -> Option<RegionId> {
        let row = self.database_0(tables).filter(|row| row.reads() == Reads::Lease)?;
        let is_strong = convert::mode(row.mode) == Some(Mode::Strong);
        let [region] = tables.regions_of(row)[..] else { return None };
        is_strong.then_some(region)
    }

    fn lease_age(&self, tables: &MetaState, leader: Option<StoreId>) -> Duration {
        let (mut holder, epoch) = (self.lease_holder.lock(), tables.primary_epoch());
        let leader = leader.filter(|_| self.leased_region(tables).is_some());
        let known = holder.filter(|it| (Some(it.0), it.1) == (leader, epoch));
        *holder = known.or(leader.map(|leader| (leader, epoch, Instant::now())));
        holder.map_or(Duration::ZERO, |(.., since)| since.elapsed())
    }

    fn candidates(&self, tables: &MetaState) -> Vec<Candidate> {
        let leader =
            self.database_0(tables).and_then(|row| self.regions.serving(row).ok()?.leader());
        let lease_age = self.lease_age(tables, leader);
        let (probes, unknown) = (self.probes.lock(), Probe::NEW);
        let all = tables.stores.iter().filter_map(|(&store, row)| {
            let (addresses, probe) = (row.redis.as_ref()?, probes.get(&store).unwrap_or(&unknown));
            Some(Candidate {
                store,
                fitness: probe.fitness,
                age: probe.since.map_or(Duration::ZERO, |at| at.elapsed()),
                ports: [&addresses.sentinel, &addresses.cluster]
                    .iter()
                    .filter(|it| !it.is_empty())
                    .count(),
                votes: !row.non_voting,
                preference: tables.preference(store),
                serves_eventual: probe.serves_eventual,
                is_leader: leader == Some(store),
                lease_age: lease_age * u32::from(leader == Some(store)),
            })
        });
        all.collect()
    }

    fn topology(&self, tables: &MetaState, own: Fitness) -> Topology {
        let (all, is_cut_off) = (self.candidates(tables), self.is_cut_off());
        let is_current = self.regions.get(RegionId::META).is_some_and(|it| it.problem().is_none());
        let is_withdrawn = self.regions.context().disk_health.withdrawn().is_some();
        let primary = if is_withdrawn {
            // Its metadata may stand still.
            Primary::Unknown(format!("the disk of store {} is slow or hung", self.me))
        } else if is_cut_off {
            let stand_in =
                choice::stand_in(&all, announced(tables)).filter(|_| own >= Fitness::Degraded);
            stand_in.map_or_else(
                || Primary::Unknown(format!("store {} has no quorum", self.me)),
                Primary::Store,
            )
        } else if let Some(store) = announced(tables).filter(|_| is_current) {
            Primary::Store(store)
        } else {
            Primary::Pending
        };
        let nodes = all.iter().filter_map(|it| {
            let row = tables.stores.get(&it.store)?;
            let uuid = row.member.as_ref()?.store_uuid.clone();
            Some(Node { store: it.store, uuid, addresses: row.redis.clone()?, is_up: it.serves() })
        });
        let config = self.regions.context().config.load();
        Topology {
            slots: self.slot_map(tables, &all, &primary, is_cut_off),
            zones: zone_primaries(tables, &all, is_cut_off, is_withdrawn),
            name: config.resp.sentinel_name.clone(),
            lists_zones: config.resp.sentinel_list_zones,
            primary,
            epoch: tables.primary_epoch(),
            nodes: nodes.collect(),
            down_after: self.timeout(),
            is_cut_off,
            is_withdrawn,
            is_stopping: own == Fitness::Stopping,
        }
    }

    /// Publishes this store's addresses. The meta region's leader also replaces the primary and the owners.
    async fn update_metadata(&self, own: &Option<RedisAddresses>) -> Result<(), Error> {
        let (tables, deadline) = (self.namespaces.tables(), Instant::now() + 2 * self.timeout());
        let Some(meta) = self.regions.get(RegionId::META).filter(|it| it.has_quorum()) else {
            return Ok(());
        };
        if tables.stores.get(&self.me).is_some_and(|row| row.redis != *own)
            && meta.problem().is_none()
        {
            let set =
                raft::SetRedisAddresses { store_id: self.me.get().into(), addresses: own.clone() };
            meta.propose(command::Kind::SetRedisAddresses(set), deadline).await?;
            own.iter().for_each(|own| self.warn_of_duplicates(own));
            return Ok(());
        }
        let return_after = self.regions.context().config.load().placement.return_after;
        let next = || {
            let all = meta.is_leader().then(|| self.candidates(&tables))?;
            choice::replacement(&all, announced(&tables), return_after)
        };
        let next_owners = || meta.is_leader().then(|| self.next_owners(&tables)).flatten();
        if next().is_some() || next_owners().is_some() {
            // A leader that was frozen or cut off sees every other store as down.
            meta.barrier(deadline).await?;
            if let Some(owners) = next_owners() {
                self.announce_owners(owners, deadline).await?;
            }
            if let Some(store) = next() {
                self.announce(&tables, store, deadline).await?;
            }
        }
        Ok(())
    }

    fn warn_of_duplicates(&self, own: &RedisAddresses) {
        for (store, row) in self.namespaces.tables().stores.iter().filter(|it| *it.0 != self.me) {
            let pairs = row
                .redis
                .iter()
                .flat_map(|it| [(&own.data, &it.data), (&own.cluster, &it.cluster)]);
            for (address, _) in pairs.filter(|(own, other)| !own.is_empty() && own == other) {
                tracing::warn!(
                    "store {store} also announces {address}, so Redis clients cannot fail over between the two: give each store its own address"
                );
            }
        }
    }

    async fn announce(
        &self,
        tables: &MetaState,
        store: StoreId,
        deadline: Instant,
    ) -> Result<(), Error> {
        let primary =
            raft::RedisPrimary { store_id: store.get().into(), epoch: tables.primary_epoch() + 1 };
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::AnnouncePrimary(primary), deadline)
            .await?;
        tracing::info!(
            store = store.get(),
            epoch = primary.epoch,
            "announced a primary to Redis clients"
        );
        Ok(())
    }

    /// Announces another store. Returns false if none is as good.
    pub(super) async fn fail_over(&self, context: &RequestContext) -> Result<bool, Error> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh(deadline).await?;
            let all = self.candidates(&tables);
            let Some(next) = choice::successor(&all, announced(&tables)) else { return Ok(false) };
            self.announce(&tables, next.store, deadline).await?;
            // The primary would return to the leader, as it does if this fails.
            if let Some(region) = self.leased_region(&tables)
                && let Some(leader) = all.iter().find(|it| it.is_leader)
            {
                let request = raft::MoveLeader { to_store: next.store.get().into() };
                let request = peer_request::Body::MoveLeader(request);
                let _ = self
                    .stores
                    .ask(leader.store, Lane::Control, region, request, MIN_TIMEOUT)
                    .await;
            }
            Ok(true)
        };
        self.gate.run(context, Operation::MovePrimary, work).await.map_err(|failed| failed.error)
    }

    /// Gives the cluster a moment to replace this store, which is stopping, so that its clients find a successor at once.
    pub(crate) async fn await_successor(&self) {
        let until = Instant::now() + MIN_TIMEOUT;
        let is_pending = |tables: &MetaState| {
            (announced(tables) == Some(self.me) || self.is_owner(tables, self.me))
                && choice::successor(&self.candidates(tables), Some(self.me)).is_some()
        };
        while Instant::now() < until && is_pending(&self.namespaces.tables()) {
            sleep(INTERVAL).await;
        }
    }
}
