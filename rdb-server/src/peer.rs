//! A peer: one region's replica on this store.
//!
//! Combines the region's Raft node, write queue ([`strong`]), read rounds ([`reads`]), quorum tracking ([`quorum`])
//! and corruption state ([`corruption`]). A peer addresses namespaces by id and is independent of gRPC.
//!
//! Invariant: only the state machine writes the region's Raft-replicated data.

mod commits;
pub(crate) mod consensus;
pub mod corruption;
pub mod desired_state;
mod disk_space;
pub mod eventual;
pub mod fair_queue;
pub(crate) mod leadership;
mod members;
mod monitor;
mod order;
mod quarantine;
pub mod quorum;
pub mod reads;
mod records;
pub mod report;
mod requests;
pub(crate) mod resync;
mod retries;
mod salvage;
mod sleep;
mod snapshot_server;
pub mod strong;
pub mod switch;
mod takeover;
mod uploads;
mod withdrawal;

use crate::cluster::Cluster;
use crate::config::LiveConfig;
use commits::Commits;
use consensus::{Consensus, Opening};
use corruption::Corruption;
use desired_state::DesiredState;
use eventual::{Counters, Eventual, EventualCore, PolicyTable};
use leadership::Leadership;
use monitor::{monitor_replica, propose_ticks};
use parking_lot::Mutex;
use prost::Message;
use quarantine::QuarantineReporter;
use quorum::QuorumWatch;
use rdb_diagnostics::events::EventLog;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::{self, WriteOp, WriteResult, command_outcome};
use rdb_raft::contacts::Contacts;
use rdb_raft::transport::SharedTransport;
use rdb_raft::{
    InFlightSnapshots, Inbound, QuorumView, RaftLogStore, RaftSettings, Replica, SnapshotSpool,
    StoreNode,
};
use rdb_region::eventual::tail::TailBudget;
use rdb_region::machine::SummaryCell;
use rdb_region::row_index::RowIndexes;
use rdb_request::admission;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::disk_health::DiskHealth;
use rdb_runtime::disk_space::DiskLevels;
use rdb_runtime::error::{Ending, Error};
use rdb_runtime::tasks::{self, Tasks};
use rdb_storage::{Committer, Engine, IoWatch, Reserve, View};
use rdb_types::{ClusterTag, Mode, NamespaceId, Reason, RegionId, StoreId};
use reads::{ReadBarrier, ReadCore};
use snapshot_server::ServedSnapshot;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use strong::{Proposer, StrongCore, StrongQueue, StrongSettings};
use switch::driver::{self, DriverCore, Progress};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const LAST_BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// State shared by all peers of a store.
pub struct PeerContext {
    /// This store's id.
    pub me: StoreId,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The thread that makes batches durable.
    pub committer: Committer,
    /// The store's clock.
    pub clock: Arc<StoreClock>,
    /// The transport to other stores.
    pub transport: SharedTransport,
    /// The cluster's members.
    pub cluster: Arc<Cluster>,
    /// The time of the last contact with each other store.
    pub contacts: Arc<Contacts>,
    /// The disk space level of each store.
    pub disk_levels: Arc<DiskLevels>,
    pub(crate) io: Option<Arc<IoWatch>>,
    /// Whether this store's disk is slow.
    pub disk_health: Arc<DiskHealth>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) is_stopping: AtomicBool,
    /// What keeps a corrupt store from rebuilding itself, unless it only waits for other stores.
    pub(crate) rebuild_obstacle: Mutex<String>,
    /// The disk's free space and its reserve.
    pub reserve: Arc<dyn Reserve>,
    /// The size of the disk reserve.
    pub reserve_bytes: u64,
    /// Holds the chunks of an incoming snapshot until it is complete.
    pub spool: Arc<dyn SnapshotSpool>,
    /// Raft timeouts and size limits.
    pub raft: RaftSettings,
    /// The live configuration.
    pub config: LiveConfig,
    /// The store's background tasks.
    pub tasks: Tasks,
    /// Set when a region can no longer participate and the process must restart.
    pub fatal: watch::Sender<Option<Ending>>,
    /// The maximum number of writes in one log entry.
    pub max_batch: usize,
    /// The maximum number of queued operations per region.
    pub max_inflight: usize,
    /// How long request ids are remembered.
    pub request_id_retention: Duration,
    /// The memory for the tails of the store's origin logs.
    pub tail_budget: TailBudget,
    /// The memory for the queues of all regions.
    pub queue_budgets: admission::QueueBudgets,
    /// The policies of each namespace.
    pub policies: Arc<PolicyTable>,
    /// The cluster metadata that those policies came from.
    pub(crate) tables: Arc<arc_swap::ArcSwap<rdb_region::meta::MetaState>>,
    /// The desired mode of each namespace, from the cluster metadata.
    pub desired_state: Arc<DesiredState>,
    /// Metrics for eventual writes.
    pub counters: Arc<dyn Counters>,
    pub(crate) removals: Arc<rdb_region::change::Removals>,
    pub(crate) bounded_reads: Arc<reads::BoundedReadCounts>,
    /// Notified when a split may have created a replica on this store.
    pub(crate) births: Arc<tokio::sync::Notify>,
    /// The corruption that earlier processes found, in the regions that have not been opened yet.
    pub(crate) known_corruption: Mutex<BTreeMap<u64, String>>,
    /// The indexes of collections.
    pub row_indexes: Arc<RowIndexes>,
    /// The keys that have changed since the latest points of archives.
    pub(crate) changes: Arc<rdb_region::archive::ChangeList>,
    /// The cluster's event log.
    pub(crate) events: Arc<EventLog>,
}

/// One region's replica.
pub struct Peer {
    me: StoreId,
    cluster: ClusterTag,
    is_first_region: bool,
    raft: Replica,
    cell: Arc<SummaryCell>,
    clock: Arc<StoreClock>,
    engine: Arc<dyn Engine>,
    row_indexes: Arc<RowIndexes>,
    log: RaftLogStore,
    inbound: Inbound,
    queue: StrongQueue,
    held_writes: admission::AdmissionLimiter,
    reads: ReadBarrier,
    bounded_reads: Arc<reads::BoundedReadCounts>,
    eventual: Eventual,
    quorum: Arc<QuorumWatch>,
    disk_levels: Arc<DiskLevels>,
    disk_health: Arc<DiskHealth>,
    leadership: Arc<Leadership>,
    /// See [`Peer::follow_disk`].
    interrupted: tokio::sync::Notify,
    /// The quorum state that this replica reports to followers while it leads.
    view: Arc<QuorumView>,
    contacts: Arc<Contacts>,
    commits: Mutex<Commits>,
    corruption: Arc<Corruption>,
    /// Held by the [postponed](rdb_region::rewrites) request that is next.
    pub(crate) rewrite_turn: Arc<tokio::sync::Mutex<()>>,
    /// Snapshots in flight to other replicas. The log is retained for them.
    snapshots_in_flight: InFlightSnapshots,
    progress: Progress,
    /// The reads and writes that this replica has answered.
    pub(crate) requests: AtomicU64,
    /// Set when a client on another store waits for this replica to apply its writes.
    pub(crate) is_awaited: AtomicBool,
    pub(crate) opened_at: Instant,
    /// While this replica leads: what each store's membership change is waiting for.
    member_waits: Mutex<BTreeMap<StoreId, String>>,
    /// Held while a page of a leaving replica's conflicts is read and copied. Removals share it.
    pub(crate) conflict_copy: tokio::sync::RwLock<()>,
    served_snapshots: tokio::sync::Mutex<BTreeMap<StoreId, ServedSnapshot>>,
    stop: CancellationToken,
}

impl Peer {
    /// Opens the region from disk and starts the replica. A new one first fetches a snapshot.
    pub(crate) async fn start(
        context: &PeerContext,
        cluster: ClusterTag,
        opening: Opening,
    ) -> Result<Arc<Peer>, Error> {
        let region = RegionId(opening.descriptor.id);
        let (stop, corruption) = (CancellationToken::new(), Arc::new(Corruption::none(region)));
        if let Some(text) = context.known_corruption.lock().remove(&region.0) {
            corruption.restore(text);
        }
        let mut opened = Consensus::open(context, &opening, &corruption, &stop).await?;
        if opened.is_ahead_of_log().await {
            // A snapshot was installed during open, so openraft's last log id is ahead of the log.
            opened.raft.shutdown().await;
            opened = Consensus::open(context, &opening, &corruption, &stop).await?;
        }
        let Consensus { raft, cell, log, snapshots_in_flight, view, network } = opened;
        cell.history().bound(context.config.load().limits.watch_history);
        cell.history().count_in(context.removals.clone());
        let is_first_region = !opening.founders.is_empty();
        let quorum = Arc::new(QuorumWatch::new(
            context.me,
            region,
            context.config.clone(),
            raft.status().clone(),
            context.contacts.clone(),
            view.clone(),
            opening.founders,
        ));
        let queue = StrongQueue::start(StrongCore {
            region,
            raft: raft.clone(),
            quorum: quorum.clone(),
            cell: cell.clone(),
            clock: context.clock.clone(),
            engine: context.engine.clone(),
            disk_levels: context.disk_levels.clone(),
            postponed: Default::default(),
            transport: context.transport.clone(),
            settings: StrongSettings {
                max_batch: context.max_batch,
                max_inflight: context.max_inflight,
                budget: context.queue_budgets.writes.clone(),
                request_id_retention: context.request_id_retention,
            },
        });
        let reads = ReadBarrier::start(ReadCore {
            me: context.me,
            region,
            raft: raft.clone(),
            quorum: quorum.clone(),
            cell: cell.clone(),
            transport: context.transport.clone(),
            network,
            clock: context.clock.clone(),
        });
        let eventual = Eventual::start(
            EventualCore {
                me: context.me,
                engine: context.engine.clone(),
                committer: context.committer.clone(),
                clock: context.clock.clone(),
                cell: cell.clone(),
                quorum: quorum.clone(),
                sleep: raft.sleep().clone(),
                disk_levels: context.disk_levels.clone(),
                transport: context.transport.clone(),
                config: context.config.clone(),
                policies: context.policies.clone(),
                tables: context.tables.clone(),
                counters: context.counters.clone(),
                corruption: corruption.clone(),
                fatal: context.fatal.clone(),
                max_inflight: context.max_inflight,
                request_id_retention: context.request_id_retention,
                tail_budget: context.tail_budget.clone(),
                queue_budgets: context.queue_budgets.clone(),
            },
            stop.clone(),
        )?;
        let peer = Arc::new(Peer {
            me: context.me,
            cluster,
            is_first_region,
            inbound: raft.inbound(context.spool.clone()),
            log,
            raft,
            cell,
            engine: context.engine.clone(),
            row_indexes: context.row_indexes.clone(),
            queue,
            held_writes: admission::AdmissionLimiter::within(
                context.max_inflight,
                &context.queue_budgets.writes,
            ),
            clock: context.clock.clone(),
            reads,
            bounded_reads: context.bounded_reads.clone(),
            eventual,
            quorum,
            disk_levels: context.disk_levels.clone(),
            disk_health: context.disk_health.clone(),
            leadership: context.leadership.clone(),
            interrupted: Default::default(),
            view,
            contacts: context.contacts.clone(),
            commits: Mutex::default(),
            requests: AtomicU64::new(0),
            is_awaited: false.into(),
            opened_at: Instant::now(),
            corruption,
            rewrite_turn: Arc::default(),
            snapshots_in_flight,
            progress: Progress::default(),
            member_waits: Mutex::default(),
            conflict_copy: tokio::sync::RwLock::default(),
            served_snapshots: tokio::sync::Mutex::default(),
            stop: stop.clone(),
        });
        if region != RegionId::META {
            tasks::spawn_vital(driver::run(DriverCore {
                me: context.me,
                peer: Arc::downgrade(&peer),
                transport: context.transport.clone(),
                desired_state: context.desired_state.clone(),
                config: context.config.clone(),
                progress: peer.progress.clone(),
                stop: stop.clone(),
            }));
            let reporter = QuarantineReporter {
                peer: Arc::downgrade(&peer),
                engine: context.engine.clone(),
                committer: context.committer.clone(),
                policies: context.policies.clone(),
                stop: stop.clone(),
            };
            tasks::spawn_vital(reporter.run());
        }
        tasks::spawn_vital(monitor_replica(
            Arc::downgrade(&peer),
            context.clock.clone(),
            context.policies.clone(),
            takeover::Takeovers::new(context),
            (context.fatal.clone(), context.cluster.clone()),
            stop.clone(),
        ));
        tasks::spawn_vital(propose_ticks(Arc::downgrade(&peer), context.clock.clone(), stop));
        Ok(peer)
    }

    /// Forms the Raft group on the bootstrapping store. Idempotent.
    pub async fn initialize(&self, members: BTreeMap<u64, StoreNode>) -> Result<(), Error> {
        self.raft.initialize(members).await
    }

    /// The region's id.
    pub fn id(&self) -> RegionId {
        RegionId(self.descriptor().id)
    }

    /// The id that prefixes the rows of the region's namespaces, and that clients see. It differs after a split.
    pub fn home(&self) -> RegionId {
        rdb_region::placement::home(self.descriptor())
    }

    /// Whether the region is in the bootstrap config.
    pub(crate) fn is_first_region(&self) -> bool {
        self.is_first_region
    }

    /// The store that holds this replica.
    pub(crate) fn store_id(&self) -> StoreId {
        self.me
    }

    /// The tag that binds tokens to this cluster.
    pub fn cluster(&self) -> ClusterTag {
        self.cluster
    }

    /// The region's id and key range.
    pub fn descriptor(&self) -> &raft::RegionDescriptor {
        self.cell.descriptor()
    }

    /// The summary of the applied state.
    pub fn cell(&self) -> &SummaryCell {
        &self.cell
    }

    /// The Raft log.
    pub(crate) fn log(&self) -> &RaftLogStore {
        &self.log
    }

    /// Tracks the region's leader and whether it has a quorum.
    pub fn quorum(&self) -> &QuorumWatch {
        &self.quorum
    }

    /// Limits the writes that wait for a seal. They are in neither write queue, so other namespaces are not affected.
    pub(crate) fn held_writes(&self) -> &admission::AdmissionLimiter {
        &self.held_writes
    }

    /// The holds on this replica's proposals.
    pub(crate) fn holds(&self) -> &Arc<strong::hold::Holds> {
        self.queue.holds()
    }

    /// The corruption found in this replica.
    pub fn corruption(&self) -> &Corruption {
        &self.corruption
    }

    /// A point-in-time view of the store's data, without its Raft and origin logs.
    pub fn snapshot(&self) -> Arc<dyn View> {
        self.engine.snapshot_without_logs()
    }

    pub(crate) fn row_indexes(&self) -> &RowIndexes {
        &self.row_indexes
    }

    /// The number of queued operations.
    pub fn waiting(&self) -> usize {
        self.queue.waiting() + self.eventual.waiting()
    }

    /// The eventual namespaces of the region.
    pub fn eventual(&self) -> &Eventual {
        &self.eventual
    }

    /// Strong writes; see [`StrongQueue::write`].
    pub async fn write(
        &self,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        match ops.iter().any(uploads::is_large) {
            true => Box::pin(self.write_large(ops, deadline)).await,
            false => self.write_strong(ops, false, deadline).await,
        }
    }

    /// Proposes a command to the region's log and returns the result of applying it.
    pub async fn command(
        &self,
        command: raft::Command,
        deadline: Instant,
    ) -> Result<command_outcome::Outcome, Error> {
        // A deletion must not be retried: the name may belong to a new namespace by then.
        let once = matches!(command.kind, Some(raft::command::Kind::DeleteNamespace(_)));
        let encoded = command.encode_to_vec().into();
        self.wake();
        self.queue.command(encoded, once, Proposer::Any, deadline).await
    }

    /// Resolves when a read here is linearizable.
    pub async fn barrier(&self, deadline: Instant) -> Result<u64, Error> {
        self.barrier_by(rdb_types::Reads::Quorum, deadline).await
    }

    /// Like [`Peer::barrier`], under a namespace's policy.
    pub async fn barrier_by(
        &self,
        policy: rdb_types::Reads,
        deadline: Instant,
    ) -> Result<u64, Error> {
        self.wake();
        let barrier = self.reads.barrier(policy, deadline).during(Phase::ReadBarrier);
        self.unless_interrupted(Reason::NotReady, pin!(barrier)).await
    }

    /// Returns why this replica cannot serve linearizable reads although it hears its leader: it is installing a
    /// snapshot, or has not applied entries committed a while ago. `None` if it is caught up.
    pub fn behind(&self) -> Option<String> {
        if self.begin_read().is_err() {
            return Some("a snapshot is being installed here".to_owned());
        }
        self.reads.behind()
    }

    /// An upper bound on the age of the local data, or `None` if unknown.
    pub fn staleness(&self) -> Option<Duration> {
        self.reads.staleness()
    }

    fn is_strong(&self, namespace: NamespaceId) -> bool {
        self.namespace(namespace).is_some_and(|(mode, _)| mode == Mode::Strong)
    }

    /// Returns the not-leader error, or `None` if this replica leads.
    pub(crate) fn not_leader_error(&self) -> Option<Error> {
        (!self.quorum.is_leader()).then(|| self.quorum.not_leader())
    }

    /// Stops the replica.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.raft.shutdown().await;
        // The committer stops next, and would fail the batch that is being applied.
        let _ = tokio::time::timeout(LAST_BATCH_TIMEOUT, self.cell.stopped()).await;
    }
}
