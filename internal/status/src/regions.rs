//! Compares each region's replicas with its plan: under-replication, moves and splits.

use crate::view::{Region, name, newest, plan, reports};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::placement::{RegionInfo, RegionState};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{MemberState, NamespaceRow, PlannedReplica, RegionPlan, RegionReport};
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};

/// Describes all regions, in the order of their ids.
pub fn list(answer: &ClusterStatusResponse) -> Vec<RegionInfo> {
    let mut names: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    let mut by_id = BTreeMap::new();
    for row in answer.namespaces.iter().filter(|row| !row.deleted) {
        by_id.insert(row.id, &row.name);
        names.entry(row.region_id.max(RegionId::FIRST_DATA.0)).or_default().push(row.name.clone());
    }
    let rows = answer.namespaces.iter().chain(&answer.shards);
    let shards = BTreeMap::from_iter(rows.filter_map(|row| Some((row.id, row.shard.as_ref()?))));
    for plan in &answer.plans {
        let root = shards.get(&plan.namespace_id).map_or(plan.namespace_id, |it| it.root_id);
        if plan.is_splitting || root != plan.namespace_id {
            names.entry(plan.id).or_default().extend(by_id.get(&root).map(|name| (*name).clone()));
        }
    }
    let first = answer.regions.iter().map(|region| region.id);
    let ids: BTreeSet<u64> = first.chain(answer.plans.iter().map(|plan| plan.id)).collect();
    let root_id = |row: &NamespaceRow| row.shard.as_ref().map(|it| it.root_id);
    let later = answer.shards.chunk_by(|one, next| root_id(one) == root_id(next));
    let positions: BTreeMap<u64, u32> =
        later.flat_map(|rows| rows.iter().map(|row| row.region_id).zip(1..)).collect();
    let info = |id| RegionInfo {
        shard_position: positions.get(&id).copied().unwrap_or(0),
        namespaces: names.remove(&id).unwrap_or_default(),
        shard: plan(answer, id).and_then(|it| shards.get(&it.namespace_id)).map(|it| (*it).clone()),
        ..describe(answer, id)
    };
    ids.into_iter().map(info).collect()
}

/// The number of replicas that a store holds, and of the regions that it leads.
pub fn share(regions: &[RegionInfo], store: u32) -> (usize, usize) {
    let held = regions.iter().filter(|region| region.stores.contains(&store)).count();
    (held, regions.iter().filter(|region| region.leader == store).count())
}

/// Counts the regions in each state, as in `12 regions: 11 ok, 1 moving`.
pub fn summary(regions: &[RegionInfo]) -> String {
    let mut counts: BTreeMap<RegionState, usize> = BTreeMap::new();
    for region in regions {
        *counts.entry(region.state()).or_default() += 1;
    }
    let counts = counts.into_iter().map(|(state, count)| format!("{count} {}", state_name(state)));
    format!("{} regions: {}", regions.len(), Vec::from_iter(counts).join(", "))
}

/// The name of a state, as in JSON and tables.
pub fn state_name(state: RegionState) -> &'static str {
    match state {
        RegionState::Ok => "ok",
        RegionState::Moving => "moving",
        RegionState::Splitting => "splitting",
        RegionState::UnderReplicated => "under-replicated",
        RegionState::NoQuorum => "no quorum",
    }
}

/// The voters and the replicas that a region shall have.
fn wanted(
    answer: &ClusterStatusResponse,
    plan: Option<&RegionPlan>,
) -> (BTreeSet<u32>, BTreeSet<u32>) {
    let staying = answer.stores.iter().filter(|store| store.state() != MemberState::Leaving);
    let Some(plan) = plan else {
        let voters = staying.clone().filter(|store| !store.non_voting).map(|store| name(store).0);
        return (voters.collect(), staying.map(|store| name(store).0).collect());
    };
    let with = |has_role: fn(Role) -> bool| -> BTreeSet<u32> {
        plan.members.iter().filter(|it| has_role(it.role())).map(|it| it.store_id).collect()
    };
    let mut holders = with(|role| role < Role::Leaving);
    if plan.replicas == 0 {
        holders.extend(staying.map(|store| name(store).0));
        holders = &holders - &with(|role| role >= Role::Leaving);
    }
    (with(|role| role == Role::Voter), holders)
}

fn describe(answer: &ClusterStatusResponse, id: u64) -> RegionInfo {
    let plan = plan(answer, id);
    let mut info =
        RegionInfo { id, replicas: plan.map_or(0, |it| it.replicas), ..Default::default() };
    if let Some(plan) = plan.filter(|plan| plan.is_splitting) {
        info.set_state(RegionState::Splitting);
        let parent = plan.parent_id.max(plan.home_id);
        info.pending.push(format!("it is being split off region {parent}"));
        let voters = newest(answer, parent).map_or(&[][..], |report| &report.voters);
        let silent = answer.stores.iter().filter(|it| !it.reachable).map(|it| name(it).0);
        let silent = silent.filter(|store| voters.contains(store));
        info.pending.extend(silent.map(|store| format!("store {store}: it does not respond")));
        return info;
    }
    let (view, newest) = (Region::of(answer, id), newest(answer, id));
    let (wanted_voters, wanted_holders) = wanted(answer, plan);
    // A replica has no members until it has applied its first entry or snapshot.
    let (voters, members) = match newest.filter(|report| !report.voters.is_empty()) {
        Some(report) => (set(&report.voters), set(&report.replicas)),
        None => (wanted_voters.clone(), wanted_holders.clone()),
    };
    let is_intact = |report: &RegionReport| report.damage.is_empty() && !report.resyncing;
    let intact = reports(answer, id).filter(|(_, report)| is_intact(report));
    let available: BTreeSet<u32> = intact.map(|(store, _)| name(store).0).collect();
    let planned = |is_meant: fn(&PlannedReplica) -> bool| -> BTreeSet<u32> {
        let members = plan.iter().flat_map(|plan| &plan.members);
        members.filter(|it| is_meant(it)).map(|it| it.store_id).collect()
    };
    let adding = &(&wanted_voters - &voters) | &(&wanted_holders - &members);
    let mut removing = &(&voters - &wanted_voters) | &(&members - &wanted_holders);
    removing.extend(planned(|it| it.role() >= Role::Leaving));
    let changing = &adding | &removing;
    let holds = |store: &&u32| {
        voters.contains(*store) || available.contains(*store) || !changing.contains(*store)
    };
    let stores: BTreeSet<u32> = (&members | &voters).iter().filter(holds).copied().collect();
    let needed = match plan {
        Some(plan) if plan.replicas > 0 => plan.replicas as usize,
        _ => voters.len().min(wanted_voters.len()),
    };
    let has_surplus = info.replicas > 0 && wanted_holders.len() > needed;
    if has_surplus && changing.is_empty() {
        info.pending.push("it has yet to give up its surplus replicas".to_owned());
    }
    info.set_state(if !view.quorum {
        RegionState::NoQuorum
    } else if voters.intersection(&available).count() < needed {
        RegionState::UnderReplicated
    } else if changing.is_empty() && !has_surplus {
        RegionState::Ok
    } else {
        RegionState::Moving
    });
    for store in &changing {
        let summary = answer.stores.iter().find(|it| name(it).0 == *store);
        let status = summary.and_then(|it| it.status.as_ref());
        let is_copying = status.is_some_and(|it| it.opening_regions.contains(&id));
        let lacks_space = status.is_some_and(|it| it.snapshot_lacks_space);
        info.is_copying |= is_copying && view.quorum && !lacks_space;
        let why = match newest.and_then(|report| report.member_waits.get(store)) {
            _ if status.is_none() => "it does not respond",
            _ if is_copying && lacks_space => "it waits for disk space",
            _ if is_copying => "it is fetching a snapshot",
            Some(why) => why.as_str(),
            None if !members.contains(store) && removing.contains(store) => {
                "it is deleting its replica"
            }
            None if view.quorum => "the change is in progress",
            None => "the region has no quorum",
        };
        info.pending.push(format!("store {store}: {why}"));
    }
    RegionInfo {
        keys: view.keys,
        requests: reports(answer, id).map(|(_, report)| report.requests).sum(),
        bytes: view.bytes,
        leader: view.leader,
        unavailable: stores.difference(&available).copied().collect(),
        stores: stores.into_iter().collect(),
        voters: voters.into_iter().collect(),
        adding: adding.into_iter().collect(),
        removing: removing.into_iter().collect(),
        pinned: planned(|it| it.is_pinned).into_iter().collect(),
        ..info
    }
}

fn set(stores: &[u32]) -> BTreeSet<u32> {
    stores.iter().copied().collect()
}
