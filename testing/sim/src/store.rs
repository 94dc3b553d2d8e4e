//! A simulated store, whose disk and clock persist across process restarts.
//!
//! This module starts the real `rdb-server` store in the simulated environment, and crashes it on request.

use crate::bugs::Bugs;
use crate::bugs::tcp::ObservedTransport;
use crate::clock::MachineClock;
use crate::disk::{Disk, SimDiskSpace};
use crate::network::sockets::{self, Owner};
use crate::network::{Endpoint, Network};
use crate::process::{Ended, Process};
use crate::trace::Trace;
use parking_lot::Mutex;
use rdb_proto::raft::ConflictRow;
use rdb_raft::MemorySpool;
use rdb_runtime::store_keys;
use rdb_runtime::tasks::{Blocking, Tasks};
use rdb_server::config::Config;
use rdb_server::server::{FrontEnds, WrapTransport};
use rdb_server::store::recovery::Survivor;
use rdb_server::store::reload::NewConfig;
use rdb_server::store::{self, StoreSetup};
use rdb_storage::Committer;
use rdb_storage::{Engine, Family, View};
use rdb_types::{Mode, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Sees the batches that stores write.
pub trait EngineObserver {
    /// Wraps the engine of a process of `store`.
    fn engine(&self, store: StoreId, inner: Arc<dyn Engine>) -> Arc<dyn Engine>;
}

/// A store of the simulated cluster.
pub struct SimStore {
    /// The store's id.
    pub id: StoreId,
    /// The store's disk.
    pub disk: Arc<Disk>,
    /// The clock of the store's machine.
    pub clock: Arc<MachineClock>,
    /// Whether the store switches to the journal, if the planted bug allows it.
    pub(crate) uses_journal: bool,
    /// Whether it treats some small Redis writes like large ones.
    pub defers_rows: bool,
    /// Whether its pages, chunks and limits of short jobs are small.
    pub(crate) has_small_thresholds: bool,
    /// Whether it notices a slow disk.
    pub watches_disk: bool,
    /// Whether it calls other stores over sockets. It always listens on one.
    pub(crate) uses_grpc: bool,
    /// Its identity in partitions. It differs from the id only for candidates and copies.
    pub(crate) node: StoreId,
    pub(crate) address: String,
    /// Whether it is configured with a wildcard address, and must find its own.
    pub(crate) is_wildcard: bool,
    /// The sockets of its last process.
    sockets: Option<Owner>,
    /// The contents of its config file.
    pub(crate) config: Arc<Mutex<Config>>,
    pub(crate) uuid: String,
    /// Completed snapshots are on disk, so they survive a crash.
    pub(crate) spool: Arc<MemorySpool>,
    seed: u64,
    incarnation: u64,
    process: Option<Process>,
}

impl SimStore {
    /// Creates a store that has never run.
    pub fn new(
        id: StoreId,
        seed: u64,
        clock: Arc<MachineClock>,
        peers: &BTreeMap<u16, String>,
        tune: impl FnOnce(&mut Config),
    ) -> SimStore {
        let mut config = Config::default();
        // The simulated hosts have no certificates.
        config.auth.insecure = true;
        config.store.id = id.get();
        config.cluster.peers.clone_from(peers);
        tune(&mut config);
        SimStore {
            id,
            disk: Disk::new(seed ^ 0xd15c),
            clock,
            uses_journal: true,
            defers_rows: !seed.is_multiple_of(3),
            watches_disk: false,
            has_small_thresholds: false,
            uses_grpc: false,
            node: id,
            address: sockets::address(id.get()),
            is_wildcard: false,
            sockets: None,
            config: Arc::new(Mutex::new(config)),
            uuid: format!("disk-{id}"),
            spool: Arc::default(),
            seed,
            incarnation: 0,
            process: None,
        }
    }

    /// Declares a namespace's mode in the config file. A running store reloads it.
    pub fn declare(&self, namespace: &str, mode: Mode) {
        let mut config = self.config.lock();
        let declared = config.namespaces.entry(namespace.to_owned());
        declared.or_default().mode = Some(mode);
        drop(config);
        if let Some(process) = &self.process {
            // The reload applies the changes that are valid.
            let _ = process.core.reloader().reload();
        }
    }

    /// Configures the store to join through any of these addresses.
    pub fn joins(&self, addresses: Vec<String>, non_voting: bool, replace: Option<StoreId>) {
        let cluster = &mut self.config.lock().cluster;
        cluster.peers.clear();
        cluster.join = addresses;
        (cluster.non_voting, cluster.replace) = (non_voting, replace.map(StoreId::get));
    }

    /// Exports the writes that only its disk holds, as an operator does after its removal.
    ///
    /// # Errors
    /// The export fails.
    pub fn unreplicated(&self, visit: impl FnMut(&str, ConflictRow)) -> Result<(), String> {
        let engine = self.disk.engine.clone();
        if !engine.get(Family::Region, &store_keys::row("plan")).is_ok_and(|row| row.is_some()) {
            return Ok(());
        }
        let stopped = Survivor {
            me: self.id,
            committer: Committer::manual(engine.clone(), Box::new(|_| ())).0,
            engine,
            spool: self.spool.clone(),
        };
        let exported = stopped.unreplicated(visit).map(drop);
        exported.map_err(|error| format!("store {} cannot export its writes: {error}", self.id))
    }

    /// The running process.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// Starts the process. `ended` is notified if it stops itself.
    ///
    /// # Errors
    /// The store refuses to start on this disk.
    pub fn start(
        &mut self,
        network: &Network,
        bugs: &Bugs,
        observers: &[&dyn EngineObserver],
        trace: &Trace,
        ended: &mpsc::Sender<(StoreId, Ended)>,
    ) -> Result<Process, store::StartError> {
        self.incarnation += 1;
        let tasks = Tasks::new(
            self.seed.wrapping_add(self.incarnation.wrapping_mul(0x9e37)),
            Blocking::Inline,
        );
        tasks.shrink_thresholds(if self.has_small_thresholds { 9 } else { 0 });
        let is_stopped = Arc::new(Mutex::new(false));
        let id = self.id;
        let engine = match self.uses_journal && bugs.allow_journal() {
            true => self.disk.journal.open(bugs)?,
            false => bugs.engine(id, self.disk.engine.clone()),
        };
        let engine = observers.iter().fold(engine, |engine, it| it.engine(id, engine));
        let (node, sockets) = (self.node, network.sockets(self.node));
        if let Some(earlier) = self.sockets.replace(sockets.owner.clone()) {
            earlier.closed.cancel();
        }
        let stop = {
            let (network, tasks, ended) = (network.clone(), tasks.clone(), ended.clone());
            let (is_stopped, owner) = (is_stopped.clone(), sockets.owner.clone());
            move |how: Ended| {
                if std::mem::replace(&mut *is_stopped.lock(), true) {
                    return;
                }
                network.unplug(node);
                owner.ended.cancel();
                tasks.abort_all();
                // The channel has capacity for one notification per store.
                let _ = ended.try_send((id, how));
            }
        };
        let (fatal, stop_at_point) = (stop.clone(), stop.clone());
        let (committer, driver) =
            Committer::manual(engine.clone(), Box::new(move |_| fatal(Ended::Disk)));
        tasks.spawn(self.disk.clone().drive(id, driver, trace.clone(), move |point| {
            stop_at_point(Ended::At(point));
        }));
        let setup = StoreSetup {
            config: self.config.lock().clone(),
            disk: store::Disk {
                engine,
                committer,
                spool: self.spool.clone(),
                store_uuid: self.uuid.clone(),
                reserve: Arc::new(SimDiskSpace(self.disk.clone())),
                incarnation: self.seed.wrapping_add(self.incarnation),
                data_dir: None,
                io: self.watches_disk.then(|| self.disk.io.clone()),
            },
            clock: Arc::new(self.clock.of_process()),
            tasks: tasks.clone(),
            address: self.configured_address(),
            http_address: format!("store-{id}-http"),
        };
        let (wires, uses_grpc, bugs) = (network.clone(), self.uses_grpc, bugs.clone());
        let is_observed = !observers.is_empty();
        let wrap: WrapTransport = Box::new(move |me, grpc| match uses_grpc {
            true if is_observed => ObservedTransport::new(me, grpc, wires, &bugs),
            true => grpc,
            false => wires.transport(me),
        });
        let front_ends =
            match tasks.within(|| FrontEnds::open(setup, Arc::new(sockets.clone()), Some(wrap))) {
                Ok(front_ends) => front_ends,
                Err(error) => {
                    // The process exits before it has sent anything. Its unsynced writes may be lost.
                    tasks.abort_all();
                    let keep = self.disk.some_unsynced();
                    self.disk.crash(keep);
                    return Err(error);
                }
            };
        let (core, api, address) =
            (front_ends.core().clone(), front_ends.api().clone(), self.address.clone());
        let mut served = JoinSet::new();
        front_ends.serve(&mut served, sockets.listen(address.clone()), &CancellationToken::new());
        tasks.spawn(served.join_all());
        network.plug(
            node,
            Endpoint {
                incarnation: self.incarnation,
                handler: core.manager().clone(),
                cluster: core.cluster().clone(),
                tasks: tasks.clone(),
            },
        );
        // The workloads' collections are mostly too small to get an index otherwise.
        if self.seed.wrapping_add(self.incarnation).is_multiple_of(2) {
            core.manager().context().row_indexes.index_eagerly();
        }
        api.keys.seed_request_ids(self.seed ^ (self.incarnation << 32));
        if self.defers_rows {
            api.keys.defer_rows_eagerly();
        }
        core.start();
        let file = self.config.clone();
        core.reloader().reads(Box::new(move || {
            Ok(NewConfig { config: file.lock().clone(), warnings: Vec::new() })
        }));
        let (mut failure, failed) = (core.failure(), stop.clone());
        // Spawn outside the store's tasks, so that this one outlives them and sees the failure.
        tokio::spawn(async move {
            if failure.wait_for(Option::is_some).await.is_ok() {
                failed(Ended::Failed);
            }
        });
        trace.record(format_args!("store {id}: start"));
        let process = Process {
            core,
            api,
            tasks,
            front_ends,
            sockets,
            address,
            is_stopped,
            stop: Arc::new(stop),
        };
        Ok(self.process.insert(process).clone())
    }

    /// Starts the process over sockets, without a journal, observers or bugs.
    pub(crate) fn start_unobserved(
        &mut self,
        network: &Network,
        trace: &Trace,
    ) -> Result<Process, String> {
        (self.uses_journal, self.uses_grpc) = (false, true);
        let started = self.start(network, &Bugs::new(None), &[], trace, &mpsc::channel(1).0);
        started.map_err(|error| format!("{} does not start: {error}", self.address))
    }

    pub(crate) fn configured_address(&self) -> String {
        if self.is_wildcard { "0.0.0.0:50051".to_owned() } else { self.address.clone() }
    }

    /// The error with which the process has stopped itself.
    pub(crate) fn failure(&self) -> Option<String> {
        Some(self.process()?.core.failure().borrow().clone()?.why)
    }

    /// Kills the process and discards its unsynced batches, except for the first `keep` (a random number if `None`).
    ///
    /// Returns the number that survived.
    pub async fn crash(&mut self, network: &Network, trace: &Trace, keep: Option<usize>) -> usize {
        let Some(process) = self.process.take() else {
            return 0;
        };
        *process.is_stopped.lock() = true;
        network.unplug(self.node);
        match keep {
            Some(usize::MAX) => process.sockets.owner.closed.cancel(),
            _ => process.sockets.owner.ended.cancel(),
        }
        process.tasks.abort_all();
        let tasks = process.tasks.clone();
        drop(process);
        // An aborted task is dropped only when the runtime next schedules it.
        while tasks.count() > 0 {
            tokio::task::yield_now().await;
        }
        let unsynced = self.disk.engine.unsynced_batches();
        let keep = keep.unwrap_or_else(|| self.disk.some_unsynced()).min(unsynced);
        trace.record(format_args!(
            "store {}: crash, {} of {unsynced} unsynced batches survive",
            self.id, keep
        ));
        self.disk.crash(keep);
        self.disk.configure(|settings| settings.stop_at = None);
        keep
    }
}
