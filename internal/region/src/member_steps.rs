//! The steps of a region's membership changes, and its leader's view of it. [`planned`] chooses the steps. No I/O.
//!
//! # Invariants
//!
//! - Voters change only if a majority of the resulting voters has caught up.
//! - A store that has served stays a replica until every eventual period in which it could write has a fence.
//! - A store is removed only if the table says so, so a stale table cannot undo a join.
//! - No change is proposed during a seal. One may still commit during a seal, which is safe.

pub mod planned;

use crate::Summary;
use crate::leaders::{self, Successor};
use crate::meta::MetaState;
use crate::switching::Members;
use rdb_raft::LogId;
use rdb_types::{Mode, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A step that a region's leader takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Replicate the log to a store.
    AddLearner(StoreId),
    /// Give a learner a vote.
    Promote(StoreId),
    /// End a store's eventual writes and make fences due.
    Retire(StoreId),
    /// Hand leadership to this store.
    TransferLeader(StoreId),
    /// Make a voter a learner.
    Demote(StoreId),
    /// Stop replicating to a store.
    RemoveLearner(StoreId),
    /// Give a voter's vote to a learner.
    Exchange {
        /// The voter.
        from: StoreId,
        /// The learner.
        to: StoreId,
    },
    /// Record in the map that a store is no longer a replica.
    RecordRemoval(StoreId),
    /// Complete an interrupted change of the voters.
    LeaveJoint,
}

/// The state of a replica, as its store reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It does not respond.
    Unreachable,
    /// It is fetching or installing a snapshot.
    Resyncing,
    /// It lags by this many log entries.
    Behind(u64),
    /// It holds quarantined writes that no other replica lists yet.
    Unreported,
    /// It has caught up, but some of its data is unreadable.
    Corrupt,
    /// It has applied everything that [`Region`] reflects.
    CaughtUp,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Health::Unreachable => f.write_str("does not respond"),
            Health::Resyncing => f.write_str("is fetching or installing a snapshot"),
            Health::Behind(entries) => write!(f, "is {entries} log entries behind"),
            Health::Unreported => f.write_str("is replicating its quarantined writes"),
            Health::Corrupt => f.write_str("has corrupt data"),
            Health::CaughtUp => f.write_str("has caught up"),
        }
    }
}

/// A leader's view of its region.
#[derive(Clone, Debug)]
pub struct Region {
    me: StoreId,
    members: Members,
    /// The entry that last changed the members.
    pub last_change: Option<LogId>,
    /// Whether a change of voters is incomplete.
    pub is_joint: bool,
    /// Whether a namespace is being sealed.
    pub is_sealing: bool,
    has_eventual: bool,
    retired: BTreeSet<StoreId>,
    /// For each namespace that needs a fence, the stores that the fence may leave out.
    fences_due: Vec<BTreeSet<StoreId>>,
    /// In the meta region, the replicas of the data regions. A store needs current tables until it has left those.
    pub data_replicas: Option<BTreeSet<StoreId>>,
    /// The state of each replica. One that is absent is unreachable.
    pub health: BTreeMap<StoreId, Health>,
}

/// The next step, and what each store's change is waiting for.
#[derive(Debug, Default)]
pub struct Next {
    /// The step to take now.
    pub step: Option<Step>,
    /// Why a change cannot proceed, by store.
    pub waits: BTreeMap<StoreId, String>,
}

impl Next {
    /// Whether the region matches its plan.
    pub fn is_idle(&self) -> bool {
        self.step.is_none() && self.waits.is_empty()
    }

    /// Keeps the first step that may be taken now.
    fn add(&mut self, region: &Region, store: StoreId, decision: Decision) {
        match decision {
            Ok(Some(step)) if matches!(step, Step::Retire(_)) || !region.is_sealing => {
                self.step.get_or_insert(step);
            }
            Ok(Some(_)) => drop(self.waits.insert(store, "a namespace is being sealed".to_owned())),
            Ok(None) => {}
            Err(why) => drop(self.waits.insert(store, why)),
        }
    }
}

/// A store's next step, or why it must wait.
type Decision = Result<Option<Step>, String>;

impl Region {
    /// The region as a replica has applied it, with the health of its replicas unknown.
    pub fn of(me: StoreId, summary: &Summary) -> Region {
        let states = || summary.namespaces.values();
        Region {
            me,
            members: summary.members(),
            last_change: *summary.membership.log_id(),
            is_joint: summary.membership.membership().get_joint_config().len() > 1,
            is_sealing: states().any(|state| state.sealing.is_some()),
            has_eventual: states().any(|state| state.mode == Mode::Eventual),
            retired: summary.retired.clone(),
            fences_due: states().filter_map(|state| state.fence_due.clone()).collect(),
            data_replicas: None,
            health: BTreeMap::new(),
        }
    }

    /// Whether a seal is in progress or due.
    pub fn is_fencing(&self) -> bool {
        self.is_sealing || !self.fences_due.is_empty()
    }

    fn health(&self, store: StoreId) -> Health {
        self.health.get(&store).copied().unwrap_or(Health::Unreachable)
    }

    fn demote(&self, tables: &MetaState, staying: &BTreeSet<StoreId>, store: StoreId) -> Decision {
        let others = self.members.voters.iter().copied().filter(|voter| *voter != store);
        self.has_quorum(others.clone())?;
        if store != self.me {
            return Ok(Some(Step::Demote(store)));
        }
        let successor = self.successor(tables, staying);
        let successor = successor.ok_or("no other voter can take over leadership yet")?;
        Ok(Some(Step::TransferLeader(successor)))
    }

    /// The best of the other voters that stay and have caught up.
    fn successor(&self, tables: &MetaState, staying: &BTreeSet<StoreId>) -> Option<StoreId> {
        let voters = self.members.voters.iter().rev().copied().filter(|voter| {
            *voter != self.me && staying.contains(voter) && self.health(*voter) == Health::CaughtUp
        });
        leaders::choose(voters.map(|voter| Successor::new(tables, voter))).map(|it| it.store)
    }

    /// Checks that a majority of these voters has caught up, and that one of them has intact data.
    fn has_quorum(&self, voters: impl Iterator<Item = StoreId>) -> Result<(), String> {
        let health: Vec<_> = voters.map(|voter| (voter, self.health(voter))).collect();
        let count = |wanted| health.iter().filter(|(_, health)| *health == wanted).count();
        let intact = count(Health::CaughtUp);
        if intact > 0 && (intact + count(Health::Corrupt)) * 2 > health.len() {
            return Ok(());
        }
        let unfit = health.iter().filter(|(_, health)| *health != Health::CaughtUp);
        let unfit = unfit.map(|(store, health)| format!("; store {store} {health}"));
        Err(format!("the change would leave no quorum{}", unfit.collect::<String>()))
    }
}

#[cfg(test)]
mod tests;
