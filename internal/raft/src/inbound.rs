//! Passes a replica's incoming Raft messages and snapshots to openraft.
//!
//! # Invariants
//!
//! - Each sender's appends reach openraft in the order of the [`Inbound::append`] calls. They are
//!   pipelined, so a slow disk does not block the next one, and are answered in order. Only [`heartbeats`] may pass them.
//! - openraft ends an append stream at the first rejection. Appends queued behind it fail with
//!   `NOT_READY`, and the next append opens a new stream. The sender always resumes from the
//!   rejected position.
//! - Queues are bounded. A sender that exceeds its window gets an error instead of blocking.

mod heartbeats;

use crate::sleep::Sleep;
use crate::snapshot_receiver::{Received, SnapshotReceiver, SnapshotSpool};
use crate::{LogId, Raft, TypeConfig, Vote, WireError, runtime, wire};
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use futures::{FutureExt, TryFutureExt};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use rdb_proto::raft;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The maximum number of a sender's appends that wait for openraft. This is far more than a sender keeps in flight.
const QUEUED_APPENDS: usize = 256;
/// The maximum number of a sender's appends that openraft has received but not answered.
const OPEN_APPENDS: usize = 64;

/// The pending response to a request.
pub(crate) type Reply<T> = BoxFuture<'static, Result<T, Error>>;

/// The receiving end of one region's replica.
pub struct Inbound {
    region: RegionId,
    raft: Raft,
    sleep: Arc<Sleep>,
    /// The append queue of each sender. Dropping a queue ends the task that drains it.
    senders: Mutex<BTreeMap<StoreId, mpsc::Sender<Append>>>,
    /// Locked while a chunk is written or a snapshot is installed.
    snapshots: Arc<tokio::sync::Mutex<SnapshotReceiver>>,
    /// The time at which a snapshot was last discarded for lack of disk space.
    last_no_space_at: Mutex<Option<Instant>>,
    answers_early: AtomicBool,
    acknowledged: Acknowledged,
}

/// The latest leader, and the highest log position that this replica has acknowledged to it.
type Acknowledged = Arc<Mutex<Option<(Vote, Option<LogId>)>>>;

/// Snapshots are rejected for this long after one did not fit on the disk.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// The error metadata key for a chunk that was rejected because a complete snapshot is being installed.
pub(crate) const INSTALLING: &str = "installing";

/// The channel for an append's response.
type AppendAnswer = oneshot::Sender<Result<raft::AppendReply, Error>>;

struct Append {
    request: AppendEntriesRequest<TypeConfig>,
    reply: AppendAnswer,
}

impl Inbound {
    /// Serves `raft`, the replica of `region`. Holding the handle keeps the replica running.
    pub(crate) fn new(
        raft: Raft,
        region: RegionId,
        spool: Arc<dyn SnapshotSpool>,
        sleep: Arc<Sleep>,
    ) -> Inbound {
        let snapshots = Arc::new(tokio::sync::Mutex::new(SnapshotReceiver::new(region, spool)));
        Inbound {
            region,
            raft,
            sleep,
            senders: Mutex::new(BTreeMap::new()),
            snapshots,
            last_no_space_at: Mutex::default(),
            answers_early: false.into(),
            acknowledged: Arc::default(),
        }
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
        let region = self.region;
        let request = match wire::append(request) {
            Ok(request) => request,
            Err(error) => return ready(Err(invalid("append", &error))),
        };
        if self.may_answer_early(&request) {
            return self.heartbeat(request);
        }
        let (position, acknowledged) =
            ((request.vote, wire::last_of(&request)), self.acknowledged.clone());
        let (reply, answer) = oneshot::channel();
        let append = Append { request, reply };
        let mut senders = self.senders.lock();
        let queue = senders.entry(from).or_insert_with(|| {
            let (queue, appends) = mpsc::channel(QUEUED_APPENDS);
            TypeConfig::spawn(serve_appends(self.raft.clone(), region, appends));
            queue
        });
        match queue.try_send(append) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                let message = format!(
                    "store {from} has {QUEUED_APPENDS} appends to region {region} waiting; send fewer at once"
                );
                return ready(Err(Error::new(Reason::Overloaded, message).with("region", region)));
            }
            // The task has ended, because the replica stopped.
            Err(mpsc::error::TrySendError::Closed(_)) => {
                return ready(Err(stopped(region, "it was shut down")));
            }
        }
        async move {
            let reply =
                answer.await.unwrap_or_else(|_| Err(stopped(region, "it was shut down")))?;
            let mut acknowledged = acknowledged.lock();
            if reply.result() == raft::append_reply::Result::Success
                && *acknowledged < Some(position)
            {
                *acknowledged = Some(position);
            }
            Ok(reply)
        }
        .boxed()
    }

    /// Handles a vote request.
    pub fn vote(&self, request: raft::VoteRequest) -> Reply<raft::VoteReply> {
        let (raft, region, sleep) = (self.raft.clone(), self.region, self.sleep.clone());
        async move {
            let is_transfer = request.leadership_transfer;
            let mut request =
                wire::vote_request(&request).map_err(|error| invalid("vote", &error))?;
            if is_transfer {
                // A transfer overrides the lease of any leader. No read relies on a lease.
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

/// Feeds the appends of one sender to openraft until the queue is dropped.
async fn serve_appends(raft: Raft, region: RegionId, mut appends: mpsc::Receiver<Append>) {
    while let Some(first) = appends.recv().await {
        if serve_stream(&raft, region, first, &mut appends).await.is_none() {
            return;
        }
    }
}

/// Serves one append stream, from `first` to the first rejection. Returns `None` if the queue was dropped.
async fn serve_stream(
    raft: &Raft,
    region: RegionId,
    first: Append,
    appends: &mut mpsc::Receiver<Append>,
) -> Option<()> {
    let mut open = OpenAppends(VecDeque::new());
    // The channel holds all open appends, so a send never blocks.
    let (requests, mut input) = mpsc::channel(OPEN_APPENDS);
    let input = futures::stream::poll_fn(move |context| input.poll_recv(context));
    let mut answers = pin!(raft.stream_append(input));
    open.add(first, &requests);
    loop {
        tokio::select! {
            // Poll responses first, because they free slots for new appends.
            biased;
            answer = answers.next() => match answer {
                Some(Ok(result)) => {
                    let refused = result.is_err();
                    open.answer(&result);
                    if refused {
                        open.fail_all(|| {
                            let message = format!("an earlier append to region {region} was rejected; resend from that \
                             position");
                            Error::new(Reason::NotReady, message).with("region", region)
                        });
                        return Some(());
                    }
                }
                Some(Err(fatal)) => {
                    open.fail_all(|| stopped(region, &fatal));
                    return Some(());
                }
                None => {
                    open.fail_all(|| stopped(region, "it was shut down"));
                    return Some(());
                }
            },
            next = appends.recv(), if open.0.len() < OPEN_APPENDS => open.add(next?, &requests),
        }
    }
}

/// The appends that openraft has not answered yet, in order.
struct OpenAppends(VecDeque<(Option<LogId>, AppendAnswer)>);

impl OpenAppends {
    fn add(&mut self, append: Append, requests: &mpsc::Sender<AppendEntriesRequest<TypeConfig>>) {
        let last = wire::last_of(&append.request);
        // The channel cannot be full. If it is closed, the response stream also ends and reports that.
        if requests.try_send(append.request).is_ok() {
            self.0.push_back((last, append.reply));
        }
    }

    fn answer(&mut self, result: &AppendResult<TypeConfig>) {
        if let Some((last, reply)) = self.0.pop_front() {
            // The caller may have stopped waiting.
            let _ = reply.send(Ok(wire::append_reply_to_wire(result, last)));
        }
    }

    fn fail_all(&mut self, make_error: impl Fn() -> Error) {
        for (_, reply) in self.0.drain(..) {
            let _ = reply.send(Err(make_error()));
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
