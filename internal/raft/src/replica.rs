//! The handle to one member of a Raft group: proposals, read indexes, leadership and log compaction.

use crate::lease::MAX_PROMISE;
use crate::sleep::Sleep;
use crate::{
    Adapter, Command, EntryPayload, Followers, Inbound, LogId, Membership, Outcome, Raft,
    RaftLogStore, RaftSettings, RaftStatus, RegionNetwork, Round, Snapshot, SnapshotSpool,
    StoreNode, StoredMembership, TypeConfig, deferred, is_quorum, raft_config, wire,
};
use futures::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::raft::Precondition;
use openraft::{LinearizerOption, ServerState};
use parking_lot::Mutex;
use rdb_proto::raft::Vote;
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const CHANGE_MEMBERS: &str = "change its members";

/// A running replica of one region. Clones refer to the same replica.
#[derive(Clone)]
pub struct Replica {
    region: RegionId,
    raft: Raft,
    status: RaftStatus,
    log: RaftLogStore,
    network: RegionNetwork,
    sleep: Arc<Sleep>,
    elections: Arc<Mutex<Elections>>,
}

/// A read index that needed no round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalRead {
    /// It covers everything that was committed before the call.
    pub index: u64,
    /// Whether the lease is half used, and a round should renew it.
    pub needs_renewal: bool,
}

/// What a leader knows without asking Raft's task.
struct Leadership {
    vote: Vote,
    members: Arc<StoredMembership>,
    /// The highest index that any replica may have applied. `None` until an entry of this term is committed.
    index: Option<u64>,
}

impl Leadership {
    fn voters(&self) -> &[BTreeSet<u64>] {
        self.members.membership().get_joint_config()
    }
}

/// The two conditions for starting elections. openraft has one switch for both.
struct Elections {
    is_ticking: bool,
    is_allowed: bool,
}

/// The reason that a proposal has no result.
#[derive(Debug)]
pub enum ProposeError {
    /// This replica is not the leader. The command is in no log.
    NotLeader,
    /// The entry was appended and then overwritten here. Another replica may still commit it.
    Discarded,
    /// The replica has stopped. The outcome is unknown.
    Stopped(Error),
}

/// One change of a Raft group's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a replica that does not vote.
    AddLearner(StoreId, StoreNode),
    /// Makes a learner a voter.
    Promote(StoreId),
    /// Makes a voter a learner.
    Demote(StoreId),
    /// Gives a voter's vote to a learner, in one joint change.
    Exchange {
        /// The voter.
        from: StoreId,
        /// The learner.
        to: StoreId,
    },
    /// Removes a learner.
    RemoveLearner(StoreId),
    /// Completes a change of voters that an earlier leader left in a joint configuration.
    LeaveJoint,
}

impl Replica {
    /// Starts the replica, after applying the committed entries that `machine` lacks.
    pub fn start(
        me: StoreId,
        region: RegionId,
        settings: &RaftSettings,
        network: RegionNetwork,
        log: RaftLogStore,
        machine: Adapter,
    ) -> BoxFuture<'_, Result<Replica, Error>> {
        Box::pin(async move {
            let config = raft_config(&format!("region {region}"), settings)
                .map_err(|error| Error::new(Reason::InvalidArgument, error.to_string()))?;
            let sleep = network.sleep().clone();
            let network = network.with_checksums_of(log.clone());
            let is_starting = Arc::new(AtomicBool::new(true));
            let machine = machine.for_replica(log.clone(), is_starting.clone());
            log.with_ballot(|ballot, now| ballot.restart(me.get().into(), now));
            let deferring = log.clone().deferring_commands(deferred::INLINE_BYTES);
            let raft = Raft::build(me.get().into(), config, network.clone(), deferring, machine)
                .await
                .map_err(cannot(region, "start"))?;
            is_starting.store(false, Ordering::Relaxed);
            raft.run();
            let elections = Arc::new(Mutex::new(Elections { is_ticking: true, is_allowed: true }));
            let status = RaftStatus(raft.metrics());
            Ok(Replica { region, raft, status, log, network, sleep, elections })
        })
    }

    /// Forms the group with its first members. Does nothing if the group exists.
    pub fn initialize(
        &self,
        members: BTreeMap<u64, StoreNode>,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let initialized = self.raft.is_initialized().await;
            if initialized.map_err(cannot(self.region, "be initialized"))? {
                return Ok(());
            }
            match self.raft.initialize(members).await {
                // Another replica has asked for a vote in the meantime.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                result => result.map_err(cannot(self.region, "be initialized")),
            }
        })
    }

    /// openraft's own handle, for this crate's tests.
    #[doc(hidden)]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The replica's live state.
    pub fn status(&self) -> &RaftStatus {
        &self.status
    }

    /// The replica's sleep state.
    pub fn sleep(&self) -> &Arc<Sleep> {
        &self.sleep
    }

    /// Starts or stops the timers of heartbeats and elections, as [`Sleep::needs_ticks`] requires.
    pub fn set_ticks(&self, is_enabled: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.raft.runtime_config().tick(is_enabled);
            self.update_elections(|elections| elections.is_ticking = is_enabled);
            if is_enabled {
                // A sleeping leader retries rarely. A stopped replica ignores this.
                let _ = self.raft.trigger().reset_backoff([]).await;
                // A deadline fires once, and may have done so just as the timers stopped.
                let _ = self.raft.trigger().tick().await;
            }
        })
    }

    /// Wakes the replica. openraft rejects proposals once a leader's lease has expired, as it does during sleep.
    async fn wake_to_propose(&self) {
        self.sleep.wake();
        let option = LinearizerOption::new(None, true);
        self.sleep.renew_lease(|| Box::pin(self.raft.get_read_linearizer(option))).await;
    }

    /// Creates the handler of Raft messages from other replicas.
    pub fn inbound(&self, spool: Arc<dyn SnapshotSpool>) -> Inbound {
        Inbound::new(self.raft.clone(), self.log.clone(), self.region, spool, self.sleep.clone())
    }

    /// Replicates a command and returns the result of applying it. Never returns on an isolated leader.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        use ClientWriteError::{ForwardToLeader, LogEntryDiscarded};
        self.wake_to_propose().await;
        match self.raft.client_write(command).await {
            Ok(response) => Ok(response.data),
            Err(RaftError::APIError(ForwardToLeader(_))) => Err(ProposeError::NotLeader),
            Err(RaftError::APIError(LogEntryDiscarded(_))) => Err(ProposeError::Discarded),
            Err(error) => Err(ProposeError::Stopped(cannot(self.region, "take writes")(error))),
        }
    }

    /// Sends the commit index to one follower, or to all, without waiting for further entries.
    pub fn announce_commit(&self, only: Option<StoreId>) {
        self.network.announce_commit(only);
    }

    /// `None` unless this process was elected, and has not begun to vote since.
    fn leadership(&self) -> Option<Leadership> {
        let (vote, members) = {
            let metrics = self.status.0.borrow();
            let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
            (wire::vote_to_wire(leads.then_some(&metrics.vote)?), metrics.membership_config.clone())
        };
        let committed = self.log.committed().filter(|id| id.leader_id.term == vote.term);
        let announced = self.network.outbound.announced.load(Ordering::SeqCst);
        let index = committed.map(|id| id.index.max(announced));
        // The published status may lag.
        (vote.committed && self.vote() == vote).then_some(Leadership { vote, members, index })
    }

    /// A read index, if this replica is the only voter, or has a lease at `lease_time`.
    pub fn local_read_index(&self, lease_time: Option<Duration>) -> Option<LocalRead> {
        let leadership = self.leadership()?;
        let (vote, voters, index) = (leadership.vote, leadership.voters(), leadership.index?);
        if voters.iter().flatten().all(|voter| *voter == vote.node) {
            return Some(LocalRead { index, needs_renewal: false });
        }
        let (now, lease) = (lease_time?, self.network.outbound.lease.lock());
        let needs_renewal = !lease.holds(vote, voters, now + MAX_PROMISE / 2);
        (!needs_renewal || lease.holds(vote, voters, now))
            .then_some(LocalRead { index, needs_renewal })
    }

    /// An index that covers everything committed before this call. `None` if this replica cannot confirm that it is
    /// the leader. With the present `lease_time`, it also renews the lease.
    pub async fn read_index(
        &self,
        followers: &mut Followers,
        timeout: Duration,
        lease_time: Option<Duration>,
    ) -> Option<u64> {
        // Read the index first, then confirm leadership: a replica that still leads with this vote also led when the
        // index was read. Safety does not depend on openraft's record of recent acknowledgements.
        let leadership = self.leadership()?;
        let index = match leadership.index {
            Some(index) => index,
            // Only openraft knows the index of this term's first entry.
            None => {
                let linearizer = self.raft.get_read_linearizer(LinearizerOption::new(None, true));
                Box::pin(linearizer).await.ok()?.read_log_id().index()
            }
        };
        let round =
            Round { vote: leadership.vote, voters: leadership.voters(), timeout, lease_time };
        followers.confirm_leadership(round).await.then_some(index)
    }

    /// This replica's vote, as of now. Its published status may lag.
    pub fn vote(&self) -> Vote {
        self.log.latest_vote()
    }

    /// An index that covers everything committed before `follower` read its `vote`. `None` unless that vote is this
    /// leader's, and the two are a quorum. No later term can then have had a leader.
    pub fn read_index_confirmed_by(&self, follower: StoreId, vote: Vote) -> Option<u64> {
        let leadership = self.leadership().filter(|it| it.vote == vote)?;
        let both = [vote.node, follower.get().into()].into();
        leadership.index.filter(|_| is_quorum(&both, leadership.voters()))
    }

    /// Commits a membership change. Fails unless this replica leads, and the last change is the committed entry
    /// `after`. Never returns on an isolated leader.
    pub fn change_members(
        &self,
        change: MemberChange,
        after: Option<LogId>,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let id = |store: StoreId| u64::from(store.get());
            self.wake_to_propose().await;
            let leave_joint = ChangeMembers::AddVoterIds([].into());
            let (change, after) = match change {
                MemberChange::AddLearner(store, node) => {
                    (ChangeMembers::AddNodes([(id(store), node)].into()), after)
                }
                MemberChange::RemoveLearner(store) => {
                    (ChangeMembers::RemoveNodes([id(store)].into()), after)
                }
                MemberChange::Promote(store) => {
                    (leave_joint, self.enter_joint(None, Some(id(store)), after).await?)
                }
                MemberChange::Demote(store) => {
                    (leave_joint, self.enter_joint(Some(id(store)), None, after).await?)
                }
                MemberChange::Exchange { from, to } => {
                    (leave_joint, self.enter_joint(Some(id(from)), Some(id(to)), after).await?)
                }
                MemberChange::LeaveJoint => (leave_joint, after),
            };
            let changed =
                self.raft.change_membership_if(change, true, unchanged_since(after)).await;
            changed.map(drop).map_err(cannot(self.region, CHANGE_MEMBERS))
        })
    }

    /// Commits a joint configuration of the current voters and the new ones, and returns its entry.
    ///
    /// openraft would skip it where the quorums overlap. With it, a majority of the old voters agrees to every change.
    async fn enter_joint(
        &self,
        removed: Option<u64>,
        added: Option<u64>,
        after: Option<LogId>,
    ) -> Result<Option<LogId>, Error> {
        let current = self.raft.with_raft_state(|state| state.membership_state.effective().clone());
        let current = current.await.map_err(cannot(self.region, CHANGE_MEMBERS))?;
        let current = current.membership();
        let old = current.get_joint_config().last().cloned().unwrap_or_default();
        let new = old.iter().copied().filter(|id| Some(*id) != removed).chain(added).collect();
        let nodes = BTreeMap::from_iter(current.nodes().map(|(id, node)| (*id, node.clone())));
        let joint =
            Membership::new(vec![old, new], nodes).map_err(cannot(self.region, CHANGE_MEMBERS))?;
        let entered =
            self.raft.append_membership(joint, EntryPayload::Blank, unchanged_since(after));
        Ok(Some(entered.await.map_err(cannot(self.region, CHANGE_MEMBERS))?.log_id))
    }

    /// Sets whether this replica may start elections. It votes either way.
    pub fn allow_elections(&self, allow: bool) {
        self.update_elections(|elections| elections.is_allowed = allow);
    }

    fn update_elections(&self, change: impl FnOnce(&mut Elections)) {
        let mut elections = self.elections.lock();
        change(&mut elections);
        self.raft.runtime_config().elect(elections.is_ticking && elections.is_allowed);
    }

    /// Starts an election without waiting for the election timeout, unless the group has a leader.
    pub fn campaign(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A stopped replica ignores this.
            let _ = self.raft.trigger().elect(true).await;
        })
    }

    /// Starts a leadership transfer without waiting for it. If `to` has not taken over after an election timeout, this
    /// replica campaigns again.
    pub fn transfer_leader(&self, to: StoreId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.sleep.wake();
            let result = self.raft.trigger().transfer_leader(to.get().into()).await;
            result.map_err(cannot(self.region, "transfer leadership"))
        })
    }

    /// Freezes the state machine. `None` if it has applied nothing.
    pub fn snapshot(&self) -> BoxFuture<'_, Result<Option<Snapshot>, Error>> {
        Box::pin(async move {
            let snapshot = self.raft.get_snapshot().await;
            snapshot.map_err(cannot(self.region, "take a snapshot"))
        })
    }

    /// Requests a snapshot, so that the entries that it covers can be purged. A stopped replica ignores this.
    pub fn trigger_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.raft.trigger().snapshot().await;
        })
    }

    /// Requests a purge up to `index`, or up to the last snapshot if that is lower. A stopped replica ignores this.
    pub fn purge_log(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.raft.trigger().purge_log(index).await;
        })
    }

    /// Stops the replica, unless it has stopped already.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.raft.shutdown().await;
        })
    }
}

fn unchanged_since(last_membership_log_id: Option<LogId>) -> [Precondition<TypeConfig>; 1] {
    [Precondition::LastMembershipLogId { last_membership_log_id }]
}

fn cannot<E: Display>(region: RegionId, action: &'static str) -> impl FnOnce(E) -> Error {
    move |error| Error::new(Reason::NotReady, format!("region {region} cannot {action}: {error}"))
}

#[cfg(test)]
mod tests;
