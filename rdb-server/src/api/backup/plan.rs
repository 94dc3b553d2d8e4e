//! Decides which store supplies each namespace of a backup, and which leaders must pause. No I/O.

use rdb_proto::kv;
use rdb_proto::raft::backup_step::{Open, Report};
use rdb_proto::raft::{NamespaceRow, RegionReport, StoreStatus};
use rdb_region::meta::MetaState;
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

use crate::events::store_list;
use crate::region::Leaders;

pub(super) type Statuses = BTreeMap<StoreId, Result<StoreStatus, String>>;
/// The number of attempts that each store has failed.
pub(super) type Failures = BTreeMap<StoreId, u32>;

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) sources: BTreeMap<StoreId, Open>,
    /// The regions that hold a strong namespace.
    pub(super) strong_regions: BTreeSet<RegionId>,
    pub(super) leaders: Leaders,
    /// The unreachable stores that hold one of the namespaces.
    pub(super) missed: BTreeSet<StoreId>,
}

impl Plan {
    /// Without placement, `me` supplies everything. Otherwise the order of preference is the fewest failures, `me`, the leader.
    ///
    /// # Errors
    /// No reachable store holds one of the namespaces.
    pub(super) fn new(
        me: StoreId,
        tables: &MetaState,
        rows: &[NamespaceRow],
        statuses: &Statuses,
        failures: &Failures,
    ) -> Result<Plan, Error> {
        let mut replicas: BTreeMap<RegionId, Vec<(StoreId, &RegionReport)>> = BTreeMap::new();
        let mut reports: BTreeMap<u32, Vec<Report>> = BTreeMap::new();
        for (store, status) in statuses {
            for replica in status.iter().flat_map(|status| &status.regions) {
                replicas.entry(RegionId(replica.region_id)).or_default().push((*store, replica));
                let namespaces = replica.namespaces.iter();
                for namespace in namespaces.filter(|it| it.mode() == kv::Mode::Eventual) {
                    reports.entry(namespace.namespace_id).or_default().push(Report {
                        store_id: store.get().into(),
                        region_id: replica.region_id,
                        namespace: Some(namespace.clone()),
                    });
                }
            }
        }
        let replicas_of = |region: &RegionId| replicas.get(region).into_iter().flatten();
        let leader_of = |region: &RegionId| {
            let leading = replicas_of(region).filter(|(_, it)| it.leader != 0);
            StoreId::new(leading.max_by_key(|(_, it)| it.term)?.1.leader.into())
        };
        let is_reachable = |store: &StoreId| statuses.get(store).is_some_and(Result::is_ok);
        let mut plan = Plan::default();
        for row in rows {
            let regions = tables.regions_of(row);
            let holders = BTreeSet::from_iter(regions.iter().flat_map(|it| tables.holders(*it)));
            let source = match regions.first().filter(|_| tables.placement().is_some()) {
                None => me,
                Some(region) => {
                    let leader = leader_of(region);
                    let held = replicas_of(region).filter(|(store, _)| holders.contains(store));
                    let best = held.min_by_key(|(store, it)| {
                        (failures.get(store), it.resyncing, *store != me, Some(*store) != leader)
                    });
                    best.ok_or_else(|| unreachable(row, &holders))?.0
                }
            };
            let open = plan.sources.entry(source).or_default();
            open.namespaces.push(row.clone());
            open.reports.extend(reports.remove(&row.id).unwrap_or_default());
            plan.missed.extend(holders.into_iter().filter(|store| !is_reachable(store)));
            if row.mode() == kv::Mode::Strong {
                plan.strong_regions.extend(regions);
            }
        }
        for region in &plan.strong_regions {
            if let Some(leader) = leader_of(region).filter(is_reachable) {
                plan.leaders.entry(leader).or_default().push(*region);
            }
        }
        Ok(plan)
    }
}

fn unreachable(row: &NamespaceRow, holders: &BTreeSet<StoreId>) -> Error {
    let (name, stores) = (&row.name, store_list(holders));
    let text = format!(
        "no replica of namespace {name} responds: it is on {stores}. Check `flaredb status`, or back up the other namespaces with -n"
    );
    Error::new(Reason::NoQuorum, text).with("namespace", name)
}
