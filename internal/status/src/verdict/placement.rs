//! Findings about placement. Each covers all the regions that it applies to, so their number does not grow with the cluster.

use super::{Verdict, abbreviate_list, trust};
use crate::view::{name, plan};
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::kv::Mode;
use rdb_proto::placement::{RegionInfo, RegionState};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{MemberState, RegionReport, StoreStatus};
use std::collections::{BTreeMap, BTreeSet};

/// A larger cluster gains nothing from further stores while each holds all data.
const MAX_STORES_WITH_ALL_DATA: usize = 5;

/// A store's replicas, without those that a move is adding or removing. They may lag, and serve nobody.
pub(super) fn settled_replicas<'s>(
    answer: &ClusterStatusResponse,
    store: u32,
    status: &'s StoreStatus,
) -> Vec<&'s RegionReport> {
    let is_settled = |report: &&RegionReport| {
        let Some(plan) = plan(answer, report.region_id) else {
            return answer.plans.is_empty();
        };
        match plan.members.iter().find(|it| it.store_id == store).map(|it| it.role()) {
            Some(Role::Leaving | Role::Removed) => false,
            Some(Role::Voter) if plan.replicas > 0 => report.voters.contains(&store),
            Some(Role::Voter | Role::Learner) => true,
            None => plan.replicas == 0 && !plan.is_splitting,
        }
    };
    status.regions.iter().filter(is_settled).collect()
}

/// Formats items as `region 3` or `regions 3, 4, 7 and 2 more`.
fn listed(noun: &str, items: impl IntoIterator<Item = impl ToString>) -> String {
    let items = Vec::from_iter(items);
    format!("{noun}{} {}", if items.len() == 1 { "" } else { "s" }, abbreviate_list(&items))
}

fn ids(regions: &[&RegionInfo]) -> String {
    listed("region", regions.iter().map(|region| region.id))
}

fn namespaces(regions: &[&RegionInfo]) -> String {
    listed("namespace", BTreeSet::from_iter(regions.iter().flat_map(|region| &region.namespaces)))
}

/// The voters of these regions that are unavailable.
fn missing_voters(regions: &[&RegionInfo]) -> BTreeSet<u32> {
    let mut missing = BTreeSet::new();
    for region in regions {
        missing.extend(region.unavailable.iter().filter(|store| region.voters.contains(store)));
    }
    missing
}

impl Verdict {
    pub(super) fn check_placement(&mut self, answer: &ClusterStatusResponse, all: &[RegionInfo]) {
        let voting =
            answer.stores.iter().filter(|it| !it.non_voting && it.state() == MemberState::Up);
        self.notes.extend(crate::zones::mistakes(voting.map(|it| (name(it).0, it.zone.as_str()))));
        self.check_zone_majorities(answer, all);
        let settings = answer.placement.unwrap_or_default();
        let is_all = settings.default_replicas == 0 && all.iter().all(|it| it.replicas == 0);
        if is_all && answer.stores.len() > MAX_STORES_WITH_ALL_DATA {
            self.notes.push(format!(
                "each of the {} stores holds all data, so further stores add no capacity: see \
                 `flaredb ns update --replicas`",
                answer.stores.len()
            ));
        }
        let (mut lost, mut short, mut moving) = (Vec::new(), Vec::new(), Vec::new());
        for region in all {
            match region.state() {
                // The first regions have findings of their own.
                RegionState::NoQuorum if answer.regions.iter().any(|it| it.id == region.id) => {}
                RegionState::NoQuorum if !region.namespaces.is_empty() => lost.push(region),
                // No vote can move, so the findings about the stores say it all.
                RegionState::UnderReplicated
                    if region.replicas == 0 && region.voters.len() == answer.stores.len() => {}
                RegionState::NoQuorum | RegionState::UnderReplicated => short.push(region),
                RegionState::Moving | RegionState::Splitting => moving.push(region),
                RegionState::Ok => {}
            }
        }
        if !lost.is_empty() {
            self.report_lost_regions(answer, &lost);
        }
        if !short.is_empty() {
            let missing = missing_voters(&short);
            let advice = match (missing.is_empty(), settings.is_paused) {
                (true, true) => "resume moves".to_owned(),
                (true, false) => {
                    "replicas are added as soon as enough stores can take them".to_owned()
                }
                (false, true) => format!("restore {}, or resume moves", listed("store", missing)),
                (false, false) => format!(
                    "restore {}. A silent store's votes move after `placement.dead_after`, if a store can take \
                     them and fewer than a third of the stores are silent",
                    listed("store", missing)
                ),
            };
            self.degraded.push(format!(
                "too few voters are available in {} (see `flaredb region list`): {advice}",
                ids(&short)
            ));
        }
        if !moving.is_empty() {
            self.notes.push(format!(
                "moves or splits are in progress in {}: `flaredb region list` shows what they wait for",
                ids(&moving)
            ));
        }
        let fragile = all.iter().filter(|it| matches!(it.replicas, 1 | 2));
        let fragile = Vec::from_iter(fragile.filter(|it| !it.namespaces.is_empty()));
        if !fragile.is_empty() {
            self.notes.push(format!(
                "with fewer than three replicas, the loss of one store or zone can stop {}: see \
                 `flaredb ns update --replicas`",
                namespaces(&fragile)
            ));
        }
        if settings.is_paused {
            self.notes.push(
                "automatic moves are paused, so no replica is replaced, drained or balanced: \
                 `flaredb cluster resume-moves` resumes them"
                    .to_owned(),
            );
        }
    }

    fn report_lost_regions(&mut self, answer: &ClusterStatusResponse, lost: &[&RegionInfo]) {
        let mut missing = missing_voters(lost);
        missing.retain(|id| answer.stores.iter().any(|it| name(it).0 == *id && !it.reachable));
        let advice = match missing.is_empty() {
            true => {
                "all voters are up, so check the network between them and their load".to_owned()
            }
            false => format!(
                "store {} cannot reach {}. Restart the missing stores, or repair the network. If they are lost \
                 for good, see `rdb-server --recover`",
                answer.answered_by,
                listed("store", missing)
            ),
        };
        self.lost.push(format!(
            "there is no quorum in {}, which stops strong reads and writes of {}: {advice}",
            ids(lost),
            namespaces(lost)
        ));
    }

    /// Notes each zone whose failure would stop a region. Stores that all share one zone are not meant to survive it.
    fn check_zone_majorities(&mut self, answer: &ClusterStatusResponse, all: &[RegionInfo]) {
        let zones = answer.stores.iter().map(|store| (name(store).0, store.zone.as_str()));
        let zones = BTreeMap::from_iter(zones.filter(|(_, zone)| !zone.is_empty()));
        let count = BTreeSet::from_iter(zones.values()).len();
        let mut dependent: BTreeMap<&str, Vec<&RegionInfo>> = BTreeMap::new();
        for region in all.iter().filter(|region| region.voters.len() > 2 && count > 1) {
            let held = || region.voters.iter().filter_map(|store| zones.get(store).copied());
            let votes = |zone: &str| held().filter(|other| *other == zone).count();
            if let Some(zone) = held().find(|zone| votes(zone) * 2 >= region.voters.len()) {
                dependent.entry(zone).or_default().push(region);
            }
        }
        let advice = match count {
            3.. if answer.stores.len() > MAX_STORES_WITH_ALL_DATA
                || all.iter().any(|it| it.replicas != 0) =>
            {
                "voters move to other zones once stores there can take them"
            }
            _ => "spread the voting stores evenly over at least three zones",
        };
        for (zone, regions) in dependent.into_iter().take(super::MAX_LISTED_PER_KIND) {
            self.notes.push(format!(
                "the loss of zone {zone:?} would cost the quorum of {}: {advice}",
                ids(&regions)
            ));
        }
    }

    /// Reports the zones of several stores in which none responds, and returns them.
    pub(super) fn check_lost_zones<'a>(
        &mut self,
        answer: &'a ClusterStatusResponse,
        running: &BTreeSet<u32>,
    ) -> BTreeSet<&'a str> {
        let mut zones: BTreeMap<&str, Vec<&StoreSummary>> = BTreeMap::new();
        for store in answer.stores.iter().filter(|store| !store.zone.is_empty()) {
            zones.entry(&store.zone).or_default().push(store);
        }
        let is_silent = |store: &StoreSummary| {
            let id = name(store).0;
            !store.reachable && !running.contains(&id) && !trust::is_rejected(answer, id)
        };
        zones.retain(|_, stores| stores.len() > 1 && stores.iter().all(|store| is_silent(store)));
        for (zone, stores) in &zones {
            self.degraded.push(format!(
                "no store of zone {zone:?} is reachable ({}): restore the zone or the network to it. If it is lost \
                 for good, run `flaredb member remove ID --accept-missing` for each of its stores",
                listed("store", stores.iter().map(|store| name(store).0))
            ));
        }
        zones.into_keys().collect()
    }

    /// Notes the namespaces with shards that a recovery has emptied, until those are restored.
    pub(super) fn note_lost_shards(&mut self, answer: &ClusterStatusResponse) {
        let regions = answer.stores.iter().flat_map(|it| &it.status).flat_map(|it| &it.regions);
        let restored = regions.flat_map(|it| &it.namespaces).filter(|it| it.is_restored);
        let restored = BTreeSet::from_iter(restored.map(|it| it.shard_id.max(it.namespace_id)));
        let shards = answer
            .shards
            .iter()
            .chain(&answer.namespaces)
            .filter(|row| !restored.contains(&row.id));
        let lost =
            Vec::from_iter(shards.filter_map(|row| row.shard.as_ref()).filter(|it| it.is_lost));
        for root in answer.namespaces.iter().filter(|row| !row.deleted) {
            let lost = lost.iter().filter(|it| it.root_id == root.id).count();
            if lost > 0 {
                self.notes.push(format!(
"a recovery emptied {lost} of the shards of namespace {0}: `flaredb backup restore FILE -n {0}` fills only those",
root.name
));
            }
        }
    }

    /// Reports the regions in which so many disks are full that they cannot accept data.
    pub(super) fn check_full_regions(
        &mut self,
        answer: &ClusterStatusResponse,
        all: &[RegionInfo],
    ) {
        let is_full = |store: &&StoreSummary| {
            let disk = store.status.as_ref().and_then(|status| status.disk);
            disk.is_some_and(|disk| disk.room > 0 || disk.stalled)
        };
        let full = BTreeSet::from_iter(answer.stores.iter().filter(is_full).map(|it| name(it).0));
        let is_blocked = |region: &&RegionInfo| {
            let available = || region.voters.iter().filter(|it| !region.unavailable.contains(it));
            let with_space = available().filter(|store| !full.contains(store)).count();
            let mut rows =
                answer.namespaces.iter().filter(|it| region.namespaces.contains(&it.name));
            // Any replica accepts eventual writes.
            let needed = match rows.all(|it| it.mode() == Mode::Eventual) {
                true => 1,
                false => region.voters.len() / 2 + 1,
            };
            with_space < available().count() && with_space < needed
        };
        let serving = all.iter().filter(|it| it.state() != RegionState::NoQuorum);
        let blocked =
            Vec::from_iter(serving.filter(|it| !it.namespaces.is_empty()).filter(is_blocked));
        if !blocked.is_empty() {
            self.no_space.push(format!(
                "too many voters of {} are out of disk space, so new data in {} is rejected (NO_SPACE); reads and \
                 deletes still work. Delete unneeded data (`flaredb ns list` shows sizes), free space on {}, or add stores",
                ids(&blocked),
                namespaces(&blocked),
                listed("store", full)
            ));
        }
    }
}
