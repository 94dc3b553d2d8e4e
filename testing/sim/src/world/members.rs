//! Simulates the operator in a run with membership changes, and checks their outcome.

use super::{OBSERVE_INTERVAL, World};
use crate::invariants::{kept, members};
use crate::plan::Keep;
use crate::plan::members::Change;
use crate::store::SimStore;
use crate::switch_observer::listed;
use crate::workload::eventual;
use crate::workload::switched::SWITCHED;
use rdb_proto::admin::{RemoveMemberRequest, SetMemberRoleRequest};
use rdb_proto::raft::MemberState;
use rdb_region::meta::MetaState;
use rdb_region::{Summary, layout};
use rdb_runtime::store_keys;
use rdb_server::api::{Caller, RequestContext};
use rdb_storage::{Family, View};
use rdb_types::{NamespaceId, StoreId, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Stores that can join in one run.
pub(super) const SPARES: u64 = 8;
/// No store joins while this many exist.
const MAX_STORES: usize = 6;
/// Downtime of a replaced store, unless it is removed sooner.
const REPLACED_DOWNTIME: Duration = Duration::from_secs(6);

/// The stores that the simulated operator manages.
#[derive(Default)]
pub(super) struct Operator {
    /// Stores that have not been started yet, the next one last.
    pub(super) spares: Vec<SimStore>,
    /// Stores that have stopped for good.
    former: Vec<SimStore>,
    /// Partitioned stores that are being replaced, with the time at which each partition ends.
    isolated: Vec<(StoreId, Instant)>,
}

impl Operator {
    /// The number of stores that have stopped for good.
    pub(super) fn departed(&self) -> u64 {
        self.former.len() as u64
    }
}

impl World {
    pub(super) async fn change_members(&mut self, receiver: StoreId, change: Change) {
        let (mut removal, mut role) = (None, None);
        match change {
            Change::Join { non_voting } => self.join(non_voting, None).await,
            Change::Replace { store, isolated } => {
                self.may_leave_out();
                self.eventual_ledger.may_fence();
                if isolated {
                    self.operator.isolated.push((store, Instant::now() + REPLACED_DOWNTIME));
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
                let store_id = u32::from(store.get());
                removal = Some(RemoveMemberRequest { store_id, accept_missing, dry_run: false });
            }
            Change::OtherRole(store) => {
                let non_voting =
                    self.tables().stores.get(&store).is_some_and(|row| !row.non_voting);
                role = Some(SetMemberRoleRequest { store_id: u32::from(store.get()), non_voting });
            }
        }
        let Some(process) = self.stores.get(&receiver).and_then(SimStore::process) else {
            return;
        };
        let (api, trace) = (process.api.clone(), self.trace.clone());
        process.tasks.spawn(async move {
            let context = RequestContext::new(Caller::Local, None);
            let result = match (removal, role) {
                (Some(request), _) => api.members.remove_member(&context, request).await.map(drop),
                (_, Some(request)) => {
                    api.members.set_member_role(&context, request).await.map(drop)
                }
                (None, None) => return,
            };
            let result = result.map_err(|failed| failed.error.message);
            trace.record(format_args!("{change:?} at store {receiver}: {result:?}"));
        });
    }

    fn may_leave_out(&self) {
        self.switched_ledger.may_leave_out();
        self.eventual_ledger.may_leave_out();
    }

    async fn join(&mut self, non_voting: bool, replace: Option<StoreId>) {
        if self.ids.len() >= MAX_STORES {
            return;
        }
        let Some(store) = self.operator.spares.pop() else {
            return;
        };
        let id = store.id;
        store.joins(self.options.stores + SPARES, non_voting, replace);
        self.stores.insert(id, store);
        self.ids.push(id);
        self.client_net.set_stores(self.ids.clone());
        self.start(id).await;
    }

    /// Retires a store that stopped because it was removed or may not join. Returns whether it did.
    pub(super) async fn departs(&mut self, id: StoreId, why: &str) -> bool {
        if !self.options.members || !members::is_rejected(why) {
            return false;
        }
        self.crash(id, Keep::Everything, Duration::ZERO).await;
        self.due.remove(&id);
        self.ids.retain(|other| *other != id);
        self.client_net.set_stores(self.ids.clone());
        self.operator.former.extend(self.stores.remove(&id));
        true
    }

    /// The newest tables of any running store.
    pub(super) fn tables(&self) -> Arc<MetaState> {
        let running = self.stores.values().filter_map(SimStore::process);
        let newest = running.map(|it| it.core.namespaces()).max_by_key(|it| it.applied_index());
        newest.map(|it| it.tables()).unwrap_or_default()
    }

    /// Keeps replaced stores partitioned, and checks the voters.
    pub(super) fn check_members(&mut self) {
        self.operator.isolated.retain(|(_, until)| *until > Instant::now());
        self.network.isolate(self.operator.isolated.iter().map(|(store, _)| *store).collect());
        let running = self.stores.values().filter_map(SimStore::process);
        for peer in running.flat_map(|process| process.core.manager().peers()) {
            let voters = peer.cell().with(Summary::members).voters.into_iter();
            for voter in voters.filter(|voter| u64::from(voter.get()) > self.options.stores) {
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

    /// Waits until the running stores are exactly the members, each in its role.
    pub(super) async fn settle_members(&mut self) {
        let give_up = Instant::now() + Duration::from_millis(members::WITHIN_MS);
        let mut settled_since = Instant::now();
        // A request that was in flight when the faults healed may still take effect.
        while settled_since.elapsed() < Duration::from_secs(3) {
            match self.unsettled_member() {
                Some((invariant, why)) if Instant::now() >= give_up => {
                    return self.findings.report(invariant, why);
                }
                Some(_) => settled_since = Instant::now(),
                None => {}
            }
            self.advance_until(Instant::now() + OBSERVE_INTERVAL).await;
        }
    }

    fn unsettled_member(&self) -> Option<(&'static str, String)> {
        let tables = self.tables();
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
            if row.state() != MemberState::Up {
                return unfinished(format!("store {id} is {:?}: {waits:?}", row.state()));
            }
            for peer in process.core.manager().peers() {
                let members = peer.cell().with(Summary::members);
                if members.voters != voters || members.all != all {
                    return unfinished(format!(
                        "store {id} has {members:?} in region {}: {waits:?}",
                        peer.id()
                    ));
                }
            }
        }
        let outsider = self.ids.iter().find(|id| !all.contains(id))?;
        match tables.removed.contains_key(outsider) {
            true => Some((
                members::REMOVED_STORES_STOP,
                format!("store {outsider} was removed and still runs"),
            )),
            false => unfinished(format!("store {outsider} has neither joined nor been refused")),
        }
    }

    /// Records in the ledgers the quarantined writes, and those that only a removed store can export.
    pub(super) fn account_for_left_out_writes(&self) {
        let names = [eventual::SYNCED, eventual::RELAXED, SWITCHED];
        let left_out = |name: &str, key, timestamp| match names.into_iter().find(|it| *it == name) {
            Some(SWITCHED) => self.switched_ledger.left_out(key, timestamp),
            Some(name) => self.eventual_ledger.left_out((name, key), timestamp),
            None => {}
        };
        for store in &self.operator.former {
            let exported =
                store.unreplicated(|name, row| left_out(name, row.key, Timestamp(row.timestamp)));
            self.findings.check(kept::NAME, exported);
        }
        let tables = self.tables();
        for (store, row) in self
            .stores
            .values()
            .flat_map(|store| tables.namespaces.values().map(move |row| (store, row)))
        {
            for (key, timestamp, _) in
                listed(store.disk.engine.as_ref(), NamespaceId(row.id)).unwrap_or_default()
            {
                left_out(&row.name, key, timestamp);
            }
        }
    }
}
