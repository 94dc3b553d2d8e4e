//! A replica's part in the heartbeats between stores, which replace the Raft heartbeats of an idle region.
//!
//! [`rdb_raft::sleep`] decides. A store heartbeat that a quorum accepted also does the work of a read round: it keeps the
//! quorum available and the staleness bound short.

use super::Peer;
use rdb_proto::raft::{IdleRegion, peer_request};
use rdb_raft::sleep::{Answer, Mark, Offer};
use rdb_types::StoreId;
use std::time::Duration;
use tokio::time::Instant;

/// The interval of a sleeping replica's loops that only a wake-up can give work to.
pub(super) const DORMANT_INTERVAL: Duration = Duration::from_secs(10);

impl Peer {
    /// Whether this replica is idle and has stopped its timers.
    pub fn is_asleep(&self) -> bool {
        self.raft.sleep().is_asleep()
    }

    /// Wakes this replica, and restarts its idle time.
    pub(super) fn wake(&self) {
        self.raft.sleep().wake();
    }

    /// Wakes this replica for another store's request, unless that store also sends it when idle.
    pub(super) fn wake_for(&self, request: &peer_request::Body) {
        match request {
            peer_request::Body::Append(append) if append.entries.is_empty() => {}
            peer_request::Body::Reports(_) => {}
            // A follower that is awake asks once a second. If it has readers, it declines to sleep.
            peer_request::Body::ReadIndex(_) if !self.is_asleep() => {}
            _ => self.wake(),
        }
    }

    /// This replica's position, if nothing keeps it awake.
    fn mark(&self) -> Option<Mark> {
        let mark = self.raft.status().mark()?;
        let may_sleep = mark.index == self.cell.applied_index()
            && !self.disk_levels.stalled()
            && !self.abstains()
            && self.quorum.allows_sleep();
        may_sleep.then_some(mark)
    }

    /// Lets this replica fall asleep or wake. Returns its part of the store heartbeat, if it leads an idle region.
    pub(crate) fn poll_sleep(&self) -> Option<Offer> {
        let offer = self.raft.sleep().poll(self.raft.status(), self.mark())?;
        if let Some(confirmed_at) = offer.confirmed_at {
            self.quorum.record_leader_contact(self.me, confirmed_at.elapsed());
            self.quorum.refresh_view();
            self.reads.confirm(offer.mark.index, confirmed_at);
        }
        Some(offer)
    }

    /// Handles a leader's store heartbeat, which was built after `built_after`. Returns whether this replica accepts it.
    pub(crate) fn answer_heartbeat(
        &self,
        from: StoreId,
        idle: &IdleRegion,
        built_after: Option<Instant>,
    ) -> bool {
        let offered = Mark { term: idle.term, leader: from, index: idle.index };
        let answer = self.raft.sleep().answer(offered, self.mark());
        if let (Some(_), Some(age)) = (answer, idle.quorum_age_ms.map(Duration::from_millis)) {
            self.quorum.record_leader_contact(from, age);
            if let Some(fresh_as_of) = built_after.and_then(|at| at.checked_sub(age)) {
                self.reads.confirm(idle.index, fresh_as_of);
            }
        }
        answer == Some(Answer::Accepted)
    }

    /// Records a follower's response to a store heartbeat.
    pub(crate) fn record_answer(&self, from: StoreId, mark: Mark, sent_at: Instant, accepts: bool) {
        self.raft.sleep().record_answer(from, mark, sent_at, accepts);
    }

    /// Sends fewer heartbeats to the learners, which need them only to know that there is a quorum.
    pub(crate) fn slow_down_learners(&self, interval: Duration) {
        let mut learners = self.quorum.replicas();
        for voter in self.quorum.voters() {
            learners.remove(&voter);
        }
        self.view.set_slow_followers(learners, interval);
    }
}
