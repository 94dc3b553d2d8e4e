//! Membership transitions in the switch model, which runs [`planned::next`] in place of the
//! reconciliation loop.
//!
//! The leader chooses a step from its applied state. The proposal enters the log at any later time, so it races with
//! the steps of a seal.

use super::log::{Entry, Role};
use super::model::SwitchModel;
use super::placement::plan;
use super::rules::Rule;
use super::world::{NAMESPACE, Proposal, STORES, Set, World, replica, store};
use rdb_proto::raft::{MemberState, PlannedReplica, RegionDescriptor, RegionPlan, StoreRow};
use rdb_raft::{Membership, StoredMembership};
use rdb_region::Summary;
use rdb_region::member_steps::{Health, Region, Step, planned};
use rdb_region::meta::MetaState;
use rdb_region::state::RegionState;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeSet;

/// An operator's change of the store table or of the map.
#[derive(Clone, Copy, Debug)]
pub enum Request {
    Join {
        replica: u8,
        votes: bool,
        replaces: Option<u8>,
    },
    /// The fence may leave out the stores in `missing`.
    Remove {
        replica: u8,
        missing: Set,
    },
    /// These stores shall vote, and the other replicas shall leave.
    Voters(Set),
    /// The namespace shall have a region of its own.
    Dedicate,
}

impl World {
    /// The stores that the removals requested so far may leave out.
    pub fn may_miss(&self, model: &SwitchModel) -> Set {
        let requests = model.requests.iter().take(usize::from(self.requested));
        requests.fold(Set::default(), |all, request| match request {
            Request::Remove { missing, .. } => all.with(*missing),
            _ => all,
        })
    }

    /// The replicas that the leader would find caught up. `None` while it cannot take a step.
    ///
    /// The leader reads its own state first and measures the replicas against it. In the opposite order, a seal may
    /// progress in between, and a poll is only known to be later than the previous membership step.
    pub fn caught_up(&self, model: &SwitchModel) -> Option<Set> {
        let is_step = |entry: &Entry| {
            !matches!(entry, Entry::Step(_) | Entry::Put { .. } | Entry::If { is_late: true, .. })
        };
        let is_busy = self.proposals.iter().any(|it| is_step(&it.entry));
        if self.leader.is_none() || self.requested == 0 || is_busy {
            return None;
        }
        let steps = self.log.positions().filter(|(_, position)| is_step(&position.entry));
        let polled = match model.rules.keep(Rule::PollAfterRead) {
            true => self.log.end(),
            false => steps.last().map_or(0, |(index, _)| index),
        };
        let caught_up = (0..STORES).filter(|me| {
            let mine = self.written(*me);
            let has_applied = !mine.blank && !mine.is_heir && mine.applied >= polled;
            has_applied || !model.rules.keep(Rule::RemoveAfterCatchUp)
        });
        Some(caught_up.map(Set::one).fold(Set::default(), Set::with))
    }

    pub fn change_members(&mut self, model: &SwitchModel, caught_up: Set) {
        let last = self.log.last();
        let (after, outgoing) = (last.last_change, last.outgoing);
        if self.is_split_due() && outgoing.is_none() {
            if last.split.is_some() || last.seen.sealing.is_none() {
                self.split();
            }
            return;
        }
        let mut region = Region::of(store(self.leader.unwrap()), &self.summary(model));
        region.is_joint = outgoing.is_some();
        // A replica that lags holds up fewer steps than one that does not respond.
        let health = |me| if caught_up.has(me) { Health::CaughtUp } else { Health::Behind(1) };
        region.health = (0..STORES).map(|me| (store(me), health(me))).collect();
        let tables = self.map.as_ref().map_or_else(|| self.tables(model), |it| it.latest().clone());
        let id = RegionId(self.map.as_ref().map_or(0, |map| plan(map.latest()).id));
        let next = planned::next(&tables, id, &region);
        let member = |store, role| Entry::Member { replica: replica(store), role };
        let mut entry = match next.step {
            Some(Step::AddLearner(store) | Step::Demote(store)) => member(store, Role::Learner),
            Some(Step::Promote(store)) => member(store, Role::Voter),
            Some(Step::Exchange { from, to }) => {
                Entry::Joint { from: replica(from), to: replica(to) }
            }
            Some(Step::LeaveJoint) => member(store(outgoing.unwrap()), Role::Learner),
            Some(Step::RemoveLearner(store)) => member(store, Role::Removed),
            Some(Step::Retire(store)) => {
                let missing = Set::of_stores(&planned::may_miss(&tables, id, &region, store));
                Entry::Retire { replica: replica(store), missing }
            }
            Some(Step::TransferLeader(store)) => return self.elect(model, replica(store)),
            Some(Step::RecordRemoval(store)) => {
                if model.rules.keep(Rule::RemovalAfterBarrier) {
                    // A command, unlike a change of members, may be on its way from an earlier leader.
                    self.proposals.retain(|it| match &it.entry {
                        Entry::If { entry, .. } => matches!(**entry, Entry::Retire { .. }),
                        _ => true,
                    });
                }
                let index = self.log.end();
                return self.map_mut().record_removal(replica(store), index);
            }
            None => return,
        };
        if self.map.is_some() {
            entry = Entry::If { after, entry: entry.into(), is_late: false };
        }
        self.proposals.push(Proposal { entry, awaited: false });
    }

    /// The store table, and the plan of a region that every store holds. A removal is recorded as soon as the region no longer lists the store.
    fn tables(&self, model: &SwitchModel) -> MetaState {
        let id = |replica: u8| u32::from(store(replica).get());
        let mut tables = MetaState::default();
        for founder in &model.founders.all {
            tables.stores.entry(*founder).or_default().non_voting =
                !model.founders.voters.contains(founder);
        }
        for request in &model.requests[..usize::from(self.requested)] {
            match *request {
                Request::Join { replica, votes, replaces } => {
                    let row = StoreRow {
                        state: MemberState::Joining.into(),
                        non_voting: !votes,
                        replaces: replaces.map_or(0, id),
                        ..StoreRow::default()
                    };
                    tables.stores.insert(store(replica), row);
                }
                Request::Remove { replica, missing } if self.named(replica, self.log.end()) => {
                    let row = tables.stores.entry(store(replica)).or_default();
                    row.set_state(MemberState::Leaving);
                    row.accept_missing.extend(missing.items().map(id));
                }
                Request::Remove { replica, .. } => drop(tables.stores.remove(&store(replica))),
                Request::Voters(_) | Request::Dedicate => unreachable!("it needs the map"),
            }
        }
        let votes = |row: &StoreRow| !row.non_voting && row.state() != MemberState::Leaving;
        let voters = tables.stores.iter().filter(|(_, row)| votes(row));
        let members = voters
            .map(|(id, _)| PlannedReplica { store_id: id.get().into(), ..Default::default() });
        tables
            .plans
            .insert(RegionId(0), RegionPlan { members: members.collect(), ..Default::default() });
        tables
    }

    /// The leader's applied state.
    fn summary(&self, model: &SwitchModel) -> Summary {
        let last = self.log.last();
        let ids = |stores: &BTreeSet<StoreId>| {
            stores.iter().map(|id| u64::from(id.get())).collect::<BTreeSet<_>>()
        };
        let members =
            Membership::new_with_defaults(vec![ids(&last.members.voters)], ids(&last.members.all));
        let mut namespace = last.state.clone();
        namespace.fence_due.take_if(|_| !model.rules.keep(Rule::RemoveAfterFence));
        Summary {
            membership: StoredMembership::new(None, members),
            retired: last.retired.items().map(store).collect(),
            namespaces: [(NAMESPACE, namespace)].into(),
            ..RegionState::empty(RegionDescriptor::default()).summary()
        }
    }
}
