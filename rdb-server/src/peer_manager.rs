//! Maps region ids to this store's peers, manages their lifecycle, and dispatches requests from other stores.

mod budgets;
mod heartbeats;
mod replicas;
pub(crate) mod watches;

use crate::cluster::Cluster;
use crate::cluster::bootstrap::declared_namespaces;
use crate::peer::resync::{Sources, Topology};
use crate::peer::{Peer, PeerContext};
use crate::reload::Reloader;
use crate::scrub::{self, Scrubs};
use crate::security::Security;
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use rdb_diagnostics::slow_log::SlowLog;
use rdb_diagnostics::usage::Usage;
use rdb_proto::raft::{self, peer_request, peer_response};
use rdb_raft::contacts::Contacts;
use rdb_raft::transport::PeerHandler;
use rdb_redis_server::clients::Clients;
use rdb_redis_server::pubsub::Hub;
use rdb_region::meta::MetaState;
use rdb_region::modes::mismatch::Mismatches;
use rdb_region::modes::since::SwitchTimes;
use rdb_request::client_buffers::budget_for;
use rdb_runtime::clock::SkewState;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::host::{DiskWatch, Process, memory_limit_bytes};
use rdb_runtime::{disk_space, watch};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::time::Instant;
use watches::Watches;

/// See [`PeerManager::is_silent`].
const SILENCE: Duration = Duration::from_secs(3);

/// This store's identity, as reported in its status.
#[derive(Clone, Debug, Default)]
pub struct StoreFacts {
    /// Id, disk, address.
    pub member: raft::Member,
    /// The address of the HTTP port.
    pub http_address: String,
}

/// Serves Redis jobs, backups and forwarded requests, which run above the peers. Returns `None` once the store is stopping.
type Dispatch = dyn Fn(StoreId, peer_request::Body, Duration) -> Option<Answer> + Send + Sync;
type Answer = BoxFuture<'static, Result<peer_response::Body, Error>>;

/// All peers of this store.
pub struct PeerManager {
    context: PeerContext,
    this: Weak<PeerManager>,
    peers: ArcSwap<BTreeMap<RegionId, Arc<Peer>>>,
    /// The metadata at the shutdown. Without it, the store would answer its last requests as one without auth.
    last_tables: OnceLock<Arc<MetaState>>,
    /// Counts the changes of `peers`.
    changes: watch::Sender<u64>,
    opening: Mutex<BTreeSet<RegionId>>,
    sources: Arc<Sources>,
    contacts: Arc<Contacts>,
    cluster: Arc<Cluster>,
    facts: StoreFacts,
    reloader: Arc<Reloader>,
    mismatches: Mutex<Mismatches>,
    switches: Mutex<SwitchTimes>,
    disk: DiskWatch,
    memory_limit_bytes: Option<u64>,
    watches: Watches,
    hub: Arc<Hub>,
    clients: Arc<Clients>,
    slow_log: SlowLog,
    usage: Usage,
    services: OnceLock<Box<Dispatch>>,
    /// Set once this store sends heartbeats.
    echo_clock: OnceLock<heartbeats::EchoClock>,
    scrubs: Arc<Scrubs>,
    security: Arc<Security>,
    started: Instant,
}

impl PeerManager {
    /// Creates a manager with no peers.
    pub fn new(
        context: PeerContext,
        cluster: Arc<Cluster>,
        facts: StoreFacts,
        reloader: Arc<Reloader>,
    ) -> Arc<PeerManager> {
        let (contacts, memory_limit_bytes) = (context.contacts.clone(), memory_limit_bytes());
        Arc::new_cyclic(|this: &Weak<PeerManager>| PeerManager {
            context,
            this: this.clone(),
            changes: watch::channel(0).0,
            opening: Mutex::default(),
            sources: Arc::new(Sources::new(this.clone())),
            peers: ArcSwap::default(),
            last_tables: OnceLock::new(),
            hub: Arc::new(Hub::new(contacts.clone(), budget_for(memory_limit_bytes))),
            clients: Arc::default(),
            slow_log: SlowLog::default(),
            usage: Usage::new(Instant::now()),
            contacts,
            cluster,
            facts,
            reloader,
            mismatches: Mutex::default(),
            switches: Mutex::default(),
            disk: DiskWatch::default(),
            memory_limit_bytes,
            watches: Watches::default(),
            services: OnceLock::new(),
            echo_clock: OnceLock::new(),
            scrubs: Arc::default(),
            security: Arc::default(),
            started: Instant::now(),
        })
    }

    /// The watches that this store serves.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// This store's part of pub/sub.
    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    /// This store's Redis connections.
    pub(crate) fn clients(&self) -> &Arc<Clients> {
        &self.clients
    }

    /// This store's slow requests.
    pub(crate) fn slow_log(&self) -> &SlowLog {
        &self.slow_log
    }

    /// This store's recent operations.
    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Sets the handler of the requests that need a service. Only the first call has an effect.
    pub(crate) fn dispatch_to(&self, handler: Box<Dispatch>) {
        self.services.get_or_init(|| handler);
    }

    /// This store's certificates.
    pub(crate) fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// This store's scrubs.
    pub(crate) fn scrubs(&self) -> &Arc<Scrubs> {
        &self.scrubs
    }

    /// Runs the background scrub of all peers. Never returns.
    pub(crate) async fn scrub_in_background(self: Arc<Self>) {
        let (scrubs, context, peers) = (&self.scrubs, &self.context, || self.peers());
        futures::join!(
            scrub::run_in_background(scrubs, context, peers),
            scrub::recheck_disk_errors(scrubs, context, peers)
        );
    }

    /// The first corruption that was found in each region.
    pub(crate) fn corruption(&self) -> BTreeMap<u64, String> {
        let peers = self.peers.load();
        peers.iter().filter_map(|(id, peer)| Some((id.0, peer.corruption().first()?))).collect()
    }

    /// Why this store would give a leadership away.
    fn impairment(&self) -> Option<&'static str> {
        let context = &self.context;
        let all = [
            (context.is_stopping.load(Ordering::Acquire), "is shutting down"),
            (context.disk_health.state().is_slow, "has a slow disk"),
            (context.disk_levels.local() != disk_space::Level::Normal, "has a full disk"),
            (context.clock.excess_skew().is_some(), "has a skewed clock"),
            (!matches!(context.clock.skew_state(), SkewState::Fine), "has an unconfirmed clock"),
        ];
        all.into_iter().find(|(applies, _)| *applies).map(|(_, text)| text)
    }

    fn silent_stores(&self) -> Vec<u32> {
        let tables = self.tables();
        tables.stores.keys().filter(|it| self.is_silent(**it)).map(|it| it.get().into()).collect()
    }

    fn lagging_regions(&self) -> Vec<u64> {
        let peers = self.peers.load();
        let lagging = peers.iter().filter(|(_, it)| it.is_resyncing() || it.behind().is_some());
        lagging.map(|(id, _)| id.0).collect()
    }

    /// The context shared by all peers.
    pub fn context(&self) -> &PeerContext {
        &self.context
    }

    /// Time since the last contact with a store, or this store's uptime if there has been none.
    pub(crate) fn contact_age(&self, store: StoreId) -> Duration {
        let age = self.contacts.age(store);
        age.unwrap_or_else(|| self.started.elapsed())
    }

    /// Whether another store has not been heard from lately. Stores probe each other every second.
    pub(crate) fn is_silent(&self, store: StoreId) -> bool {
        store != self.context.me && self.contact_age(store) > SILENCE
    }

    /// Time since this store started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Samples disk usage for [`PeerManager::status`], whose callers must not block. Blocks on disk I/O.
    pub(crate) fn sample_disk(&self) {
        self.disk.look(self.context.engine.as_ref());
    }

    /// This store's status.
    pub fn status(&self) -> raft::StoreStatus {
        self.status_of(&[])
    }

    /// Like [`PeerManager::status`], with the reports of only these regions, unless there are none.
    fn status_of(&self, regions: &[u64]) -> raft::StoreStatus {
        let mut peers = self.peers();
        peers.retain(|peer| regions.is_empty() || regions.contains(&peer.id().0));
        let disk = self.disk.last();
        let disk = disk.map(|disk| raft::DiskStatus {
            reserve_bytes: disk_space::kept_bytes(self.context.reserve_bytes, disk.total_bytes),
            held_bytes: self.context.reserve.held_bytes(),
            room: self.context.disk_levels.local().to_wire(),
            stalled: self.context.disk_levels.stalled(),
            ..disk
        });
        // A store without a disk is embedded in another process, so the process's resource usage is not its own.
        let process = disk.map(|_| Process::now()).unwrap_or_default();
        let in_flight = self.switches().in_flight(Instant::now()).into_iter();
        let switches = in_flight.map(|(id, since)| raft::SwitchUnderWay {
            namespace_id: id.0,
            for_ms: since.as_millis() as u64,
        });
        let round_trips = self.context.contacts.round_trips().into_iter();
        let round_trips =
            round_trips.map(|(store, time)| (u32::from(store.get()), time.as_micros() as u64));
        let contact_ages = self.cluster.others().into_iter().filter_map(|store| {
            let age = self.contacts.age(store)?;
            Some((u32::from(store.get()), age.as_millis() as u64))
        });
        let disk_state = self.context.disk_health.state();
        let auth_enabled = self.tables().auth.row.enabled;
        let config = self.context.config.load();
        let directives = config.database_directives();
        let databases = (!directives.is_empty())
            .then(|| crate::namespace::databases(&config, self.context.me, &self.tables()));
        raft::StoreStatus {
            directives,
            databases: databases.flatten().unwrap_or_default().into_values().collect(),
            declared_databases: Some(crate::namespace::declared_databases(
                &config,
                self.context.me,
            )),
            usage: None,
            security: Some(self.security.status(&config, auth_enabled)),
            contact_age_ms: contact_ages.collect(),
            round_trip_us: round_trips.collect(),
            member: Some(self.facts.member.clone()),
            regions: peers
                .iter()
                .map(|peer| raft::RegionReport { is_new: self.is_new(peer), ..peer.report() })
                .collect(),
            opening_regions: self.opening.lock().iter().map(|region| region.0).collect(),
            zone: self.zone(),
            snapshot_lacks_space: self.sources.lacks_space(),
            slow_disk_ms: if disk_state.is_slow { disk_state.delay.as_millis() as u64 } else { 0 },
            is_withdrawn: disk_state.is_withdrawn(),
            is_stopping: self.context.is_stopping.load(Ordering::Acquire),
            rebuild_obstacle: self.context.rebuild_obstacle.lock().clone(),
            declared: self.declared(),
            version: crate::version::VERSION.to_owned(),
            uptime_ms: self.started.elapsed().as_millis() as u64,
            http_address: self.facts.http_address.clone(),
            clock: Some(self.clock_status()),
            mismatches: self.mismatches().to_wire(),
            disk,
            resident_bytes: process.resident_bytes.unwrap_or(0),
            memory_limit_bytes: disk.and(self.memory_limit_bytes),
            cpu_time_ms: process.cpu_seconds.map(|seconds| (seconds * 1000.0).round() as u64),
            switches: switches.collect(),
            served: self.context.counters.served(),
            latency: self.context.counters.latency(),
        }
    }

    /// The mode mismatches that this store tracks. Hold the lock only briefly.
    pub fn mismatches(&self) -> MutexGuard<'_, Mismatches> {
        self.mismatches.lock()
    }

    /// The mode switches in progress and their start times. Hold the lock only briefly.
    pub fn switches(&self) -> MutexGuard<'_, SwitchTimes> {
        self.switches.lock()
    }

    fn clock_status(&self) -> raft::ClockStatus {
        let clock = &self.context.clock;
        let skew_state = clock.skew_state();
        raft::ClockStatus {
            off: matches!(skew_state, SkewState::Skewed(_)),
            unconfirmed: matches!(skew_state, SkewState::Unconfirmed(_)),
            skew_ms: clock.skew().map(|skew| skew.0),
            hybrid_unix_ms: clock.hybrid_ms(),
            lead_ms: clock.lead().0,
        }
    }

    /// The namespaces declared in the current configuration.
    pub fn declared(&self) -> Vec<raft::DeclaredNamespace> {
        declared_namespaces(&self.context.config.load())
    }

    /// The configured zone, or else the previous one: a forgotten flag must not move replicas.
    pub(crate) fn zone(&self) -> String {
        let configured = self.context.config.load().store.zone.clone();
        configured.unwrap_or_else(|| self.tables().zone(self.context.me).to_owned())
    }

    /// This store's entry for the store table.
    pub fn facts(&self) -> &StoreFacts {
        &self.facts
    }

    /// Transfers leadership of all regions that this store leads, so that its shutdown causes no election.
    pub async fn hand_over(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        for peer in self.peers() {
            if let Err(error) = peer.transfer_leader(None).await {
                tracing::warn!(region = peer.id().0, %error, "could not transfer leadership");
            }
        }
        while Instant::now() < deadline && self.leads_others() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // Answer accepted requests before the streams close.
        while Instant::now() < deadline && self.peers().iter().any(|peer| peer.waiting() > 0) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    /// Whether this store leads a region that has other voters.
    pub(crate) fn leads_others(&self) -> bool {
        self.peers().iter().any(|it| it.quorum().is_leader() && it.quorum().voters().len() > 1)
    }

    /// Stops all peers.
    pub async fn shutdown(&self) {
        self.watches.close();
        // Stop them concurrently, so that a peer blocked on the disk does not delay the others.
        let peers = self.peers();
        futures::future::join_all(peers.iter().map(|peer| peer.shutdown())).await;
        self.last_tables.get_or_init(|| self.tables());
        self.peers.store(Arc::default());
    }
}

impl Topology for PeerManager {
    fn sources(&self, region: RegionId) -> Vec<StoreId> {
        let (tables, context) = (self.tables(), self.context());
        let mut stores = Vec::from_iter(context.cluster.others());
        if tables.plans.get(&region).is_some_and(|plan| !plan.is_splitting) {
            let holders = tables.holders(region);
            stores.retain(|store| holders.contains(store));
            let is_far = |store| tables.zone(store) != tables.zone(context.me);
            stores.sort_by_key(|store| (self.is_silent(*store), is_far(*store)));
        }
        stores
    }

    fn move_rate(&self) -> u64 {
        self.context.config.load().placement.move_rate.as_bytes()
    }
}

impl PeerHandler for PeerManager {
    fn handle(
        &self,
        from: StoreId,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        match from == self.context.me {
            true => self.contacts.record_answer(from, Instant::now()),
            false => self.contacts.record_contact(from),
        }
        // Also for a removed store, which learns of its removal from the roster.
        if let peer_request::Body::ClockReading(body) = request {
            let clock = self.context.clock.report();
            let mut reading = raft::ClockReading {
                unix_ms: clock.unix_ms,
                wall_unix_ms: clock.wall_unix_ms,
                lead_ms: clock.lead_ms,
                advanced_ms: self.context.clock.advanced_ms(),
                disk_level: self.context.disk_levels.local().to_wire(),
                roster: self.cluster.roster_after(body.roster_revision),
                moved: self.cluster.moved(),
                disk_delay_ms: 0,
                is_withdrawn: self.context.disk_health.withdrawn().is_some(),
                corrupt_regions: self.corruption().into_keys().collect(),
                impairment: self.impairment().unwrap_or_default().to_owned(),
                uptime_ms: self.uptime().as_millis() as u64,
                lagging_regions: self.lagging_regions(),
                silent_stores: self.silent_stores(),
            };
            let measured = self.this.upgrade().filter(|_| body.measures_disk);
            return Box::pin(async move {
                if let Some(this) = measured {
                    let delay = crate::store::disk_delay::measure(&this).await;
                    reading.disk_delay_ms =
                        delay.map_or(u64::MAX, |it| it.as_millis().max(1) as u64);
                }
                Ok(peer_response::Body::ClockReading(reading))
            });
        }
        if let Some(error) = self.cluster.removal(from) {
            return Box::pin(async move { Err(error) });
        }
        if let peer_request::Body::Status(body) = &request {
            if body.awaits_commits {
                let relaxed = std::sync::atomic::Ordering::Relaxed;
                self.peers().iter().for_each(|peer| peer.is_awaited.store(true, relaxed));
            }
            let usage = body.usage_of.map(|namespace| self.usage.report(namespace, Instant::now()));
            let mut status = raft::StoreStatus { usage, ..self.status_of(&body.regions) };
            if body.brief {
                abridge(&mut status);
            }
            return Box::pin(async move { Ok(peer_response::Body::Status(status)) });
        }
        if let peer_request::Body::StoreHeartbeat(heartbeat) = &request {
            let reply = self.answer_heartbeat(from, heartbeat);
            return Box::pin(async move { Ok(peer_response::Body::StoreHeartbeat(reply)) });
        }
        if let peer_request::Body::Relay(relay) = request {
            let reply = self.hub.receive(from, relay);
            return Box::pin(async move { Ok(peer_response::Body::Relay(reply)) });
        }
        if let peer_request::Body::ListClients(body) = &request {
            let (clients, body) = (self.clients.clone(), body.clone());
            return Box::pin(async move {
                Ok(peer_response::Body::ListClients(clients.serve(&body).await))
            });
        }
        if let peer_request::Body::SlowLog(body) = &request {
            if body.reset {
                self.slow_log.clear();
            }
            let reply = raft::SlowLogReply { requests: self.slow_log.requests() };
            return Box::pin(async move { Ok(peer_response::Body::SlowLog(reply)) });
        }
        if let peer_request::Body::SyncEvents(request) = request {
            let reply = self.context.events.answer(request);
            return Box::pin(async move { Ok(peer_response::Body::SyncEvents(reply)) });
        }
        if let peer_request::Body::LogLevel(body) = &request {
            let levels = self.reloader.set_log_level(&body.level);
            let reply = levels.map(|(before, level)| raft::LogLevelReply { before, level });
            return Box::pin(async move { reply.map(peer_response::Body::LogLevel) });
        }
        if let peer_request::Body::RunJobs(_)
        | peer_request::Body::SyncWaiters(_)
        | peer_request::Body::HoldWrites(_)
        | peer_request::Body::Backup(_)
        | peer_request::Body::Load(_)
        | peer_request::Body::Scrub(_)
        | peer_request::Body::StoreReport(_)
        | peer_request::Body::ShareCaches(_)
        | peer_request::Body::ProbeFitness(_)
        | peer_request::Body::CacheReads(_)
        | peer_request::Body::SyncSettings(_)
        | peer_request::Body::Forward(_)
        | peer_request::Body::NextPiece(_) = request
        {
            let not_ready = async { Err(Error::joining().outcome(Outcome::NotApplied)) };
            let answer = self.services.get().and_then(|handler| handler(from, request, timeout));
            return answer.unwrap_or_else(|| Box::pin(not_ready));
        }
        self.dispatch(from, region, request, timeout)
    }
}

/// Removes what a brief status leaves out.
fn abridge(status: &mut raft::StoreStatus) {
    (status.served, status.latency) = (Vec::new(), Vec::new());
    for report in status.regions.iter_mut().flat_map(|region| &mut region.namespaces) {
        (report.vector, report.written, report.skipped) = (Vec::new(), Vec::new(), Vec::new());
        (report.fences, report.checkpoint) = (Vec::new(), None);
        // An archive needs to know that its source lags.
        report.lags.retain(|it| it.writes > 0);
    }
}
