//! Injects and heals one fault after another, measures recovery, and runs the final checks.
//!
//! Bank transfers run in transactions. Other workloads run on a strong namespace, an eventual one, and one that switches modes continuously.
//! After the first rounds, those of [`crate::placed`] join them. Faults that this machine does not support are reported as skipped.

use crate::faults::{Context, Fault, Kind};
use crate::load::Load;
use crate::placed::Placed;
use crate::schedule::Schedule;
use crate::testbed::{STORES, Testbed, TestbedOptions};
use rdb_client::NamespaceOptions;
use rdb_testkit::Error;
use rdb_testkit::wait::eventually;
use rdb_testkit::workload::switching::Switching;
use rdb_testkit::workload::transfers::Transfers;
use rdb_testkit::workload::{History, WorkloadOptions};
use rdb_types::Mode;
use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The number of acknowledged writes to wait for before a fault and after healing it.
const CALM_WRITES: usize = 60;
/// The scan timeout. A serving store responds at once; the margin is for a busy machine.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The seed of all random choices.
    pub seed: u64,
    /// Kinds of faults to choose from.
    pub kinds: Vec<Kind>,
    /// The maximum duration of a freeze, a partition or the interruption of a membership change.
    pub longest: Duration,
    /// No round starts after this much time.
    pub time: Option<Duration>,
    /// The maximum number of rounds, including skipped ones.
    pub rounds: Option<u32>,
    /// The number of rounds before placement is enabled.
    pub unplaced_rounds: u32,
    /// Timeouts as a multiple of the recovery targets.
    pub timeout_factor: u32,
    /// The testbed to run on.
    pub cluster: TestbedOptions,
}

/// The strong workload: heavy enough to expose bugs, and light enough to check.
pub fn load_options(seed: u64) -> WorkloadOptions {
    WorkloadOptions {
        pinned: 3,
        keys: 8,
        pace: Duration::from_millis(8),
        seed,
        ..WorkloadOptions::default()
    }
}

/// The workload for an eventual or switching namespace. Each store has one pinned client, which writes each key once.
/// So every store has writes to replicate, and no acknowledged value is overwritten.
pub fn eventual_options(namespace: &str, seed: u64) -> WorkloadOptions {
    WorkloadOptions {
        clients: 0,
        pinned: STORES,
        keys: 0,
        pace: Duration::from_millis(50),
        namespace: namespace.to_owned(),
        seed,
        ..WorkloadOptions::default()
    }
}

const EVENTUAL: &str = "eventual";
const SWITCHED: &str = "switched";

/// The workloads that run during the faults.
struct Loads {
    strong: Load,
    eventual: Load,
    switched: Load,
    switching: Switching,
    bank: Transfers,
}

/// The outcome of a run.
#[derive(Debug)]
pub enum Ended {
    /// Every check passed.
    Held(Summary),
    /// A check failed, or the harness could not run.
    Broken {
        /// The failure, with its round.
        error: Error,
        /// The directory with the logs, data and history, if a cluster was started.
        kept: Option<PathBuf>,
    },
}

/// Round counts and worst recovery times for each kind of fault.
#[derive(Debug, Default)]
pub struct Summary {
    kinds: BTreeMap<&'static str, Times>,
}

/// The statistics of one kind of fault.
#[derive(Clone, Debug, Default)]
struct Times {
    rounds: u32,
    skipped: u32,
    /// Worst times until writes resume after injection, until they resume after healing, and until all stores are ready
    /// after healing.
    during: Option<Duration>,
    after: Duration,
    ready: Duration,
    /// Rounds that missed a target but met the timeout.
    slow: u32,
}

impl Summary {
    /// Rounds in which a fault was injected.
    pub fn rounds(&self) -> u32 {
        self.kinds.values().map(|times| times.rounds).sum()
    }

    /// Rounds skipped because this machine does not support the fault.
    pub fn skipped(&self) -> u32 {
        self.kinds.values().map(|times| times.skipped).sum()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:<14} {:>6} {:>7}  {:>21} {:>21} {:>16} {:>5}",
            "fault",
            "rounds",
            "skipped",
            "worst: writes during",
            "writes after healing",
            "all ready after",
            "slow"
        )?;
        for (kind, times) in &self.kinds {
            let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
            let during = times.during.map_or_else(|| "-".to_owned(), seconds);
            writeln!(
                f,
                "{kind:<14} {:>6} {:>7}  {during:>21} {:>21} {:>16} {:>5}",
                times.rounds,
                times.skipped,
                seconds(times.after),
                seconds(times.ready),
                times.slow
            )?;
        }
        Ok(())
    }
}

/// Runs the fault schedule. `progress` receives each line of the report.
pub async fn run(options: &RunOptions, progress: &dyn Fn(String)) -> Ended {
    let mut summary = Summary::default();
    match on_cluster(options, &mut summary, progress).await {
        Ok(()) => Ended::Held(summary),
        Err((error, kept)) => Ended::Broken { error, kept },
    }
}

/// All rounds, and the final checks.
async fn on_cluster(
    options: &RunOptions,
    summary: &mut Summary,
    progress: &dyn Fn(String),
) -> Result<(), (Error, Option<PathBuf>)> {
    let started = Testbed::start(&options.cluster).await;
    let mut cluster = started.map_err(|error| (error, None))?;
    progress(format!("a cluster of three in {}; {}", cluster.dir().display(), cluster.description));
    let loads = Loads::start(&cluster, options.seed).await;
    let loads = loads.map_err(|error| (error, None))?;
    let held = rounds(options, &mut cluster, &loads, summary, progress).await;
    // Stop switching modes before the histories are checked.
    let switches = match held {
        Ok(()) => {
            async { Ok(format!("{}\n{}", loads.switching.stop().await?, loads.bank.stop().await?)) }
                .await
        }
        Err(error) => Err(error),
    };
    let (strong, eventual, switched) =
        futures::join!(loads.strong.stop(), loads.eventual.stop(), loads.switched.stop());
    let stopped = |history: Result<_, Error>| history.map_err(|error| (error, None));
    let (strong, eventual, switched) = (stopped(strong)?, stopped(eventual)?, stopped(switched)?);
    let checked = match switches {
        Ok(switches) => final_checks(&cluster, [&strong, &eventual, &switched], &switches).await,
        Err(error) => Err(error),
    };
    match checked {
        Ok(checked) => {
            progress(checked);
            Ok(())
        }
        Err(error) => {
            write_history(&strong, cluster.dir());
            cluster.keep(&format!("seed {}: {error}", options.seed));
            Err((error, Some(cluster.dir().to_owned())))
        }
    }
}

impl Loads {
    async fn start(cluster: &Testbed, seed: u64) -> Result<Loads, Error> {
        let endpoints = cluster.endpoints();

        let (eventual, switched) = (
            Loads::eventual(cluster, EVENTUAL, seed).await?,
            Loads::eventual(cluster, SWITCHED, seed).await?,
        );
        Ok(Loads {
            strong: Load::on(&endpoints, load_options(seed))?,
            eventual,
            switched,
            bank: Transfers::start(&endpoints, "default", seed)?,
            switching: Switching::start(endpoints, SWITCHED)?,
        })
    }

    /// Creates an eventual namespace and starts a workload on it.
    async fn eventual(cluster: &Testbed, namespace: &str, seed: u64) -> Result<Load, Error> {
        let options = eventual_options(namespace, seed);
        let client = cluster.client_of(0);
        let made = client.create_namespace(namespace, NamespaceOptions::new(Mode::Eventual));
        made.await.map_err(|error| Error::because("no eventual namespace", error))?;
        Load::on(&cluster.endpoints(), options)
    }
}

async fn rounds(
    options: &RunOptions,
    cluster: &mut Testbed,
    loads: &Loads,
    summary: &mut Summary,
    progress: &dyn Fn(String),
) -> Result<(), Error> {
    let mut schedule = Schedule::new(options.seed, &options.kinds, options.longest);
    let (started, mut round, mut placed) = (Instant::now(), 0, None);

    // Ensure that there is a history to check, even if the first faults are skipped.
    loads.strong.more(2 * CALM_WRITES).await?;
    loads.switching.more(2).await?;
    loop {
        let late = options.time.is_some_and(|time| started.elapsed() >= time);
        if late || options.rounds.is_some_and(|rounds| round >= rounds) {
            break;
        }
        let Some((kind, mut fault)) = schedule.next() else {
            break;
        };
        if round == options.unplaced_rounds {
            placed = Some(Placed::start(cluster, options.seed).await?);
            progress("placement is enabled".to_owned());
        }
        round += 1;
        let times = summary.kinds.entry(kind.name()).or_default();
        let head = format!("round {round:>3} {:<13}", kind.name());
        if let Err(why) = fault.possible(cluster) {
            times.skipped += 1;
            progress(format!("{head} SKIPPED: {why}"));
            continue;
        }
        progress(format!("{head} {}", fault.plan()));
        let mut ctx = Context {
            cluster,
            load: &loads.strong,
            eventual: &loads.eventual,
            switched: &loads.switched,
            placed: placed.as_mut(),
        };
        let report = one_round(options, fault.as_mut(), &mut ctx, loads, times).await;
        let report =
            report.map_err(|error| error.within(&format!("round {round} ({})", kind.name())))?;
        progress(report);
        loads.strong.rotate_keys();
    }
    if let Some(placed) = placed {
        progress(placed.check(cluster).await?);
    }
    Ok(())
}

/// Injects a fault, heals it and waits for full recovery. Returns the round's report.
async fn one_round(
    options: &RunOptions,
    fault: &mut dyn Fault,
    ctx: &mut Context<'_>,
    loads: &Loads,

    times: &mut Times,
) -> Result<String, Error> {
    let targets = fault.targets();
    let mut report = String::new();
    let mut slow = false;
    ctx.load.more(CALM_WRITES).await?;
    let (failed_before, ids_before) = (ctx.load.errors(), ctx.cluster.ids());

    if let Some(placed) = &mut ctx.placed {
        line(&mut report, &placed.change(ctx.cluster).await?);
    }
    let injected = fault.inject(ctx).await?;
    line(&mut report, &injected.description);
    let watched = fault.watch(ctx).await?;
    if !watched.is_empty() {
        line(&mut report, &watched);
    }
    let lasts = fault.lasts();
    tokio::time::sleep(lasts.saturating_sub(injected.at.elapsed())).await;
    let mut measured = String::new();
    if let Some(target) = targets.during {
        let limit = target * options.timeout_factor;
        let what = "the fault began";
        let during = ctx.load.writes_again(injected.at, limit, what).await?;
        let _ = write!(measured, "writes resumed {during:.2?} after injection, ");
        slow |= during > target;
        times.during = times.during.max(Some(during));
    }

    let healed = Instant::now();
    fault.heal(ctx).await?;
    let limit = targets.after * options.timeout_factor;
    let what = "everything was healed";
    let after = ctx.load.writes_again(healed, limit, what).await?;
    for store in 0..STORES {
        ctx.cluster.wait_ready(store).await?;
    }
    let ready = healed.elapsed();
    slow |= after > targets.after;
    let _ = write!(measured, "{after:.2?} after healing; all ready {ready:.2?} after it");
    if slow {
        measured.push_str("  (slower than the target)");
    }
    line(&mut report, &measured);
    if ctx.cluster.ids() != ids_before {
        let ids = ctx.cluster.ids();
        line(&mut report, &format!("stores 1 to {STORES} now have the ids {ids:?}"));
    }
    let failed = ctx.load.errors().into_iter().filter_map(|(reason, count)| {
        let more = count - failed_before.get(&reason).copied().unwrap_or_default();
        (more > 0).then(|| format!("{reason} {more}"))
    });
    let failed: Vec<String> = failed.collect();
    if !failed.is_empty() {
        line(&mut report, &format!("calls that failed meanwhile: {}", failed.join(", ")));
    }

    // Every store must have every write acknowledged so far.

    for (store, reader) in (1..).zip(&ctx.cluster.readers(ctx.load)?) {
        let lost = eventually(SCAN_TIMEOUT, "a scan of what was acknowledged", async || {
            ctx.load.missing(reader).await
        })
        .await?;
        if !lost.is_empty() {
            return Err(Error::Broken(format!(
                "LOST at store {store}: {lost:?} were acknowledged"
            )));
        }
    }
    ctx.cluster.converged(ctx.eventual).await?;
    if let Some(placed) = &ctx.placed {
        placed.recovered(ctx.cluster).await?;
    }
    loads.bank.more(5).await?;
    // Wait for the switch that the fault interrupted, and for one in the other direction.
    loads.switching.more(2).await?;
    ctx.cluster.converged(&loads.switched).await?;
    for store in 0..STORES {
        let node = ctx.cluster.node_mut(store);
        let runs = node.check_running();
        runs.map_err(|error| error.within(&format!("store {}", store + 1)))?;
    }
    ctx.load.more(CALM_WRITES).await?;
    times.rounds += 1;
    times.slow += u32::from(slow);
    times.after = times.after.max(after);
    times.ready = times.ready.max(ready);
    Ok(report)
}

/// Appends an indented line to a round's report.
fn line(report: &mut String, text: &str) {
    if !report.is_empty() {
        report.push('\n');
    }
    report.push_str("          ");
    report.push_str(text);
}

async fn final_checks(
    cluster: &Testbed,
    [strong, eventual, switched]: [&History; 3],
    switches: &str,
) -> Result<String, Error> {
    let mut report = strong.check(&cluster.readers(strong)?).await?;
    for history in [eventual, switched] {
        cluster.converged(history).await?;
        let keys = history.check_unique(&cluster.readers(history)?).await?;
        report += &format!("\n{} namespace: {keys}", history.options.namespace);
    }
    let replicas = cluster.replicas_agree().await?;
    Ok(format!("{report}; {switches}\nreplicas: {replicas}"))
}

/// Writes the history to `history.txt`, or to `history-NAMESPACE.txt`, one call per line, for debugging a violation.
pub(crate) fn write_history(loaded: &History, dir: &Path) {
    let mut text = String::from("# invoked_ns returned_ns process key operation: outcome\n");
    for call in loaded.recorder.calls() {
        let returned = call.returned_ns.map_or_else(|| "-".to_owned(), |it| it.to_string());
        let _ = writeln!(
            text,
            "{} {returned} {} {} {}: {}",
            call.invoked_ns, call.process, call.key, call.op, call.outcome
        );
    }
    let name = match loaded.options.namespace.as_str() {
        "default" => "history.txt".to_owned(),
        other => format!("history-{other}.txt"),
    };
    // Best effort: the verdict is reported even without the file.
    let _ = fs::write(dir.join(name), text);
}
