//! Runs a region's eventual namespaces: accepts, replicates, repairs and garbage-collects writes.
//!
//! - [`writer`] applies client writes and pushes from other stores.
//! - [`link`] sends to one other replica, and [`lag`] measures how far behind it is.
//! - [`anti_entropy`] catches up or repairs a replica.
//! - [`maintenance`] runs the periodic work.
//!
//! The decision logic is in [`rdb_region::eventual`].
//!
//! # Invariants
//!
//! - Only the writer task changes eventual data. A mode switch transfers ownership between it and the Raft log
//!   ([`SummaryCell::own`]).
//! - Only synced data goes to other stores. Senders, reports and anti-entropy read the *durable* state; client
//!   reads see the *written* state.
//! - The mode and epoch come from the region's replicated state, and are checked for every request and every
//!   message from another store.

mod anti_entropy;
mod lag;
mod link;
mod maintenance;
mod past_responses;
mod sealing;
mod writer;

use super::admission::AdmissionLimiter;
use super::corruption::Corruption;
use super::quorum::QuorumWatch;
use crate::config::LiveConfig;
use parking_lot::{Mutex, RwLock};
use prost::Message;
use rdb_proto::convert::{skipped, skipped_to_wire, vector, vector_to_wire};
use rdb_proto::raft::{self, RegionDescriptor, WriteOp, WriteResult};
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::SharedTransport;
use rdb_region::checkpoint::Checkpoint;
use rdb_region::eventual::{EventualState, Report, Reports, conflicts, listing::listed};
use rdb_region::machine::SummaryCell;
use rdb_region::state::NamespaceState;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::disk_space::DiskLevels;
use rdb_runtime::error::{Ending, Error, Outcome};
use rdb_runtime::tasks;
use rdb_runtime::watch;
use rdb_storage::{Committer, Engine};
use rdb_types::{
    Digest, Epoch, Mode, NamespaceId, Policies, Reason, RegionId, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use writer::Job;

/// Jobs that may wait; those of clients are bounded by operations and bytes, too, and pushes by bytes.
const INBOX: usize = 4096;
/// Bytes of rows in one page of the conflict log, at most one row more.
const CONFLICT_PAGE_BYTES: usize = 256 << 10;
/// Rows that are looked at for one page.
const CONFLICT_PAGE_ROWS: usize = 4096;

/// The policies of namespaces, and their names for the log, kept up to date by the store.
#[derive(Default)]
pub struct PolicyTable(RwLock<BTreeMap<NamespaceId, (String, Policies)>>);

impl PolicyTable {
    /// Those of a namespace; the defaults where none are known.
    pub fn of(&self, namespace: NamespaceId) -> Policies {
        let known = self.0.read();
        let policies = known.get(&namespace).map(|(_, policies)| policies.clone());
        policies.unwrap_or_default()
    }

    /// What people call a namespace; its id where no name is known.
    pub fn name_of(&self, namespace: NamespaceId) -> String {
        let known = self.0.read();
        let name = known.get(&namespace).map(|(name, _)| name.clone());
        name.unwrap_or_else(|| namespace.to_string())
    }

    /// Takes up what the cluster's tables say.
    pub fn set(&self, namespaces: BTreeMap<NamespaceId, (String, Policies)>) {
        *self.0.write() = namespaces;
    }
}

/// What happens to eventual writes, for whoever counts; and what was counted, for who asks.
pub trait Counters: Send + Sync + 'static {
    /// What clients asked of each namespace since the start.
    fn served(&self) -> Vec<raft::ServedRequests>;
    /// How long those requests took.
    fn latency(&self) -> Vec<raft::LatencyBucket>;
    /// Writes of other stores were applied here so long after they were accepted.
    fn converged(&self, namespace: NamespaceId, after: &[Duration]);
    /// Writes lost to concurrent ones.
    fn conflicts(&self, namespace: NamespaceId, found: u64);
    /// A stamp was further ahead than any clock may be.
    fn wild_stamp(&self, namespace: NamespaceId);
    /// Replicas that had seen the same writes held different data.
    fn repaired(&self, namespace: NamespaceId);
    /// A replica is further behind than the namespace's objective.
    fn lag_breached(&self, namespace: NamespaceId, store: StoreId);
}

/// Dependencies of a region's eventual namespaces.
pub struct EventualCore {
    /// This store.
    pub me: StoreId,
    /// Range and id of the region.
    pub descriptor: RegionDescriptor,
    /// The disk.
    pub engine: Arc<dyn Engine>,
    /// Who writes it.
    pub committer: Committer,
    /// Where stamps come from.
    pub clock: Arc<StoreClock>,
    /// What the region's log says: modes and epochs.
    pub cell: Arc<SummaryCell>,
    /// Who the other replicas are.
    pub quorum: Arc<QuorumWatch>,
    /// How the stores are off for room.
    pub disk_levels: Arc<DiskLevels>,
    /// The way to them.
    pub transport: SharedTransport,
    /// The configuration in force.
    pub config: LiveConfig,
    /// Policies of namespaces.
    pub policies: Arc<PolicyTable>,
    /// Who counts.
    pub counters: Arc<dyn Counters>,
    /// What is known to be damaged of the region's data.
    pub damage: Arc<Corruption>,
    /// Told when this store may not go on.
    pub fatal: tokio::sync::watch::Sender<Option<Ending>>,
    /// Operations that may wait.
    pub max_inflight: usize,
    /// How long request ids are remembered.
    pub request_id_retention: Duration,
}

/// An origin's stream that is paused because its timestamps exceed the clock skew limit.
#[derive(Clone, Copy, Debug)]
pub struct Hold {
    /// Since when.
    pub since: Instant,
    /// How far the stamp was ahead.
    pub ahead_ms: u64,
    /// In which eventual time: what was held when that was sealed is set aside, and does not wait any more.
    last_seal: Epoch,
}

/// Never changed in place: whoever looks at a state keeps it without a copy.
type States = RwLock<BTreeMap<NamespaceId, Arc<EventualState>>>;

struct Shared {
    core: EventualCore,
    region: RegionId,
    /// True of what readers see.
    written: States,
    /// True of what is on disk for good.
    durable: States,
    /// Batches written, and batches synced.
    batches: watch::Sender<u64>,
    synced: watch::Sender<u64>,
    reports: Mutex<Reports>,
    held: Mutex<BTreeMap<(NamespaceId, StoreId), Hold>>,
    sender: mpsc::Sender<Job>,
    load: AdmissionLimiter,
    /// What other stores have pushed, apart from what clients wait for. A sender's window does not bound it: a push that is given
    /// up there and sent again still waits here.
    pushed: AdmissionLimiter,
    /// The comparison that is being answered for each other replica.
    comparing: Mutex<BTreeMap<StoreId, AdmissionLimiter>>,
    /// When each replica that syncs a namespace from here last asked for a part of it.
    syncing: Mutex<BTreeMap<(NamespaceId, StoreId), Instant>>,
    started: Instant,
    stop: CancellationToken,
}

/// The eventual namespaces of a region's replica.
#[derive(Clone)]
pub struct Eventual(Arc<Shared>);

/// How a namespace is served here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Served {
    epoch: Epoch,
    /// Whether writes are taken, from clients and from other replicas: not while it is being sealed.
    open: bool,
    /// The seal that this eventual time began behind.
    last_seal: Epoch,
}

impl Served {
    /// As the log says; `None`: the namespace is not eventual.
    fn of(state: &NamespaceState) -> Option<Served> {
        (state.mode == Mode::Eventual).then_some(Served {
            epoch: state.epoch,
            open: state.sealing.is_none(),
            last_seal: state.last_seal(),
        })
    }
}

impl Eventual {
    /// Reads what is on disk and starts the tasks. They end with `stop`.
    ///
    /// # Errors
    /// Reading failed, or what was read is damaged.
    pub fn start(core: EventualCore, stop: CancellationToken) -> Result<Eventual, Error> {
        let region = RegionId(core.descriptor.id);
        let mut on_disk = EventualState::load_all(region, core.engine.as_ref())?;
        // The bound of the clock on disk covers what this store gave out, not what it merged or applied.
        let applied = core.cell.with(|summary| summary.last_stamp);
        let merged = on_disk.values().map(|state| state.last_stamp).max();
        core.clock.observe(applied.max(merged.unwrap_or_default()));
        // The others are the log's, which may change them before it hands them over.
        core.cell.with(|summary| {
            let states = &summary.namespaces;
            on_disk.retain(|namespace, _| {
                let state = states.get(namespace);
                state.is_some_and(|state| state.mode == Mode::Eventual)
            });
        });
        let on_disk: BTreeMap<NamespaceId, Arc<EventualState>> =
            on_disk.into_iter().map(|(namespace, state)| (namespace, Arc::new(state))).collect();
        let (sender, inbox) = mpsc::channel(INBOX);
        let load = AdmissionLimiter::new(core.max_inflight);
        let shared = Arc::new(Shared {
            core,
            region,
            written: RwLock::new(on_disk.clone()),
            durable: RwLock::new(on_disk),
            batches: watch::channel(0).0,
            synced: watch::channel(0).0,
            reports: Mutex::default(),
            held: Mutex::default(),
            sender,
            load,
            pushed: AdmissionLimiter::new(INBOX),
            comparing: Mutex::default(),
            syncing: Mutex::default(),
            started: Instant::now(),
            stop,
        });
        tasks::spawn(writer::run(shared.clone(), inbox));
        tasks::spawn(maintenance::run(shared.clone()));
        Ok(Eventual(shared))
    }

    /// Writes, and answers each operation, acknowledged as the namespace's durability says. `Err` is for
    /// all of them. All operations belong to one namespace.
    pub async fn write(
        &self,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let bytes = ops.iter().map(|op| op.key.len() + op.value.len() + 64).sum();
        let slots = self.0.load.take(ops.len(), bytes);
        // Another store has a queue of its own.
        let slots = slots.map_err(Error::of_this_store)?;
        let (reply, answer) = oneshot::channel();
        let job = Job::Writes { ops, reply, _slots: slots };
        let sent = self.0.sender.try_send(job);
        sent.map_err(|_| overloaded().outcome(Outcome::NotApplied))?;
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(answered) => answered.unwrap_or_else(|_| {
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

    /// Operations of clients that wait now.
    pub fn waiting(&self) -> usize {
        self.0.load.waiting()
    }

    /// What readers see of a namespace.
    pub fn state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.0.state(namespace)
    }

    /// Up to which number all writes of each origin can be read here.
    pub fn vector(&self, namespace: NamespaceId) -> VersionVector {
        self.0.state(namespace).vector.clone()
    }

    /// The time by which a record counts as expired for readers here.
    pub(crate) fn read_stamp(&self) -> Timestamp {
        Timestamp::pack(self.0.core.clock.stamping_ms(), 0, self.0.core.me)
    }

    /// Tells of every batch that can be read from then on.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.batches.subscribe()
    }

    /// How old the data here may be at most; `None`: not known, since another replica was not heard of.
    pub fn staleness(&self, namespace: NamespaceId) -> Option<Duration> {
        let others = self.0.others();
        let reports = self.0.reports.lock();
        reports.staleness(namespace, &others, Instant::now())
    }

    /// Whether, in every namespace, this replica has caught up with the replicas that it can reach.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.0.served().into_keys().all(|namespace| {
            let is_whole = self.0.state(namespace).partial.is_empty();
            is_whole && self.0.reports.lock().has_caught_up(namespace, Instant::now())
        })
    }

    /// Streams of other stores that are held for their stamps.
    pub fn held(&self) -> BTreeMap<(NamespaceId, StoreId), Hold> {
        self.0.held.lock().clone()
    }

    /// What this replica says of its eventual namespaces.
    pub fn reports(&self) -> Vec<raft::NamespaceReport> {
        let now = Instant::now();
        let now_ms = self.0.core.clock.corrected_ms();
        let held = self.held();
        self.0
            .served()
            .into_iter()
            .filter_map(|(namespace, served)| {
                let state = self.0.durable_in(served, namespace)?;
                let lags = self.0.lags(namespace, &state, now, now_ms);
                let written = self.0.state(namespace);
                Some(raft::NamespaceReport {
                    namespace_id: namespace.0,
                    mode: rdb_proto::convert::mode_to_wire(Mode::Eventual),
                    epoch: served.epoch.0,
                    digest: state.digest.to_bytes().to_vec().into(),
                    keys: state.keys,
                    bytes: state.bytes,
                    vector: vector_to_wire(&state.vector),
                    written: vector_to_wire(&written.skipped.trimmed(&written.vector)),
                    skipped: skipped_to_wire(&state.skipped),
                    conflicts: state.conflicts,
                    conflicts_dropped: state.conflicts_dropped,
                    lags,
                    expired_through_ms: state.expired_through_ms,
                    partial: !state.partial.is_empty(),
                    held: held_streams(&held, namespace, now),
                    sealing: !served.open,
                    checkpoint: state.checkpoint.as_ref().map(Checkpoint::to_wire),
                    ..Default::default()
                })
            })
            .collect()
    }

    /// A page of what this replica lists of lost writes: the next rows whose keys begin with the prefix, the oldest first. It is
    /// bounded in rows, in their bytes, and in how many rows are looked at, so it may be empty and yet
    /// have another behind it.
    ///
    /// # Errors
    /// Reading failed.
    pub fn conflicts(&self, read: &raft::ReadConflicts) -> Result<raft::ReadConflictsReply, Error> {
        let after = read.after.as_ref();
        let after = after.map(|after| (Timestamp(after.stamp), &after.key[..]));
        let namespace = NamespaceId(read.namespace_id);
        let judged = vector(&read.judged)
            .ok_or_else(|| Error::invalid("judged", "it contains an invalid store id"))?;
        // Of one moment: rows go from one list to another.
        let view = self.0.core.engine.snapshot();
        let mut page = raft::ReadConflictsReply::default();
        let mut bytes = 0;
        let found = listed(view.as_ref(), self.0.region, namespace, after);
        for (looked_at, row) in found.enumerate() {
            let full = page.rows.len() >= read.limit as usize || bytes >= CONFLICT_PAGE_BYTES;
            if (full || looked_at >= CONFLICT_PAGE_ROWS) && page.last.is_some() {
                page.more = true;
                break;
            }
            let row = row?;
            page.last = Some(raft::ConflictPlace { stamp: row.stamp, key: row.key.clone() });
            if row.key.starts_with(&read.prefix) && !conflicts::is_within(&row, &judged) {
                bytes += row.encoded_len();
                page.rows.push(row);
            }
        }
        Ok(page)
    }

    /// Removes rows of what this replica found.
    ///
    /// # Errors
    /// They could not be removed for good.
    pub(crate) async fn remove_conflicts(
        &self,
        namespace: NamespaceId,
        rows: Vec<(bytes::Bytes, Timestamp)>,
    ) -> Result<(), Error> {
        self.0.do_job(|reply| Job::RemoveConflicts { namespace, rows, reply }).await
    }

    /// A request of another store about eventual namespaces; others come back. Queued when this returns.
    #[allow(
        clippy::result_large_err,
        reason = "the request comes back for whoever knows it, and is not an error"
    )]
    pub fn handle(
        &self,
        from: StoreId,
        request: peer_request::Body,
    ) -> Result<
        futures::future::BoxFuture<'static, Result<peer_response::Body, Error>>,
        peer_request::Body,
    > {
        let shared = self.0.clone();
        let is_removed = || {
            let cell = &shared.core.cell;
            cell.with(|it| it.retired.contains(&from) && !it.members().all.contains(&from))
        };
        match request {
            // Garbage collection no longer waits for that store, so it could not catch up correctly.
            peer_request::Body::Reports(_) | peer_request::Body::CompareRange(_)
                if is_removed() =>
            {
                let error =
                    Error::new(Reason::Refused, format!("store {from} is no longer a replica"));
                Ok(Box::pin(async move { Err(error) }))
            }
            peer_request::Body::PushOrigins(push) => {
                let (reply, answer) = oneshot::channel();
                let slots = shared.pushed.take(1, push.encoded_len()).ok();
                let job =
                    slots.map(|slots| Job::Push { from, runs: push.runs, reply, _slots: slots });
                let sent = job.and_then(|job| shared.sender.try_send(job).ok());
                Ok(Box::pin(async move {
                    sent.ok_or_else(overloaded)?;
                    answer
                        .await
                        .unwrap_or_else(|_| Err(leaving()))
                        .map(peer_response::Body::PushOrigins)
                }))
            }
            peer_request::Body::AskSealing(ask) => Ok(Box::pin(async move {
                let reply = sealing::answer(&shared, ask).await?;
                Ok(peer_response::Body::Sealing(reply))
            })),
            peer_request::Body::FetchOrigins(fetch) => Ok(Box::pin(async move {
                let reply = sealing::fetched(&shared, &fetch)?;
                Ok(peer_response::Body::FetchOrigins(reply))
            })),
            peer_request::Body::Reports(_) => {
                Ok(Box::pin(async move { Ok(peer_response::Body::Reports(shared.own_reports())) }))
            }
            peer_request::Body::CompareRange(compare) => Ok(Box::pin(async move {
                let reply = anti_entropy::compare(shared, from, compare).await?;
                Ok(peer_response::Body::CompareRange(reply))
            })),
            peer_request::Body::ReadRequestIds(read) => Ok(Box::pin(async move {
                let page = anti_entropy::request_ids::serve(shared, from, read).await?;
                Ok(peer_response::Body::RequestIds(page))
            })),
            peer_request::Body::ReadConflicts(read) => {
                let eventual = self.clone();
                Ok(Box::pin(async move {
                    let page = eventual.conflicts(&read)?;
                    Ok(peer_response::Body::ReadConflicts(page))
                }))
            }
            other => Err(other),
        }
    }
}

impl Shared {
    /// The eventual namespaces of this region, as the log says.
    fn served(&self) -> BTreeMap<NamespaceId, Served> {
        self.core.cell.with(|summary| {
            if summary.fresh_copy.is_some() {
                return BTreeMap::new();
            }
            summary
                .namespaces
                .iter()
                .filter(|(namespace, _)| !summary.replacing.contains(namespace))
                .filter_map(|(namespace, state)| Some((*namespace, Served::of(state)?)))
                .collect()
        })
    }

    /// How a namespace is served here: `None` where it is not eventual, or not known yet.
    fn serves(&self, namespace: NamespaceId) -> Option<Served> {
        self.core.cell.with(|summary| {
            if summary.fresh_copy.is_some() || summary.replacing.contains(&namespace) {
                return None;
            }
            Served::of(summary.namespaces.get(&namespace)?)
        })
    }

    /// What the log calls a namespace.
    fn name_of(&self, namespace: NamespaceId) -> String {
        self.core.policies.name_of(namespace)
    }

    /// What readers see of a namespace.
    fn state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.known(&self.written, namespace)
    }

    /// What is on disk for good of a namespace.
    fn durable_state(&self, namespace: NamespaceId) -> Arc<EventualState> {
        self.known(&self.durable, namespace)
    }

    /// As [`Shared::durable_state`], of the eventual time that `served` is of. `None`: the log has ended it since, and
    /// the row that it left says nothing of the data. Held against another replica's word, it would pass for damage.
    fn durable_in(&self, served: Served, namespace: NamespaceId) -> Option<Arc<EventualState>> {
        let state = self.durable_state(namespace);
        (state.last_seal == served.last_seal).then_some(state)
    }

    /// What is known of a namespace, if that is of the eventual time that the log says. Else the log has
    /// changed its row meanwhile, which is durable as the log is.
    fn known(&self, states: &States, namespace: NamespaceId) -> Arc<EventualState> {
        let last_seal = self.core.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace)?;
            (state.mode == Mode::Eventual).then(|| state.last_seal())
        });
        if let (Some(known), Some(last_seal)) = (states.read().get(&namespace), last_seal)
            && known.last_seal == last_seal
        {
            return known.clone();
        }
        match EventualState::load(self.region, namespace, self.core.engine.as_ref()) {
            Ok(state) => {
                let state = Arc::new(state);
                if last_seal == Some(state.last_seal) {
                    let mut states = states.write();
                    let known = states.entry(namespace).or_insert_with(|| state.clone());
                    // Unless somebody else was faster, and went on from there.
                    if known.last_seal != state.last_seal {
                        known.clone_from(&state);
                    }
                    return known.clone();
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

    /// Lets go of what is in memory of namespaces that were deleted. Their rows went with the entry.
    fn forget_dropped(&self) {
        let mut known: BTreeSet<NamespaceId> = self.written.read().keys().copied().collect();
        known.extend(self.durable.read().keys());
        self.core.cell.with(|summary| {
            known.retain(|namespace| summary.dropped.contains_key(namespace));
        });
        for namespace in known {
            self.written.write().remove(&namespace);
            self.durable.write().remove(&namespace);
            self.reports.lock().drop_namespace(namespace);
        }
        self.held.lock().retain(|(of, _), hold| {
            let served = self.serves(*of);
            served.is_some_and(|served| served.last_seal == hold.last_seal)
        });
    }

    /// Notes that a replica is syncing a namespace from this one.
    fn serves_sync(&self, namespace: NamespaceId, to: StoreId) {
        self.syncing.lock().insert((namespace, to), Instant::now());
    }

    /// The other replicas, learners too.
    fn others(&self) -> BTreeSet<StoreId> {
        let mut replicas = self.core.quorum.replicas();
        replicas.remove(&self.core.me);
        replicas
    }

    /// Up to where this replica has applied the log, and the other replicas as of then. `None`: it has applied
    /// no entry that names itself, and then nobody else would be no reason to forget anything.
    fn applied(&self) -> (u64, Option<BTreeSet<StoreId>>) {
        let (index, mut replicas) =
            self.core.cell.with(|summary| (summary.applied_index, summary.members().all));
        let is_named = replicas.remove(&self.core.me);
        (index, is_named.then_some(replicas))
    }

    /// This replica's report of a namespace, of what is synced.
    fn own_report(&self, epoch: Epoch, state: &EventualState) -> Report {
        Report {
            epoch,
            vector: state.vector.clone(),
            digest: state.digest,
            expired_through_ms: state.expired_through_ms,
            partial: !state.partial.is_empty(),
            truncated: state.truncated.clone(),
            skipped: state.skipped.clone(),
            checkpoint: state.checkpoint.clone(),
        }
    }

    fn own_reports(&self) -> raft::ReportsReply {
        let reports = self
            .served()
            .into_iter()
            .filter_map(|(namespace, served)| {
                let state = self.durable_in(served, namespace)?;
                let report = self.own_report(served.epoch, &state);
                Some(raft::EventualReport {
                    namespace_id: namespace.0,
                    epoch: report.epoch.0,
                    vector: vector_to_wire(&report.vector),
                    digest: report.digest.to_bytes().to_vec().into(),
                    expired_through_ms: report.expired_through_ms,
                    partial: report.partial,
                    truncated: vector_to_wire(&report.truncated),
                    skipped: skipped_to_wire(&report.skipped),
                    checkpoint: report.checkpoint.as_ref().map(Checkpoint::to_wire),
                })
            })
            .collect();
        // The index last: what a report says was there before an entry beyond the index was applied, so a store
        // that such an entry names begins with all of it.
        raft::ReportsReply { applied_index: self.core.cell.applied_index(), reports }
    }

    /// Puts a job into the writer's queue and waits until it is done.
    async fn do_job<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Job,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.sender.send(job(reply)).await.map_err(|_| leaving())?;
        answer.await.unwrap_or_else(|_| Err(leaving()))
    }
}

fn held_streams(
    held: &BTreeMap<(NamespaceId, StoreId), Hold>,
    namespace: NamespaceId,
    now: Instant,
) -> Vec<raft::HeldStream> {
    let of_namespace = held.iter().filter(|((of, _), _)| *of == namespace);
    of_namespace
        .map(|((_, origin), hold)| raft::HeldStream {
            origin: u32::from(origin.get()),
            held_ms: now.saturating_duration_since(hold.since).as_millis() as u64,
            ahead_ms: hold.ahead_ms,
        })
        .collect()
}

fn leaving() -> Error {
    Error::new(Reason::NotReady, "this store is shutting down")
}

fn overloaded() -> Error {
    Error::new(Reason::Overloaded, "too many requests are queued in this region; slow down")
        .with("limit", INBOX)
        .of_this_store()
}

/// Reads a report of another store; `None` where it makes no sense.
fn report_from_wire(wire: &raft::EventualReport) -> Option<(NamespaceId, Report)> {
    let report = Report {
        epoch: Epoch(wire.epoch),
        vector: vector(&wire.vector)?,
        digest: Digest::from_bytes(&wire.digest)?,
        expired_through_ms: wire.expired_through_ms,
        partial: wire.partial,
        truncated: vector(&wire.truncated)?,
        skipped: skipped(&wire.skipped)?,
        checkpoint: wire.checkpoint.as_ref().and_then(Checkpoint::from_wire),
    };
    Some((NamespaceId(wire.namespace_id), report))
}
