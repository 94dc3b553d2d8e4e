//! The handle to one member of a Raft group: proposals, read indexes, leadership and log compaction.

use crate::machine::{Adapter, StateMachine};
use crate::sleep::Sleep;
use crate::{
    Command, Followers, Inbound, LogId, Outcome, RaftLogStore, RaftOf, RaftSettings, RaftStatus,
    RegionNetwork, Snapshot, SnapshotSpool, StoreNode, raft_config,
};
use openraft::ChangeMembers;
use openraft::LinearizerOption;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::raft::Precondition;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// A running replica of one region. Clones refer to the same replica.
pub struct Replica<M: StateMachine> {
    region: RegionId,
    raft: RaftOf<Adapter<M>>,
    status: RaftStatus,
    sleep: Arc<Sleep>,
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

impl<M: StateMachine> Replica<M> {
    /// Starts the replica, after applying the committed entries that `machine` lacks.
    pub async fn start(
        me: StoreId,
        region: RegionId,
        settings: &RaftSettings,
        network: RegionNetwork,
        log: RaftLogStore,
        machine: M,
    ) -> Result<Replica<M>, Error> {
        let config = raft_config(&format!("region {region}"), settings)
            .map_err(|error| Error::new(Reason::InvalidArgument, error.to_string()))?;
        let sleep = network.sleep().clone();
        let network = network.with_checksums_of(log.clone());
        let raft = RaftOf::new(me.get().into(), config, network, log, Adapter(machine))
            .await
            .map_err(cannot(region, "start"))?;
        let status = RaftStatus(raft.metrics());
        Ok(Replica { region, raft, status, sleep })
    }

    /// Forms the group with its first members. Does nothing if the group exists.
    pub async fn initialize(&self, members: BTreeMap<u64, StoreNode>) -> Result<(), Error> {
        let initialized = self.raft.is_initialized().await;
        if initialized.map_err(cannot(self.region, "be initialized"))? {
            return Ok(());
        }
        match self.raft.initialize(members).await {
            // Another replica has asked for a vote in the meantime.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            result => result.map_err(cannot(self.region, "be initialized")),
        }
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
    pub async fn set_ticks(&self, is_enabled: bool) {
        self.raft.runtime_config().tick(is_enabled);
        if is_enabled {
            // A sleeping leader retries rarely. A stopped replica ignores this.
            let _ = self.raft.trigger().reset_backoff([]).await;
        }
    }

    /// Wakes the replica. openraft rejects proposals once a leader's lease has expired, as it does during sleep.
    async fn wake_to_propose(&self) {
        self.sleep.wake();
        let option = LinearizerOption::new(None, true);
        self.sleep.renew_lease(|| Box::pin(self.raft.get_read_linearizer(option))).await;
    }

    /// Creates the handler of Raft messages from other replicas.
    pub fn inbound(&self, spool: Arc<dyn SnapshotSpool>) -> Inbound<Adapter<M>> {
        Inbound::new(self.raft.clone(), self.region, spool, self.sleep.clone())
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

    /// An index that covers everything committed before this call. `None` if this replica cannot confirm that it is
    /// the leader.
    pub async fn read_index(&self, followers: &mut Followers, timeout: Duration) -> Option<u64> {
        let (me, vote, voters) = {
            let metrics = self.status.0.borrow();
            let membership = metrics.membership_config.membership();
            (metrics.id, metrics.vote, membership.get_joint_config().clone())
        };
        // Read the index first, then confirm leadership: a replica that still leads with this vote also led when the
        // index was read. Safety does not depend on openraft's record of recent acknowledgements.
        let option = LinearizerOption::new(None, true);
        let linearizer = self.raft.get_read_linearizer(option).await.ok()?;
        let index = linearizer.read_log_id().index();
        let leads = vote.committed && vote.leader_id.voted_for == me;
        let confirmed = leads && followers.confirm_leadership(me, vote, &voters, timeout).await;
        confirmed.then_some(index)
    }

    /// Commits a membership change. Fails unless this replica leads, and the last change is the committed entry
    /// `after`. Never returns on an isolated leader.
    pub async fn change_members(
        &self,
        change: MemberChange,
        after: Option<LogId>,
    ) -> Result<(), Error> {
        let id = |store: StoreId| u64::from(store.get());
        self.wake_to_propose().await;
        let change = match change {
            MemberChange::AddLearner(store, node) => {
                ChangeMembers::AddNodes([(id(store), node)].into())
            }
            MemberChange::Promote(store) => ChangeMembers::AddVoterIds([id(store)].into()),
            MemberChange::Demote(store) => ChangeMembers::RemoveVoters([id(store)].into()),
            MemberChange::Exchange { from, to } => {
                let voters = self.status.voters().into_iter().filter(|voter| *voter != from);
                ChangeMembers::ReplaceAllVoters(voters.chain([to]).map(id).collect())
            }
            MemberChange::RemoveLearner(store) => ChangeMembers::RemoveNodes([id(store)].into()),
            MemberChange::LeaveJoint => ChangeMembers::AddVoterIds([].into()),
        };
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: after };
        let changed = self.raft.change_membership_if(change, true, [unchanged]).await;
        changed.map(drop).map_err(cannot(self.region, "change its members"))
    }

    /// Sets whether this replica may start elections. It votes either way.
    pub fn allow_elections(&self, allow: bool) {
        self.raft.runtime_config().elect(allow);
    }

    /// Starts an election without waiting for the election timeout, unless the group has a leader.
    pub async fn campaign(&self) {
        // A stopped replica ignores this.
        let _ = self.raft.trigger().elect(true).await;
    }

    /// Starts a leadership transfer without waiting for it.
    pub async fn transfer_leader(&self, to: StoreId) -> Result<(), Error> {
        self.sleep.wake();
        let result = self.raft.trigger().transfer_leader(to.get().into()).await;
        result.map_err(cannot(self.region, "transfer leadership"))
    }

    /// Freezes the state machine. `None` if it has applied nothing.
    pub async fn snapshot(&self) -> Result<Option<Snapshot>, Error> {
        let snapshot = self.raft.get_snapshot().await;
        snapshot.map_err(cannot(self.region, "take a snapshot"))
    }

    /// Requests a snapshot, so that the entries that it covers can be purged. A stopped replica ignores this.
    pub async fn trigger_snapshot(&self) {
        let _ = self.raft.trigger().snapshot().await;
    }

    /// Requests a purge up to `index`, or up to the last snapshot if that is lower. A stopped replica ignores this.
    pub async fn purge_log(&self, index: u64) {
        let _ = self.raft.trigger().purge_log(index).await;
    }

    /// Stops the replica, unless it has stopped already.
    pub async fn shutdown(&self) {
        let raft = self.raft.clone();
        // A full disk can delay the shutdown until the caller gives up, and openraft's future is not cancel-safe.
        let _ = tasks::spawn(async move { raft.shutdown().await }).await;
    }
}

impl<M: StateMachine> Clone for Replica<M> {
    fn clone(&self) -> Self {
        Replica {
            region: self.region,
            raft: self.raft.clone(),
            status: self.status.clone(),
            sleep: self.sleep.clone(),
        }
    }
}

fn cannot<E: Display>(region: RegionId, action: &'static str) -> impl FnOnce(E) -> Error {
    move |error| Error::new(Reason::NotReady, format!("region {region} cannot {action}: {error}"))
}
