//! A live view of one replica's Raft state.
//!
//! Every method copies its result out. A caller that held the lock and took it again would deadlock with a waiting
//! writer.

use crate::Metrics;
use crate::sleep::Mark;
use futures::FutureExt;
use openraft::{Instant as _, ServerState};
use rdb_runtime::watch;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Reads the state that a [`Replica`](crate::Replica) publishes.
#[derive(Clone)]
pub struct RaftStatus(pub(crate) watch::Receiver<Metrics>);

/// A replica's position in its region's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The current term.
    pub term: u64,
    /// The last known leader.
    pub leader: Option<StoreId>,
    /// The highest index known to be committed.
    pub commit_index: u64,
    /// The last index in the local log.
    pub last_index: u64,
}

impl RaftStatus {
    /// The fixed status of a replica that knows no leader and no membership.
    pub fn initial(me: StoreId) -> RaftStatus {
        RaftStatus(watch::channel(Metrics::new_initial(me.get().into())).1)
    }

    /// Term, leader and log indexes, read at one instant.
    pub fn position(&self) -> Position {
        let metrics = self.0.borrow();
        Position {
            term: metrics.current_term,
            leader: metrics.current_leader.and_then(StoreId::new),
            commit_index: metrics.local_committed.map_or(0, |id| id.index),
            last_index: metrics.last_log_index.unwrap_or(0),
        }
    }

    /// The position of a replica that has a leader, has applied its whole log and is in no joint configuration.
    pub fn mark(&self) -> Option<Mark> {
        let metrics = self.0.borrow();
        let (leader, index) = (StoreId::new(metrics.current_leader?)?, metrics.last_log_index?);
        let is_settled = metrics.running_state.is_ok()
            && metrics.last_applied.is_some_and(|applied| applied.index == index)
            && metrics.membership_config.membership().get_joint_config().len() == 1;
        is_settled.then_some(Mark { term: metrics.current_term, leader, index })
    }

    /// The last index that a snapshot covers. Only entries up to it can be purged.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.0.borrow().snapshot.map(|id| id.index)
    }

    /// On a leader, the time since a quorum last acknowledged it. A sole voter is its own quorum.
    pub fn quorum_age(&self) -> Option<Duration> {
        let metrics = self.0.borrow();
        let membership = metrics.membership_config.membership();
        let mut voters = membership.get_joint_config().iter().flatten();
        match metrics.state {
            ServerState::Leader if voters.all(|voter| *voter == metrics.id) => Some(Duration::ZERO),
            ServerState::Leader => metrics.last_quorum_acked.map(|at| at.elapsed()),
            _ => None,
        }
    }

    /// The voters. Empty until the replica learns of a membership.
    pub fn voters(&self) -> Vec<StoreId> {
        let metrics = self.0.borrow();
        let voters = metrics.membership_config.membership().voter_ids();
        voters.filter_map(StoreId::new).collect()
    }

    /// Voters and learners.
    pub fn replicas(&self) -> BTreeSet<StoreId> {
        let metrics = self.0.borrow();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.filter_map(|(id, _)| StoreId::new(*id)).collect()
    }

    /// A member's address, as recorded in the membership.
    pub fn address(&self, store: StoreId) -> Option<String> {
        let metrics = self.0.borrow();
        let membership = metrics.membership_config.membership();
        Some(membership.get_node(&store.get().into())?.address.clone())
    }

    /// On a leader, each other replica and its match index: `None` until it has answered this leader.
    pub fn followers(&self) -> Vec<(StoreId, Option<u64>)> {
        let metrics = self.0.borrow();
        let replication = metrics.replication.iter().flatten();
        replication
            .filter(|(id, _)| **id != metrics.id)
            .filter_map(|(id, at)| Some((StoreId::new(*id)?, at.map(|at| at.index))))
            .collect()
    }

    /// Why the replica stopped, if it did.
    pub fn failure(&mut self) -> Option<String> {
        let state = self.0.borrow().running_state.clone();
        // A panic publishes no error. It only closes the channel.
        let closed = matches!(self.0.changed().now_or_never(), Some(Err(_)));
        match state {
            Err(error) => Some(error.to_string()),
            Ok(()) => closed.then(|| "its Raft task ended".to_owned()),
        }
    }
}
