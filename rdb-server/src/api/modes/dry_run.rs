//! Predicts the effect of a mode switch from metadata and store reports. Does no I/O.
//!
//! The result is an estimate, because writes continue while it is computed.
//!
//! Invariant: `would_succeed` is true exactly when there are no obstacles.

use super::impact;
use crate::api::namespaces::{holders, voters};
use crate::config::ByteSize;
use rdb_proto::convert::{self, known, vector};
use rdb_proto::raft::{NamespaceReport, NamespaceRow, Plan, RegionReport, SetTarget, StoreStatus};
use rdb_region::meta::MetaState;
use rdb_region::meta::modes::is_switching;
use rdb_region::modes::mode_name;
use rdb_region::placement::ALL;
use rdb_request::access::Principal;
use rdb_types::{Atomics, Mode, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each store's status or error, with the response time.
pub(crate) type TimedStatuses = BTreeMap<StoreId, (Result<StoreStatus, String>, Duration)>;

/// Sequential rounds between the last eventual write and the first strong one: commit the seal's start, collect every
/// replica's state, collect every promise, and commit the seal. Each costs a round trip to the slowest replica and a
/// sync there.
const ROUNDS: u32 = 4;
/// The assumed sync time of an ordinary SSD. The actual disk is not measured.
const SYNC_TIME: Duration = Duration::from_millis(2);

/// A lower bound on the replication rate, on a busy two-core machine. A backlog that would exceed the switch timeout
/// must be replicated before the switch.
const MIN_WRITES_PER_SECOND: u64 = 10_000;

/// The inputs of a dry run.
pub(super) struct DryRun<'a> {
    pub(super) row: &'a NamespaceRow,
    pub(super) tables: &'a MetaState,
    pub(super) target: Mode,
    pub(super) accept_missing: &'a BTreeSet<u32>,
    /// Whether the meta region was reachable. If not, the tables are this store's local copy.
    pub(super) meta_quorum: bool,
    /// Decides which tokens the plan names.
    pub(super) caller: &'a Principal,
    /// The timeout after which a switch is aborted.
    pub(super) timeout: Duration,
}

impl DryRun<'_> {
    /// Predicts the effect of the switch.
    pub(super) fn plan(&self, statuses: &TimedStatuses) -> Plan {
        let regions: Vec<_> = self
            .tables
            .regions_of(self.row)
            .into_iter()
            .map(|id| Region::from_statuses(self.row, id, statuses))
            .collect();
        let holders = holders(self.tables, self.row);
        let mut unreachable: BTreeMap<u32, &str> = statuses
            .iter()
            .filter_map(|(store, (status, _))| {
                Some((u32::from(store.get()), status.as_ref().err()?.as_str()))
            })
            .collect();
        let skews = statuses.values().filter_map(|(status, _)| {
            let clock = status.as_ref().ok()?.clock.as_ref()?;
            clock.skew_ms
        });
        let target = (!self.changes_nothing()).then_some(self.target);
        let mut plan = Plan {
            usage: Some(impact::report(target, self.row.atomics(), self.caller, statuses)),
            unreachable_stores: unreachable.keys().copied().collect(),
            conflicts: regions.iter().map(Region::conflicts).sum(),
            clock_skew_us: skews
                .max_by_key(|skew| skew.unsigned_abs())
                .unwrap_or(0)
                .saturating_mul(1000),
            ..Plan::default()
        };
        if !self.changes_nothing() {
            (plan.stops_working, plan.starts_working) =
                differences(self.target, self.row.atomics());
            if self.target == Mode::Eventual && self.row.replicas != ALL {
                let count = self.row.replicas;
                plan.starts_working = vec![format!(
                    "reads and writes without a quorum, but only at a store that reaches a replica (--replicas {count})"
                )];
            }
            if self.target == Mode::Strong {
                let exchanged = |region: &Region<'_>| region.to_exchange(self.accept_missing);
                plan.writes_to_exchange = regions.iter().map(exchanged).sum();
                plan.estimated_write_pause_us = self.pause(statuses, &holders).as_micros() as u64;
                plan.stops_working.extend(self.quarantine_warning());
            } else {
                plan.stops_working.extend(collections_warning(&regions));
            }
            unreachable.retain(|store, _| holders.iter().any(|it| u32::from(it.get()) == *store));
            plan.obstacles = self.obstacles(&regions, &unreachable);
        }
        plan.would_succeed = plan.obstacles.is_empty();
        plan
    }

    fn changes_nothing(&self) -> bool {
        !is_switching(self.row) && self.row.mode == convert::mode_to_wire(self.target)
    }

    fn pause(&self, statuses: &TimedStatuses, holders: &BTreeSet<StoreId>) -> Duration {
        let taking_part = statuses.iter().filter(|(store, (status, _))| {
            status.is_ok()
                && holders.contains(*store)
                && !self.accept_missing.contains(&u32::from(store.get()))
        });
        let slowest = taking_part.map(|(_, (_, took))| *took).max();
        (slowest.unwrap_or_default() + SYNC_TIME) * ROUNDS
    }

    /// Warns about writes that only a store in `accept_missing` holds.
    fn quarantine_warning(&self) -> Option<String> {
        let stores: Vec<_> = self.accept_missing.iter().map(u32::to_string).collect();
        let policies = self.row.policies.as_ref();
        let bound = match policies.map_or(0, |policies| policies.conflict_log_bytes) {
            0 => "a tenth of the free disk space".to_owned(),
            bytes => ByteSize::from_bytes(bytes).to_string(),
        };
        (!stores.is_empty()).then(|| {
            format!(
                "writes that only store {} has: they are quarantined when it returns and can be restored; those beyond {bound} (conflict_log) are only counted",
                stores.join(" or ")
            )
        })
    }

    fn obstacles(&self, regions: &[Region<'_>], unreachable: &BTreeMap<u32, &str>) -> Vec<String> {
        let mut obstacles = Vec::new();
        let command = SetTarget {
            name: self.row.name.clone(),
            mode: convert::mode_to_wire(self.target),
            accept_missing: self.accept_missing.iter().copied().collect(),
            cancel: false,
        };
        // Try the command on a copy, to report the exact error that it would get.
        if let Err(error) = self.tables.clone().set_target(&command) {
            obstacles.push(error.message);
        }
        if !self.meta_quorum {
            obstacles
                .push("the meta region has no quorum, so no switch can be requested".to_owned());
        }
        for region in regions {
            if !region.reports.values().any(|report| report.quorum) {
                obstacles.push(format!("region {} has no quorum", region.id));
            }
        }
        if self.target == Mode::Eventual {
            return obstacles;
        }
        let takes_part = |store: &u32| !self.accept_missing.contains(store);
        // Suggest all unreachable stores at once, or the switch would wait for the next one.
        let missing_stores = self.accept_missing.iter().chain(unreachable.keys());
        let missing_stores: BTreeSet<u32> = missing_stores.copied().collect();
        let voters = voters(self.tables, self.row);
        let is_missing = |id: &&StoreId| missing_stores.contains(&u32::from(id.get()));
        let majority = voters.iter().filter(is_missing).count() * 2 < voters.len();
        let missing_stores: Vec<String> = missing_stores.iter().map(u32::to_string).collect();
        let missing_stores = missing_stores.join(" --accept-missing ");
        for (store, why) in unreachable.iter().filter(|(store, _)| takes_part(store)) {
            let prefix = format!("store {store} cannot be reached: ");
            let why = why.strip_prefix(&prefix).unwrap_or(why);
            let alternative = match majority {
                true => format!(
                    ", or proceed without it (`--accept-missing {missing_stores}`) and quarantine the writes that only it holds"
                ),
                false => String::new(),
            };
            obstacles.push(format!(
                "store {store} cannot be reached ({why}): bring it back{alternative}"
            ));
        }
        for region in regions {
            obstacles.extend(region.obstacles(takes_part));
            let writes = region.to_exchange(self.accept_missing);
            if writes > MIN_WRITES_PER_SECOND.saturating_mul(self.timeout.as_secs().max(1)) {
                obstacles.push(format!(
                    "{writes} writes are still to be exchanged in region {}, too many to finish within switch_timeout: wait until `flaredb status` shows less lag",
                    region.id
                ));
            }
        }
        obstacles
    }
}

fn collections_warning(regions: &[Region<'_>]) -> Option<String> {
    let collections_in =
        |region: &Region<'_>| region.namespaces.values().map(|it| it.collections).max();
    let count: u64 = regions.iter().filter_map(collections_in).sum();
    (count > 0).then(|| {
        format!(
            "writes to any lists and streams among this namespace's Redis collections ({count}): they stay readable"
        )
    })
}

/// The features that stop and start working after a switch to `target`.
fn differences(target: Mode, atomics: Atomics) -> (Vec<String>, Vec<String>) {
    let atomic: &[&str] = match atomics {
        Atomics::Reject => &[
            "compare-and-swap, and HTTP writes with a precondition",
            "transactions, and the atomicity of prefix deletes",
            "counters and appends",
            "Redis scripts (EVAL) and WATCH, and the atomicity across stores of MULTI, MSET and DEL",
            "Redis commands that depend on the old value, such as SET NX, EXPIRE NX, GETSET, INCR and RENAME",
        ],
        Atomics::Local => &[
            "atomicity across stores of compare-and-swap, HTTP preconditions, transactions, prefix deletes and appends",
            "atomicity across stores of Redis scripts (EVAL), WATCH, MULTI, MSET and DEL",
            "atomicity across stores of Redis commands such as SET NX, EXPIRE NX, GETSET and RENAME",
        ],
    };
    let strong = [
        "locks (`flaredb lock`, `Client::lock`), including the renewal of those that are held",
        "linearizable reads: every read sees all writes acknowledged before it",
        "watches from a revision, and their exactly-once delivery",
        "Redis list and stream writes, pops and blocking commands",
    ];
    let eventual = [
        "writes at a store that is partitioned from the majority",
        "reads from such a store without requesting stale consistency",
    ];
    let strong: Vec<_> = atomic.iter().copied().chain(strong).map(str::to_owned).collect();
    let eventual = eventual.map(str::to_owned).to_vec();
    match target {
        Mode::Strong => (eventual, strong),
        Mode::Eventual => (strong, eventual),
    }
}

/// The replicas' reports of one region.
struct Region<'a> {
    id: RegionId,
    reports: BTreeMap<StoreId, &'a RegionReport>,
    /// Each replica's report of the namespace.
    namespaces: BTreeMap<StoreId, &'a NamespaceReport>,
}

impl<'a> Region<'a> {
    fn from_statuses(row: &NamespaceRow, id: RegionId, statuses: &'a TimedStatuses) -> Region<'a> {
        let mut region = Region { id, reports: BTreeMap::new(), namespaces: BTreeMap::new() };
        for (store, (status, _)) in statuses {
            let regions = status.iter().flat_map(|status| &status.regions);
            for report in regions.filter(|report| report.region_id == id.0) {
                region.reports.insert(*store, report);
                let mut namespaces = report.namespaces.iter();
                if let Some(namespace) =
                    namespaces.find(|namespace| namespace.namespace_id == row.id)
                {
                    region.namespaces.insert(*store, namespace);
                }
            }
        }
        region
    }

    /// The maximum over the replicas, because each eventually detects the same conflicts.
    fn conflicts(&self) -> u64 {
        let conflicts = self.namespaces.values().map(|report| report.conflicts);
        conflicts.max().unwrap_or(0)
    }

    /// Counts the writes that some participating replica lacks. For an unresponsive replica, uses the lag that the
    /// others report.
    fn to_exchange(&self, accept_missing: &BTreeSet<u32>) -> u64 {
        let takes_part = |store: u32| !accept_missing.contains(&store);
        let reports = || {
            let reports = self.namespaces.iter();
            let reports = reports.filter(|(store, _)| takes_part(u32::from(store.get())));
            reports.map(|(_, report)| *report)
        };
        let (join, skipped) = known(reports());
        let vectors = reports().filter_map(|report| vector(&report.vector));
        let Some(meet) = vectors.reduce(|meet, vector| meet.meet(&vector)) else {
            return 0;
        };
        let answered = |store: u32| {
            let mut stores = self.namespaces.keys();
            stores.any(|id| u32::from(id.get()) == store)
        };
        let lags = self.namespaces.values().flat_map(|report| &report.lags);
        let unreachable_lag = lags
            .filter(|lag| takes_part(lag.store_id) && !answered(lag.store_id))
            .map(|lag| lag.writes);
        skipped.writes(&meet, &join).max(unreachable_lag.max().unwrap_or(0))
    }

    fn obstacles(&self, takes_part: impl Fn(&u32) -> bool) -> Vec<String> {
        let mut obstacles = Vec::new();
        for (store, report) in &self.namespaces {
            if !takes_part(&u32::from(store.get())) {
                continue;
            }
            let id = self.id;
            // A switch waits for a sweep by itself.
            if report.fresh_copy_needed || (report.partial && report.unswept_rows == 0) {
                let verb = if report.partial { "is receiving" } else { "is waiting for" };
                obstacles.push(format!(
                    "store {store} {verb} a snapshot resync of region {id}: retry when it is complete"
                ));
            }
            for held in &report.held {
                obstacles.push(format!(
                    "store {store} holds back the writes of store {} in region {id}: their timestamps are {} ms ahead",
                    held.origin, held.ahead_ms
                ));
            }
        }
        obstacles
    }
}

/// Summarizes a plan in one line for the log.
pub(super) fn summary_line(row: &NamespaceRow, target: Mode, plan: &Plan) -> String {
    format!(
        "{} from {} to {target}: {}",
        row.name,
        mode_name(row.mode),
        if plan.would_succeed { "would succeed".to_owned() } else { plan.obstacles.join("; ") }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{
        BootstrapConfig, ClockStatus, HeldStream, Member, ReplicaLag, VectorPart,
    };
    use rdb_proto::raft::{DeclaredNamespace, RegionDescriptor};

    fn tables(mode: i32) -> MetaState {
        let mut tables = MetaState::default();
        let region = |id| RegionDescriptor { id, ..Default::default() };
        tables.init_cluster(&BootstrapConfig {
            members: (1..=3).map(|store_id| Member { store_id, ..Default::default() }).collect(),
            regions: vec![region(RegionId::META.0), region(2)],
            namespaces: vec![DeclaredNamespace {
                name: "logs".into(),
                keyspace_events: 0,
                mode,
                policies: None,
            }],
            default_mode: 1,
            ..Default::default()
        });
        tables
    }

    fn report_with_vector(sequences: [u64; 3]) -> NamespaceReport {
        let parts = (1..).zip(sequences);
        NamespaceReport {
            namespace_id: 2,
            mode: 2,
            vector: parts.map(|(origin, sequence)| VectorPart { origin, sequence }).collect(),
            conflicts: sequences[0],
            ..Default::default()
        }
    }

    fn status_with(namespace: NamespaceReport, skew_ms: i64) -> Result<StoreStatus, String> {
        Ok(StoreStatus {
            regions: vec![RegionReport {
                region_id: 2,
                quorum: true,
                namespaces: vec![namespace],
                ..Default::default()
            }],
            clock: Some(ClockStatus { skew_ms: Some(skew_ms), ..Default::default() }),
            ..Default::default()
        })
    }

    fn statuses(responses: [Result<StoreStatus, String>; 3]) -> TimedStatuses {
        let stores = (1..).filter_map(StoreId::new);
        let took = (1..).map(Duration::from_millis);
        stores.zip(responses.into_iter().zip(took)).collect()
    }

    fn unreachable_store() -> Result<StoreStatus, String> {
        Err("store 3 cannot be reached: connection refused".into())
    }

    fn plan(tables: &MetaState, target: Mode, missing: &[u32], statuses: &TimedStatuses) -> Plan {
        let before = tables.clone();
        let dry_run = DryRun {
            row: tables.namespace("logs").unwrap(),
            tables,
            target,
            accept_missing: &missing.iter().copied().collect(),
            meta_quorum: true,
            caller: &Principal::Unrestricted,
            timeout: Duration::from_secs(10),
        };
        let plan = dry_run.plan(statuses);
        assert_eq!(*tables, before);
        plan
    }

    #[test]
    fn the_writes_that_any_replica_lacks_are_counted_once() {
        let all = statuses([
            status_with(report_with_vector([5, 2, 0]), 3),
            status_with(report_with_vector([4, 2, 1]), -20),
            status_with(report_with_vector([5, 0, 1]), 0),
        ]);
        let plan = plan(&tables(2), Mode::Strong, &[], &all);
        // One write from store 1, two from store 2, and one from store 3.
        assert_eq!(plan.writes_to_exchange, 4);
        assert_eq!((plan.conflicts, plan.clock_skew_us), (5, -20_000));
        // Four rounds, each with a 3 ms trip to the slowest store and a sync.
        assert_eq!(plan.estimated_write_pause_us, 20_000);
        assert_eq!((plan.would_succeed, plan.obstacles.len()), (true, 0));
        assert!(plan.starts_working[0].contains("compare-and-swap"));
    }

    #[test]
    fn unreachable_store_blocks_switch_to_strong_unless_accepted() {
        let mut first = report_with_vector([5, 0, 0]);
        first.lags = vec![ReplicaLag { store_id: 3, writes: 70, ..Default::default() }];
        let two = statuses([
            status_with(first, 0),
            status_with(report_with_vector([5, 0, 0]), 0),
            unreachable_store(),
        ]);
        let with_store_3 = plan(&tables(2), Mode::Strong, &[], &two);
        assert_eq!(with_store_3.unreachable_stores, [3]);
        assert_eq!(with_store_3.writes_to_exchange, 70);
        assert!(!with_store_3.would_succeed);
        let text = &with_store_3.obstacles[0];
        assert!(text.contains("store 3 cannot be reached (connection refused)"), "{text}");
        let without = plan(&tables(2), Mode::Strong, &[3], &two);
        assert_eq!((without.would_succeed, without.writes_to_exchange), (true, 0));
        assert_eq!(without.unreachable_stores, [3]);
        let stops_working = |plan: &Plan| plan.stops_working.join("\n");
        assert!(!stops_working(&with_store_3).contains("quarantined"));
        assert!(
            stops_working(&without).contains("only store 3 has: they are quarantined")
                && stops_working(&without).contains("beyond a tenth of the free disk space"),
            "{}",
            stops_working(&without)
        );
        let eventual = plan(&tables(1), Mode::Eventual, &[], &two);
        assert!(eventual.would_succeed);
        assert_eq!(eventual.estimated_write_pause_us, 0);
        assert!(eventual.stops_working[0].contains("compare-and-swap"));
    }

    #[test]
    fn rejections_and_waits_are_obstacles() {
        let mut copying = report_with_vector([1, 1, 1]);
        copying.fresh_copy_needed = true;
        let mut holds = report_with_vector([1, 1, 1]);
        holds.held = vec![HeldStream { origin: 1, held_ms: 1, ahead_ms: 90_000 }];
        let all = statuses([
            status_with(report_with_vector([1, 1, 1]), 0),
            status_with(copying, 0),
            status_with(holds, 0),
        ]);
        let waits = plan(&tables(2), Mode::Strong, &[], &all);
        assert_eq!(waits.obstacles.len(), 2, "{:?}", waits.obstacles);
        let mut partial = report_with_vector([1, 1, 1]);
        partial.partial = true;
        let behind = statuses([
            status_with(report_with_vector([500_000, 1, 1]), 0),
            status_with(partial, 0),
            status_with(report_with_vector([1, 1, 1]), 0),
        ]);
        let waits = plan(&tables(2), Mode::Strong, &[], &behind);
        assert!(waits.obstacles[0].contains("store 2 is receiving"), "{waits:?}");
        assert!(waits.obstacles[1].contains("499999 writes"), "{waits:?}");
        let mut switching = tables(2);
        let set_target = SetTarget { name: "logs".into(), mode: 1, ..Default::default() };
        switching.set_target(&set_target).unwrap();
        let refused = plan(&switching, Mode::Eventual, &[], &all);
        assert!(refused.obstacles[0].contains("--cancel"), "{refused:?}");
        let alone = plan(
            &tables(1),
            Mode::Eventual,
            &[],
            &statuses([unreachable_store(), unreachable_store(), unreachable_store()]),
        );
        assert_eq!(alone.obstacles, ["region 2 has no quorum"]);
    }

    #[test]
    fn every_feature_that_needs_a_strong_namespace_is_listed() {
        let all = statuses([0; 3].map(|_| status_with(report_with_vector([1, 1, 1]), 0)));
        let lost = plan(&tables(1), Mode::Eventual, &[], &all).stops_working;
        let gained = plan(&tables(2), Mode::Strong, &[], &all).starts_working;
        assert_eq!(lost, gained);
        let features =
            "compare-and-swap linearizable transactions locks counters scripts revision MULTI NX";
        for feature in features.split(' ') {
            assert!(lost.concat().contains(feature), "{feature}: {lost:?}");
        }
    }

    #[test]
    fn local_atomics_keep_counters_but_not_locks() {
        let (lost, _) = differences(Mode::Eventual, Atomics::Local);
        assert!(!lost.iter().any(|it| it.contains("counters") || it.contains("INCR")), "{lost:?}");
        assert!(lost.iter().any(|it| it.starts_with("locks")), "{lost:?}");
    }

    #[test]
    fn switch_to_the_current_mode_is_a_no_op() {
        let plan = plan(
            &tables(1),
            Mode::Strong,
            &[],
            &statuses([unreachable_store(), unreachable_store(), unreachable_store()]),
        );
        assert!(plan.would_succeed);
        assert_eq!(plan.unreachable_stores, [1, 2, 3]);
        assert!(plan.stops_working.is_empty() && plan.starts_working.is_empty());
    }
}
