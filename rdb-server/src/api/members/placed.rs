//! The checks and the progress of membership changes in each region. No I/O.

use super::view::{View, stores_with_verb, why_waiting};
use rdb_proto::raft::{MemberState, RegionPlan, StoreRow};
use rdb_region::members::stores_from_wire;
use rdb_region::meta::members::{is_abandoned, refused, shown_state};
use rdb_region::placement::{self, ALL, Role};
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;

/// The number of regions whose waits are listed for a store. The rest are counted.
const MAX_PENDING: usize = 3;
const PAUSED: &str = "automatic moves are paused: `flaredb cluster resume-moves` resumes them";

impl View {
    /// A region's voters as its replicas report them, or else as planned.
    fn voters_of(&self, plan: &RegionPlan) -> BTreeSet<StoreId> {
        let reported = self.newest_report(plan.id).and_then(|it| stores_from_wire(&it.voters));
        reported.filter(|voters| !voters.is_empty()).unwrap_or_else(|| placement::voters(plan))
    }

    /// Checks that each region in which a store votes can replace it, and keeps its quorum. A store that `is_lost` does not help.
    /// Returns the regions that fail the check, but can be dropped.
    pub(super) fn check_regions_without(
        &self,
        store: StoreId,
        is_lost: bool,
    ) -> Result<Vec<u64>, Error> {
        let mut dropped = Vec::new();
        let is_live = |id: &StoreId| {
            self.responds(*id) && self.tables.member(*id).is_ok_and(|row| !is_abandoned(*id, row))
        };
        let successors: BTreeSet<StoreId> =
            self.tables.voters().into_iter().filter(is_live).collect();
        for plan in self.tables.plans.values().filter(|plan| !plan.is_splitting) {
            let mut others = self.voters_of(plan);
            if !others.remove(&store) {
                continue;
            }
            let down: BTreeSet<StoreId> =
                others.iter().copied().filter(|it| !is_live(it)).collect();
            let live = others.len() - down.len();
            let added =
                usize::from(successors.iter().any(|it| *it != store && !others.contains(it)));
            let has_quorum = (live + usize::from(!is_lost)) * 2 > others.len() + 1;
            if has_quorum && (down.is_empty() || (live + added) * 2 > others.len() + added) {
                continue;
            }
            if self.can_drop(plan, is_lost.then_some(store)) {
                dropped.push(plan.id);
                continue;
            }
            let region = self.describe_region(plan);
            let recover = match self.tables.is_first_region(RegionId(plan.id)) {
                true => "If it is lost for good, see `rdb-server --recover`",
                false => {
                    "If it is lost for good, delete the region's namespaces, or see `rdb-server --recover`"
                }
            };
            return Err(refused(if others.is_empty() {
                format!(
                    "store {store} is the only voter of {region}, whose data would be lost: start the store, and remove it without --accept-missing. {recover}"
                )
            } else if down.is_empty() {
                format!(
                    "{region} has no quorum without store {store}: start the store, and remove it without --accept-missing. {recover}"
                )
            } else {
                format!(
                    "without store {store}, {region} would have no quorum, because {} not respond: restart or remove the unresponsive stores first",
                    stores_with_verb(&down)
                )
            }));
        }
        Ok(dropped)
    }

    /// Whether dropping a region loses nothing, except on a `lost` store. A replica that has yet to apply a split still holds
    /// the child's eventual writes, which matter unless their namespace is deleted.
    fn can_drop(&self, plan: &RegionPlan, lost: Option<StoreId>) -> bool {
        let region = RegionId(plan.id);
        let has_applied_splits = |holder: &StoreId| {
            let status = self.statuses.get(holder).and_then(|status| status.as_ref().ok());
            let mut reports = status.iter().flat_map(|status| &status.regions);
            reports.any(|it| it.region_id == plan.id && it.applied_index >= plan.min_index)
        };
        let children =
            self.tables.plans.values().filter(|it| it.parent_id.max(it.home_id) == plan.id);
        let is_deleted = |id| self.tables.row(NamespaceId(id)).is_some_and(|row| row.deleted);
        let children = children.filter(|child| !is_deleted(child.namespace_id));
        let holders = self.tables.holders(region);
        let mut shared = children.flat_map(|child| self.tables.holders(RegionId(child.id)));
        self.tables.is_unused(region)
            && shared
                .all(|it| Some(it) == lost || !holders.contains(&it) || has_applied_splits(&it))
    }

    fn describe_region(&self, plan: &RegionPlan) -> String {
        let mut rows = self.tables.namespaces_in(RegionId(plan.id)).filter(|row| !row.deleted);
        match (rows.next(), rows.count()) {
            (None, _) => format!("region {}", plan.id),
            (Some(row), 0) => format!("region {} (namespace {})", plan.id, row.name),
            (Some(row), more) => {
                format!("region {} (namespace {} and {more} more)", plan.id, row.name)
            }
        }
    }

    /// Why the other stores cannot take a store's replicas, if they lack the disk space.
    pub(super) fn lack_of_space(&self, store: StoreId) -> Option<String> {
        let why = crate::stores::observed(&self.statuses).check_drain(&self.tables, store).err()?;
        Some(format!("{why}. Free disk space, or add a store"))
    }

    /// The warnings for a change that takes a store's votes away.
    pub(super) fn placement_warnings(&self, store: StoreId) -> Vec<String> {
        let mut warnings =
            Vec::from_iter(self.tables.placement().is_paused.then(|| PAUSED.to_owned()));
        // Only a lost store can be removed despite these.
        warnings.extend(self.lack_of_space(store));
        warnings.extend(self.tables.check_replicas_without(store).err().map(|error| error.message));
        warnings
    }

    /// What a voting store waits for in the regions that every store holds, while those lack voters.
    fn awaited_votes(&self, store: StoreId) -> Vec<String> {
        let everywhere =
            self.tables.plans.values().filter(|it| it.replicas == ALL && !it.is_splitting);
        let waits = everywhere.filter_map(|plan| {
            let (report, id) = (self.newest_report(plan.id)?, store.get().into());
            let is_due = !report.voters.contains(&id)
                && report.voters.len() < self.tables.wanted_voters(plan);
            is_due
                .then(|| (false, format!("region {}: {}", plan.id, why_waiting(report, id, false))))
        });
        summarize(waits.collect())
    }

    /// What each region waits for before a store has the state and role that the table gives it.
    pub(super) fn pending_moves(&self, store: StoreId, row: &StoreRow) -> Vec<String> {
        let (id, state) = (u32::from(store.get()), shown_state(row));
        if state == MemberState::Up && !row.non_voting {
            return self.awaited_votes(store);
        }
        let full = self
            .statuses
            .iter()
            .filter(|(_, it)| it.as_ref().is_ok_and(|it| it.snapshot_lacks_space));
        let mut pending = Vec::from_iter(
            full.map(|(id, _)| (false, format!("store {id} waits for disk space")))
                .filter(|_| state != MemberState::Up),
        );
        let no_space =
            self.lack_of_space(store).filter(|_| state != MemberState::Joining).is_some();
        let is_paused = self.tables.placement().is_paused;
        for plan in self.tables.plans.values().filter(|plan| !plan.is_splitting) {
            let (report, entry) = (self.newest_report(plan.id), placement::member(plan, store));
            let is_replica = report.is_some_and(|it| it.replicas.contains(&id));
            let is_planned_voter = entry.is_some_and(|it| it.role() == Role::Voter);
            let is_waiting = match state {
                _ if row.is_draining && plan.replicas == ALL => false,
                MemberState::Joining => plan.replicas == ALL && !is_replica,
                MemberState::Up => {
                    is_planned_voter || report.is_some_and(|it| it.voters.contains(&id))
                }
                MemberState::Leaving | MemberState::Removed => {
                    is_replica || entry.is_some_and(|it| it.role() != Role::Removed)
                }
            };
            let why = match report {
                _ if !is_waiting => continue,
                None => "no replica responds".to_owned(),
                Some(report) if is_planned_voter && report.quorum => match is_paused {
                    true => PAUSED.to_owned(),
                    false if no_space => "no store has the disk space for its replica".to_owned(),
                    false => "no store can take its replica yet".to_owned(),
                },
                Some(report) => why_waiting(report, id, state == MemberState::Leaving),
            };
            // The regions that are being worked on say more than those that wait for their turn.
            pending.push((is_planned_voter, format!("region {}: {why}", plan.id)));
        }
        summarize(pending)
    }
}

fn summarize(mut pending: Vec<(bool, String)>) -> Vec<String> {
    pending.sort_by_key(|(is_queued, _)| *is_queued);
    let further = pending.len().saturating_sub(MAX_PENDING);
    let listed = pending.into_iter().take(MAX_PENDING).map(|(_, text)| text);
    listed.chain((further > 0).then(|| format!("and {further} more regions"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    use rdb_proto::raft::{
        self, BootstrapConfig, Member, RegionDescriptor, RegionReport, StoreStatus,
    };
    use rdb_region::meta::MetaState;
    use std::sync::Arc;

    const STRONG: i32 = 1;
    const EVENTUAL: i32 = 2;

    fn store(id: u32) -> StoreId {
        StoreId::new(id.into()).unwrap()
    }

    /// Seven stores, of which 1 to 5 vote in the first regions. Region 3 has `voters`, and holds the namespace `n`.
    fn view(voters: &[u32], mode: i32, down: &[u32]) -> View {
        let (mut tables, member) =
            (MetaState::default(), |store_id| Member { store_id, ..Default::default() });
        tables.init_cluster(&BootstrapConfig {
            wire_version: rdb_proto::WIRE_VERSION,
            members: (1..=7).map(member).collect(),
            regions: [1, 2].map(|id| RegionDescriptor { id, ..Default::default() }).into(),
            ..Default::default()
        });
        let create = raft::CreateNamespaceCommand {
            name: "n".into(),
            mode,
            replicas: Some(voters.len() as u32),
            avoid: (1..=7).filter(|id| !voters.contains(id)).collect(),
            ..Default::default()
        };
        tables.create_namespace(&create).unwrap();
        let report = RegionReport {
            region_id: 3,
            voters: voters.to_vec(),
            replicas: voters.to_vec(),
            quorum: true,
            ..Default::default()
        };
        let status = |id: u32| match down.contains(&id) {
            true => Err("down".to_owned()),
            false => {
                let regions = Vec::from_iter(voters.contains(&id).then(|| report.clone()));
                Ok(StoreStatus { regions, ..Default::default() })
            }
        };
        let statuses = (1..=7).map(|id| (store(id), status(id))).collect();
        View { tables: Arc::new(tables), statuses, now_ms: 0 }
    }

    #[test]
    fn a_removal_needs_the_quorum_of_each_region_of_the_store() {
        for (voters, mode, down, accept_missing, rejection) in [
            (&[5, 6, 7][..], STRONG, &[][..], false, ""),
            // A successor keeps the quorum.
            (&[5, 6, 7], STRONG, &[6], false, ""),
            (&[5, 6, 7], STRONG, &[5, 6], false, "region 3 (namespace n) would have no quorum"),
            (&[5, 6, 7], STRONG, &[7], false, "pass --accept-missing"),
            (&[5, 6, 7], STRONG, &[7], true, ""),
            (&[5, 6, 7], STRONG, &[6, 7], true, "because store 6 does not respond"),
            (&[4, 5, 6], STRONG, &[5, 6], false, ""),
            (&[6, 7], STRONG, &[7], true, "has no quorum without store 7"),
            (&[7], STRONG, &[], false, ""),
            (&[7], STRONG, &[], true, "only voter of region 3 (namespace n)"),
            (&[7], STRONG, &[7], true, "only voter of region 3 (namespace n)"),
            // Only the replicas of an eventual namespace take part in its fence.
            (&[5, 6, 7], EVENTUAL, &[1], false, ""),
            (&[5, 6, 7], EVENTUAL, &[6], false, "because store 6 does not respond"),
        ] {
            let removal = view(voters, mode, down).removal(store(7), accept_missing);
            let error = removal.err().map(|error| error.message).unwrap_or_default();
            let is_expected = error.contains(rejection) && error.is_empty() == rejection.is_empty();
            assert!(is_expected, "{voters:?}, {down:?} down: {error:?}");
        }
    }

    #[test]
    fn a_replacement_waits_for_a_voter_that_the_quorum_needs() {
        for (voters, down, why, waits) in [
            (&[5, 6, 7][..], &[6, 7][..], "because store 6 does not respond", true),
            (&[7], &[7], "only voter of region 3", false),
        ] {
            let mut view = view(voters, STRONG, down);
            view.statuses.values_mut().flatten().for_each(|status| status.uptime_ms = 60_000);
            let error = view.replacement(store(7)).unwrap_err();
            assert!(error.message.contains(why), "{error:?}");
            assert_eq!(error.is_transient(), waits, "{error:?}");
        }
    }

    #[test]
    fn a_region_without_namespaces_is_dropped_if_it_blocks_a_removal() {
        for (voters, down, dropped) in [
            (&[7][..], &[7][..], &[3][..]),
            (&[6, 7], &[7], &[3]),
            (&[5, 6, 7], &[6, 7], &[3]),
            (&[5, 6, 7], &[7], &[]),
        ] {
            let mut view = view(voters, STRONG, down);
            let delete = raft::DeleteNamespaceCommand { name: "n".into() };
            Arc::make_mut(&mut view.tables).delete_namespace(&delete).unwrap();
            assert_eq!(view.removal(store(7), true).unwrap().drop_regions, dropped, "{voters:?}");
        }
    }

    #[test]
    fn a_region_is_kept_while_a_replica_has_yet_to_apply_its_split() {
        for (split_index, can_drop) in [(0, true), (9, false)] {
            let mut view = view(&[6, 7], STRONG, &[7]);
            let tables = Arc::make_mut(&mut view.tables);
            tables.delete_namespace(&raft::DeleteNamespaceCommand { name: "n".into() }).unwrap();
            let parent =
                RegionPlan { min_index: split_index, ..tables.plans[&RegionId(3)].clone() };
            tables.plans.insert(RegionId(4), RegionPlan { id: 4, home_id: 3, ..parent.clone() });
            assert_eq!(view.can_drop(&parent, Some(store(7))), can_drop);
            assert!(!view.can_drop(&parent, None), "store 7 has not shown that it applied it");
        }
    }

    #[test]
    fn a_demotion_waits_for_the_regions_in_which_the_store_votes() {
        let view = view(&[5, 6, 7], STRONG, &[]);
        let row = StoreRow { non_voting: true, ..StoreRow::default() };
        let pending = view.pending_moves(store(7), &row);
        assert_eq!(pending, ["region 3: no store can take its replica yet"]);
        assert!(view.pending_moves(store(7), &StoreRow::default()).is_empty());
    }
}
