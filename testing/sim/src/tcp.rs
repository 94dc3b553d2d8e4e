//! Simulation of whole stores with their real gRPC front ends and the real client, over simulated TCP.
//!
//! Stores and clients are turmoil hosts, each with its own runtime in simulated time. The sockets carry tonic's
//! HTTP/2 traffic. This mode tests the networking layers of the store and the client. Most seeds run in
//! [`crate::world`] instead, which is many times faster.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`net`] | sockets |
//! | [`host`] | a store |
//! | [`client`] | the client workload |
//! | [`plan`] | the fault schedule |
//! | [`bugs`] | planted bugs |
//!
//! Invariant: [`Options`] determines the result, with the exceptions listed in `docs/internals/testing.md`.

pub mod bugs;
pub mod client;
pub mod host;
pub mod net;
pub mod plan;

use crate::client::{Environment, pace};
use crate::invariants::{Findings, Violation, linearizable, liveness, no_panic};
use crate::observer::{Coverage, Observer};
use crate::trace::Trace;
use crate::workload::ledger::{Ledger, Tally};
use bugs::Bug;
use client::TcpWorkload;
use host::{Common, Host, name_of};
use net::Dialer;
use plan::{Fault, HEALTHY_LATENCY_MS, Planned};
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// Faults begin when the cluster has had time to form.
const FIRST_FAULT_MS: u64 = 3_000;
/// Time before a store that stopped itself is restarted.
const RESTART_MS: u64 = 500;
/// The time step at which messages are delivered and hosts run.
const TICK: Duration = Duration::from_millis(1);
/// Clients, each a host with a connection to each store.
const CLIENTS: u64 = 2;
/// Callers that share a client.
const CALLERS: u64 = 4;
/// Idle time for replicas to become equal before the last check.
const QUIET: Duration = Duration::from_secs(3);
/// A run that lasts longer than this after healing counts as hung.
const LONGEST_END_MS: u64 = 120_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all random choices derive.
    pub seed: u64,
    /// The planted bug, if any.
    pub bug: Option<Bug>,
    /// Total operations per second while there are no faults.
    pub rate: u64,
    /// Duration of the fault phase, in simulated seconds.
    pub fault_s: u64,
    /// Print every event.
    pub print: bool,
}

impl Options {
    /// Returns the default options for a seed.
    pub fn new(seed: u64) -> Options {
        Options { seed, bug: None, rate: 200, fault_s: 30, print: false }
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
    /// Counts of client outcomes.
    pub tally: Tally,
    /// Counts of what the observer checked.
    pub coverage: Coverage,
}

/// Runs one simulation.
pub fn run(options: &Options) -> Report {
    no_panic::listen();
    let world = World::new(options);
    let (findings, plan) = (world.common.findings.clone(), world.plan.clone());
    let (trace, ledger) = (world.common.trace.clone(), world.ledger.clone());
    let observer = world.common.observer.clone();
    // Tasks catch their own panics. This catches those of the simulated network.
    let restarts = catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_default();
    let verdict = linearizable::check(&ledger.calls());
    findings.check(linearizable::NAME, verdict);
    let mut violations = findings.all();
    violations.extend(
        no_panic::take_panics()
            .into_iter()
            .map(|what| Violation { invariant: no_panic::NAME, what }),
    );
    Report {
        seed: options.seed,
        violations,
        plan,
        trace: (trace.hash(), trace.events()),
        simulated_ms: trace.now_ms(),
        restarts,
        tally: ledger.tally(),
        coverage: observer.coverage(),
    }
}

struct World {
    options: Options,
    plan: Vec<Planned>,
    stores: Vec<Arc<Host>>,
    clients: Vec<String>,
    common: Common,
    ledger: Ledger,
    /// Elapsed simulated microseconds, for code that runs outside any host.
    elapsed_us: Arc<AtomicU64>,
    /// The restart time of each store that is down.
    due_ms: BTreeMap<usize, u64>,
    restarts: u64,
}

/// The network, with the hosts on it.
type Sim = turmoil::Sim<'static>;

impl World {
    fn new(options: &Options) -> World {
        let seed = options.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x7c9;
        let ids: Vec<StoreId> = (1..=3).filter_map(StoreId::new).collect();
        let elapsed_us = Arc::new(AtomicU64::new(0));
        let outside = elapsed_us.clone();
        let trace = Trace::with_clock(options.print, move || {
            turmoil::sim_elapsed()
                .unwrap_or_else(|| Duration::from_micros(outside.load(Ordering::Relaxed)))
        });
        let findings = Findings::default();
        let common = Common {
            observer: Observer::new(findings.clone(), trace.clone()),
            findings: findings.clone(),
            trace: trace.clone(),
            bug: options.bug,
        };
        let store = |id: &StoreId| {
            let seed = seed ^ u64::from(id.get()).wrapping_mul(0x5702);
            Host::new(*id, seed, &ids, common.clone())
        };
        let names: Vec<String> = ids.iter().map(|id| name_of(*id)).collect();
        let clients: Vec<String> = (1..=CLIENTS).map(|n| format!("client-{n}")).collect();
        let until_ms = FIRST_FAULT_MS + options.fault_s * 1_000;
        World {
            options: options.clone(),
            plan: plan::plan(options.seed, &names, &clients, FIRST_FAULT_MS, until_ms),
            stores: ids.iter().map(store).collect(),
            clients,
            ledger: Ledger::new(findings, trace),
            common,
            elapsed_us,
            due_ms: BTreeMap::new(),
            restarts: 0,
        }
    }

    /// Runs the simulation to its end, and returns the number of restarts.
    fn run(mut self) -> u64 {
        let mut sim = self.network();
        let until_ms = FIRST_FAULT_MS + self.options.fault_s * 1_000;
        let mut faults = self.plan.clone().into_iter().enumerate().peekable();
        let mut healed = false;
        loop {
            let now_ms = sim.elapsed().as_millis() as u64;
            while let Some((number, planned)) =
                faults.next_if(|(_, planned)| planned.at_ms <= now_ms && !healed)
            {
                let fault = &planned.fault;
                self.common.trace.record(format_args!("fault {number}: {fault:?}"));
                self.inject(&mut sim, fault, now_ms);
            }
            if now_ms >= until_ms && !healed {
                healed = true;
                self.common.trace.record(format_args!("healing"));
                self.repair(&sim);
                sim.set_max_message_latency(Duration::from_millis(HEALTHY_LATENCY_MS));
                self.due_ms.values_mut().for_each(|at| *at = now_ms);
            }
            self.start_due(&mut sim, now_ms);
            match sim.step() {
                Ok(false) if now_ms > until_ms + LONGEST_END_MS => {
                    let what = "the run did not finish".to_owned();
                    self.common.findings.report(liveness::NAME, what);
                    break;
                }
                Ok(false) => {}
                Ok(true) => break,
                Err(error) => {
                    let what = format!("a host stopped: {error}");
                    self.common.findings.report(no_panic::NAME, what);
                    break;
                }
            }
            let elapsed_us = sim.elapsed().as_micros() as u64;
            self.elapsed_us.store(elapsed_us, Ordering::Relaxed);
        }
        self.restarts
    }

    fn network(&self) -> Sim {
        let mut sim = turmoil::Builder::new()
            .rng_seed(self.options.seed)
            .tick_duration(TICK)
            .min_message_latency(Duration::ZERO)
            .max_message_latency(Duration::from_millis(HEALTHY_LATENCY_MS))
            .simulation_duration(Duration::from_secs(7 * 86_400))
            // Held messages all arrive at once on release.
            .tcp_capacity(1 << 16)
            .build();
        for store in &self.stores {
            let host = store.clone();
            sim.host(name_of(store.id), move || {
                let host = host.clone();
                async move {
                    host.run().await;
                    Ok(())
                }
            });
        }
        for (at, name) in self.clients.iter().enumerate() {
            sim.client(name.clone(), self.client(at as u64));
        }
        sim.client("auditor", self.auditor());
        sim
    }

    /// A client and its callers.
    fn client(&self, at: u64) -> impl Future<Output = turmoil::Result> + 'static {
        let (ledger, options) = (self.ledger.clone(), self.options.clone());
        let dialer = self.dialer();
        let mut stores: Vec<String> = self.stores.iter().map(|store| name_of(store.id)).collect();
        stores.rotate_left(at as usize % self.stores.len());
        let until_ms = FIRST_FAULT_MS + options.fault_s * 1_000;
        async move {
            // The first client sends unary calls. The others share batch streams.
            let net = client::connect(&stores, at > 0, &dialer)?;
            let (findings, trace) = (ledger.findings.clone(), ledger.trace.clone());
            let env = Environment { seed: options.seed, until_ms, net, findings, trace };
            let pace = pace(CLIENTS * CALLERS, options.rate);
            let callers = (0..CALLERS).map(|caller| {
                let caller = env.client(&client::PROFILE, at * CALLERS + caller, pace);
                caller.run(TcpWorkload::new(ledger.clone(), options.bug))
            });
            futures::future::join_all(callers).await;
            Ok(())
        }
    }

    /// A host that probes and reads every store after healing.
    fn auditor(&self) -> impl Future<Output = turmoil::Result> + 'static {
        let (ledger, hosts) = (self.ledger.clone(), self.stores.clone());
        let dialer = self.dialer();
        let healed_ms = FIRST_FAULT_MS + self.options.fault_s * 1_000;
        async move {
            sleep(Duration::from_millis(healed_ms)).await;
            let mut clients = Vec::new();
            for host in &hosts {
                let name = name_of(host.id);
                let client = client::connect(std::slice::from_ref(&name), true, &dialer)?;
                client::probe(&client, &ledger, &name, healed_ms).await;
                clients.push((client, name));
            }
            // In-flight calls end by their own deadlines.
            sleep(client::TIMEOUT).await;
            for (at, (client, name)) in clients.iter().enumerate() {
                if let Err(error) = client::read_all(client, &ledger, 1_000 + at as u64).await {
                    let what = format!("read failed at {name}: {error}");
                    ledger.findings.report(liveness::NAME, what);
                }
            }
            sleep(QUIET).await;
            hosts.iter().for_each(|host| host.recount());
            sleep(QUIET).await;
            Ok(())
        }
    }

    fn dialer(&self) -> Dialer {
        Dialer { trace: self.common.trace.clone() }
    }

    fn inject(&mut self, sim: &mut Sim, fault: &Fault, now_ms: u64) {
        match fault {
            Fault::Partition(links) => {
                links.iter().for_each(|(a, b)| sim.partition(a.as_str(), b.as_str()))
            }
            Fault::OneWay(from, to) => sim.partition_oneway(from.as_str(), to.as_str()),
            Fault::Hold(links) => links.iter().for_each(|(a, b)| sim.hold(a.as_str(), b.as_str())),
            Fault::Repair => self.repair(sim),
            Fault::Latency(most_ms) => {
                sim.set_max_message_latency(Duration::from_millis(*most_ms));
            }
            Fault::Kill { store, down_ms } => {
                self.crash(sim, *store, true);
                self.due_ms.insert(*store, now_ms + down_ms);
            }
            Fault::PowerCut { store, down_ms } => {
                // Partition the host first, so that its peers never see its sockets close. Its links are all healed
                // afterwards, including those of an earlier partition.
                let name = name_of(self.stores[*store].id);
                let others = self.others(*store);
                for other in &others {
                    sim.partition(name.as_str(), other.as_str());
                }
                self.crash(sim, *store, false);
                for other in &others {
                    sim.repair(name.as_str(), other.as_str());
                }
                self.due_ms.insert(*store, now_ms + down_ms);
            }
        }
    }

    /// Every other host.
    fn others(&self, store: usize) -> Vec<String> {
        let stores = self.stores.iter().enumerate();
        let stores = stores.filter(|(at, _)| *at != store);
        let stores = stores.map(|(_, store)| name_of(store.id));
        stores.chain(self.clients.iter().cloned()).chain(["auditor".to_owned()]).collect()
    }

    fn repair(&self, sim: &Sim) {
        for store in 0..self.stores.len() {
            let name = name_of(self.stores[store].id);
            for other in self.others(store) {
                sim.release(name.as_str(), other.as_str());
            }
        }
    }

    /// Kills a store's process. Its disk keeps `everything`, or else the synced writes and a random prefix of the rest.
    fn crash(&mut self, sim: &mut Sim, store: usize, everything: bool) {
        let host = &self.stores[store];
        if self.due_ms.contains_key(&store) {
            return;
        }
        sim.crash(name_of(host.id));
        let unsynced = host.disk.engine.unsynced_batches();
        let keep = if everything { unsynced } else { host.disk.some_unsynced() };
        self.common.trace.record(format_args!(
            "store {}: crash, {keep} of {unsynced} unsynced batches survive",
            host.id
        ));
        host.disk.engine.crash(keep);
    }

    /// Schedules restarts for stores that stopped themselves, and starts those that are due.
    fn start_due(&mut self, sim: &mut Sim, now_ms: u64) {
        for store in 0..self.stores.len() {
            if self.stores[store].has_failed() && !self.due_ms.contains_key(&store) {
                self.crash(sim, store, true);
                self.due_ms.insert(store, now_ms + RESTART_MS);
            }
        }
        let due: Vec<usize> =
            self.due_ms.iter().filter(|(_, at)| **at <= now_ms).map(|(store, _)| *store).collect();
        for store in due {
            self.due_ms.remove(&store);
            self.stores[store].clear();
            sim.bounce(name_of(self.stores[store].id));
            self.restarts += 1;
        }
    }
}
