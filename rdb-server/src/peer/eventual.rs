//! Runs a region's eventual namespaces: accepts, replicates, repairs and garbage-collects writes.
//!
//! - [`writer`] applies client writes and pushes from other stores. [`unreplicated`] rejects those beyond their bound.
//! - [`link`] sends to one other replica, and [`lag`] measures how far behind it is.
//! - [`anti_entropy`] catches up or repairs a replica.
//! - [`maintenance`] runs the periodic work.
//! - [`requests`] serves the other stores, and [`reporting`] describes this replica to them.
//!
//! The decision logic is in [`rdb_region::eventual`].
//!
//! # Invariants
//!
//! - Only the writer task changes eventual data. A mode switch transfers ownership between it and the Raft log
//!   ([`SummaryCell::lock_owner`]).
//! - Only synced data goes to other stores. Senders, reports and anti-entropy read the *durable* state; client
//!   reads see the *written* state.
//! - The mode and epoch come from the region's replicated state, and are checked for every request and every
//!   message from another store.

mod anti_entropy;
mod lag;
mod link;
mod maintenance;
mod others;
mod past_responses;
mod pushes;
mod reporting;
mod requests;
mod sealing;
mod unfit;
mod unreplicated;
mod writer;

use super::corruption::Corruption;
use super::quorum::QuorumWatch;
use crate::config::LiveConfig;
use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use rdb_diagnostics::timeline;
use rdb_proto::policies::Bounds;
use rdb_proto::raft::{self, WriteOp, WriteResult};
use rdb_raft::sleep::Sleep;
use rdb_raft::transport::SharedTransport;
use rdb_region::eventual::tail::{Tail, TailBudget};
use rdb_region::eventual::unreplicated::Arrivals;
use rdb_region::eventual::{EventualState, Reports};
use rdb_region::machine::SummaryCell;
use rdb_region::meta::MetaState;
use rdb_region::state::NamespaceState;
use rdb_request::admission::{AdmissionLimiter, QueueBudgets};
use rdb_request::order::WriteOrder;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::disk_space::DiskLevels;
use rdb_runtime::error::{Ending, Error, Outcome};
use rdb_runtime::{tasks, watch};
use rdb_storage::{Committer, Engine};
use rdb_types::{
    Epoch, Mode, NamespaceId, Policies, Reason, RegionId, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use writer::Job;

/// The capacity of the writer's queue. Client writes are also limited by operations and bytes, and pushes by bytes.
const QUEUE_CAPACITY: usize = 4096;
/// The interval between a sleeping replica's polls, and its maintenance passes while it has work. A replica that answers them counts as responsive.
const ASLEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Sleeping replicas poll at multiples of this, so that a store sends many polls in one write.
const POLL_SLOT_MS: u64 = 250;

/// The policies of namespaces, and their names for log messages. The store keeps it up to date.
#[derive(Default)]
pub struct PolicyTable(RwLock<BTreeMap<NamespaceId, (String, Policies, Bounds)>>);

impl PolicyTable {
    /// Returns a namespace's policies, or the defaults if it is unknown.
    pub fn of(&self, namespace: NamespaceId) -> Policies {
        let table = self.0.read();
        let policies = table.get(&namespace).map(|(_, policies, _)| policies.clone());
        policies.unwrap_or_default()
    }

    /// Returns a namespace's bounds, which are off if it is unknown.
    pub fn bounds_of(&self, namespace: NamespaceId) -> Bounds {
        self.0.read().get(&namespace).map(|(.., bounds)| *bounds).unwrap_or_default()
    }

    /// Returns a namespace's name, or its id if the name is unknown.
    pub fn name_of(&self, namespace: NamespaceId) -> String {
        let table = self.0.read();
        let name = table.get(&namespace).map(|(name, ..)| name.clone());
        name.unwrap_or_else(|| namespace.to_string())
    }

    /// Replaces the table with the current cluster metadata.
    pub fn set(&self, namespaces: BTreeMap<NamespaceId, (String, Policies, Bounds)>) {
        *self.0.write() = namespaces;
    }
}

/// Records metrics for eventual writes, and exposes request metrics for status reports.
pub trait Counters: Send + Sync + 'static {
    /// Client requests per namespace since the store started.
    fn served(&self) -> Vec<raft::ServedRequests>;
    /// The latency histogram of those requests.
    fn latency(&self) -> Vec<raft::LatencyBucket>;
    /// Records the delays between other stores accepting writes and this store applying them.
    fn converged(&self, namespace: NamespaceId, after: &[Duration]);
    /// Counts writes that lost to concurrent ones.
    fn conflicts(&self, namespace: NamespaceId, found: u64);
    /// Counts a timestamp that exceeded the clock skew limit.
    fn record_skewed_timestamp(&self, namespace: NamespaceId);
    /// Counts a repair: replicas that had seen the same writes held different data.
    fn repaired(&self, namespace: NamespaceId);
    /// Counts a replica falling behind the namespace's lag objective.
    fn lag_breached(&self, namespace: NamespaceId, store: StoreId);
}

/// Dependencies of a region's eventual namespaces.
pub struct EventualCore {
    /// This store's id.
    pub me: StoreId,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The thread that makes batches durable.
    pub committer: Committer,
    /// The source of HLC timestamps.
    pub clock: Arc<StoreClock>,
    /// The region's replicated state, which holds modes and epochs.
    pub cell: Arc<SummaryCell>,
    /// The region's membership.
    pub quorum: Arc<QuorumWatch>,
    /// The replica's sleep state.
    pub sleep: Arc<Sleep>,
    /// The disk space level of each store.
    pub disk_levels: Arc<DiskLevels>,
    /// The transport to other stores.
    pub transport: SharedTransport,
    /// The live configuration.
    pub config: LiveConfig,
    /// The policies of each namespace.
    pub policies: Arc<PolicyTable>,
    /// The cluster metadata, for the zones and roles of the replicas.
    pub tables: Arc<ArcSwap<MetaState>>,
    /// Metrics.
    pub counters: Arc<dyn Counters>,
    /// The corruption found in the region's data.
    pub corruption: Arc<Corruption>,
    /// Set when this store must stop.
    pub fatal: tokio::sync::watch::Sender<Option<Ending>>,
    /// The maximum number of queued operations.
    pub max_inflight: usize,
    /// How long request ids are remembered.
    pub request_id_retention: Duration,
    /// The memory for the tails of the store's origin logs.
    pub tail_budget: TailBudget,
    /// The memory for the queues of all regions.
    pub queue_budgets: QueueBudgets,
}

/// An origin's stream that is paused because its timestamps exceed the clock skew limit.
#[derive(Clone, Copy, Debug)]
pub struct Hold {
    /// When the stream was paused.
    pub since: Instant,
    /// How far ahead the timestamp was.
    pub ahead_ms: u64,
    /// Identifies the eventual period. When that period is sealed, the held writes are quarantined and the hold ends.
    last_seal: Epoch,
}

/// States are immutable, so a reader can keep one without copying it.
type States = RwLock<BTreeMap<NamespaceId, Arc<EventualState>>>;

struct Shared {
    core: EventualCore,
    /// The region's id, for messages, and its home, for rows.
    region: RegionId,
    home: RegionId,
    /// The state that readers see.
    written: States,
    /// The state that is synced to disk.
    durable: States,
    /// Counters of written batches and of synced batches.
    batches: watch::Sender<u64>,
    synced: watch::Sender<u64>,
    /// The newest synced entries of this store's origin logs. No other lock is taken while this one is held.
    tail: Mutex<Tail>,
    reports: Mutex<Reports>,
    arrivals: Mutex<BTreeMap<NamespaceId, Arrivals>>,
    /// When `max_unreplicated` rejected the last write of each namespace.
    rejected_at: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// For each origin, the sequence number of the last entry that did not fit on the disk.
    unfit: Mutex<BTreeMap<(NamespaceId, StoreId), u64>>,
    held: Mutex<BTreeMap<(NamespaceId, StoreId), Hold>>,
    sender: mpsc::Sender<Job>,
    write_limiter: AdmissionLimiter,
    /// Limits pushes from other stores, separately from client writes. The sender's window is no bound: a push that
    /// times out and is resent is still queued here.
    push_limiter: AdmissionLimiter,
    waiting_pushes: pushes::WaitingPushes,
    order: WriteOrder,
    /// When a leader that prepares a seal last asked about each namespace.
    seal_asked_at: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// Allows one range comparison at a time for each other replica.
    compare_limiters: Mutex<BTreeMap<StoreId, AdmissionLimiter>>,
    /// The time of the last request from each replica that is syncing a namespace from here.
    syncing: Mutex<BTreeMap<(NamespaceId, StoreId), Instant>>,
    /// The dates that the writer last postponed in each namespace. The keys of those that are due would seem absent.
    postponed: Mutex<BTreeMap<NamespaceId, rdb_region::dates::Due>>,
    started: Instant,
    stop: CancellationToken,
}

/// The eventual namespaces of a region's replica.
#[derive(Clone)]
pub struct Eventual(Arc<Shared>);

/// The serving state of an eventual namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServingState {
    epoch: Epoch,
    /// Whether writes from clients and other replicas are accepted. False while sealing.
    open: bool,
    /// The last seal before this eventual period.
    last_seal: Epoch,
}

impl ServingState {
    /// Derives it from the replicated state. `None` if the namespace is not eventual.
    fn of(state: &NamespaceState) -> Option<ServingState> {
        (state.mode == Mode::Eventual).then_some(ServingState {
            epoch: state.epoch,
            open: state.sealing.is_none(),
            last_seal: state.last_seal(),
        })
    }
}

impl Eventual {
    /// Loads the state from disk and starts the tasks, which run until `stop` is cancelled.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub fn start(core: EventualCore, stop: CancellationToken) -> Result<Eventual, Error> {
        let region = RegionId(core.cell.descriptor().id);
        let home = rdb_region::placement::home(core.cell.descriptor());
        let mut on_disk = EventualState::load_all(home, core.engine.as_ref())?;
        // The persisted clock bound covers only timestamps that this store issued, not those it merged or applied.
        let applied = core.cell.with(|summary| summary.last_timestamp);
        let merged = on_disk.values().map(|state| state.last_timestamp).max();
        core.clock.observe(applied.max(merged.unwrap_or_default()));
        // The Raft log owns the other namespaces, and may change them before handing them over.
        core.cell.with(|summary| {
            let states = &summary.namespaces;
            on_disk.retain(|namespace, _| {
                let state = states.get(namespace);
                state.is_some_and(|state| state.mode == Mode::Eventual)
            });
        });
        let on_disk: BTreeMap<NamespaceId, Arc<EventualState>> =
            on_disk.into_iter().map(|(namespace, state)| (namespace, Arc::new(state))).collect();
        let write_limiter = AdmissionLimiter::within(core.max_inflight, &core.queue_budgets.writes);
        let push_limiter = AdmissionLimiter::within(QUEUE_CAPACITY, &core.queue_budgets.pushes);
        let (sender, inbox) = mpsc::channel(QUEUE_CAPACITY + write_limiter.max_permits());
        let tail = Mutex::new(Tail::new(core.tail_budget.clone()));
        let shared = Arc::new(Shared {
            core,
            region,
            home,
            written: RwLock::new(on_disk.clone()),
            durable: RwLock::new(on_disk),
            batches: watch::channel(0).0,
            synced: watch::channel(0).0,
            tail,
            reports: Mutex::default(),
            arrivals: Mutex::default(),
            rejected_at: Mutex::default(),
            unfit: Mutex::default(),
            held: Mutex::default(),
            sender,
            write_limiter,
            push_limiter,
            waiting_pushes: Default::default(),
            order: WriteOrder::default(),
            seal_asked_at: Mutex::default(),
            compare_limiters: Mutex::default(),
            syncing: Mutex::default(),
            postponed: Mutex::default(),
            started: Instant::now(),
            stop,
        });
        tasks::spawn_vital(writer::run(shared.clone(), inbox));
        tasks::spawn_vital(maintenance::run(shared.clone()));
        Ok(Eventual(shared))
    }

    /// Writes operations of one namespace and returns a result for each, once the namespace's durability policy is met.
    /// An `Err` applies to all of them.
    pub async fn write(
        &self,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let bytes = ops.iter().map(|op| op.key.len() + op.value.len() + 64).sum();
        let namespace = NamespaceId(ops.first().map_or(0, |op| op.namespace_id));
        let permit = self.0.write_limiter.take_for(namespace, ops.len(), bytes);
        // The overload is local: each store has its own queue.
        let permit = permit.map_err(Error::of_this_store)?;
        let (reply, answer) = timeline::channel();
        let entries = ops.iter().map(rdb_region::eventual::applier::max_entries).sum();
        let job = Job::Writes { ops, entries, reply, _permit: permit };
        let sent = self.0.sender.try_send(job);
        sent.map_err(|_| overloaded().outcome(Outcome::NotApplied))?;
        match tokio::time::timeout_at(deadline, answer.receive()).await {
            Ok(result) => result.unwrap_or_else(|| {
                Err(Error::new(Reason::OutcomeUnknown, "this store is shutting down")
                    .with("region", self.0.region)
                    .outcome(Outcome::Unknown))
            }),
            Err(_) => Err(Error::new(
                Reason::DeadlineExceeded,
                format!(
                    "the deadline passed while the write was in flight; {}",
                    Outcome::Unknown.clause("it")
                ),
            )
            .outcome(Outcome::Unknown)),
        }
    }

    /// The order of the replica's writes, in both modes.
    pub(super) fn order(&self) -> &WriteOrder {
        &self.0.order
    }

    /// Lets the sweep catch up while a leader prepares a seal, which a busy writer of large collections would otherwise block.
    pub(super) async fn await_sweep(&self, ops: &[rdb_proto::raft::WriteOp], deadline: Instant) {
        let Some(op) =
            ops.iter().find(|it| it.kind() == rdb_proto::raft::write_op::Kind::Collections)
        else {
            return;
        };
        let (namespace, now) = (NamespaceId(op.namespace_id), Instant::now());
        let until = now + deadline.saturating_duration_since(now) / 2;
        while sealing::is_being_prepared(&self.0, namespace)
            && self.state(namespace).unswept_rows > super::switch::DRAINED_WRITES
            && Instant::now() < until
        {
            // The seal needs a moment at which every replica has swept.
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    /// The number of queued client operations.
    pub fn waiting(&self) -> usize {
        self.0.write_limiter.waiting()
    }

    /// The state of a namespace that readers see.
    pub fn state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.0.state(namespace)
    }

    /// The version vector of the writes that are readable here.
    pub fn vector(&self, namespace: NamespaceId) -> VersionVector {
        self.0.state(namespace).vector.clone()
    }

    /// Waits until the dates that are due have been postponed.
    pub(crate) async fn await_dates(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.0.await_dates(namespace, deadline).await
    }

    /// The timestamp against which local reads check expiry.
    pub(crate) fn read_timestamp(&self) -> Timestamp {
        Timestamp::pack(self.0.core.clock.next_timestamp_ms(), 0, self.0.core.me)
    }

    /// Subscribes to a counter that increases whenever a batch becomes readable.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.batches.subscribe()
    }

    /// An upper bound on the age of the local data. `None` if some replica has not reported. Wakes the replica, to improve
    /// the next result.
    pub fn staleness(&self, namespace: NamespaceId) -> Option<Duration> {
        self.0.core.sleep.wake();
        self.last_staleness(namespace)
    }

    /// Like [`Self::staleness`], but lets the replica sleep.
    pub(crate) fn last_staleness(&self, namespace: NamespaceId) -> Option<Duration> {
        let others = self.0.other_replicas();
        let reports = self.0.reports.lock();
        reports.staleness(namespace, &others, Instant::now())
    }

    /// Like [`Self::last_staleness`], for the writes of `stores` only. A learner may still be joining, so it counts only once
    /// it has reported.
    pub(crate) fn lag_behind(&self, namespace: NamespaceId, stores: &[u32]) -> Option<Duration> {
        let (mut others, voters) = (self.0.other_replicas(), self.0.core.quorum.voters());
        let (reports, now) = (self.0.reports.lock(), Instant::now());
        let has_reported =
            |store: StoreId| reports.staleness(namespace, &[store].into(), now).is_some();
        others.retain(|it| {
            stores.contains(&it.get().into()) && (voters.contains(it) || has_reported(*it))
        });
        reports.staleness(namespace, &others, now)
    }

    /// Whether, in every namespace, this replica has caught up with the replicas that it can reach.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.0.served().into_keys().all(|namespace| {
            let is_complete = self.0.state(namespace).partial.is_empty();
            is_complete && self.0.reports.lock().has_caught_up(namespace, Instant::now())
        })
    }

    /// Streams from other stores that are paused because of skewed timestamps.
    pub fn held(&self) -> BTreeMap<(NamespaceId, StoreId), Hold> {
        self.0.held.lock().clone()
    }
}

impl Shared {
    /// The region's eventual namespaces, according to its replicated state.
    fn served(&self) -> BTreeMap<NamespaceId, ServingState> {
        self.core.cell.with(|summary| {
            if summary.resync_reason.is_some() {
                return BTreeMap::new();
            }
            summary
                .namespaces
                .iter()
                .filter(|(namespace, _)| !summary.replacing.contains(namespace))
                .filter_map(|(namespace, state)| Some((*namespace, ServingState::of(state)?)))
                .collect()
        })
    }

    /// The serving state of a namespace. `None` if it is not eventual, or not known yet.
    fn serving_state(&self, namespace: NamespaceId) -> Option<ServingState> {
        self.core.cell.with(|summary| {
            if summary.resync_reason.is_some() || summary.replacing.contains(&namespace) {
                return None;
            }
            ServingState::of(summary.namespaces.get(&namespace)?)
        })
    }

    /// The namespace's name, for log messages.
    fn name_of(&self, namespace: NamespaceId) -> String {
        self.core.policies.name_of(namespace)
    }

    /// The state of a namespace that readers see.
    fn state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.load_state(&self.written, namespace)
    }

    /// The state of a namespace that is synced to disk.
    fn durable_state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.load_state(&self.durable, namespace)
    }

    /// Like [`Shared::durable_state`], for the eventual period of `served`. Returns `None` if that period has been
    /// sealed: the remaining state row does not describe the data, and would look like corruption when compared with
    /// another replica's report.
    fn durable_in(
        &self,
        served: ServingState,
        namespace: NamespaceId,
    ) -> Option<Arc<EventualState>> {
        let state = self.durable_state(namespace);
        (state.last_seal == served.last_seal).then_some(state)
    }

    /// Returns the cached state if it belongs to the current eventual period. Otherwise reloads it: the Raft log has
    /// changed its row, which is as durable as the log.
    fn load_state(&self, states: &States, namespace: NamespaceId) -> Arc<EventualState> {
        let last_seal = self.core.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace)?;
            (state.mode == Mode::Eventual).then(|| state.last_seal())
        });
        if let (Some(cached), Some(last_seal)) = (states.read().get(&namespace), last_seal)
            && cached.last_seal == last_seal
        {
            return cached.clone();
        }
        match EventualState::load(self.home, namespace, self.core.engine.as_ref()) {
            Ok(state) => {
                let state = Arc::new(state);
                if last_seal == Some(state.last_seal) {
                    let mut states = states.write();
                    let cached = states.entry(namespace).or_insert_with(|| state.clone());
                    // Keeps the entry if another thread has already reloaded it, because it may have advanced since.
                    if cached.last_seal != state.last_seal {
                        cached.clone_from(&state);
                    }
                    return cached.clone();
                }
                state
            }
            Err(error) => {
                let why = format!("namespace {namespace} cannot be read: {error}");
                let _ = self.core.fatal.send(Some(why.into()));
                Arc::default()
            }
        }
    }

    /// Frees the in-memory state of deleted namespaces. Applying the deletion removed their rows.
    fn evict_dropped(&self) {
        let mut dropped_ids: BTreeSet<NamespaceId> = self.written.read().keys().copied().collect();
        dropped_ids.extend(self.durable.read().keys());
        self.core.cell.with(|summary| {
            dropped_ids
                .retain(|it| summary.dropped.contains_key(it) || summary.splits.contains_key(it));
        });
        for namespace in dropped_ids {
            self.written.write().remove(&namespace);
            self.durable.write().remove(&namespace);
            self.reports.lock().drop_namespace(namespace);
            self.arrivals.lock().remove(&namespace);
            self.rejected_at.lock().remove(&namespace);
            self.unfit.lock().retain(|(id, _), _| *id != namespace);
        }
        self.held.lock().retain(|(id, _), hold| {
            let served = self.serving_state(*id);
            served.is_some_and(|served| served.last_seal == hold.last_seal)
        });
    }

    /// Notes that a replica is syncing a namespace from this one.
    fn record_sync_request(&self, namespace: NamespaceId, to: StoreId) {
        self.syncing.lock().insert((namespace, to), Instant::now());
    }

    /// The other replicas, including learners.
    fn other_replicas(&self) -> BTreeSet<StoreId> {
        let mut replicas = self.core.quorum.replicas();
        replicas.remove(&self.core.me);
        replicas
    }

    /// Returns the applied index, and the other replicas as of that index. They are `None` until this replica has
    /// applied an entry that makes it a member, because an empty set would wrongly allow garbage collection.
    fn applied(&self) -> (u64, Option<BTreeSet<StoreId>>) {
        let (index, mut replicas) =
            self.core.cell.with(|summary| (summary.applied_index, summary.members().all));
        let is_member = replicas.remove(&self.core.me);
        (index, is_member.then_some(replicas))
    }

    /// Queues a job for the writer and waits for its result.
    async fn do_job<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Job,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.sender.send(job(reply)).await.map_err(|_| shutting_down())?;
        answer.await.unwrap_or_else(|_| Err(shutting_down()))
    }
}

fn shutting_down() -> Error {
    Error::new(Reason::NotReady, "this store is shutting down")
}

fn overloaded() -> Error {
    Error::new(Reason::Overloaded, "too many requests are queued in this region; slow down")
        .with("limit", QUEUE_CAPACITY)
        .of_this_store()
}
