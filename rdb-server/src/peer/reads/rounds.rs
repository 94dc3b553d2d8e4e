//! The loop of a region's read rounds. A round obtains a read index, and waits until it is applied.
//!
//! The leader confirms its leadership directly with its [`Followers`]. The network credits a late response to a later
//! heartbeat, so openraft's ReadIndex would let a paused leader serve a stale read. A follower's request carries its
//! vote. If it and the leader are a quorum, that replaces the heartbeats.
//!
//! Between distant stores, several rounds are in flight at even intervals, so that a read hardly waits for its own to begin.

use super::progress::{MIN_OVERLAPPED_ROUND_TRIP, RoundState};
use crate::peer::quorum::{QuorumWatch, Route};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rdb_proto::raft::{ReadIndexRequest, peer_request, peer_response};
use rdb_raft::transport::{Lane, SharedTransport, TransportError};
use rdb_raft::{Followers, RegionNetwork, Replica};
use rdb_region::machine::SummaryCell;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::error::Error;
use rdb_types::{Reads, Reason, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The maximum number of reads in one round. The rest wait for the next.
pub(super) const READS_PER_ROUND: usize = 4096;
/// The most rounds in flight.
const OVERLAPPING_ROUNDS: u32 = 4;
/// The initial timeout of a round's attempt. Longer than most healthy round trips.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum timeout of an attempt. Each timeout doubles the next, because stores may be far apart and disks slow.
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a round in flight checks for quorum loss.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How long a round waits for its read index to be applied before it starts over.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting read or round checks whether to give up.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whose read a round serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Local(Reads),
    /// A follower's round. It needs only the index, and waits to apply it itself.
    Follower,
}

pub(super) struct Waiter {
    pub(super) reader: Reader,
    pub(super) reply: oneshot::Sender<Result<u64, Error>>,
}

/// What a round needs for itself. Later rounds use it again.
struct RoundSlot {
    followers: Followers,
    wait_limit: Duration,
}

/// Dependencies of the read rounds.
pub struct ReadCore {
    /// This store's id.
    pub me: StoreId,
    /// The region's id.
    pub region: RegionId,
    /// The Raft node.
    pub raft: Replica,
    /// Tracks the leader and its quorum.
    pub quorum: Arc<QuorumWatch>,
    /// The summary of the applied state.
    pub cell: Arc<SummaryCell>,
    /// The transport to the leader.
    pub transport: SharedTransport,
    /// The network to the followers.
    pub network: RegionNetwork,
    /// The clock of leases.
    pub clock: Arc<StoreClock>,
}

impl ReadCore {
    pub(super) async fn run(
        self,
        mut receiver: mpsc::Receiver<Waiter>,
        round_state: Arc<Mutex<RoundState>>,
    ) {
        let (mut waiters, mut idle, mut rounds) = (Vec::new(), Vec::new(), FuturesUnordered::new());
        let mut began = Instant::now();
        loop {
            let round_trip = round_state.lock().round_trip.unwrap_or_default();
            let (is_first, due) = (rounds.is_empty(), began + round_trip / OVERLAPPING_ROUNDS);
            let may_overlap = round_trip >= MIN_OVERLAPPED_ROUND_TRIP
                && rounds.len() < OVERLAPPING_ROUNDS as usize;
            let collect = async {
                if !is_first {
                    tokio::time::sleep_until(due).await;
                }
                while !waiters.is_empty()
                    && waiters.len() < READS_PER_ROUND
                    && let Ok(waiter) = receiver.try_recv()
                {
                    waiters.push(waiter);
                }
                !waiters.is_empty() || receiver.recv_many(&mut waiters, READS_PER_ROUND).await > 0
            };
            tokio::select! {
                biased;
                Some((slot, retries)) = rounds.next() => {
                    idle.push(slot);
                    waiters.extend::<Vec<Waiter>>(retries);
                }
                is_open = collect, if is_first || may_overlap => {
                    if !is_open {
                        return;
                    }
                    let slot = idle.pop().unwrap_or_else(|| RoundSlot {
                        followers: Followers::new(self.network.clone()),
                        wait_limit: MIN_ATTEMPT_TIMEOUT,
                    });
                    began = Instant::now();
                    rounds.push(self.answer(std::mem::take(&mut waiters), slot, &round_state));
                }
            }
        }
    }

    /// Runs a round for reads that have arrived. Returns those that must join another.
    async fn answer(
        &self,
        mut waiters: Vec<Waiter>,
        mut slot: RoundSlot,
        round_state: &Mutex<RoundState>,
    ) -> (RoundSlot, Vec<Waiter>) {
        let began = Instant::now();
        let round =
            self.round(&mut waiters, round_state, &mut slot.followers, &mut slot.wait_limit);
        let result = match self.until_quorum_lost(round).await {
            Ok(index) => {
                let mut round_state = round_state.lock();
                round_state.fresh_as_of = round_state.fresh_as_of.max(Some(began));
                Ok(index)
            }
            Err(Some(error)) => Err(error),
            Err(None) => {
                waiters.retain(|waiter| !waiter.reply.is_closed());
                tokio::time::sleep(Duration::from_millis(5)).await;
                return (slot, waiters);
            }
        };
        for waiter in waiters {
            let _ = waiter.reply.send(result.clone());
        }
        (slot, Vec::new())
    }

    /// Runs a round, and fails as soon as the quorum is lost.
    async fn until_quorum_lost(
        &self,
        round: impl Future<Output = Result<u64, Option<Error>>>,
    ) -> Result<u64, Option<Error>> {
        tokio::pin!(round);
        loop {
            tokio::select! {
                biased;
                done = &mut round => return done,
                () = tokio::time::sleep(RECHECK_INTERVAL) => {
                    if !self.quorum.available() {
                        return Err(Some(self.quorum.lost(None)));
                    }
                }
            }
        }
    }

    /// Runs one attempt. `Err(None)` means retry.
    async fn round(
        &self,
        waiters: &mut Vec<Waiter>,
        round_state: &Mutex<RoundState>,
        followers: &mut Followers,
        wait_limit: &mut Duration,
    ) -> Result<u64, Option<Error>> {
        let (route, started) = (self.quorum.route(), Instant::now());
        let is_leader = matches!(route, Route::Lead);
        let index = self.fetch_read_index(route, waiters, followers, *wait_limit).await;
        let took = started.elapsed();
        if index.is_ok() || took >= *wait_limit {
            *wait_limit = (took * 2).clamp(MIN_ATTEMPT_TIMEOUT, MAX_ATTEMPT_TIMEOUT);
        }
        let index = index?;
        let applied = self.cell.applied_index();
        round_state.lock().record_round_trip(took);
        round_state.lock().record_read_index(index, applied, Instant::now());
        // Applying is local and needs no quorum, so a committed index will be applied. A leader's read index may be
        // uncommitted, and is lost with its leadership.
        let give_up = Instant::now() + APPLY_TIMEOUT;
        let mut applied = std::pin::pin!(self.cell.wait_applied(index));
        loop {
            match tokio::time::timeout(POLL_INTERVAL, &mut applied).await {
                Ok(()) => return Ok(index),
                Err(_) if Instant::now() >= give_up => return Err(None),
                Err(_) if is_leader && !matches!(self.quorum.route(), Route::Lead) => {
                    return Err(None);
                }
                Err(_) => {}
            }
        }
    }

    /// Obtains the read index within the given timeout. `Err(None)` means retry.
    async fn fetch_read_index(
        &self,
        route: Route,
        waiters: &mut Vec<Waiter>,
        followers: &mut Followers,
        wait_limit: Duration,
    ) -> Result<u64, Option<Error>> {
        let leader = match route {
            Route::Lost => return Err(Some(self.quorum.lost(None))),
            Route::Lead => {
                let wants_lease = waiters.iter().any(|it| it.reader == Reader::Local(Reads::Lease));
                let lease_time = wants_lease.then(|| self.clock.lease_time()).flatten();
                let index = self.raft.read_index(followers, wait_limit, lease_time);
                let index = tokio::time::timeout(wait_limit, index).await;
                return index.ok().flatten().ok_or(None);
            }
            Route::Follow(leader) => Some(leader),
            Route::Wait => None,
        };
        for waiter in waiters.extract_if(.., |waiter| waiter.reader == Reader::Follower) {
            let _ = waiter.reply.send(Err(self.quorum.not_leader()));
        }
        let Some(leader) = leader.filter(|_| !waiters.is_empty()) else {
            return Err(None);
        };
        let request = ReadIndexRequest { vote: Some(self.raft.vote()) };
        let request = peer_request::Body::ReadIndex(request);
        let call = self.transport.call(leader, Lane::Control, self.region, request, wait_limit);
        tokio::select! {
            biased;
            result = call => match result {
                Ok(peer_response::Body::ReadIndex(reply)) => Ok(reply.index),
                Err(TransportError::Refused(error)) if error.reason == Reason::NoQuorum => {
                    Err(Some(error))
                }
                Ok(_) | Err(_) => Err(None),
            },
            () = self.wait_until_deposed(leader) => Err(None),
        }
    }

    /// Resolves when this replica stops following `leader`, so that callers do not wait on a stalled or dead one.
    async fn wait_until_deposed(&self, leader: StoreId) {
        while matches!(self.quorum.route(), Route::Follow(now) if now == leader) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}
