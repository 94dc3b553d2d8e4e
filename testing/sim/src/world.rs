//! One simulation run. [`RunOptions`] alone determines the result.
//!
//! | Phase | Modules |
//! |---|---|
//! | start the stores, and create the namespaces | `forming`, `setup` |
//! | run the clients, and follow the plan | `clients`, `faults`, `members` |
//! | heal, and wait until everything has finished | `settling` |
//! | compare the data with the histories | `verdict`, `commands`, `merging` |
//! | inject single faults whose effects are known exactly | `drills` |
//!
//! Throughout, `supervisor` restarts stores and runs the observers. A run ends at its first violation.

mod caches;
mod clients;
mod collections;
mod commands;
mod drills;
mod faults;
mod feeds;
mod forming;
mod members;
mod merging;
mod options;
mod report;
mod settling;
pub(crate) mod setup;
mod supervisor;
mod verdict;

pub use options::RunOptions;
pub use report::{RARE_EVENTS, Report};

use crate::bugs::Bugs;
use crate::bugs::placement::Planted;
use crate::client::Environment;
use crate::client_network::ClientNetwork;
use crate::crash_trigger::CrashTrigger;
use crate::eventual_observer::{EventualCoverage, EventualObserver};
use crate::features::{Counts, Feature};
use crate::invariants::{Findings, Violation, liveness, no_panic};
use crate::network::{Network, Tap};
use crate::observer::Observer;
use crate::operator::Operator;
use crate::outages::Outages;
use crate::plan::Planned;
use crate::process::Ended;
use crate::replica_observer::Replicas;
use crate::steps::Steps;
use crate::store::SimStore;
use crate::switch_observer::SwitchObserver;
use crate::trace::Trace;
use crate::traffic::{Meter, Traffic};
use crate::vote_observer::VoteObserver;
use crate::workload::commands::namespace::{Namespace, WORK};
use crate::workload::eventual::EventualLedger;
use crate::workload::jobs::LostResults;
use crate::workload::keys::KeyLedger;
use crate::workload::ledger::Ledger;
use crate::workload::switched::SwitchedLedger;
use crate::write_observer::Written;
use futures::FutureExt;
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
/// Faults begin when the cluster has had time to form.
const FIRST_FAULT_MS: u64 = 2_000;

/// Runs one simulation.
///
/// # Errors
/// The async runtime cannot be created.
pub fn run(options: &RunOptions) -> std::io::Result<Report> {
    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    let _stopped = crate::real_clock::Stopped::new();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    no_panic::listen();
    let simulation = AssertUnwindSafe(Box::pin(simulate(options))).catch_unwind();
    let mut report =
        tokio::task::LocalSet::new().block_on(&runtime, simulation).unwrap_or_default();
    drop(runtime);
    let panics = no_panic::take_panics().into_iter();
    report.violations.splice(..0, panics.map(|what| Violation { invariant: no_panic::NAME, what }));
    Ok(Report { seed: options.seed, ..report })
}

async fn simulate(options: &RunOptions) -> Report {
    let (trace, counts, began) = (Trace::new(options.print), Counts::default(), Instant::now());
    let mut stores = Vec::from_iter(
        (1..=options.stores as u16).filter_map(|id| setup::store(options, id, began)),
    );
    if options.has(Feature::AutoIds) {
        match forming::form(options, &mut stores, &trace, &counts).await {
            Ok(true) => {}
            result => {
                let violation =
                    result.err().map(|what| Violation { invariant: forming::NAME, what });
                return Report::new(Vec::from_iter(violation), &trace, &counts);
            }
        }
    }
    let (mut world, plan) = (World::new(options, stores, trace, counts, began), options.plan());
    tokio::spawn(world.network.clone().run());
    world.phases(&plan).await;
    // Break the reference cycle (network, tap, stores, network), or every run would leak its memory.
    for (id, _) in world.client_net.running() {
        world.client_net.close(id);
        world.network.unplug(id);
    }
    Report { plan, ..world.report() }
}

type Exit = (StoreId, Ended);

struct World {
    options: RunOptions,
    /// The stores that have been started and have not left.
    stores: BTreeMap<StoreId, SimStore>,
    fleet: members::Fleet,
    network: Network,
    client_net: ClientNetwork,
    operator: Operator,
    episodes: JoinSet<Option<()>>,

    outages: Arc<Outages>,
    steps: Arc<Steps>,
    crash_trigger: Arc<CrashTrigger>,
    bugs: Bugs,
    planted: Arc<Planted>,
    /// Stores whose clock ever jumped by more than a second, and those of them whose clock jumped forward.
    skewed: BTreeSet<StoreId>,
    far_ahead: BTreeSet<StoreId>,
    /// Stores with flipped bits. They may refuse to serve or to start.
    corrupted: BTreeSet<StoreId>,
    /// Downtime of each store after its targeted crash.
    down: BTreeMap<StoreId, Duration>,
    /// Downtime after a crash at a switch step, in milliseconds.
    at_step_ms: u64,
    ended: (mpsc::Sender<Exit>, mpsc::Receiver<Exit>),

    observer: Observer,
    eventual: EventualObserver,
    switches: SwitchObserver,
    vote_observer: VoteObserver,
    replicas: Arc<Replicas>,
    written: Written,
    meter: Arc<Meter>,
    next_check: Instant,

    ledger: Ledger,
    eventual_ledger: EventualLedger,
    switched_ledger: SwitchedLedger,
    keys: KeyLedger,
    commands: Vec<std::rc::Rc<Namespace>>,
    /// One for each namespace that gets merging commands.
    merging: Vec<crate::workload::merging::History>,

    findings: Findings,
    counts: Counts,
    pinned: crate::workload::caches::Pinned,
    feeds: crate::workload::feeds::Shared,
    renewed: crate::workload::fields::Renewed,
    sketches: crate::workload::sketches::History,
    trace: Trace,
    restarts: u64,
    convergence: EventualCoverage,
    traffic: Option<Traffic>,
}

impl World {
    fn new(
        options: &RunOptions,
        stores: Vec<SimStore>,
        trace: Trace,
        counts: Counts,
        began: Instant,
    ) -> World {
        let (seed, findings) = (options.mixed_seed(), Findings::default());
        let mut stores = BTreeMap::from_iter(stores.into_iter().map(|it| (it.id, it)));
        let mut fleet = members::Fleet::new(options, &stores, began);
        let (ids, mut disks) = (Vec::from_iter(stores.keys().copied()), BTreeMap::new());
        for store in stores.values_mut().chain(&mut fleet.spares) {
            store.uses_journal = options.has(Feature::Journal);
            // The first seeds, among them those of `caught-by`, leave a stalled store its work, as a single slow sync does.
            store.watches_disk = options.seed > 50 || options.has(Feature::Grey);
            store.has_small_thresholds = options.has(Feature::Thresholds);
            store.uses_grpc = options.has(Feature::Grpc);
            disks.insert(store.id, store.disk.clone());
        }
        let client_net = ClientNetwork::new(seed ^ 0xd00);
        client_net.set_stores(ids.clone());
        let operator = Operator::new(client_net.clone(), trace.clone());
        let (bugs, planted) =
            (Bugs::new(options.bug), Arc::new(Planted::new(options.bug, operator.clone())));
        let crash_trigger = Arc::new(CrashTrigger::new(client_net.clone()));
        let observer = Observer::new(findings.clone(), trace.clone());
        let eventual = EventualObserver::new(findings.clone(), trace.clone(), disks.clone());
        let replicas = Arc::new(Replicas::new(findings.clone(), counts.clone()));
        let (steps, meter) = (Arc::new(Steps::default()), Arc::new(Meter::default()));
        // The observers come first, so they see messages before a planted bug alters them.
        let mut taps: Vec<Arc<dyn Tap>> = vec![
            Arc::new(observer.clone()),
            Arc::new(eventual.clone()),
            replicas.clone(),
            steps.clone(),
            meter.clone(),
            planted.clone(),
        ];
        taps.extend(bugs.taps());
        taps.push(crash_trigger.clone());
        if options.has(Feature::Commands) {
            taps.push(Arc::new(LostResults::default()));
        }
        let network = Network::new(seed ^ 0x2e7, trace.clone(), taps);
        if seed % 4 == 3 {
            network.spare_answers();
        }
        let merging = clients::merging_histories(options, &findings);
        let names = WORK.into_iter().filter(|_| options.has(Feature::Commands));
        let commands =
            names.map(|it| Namespace::new(it, options, operator.clone(), counts.clone())).collect();
        World {
            options: options.clone(),
            episodes: JoinSet::new(),
            ended: mpsc::channel(2 * disks.len()),
            outages: Arc::new(Outages::new(
                network.clone(),
                client_net.clone(),
                disks,
                trace.clone(),
                findings.clone(),
            )),
            skewed: BTreeSet::new(),
            far_ahead: BTreeSet::new(),
            corrupted: BTreeSet::new(),
            down: BTreeMap::new(),
            at_step_ms: 0,
            switches: SwitchObserver::new(findings.clone(), trace.clone(), crash_trigger.clone()),
            vote_observer: VoteObserver::new(findings.clone(), trace.clone(), &ids),
            written: Written::new(
                options,
                planted.clone(),
                operator.clone(),
                findings.clone(),
                counts.clone(),
            ),
            next_check: Instant::now(),
            ledger: Ledger::new(findings.clone(), trace.clone()),
            eventual_ledger: EventualLedger::new(findings.clone(), trace.clone()),
            switched_ledger: SwitchedLedger::new(findings.clone(), trace.clone()),
            keys: KeyLedger::new(options.has(Feature::AcceptMissing), counts.clone()),
            restarts: 0,
            convergence: EventualCoverage::default(),
            traffic: None,
            stores,
            fleet,
            network,
            client_net,
            operator,
            steps,
            crash_trigger,
            bugs,
            planted,
            observer,
            eventual,
            replicas,
            meter,
            commands,
            merging,
            findings,
            counts,
            pinned: Default::default(),
            feeds: Default::default(),
            renewed: Default::default(),
            sketches: Default::default(),
            trace,
        }
    }

    fn has(&self, feature: Feature) -> bool {
        self.options.has(feature)
    }

    fn ids(&self) -> Vec<StoreId> {
        self.stores.keys().copied().collect()
    }

    /// Like every phase, returns `None` once there is a violation.
    async fn phases(&mut self, plan: &[Planned]) -> Option<()> {
        for id in self.ids() {
            self.start(id).await;
        }
        let (operator, options) = (self.operator.clone(), self.options.clone());
        self.require(liveness::NAME, setup::create(&operator, &options)).await?;
        let began = Instant::now();
        let env = Environment {
            seed: options.seed,
            until_ms: self.trace.now_ms() + options.until_ms(),
            may_forward: options.has(Feature::Placement),
            net: self.client_net.clone(),
            findings: self.findings.clone(),
            trace: self.trace.clone(),
        };
        let clients = self.spawn_clients(&env);
        for (number, planned) in
            plan.iter().enumerate().filter(|(at, _)| !options.without.contains(at))
        {
            self.during(sleep_until(began + Duration::from_millis(planned.at_ms))).await?;
            let ids = self.ids();
            let fault = planned
                .fault
                .for_stores(|position| ids[usize::from(position.get()).min(ids.len()) - 1]);
            self.trace.record(format_args!("fault {number}: {fault:?}"));
            self.inject(&fault).await;
        }
        self.during(sleep_until(began + Duration::from_millis(options.until_ms()))).await?;
        self.heal().await;
        self.settle(clients).await?;
        self.check(&env).await?;
        if options.measures {
            self.traffic = self.during(self.meter.clone().measure(&operator)).await;
        }
        self.drill().await
    }
}
