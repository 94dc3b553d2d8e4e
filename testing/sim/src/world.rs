//! One simulation run: starts a cluster and its clients, injects faults, heals them and checks the result.
//!
//! [`RunOptions`] alone determines the result. Fault injection is in `world/faults.rs`, the final checks are in
//! `world/verdict.rs`, and store configuration is in `world/setup.rs`.

mod collections;
mod faults;
mod members;
mod merging;
mod setup;
mod verdict;

pub use setup::Layout;

use crate::bugs::{Bug, Bugs};
use crate::client::{Environment, Profile, pace};
use crate::client_network::ClientNetwork;
use crate::clock::MachineClock;
use crate::crash_trigger::CrashTrigger;
use crate::eventual_observer::{EventualCoverage, EventualObserver};
use crate::invariants::{Findings, Violation, journal_intact, liveness, no_panic, stays_up};
use crate::journal::JournalCoverage;
use crate::network::{Network, Tap};
use crate::observer::{Coverage, Observer};
use crate::plan::members::plan_with_changes;
use crate::plan::{Keep, Planned, plan};
use crate::process::Ended;
use crate::store::SimStore;
use crate::switch_observer::{SwitchObserver, Switches};
use crate::trace::Trace;
use crate::vote_observer::VoteObserver;
use crate::workload::bank::Bank;
use crate::workload::collections::{self as jobs, Collections, Counts, History, LostResults};
use crate::workload::eventual::{self, Eventual, EventualLedger};
use crate::workload::ledger::{Ledger, Tally};
use crate::workload::merging::{self as merges, MERGED, Merging};
use crate::workload::strong::{self, SteadyWrites, Strong};
use crate::workload::switched::{self, SWITCHED, Switched, SwitchedLedger};
use futures::FutureExt;
use rdb_server::config::Config;
use rdb_server::store::StartError;
use rdb_storage::StorageError;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Interval between checks of the stores' internal state.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);
/// Time before a store that stopped itself is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Clients that make bank transfers.
const BANK_CLIENTS: u64 = 4;
/// Clients that send Redis commands to each namespace, and their total jobs per second.
const REDIS_CLIENTS: (u64, u64) = (5, 80);
/// Faults begin when the cluster has had time to form.
const FIRST_FAULT_MS: u64 = 2_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The seed from which all random choices derive.
    pub seed: u64,
    /// The fault schedule, or `None` to generate it from the seed.
    pub plan: Option<Vec<Planned>>,
    /// The planted bug, if any.
    pub bug: Option<Bug>,
    /// Indexes of the plan's faults to omit.
    pub without: BTreeSet<usize>,
    /// The initial number of stores.
    pub stores: u64,
    /// Whether stores switch to the journal. This changes no event, unless the journal has a bug.
    pub journal: bool,
    /// Whether stores join and leave.
    pub members: bool,
    /// Whether clients also make bank transfers in transactions.
    pub bank: bool,
    /// Whether clients also run Redis commands on collections.
    pub collections: bool,
    /// Whether clients also run Redis commands that merge in eventual namespaces.
    pub merging: bool,
    /// The number of strong clients.
    pub clients: u64,
    /// Total operations per second of the strong clients, assuming zero latency.
    pub rate: u64,
    /// Whether the strong clients only write, at exactly `rate`.
    pub only_writes: bool,
    /// The number of eventual clients, and their total operations per second.
    pub eventual: (u64, u64),
    /// The number of clients of the switched namespace, and their total operations per second.
    pub switched: (u64, u64),
    /// Duration of the fault phase, in simulated seconds.
    pub fault_s: u64,
    /// Print every event.
    pub print: bool,
}

impl RunOptions {
    /// Returns the default options for a seed.
    pub fn new(seed: u64) -> RunOptions {
        RunOptions {
            seed,
            plan: None,
            bug: None,
            without: BTreeSet::new(),
            stores: 3,
            journal: true,
            members: false,
            bank: false,
            collections: false,
            merging: false,
            clients: 8,
            rate: 200,
            only_writes: false,
            eventual: (5, 150),
            switched: (4, 80),
            fault_s: 60,
            print: false,
        }
    }

    /// Returns the options for measuring the simulator's speed: only strong writes, at the default rate. Faults would
    /// inflate the result, because stores that are down do no work.
    pub fn steady() -> RunOptions {
        RunOptions {
            plan: Some(Vec::new()),
            only_writes: true,
            eventual: (0, 1),
            switched: (0, 1),
            ..RunOptions::new(1)
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violated invariants.
    pub violations: Vec<Violation>,
    /// The fault schedule.
    pub plan: Vec<Planned>,
    /// The hash of all events, and their number.
    pub trace: (u64, u64),
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// Restarts of stores after a crash.
    pub restarts: u64,
    /// Stores that were started to join, and stores that stopped because they were removed or refused.
    pub members: (u64, u64),
    /// Counts of client outcomes.
    pub tally: Tally,
    /// Counts of Redis jobs, by namespace.
    pub collections: BTreeMap<&'static str, Counts>,
    /// Counts of merging commands, by namespace.
    pub merging: BTreeMap<&'static str, merges::Counts>,
    /// Counts of the Raft state that was checked.
    pub coverage: Coverage,
    /// Counts of what the journals did.
    pub journal: JournalCoverage,
    /// Counts of what was checked in eventual namespaces.
    pub eventual: EventualCoverage,
    /// Counts of what was checked in switches.
    pub switches: Switches,
    /// Switches that config votes alone started.
    pub voted: u64,
    /// Acknowledged writes to the switched namespace: (strong, eventual).
    pub switched_acknowledged: (usize, usize),
    /// The number of regions that received those writes.
    pub switched_regions: usize,
    /// Eventual writes that each store acknowledged in each simulated second.
    pub eventual_by_second: BTreeMap<(StoreId, u64), u64>,
}

/// Runs one simulation.
///
/// # Errors
/// The async runtime cannot be created, or the simulator itself panicked.
pub fn run(options: &RunOptions) -> std::io::Result<Report> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    no_panic::listen();
    let simulation = AssertUnwindSafe(async { World::new(options).run().await }).catch_unwind();
    let Ok(mut report) = runtime.block_on(simulation) else {
        let (seed, panics) = (options.seed, no_panic::take_panics().join("; "));
        return Err(std::io::Error::other(format!(
            "seed {seed}: the simulator panicked: {panics}"
        )));
    };
    drop(runtime);
    let panics = no_panic::take_panics()
        .into_iter()
        .map(|what| Violation { invariant: no_panic::NAME, what });
    report.violations.extend(panics);
    Ok(report)
}

struct World {
    options: RunOptions,
    ids: Vec<StoreId>,
    stores: BTreeMap<StoreId, SimStore>,
    network: Network,
    client_net: ClientNetwork,
    bugs: Bugs,
    crash_trigger: Arc<CrashTrigger>,
    observer: Observer,
    eventual: EventualObserver,
    switches: SwitchObserver,
    vote_observer: VoteObserver,
    ledger: Ledger,
    eventual_ledger: EventualLedger,
    switched_ledger: SwitchedLedger,
    /// One for each namespace that has collections.
    histories: Vec<History>,
    /// One for each namespace that gets merging commands.
    merging: Vec<merges::History>,
    /// Stores whose clock ever jumped by more than a second, and those of them whose clock jumped forward.
    skewed: BTreeSet<StoreId>,
    far_ahead: BTreeSet<StoreId>,
    findings: Findings,
    trace: Trace,
    began: Instant,
    ended_tx: mpsc::Sender<(StoreId, Ended)>,
    ended_rx: mpsc::Receiver<(StoreId, Ended)>,
    /// The restart time of each store that is down.
    due: BTreeMap<StoreId, Instant>,
    /// Downtime of each store after its targeted crash.
    down: BTreeMap<StoreId, Duration>,
    /// Downtime after a crash at a switch step, in milliseconds.
    at_step_ms: u64,
    /// Stores with flipped bits. They may refuse to serve or to start.
    corrupted: BTreeSet<StoreId>,
    restarts: u64,
    operator: members::Operator,
}

impl World {
    fn new(options: &RunOptions) -> World {
        let seed = options.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5eed;
        let ids: Vec<StoreId> = (1..=options.stores).filter_map(StoreId::new).collect();
        let trace = Trace::new(options.print);
        let findings = Findings::default();
        let observer = Observer::new(findings.clone(), trace.clone());
        let bugs = Bugs::new(options.bug);
        let client_net = ClientNetwork::new(seed ^ 0xd00);
        let crash_trigger = Arc::new(CrashTrigger::new(client_net.clone()));
        let peers: BTreeMap<u16, String> =
            ids.iter().map(|id| (id.get(), format!("store-{id}"))).collect();
        let (ended_tx, ended_rx) = mpsc::channel(64);
        let began = Instant::now();
        let spares = if options.members { members::SPARES } else { 0 };
        let all: Vec<StoreId> = (1..=options.stores + spares).filter_map(StoreId::new).collect();
        let stores = all.iter().map(|id| {
            let clock = MachineClock::new(began);
            let seed = seed ^ u64::from(id.get()).wrapping_mul(0x5702);
            let tune = |config: &mut Config| setup::tune(config, options);
            let mut store = SimStore::new(*id, seed, clock, &peers, tune);
            store.uses_journal = options.journal;
            (*id, store)
        });
        let mut stores: BTreeMap<StoreId, SimStore> = stores.collect();
        let disks = stores.iter().map(|(id, store)| (*id, store.disk.clone()));
        let eventual = EventualObserver::new(findings.clone(), trace.clone(), disks.collect());
        // The observers come first, so they see messages before a planted bug alters them.
        let mut taps: Vec<Arc<dyn Tap>> =
            vec![Arc::new(observer.clone()), Arc::new(eventual.clone())];
        taps.extend(bugs.taps());
        taps.push(crash_trigger.clone());
        // A collection and its rows must be in one region.
        let uses_switched = options.switched.0 > 0 && Layout::of_run(options) == Layout::OneRegion;
        let (mut histories, mut merging) = (Vec::new(), Vec::new());
        if options.collections {
            taps.push(Arc::new(LostResults::default()));
            histories.push(History::new(jobs::WORK, findings.clone()));
            // This history assumes that an eventual namespace rejects increments.
            if uses_switched && !options.merging {
                histories.push(History::new(SWITCHED, findings.clone()));
            }
        }
        if options.merging {
            merging.push(merges::History::new(MERGED, findings.clone()));
            if uses_switched {
                merging.push(merges::History::new(SWITCHED, findings.clone()));
            }
        }
        let network = Network::new(seed ^ 0x2e7, trace.clone(), taps);
        let mut operator = members::Operator::default();
        operator.spares.extend(all[ids.len()..].iter().rev().filter_map(|id| stores.remove(id)));
        client_net.set_stores(ids.clone());
        World {
            operator,
            histories,
            merging,
            options: options.clone(),
            stores,
            network,
            client_net,
            bugs,
            observer,
            eventual,
            crash_trigger: crash_trigger.clone(),
            switches: SwitchObserver::new(findings.clone(), trace.clone(), crash_trigger.clone()),
            vote_observer: VoteObserver::new(findings.clone(), trace.clone(), &ids),
            ledger: Ledger::new(findings.clone(), trace.clone()),
            eventual_ledger: EventualLedger::new(findings.clone(), trace.clone()),
            switched_ledger: SwitchedLedger::new(findings.clone(), trace.clone()),
            ids,
            skewed: BTreeSet::new(),
            far_ahead: BTreeSet::new(),
            findings,
            trace,
            began,
            ended_tx,
            ended_rx,
            due: BTreeMap::new(),
            down: BTreeMap::new(),
            at_step_ms: 0,
            corrupted: BTreeSet::new(),
            restarts: 0,
        }
    }

    async fn run(mut self) -> Report {
        let until_ms = FIRST_FAULT_MS + self.options.fault_s * 1_000;
        let plan = self.options.plan.take().unwrap_or_else(|| match self.options.members {
            true => {
                plan_with_changes(self.options.seed, self.options.stores, FIRST_FAULT_MS, until_ms)
            }
            false => plan(self.options.seed, &self.ids, FIRST_FAULT_MS, until_ms),
        });
        let switched = self.options.switched.0 > 0;
        let network = tokio::spawn(self.network.clone().run());
        for id in self.ids.clone() {
            self.start(id).await;
        }
        let until = self.began + Duration::from_millis(until_ms);
        let mut clients = self.spawn_clients(until_ms);
        for (number, planned) in plan.iter().enumerate() {
            let at = self.began + Duration::from_millis(planned.at_ms);
            self.advance(at, Findings::any).await;
            if self.findings.any() {
                break;
            }
            let is_omitted = self.options.without.contains(&number);
            if !is_omitted && (switched || !planned.fault.is_about_switches()) {
                let store_at = |position: StoreId| {
                    self.ids[usize::from(position.get()).min(self.ids.len()) - 1]
                };
                let fault = planned.fault.for_stores(store_at);
                self.trace.record(format_args!("fault {number}: {fault:?}"));
                self.inject(&fault).await;
            }
        }
        self.advance(until, Findings::any).await;
        // Skip the final checks after a violation. They would add no information.
        let eventual = if self.findings.any() {
            EventualCoverage::default()
        } else {
            self.heal_and_check(&mut clients).await
        };
        clients.abort_all();
        network.abort();
        // Break the reference cycle (network, tap, stores, network), or every run would leak its memory.
        for id in &self.ids {
            self.client_net.close(*id);
            self.network.unplug(*id);
        }
        let journal = self.stores.values().map(|store| store.disk.journal.coverage()).sum();
        self.stores.clear();
        let departed = self.operator.departed();
        Report {
            seed: self.options.seed,
            violations: self.findings.all(),
            plan,
            trace: (self.trace.hash(), self.trace.events()),
            simulated_ms: self.trace.now_ms(),
            restarts: self.restarts,
            members: (self.ids.len() as u64 + departed - self.options.stores, departed),
            tally: self.ledger.tally(),
            collections: self.histories.iter().map(|it| (it.namespace, it.counts())).collect(),
            merging: self.merging.iter().map(|it| (it.namespace, it.counts())).collect(),
            coverage: self.observer.coverage(),
            journal,
            eventual,
            switches: self.switches.switches(),
            voted: self.vote_observer.voted(),
            switched_acknowledged: self.switched_ledger.acknowledged(),
            switched_regions: self.switched_ledger.with(|acked, _, _| {
                let regions: BTreeSet<_> = acked.iter().map(|write| write.region).collect();
                regions.len()
            }),
            eventual_by_second: self.eventual_ledger.by_second(),
        }
    }

    /// Starts the clients of every workload. `until_ms` is the time at which the faults end.
    fn spawn_clients(&self, until_ms: u64) -> JoinSet<()> {
        let RunOptions { seed, clients: count, rate, .. } = self.options;
        let (findings, trace) = (self.findings.clone(), self.trace.clone());
        let env = Environment { seed, until_ms, net: self.client_net.clone(), findings, trace };
        let clients = |profile: &'static Profile, (count, rate): (u64, u64)| {
            let env = &env;
            (0..count).map(move |number| env.client(profile, number, pace(count, rate)))
        };
        let mut tasks = JoinSet::new();
        for mut client in clients(&strong::PROFILE, (count, rate)) {
            if self.options.only_writes {
                let until = self.began + Duration::from_millis(until_ms);
                let workload = SteadyWrites::new(&mut client, self.ledger.clone(), until);
                tasks.spawn(client.run(workload));
            } else {
                tasks.spawn(client.run(Strong::new(self.ledger.clone())));
            }
        }
        for number in (count..count + BANK_CLIENTS).filter(|_| self.options.bank) {
            let mut client = env.client(&strong::PROFILE, number, Duration::ZERO);
            let workload = Bank::new(&mut client, self.ledger.clone());
            tasks.spawn(client.run(workload));
        }
        let redis_clients = |namespaces: usize| {
            (REDIS_CLIENTS.0 * namespaces as u64, REDIS_CLIENTS.1 * namespaces as u64)
        };
        let all = redis_clients(self.histories.len());
        for (client, history) in clients(&jobs::PROFILE, all).zip(self.histories.iter().cycle()) {
            tasks.spawn(client.run(Collections::new(history.clone())));
        }
        let all = redis_clients(self.merging.len());
        for (client, history) in clients(&merges::PROFILE, all).zip(self.merging.iter().cycle()) {
            let workload = Merging::new(&client, history.clone());
            tasks.spawn(client.run(workload));
        }
        for client in clients(&eventual::PROFILE, self.options.eventual) {
            let workload = Eventual::new(&client, self.eventual_ledger.clone());
            tasks.spawn(client.run(workload));
        }
        for client in clients(&switched::PROFILE, self.options.switched) {
            let workload =
                Switched::new(&client, self.switched_ledger.clone(), !self.options.merging);
            tasks.spawn(client.run(workload));
        }
        tasks
    }

    /// Advances time, regardless of violations.
    async fn advance_until(&mut self, until: Instant) {
        self.advance(until, |_| false).await;
    }

    /// Advances time until `until` or until `should_stop` holds. Meanwhile it restarts stores that are due, cleans up those
    /// that stopped, and runs the observers.
    async fn advance(&mut self, until: Instant, should_stop: impl Fn(&Findings) -> bool) {
        let mut next_check = Instant::now();
        loop {
            let now = Instant::now();
            if now >= until || should_stop(&self.findings) {
                return;
            }
            if now >= next_check {
                self.observe();
                if self.options.members {
                    self.check_members();
                }
                next_check = now + OBSERVE_INTERVAL;
            }
            let due: Vec<StoreId> =
                self.due.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect();
            for id in due {
                self.due.remove(&id);
                self.start(id).await;
            }
            let wake = self.due.values().copied().min().unwrap_or(until);
            tokio::select! {
                biased;
                Some((id, how)) = self.ended_rx.recv() => {
                    self.trace.record(format_args!("store {id}: ended: {how:?}"));
                    if how == Ended::Failed && self.handle_fatal_error(id).await {
                        continue;
                    }
                    let down = match how {
                        Ended::AtStep => Duration::from_millis(self.at_step_ms),
                        _ => self.down.remove(&id).unwrap_or(RESTART_DELAY),
                    };
                    self.crash(id, Keep::Some, down).await;
                }
                () = sleep_until(wake.min(next_check).min(until)) => {}
            }
        }
    }

    /// Handles a store that stopped with a fatal error. Returns whether it has left the cluster for good.
    async fn handle_fatal_error(&mut self, id: StoreId) -> bool {
        let process = self.stores.get(&id).and_then(|store| store.process());
        let why = process.and_then(|process| process.core.failure().borrow().clone());
        let why = why.map(|fatal| fatal.why).unwrap_or_default();
        if self.departs(id, &why).await {
            return true;
        }
        let verdict = stays_up::check(id, &why, self.corrupted.contains(&id));
        self.findings.check(stays_up::NAME, verdict);
        false
    }

    fn observe(&self) {
        for (id, store) in &self.stores {
            if let Some(process) = store.process() {
                self.observer.clock(*id, &process.core, self.trace.now_ms());
                self.observer.commits(&process.core);
            }
        }
        for (id, store) in &self.stores {
            // A corrupted disk is checked again once it is repaired.
            if let Some(process) = store.process()
                && !self.corrupted.contains(id)
            {
                self.observer.observe(*id, &process.core, store.disk.engine.as_ref());
                let most_clocks_correct = self.far_ahead.len() < 2;
                self.eventual.observe(*id, process, most_clocks_correct);
                self.switches.observe(process);
                self.vote_observer.observe(&process.core);
            }
        }
    }

    fn check_journal(&self, id: StoreId) {
        if let Some(store) = self.stores.get(&id)
            && let Some(rows) = store.disk.journal.contents()
        {
            let verdict = journal_intact::check(id, rows.as_ref(), store.disk.engine.as_ref());
            self.findings.check(journal_intact::NAME, verdict);
        }
    }

    async fn start(&mut self, id: StoreId) {
        let Some(store) = self.stores.get_mut(&id) else {
            return;
        };
        if store.process().is_some() {
            return;
        }
        self.observer.restarted(id);
        match store.start(&self.network, &self.bugs, &self.switches, &self.trace, &self.ended_tx) {
            Ok(()) => {
                if let Some(process) = store.process() {
                    self.client_net.open(id, process.clone());
                }
                self.check_journal(id);
            }
            Err(error) => {
                let what = format!("store {id} does not start: {error}");
                self.trace.record(format_args!("{what}"));
                if self.departs(id, &what).await {
                    return;
                }
                // A store is right to refuse to start on a full disk or after a failed sync.
                let disk_fault = matches!(
                    &error,
                    StartError::Storage(StorageError::NoSpace { .. } | StorageError::Io { .. })
                );
                if !self.corrupted.contains(&id) && !disk_fault {
                    self.findings.report(liveness::NAME, what);
                }
                // Retry, as a supervisor would.
                self.due.insert(id, Instant::now() + RESTART_DELAY);
            }
        }
    }

    async fn crash(&mut self, id: StoreId, keep: Keep, down: Duration) {
        self.client_net.close(id);
        let Some(store) = self.stores.get_mut(&id) else {
            return;
        };
        if store.process().is_none() {
            return;
        }
        // Losing unsynced writes implies that the machine rebooted, not only the process.
        if keep != Keep::Everything {
            store.clock.restart();
        }
        let keep = match keep {
            Keep::Nothing => Some(0),
            Keep::Everything => Some(usize::MAX),
            Keep::Some => None,
        };
        let unsynced = store.disk.engine.unsynced_batches();
        let kept = store.crash(&self.network, &self.trace, keep).await;
        if kept < unsynced {
            self.eventual_ledger.crashed(id);
        }
        self.bugs.crashed(id, &store.disk.engine, kept);
        self.due.insert(id, Instant::now() + down);
        self.restarts += 1;
    }
}
