//! Readiness checks and the metrics export.
//!
//! The checks use only local state, so a probe is cheap and describes this store alone.
//!
//! Invariant: a failed [`Check`] makes the store unready; a [`Note`] never does.

mod replicas;

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use crate::cluster::{Cluster, Step};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use crate::telemetry::metrics::Metrics;
use rdb_proto::convert;
use rdb_request::access::Authorize;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::clock::{SkewState, StoreClock};
use rdb_runtime::disk_space::{Level, kept_bytes};
use rdb_types::{Mode, NamespaceId, RegionId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Reports readiness and metrics.
pub(crate) struct ProbeService {
    gate: Arc<Gate>,
    metrics: Arc<Metrics>,
    access: Arc<Access>,
    health: Health,
}

impl ProbeService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>, health: Health) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            metrics: handles.metrics.clone(),
            access: handles.access.clone(),
            health,
        })
    }

    /// Runs the readiness checks. `verbose` adds the storage engine's status.
    pub(crate) async fn readiness(
        &self,
        context: &RequestContext,
        verbose: bool,
    ) -> ApiResult<(Vec<Check>, Vec<Note>)> {
        let work = |_| async move {
            let health = self.health.clone();
            let (checks, mut notes) = (health.checks(), health.warnings());
            if health.disk_problem().is_some() {
                // The other notes would wait for the disk.
                return Ok((checks, notes));
            }
            let disk = tokio::task::spawn_blocking(move || {
                let mut notes = if verbose { health.storage() } else { Vec::new() };
                notes.push(health.disk_space());
                notes
            });
            notes.extend(disk.await.unwrap_or_default());
            Ok((checks, notes))
        };
        let is_guarded = self.access.is_required() || self.access.check_host(context).is_err();
        let operation =
            if verbose && is_guarded { Operation::ReadinessDetails } else { Operation::Readiness };
        let (mut checks, mut notes) = self.gate.run(context, operation, work).await?;
        let details = Operation::ReadinessDetails;
        let caller = || self.access.authenticate(context, details);
        if is_guarded && !caller().is_ok_and(|caller| caller.may(&details.into())) {
            notes.clear();
            for problem in checks.iter_mut().filter_map(|check| check.problem.as_mut()) {
                "failed; the log or a monitor token gives details".clone_into(problem);
            }
        }
        Ok((checks, notes))
    }

    /// Encodes all metrics as OpenMetrics text. The inner error is an encoding failure.
    pub(crate) async fn metrics(
        &self,
        context: &RequestContext,
    ) -> ApiResult<Result<String, std::fmt::Error>> {
        let work = |_| async move {
            let metrics = self.metrics.clone();
            // The engine's statistics read the data directory.
            let encoded = tokio::task::spawn_blocking(move || metrics.encode()).await;
            Ok(encoded.unwrap_or(Err(std::fmt::Error)))
        };
        self.gate.run(context, Operation::Metrics, work).await
    }

    /// The health state, for the store's own background tasks and shutdown.
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }
}

/// Computes the health of a store. Clones share their state.
#[derive(Clone)]
pub(crate) struct Health {
    cluster: Arc<Cluster>,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    /// Whether the replicas have caught up once since the store started.
    has_caught_up: Arc<AtomicBool>,
    started: Instant,
}

/// One condition for readiness.
pub(crate) struct Check {
    pub(crate) name: String,
    pub(crate) problem: Option<String>,
    /// Whether eventual namespaces, which need no quorum, also depend on this check.
    eventual: bool,
}

impl Check {
    fn new(name: impl Into<String>, problem: Option<String>) -> Check {
        Check { name: name.into(), problem, eventual: true }
    }
}

/// A clock problem is only a warning: strong namespaces still work, and `CLOCK_SKEW` tells clients
/// to send eventual writes to another store.
fn clock_warning(clock: &StoreClock) -> Option<String> {
    match clock.skew_state() {
        SkewState::Fine => None,
        SkewState::Unconfirmed(_) => {
            Some("not yet compared with a majority of the stores".to_owned())
        }
        SkewState::Skewed(skew) => {
            Some(format!("{skew}: eventual writes are rejected; correct the machine's clock (NTP)"))
        }
    }
}

/// Describes what the store is waiting for, if it has not joined a cluster.
fn membership_problem(cluster: &Cluster) -> Option<String> {
    if cluster.bootstrap_config().is_some() {
        return None;
    }
    let waiting_for = match cluster.next_step() {
        Ok(Step::Ask { missing, coordinator }) if missing.is_empty() => {
            format!("waiting for store {coordinator} to bootstrap one")
        }
        Ok(Step::Ask { missing, .. }) => {
            let missing: Vec<String> = missing.iter().map(u32::to_string).collect();
            format!("waiting for a response from store {}", missing.join(", "))
        }
        Ok(Step::Join(why)) => why,
        Ok(_) => "it is joining one".to_owned(),
        Err(error) => error.message,
    };
    Some(format!("this store belongs to no cluster yet: {waiting_for}"))
}

impl Health {
    pub(super) fn new(core: &StoreCore) -> Health {
        Health {
            cluster: core.cluster().clone(),
            regions: core.regions(),
            store: LocalStore::new(core),
            namespaces: core.namespaces().clone(),
            has_caught_up: Arc::default(),
            started: Instant::now(),
        }
    }

    /// Makes the store report itself unready from now on.
    pub(crate) fn begin_shutdown(&self) {
        self.store.context().is_stopping.store(true, Ordering::Release);
    }

    /// Whether this store can serve each namespace. `None` marks a deleted namespace whose name
    /// has not been reused.
    pub(crate) fn namespaces(&self) -> Vec<(String, Option<bool>)> {
        let tables = self.namespaces.tables();
        let strong = self.ready();
        let eventual = self.serves_eventual();
        let rows = tables.namespaces.values();
        rows.filter(|row| !row.deleted || tables.namespace(&row.name).is_none())
            .map(|row| {
                let serving = match convert::mode(row.mode) {
                    Some(Mode::Eventual) => eventual,
                    _ => strong,
                };
                let serving = serving && self.reaches_region(&tables, row);
                (row.name.clone(), (!row.deleted).then_some(serving))
            })
            .collect()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.store.context().is_stopping.load(Ordering::Acquire)
    }

    /// Describes a slow disk, and tells whether it makes the store unready.
    fn disk_problem(&self) -> Option<(String, bool)> {
        let state = self.store.context().disk_health.state();
        Some((format!("the disk is {}", state.problem()?), state.is_withdrawn() || state.is_hung))
    }

    fn checks(&self) -> Vec<Check> {
        let mut checks = vec![Check::new("cluster", membership_problem(&self.cluster))];
        if self.is_stopping() {
            let problem = "this store is shutting down".to_owned();
            checks.push(Check::new("leaving", Some(problem)));
        }
        if let Some((problem, true)) = self.disk_problem() {
            checks.push(Check::new("disk", Some(problem)));
        }
        if let Err(error) = self.namespaces.check_serving() {
            checks.push(Check::new("member", Some(error.message)));
        }
        if let Some(step) = self.store.security().startup.pending() {
            checks.push(Check::new("startup", Some(step.error().message)));
        }
        let tables = self.namespaces.tables();
        let initialised = tables.cluster.is_some();
        checks.push(Check::new(
            "tables",
            (!initialised).then(|| "the cluster metadata has not arrived yet".into()),
        ));
        // Regions open one at a time when the store joins. It is ready only when all are open.
        let first = self.cluster.bootstrap_config().map(|it| it.regions).unwrap_or_default();
        let open = first.iter().filter(|it| self.regions.get(RegionId(it.id)).is_some()).count();
        let expected = first.len();
        checks.push(Check::new(
            "regions",
            (open < expected).then(|| format!("{open} of {expected} regions are open")),
        ));
        checks.extend(self.replica_checks(&tables));
        checks
    }

    /// Whether requests to eventual namespaces can be served, with a quorum or without.
    pub(super) fn serves_eventual(&self) -> bool {
        let checks = self.checks();
        let mut needed = checks.iter().filter(|check| check.eventual);
        needed.all(|check| check.problem.is_none())
    }

    /// Whether requests can be served.
    pub(crate) fn ready(&self) -> bool {
        self.checks().iter().all(|check| check.problem.is_none())
    }

    /// The failed readiness checks, in one line.
    pub(crate) fn missing(&self) -> Option<String> {
        let problem = |check: &Check| Some(format!("{}: {}", check.name, check.problem.as_ref()?));
        let problems: Vec<String> = self.checks().iter().filter_map(problem).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// Information or a warning that does not affect readiness.
pub(crate) struct Note {
    pub(crate) name: &'static str,
    /// Optional detail if all is well, otherwise the warning.
    pub(crate) text: Result<String, String>,
}

/// Formats a byte count for humans.
fn format_bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match UNITS.iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / *unit as f64),
        None => format!("{bytes} bytes"),
    }
}

impl Health {
    /// The notes that need no disk I/O.
    fn warnings(&self) -> Vec<Note> {
        let clock = match clock_warning(&self.store.context().clock) {
            None => Ok(String::new()),
            Some(warning) => Err(warning),
        };
        let notes =
            [Note { name: "clock", text: clock }, Note { name: "modes", text: self.mismatches() }];
        let disk = self.disk_problem().filter(|(_, is_unready)| !is_unready);
        let disk = disk.map(|(problem, _)| Note { name: "disk", text: Err(problem) });
        notes.into_iter().chain(disk).chain([self.replica_note()]).collect()
    }

    /// Reports the stores that disagree with the cluster about modes, among those that this store monitors.
    fn mismatches(&self) -> Result<String, String> {
        let tables = self.namespaces.tables();
        let mismatches = self.store.mismatches();
        let disagree: Vec<String> = mismatches
            .iter()
            .map(|mismatch| {
                let row = tables.namespaces.get(&NamespaceId(mismatch.namespace_id));
                let name = row.map_or("?", |row| row.name.as_str());
                format!("store {} about {name}", mismatch.store_id)
            })
            .collect();
        if disagree.is_empty() {
            return Ok(String::new());
        }
        Err(format!(
            "a store disagrees with the cluster: {}; the cluster's mode applies, and `flaredb ns modes` shows what to do",
            disagree.join(", ")
        ))
    }

    /// The storage engine's status. Blocks on disk I/O.
    fn storage(&self) -> Vec<Note> {
        let stats = self.store.context().engine.stats();
        let storage = match stats.background_errors {
            0 => Ok(format!("{} on disk", format_bytes(stats.disk_bytes))),
            errors => Err(format!(
                "{errors} background errors in the storage engine since startup; see the log"
            )),
        };
        vec![Note { name: "storage", text: storage }]
    }

    /// The free disk space. Blocks on disk I/O.
    fn disk_space(&self) -> Note {
        let context = self.store.context();
        let text = match context.reserve.space() {
            None => {
                Ok("no known limit: the data is in memory, or the file system reports none"
                    .to_owned())
            }
            Some(space) => {
                let min_free_bytes = kept_bytes(context.reserve_bytes, space.total_bytes);
                // The reserve file counts as available, because the store releases it when needed.
                let summary = format!(
                    "{} free, {} in the reserve file; puts are rejected when the sum is below {}",
                    format_bytes(space.free_bytes),
                    format_bytes(context.reserve.held_bytes()),
                    format_bytes(min_free_bytes)
                );
                match context.disk_levels.local() {
                    _ if context.disk_levels.stalled() => Err(format!(
                        "the disk is full ({summary}) and a write has stalled: all writes are blocked; free some disk space"
                    )),
                    Level::Normal => Ok(summary),
                    Level::AlmostFull => Err(format!(
                        "the disk is full ({summary}): writes are rejected (NO_SPACE), deletes and reads still work; delete keys or free some disk space"
                    )),
                    Level::Full => Err(format!(
                        "the disk is full and its reserve is used ({summary}): writes are rejected (NO_SPACE) and replication to this store is paused; free some disk space"
                    )),
                }
            }
        };
        Note { name: "disk space", text }
    }
}
