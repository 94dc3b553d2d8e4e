//! Sends a replica's Raft messages over the [transport](crate::transport).
//!
//! This module selects each message's lane and deadline and converts failures to openraft errors.
//! [`append_stream`] and [`heartbeats`] pipeline their messages, [`piggyback`] saves commit notifications, and [`snapshot_sender`] sends snapshots.
//!
//! # Invariants
//!
//! - Heartbeats and votes never queue behind entries, and neither queues behind snapshots. Each
//!   class has its own lane.
//! - No message uses openraft's deadlines, which are too short for a wide-area network. Heartbeats
//!   and votes may take as long as a follower waits for its leader.

mod append_stream;
mod heartbeats;
mod piggyback;
mod snapshot_sender;

use crate::lease::Lease;
use crate::settings::ElectionTimers;
use crate::sleep::Sleep;
use crate::transport::{Lane, SharedTransport, TransportError};
use crate::{
    RaftLogStore, RaftSettings, Round, Snapshot, SnapshotData, TypeConfig, Vote, WireError, wire,
};
use append_stream::{AppendStream, Timeouts};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use heartbeats::Heartbeats;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use piggyback::{Piggyback, Urgency};
use rdb_proto::raft::{AppendRequest, append_reply, peer_request, peer_response};
use rdb_types::{RegionId, StoreId};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(crate) type RpcError = RPCError<TypeConfig>;

/// The delay before a sleeping leader retries an unreachable replica.
const ASLEEP_BACKOFF: Duration = Duration::from_secs(5);

/// A step of an election can take this many syncs, counting those that each store has to finish first.
const SYNCS_PER_STEP: u32 = 8;

/// The leader's quorum contact and whether a quorum has disk space. The quorum monitor sets it, and
/// every append carries it to the followers.
#[derive(Debug, Default)]
pub struct QuorumView {
    quorum_age_ms: AtomicU64,
    full: AtomicBool,
    disk_delay_ms: AtomicU64,
    /// The followers that get fewer heartbeats, and the interval between those.
    slow_followers: Mutex<(BTreeSet<StoreId>, Duration)>,
}

impl QuorumView {
    /// Creates a view with a quorum age of 0 and disk space available.
    pub fn new() -> QuorumView {
        QuorumView::default()
    }

    /// Sets the age of the last acknowledgement by a quorum.
    pub fn set(&self, quorum_age_ms: u64) {
        self.quorum_age_ms.store(quorum_age_ms, Ordering::Relaxed);
    }

    /// Sets whether a quorum has disk space for more data.
    pub fn set_accepting_data(&self, accepting_data: bool) {
        self.full.store(!accepting_data, Ordering::Relaxed);
    }

    /// Whether a quorum has disk space for more data.
    pub fn accepting_data(&self) -> bool {
        !self.full.load(Ordering::Relaxed)
    }

    /// Sets how long this store's syncs take, if they are slow. Those of the others may be too.
    pub fn set_disk_delay(&self, delay: Duration) {
        self.disk_delay_ms.store(delay.as_millis() as u64, Ordering::Relaxed);
    }

    /// The extra time for an answer that needs another store's disk.
    fn disk_allowance(&self) -> Duration {
        Duration::from_millis(self.disk_delay_ms.load(Ordering::Relaxed)) * SYNCS_PER_STEP
    }

    /// Limits the heartbeats to these followers to one per `interval`. None of them may be a voter.
    pub fn set_slow_followers(&self, followers: BTreeSet<StoreId>, interval: Duration) {
        *self.slow_followers.lock() = (followers, interval);
    }

    fn min_heartbeat_interval(&self, to: StoreId) -> Duration {
        let (followers, interval) = &*self.slow_followers.lock();
        if followers.contains(&to) { *interval } else { Duration::ZERO }
    }

    /// Age of the last acknowledgement by a quorum.
    pub fn quorum_age_ms(&self) -> u64 {
        self.quorum_age_ms.load(Ordering::Relaxed)
    }
}

/// Timeouts and limits for outgoing messages.
#[derive(Clone, Debug)]
pub struct NetworkSettings {
    /// The region's election timers, which bound heartbeats and votes.
    pub election: ElectionTimers,
    /// The timeout of the oldest append in flight, including the follower's disk sync. When it expires, the append
    /// stream is restarted.
    /// A slow link delivers appends one after another, so each response restarts the timer.
    pub append_timeout: Duration,
    /// The maximum number of appends in flight to one follower.
    pub append_window: usize,
    /// The target size of a snapshot chunk. Its last record may exceed it.
    pub snapshot_chunk_bytes: usize,
    /// The timeout for sending one chunk.
    pub snapshot_chunk_timeout: Duration,
    /// A transfer that makes no progress for this long fails, and openraft retries with the newest snapshot. This
    /// avoids holding an old view for a store that is gone.
    pub snapshot_stall: Duration,
    /// The initial backoff before an unreachable store is retried.
    pub backoff_min: Duration,
    /// The maximum backoff.
    pub backoff_max: Duration,
}

impl Default for NetworkSettings {
    fn default() -> Self {
        NetworkSettings {
            election: RaftSettings::default().election_timers(),
            append_timeout: Duration::from_secs(2),
            append_window: 16,
            snapshot_chunk_bytes: 1 << 20,
            snapshot_chunk_timeout: Duration::from_secs(5),
            snapshot_stall: Duration::from_secs(30),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_millis(500),
        }
    }
}

impl NetworkSettings {
    /// The retry delays, which double up to `backoff_max`.
    pub(crate) fn backoff(&self) -> impl Iterator<Item = Duration> + Send + 'static {
        let max = self.backoff_max;
        std::iter::successors(Some(self.backoff_min.min(max)), move |pause| {
            Some((*pause * 2).min(max))
        })
    }
}

/// The network of one region, as one of its replicas sees it.
#[derive(Clone)]
pub struct RegionNetwork {
    pub(crate) outbound: Arc<Outbound>,
    log: Option<RaftLogStore>,
}

/// The state that all of a replica's senders share.
pub(crate) struct Outbound {
    pub(crate) region: RegionId,
    pub(crate) transport: SharedTransport,
    pub(crate) quorum: Arc<QuorumView>,
    pub(crate) settings: NetworkSettings,
    pub(crate) on_corruption: OnCorruption,
    sleep: Arc<Sleep>,
    /// The highest commit index that was sent. A follower can apply it before this replica has recorded it.
    pub(crate) announced: AtomicU64,
    pub(crate) lease: Mutex<Lease>,
    urgencies: Mutex<BTreeMap<StoreId, Arc<Urgency>>>,
    /// For each follower, the lowest position that it has rejected since it last accepted an append.
    conflicts: Arc<Mutex<BTreeMap<StoreId, Conflict>>>,
}

type Conflict = (crate::Vote, Option<crate::LogId>);

/// Called when data read for another replica is corrupt.
pub type OnCorruption = Arc<dyn Fn(&rdb_storage::StorageError) + Send + Sync>;

impl RegionNetwork {
    /// The network of `region` over `transport`.
    pub fn new(
        region: RegionId,
        transport: SharedTransport,
        quorum: Arc<QuorumView>,
        settings: NetworkSettings,
        on_corruption: OnCorruption,
    ) -> RegionNetwork {
        let sleep = Arc::new(Sleep::new(settings.election));
        let outbound = Outbound {
            region,
            transport,
            quorum,
            settings,
            on_corruption,
            sleep,
            announced: AtomicU64::new(0),
            lease: Mutex::default(),
            urgencies: Mutex::default(),
            conflicts: Arc::default(),
        };
        RegionNetwork { outbound: Arc::new(outbound), log: None }
    }

    /// Makes the first append of each stream carry the checksum of the entry before it. Later appends continue from there.
    pub(crate) fn with_checksums_of(self, log: RaftLogStore) -> RegionNetwork {
        RegionNetwork { log: Some(log), ..self }
    }

    /// The sleep state of the replica.
    pub fn sleep(&self) -> &Arc<Sleep> {
        &self.outbound.sleep
    }

    /// Asks a follower whether it still has the leader's vote, and records its promise. The request is queued before this
    /// returns. The future yields `None` if there is no valid response.
    pub(crate) fn confirm(
        &self,
        to: StoreId,
        round: Round<'_>,
    ) -> impl Future<Output = Option<append_reply::Result>> + use<> {
        let (outbound, Round { vote, timeout, lease_time, .. }) = (self.outbound.clone(), round);
        let request = AppendRequest {
            vote: Some(vote),
            quorum_age_ms: outbound.quorum.quorum_age_ms(),
            accepting_data: outbound.quorum.accepting_data(),
            only_confirms: true,
            wants_lease: lease_time.is_some(),
            ..AppendRequest::default()
        };
        let call = outbound.call(to, Lane::Control, peer_request::Body::Append(request), timeout);
        async move {
            let Ok(peer_response::Body::Append(reply)) = call.await else { return None };
            if let Some(sent_at) = lease_time {
                let promise = Duration::from_millis(reply.lease_ms.into());
                outbound.lease.lock().record(vote.term, to.get().into(), sent_at, promise);
            }
            reply.result.try_into().ok()
        }
    }

    /// Sends the commit index to one follower, or to all, without waiting for further entries.
    pub(crate) fn announce_commit(&self, only: Option<StoreId>) {
        let urgencies = self.outbound.urgencies.lock();
        let wanted = urgencies.iter().filter(|(store, _)| only.is_none_or(|only| only == **store));
        wanted.for_each(|(_, urgency)| urgency.hurry());
    }

    fn client(&self, target: u64, heartbeats: Option<Heartbeats>) -> PeerClient {
        PeerClient {
            outbound: self.outbound.clone(),
            log: self.log.clone(),
            target,
            heartbeats: heartbeats.map(Mutex::new),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for RegionNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &super::StoreNode) -> PeerClient {
        self.client(target, None)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &super::StoreNode) -> PeerClient {
        self.client(target, Some(Heartbeats::new()))
    }
}

/// Sends to one other replica.
pub struct PeerClient {
    outbound: Arc<Outbound>,
    log: Option<RaftLogStore>,
    target: u64,
    /// Set if this client sends heartbeats. The mutex only makes the client `Sync`.
    heartbeats: Option<Mutex<Heartbeats>>,
}

impl PeerClient {
    /// The target's store id, by which the transport addresses it. An invalid id can only come from a corrupt
    /// membership.
    fn store(&self) -> Result<StoreId, RpcError> {
        StoreId::new(self.target).ok_or_else(|| {
            let region = self.outbound.region;
            unreachable_error(format!(
                "region {region} has member {}, which is not a valid store id",
                self.target
            ))
        })
    }

    /// Sends one request on the control lane.
    async fn call_control(
        &mut self,
        request: peer_request::Body,
    ) -> Result<peer_response::Body, RpcError> {
        let to = self.store()?;
        let mut timeout = self.outbound.settings.election.response_timeout();
        if matches!(request, peer_request::Body::Vote(_)) {
            timeout += self.outbound.quorum.disk_allowance();
        }
        let response = self.outbound.call(to, Lane::Control, request, timeout);
        response.await.map_err(rpc_error)
    }
}

impl Outbound {
    fn append_timeout(&self) -> Duration {
        self.settings.append_timeout + self.quorum.disk_allowance()
    }

    pub(crate) fn call(
        &self,
        to: StoreId,
        lane: Lane,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        self.transport.call(to, lane, self.region, request, timeout)
    }

    fn urgency(&self, of: StoreId) -> Arc<Urgency> {
        self.urgencies.lock().entry(of).or_default().clone()
    }

    /// Queues an append before it returns. The future yields the response.
    pub(crate) fn append(
        &self,
        to: StoreId,
        lane: Lane,
        request: &AppendEntriesRequest<TypeConfig>,
        prev_checksum: Option<u64>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<AppendResult<TypeConfig>, RpcError>> {
        let (prev, last) = (request.prev_log_id, wire::last_of(request));
        self.announced.fetch_max(request.leader_commit.map_or(0, |id| id.index), Ordering::SeqCst);
        let urgency = self.urgency(to);
        // Only heartbeats use that lane, and openraft gives them the follower's matched position.
        let prev_is_acknowledged = lane == Lane::Control;
        let message = AppendRequest {
            prev_checksum,
            prev_is_acknowledged,
            ..wire::append_to_wire(request, &self.quorum)
        };
        let response = self.call(to, lane, peer_request::Body::Append(message), timeout);
        let decode = move |response| match response {
            Ok(peer_response::Body::Append(reply)) => {
                urgency.set_can_wait(reply.commits_can_wait);
                wire::append_reply(&reply, prev, last).map_err(wire_error)
            }
            Ok(other) => Err(unexpected("append", &other)),
            Err(error) => Err(rpc_error(error)),
        };
        let (conflicts, vote) = (self.conflicts.clone(), request.vote);
        let pause = (*self.settings.election.wait().end()).min(self.settings.append_timeout / 2);
        // A follower that has lost entries rejects the same append forever. Without a pause it would get no heartbeat, from
        // which it can tell.
        let pace = move |result| async move {
            let is_repeated = match &result {
                _ if lane == Lane::Control => false,
                Ok(Err(AppendError::Conflict { .. })) => {
                    let mut conflicts = conflicts.lock();
                    let lowest = conflicts.get(&to).filter(|it| it.0 == vote).map(|it| it.1);
                    conflicts.insert(to, (vote, lowest.map_or(prev, |it| it.min(prev))));
                    lowest == Some(prev)
                }
                _ => {
                    conflicts.lock().remove(&to);
                    false
                }
            };
            if is_repeated {
                sleep(pause).await;
            }
            result
        };
        response.map(decode).then(pace).boxed()
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    /// Sends a single append. openraft uses [`RaftNetworkV2::stream_append`] instead.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let to = self.store()?;
        let timeout = self.outbound.append_timeout();
        self.outbound.append(to, Lane::Append, &request, None, timeout).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let opened = self.store().map(|to| {
            let outbound = &*self.outbound;
            if let Some(heartbeats) = self.heartbeats.as_mut().map(Mutex::get_mut) {
                let interval = option.hard_ttl();
                let next = move |(mut input, heartbeats): (S, &'s mut Heartbeats)| async move {
                    let heartbeat = input.next().await?;
                    let response = heartbeats.send(outbound, to, &heartbeat, interval).await;
                    Some((response, (input, heartbeats)))
                };
                return futures::stream::unfold((input, heartbeats), next).boxed();
            }
            let (timeout, window) = (outbound.append_timeout(), outbound.settings.append_window);
            let window_timeout = timeout * window as u32;
            let log = Cell::new(self.log.as_ref());
            let send = move |request: AppendEntriesRequest<TypeConfig>| {
                let checksum = log.take().and_then(|log| log.checksum(request.prev_log_id?));
                outbound.append(to, Lane::Append, &request, checksum, window_timeout)
            };
            let timeouts = Timeouts::new(to, self.outbound.clone());
            let requests = Piggyback::new(input, outbound.urgency(to));
            AppendStream::new(requests, window, Some(timeouts), send).boxed()
        });
        futures::future::ready(opened).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.outbound.sleep.record_vote(request.vote.leader_id.term);
        let message = peer_request::Body::Vote(wire::vote_request_to_wire(&request));
        match self.call_control(message).await? {
            peer_response::Body::Vote(reply) => wire::vote_reply(&reply).map_err(wire_error),
            other => Err(unexpected("vote", &other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let allowance = self.outbound.quorum.disk_allowance();
        if self.log.as_ref().is_some_and(|log| log.has_saved_vote_within(allowance)) {
            return Err(unreachable_error("the last election may still be waiting for slow disks"));
        }
        let message = peer_request::Body::PreVote(wire::vote_request_to_wire(&request));
        let sent = Instant::now();
        let response = match self.call_control(message).await? {
            peer_response::Body::Vote(reply) => wire::vote_reply(&reply).map_err(wire_error)?,
            other => return Err(unexpected("pre-vote", &other)),
        };
        // A replica that grants the pre-vote has lost its leader too. With the same log it is a
        // rival, and the lower store id goes first.
        let is_rival = response.vote_granted && response.last_log_id == request.last_log_id;
        if is_rival
            && self.target < request.vote.leader_id.voted_for
            && let Some(delay) = self.outbound.settings.election.head_start(sent.elapsed())
        {
            sleep(delay).await;
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let to =
            self.store().map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
        snapshot_sender::send(&self.outbound, to, vote, snapshot, cancel, option.hard_ttl()).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        self.outbound.lease.lock().end(request.from_leader().leader_id.term);
        let message = peer_request::Body::TransferLeader(wire::transfer_to_wire(&request));
        match self.call_control(message).await? {
            peer_response::Body::TransferLeader(reply) if reply.accepted => Ok(Ok(())),
            peer_response::Body::TransferLeader(_) => {
                // The response omits the reason for the rejection, because the leader continues either way.
                let expected = request.last_log_id().copied();
                Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual: None }))
            }
            other => Err(unexpected("transfer of leadership", &other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let sleep = self.outbound.sleep.clone();
        let pause = move |pause| if sleep.is_asleep() { ASLEEP_BACKOFF } else { pause };
        Some(Backoff::new(self.outbound.settings.backoff().map(pause)))
    }
}

fn unreachable_error(why: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(why))
}

/// Maps a transport error to openraft's. openraft backs off from an unreachable store, but retries immediately after a
/// lost response.
/// A store that responds but cannot serve the region yet is treated as unreachable.
pub(crate) fn rpc_error(error: TransportError) -> RpcError {
    match error {
        TransportError::Unreachable { .. } | TransportError::Refused(_) => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        TransportError::NoAnswer { .. } => RPCError::Network(NetworkError::new(&error)),
    }
}

fn wire_error(error: WireError) -> RpcError {
    unreachable_error(error)
}

/// The error for a response of the wrong type. It comes from a different build, so an immediate retry would not help.
fn unexpected(request: &str, response: &peer_response::Body) -> RpcError {
    // Omit the contents, which may be user data.
    let kind = match response {
        peer_response::Body::Error(_) => "an error",
        peer_response::Body::Append(_) => "an append response",
        peer_response::Body::Vote(_) => "a vote response",
        peer_response::Body::SnapshotChunk(_) => "a snapshot chunk response",
        _ => "of an unexpected type",
    };
    unreachable_error(format!("the response to {request} was {kind}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let settings = NetworkSettings::default();
        let pauses: Vec<u128> = settings.backoff().take(6).map(|pause| pause.as_millis()).collect();
        assert_eq!(pauses, [50, 100, 200, 400, 500, 500]);
        let settings = NetworkSettings { backoff_min: Duration::from_secs(9), ..settings };
        assert_eq!(settings.backoff().next(), Some(settings.backoff_max));
    }
}
