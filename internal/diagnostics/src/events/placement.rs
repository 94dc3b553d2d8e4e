//! Derives events from a change of the map of regions. Pure, so every replica derives the same ones.

use super::kind::{self, Kind};
use super::metadata::store_list;
use rdb_proto::events::Event;
use rdb_proto::raft::RegionPlan;
use rdb_region::meta::MetaState;
use rdb_region::meta::shards::parent_region;
use rdb_region::placement::{ALL, Role, member, members, voters};
use rdb_status::text;
use rdb_types::NamespaceId;

/// The events of one log entry, without ids and times.
pub(super) fn changes(before: &MetaState, after: &MetaState) -> Vec<Event> {
    // The first plans are no news.
    if before.plans.is_empty() {
        return Vec::new();
    }
    let (old, settings) = (before.placement(), after.placement());
    let default = text::replicas(settings.default_replicas);
    let mut events = Vec::new();
    if old.default_replicas != settings.default_replicas {
        let message = format!("the replicas of new strong namespaces changed to {default}");
        events.push(kind::PLACEMENT_CHANGED.event(message));
    }
    events.extend(match (old.is_paused, settings.is_paused) {
        (false, true) => Some(kind::PLACEMENT_PAUSED.event("automatic moves were paused".into())),
        (true, false) => Some(kind::PLACEMENT_RESUMED.event("automatic moves were resumed".into())),
        _ => None,
    });
    let about = |plan: &RegionPlan, (kind, message): (Kind, String)| {
        let id = NamespaceId(plan.namespace_id);
        let row = after.row(id).or_else(|| before.row(id));
        let namespace = row.map(|row| row.name.clone()).unwrap_or_default();
        Event { region_id: plan.id, namespace, ..kind.event(message) }
    };
    for (id, plan) in &after.plans {
        let old = before.plans.get(id);
        if old.is_none_or(|old| old.generation != plan.generation) {
            events.extend(plan_changes(after, old, plan).into_iter().map(|it| about(plan, it)));
        }
    }
    for (id, plan) in before.plans.iter().filter(|(id, _)| !after.plans.contains_key(id)) {
        let message = match plan.is_splitting {
            true => format!("the split of region {id} was cancelled"),
            false
                if after
                    .plans
                    .values()
                    .flat_map(|it| &it.merged)
                    .any(|it| it.id == plan.namespace_id) =>
            {
                continue;
            }
            false => format!("region {id} was deleted with its namespace"),
        };
        events.push(about(plan, (kind::REGION_DELETED, message)));
    }
    events
}

fn plan_changes(
    tables: &MetaState,
    old: Option<&RegionPlan>,
    plan: &RegionPlan,
) -> Vec<(Kind, String)> {
    let (id, parent, now) = (plan.id, parent_region(plan).map_or(0, |it| it.0), voters(plan));
    let part = if plan.parent_id == 0 { "" } else { "a key range of " };
    let name = tables.row(NamespaceId(plan.namespace_id)).map_or("", |row| &row.name);
    let old = match old {
        None if plan.is_splitting => {
            let message = format!(
                "{part}namespace {name} is being split off region {parent}, as region {id}"
            );
            return vec![(kind::REGION_SPLITTING, message)];
        }
        None if !plan.merged.is_empty() => {
            let count = plan.merged.len();
            let message = format!(
                "region {id} has replaced {count} of the empty regions of namespace {name}"
            );
            return vec![(kind::REGION_MERGED, message)];
        }
        None => {
            return vec![(
                kind::REGION_CREATED,
                format!("region {id} was created on {}", store_list(now)),
            )];
        }
        Some(old) if old.is_splitting && !plan.is_splitting => {
            return vec![(
                kind::REGION_SPLIT,
                format!("{part}namespace {name} now has its own region {id}"),
            )];
        }
        Some(old) => old,
    };
    let mut changes = Vec::new();
    let (lost, gained) = (&voters(old) - &now, &now - &voters(old));
    let what = if plan.replicas == ALL { "a vote" } else { "a replica" };
    let message = match (lost.is_empty(), gained.is_empty()) {
        (true, true) => None,
        (true, false) => Some(format!("region {id} is getting {what} on {}", store_list(gained))),
        (false, true) => Some(format!("region {id} is giving up {what} on {}", store_list(lost))),
        (false, false) => Some(format!(
            "region {id} is moving {what} from {} to {}",
            store_list(lost),
            store_list(gained)
        )),
    };
    changes.extend(message.map(|message| (kind::REGION_MOVING, message)));
    for (store, _) in members(old).filter(|(_, replica)| replica.role() == Role::Leaving) {
        if member(plan, store).is_none_or(|replica| replica.role() == Role::Removed) {
            changes.push((kind::REGION_MOVED, format!("region {id} has left store {store}")));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::change_placement::{
        Change, FinishSplit, Removal, SetReplicas, SetVoters, SplitShard,
    };
    use rdb_proto::raft::{BootstrapConfig, ChangePlacement, Member, RegionDescriptor, Split};
    use rdb_types::RegionId;

    #[test]
    fn enabling_a_split_and_a_move_are_events() {
        let mut tables = MetaState::default();
        tables.init_cluster(&BootstrapConfig {
            wire_version: rdb_proto::WIRE_VERSION,
            members: (1..=3).map(|store_id| Member { store_id, ..Default::default() }).collect(),
            regions: [1, 2].map(|id| RegionDescriptor { id, ..Default::default() }).into(),
            ..Default::default()
        });
        let step = |tables: &mut MetaState, change| {
            let before = tables.clone();
            tables.change_placement(&ChangePlacement { change: Some(change) }).unwrap();
            let events = changes(&before, tables).into_iter();
            Vec::from_iter(events.map(|it| format!("{}: {}", it.kind, it.message))).join("\n")
        };
        let tables = &mut tables;
        assert!(step(tables, Change::Pause(true)).starts_with("placement.paused"));
        assert_eq!(
            step(
                tables,
                Change::SetReplicas(SetReplicas { namespace: "default".into(), replicas: 1 })
            ),
            "region.splitting: namespace default is being split off region 2, as region 3"
        );
        let split = Split { namespace_id: 1, child_id: 3, voters: vec![1], ..Default::default() };
        assert_eq!(
            step(tables, Change::FinishSplit(FinishSplit { split: Some(split) })),
            "region.split: namespace default now has its own region 3"
        );
        let plan = tables.plans[&RegionId(3)].clone();
        let set = SetVoters { region_id: 3, generation: plan.generation, voters: vec![2], pin: 0 };
        assert_eq!(
            step(tables, Change::SetVoters(set)),
            "region.moving: region 3 is moving a replica from store 1 to store 2"
        );
        let removal =
            Removal { region_id: 3, store_id: 1, replica_id: plan.members[0].id, index: 9 };
        assert_eq!(
            step(tables, Change::RecordRemoval(removal)),
            "region.moved: region 3 has left store 1"
        );
        assert_eq!(step(tables, Change::RecordDeletion(removal)), "");

        step(tables, Change::MakeSharded("default".into()));
        let before = tables.clone();
        assert_eq!(
            step(
                tables,
                Change::SplitShard(SplitShard {
                    namespace_id: 1,
                    key: "m".into(),
                    is_automatic: false
                })
            ),
            "region.splitting: a key range of namespace default is being split off region 3, as region 4"
        );
        assert_eq!(changes(&before, tables)[0].namespace, "default");
    }
}
