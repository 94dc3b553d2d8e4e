//! The core of a store, independent of its network, disk and clock implementations.
//!
//! Wires the components together and runs their lifecycle: joins the cluster ([`joining`]), compares clocks,
//! monitors disk space ([`disk_monitor`]), opens the regions, and reconciles them with the cluster metadata
//! ([`replicas`], [`membership`], [`allocator`], [`switches`], [`mismatches`]). [`crate::server`] adds listeners, connections and process handling. The
//! simulator runs the same core with simulated I/O.

mod allocator;
pub(crate) mod clocks;
mod conflicts;
pub mod discovery;
pub(crate) mod disk_delay;
pub mod disk_monitor;
mod events;
mod incarnations;
pub(crate) mod inventory;
pub mod joining;
pub(crate) mod local;
mod membership;
mod merges;
mod mismatches;
mod neighbours;
mod quarantine;
pub mod recovery;
mod removals;
mod replicas;
mod row_indexes;
#[doc(hidden)]
pub mod salvage;
mod security;
mod shards;
mod splits;
mod switches;
pub mod unreplicated;

use crate::cluster::{Cluster, Configured, StoredMembership, first_members};
use crate::config::{Config, LiveConfig};
use crate::namespace::Namespaces;
use crate::peer::PeerContext;
use crate::peer::desired_state::DesiredState;
use crate::peer::eventual::PolicyTable;
use crate::peer_manager::{PeerManager, StoreFacts};
use crate::region::Regions;
pub use crate::reload;
use crate::reload::Reloader;
use crate::router::Router;
use crate::telemetry::metrics::Metrics;
use arc_swap::ArcSwap;
use joining::{SendJoin, same_members, stored_bootstrap_config, stored_promise, stored_roster};
pub(crate) use mismatches::{declared_mode, staying_reports};
use rdb_diagnostics::events::EventLog;
use rdb_proto::raft::Member;
use rdb_raft::contacts::{ContactTracker, Contacts};
use rdb_raft::transport::SharedTransport;
use rdb_raft::{RaftSettings, SnapshotSpool};
use rdb_region::row_index::RowIndexes;
use rdb_request::admission::QueueBudgets;
use rdb_runtime::clock::{PhysicalClock, StoreClock};
use rdb_runtime::error::{Ending, Error};
use rdb_runtime::store_keys as layout;
use rdb_runtime::tasks::Tasks;
use rdb_storage::{Committer, DataDir, Engine, Family, IoWatch, Reserve, StorageError};
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The advice for a port that cannot be bound.
fn remedy(source: &std::io::Error) -> &'static str {
    match source.kind() {
        std::io::ErrorKind::AddrNotAvailable => {
            "no interface of this machine has that address: use one that it has"
        }
        std::io::ErrorKind::PermissionDenied => "obtain permission to bind the port",
        _ => "stop the process that uses it",
    }
}

/// The reason why a store cannot start or continue. The message is one line and includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be bound.
    #[error(
        "cannot listen on {addr} ({key}): {source}; {}, or choose another with --{flag}",
        remedy(.source)
    )]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The configuration key.
        key: &'static str,
        /// The command-line flag.
        flag: &'static str,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The data directory was rejected.
    #[error(transparent)]
    DataDir(#[from] rdb_storage::DataDirError),
    /// The database cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Something in the directory cannot be used.
    #[error("{0}")]
    Disk(String),
}

/// The disk of a store.
pub struct Disk {
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The engine's writer.
    pub committer: Committer,
    /// The operations in flight, unless the disk cannot be slow.
    pub io: Option<Arc<IoWatch>>,
    /// Temporary storage for snapshot chunks.
    pub spool: Arc<dyn SnapshotSpool>,
    /// The disk's identity. A wiped disk gets a new one.
    pub store_uuid: String,
    /// Reports free space, and holds the reserve for when the disk is full.
    pub reserve: Arc<dyn Reserve>,
    /// A random number drawn at every start, so a copy of the disk gets a different one.
    pub incarnation: u64,
    /// The data directory, or `None` for an in-memory disk.
    pub data_dir: Option<DataDir>,
}

/// The inputs of `StoreCore::open`.
pub struct StoreSetup {
    /// The validated configuration.
    pub config: Config,
    /// The store's disk.
    pub disk: Disk,
    /// The source of physical time.
    pub clock: Arc<dyn PhysicalClock>,
    /// The task registry and RNG.
    pub tasks: Tasks,
    /// The host:port that clients and other stores dial.
    pub address: String,
    /// The host:port for probes and metrics.
    pub http_address: String,
}

/// The components of a store.
pub struct StoreCore {
    me: StoreId,
    incarnation: u64,
    config: LiveConfig,
    data_dir: Option<DataDir>,
    engine: Arc<dyn Engine>,
    committer: Committer,
    cluster: Arc<Cluster>,
    transport: SharedTransport,
    send_join: SendJoin,
    manager: Arc<PeerManager>,
    namespaces: Namespaces,
    metrics: Arc<Metrics>,
    policies: Arc<PolicyTable>,
    desired_state: Arc<DesiredState>,
    reloader: Arc<Reloader>,
    tasks: Tasks,
    failed: watch::Sender<Option<Ending>>,
}

/// The store id of a configuration.
///
/// # Errors
/// The id is out of range.
pub fn store_id(config: &Config) -> Result<StoreId, StartError> {
    StoreId::new(u64::from(config.store.id)).ok_or_else(|| {
        StartError::Disk(format!(
            "{} is not a store id; ids are 1 to {}",
            config.store.id,
            StoreId::MAX
        ))
    })
}

impl StoreCore {
    /// Wires the components together. `connect` builds the peer transport from the cluster's membership. Nothing runs
    /// before [`StoreCore::run`].
    ///
    /// # Errors
    /// The disk cannot be used, or belongs to another cluster.
    pub fn open(
        setup: StoreSetup,
        send_join: SendJoin,
        connect: impl FnOnce(StoreId, &Arc<Cluster>) -> SharedTransport,
    ) -> Result<Arc<StoreCore>, StartError> {
        let StoreSetup { config, disk, clock, tasks, address, http_address } = setup;
        let Disk { engine, committer, io, spool, store_uuid, reserve, incarnation, data_dir } =
            disk;
        let me = store_id(&config)?;
        let bootstrap = stored_bootstrap_config(engine.as_ref())?;
        if let Some(found) = data_dir.as_ref().and_then(|dir| dir.identity().cluster_id)
            && bootstrap.is_none()
        {
            return Err(StartError::Disk(format!(
                "the data directory belongs to cluster {found}, but its database does not know it: the database was replaced; bring back the one that was used last"
            )));
        }
        let roster = stored_roster(engine.as_ref())?;
        let members = roster.as_ref().map(|roster| &roster.members);
        let members = members.or(bootstrap.as_ref().map(|bootstrap| &bootstrap.members));
        let clock = StoreClock::open(
            me,
            clock,
            engine.as_ref(),
            committer.clone(),
            config.consistency.max_clock_skew,
        )?;
        let member = Member {
            store_id: u32::from(me.get()),
            store_uuid,
            address: joining::advertised(
                address,
                me,
                members.map_or(&[], Vec::as_slice),
                &config.cluster.join,
            ),
        };
        let peers: BTreeMap<StoreId, String> = config
            .cluster
            .peers
            .iter()
            .filter_map(|(id, address)| Some((StoreId::new(u64::from(*id))?, address.clone())))
            .collect();
        let initial_members = match &bootstrap {
            Some(bootstrap) => {
                joining::check_not_alone(bootstrap, roster.as_ref(), &config, &member)?;
                if !peers.is_empty() {
                    same_members(bootstrap, roster.as_ref(), &first_members(me, &peers))?;
                }
                None
            }
            None => Some(first_members(me, &peers)),
        };
        let stored = StoredMembership {
            promised: stored_promise(engine.as_ref(), &member, initial_members.as_ref())?,
            bootstrap,
            roster,
            seen: incarnations::last_seen(engine.as_ref())?,
            incarnations: incarnations::record_incarnation(
                engine.as_ref(),
                incarnation,
                &config.cluster.separate_from,
            )?,
        };
        let persist = incarnations::persist(committer.clone());
        let configured = Configured {
            peers,
            join: config.cluster.join.clone(),
            separate_from: config.cluster.separate_from.clone(),
        };
        let cluster = Cluster::new(member.clone(), configured, stored, persist)
            .ok_or_else(|| StartError::Disk("the store has no id".into()))?;
        if initial_members.is_some() && !config.cluster.join.is_empty() {
            cluster.wait_to_join("no response from the --join addresses yet".to_owned());
        }
        let contacts = Arc::new(Contacts::new());
        let transport: SharedTransport =
            ContactTracker::new(connect(me, &cluster), contacts.clone());
        let live_config: LiveConfig = Arc::new(ArcSwap::from_pointee(config.clone()));
        let reloader = Reloader::new(live_config.clone());
        let (failed, _) = watch::channel(None);
        tasks.report_panics_to(failed.clone());
        let (policies, metrics) = (Arc::<PolicyTable>::default(), Metrics::new());
        let (desired_state, tables) = (Arc::<DesiredState>::default(), Arc::default());
        let context = PeerContext {
            me,
            events: EventLog::new(me, incarnation, clock.clone()),
            engine: engine.clone(),
            committer: committer.clone(),
            clock,
            transport: transport.clone(),
            cluster: cluster.clone(),
            contacts,
            disk_levels: Arc::default(),
            io,
            disk_health: Arc::default(),
            leadership: crate::peer::leadership::Leadership::new(
                live_config.clone(),
                Arc::clone(&tables),
            ),
            is_stopping: false.into(),
            rebuild_obstacle: Default::default(),
            reserve,
            reserve_bytes: config.storage.reserve.as_bytes(),
            spool,
            raft: RaftSettings {
                heartbeat: config.raft.heartbeat,
                election_min: config.raft.election_min,
                election_max: config.raft.election_max,
                snapshot_after: config.raft.snapshot_after,
                // A quarter lets a briefly absent follower catch up from the log, and keeps the log small.
                keep_after_snapshot: config.raft.snapshot_after / 4,
                ..RaftSettings::default()
            },
            config: live_config.clone(),
            tasks: tasks.clone(),
            fatal: failed.clone(),
            max_batch: config.raft.max_batch as usize,
            max_inflight: config.limits.max_inflight as usize,
            request_id_retention: config.consistency.request_id_retention,
            tail_budget: Default::default(),
            queue_budgets: QueueBudgets::new(rdb_runtime::host::memory_limit_bytes()),
            row_indexes: Arc::new(RowIndexes::new(rdb_runtime::host::memory_limit_bytes())),
            changes: crate::region::list_changes(&committer),
            births: Arc::default(),
            removals: Arc::default(),
            bounded_reads: Arc::default(),
            known_corruption: data_dir
                .as_ref()
                .map(|it| crate::side_files::known_corruption(it.path()).regions)
                .unwrap_or_default()
                .into(),
            policies: policies.clone(),
            tables,
            desired_state: desired_state.clone(),
            counters: metrics.clone(),
        };
        let facts = StoreFacts { member, http_address };
        let manager = PeerManager::new(context, cluster.clone(), facts, reloader.clone());
        let namespaces = Namespaces::new(manager.clone());
        Ok(Arc::new(StoreCore {
            me,
            incarnation,
            config: live_config,
            data_dir,
            engine,
            committer,
            cluster,
            transport,
            send_join,
            manager,
            namespaces,
            metrics,
            policies,
            desired_state,
            reloader,
            tasks,
            failed,
        }))
    }

    /// This store's id.
    pub fn me(&self) -> StoreId {
        self.me
    }

    /// The current configuration.
    pub fn config(&self) -> &LiveConfig {
        &self.config
    }

    /// Whether the store keeps its data in a directory.
    pub(crate) fn has_data_dir(&self) -> bool {
        self.data_dir.is_some()
    }

    /// The configuration reloader.
    pub fn reloader(&self) -> &Arc<Reloader> {
        &self.reloader
    }

    /// The engine's writer.
    pub fn committer(&self) -> &Committer {
        &self.committer
    }

    /// The cluster's membership.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The transport to other stores.
    pub fn transport(&self) -> &SharedTransport {
        &self.transport
    }

    /// This store's peers, which handle requests from other stores.
    pub fn manager(&self) -> &Arc<PeerManager> {
        &self.manager
    }

    /// The namespace catalog.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// The store's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The store's task registry.
    pub fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// The route table.
    pub(crate) fn regions(&self) -> Regions {
        Regions::new(self.manager.clone())
    }

    /// Creates the request router. Create only one per store, because it enforces the scan limit.
    pub fn router(&self) -> Router {
        Router::new(self.me, self.regions(), self.namespaces.clone())
    }

    /// Stops the store with a fatal error.
    pub(crate) fn fatal_sender(&self) -> watch::Sender<Option<Ending>> {
        self.failed.clone()
    }

    /// Receives the fatal error, if the store hits one.
    pub fn failure(&self) -> watch::Receiver<Option<Ending>> {
        self.failed.subscribe()
    }

    /// Joins the cluster, opens the regions and runs until a fatal error occurs or the store's tasks are aborted.
    pub fn start(self: &Arc<Self>) -> JoinHandle<()> {
        self.monitor_disk();
        if let Some(io) = self.manager.context().io.clone() {
            self.tasks.spawn_vital(disk_delay::monitor(self.manager.clone(), io));
            self.tasks.spawn_vital(disk_delay::keep_probing(self.manager.clone()));
        }
        let core = self.clone();
        self.tasks.spawn_vital(async move {
            let result = tokio::select! {
                biased;
                outdated = core.cluster.ended() => Err(outdated),
                result = core.run() => result,
            };
            if core.cluster.is_drained()
                && let Some(Err(error)) = core.data_dir.as_ref().map(DataDir::mark_drained)
            {
                tracing::warn!(%error, "could not mark this data directory as drained");
            }
            if let Some(outdated) = core.cluster.outdated() {
                let (engine, why) = (core.engine.as_ref(), &outdated.message);
                // If this fails, the other stores reject the next start again.
                if let Err(error) = incarnations::mark_unusable(
                    engine,
                    &core.committer,
                    why,
                    core.cluster.claimed_by(),
                )
                .await
                {
                    tracing::warn!(%error, "could not mark this data directory as unusable");
                }
            }
            if let Err(error) = result {
                if core.cluster.has_left() {
                    tracing::info!("this store has left the cluster");
                } else {
                    tracing::error!(%error, "this store cannot continue");
                }
                core.failed.send_replace(Some(error.message.into()));
            }
        })
    }

    /// Joins the cluster and runs the store's background loops.
    async fn run(self: &Arc<Self>) -> Result<(), Error> {
        self.cluster.check_start().await?;
        let bootstrap = self.join().await?;
        tracing::info!(cluster = %bootstrap.cluster_id, members = self.cluster.others().len() + 1, regions = bootstrap.regions.len(), "member of the cluster");
        // Start before the regions open: no timestamp may be issued until the clock knows that there are other stores.
        self.compare_clocks();
        let (hub, cluster) = (self.manager.hub().clone(), self.cluster.clone());
        self.tasks.spawn_vital(hub.run(
            move || cluster.others(),
            self.transport.clone(),
            self.incarnation,
        ));
        // Only initial members initialize the Raft groups.
        let initializes = self.engine.get(Family::Region, &layout::row("bootstraps"))?.is_some();
        for descriptor in &bootstrap.regions {
            let peer = self.manager.open(descriptor.clone()).await?;
            if peer.id() == RegionId::META {
                self.report_replacement();
                self.follow_meta_clock();
            }
            if initializes {
                peer.initialize(Cluster::nodes(&bootstrap)).await?;
            }
            if peer.id() == RegionId::META {
                self.learn_of_missed_switches(&peer).await;
                // A data region accepts writes as soon as it is open.
                self.publish_policies();
            }
        }
        let scrub = self.manager.clone().scrub_in_background();
        self.tasks.spawn_vital(scrub);
        self.tasks.spawn_vital(self.manager.clone().enforce_budgets());
        self.tasks.spawn_vital(row_indexes::build(self.manager.context()));
        self.tasks.spawn_vital(self.manager.clone().send_heartbeats());
        let registered = async {
            self.register(&bootstrap).await?;
            futures::join!(
                self.publish_declared_modes(),
                self.install_namespaces(),
                self.finish_joining(),
                self.change_members(),
                self.split_shards(),
                self.merge_shards(),
                self.finish_removals(),
                self.allocate(),
                self.drive_switches(),
                self.monitor_mismatches(),
            );
            Ok(())
        };
        tokio::select! {
            biased;
            registered = registered => registered,
            () = self.follow_metadata() => Ok(()),
            () = self.sync_auth() => Ok(()),
            // Data regions serve without the meta region's quorum, which registering needs.
            () = self.manage_replicas() => Ok(()),
            () = self.cluster.watch_for_rivals() => Ok(()),
        }
    }

    /// Whether this store leads the meta region, as far as it knows.
    fn leads_meta(&self) -> bool {
        let peer = self.manager.peer(RegionId::META);
        peer.is_some_and(|peer| peer.quorum().is_leader())
    }

    /// Reconciles the regions' namespaces with the cluster metadata.
    async fn install_namespaces(&self) {
        let mut index = self.namespaces.applied_index();
        loop {
            self.namespaces.changed(index, Duration::from_secs(1)).await;
            index = self.namespaces.applied_index();
            // A failure is retried in a second.
            if let Err(error) =
                self.namespaces.reconcile(Instant::now() + Duration::from_secs(5)).await
            {
                tracing::debug!(%error, "regions do not know all namespaces yet");
            }
        }
    }
}
