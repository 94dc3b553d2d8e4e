//! Passes a replica's incoming Raft messages and snapshots to openraft.
//!
//! # Invariants
//!
//! - Appends reach openraft in the order of the [`Inbound::append`] calls. They are pipelined, so a slow disk does not
//!   block the next one.
//! - An append counts toward [`OPEN_APPENDS`] until openraft has answered it, even if its sender has stopped waiting.
//!   Beyond that limit, a sender gets an error instead of blocking.

mod heartbeats;
mod reversion;

use crate::sleep::Sleep;
use crate::snapshot_receiver::{Received, SnapshotReceiver, SnapshotSpool};
use crate::{LogId, Raft, RaftLogStore, TypeConfig, Vote, WireError, runtime, wire};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use rdb_proto::raft;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::unconstrained;
use tokio::time::Instant;

/// The most appends that openraft has received but not answered. This is far more than a sender keeps in flight.
const OPEN_APPENDS: usize = 128;

/// The pending response to a request.
pub(crate) type Reply<T> = BoxFuture<'static, Result<T, Error>>;

/// The receiving end of one region's replica.
pub struct Inbound {
    region: RegionId,
    raft: Raft,
    sleep: Arc<Sleep>,
    log: RaftLogStore,
    open_appends: Arc<Semaphore>,
    commits_can_wait: AtomicBool,
    /// Locked while a chunk is written or a snapshot is installed.
    snapshots: Arc<tokio::sync::Mutex<SnapshotReceiver>>,
    /// The time at which a snapshot was last discarded for lack of disk space.
    last_no_space_at: Mutex<Option<Instant>>,
    answers_early: AtomicBool,
    acknowledged: Acknowledged,
    reversion: Arc<Mutex<reversion::Reversion>>,
}

/// The latest leader, and the highest log position that this replica has acknowledged to it.
type Acknowledged = Arc<Mutex<Option<(Vote, Option<LogId>)>>>;

/// Snapshots are rejected for this long after one did not fit on the disk.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// The error metadata key for a chunk that was rejected because a complete snapshot is being installed.
pub(crate) const INSTALLING: &str = "installing";

impl Inbound {
    /// Serves `raft`, the replica of `region`. Holding the handle keeps the replica running.
    pub(crate) fn new(
        raft: Raft,
        log: RaftLogStore,
        region: RegionId,
        spool: Arc<dyn SnapshotSpool>,
        sleep: Arc<Sleep>,
    ) -> Inbound {
        let snapshots = Arc::new(tokio::sync::Mutex::new(SnapshotReceiver::new(region, spool)));
        Inbound {
            region,
            raft,
            sleep,
            log,
            open_appends: Arc::new(Semaphore::new(OPEN_APPENDS)),
            commits_can_wait: false.into(),
            snapshots,
            last_no_space_at: Mutex::default(),
            answers_early: false.into(),
            acknowledged: Arc::default(),
            reversion: Arc::default(),
        }
    }

    /// Sets whether the leader may send its commit index late, because nobody reads or watches this replica.
    pub fn let_commits_wait(&self, can_wait: bool) {
        self.commits_can_wait.store(can_wait, Relaxed);
    }

    /// Whether the log lacks entries that this replica has acknowledged to its leader.
    pub fn has_reverted(&self) -> bool {
        self.reversion.lock().is_proven()
    }

    /// Discards a partly received snapshot, to free space on a full disk.
    pub fn give_up_snapshot(&self) {
        // If it is locked, a chunk is being written. The next chunk triggers this call again.
        let Ok(mut receiver) = self.snapshots.clone().try_lock_owned() else {
            return;
        };
        if receiver.give_up() {
            *self.last_no_space_at.lock() = Some(Instant::now());
            tracing::warn!(
                region = self.region.0,
                "not enough disk space for a snapshot; discarded the partial transfer and will \
                 accept it again in {} minutes",
                NO_SPACE_BACKOFF.as_secs() / 60
            );
        }
    }

    /// Whether a snapshot was recently discarded for lack of disk space.
    pub fn did_not_fit(&self) -> bool {
        let at = *self.last_no_space_at.lock();
        at.is_some_and(|at| at.elapsed() < NO_SPACE_BACKOFF)
    }

    /// Serves a Raft request, and returns any other request as the error. An append is queued before this returns, so
    /// each sender's appends keep their order.
    #[allow(clippy::result_large_err, reason = "the request that comes back is the caller's own")]
    pub fn handle(
        &self,
        from: StoreId,
        request: peer_request::Body,
    ) -> Result<Reply<peer_response::Body>, peer_request::Body> {
        use {peer_request::Body as Request, peer_response::Body as Response};
        Ok(match request {
            Request::Append(request) => self.append(from, request).map_ok(Response::Append).boxed(),
            Request::Vote(request) => self.vote(request).map_ok(Response::Vote).boxed(),
            Request::PreVote(request) => self.pre_vote(request).map_ok(Response::Vote).boxed(),
            Request::TransferLeader(request) => {
                self.transfer_leader(request).map_ok(Response::TransferLeader).boxed()
            }
            Request::SnapshotChunk(chunk) => {
                self.snapshot_chunk(chunk).map_ok(Response::SnapshotChunk).boxed()
            }
            other => return Err(other),
        })
    }

    /// Handles an append or a heartbeat. An append is queued before this returns.
    pub fn append(&self, from: StoreId, request: raft::AppendRequest) -> Reply<raft::AppendReply> {
        if let Some(reply) = self.confirm(&request) {
            return ready(Ok(reply));
        }
        let (region, commits_can_wait) = (self.region, self.commits_can_wait.load(Relaxed));
        let prev_is_acknowledged = request.prev_is_acknowledged;
        let request = match wire::append(request) {
            Ok(request) => request,
            Err(error) => return ready(Err(invalid("append", &error))),
        };
        if self.may_answer_early(&request) {
            return self.heartbeat(request, commits_can_wait);
        }
        let Ok(permit) = self.open_appends.clone().try_acquire_owned() else {
            let message = format!(
                "region {region} has {OPEN_APPENDS} appends waiting; store {from} must send fewer at once"
            );
            return ready(Err(Error::new(Reason::Overloaded, message).with("region", region)));
        };
        let (raft, acknowledged) = (self.raft.clone(), self.acknowledged.clone());
        let (vote, last, reversion) =
            (request.vote, wire::last_of(&request), self.reversion.clone());
        let mut reply = async move {
            let result = raft.append_entries(request).await.map_err(|it| stopped(region, it))?;
            drop(permit);
            let reply = wire::append_reply_to_wire(&result, last);
            if reply.result() == raft::append_reply::Result::Conflict && prev_is_acknowledged {
                reversion.lock().record_conflict(Instant::now());
            }
            if reply.result() == raft::append_reply::Result::Success {
                if last.is_some() {
                    *reversion.lock() = Default::default();
                }
                let mut acknowledged = acknowledged.lock();
                if *acknowledged < Some((vote, last)) {
                    *acknowledged = Some((vote, last));
                }
            }
            Ok(raft::AppendReply { commits_can_wait, ..reply })
        }
        .boxed();
        // The first poll queues it. openraft's channel has far more capacity than there are open requests.
        match unconstrained(&mut reply).now_or_never() {
            Some(reply) => ready(reply),
            None => Box::pin(OpenAppend(Some(reply))),
        }
    }

    /// Handles a vote request.
    pub fn vote(&self, request: raft::VoteRequest) -> Reply<raft::VoteReply> {
        let (raft, region, sleep) = (self.raft.clone(), self.region, self.sleep.clone());
        if request.leadership_transfer {
            self.log.with_ballot(|ballot, _| ballot.release(request.transfer_term));
        }
        async move {
            let is_transfer = request.leadership_transfer;
            let mut request =
                wire::vote_request(&request).map_err(|error| invalid("vote", &error))?;
            if is_transfer {
                // A transfer overrides openraft's lease of any leader. Reads rely only on the ballot's promise.
                let own_vote = raft.with_raft_state(|state| *state.vote_ref()).await;
                request.leadership_transfer_from =
                    Some(own_vote.map_err(|error| stopped(region, error))?);
            }
            let reply = raft.vote(request).await.map_err(|error| stopped(region, error))?;
            sleep.record_vote(reply.vote.leader_id.term);
            Ok(wire::vote_reply_to_wire(&reply))
        }
        .boxed()
    }

    /// Handles a pre-vote request.
    pub(crate) fn pre_vote(&self, request: raft::VoteRequest) -> Reply<raft::VoteReply> {
        let (raft, region, sleep) = (self.raft.clone(), self.region, self.sleep.clone());
        async move {
            let request =
                wire::vote_request(&request).map_err(|error| invalid("pre_vote", &error))?;
            let mut reply = raft.pre_vote(request).await.map_err(|error| stopped(region, error))?;
            reply.vote_granted &= !sleep.has_lease();
            Ok(wire::vote_reply_to_wire(&reply))
        }
        .boxed()
    }

    /// Handles a leadership transfer, to this replica or to another.
    pub fn transfer_leader(
        &self,
        request: raft::TransferLeaderRequest,
    ) -> Reply<raft::TransferLeaderReply> {
        let (raft, region) = (self.raft.clone(), self.region);
        self.log.with_ballot(|ballot, _| ballot.release(request.from.unwrap_or_default().term));
        async move {
            let request =
                wire::transfer(&request).map_err(|error| invalid("transfer_leader", &error))?;
            let answer = raft
                .handle_transfer_leader(request)
                .await
                .map_err(|error| stopped(region, error))?;
            Ok(raft::TransferLeaderReply { accepted: answer.is_ok() })
        }
        .boxed()
    }

    /// Handles a chunk of the leader's snapshot. The last chunk is answered after the install.
    pub(crate) fn snapshot_chunk(
        &self,
        chunk: raft::SnapshotChunk,
    ) -> Reply<raft::SnapshotChunkReply> {
        let (raft, region, snapshots) = (self.raft.clone(), self.region, self.snapshots.clone());
        // Runs in its own task. If the connection breaks during a long install, the caller drops its future, but the
        // install must still finish and be recorded.
        let task = TypeConfig::spawn(receive_chunk(raft, region, snapshots, chunk));
        async move { task.await.unwrap_or_else(|error| Err(stopped(region, error))) }.boxed()
    }
}

/// The pending response to an append. If it is dropped, a task waits for it instead.
struct OpenAppend(Option<Reply<raft::AppendReply>>);

impl Future for OpenAppend {
    type Output = Result<raft::AppendReply, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.0.as_mut().map_or(Poll::Pending, |reply| reply.poll_unpin(context));
        if polled.is_ready() {
            self.0 = None;
        }
        polled
    }
}

impl Drop for OpenAppend {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take().filter(|_| tokio::runtime::Handle::try_current().is_ok())
        {
            rdb_runtime::tasks::spawn(reply);
        }
    }
}

async fn receive_chunk(
    raft: Raft,
    region: RegionId,
    snapshots: Arc<tokio::sync::Mutex<SnapshotReceiver>>,
    chunk: raft::SnapshotChunk,
) -> Result<raft::SnapshotChunkReply, Error> {
    let reply = |received, vote: Vote, installed| {
        Ok(raft::SnapshotChunkReply { received, vote: Some(wire::vote_to_wire(&vote)), installed })
    };
    let sender_vote = wire::leader_vote(chunk.vote.as_ref(), "SnapshotChunk")
        .map_err(|error| invalid("vote", &error))?;
    let own_vote = raft.metrics().borrow_watched().vote;
    if own_vote > sender_vote {
        return reply(0, own_vote, false);
    }
    let id = chunk.meta.as_ref().map(|meta| meta.snapshot_id.clone()).unwrap_or_default();
    // A chunk that is resent during an install must not wait for it, holding its data in memory.
    let mut receiver = tokio::time::timeout(Duration::from_secs(1), snapshots.lock_owned())
        .await
        .map_err(|_| {
        Error::new(Reason::NotReady, "a snapshot is being installed")
            .with("region", region)
            .with(INSTALLING, true)
    })?;
    let write = move || {
        let received = receiver.take(chunk);
        (receiver, received)
    };
    let (mut receiver, received) =
        runtime::blocking(write).await.map_err(|error| stopped(region, error))?;
    match received? {
        Received::Next(offset) => reply(offset, sender_vote, false),
        Received::Installed => reply(0, sender_vote, true),
        Received::HigherVote(vote) => reply(0, vote, false),
        Received::Complete { vote, snapshot } => {
            tracing::info!(region = region.0, snapshot = %id, "snapshot received; installing it");
            let answer = raft
                .install_full_snapshot(vote, snapshot)
                .await
                .map_err(|error| stopped(region, error))?;
            // The state machine has only accepted it. This request makes it finish, while the spooled copy is still locked.
            let installed = raft.get_snapshot().await;
            installed.map_err(|error| stopped(region, error))?;
            if answer.vote > vote {
                // The snapshot was not installed, so discard its spooled copy, which is as large as the region.
                receiver.discard();
                return reply(0, answer.vote, false);
            }
            receiver.installed(id);
            reply(0, vote, true)
        }
    }
}

fn ready<T: Send + 'static>(answer: Result<T, Error>) -> Reply<T> {
    futures::future::ready(answer).boxed()
}

fn invalid(field: &str, error: &WireError) -> Error {
    Error::invalid(field, error.to_string())
}

fn stopped(region: RegionId, why: impl std::fmt::Display) -> Error {
    let message = format!("this store's replica of region {region} is not running: {why}");
    Error::new(Reason::NotReady, message).with("region", region)
}
