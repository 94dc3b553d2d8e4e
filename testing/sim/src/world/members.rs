//! Simulates the operator in a run with membership changes, and checks their outcome.

use super::World;
use super::{RunOptions, setup};
use crate::features::Feature;
use crate::invariants::members;
use crate::operator::eventually;
use crate::outages::Outage;
use crate::plan::Keep;
use crate::plan::members::Change;
use crate::store::SimStore;
use crate::workload::requests::context;
use parking_lot::Mutex;
use rdb_proto::admin::{RemoveMemberRequest, SetMemberRoleRequest};
use rdb_proto::raft::MemberState;
use rdb_region::{Summary, layout};
use rdb_runtime::store_keys;
use rdb_storage::{Family, View};
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Stores that can join in one run.
const SPARES: u16 = 8;
/// No store joins while there are this many more than at first.
const MAX_GROWTH: u64 = 3;
/// Downtime of a replaced store, unless it is removed sooner.
const REPLACED_DOWNTIME: Duration = Duration::from_secs(6);

/// The stores that are not in the cluster.
pub(super) struct Fleet {
    /// Stores that have not been started yet, the next one last.
    pub(super) spares: Vec<SimStore>,
    /// Stores that have stopped for good.
    pub(super) former: Vec<SimStore>,
    /// The highest id of the initial stores.
    last_initial: u16,
    /// The learners of each region, as its leader on a store last listed them.
    learners: Mutex<BTreeMap<(StoreId, RegionId), BTreeSet<StoreId>>>,
}

impl Fleet {
    pub(super) fn new(
        options: &RunOptions,
        stores: &BTreeMap<StoreId, SimStore>,
        began: Instant,
    ) -> Fleet {
        let last_initial = stores.keys().last().map_or(0, |id| id.get());
        let ids = (last_initial + 1..=last_initial + SPARES)
            .rev()
            .filter(|_| options.has(Feature::Members));
        Fleet {
            spares: ids.filter_map(|id| setup::store(options, id, began)).collect(),
            former: Vec::new(),
            last_initial,
            learners: Mutex::default(),
        }
    }
}

impl World {
    pub(super) async fn change_members(&mut self, receiver: StoreId, change: Change) {
        if let Change::Replace { store, .. }
        | Change::Remove { store, .. }
        | Change::OtherRole(store) = change
        {
            self.vote_observer.may_leave(store);
        }
        match change {
            Change::Join { non_voting } => self.join(non_voting, None).await,
            Change::Replace { store, isolated } => {
                self.may_leave_out();
                self.eventual_ledger.may_fence();
                if isolated {
                    let (outages, for_ms) =
                        (self.outages.clone(), REPLACED_DOWNTIME.as_millis() as u64);
                    self.episodes.spawn(async move {
                        outages.inject(Outage::Isolate, &[store], for_ms).await;
                        None
                    });
                } else {
                    self.crash(store, Keep::Some, REPLACED_DOWNTIME).await;
                }
                self.join(false, Some(store)).await;
            }
            Change::Remove { store, accept_missing } => {
                if accept_missing {
                    self.may_leave_out();
                }
                self.eventual_ledger.may_fence();
                // A removal is refused while other faults put the quorum at risk.
                let (operator, seed) = (self.operator.clone(), self.options.seed);
                self.episodes.spawn_local(async move {
                    eventually(Duration::from_secs(3), || operator.remove(store, accept_missing))
                        .await
                        .ok()?;
                    (seed.is_multiple_of(2) && operator.tables().stores.get(&store)?.is_draining)
                        .then_some(())?;
                    tokio::time::sleep(Duration::from_millis(seed * 37 % 2_000)).await;
                    operator
                        .request_removal(RemoveMemberRequest {
                            cancel_store_id: store.get().into(),
                            ..Default::default()
                        })
                        .await
                        .ok()
                });
            }
            Change::OtherRole(store) => {
                let non_voting =
                    self.operator.tables().stores.get(&store).is_some_and(|row| !row.non_voting);
                let request = SetMemberRoleRequest { store_id: u32::from(store.get()), non_voting };
                let Some(process) = self.operator.process(receiver) else { return };
                let trace = self.trace.clone();
                process.tasks.spawn(async move {
                    let result = process.api.members.set_member_role(&context(), request).await;
                    let result = result.map(drop).map_err(|failed| failed.error.message);
                    trace.record(format_args!("{change:?} at store {receiver}: {result:?}"));
                });
            }
        }
    }

    pub(super) fn may_leave_out(&self) {
        self.switched_ledger.may_leave_out();
        self.eventual_ledger.may_leave_out();
    }

    pub(super) async fn join(&mut self, non_voting: bool, replace: Option<StoreId>) {
        if self.stores.len() as u64 >= self.options.stores + MAX_GROWTH {
            return;
        }
        let Some(store) = self.fleet.spares.pop() else {
            return;
        };
        let id = store.id;
        let others = self.stores.values().chain(self.fleet.spares.iter().rev());
        store.joins(others.map(|it| it.address.clone()).collect(), non_voting, replace);
        self.stores.insert(id, store);

        self.client_net.set_stores(self.ids());
        self.start(id).await;
    }

    /// Retires a store that stopped because it was removed or may not join. Returns whether it did.
    pub(super) async fn departs(&mut self, id: StoreId, why: &str) -> bool {
        if !self.has(Feature::Members) && !self.has(Feature::LostRegion)
            || !members::is_rejected(why)
        {
            return false;
        }
        self.crash(id, Keep::Everything, Duration::ZERO).await;
        self.fleet.former.extend(self.stores.remove(&id));
        self.client_net.set_stores(self.ids());
        true
    }

    /// Checks that the stores that joined, and the learners that a leader has just promoted, hold the regions in which they vote.
    pub(super) fn check_voters(&self) {
        let running = self.stores.iter().filter_map(|(id, store)| Some((*id, store.process()?)));
        let peers = running.flat_map(|(id, process)| {
            process.core.manager().peers().into_iter().map(move |peer| (id, peer))
        });
        let mut learners = self.fleet.learners.lock();
        let before = std::mem::take(&mut *learners);
        for (id, peer) in peers {
            let (key, listed) = ((id, peer.id()), peer.cell().with(Summary::members));
            let is_leader = peer.quorum().is_leader();
            if is_leader {
                learners.insert(key, &listed.all - &listed.voters);
            }
            // A follower of a later region may not know yet that a voter has moved away.
            let is_checked = |voter: &StoreId| {
                (peer.id().0 <= 2 && voter.get() > self.fleet.last_initial)
                    || (is_leader && before.get(&key).is_some_and(|it| it.contains(voter)))
            };
            let voters = listed.voters.into_iter().filter(is_checked);
            for voter in voters.filter(|voter| !self.corrupted.contains(voter)) {
                let Some(store) = self.stores.get(&voter) else {
                    continue;
                };
                let rows = [layout::region(peer.id()), store_keys::installing(peer.id())];
                let has =
                    |key| store.disk.engine.get(Family::Region, key).is_ok_and(|row| row.is_some());
                let verdict = members::voter(voter, peer.id(), rows.iter().any(|key| has(key)));
                self.findings.check(members::VOTERS_HOLD_DATA, verdict);
            }
        }
    }

    /// Says why the running stores are not exactly the members, each in its role.
    pub(super) fn unsettled_member(&self) -> Option<(&'static str, String)> {
        let tables = self.operator.tables();
        let unfinished = |why| Some((members::CHANGES_FINISH, why));
        let voters = tables.voters();
        let all: BTreeSet<StoreId> = tables.stores.keys().copied().collect();
        let mut waits = Vec::new();
        for process in self.stores.values().filter_map(SimStore::process) {
            waits.extend(
                process.core.manager().peers().iter().flat_map(|peer| peer.report().member_waits),
            );
        }
        for (id, row) in &tables.stores {
            let Some(process) = self.stores.get(id).and_then(SimStore::process) else {
                return unfinished(format!("store {id} is a member and does not run"));
            };
            if row.state() != MemberState::Up || row.is_draining {
                return unfinished(format!("store {id} is {:?}: {waits:?}", row.state()));
            }
            for peer in process.core.manager().peers() {
                let members = peer.cell().with(Summary::members);
                let is_everywhere = tables.plans.get(&peer.id()).is_some_and(|it| it.replicas == 0);
                let has_all_votes = voters.len() > tables.max_voters() || members.voters == voters;
                if is_everywhere && (!has_all_votes || members.all != all) {
                    return unfinished(format!(
                        "store {id} has {members:?} in region {}: {waits:?}",
                        peer.id()
                    ));
                }
            }
        }
        let outsider = self.stores.keys().find(|id| !all.contains(id))?;
        match tables.removed.contains_key(outsider) {
            true => Some((
                members::REMOVED_STORES_STOP,
                format!("store {outsider} was removed and still runs"),
            )),
            false => unfinished(format!("store {outsider} has neither joined nor been refused")),
        }
    }
}
