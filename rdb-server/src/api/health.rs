//! Readiness checks and the metrics export.
//!
//! The checks use only local state, so a probe is cheap and describes this store alone.
//!
//! Invariant: a failed [`Check`] makes the store unready; a [`Note`] never does.

use super::{Api, ApiResult, Operation, RequestContext};
use crate::clock::{Standing, StoreClock};
use crate::cluster::{Cluster, Step};
use crate::namespace::Namespaces;
use crate::peer_manager::PeerManager;
use crate::room::{Level, kept_bytes};
use crate::store::StoreCore;
use rdb_proto::convert;
use rdb_types::{Mode, NamespaceId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl Api {
    /// Runs the readiness checks. `verbose` adds the storage engine's status.
    pub(crate) async fn readiness(
        &self,
        context: &RequestContext,
        verbose: bool,
    ) -> ApiResult<(Vec<Check>, Vec<Note>)> {
        let work = |_| async move {
            let health = self.health.clone();
            let (checks, mut notes) = (health.checks(), health.warnings());
            let disk = tokio::task::spawn_blocking(move || {
                let mut notes = if verbose {
                    health.storage()
                } else {
                    Vec::new()
                };
                notes.push(health.disk_space());
                notes
            });
            notes.extend(disk.await.unwrap_or_default());
            Ok((checks, notes))
        };
        self.run(context, Operation::Readiness, None, work).await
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
        self.run(context, Operation::Metrics, None, work).await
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
    manager: Arc<PeerManager>,
    namespaces: Namespaces,
    leaving: Arc<AtomicBool>,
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
        Check {
            name: name.into(),
            problem,
            eventual: true,
        }
    }
}

/// What is wrong with the store's clock. Not a problem of being ready: strong namespaces are served all
/// the same, and a store that other stores serve better for is known by `CLOCK_SKEW`.
fn clock_warning(clock: &StoreClock) -> Option<String> {
    match clock.standing() {
        Standing::Fine => None,
        Standing::Unconfirmed(_) => Some("no majority of the stores was asked yet".to_owned()),
        Standing::Off(skew) => Some(format!(
            "{skew}: eventual writes are refused; set the machine's clock right (NTP)"
        )),
    }
}

/// Whom a store without a cluster waits for.
fn alone(cluster: &Cluster) -> Option<String> {
    if cluster.plan().is_some() {
        return None;
    }
    let waits = match cluster.next_step() {
        Ok(Step::Ask { missing, planner }) if missing.is_empty() => {
            format!("it waits for store {planner} to begin one")
        }
        Ok(Step::Ask { missing, .. }) => {
            let missing: Vec<String> = missing.iter().map(u32::to_string).collect();
            format!("it waits for an answer of store {}", missing.join(", "))
        }
        Ok(_) => "it is joining one".to_owned(),
        Err(error) => error.message,
    };
    Some(format!("this store belongs to no cluster yet: {waits}"))
}

impl Health {
    pub(super) fn new(core: &StoreCore) -> Health {
        Health {
            cluster: core.cluster().clone(),
            manager: core.manager().clone(),
            namespaces: core.namespaces().clone(),
            leaving: Arc::default(),
        }
    }

    /// Makes the store report itself unready from now on.
    pub(crate) fn begin_shutdown(&self) {
        self.leaving.store(true, Ordering::Release);
    }

    /// Whether this store can serve each namespace. `None` marks a deleted namespace whose name
    /// has not been reused.
    pub(crate) fn namespaces(&self) -> Vec<(String, Option<bool>)> {
        let peers = self.manager.data_peers();
        let strong = self.ready() && peers.iter().all(|peer| peer.quorum().available());
        let eventual = self.serves_eventual();
        let tables = self.namespaces.tables();
        let rows = tables.namespaces.values();
        rows.filter(|row| !row.deleted || tables.namespace(&row.name).is_none())
            .map(|row| {
                let serving = match convert::mode(row.mode) {
                    Some(Mode::Eventual) => eventual,
                    _ => strong,
                };
                (row.name.clone(), (!row.deleted).then_some(serving))
            })
            .collect()
    }

    fn checks(&self) -> Vec<Check> {
        let mut checks = vec![Check::new("cluster", alone(&self.cluster))];
        if self.leaving.load(Ordering::Acquire) {
            let problem = "this store is shutting down".to_owned();
            checks.push(Check::new("leaving", Some(problem)));
        }
        let initialised = self.namespaces.tables().cluster.is_some();
        checks.push(Check::new(
            "tables",
            (!initialised).then(|| "the cluster's tables are not here yet".into()),
        ));
        // Regions are opened one after the other when the store joins: all of them, or it is not ready.
        let planned = self.cluster.plan().map_or(0, |plan| plan.regions.len());
        let open = self.manager.peers().len();
        checks.push(Check::new(
            "regions",
            (open < planned).then(|| format!("{open} of {planned} regions are open")),
        ));
        for peer in self.manager.peers() {
            let damage = peer.damage().first();
            let eventual = damage.is_some();
            let problem = if let Some(damage) = damage {
                Some(format!("its data on this disk is damaged: {damage}"))
            } else if !peer.quorum().available() {
                Some(peer.quorum().lost(None).message)
            } else if !peer.quorum().confirmed() {
                Some("no leader with a quorum was heard of since the start".into())
            } else {
                peer.behind()
            };
            checks.push(Check {
                name: format!("region {}", peer.id()),
                problem,
                eventual,
            });
        }
        checks
    }

    /// Whether requests to eventual namespaces can be served, with a quorum or without.
    fn serves_eventual(&self) -> bool {
        let checks = self.checks();
        let mut needed = checks.iter().filter(|check| check.eventual);
        needed.all(|check| check.problem.is_none())
    }

    /// Whether requests can be served.
    pub(crate) fn ready(&self) -> bool {
        self.checks().iter().all(|check| check.problem.is_none())
    }

    /// What keeps the store from being ready, in one line.
    pub(crate) fn missing(&self) -> Option<String> {
        let problem = |check: &Check| Some(format!("{}: {}", check.name, check.problem.as_ref()?));
        let problems: Vec<String> = self.checks().iter().filter_map(problem).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// Something worth a line that makes no store unready.
pub(crate) struct Note {
    pub(crate) name: &'static str,
    /// What is fine, where that is worth saying; else what is not.
    pub(crate) text: Result<String, String>,
}

/// Bytes as people read them.
fn readable(bytes: u64) -> String {
    const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match UNITS.iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / *unit as f64),
        None => format!("{bytes} bytes"),
    }
}

impl Health {
    /// What is worth a warning, whoever asks.
    fn warnings(&self) -> Vec<Note> {
        let clock = match clock_warning(&self.manager.context().clock) {
            None => Ok(String::new()),
            Some(warning) => Err(warning),
        };
        vec![
            Note {
                name: "clock",
                text: clock,
            },
            Note {
                name: "modes",
                text: self.mismatches(),
            },
        ]
    }

    /// Which stores disagree with the cluster about modes, as far as this one looks after them.
    fn mismatches(&self) -> Result<String, String> {
        let tables = self.namespaces.tables();
        let known = self.manager.mismatches().to_wire();
        let disagree: Vec<String> = known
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
            "a store disagrees with the cluster: {}; the cluster's mode counts, and `flaredb ns modes` says what to do",
            disagree.join(", ")
        ))
    }

    /// What the disk says of itself. Waits for the disk.
    fn storage(&self) -> Vec<Note> {
        let stats = self.manager.context().engine.stats();
        let storage = match stats.background_errors {
            0 => Ok(format!("{} on disk", readable(stats.disk_bytes))),
            errors => Err(format!(
                "the engine had {errors} errors in the background since the start; the log names them"
            )),
        };
        vec![Note {
            name: "storage",
            text: storage,
        }]
    }

    /// The room on the disk. Waits for the disk.
    fn disk_space(&self) -> Note {
        let context = self.manager.context();
        let text = match context.reserve.space() {
            None => Ok(
                "no bound is known: the data is in memory, or the file system does not say"
                    .to_owned(),
            ),
            Some(space) => {
                let kept = kept_bytes(context.reserve_bytes, space.total_bytes);
                // What the reserve file holds is free to the store: it gives it up when it needs it.
                let seen = format!(
                    "{} free, {} in the reserve file; with less than {} together data is refused",
                    readable(space.free_bytes),
                    readable(context.reserve.held_bytes()),
                    readable(kept)
                );
                match context.rooms.own() {
                    _ if context.rooms.stalled() => Err(format!(
                        "the disk is full ({seen}), and a write found no room: nothing is written until there is some; make room on it"
                    )),
                    Level::Ample => Ok(seen),
                    Level::Short => Err(format!(
                        "the disk is full ({seen}): data is refused (NO_SPACE), deletes and reads go on; delete what is not needed, or make room on it"
                    )),
                    Level::Out => Err(format!(
                        "the disk is full and its reserve is used ({seen}): data is refused (NO_SPACE), and what other stores send is held back; make room on it"
                    )),
                }
            }
        };
        Note {
            name: "disk space",
            text,
        }
    }
}
