//! Merges the stores' reports into one view of each region, namespace and switch.

use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{NamespaceReport, NamespaceRow, RegionPlan, RegionReport, Shard};

/// A region's state, merged from the reports of its replicas.
#[derive(Debug, Default)]
pub struct Region {
    /// The leader's store id, or 0 if there is none. Always 0 without a quorum, even if replicas still report a leader.
    pub leader: u32,
    /// The highest term of any replica.
    pub term: u64,
    /// The highest applied index.
    pub applied: u64,
    /// Whether a majority of the voters responds and one of them has a quorum.
    pub quorum: bool,
    /// The number of voters that report the region.
    pub replicas: usize,
    /// The total number of voters.
    pub voters: usize,
    /// The number of keys at the replica with the highest applied index.
    pub keys: u64,
    /// The size of that replica's keys and values.
    pub bytes: u64,
}

impl Region {
    /// Merges the reports of region `id`.
    pub fn of(answer: &ClusterStatusResponse, id: u64) -> Region {
        let mut region = Region::default();
        let mut newest_term = 0;
        for (_, report) in reports(answer, id) {
            region.quorum |= report.quorum;
            region.term = region.term.max(report.term);
            // Take the leader from the report with the highest term.
            if report.leader != 0 && report.term >= newest_term {
                (region.leader, newest_term) = (report.leader, report.term);
            }
            if report.applied_index >= region.applied {
                region.applied = report.applied_index;
                region.keys = report.namespaces.iter().map(|namespace| namespace.keys).sum();
                region.bytes = report.namespaces.iter().map(|namespace| namespace.bytes).sum();
            }
        }
        // Surviving replicas keep reporting a quorum for a while after it is lost.
        let voters = voters(answer, id);
        region.voters = voters.len();
        region.replicas =
            reports(answer, id).filter(|(store, _)| voters.contains(&name(store).0)).count();
        region.quorum &= region.replicas > region.voters / 2;
        if !region.quorum {
            region.leader = 0;
        }
        region
    }
}

/// The ids of a region's voters: as reported, or else as planned.
pub fn voters(answer: &ClusterStatusResponse, region: u64) -> Vec<u32> {
    let newest = reports(answer, region).max_by_key(|(_, report)| report.applied_index);
    match (newest.filter(|(_, report)| !report.voters.is_empty()), plan(answer, region)) {
        (Some((_, report)), _) => report.voters.clone(),
        (None, Some(plan)) => {
            let voters = plan.members.iter().filter(|it| it.role() == Role::Voter);
            voters.map(|it| it.store_id).collect()
        }
        (None, None) => answer.stores.iter().map(|store| name(store).0).collect(),
    }
}

/// A region's plan. Plans are sorted by id.
pub fn plan(answer: &ClusterStatusResponse, region: u64) -> Option<&RegionPlan> {
    answer.plans.get(answer.plans.binary_search_by_key(&region, |plan| plan.id).ok()?)
}

/// The reports of a region from the reachable stores. Each store sorts its reports by region id.
pub fn reports(
    answer: &ClusterStatusResponse,
    region: u64,
) -> impl Iterator<Item = (&StoreSummary, &RegionReport)> {
    answer.stores.iter().filter(|store| store.reachable).filter_map(move |store| {
        let reports = &store.status.as_ref()?.regions;
        let at = reports.binary_search_by_key(&region, |report| report.region_id).ok()?;
        Some((store, reports.get(at)?))
    })
}

/// The report of a region's leader, or else of the replica that has applied most.
pub(crate) fn newest(answer: &ClusterStatusResponse, region: u64) -> Option<&RegionReport> {
    let newest = reports(answer, region)
        .max_by_key(|(store, it)| (it.term, it.leader == name(store).0, it.applied_index));
    newest.map(|(_, report)| report)
}

/// The regions in which to look for a namespace.
pub(crate) fn regions_of(answer: &ClusterStatusResponse, row: &NamespaceRow) -> Vec<u64> {
    match row.region_id {
        0 => answer.regions.iter().map(|region| region.id).collect(),
        id => {
            let is_own = |it: &Shard| it.root_id == row.id && !it.is_pending;
            let shards = answer.shards.iter().filter(|it| it.shard.as_ref().is_some_and(is_own));
            [id].into_iter().chain(shards.map(|it| it.region_id)).collect()
        }
    }
}

/// The id and address of a store.
pub fn name(store: &StoreSummary) -> (u32, &str) {
    let member = store
        .member
        .as_ref()
        .or_else(|| store.status.as_ref().and_then(|status| status.member.as_ref()));
    member.map_or((0, "?"), |member| (member.store_id, &*member.address))
}

/// The Unix time at the store that answered; 0 if it reports none.
pub(crate) fn now_ms(answer: &ClusterStatusResponse) -> u64 {
    let mut stores = answer.stores.iter();
    let local = stores.find(|store| name(store).0 == answer.answered_by);
    let clock = local.and_then(|store| store.status.as_ref()?.clock);
    clock.as_ref().map_or(0, wall_ms)
}

pub(crate) fn wall_ms(clock: &rdb_proto::raft::ClockStatus) -> u64 {
    rdb_types::Shift(clock.lead_ms).back().unsigned(clock.hybrid_unix_ms)
}

/// The number of keys in a namespace.
pub fn keys(answer: &ClusterStatusResponse, namespace: u32) -> u64 {
    total(answer, namespace, |report| report.keys)
}

/// The number of a namespace's regions that no store reports.
pub fn missing_regions(answer: &ClusterStatusResponse, row: &NamespaceRow) -> usize {
    regions_of(answer, row).into_iter().filter(|id| reports(answer, *id).next().is_none()).count()
}

/// A count of a namespace: the highest of each region's replicas, summed over the regions.
pub(crate) fn total(
    answer: &ClusterStatusResponse,
    namespace: u32,
    count: fn(&NamespaceReport) -> u64,
) -> u64 {
    let of_region = |id| {
        reports(answer, id)
            .filter_map(|(_, report)| {
                report.namespaces.iter().find(|it| it.namespace_id == namespace)
            })
            .map(count)
            .max()
            .unwrap_or(0)
    };
    let row = answer.namespaces.iter().find(|row| row.id == namespace);
    row.into_iter().flat_map(|row| regions_of(answer, row)).map(of_region).sum()
}

/// Removes the parts of a status that grow with the square of the number of stores, and that no diagnosis needs.
pub fn condense(answer: &mut ClusterStatusResponse) {
    let unreachable = answer.stores.iter().filter(|store| !store.reachable);
    let unreachable: Vec<u32> = unreachable.map(|store| name(store).0).collect();
    let statuses = answer.stores.iter_mut().flat_map(|store| &mut store.status);
    for report in statuses.flat_map(|it| &mut it.regions).flat_map(|it| &mut it.namespaces) {
        report.lags.retain(|lag| lag.writes > 0 || unreachable.contains(&lag.store_id));
        report.written.clear();
    }
}

/// A mode switch in progress.
#[derive(Debug)]
pub struct Switch<'a> {
    /// The namespace.
    pub row: &'a NamespaceRow,
    /// The longest time for which any store has known of the switch.
    pub for_ms: u64,
    /// Whether the switch was aborted or cancelled and is rolling back.
    pub undone: bool,
    /// The current step, as reported by the region leaders.
    pub step: String,
    /// The stores that it waits for.
    pub waiting_for: Vec<u32>,
    /// The reason for the wait.
    pub why: String,
}

/// The switches in progress.
pub fn switches(answer: &ClusterStatusResponse) -> Vec<Switch<'_>> {
    let rows = answer.namespaces.iter();
    let in_flight = rows.filter(|row| !row.deleted && row.attempt > row.settled_attempt);
    in_flight
        .map(|row| {
            let statuses = answer.stores.iter().flat_map(|store| &store.status);
            let known = statuses.clone().flat_map(|status| &status.switches);
            let known = known.filter(|it| it.namespace_id == row.id);
            let mut switch = Switch {
                row,
                for_ms: known.map(|it| it.for_ms).max().unwrap_or(0),
                undone: row.target == row.mode,
                step: String::new(),
                waiting_for: Vec::new(),
                why: String::new(),
            };
            let regions = statuses.flat_map(|status| &status.regions);
            let namespaces = regions.flat_map(|region| &region.namespaces);
            let progress = namespaces.filter(|it| it.namespace_id == row.id);
            for progress in progress.flat_map(|it| &it.progress) {
                if progress.attempt == row.attempt {
                    switch.step.clone_from(&progress.step);
                    switch.why.clone_from(&progress.why);
                    switch.waiting_for.extend(&progress.waiting_for);
                }
            }
            switch.waiting_for.sort_unstable();
            switch.waiting_for.dedup();
            switch
        })
        .collect()
}
