//! Decides which store supplies each namespace of a backup, and which leaders must pause. No I/O.

use crate::stores::SILENCE;
use rdb_proto::archive::Position;
use rdb_proto::kv;
use rdb_proto::raft::backup_step::{Open, Report};
use rdb_proto::raft::{
    MemberState, NamespaceReport, NamespaceRow, RegionPlan, RegionReport, StoreStatus,
};
use rdb_region::meta::MetaState;
use rdb_region::placement::{ALL, member, own_region};
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::region::Leaders;
use rdb_diagnostics::events::store_list;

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
    /// The reachable stores whose replica of an eventual namespace is not open, as after a restart or a missed split.
    /// It may hold writes that no other has.
    pub(super) unopened: BTreeSet<StoreId>,
}

impl Plan {
    /// The order of preference is the fewest failures, `me`, the leader.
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
        let mut held = BTreeSet::new();
        for (store, status) in statuses {
            for replica in status.iter().flat_map(|status| &status.regions) {
                replicas.entry(RegionId(replica.region_id)).or_default().push((*store, replica));
                // Each shard is read like a namespace.
                let of_shard = |it: &NamespaceReport| NamespaceReport {
                    namespace_id: it.shard_id.max(it.namespace_id),
                    ..it.clone()
                };
                let namespaces = replica.namespaces.iter().map(of_shard);
                held.extend(namespaces.clone().map(|it| (*store, it.namespace_id)));
                for namespace in namespaces.filter(|it| it.mode() == kv::Mode::Eventual) {
                    reports.entry(namespace.namespace_id).or_default().push(Report {
                        store_id: store.get().into(),
                        region_id: replica.region_id,
                        namespace: Some(namespace),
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
            let id = own_region(row);
            let (holders, leader) = (BTreeSet::from_iter(tables.holders(id)), leader_of(&id));
            let replicas = replicas_of(&id).filter(|(store, _)| holders.contains(store));
            let best = replicas.min_by_key(|(store, it)| {
                (failures.get(store), it.resyncing, *store != me, Some(*store) != leader)
            });
            let source = best.ok_or_else(|| unreachable(row, &holders))?.0;
            let region = tables.plans.get(&id);
            if let Some(region) = region.filter(|_| row.mode() == kv::Mode::Eventual) {
                let replicas = replicas_of(&RegionId(region.id)).map(|(_, it)| *it);
                let voters = BTreeSet::from_iter(replicas.flat_map(|it| it.voters.clone()));
                let is_unopened = |store: &&StoreId| {
                    let id = u32::from(store.get());
                    let has_reported = held.contains(&(**store, row.id));
                    let is_new = is_late_member(tables, region, **store) && !voters.contains(&id);
                    is_reachable(store) && !has_reported && !is_new
                };
                plan.unopened.extend(holders.iter().filter(is_unopened));
            }
            let open = plan.sources.entry(source).or_default();
            open.namespaces.push(row.clone());
            open.reports.extend(reports.remove(&row.id).unwrap_or_default());
            plan.missed.extend(holders.into_iter().filter(|store| !is_reachable(store)));
            if row.mode() == kv::Mode::Strong {
                plan.strong_regions.insert(id);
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

/// Chooses the source of each shard of a point, and names the leaders of the strong ones. `history` gives a shard's last
/// position, and how often each store has just failed it.
///
/// A strong shard is read from its leader, which is the least stale. Any other stays with its source while that keeps up, because a
/// new one must send it whole.
pub(super) fn point_sources<'p>(
    me: StoreId,
    tables: &MetaState,
    rows: &[&NamespaceRow],
    statuses: &Statuses,
    history: impl Fn(&NamespaceRow) -> (Option<&'p Position>, Failures),
) -> (Vec<Option<StoreId>>, Leaders) {
    let mut replicas: BTreeMap<RegionId, Vec<(StoreId, &RegionReport)>> = BTreeMap::new();
    for (store, status) in statuses {
        for replica in status.iter().flat_map(|status| &status.regions) {
            replicas.entry(RegionId(replica.region_id)).or_default().push((*store, replica));
        }
    }
    let replicas_of = |region: &RegionId| replicas.get(region).into_iter().flatten();
    let leader_of = |region: &RegionId| {
        let leading = replicas_of(region).filter(|(store, it)| it.leader == u32::from(store.get()));
        leading.max_by_key(|(_, it)| it.term).map(|(store, _)| *store)
    };
    let mut strong_regions = BTreeSet::new();
    let sources = Vec::from_iter(rows.iter().map(|row| {
        let (region, (last, failures)) = (&own_region(row), history(row));
        let is_strong = row.mode() == kv::Mode::Strong;
        strong_regions.extend(is_strong.then_some(*region));
        let (holders, leader) = (tables.holders(*region), leader_of(region));
        let preferred = match last.filter(|last| last.epoch == 0 || !is_strong) {
            Some(last) => StoreId::new(last.store_id.into()),
            None => leader,
        };
        let held = replicas_of(region).filter(|(store, _)| holders.contains(store));
        let best = held.min_by_key(|(store, it)| {
            // One failure may be a race with the map.
            let failures = failures.get(store).map_or(0, |count| count / 2);
            let progress = (Some(*store) != leader, Reverse(it.applied_index));
            let reports = replicas_of(region).map(|(_, report)| *report);
            let is_behind = !is_strong && lag_ms(*store, row, reports) > SILENCE.as_millis() as u64;
            (failures, it.resyncing, is_behind, Some(*store) != preferred, progress, *store != me)
        });
        best.map(|(store, _)| *store)
    }));
    let mut leaders = Leaders::new();
    for region in strong_regions {
        if let Some(leader) = leader_of(&region) {
            leaders.entry(leader).or_default().push(region);
        }
    }
    (sources, leaders)
}

/// The age of the oldest eventual write that a replica lacks, according to the others' reports. It may not know of that itself: its
/// region may be asleep, or its disk too full to receive anything.
pub(super) fn lag_ms<'r>(
    store: StoreId,
    row: &NamespaceRow,
    reports: impl Iterator<Item = &'r RegionReport>,
) -> u64 {
    let of_shard = reports
        .flat_map(|it| &it.namespaces)
        .filter(|it| it.shard_id.max(it.namespace_id) == row.id);
    let lags = of_shard
        .flat_map(|it| &it.lags)
        .filter(|it| it.store_id == u32::from(store.get()) && it.writes > 0);
    lags.map(|it| it.oldest_ms).max().unwrap_or(0)
}

/// Whether a store is joining, or got its replica by a move. It then has no data before its first snapshot.
fn is_late_member(tables: &MetaState, region: &RegionPlan, store: StoreId) -> bool {
    let first_id = region.members.iter().map(|replica| replica.id).min();
    let is_moved = member(region, store).is_some_and(|replica| Some(replica.id) > first_id);
    (is_moved && region.replicas != ALL)
        || tables.stores.get(&store).is_some_and(|row| row.state() == MemberState::Joining)
}

fn unreachable(row: &NamespaceRow, holders: &BTreeSet<StoreId>) -> Error {
    let (name, stores) = (&row.name, store_list(holders));
    let text = format!(
        "no replica of namespace {name} responds: it is on {stores}. Check `flaredb status`, or back up the other namespaces with -n"
    );
    Error::new(Reason::NoQuorum, text).with("namespace", name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{NamespaceReport, PlannedReplica, StoreRow};

    #[test]
    fn a_replica_that_is_not_open_is_noticed_unless_a_move_is_adding_it() {
        let store = |id: u32| StoreId::new(id.into()).unwrap();
        let mode = kv::Mode::Eventual.into();
        let row = NamespaceRow { id: 5, mode, region_id: 3, ..Default::default() };
        // Store 2 has missed the split that created the region. Store 3 is new.
        let members = [(1, 2), (2, 2), (3, 4)].map(|(store_id, id)| PlannedReplica {
            store_id,
            id,
            ..Default::default()
        });
        let plan = RegionPlan { id: 3, replicas: 3, members: members.into(), ..Default::default() };
        let mut tables = MetaState::default();
        tables.plans.insert(RegionId(3), plan);
        tables.stores.extend([1, 2, 3].map(|id| (store(id), StoreRow::default())));
        let namespaces = vec![NamespaceReport { namespace_id: 5, mode, ..Default::default() }];
        let report =
            RegionReport { region_id: 3, voters: vec![1], namespaces, ..Default::default() };
        let mut statuses = Statuses::from([2, 3].map(|id| (store(id), Ok(StoreStatus::default()))));
        statuses.insert(store(1), Ok(StoreStatus { regions: vec![report], ..Default::default() }));
        let plan = Plan::new(store(1), &tables, &[row], &statuses, &Failures::new()).unwrap();
        assert_eq!((plan.unopened, plan.missed), ([store(2)].into(), [].into()));
    }
}
