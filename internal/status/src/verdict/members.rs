//! Findings about membership changes, and about the problems that a membership change repairs.

use super::Verdict;
use crate::view::{name, voters};
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::convert::member_state_name;
use rdb_proto::raft::{MemberState, StoreStatus};
use rdb_types::RegionId;

/// The stores that vote in the meta region.
pub(super) fn voting(answer: &ClusterStatusResponse) -> impl Iterator<Item = &StoreSummary> {
    voting_in(answer, RegionId::META.0)
}

/// The stores that vote in a region.
pub(super) fn voting_in(
    answer: &ClusterStatusResponse,
    region: u64,
) -> impl Iterator<Item = &StoreSummary> {
    let voters = voters(answer, region);
    answer.stores.iter().filter(move |store| voters.contains(&name(store).0))
}

/// The flags with which a new store joins in the role of store `id`.
fn join_flags(answer: &ClusterStatusResponse, id: u32) -> String {
    let ids = answer.stores.iter().map(|store| name(store).0);
    let unused = ids.chain(answer.removed_stores.iter().copied()).max().unwrap_or(0) + 1;
    let serving =
        answer.stores.iter().filter(|store| store.reachable && store.state() == MemberState::Up);
    let seed = serving.map(name).min_by_key(|(other, _)| *other == id);
    let is_non_voting = answer.stores.iter().any(|store| name(store).0 == id && store.non_voting);
    let role = if is_non_voting { " --non-voting" } else { "" };
    let zone = answer.stores.iter().find(|store| name(store).0 == id).map_or("", |it| &it.zone);
    let zone = match zone {
        "" => String::new(),
        _ if zone.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) => {
            format!(" --zone={zone}")
        }
        _ => " --zone ZONE".to_owned(),
    };
    format!(
        "--store-id {unused} --join {}{role}{zone}",
        seed.map_or("HOST:PORT", |(_, address)| address)
    )
}

/// Advice for replacing dead store `id`.
pub(super) fn replacement(answer: &ClusterStatusResponse, id: u32) -> String {
    format!("run `rdb-server {} --replace {id}` on an empty directory", join_flags(answer, id))
}

impl Verdict {
    pub(super) fn report_membership_change(&mut self, store: &StoreSummary) {
        let ((id, address), state) = (name(store), member_state_name(store.state()));
        let lacks_space =
            |it: &StoreStatus| it.snapshot_lacks_space || it.disk.is_some_and(|it| it.room > 0);
        let advice = match (store.reachable, store.state()) {
            (true, MemberState::Joining) if store.status.as_ref().is_some_and(lacks_space) => {
                ", but its disk is full: free disk space there. After a rebuild, its old files are in the corrupt-* directory".to_owned()
            }
            (true, MemberState::Leaving) if store.status.as_ref().is_some_and(lacks_space) => {
", but its disk is full, which can block the removal: free disk space there".to_owned()
}
(true, _) => ": `flaredb member list` shows its progress".to_owned(),
            (false, MemberState::Joining) => {
                format!(
                    " and unreachable, which blocks switches to strong: start it again, correct its --advertise-addr, or run `flaredb member remove {id}`"
                )
            }
            (false, _) => {
                " and unreachable: `flaredb member list` shows what the removal is waiting for"
                    .to_owned()
            }
        };
        self.degraded.push(format!("store {id} at {address} is {state}{advice}"));
    }

    pub(super) fn check_corruption(
        &mut self,
        answer: &ClusterStatusResponse,
        store: &StoreSummary,
        status: &StoreStatus,
    ) {
        let (id, address) = name(store);
        let by_hand = format!(
            "To replace it by hand, run `flaredb member remove {id} --yes`, then `rdb-server {}` on an empty directory of a healthy disk",
            join_flags(answer, id)
        );
        let repair = match answer.stores.len() {
            1 => "It has no other replica: start a new store and run `flaredb backup restore`"
                .to_owned(),
            _ if !status.rebuild_obstacle.is_empty() => {
                format!("It cannot rebuild itself: {}. {by_hand}", status.rebuild_obstacle)
            }
            _ => format!(
                "It no longer acts as leader, and the other stores keep serving. It rebuilds itself once they can do without it, or logs why not. {by_hand}"
            ),
        };
        for region in status.regions.iter().filter(|it| !it.damage.is_empty()) {
            self.degraded.push(format!(
                "the data of region {} on store {id} at {address} is corrupt ({}). {repair}",
                region.region_id, region.damage
            ));
        }
    }
}
