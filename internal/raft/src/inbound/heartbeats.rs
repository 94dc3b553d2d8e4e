//! Answers heartbeats without waiting for the disk, and those of reads without Raft's task.
//!
//! openraft answers one only after all earlier entries are synced. Slow disks on a majority would therefore depose every leader.
//!
//! # Invariants
//!
//! - An early answer confirms only a log position that this replica has already acknowledged to the same leader.
//! - The replica still had that leader's vote after the heartbeat arrived, so linearizable reads may rely on the answer.

use super::{Inbound, Reply, stopped};
use crate::{TypeConfig, wire};
use futures::FutureExt;
use openraft::Instant as _;
use openraft::raft::AppendEntriesRequest;
use rdb_proto::raft::{AppendReply, AppendRequest};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long openraft gets to answer by itself.
const GRACE: Duration = Duration::from_millis(10);

impl Inbound {
    /// Sets whether heartbeats may be answered early. A replica whose disk makes no progress should not keep a quorum alive.
    pub fn answer_heartbeats_early(&self, is_enabled: bool) {
        self.answers_early.store(is_enabled, Relaxed);
    }

    /// Answers the heartbeat of a read round, if it is from this replica's leader.
    pub(super) fn confirm(&self, request: &AppendRequest) -> Option<AppendReply> {
        if !request.only_confirms || !request.entries.is_empty() {
            return None;
        }
        let wanted = request.wants_lease.then(|| self.time_until_votes()).flatten();
        let (leader, wanted) = (request.vote?, wanted.unwrap_or_default());
        let promise = self.log.with_ballot(|ballot, now| ballot.confirm(leader, wanted, now))?;
        Some(AppendReply { lease_ms: promise.as_millis() as u32, ..AppendReply::default() })
    }

    /// How long openraft will reject other candidates anyway. A promise within that time delays no failover.
    fn time_until_votes(&self) -> Option<Duration> {
        let silence = self.raft.metrics().borrow().last_leader_contact?.elapsed();
        Duration::from_millis(self.raft.config().election_timeout_max).checked_sub(silence)
    }

    pub(super) fn may_answer_early(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let is_covered = |(vote, last)| vote == request.vote && request.prev_log_id <= last;
        request.entries.is_empty()
            && self.answers_early.load(Relaxed)
            && (request.prev_log_id.is_none() || self.acknowledged.lock().is_some_and(is_covered))
    }

    /// Passes a heartbeat to openraft, however many appends are open.
    pub(super) fn heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        commits_can_wait: bool,
    ) -> Reply<AppendReply> {
        let (raft, region) = (self.raft.clone(), self.region);
        let (vote, position) = (request.vote, request.prev_log_id);
        async move {
            let still_follows = async {
                tokio::time::sleep(GRACE).await;
                let (sender, own_vote) = oneshot::channel();
                let asked = raft.external_request(|state| _ = sender.send(*state.vote_ref()));
                asked.await.is_ok() && own_vote.await == Ok(vote)
            };
            let result = tokio::select! {
                biased;
                result = raft.append_entries(request) => result.map_err(|it| stopped(region, it))?,
                true = still_follows => Ok(position),
            };
            Ok(AppendReply { commits_can_wait, ..wire::append_reply_to_wire(&result, position) })
        }
        .boxed()
    }
}
