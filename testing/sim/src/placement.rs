//! Runs of a cluster with placement: stores in three zones, and regions so small that they move and split within seconds.
//!
//! | Module | Purpose |
//! |---|---|
//! | `setup` | the stores' configuration and the namespaces |
//! | `episodes`, `faults`, `operator` | what happens in a run, composed of faults and an operator's commands |
//! | `steps` | finds the steps of moves and splits in messages, and keeps messages to deliver them late |
//! | `keys`, `chain`, `watches` | the workloads, beside [`crate::workload::strong`] |
//! | `replicas`, `written`, `leaks`, `verdict` | checks of the replicas, of each batch, and after healing |
//! | [`traffic`] | what an idle cluster sends and stores |
//! | [`bugs`] | planted bugs |
//!
//! [`Options`] alone determines the result. Faults depend on the cluster's state, so a run has no plan to shrink.

pub mod bugs;
mod chain;
mod episodes;
mod faults;
mod keys;
mod leaks;
mod operator;
mod replicas;
mod setup;
mod steps;
pub mod traffic;
mod verdict;
mod watches;
mod written;

use crate::bugs::Bugs;
use crate::client::{Environment, pace};
use crate::client_network::ClientNetwork;
use crate::clock::MachineClock;
use crate::invariants::{Findings, Violation, liveness, members, no_panic, stays_up};
use crate::network::{Network, Tap};
use crate::observer::Observer;
use crate::process::Ended;
use crate::store::SimStore;
use crate::trace::Trace;
use crate::workload::ledger::Ledger;
use crate::workload::strong::{self, Strong};
use bugs::{Bug, Planted};
use faults::Faults;
use futures::FutureExt;
use keys::{KeyLedger, Keys};
use operator::Operator;
use parking_lot::Mutex;
use rdb_server::store::StartError;
use rdb_storage::StorageError;
use rdb_types::StoreId;
use replicas::Replicas;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use steps::Steps;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use traffic::{Meter, Traffic};
use written::Written;

/// Interval between checks of the stores' internal state.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);
/// Stores that can join in one run.
const SPARES: u64 = 2;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all random choices derive.
    pub seed: u64,
    /// The initial number of stores.
    pub stores: u64,
    /// The number of namespaces without clients. With six for each store, namespaces with three replicas share regions.
    pub idle: u64,
    /// Duration of the fault phase, in simulated seconds.
    pub fault_s: u64,
    /// Whether some namespaces are sharded, and split by key.
    pub sharded: bool,
    /// The planted bug, if any.
    pub bug: Option<Bug>,
    /// Whether to measure the [`Traffic`] of the idle cluster at the end.
    pub measures: bool,
    /// Print every event.
    pub print: bool,
}

impl Options {
    /// Returns the default options for a seed.
    pub fn new(seed: u64) -> Options {
        Options {
            seed,
            stores: 9,
            idle: 0,
            fault_s: 20,
            sharded: false,
            bug: None,
            measures: false,
            print: false,
        }
    }

    /// Whether the operator may leave a store out of a switch or give it up. Otherwise no eventual write may be missing.
    fn accepts_missing(&self) -> bool {
        self.seed.is_multiple_of(4)
    }
}

/// How often each event of interest happened. A run without them proves nothing. Clones share state.
#[derive(Clone, Default)]
struct Counts(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl Counts {
    fn add(&self, what: &'static str) {
        *self.0.lock().entry(what).or_default() += 1;
    }
}

/// The counts that a search must not leave at zero.
pub const REQUIRED: [&str; 7] = [
    replicas::MOVES,
    replicas::SPLITS,
    written::MISSED_SPLITS,
    replicas::RETURNS,
    chain::BACKUPS,
    watches::EVENTS,
    verdict::WAKES,
];

/// The same, in addition, with [`Options::sharded`].
pub const REQUIRED_OF_SHARDS: [&str; 2] = [replicas::KEY_SPLITS, keys::SCANS];

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The violated invariants.
    pub violations: Vec<Violation>,
    /// The hash of all events, and their number.
    pub trace: (u64, u64),
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// How often each event of interest happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// The measurements, if they were asked for.
    pub traffic: Option<Traffic>,
}

/// Runs one simulation.
///
/// # Errors
/// The async runtime cannot be created, or the simulator itself panicked.
pub fn run(options: &Options) -> std::io::Result<Report> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    no_panic::listen();
    let simulation = AssertUnwindSafe(async { World::new(options).run().await }).catch_unwind();
    let report = runtime.block_on(simulation);
    drop(runtime);
    let panics = no_panic::take_panics();
    let Ok(mut report) = report else {
        let (seed, panics) = (options.seed, panics.join("; "));
        return Err(std::io::Error::other(format!(
            "seed {seed}: the simulator panicked: {panics}"
        )));
    };
    let panics = panics.into_iter().map(|what| Violation { invariant: no_panic::NAME, what });
    report.violations.extend(panics);
    Ok(report)
}

struct World {
    options: Options,
    /// The stores that have not left, including the spares.
    stores: BTreeMap<StoreId, SimStore>,
    former: Vec<SimStore>,
    network: Network,
    net: ClientNetwork,
    faults: Arc<Faults>,
    operator: Operator,
    steps: Arc<Steps>,
    planted: Arc<Planted>,
    raft: Observer,
    replicas: Arc<Replicas>,
    written: Written,
    meter: Arc<Meter>,
    ledger: Ledger,
    keys: KeyLedger,
    findings: Findings,
    counts: Counts,
    trace: Trace,
    ended: (mpsc::Sender<Exit>, mpsc::Receiver<Exit>),
    next_check: Instant,
}

type Exit = (StoreId, Ended);

impl World {
    fn new(options: &Options) -> World {
        let seed = options.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x91ace;
        let (findings, counts) = (Findings::default(), Counts::default());
        let trace = Trace::new(options.print);
        let peers = (1..=options.stores as u16).map(|id| (id, format!("store-{id}"))).collect();
        let stores = (1..=options.stores + SPARES).filter_map(StoreId::new).map(|id| {
            let seed = seed ^ u64::from(id.get()).wrapping_mul(0x5702);
            let clock = MachineClock::new(Instant::now());
            let mut store = SimStore::new(id, seed, clock, &peers, |it| setup::tune(it, options));
            // The journal doubles the cost of each write.
            store.uses_journal = options.seed % 5 == 3;
            if u64::from(id.get()) > options.stores {
                store.joins(options.stores, false, None);
            }
            (id, store)
        });
        let stores: BTreeMap<StoreId, SimStore> = stores.collect();
        let net = ClientNetwork::new(seed ^ 0xd00);
        let operator = Operator::new(net.clone(), trace.clone());
        let planted = Arc::new(Planted::new(options.bug, operator.clone()));
        let raft = Observer::new(findings.clone(), trace.clone());
        let replicas = Arc::new(Replicas::new(findings.clone(), counts.clone()));
        let (steps, meter) = (Arc::new(Steps::default()), Arc::new(Meter::default()));
        let taps: Vec<Arc<dyn Tap>> = vec![
            Arc::new(raft.clone()),
            replicas.clone(),
            steps.clone(),
            meter.clone(),
            planted.clone(),
        ];
        let network = Network::new(seed ^ 0x2e7, trace.clone(), taps);
        let disks = stores.iter().map(|(id, store)| (*id, store.disk.clone())).collect();
        World {
            options: options.clone(),
            faults: Arc::new(Faults::new(network.clone(), net.clone(), disks, trace.clone())),
            written: Written::new(options, planted.clone(), findings.clone(), counts.clone()),
            ledger: Ledger::new(findings.clone(), trace.clone()),
            keys: KeyLedger::new(options.accepts_missing(), counts.clone()),
            former: Vec::new(),
            ended: mpsc::channel(stores.len()),
            next_check: Instant::now(),
            stores,
            network,
            net,
            operator,
            steps,
            planted,
            raft,
            replicas,
            meter,
            findings,
            counts,
            trace,
        }
    }

    async fn run(mut self) -> Report {
        let network = tokio::spawn(self.network.clone().run());
        for id in (1..=self.options.stores).filter_map(StoreId::new) {
            self.start(id).await;
        }
        let traffic = self.phases().await;
        network.abort();
        // Break the reference cycle (network, tap, stores, network), or every run would leak its memory.
        for id in self.stores.keys() {
            self.net.close(*id);
            self.network.unplug(*id);
        }
        Report {
            violations: self.findings.all(),
            trace: (self.trace.hash(), self.trace.events()),
            simulated_ms: self.trace.now_ms(),
            counts: self.counts.0.lock().clone(),
            traffic,
        }
    }

    /// Runs the phases in turn, and stops after one that finds a violation.
    async fn phases(&mut self) -> Option<Traffic> {
        let created =
            self.during(setup::create(self.operator.clone(), self.options.clone())).await?;
        self.findings.check(liveness::NAME, created);
        let env = Environment {
            seed: self.options.seed,
            until_ms: self.trace.now_ms() + self.options.fault_s * 1_000,
            net: self.net.clone(),
            findings: self.findings.clone(),
            trace: self.trace.clone(),
        };
        let clients = self.spawn_clients(&env);
        let episodes = self.episodes();
        self.during(episodes.run(Duration::from_secs(self.options.fault_s))).await?;
        self.faults.heal();
        self.during(clients.join_all()).await?;
        self.check(&env).await
    }

    fn spawn_clients(&self, env: &Environment) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for number in 0..4 {
            let client = env.client(&strong::PROFILE, number, pace(4, 40));
            tasks.spawn(client.run(Strong::new(self.ledger.clone())));
        }
        for (number, (namespace, rate)) in (0..).zip(setup::KEYED.iter().cycle().take(13)) {
            let client = env.client(&keys::PROFILE, number, Duration::from_secs(10) / *rate);
            tasks.spawn(client.run(Keys::new(namespace, self.keys.clone(), self.options.sharded)));
        }
        for (number, namespace) in (20..).zip(setup::WATCHED) {
            let client = env.client(&keys::PROFILE, number, Duration::from_millis(5));
            tasks.spawn(client.run(watches::KeyWatch::new(namespace, self.keys.clone())));
        }
        chain::spawn(&mut tasks, env, &self.keys);
        tasks
    }

    /// Runs `work` while restarting stores and checking them. Returns `None` at the first violation.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        while !self.findings.any() {
            tokio::select! {
                biased;
                Some((id, how)) = self.ended.1.recv() => self.clean_up(id, how).await,
                () = sleep_until(self.next_check) => {
                    self.next_check = Instant::now() + OBSERVE_INTERVAL;
                    self.observe();
                    for id in self.faults.take_due() {
                        self.start(id).await;
                    }
                }
                result = &mut work => return Some(result),
            }
        }
        None
    }

    fn observe(&self) {
        let running = self.net.running();
        for (id, process) in &running {
            self.raft.clock(*id, &process.core, self.trace.now_ms());
            self.raft.commits(&process.core);
        }
        for (id, process) in &running {
            let disk = self.stores[id].disk.engine.as_ref();
            self.raft.observe(*id, &process.core, disk);
            self.replicas.observe(&process.core, disk);
        }
        self.replicas.observe_map(&self.operator.tables());
        self.planted.act();
    }

    async fn start(&mut self, id: StoreId) {
        let Some(store) = self.stores.get_mut(&id).filter(|it| it.process().is_none()) else {
            return;
        };
        self.raft.restarted(id);
        let bugs = Bugs::new(None);
        match store.start(&self.network, &bugs, &self.written, &self.trace, &self.ended.0) {
            Ok(()) => {
                self.net
                    .open(id, store.process().cloned().unwrap_or_else(|| unreachable!("started")));
                let mut stores = self.net.stores();
                stores.extend((!stores.contains(&id)).then_some(id));
                self.net.set_stores(stores);
            }
            Err(StartError::Storage(StorageError::NoSpace { .. })) => self.faults.restart_soon(id),
            Err(error) if members::is_rejected(&error.to_string()) => self.depart(id),
            Err(error) => {
                self.findings.report(liveness::NAME, format!("store {id} does not start: {error}"));
            }
        }
    }

    /// Discards the state of a process that has stopped, and schedules its restart unless it has left the cluster.
    async fn clean_up(&mut self, id: StoreId, how: Ended) {
        self.net.close(id);
        let Some(store) = self.stores.get_mut(&id) else { return };
        let failure = store.process().and_then(|it| it.core.failure().borrow().clone());
        let why = failure.filter(|_| how == Ended::Failed).map(|fatal| fatal.why);
        store.clock.restart();
        store.crash(&self.network, &self.trace, why.is_some().then_some(usize::MAX)).await;
        match why {
            Some(why) if members::is_rejected(&why) => self.depart(id),
            Some(why) => self.findings.check(stays_up::NAME, stays_up::check(id, &why, false)),
            None => {
                self.counts.add("crashes");
                self.faults.restart_soon(id);
            }
        }
    }

    fn depart(&mut self, id: StoreId) {
        self.counts.add("stores left");
        self.former.extend(self.stores.remove(&id));
        self.net.set_stores(self.net.stores().into_iter().filter(|other| *other != id).collect());
    }
}
