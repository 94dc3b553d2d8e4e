//! Linearizable reads with a batched read index and no log entry.
//!
//! A read can be served once this replica has applied everything committed when the read arrived (Ongaro,
//! "Consensus: Bridging Theory and Practice", 6.4). Each round asks the leader once for all reads that arrived
//! before the round began. A sole voter needs no round. Nor does a leader that holds a [lease](rdb_raft::lease), if the
//! reader accepts that: it assumes bounded clock drift. Such reads start a round to renew the lease before it ends.
//!
//! The leader confirms its leadership directly with its [`Followers`]. The network credits a late response to a later
//! heartbeat, so openraft's ReadIndex would let a paused leader serve a stale read. A follower's request carries its
//! vote. If it and the leader are a quorum, that replaces the heartbeats.
//!
//! Between distant stores, several rounds are in flight at even intervals, so that a read hardly waits for its own to begin.
//!
//! A lagging replica fails fast. If it has not applied what was committed [`TIMEOUT`] ago, it rejects reads with
//! `STALE_REPLICA` so that another store can serve them. After [`BEHIND_AFTER`] the store reports itself not ready. Both
//! limits are durations, not entry counts, because readers wait for the time that catching up takes.
//!
//! Invariant: a read is answered only by a round that began, or a lease that held, after the read arrived.

use super::quorum::{QuorumWatch, Route};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rdb_proto::raft::{ReadIndexRequest, peer_request, peer_response};
use rdb_raft::transport::{Lane, SharedTransport, TransportError};
use rdb_raft::{Followers, RegionNetwork, Replica};
use rdb_region::machine::SummaryCell;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reads as Policy, Reason, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The maximum number of reads in one round. The rest wait for the next.
const READS_PER_ROUND: usize = 4096;
/// The most rounds in flight.
const OVERLAPPING_ROUNDS: u32 = 4;
/// On a faster network, one round runs at a time: more would cost CPU time and save little.
const MIN_OVERLAPPED_ROUND_TRIP: Duration = Duration::from_millis(4);
/// The initial timeout of a round's attempt. Longer than most healthy round trips.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum timeout of an attempt. Each timeout doubles the next, because stores may be far apart and disks slow.
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a round in flight checks for quorum loss.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);

/// How long a read waits for the replica to apply its read index. A near deadline shortens it.
pub const TIMEOUT: Duration = Duration::from_secs(1);
/// A replica counts as behind once a committed entry has been unapplied for this long.
pub(crate) const BEHIND_AFTER: Duration = Duration::from_secs(2);
/// How long a round waits for its read index to be applied before it starts over.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting read or round checks whether to give up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time between two rounds that only renew a lease.
const RENEWAL_SPACING: Duration = Duration::from_millis(25);

/// Whose read a round serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Local(Policy),
    /// A follower's round. It needs only the index, and waits to apply it itself.
    Follower,
}

struct Waiter {
    reader: Reader,
    reply: oneshot::Sender<Result<u64, Error>>,
}

/// The handle to a region's read rounds.
#[derive(Clone)]
pub struct Reads {
    region: RegionId,
    me: StoreId,
    sender: mpsc::Sender<Waiter>,
    round_state: Arc<Mutex<RoundState>>,
    cell: Arc<SummaryCell>,
    raft: Replica,
    clock: Arc<StoreClock>,
}

/// State learned from the rounds.
#[derive(Default)]
struct RoundState {
    /// The start of the last round that succeeded.
    fresh_as_of: Option<Instant>,
    /// The oldest read index that was still unapplied when last checked.
    pending: Option<PendingIndex>,
    /// The shortest recent time to obtain a read index. A busy store takes longer, but that is no reason for more rounds.
    round_trip: Option<Duration>,
    /// When a read last asked for the lease to be renewed.
    renewal_asked_at: Option<Instant>,
}

/// What a round needs for itself. Later rounds use it again.
struct RoundSlot {
    followers: Followers,
    wait_limit: Duration,
}

#[derive(Clone, Copy)]
struct PendingIndex {
    index: u64,
    since: Instant,
}

impl RoundState {
    fn record_round_trip(&mut self, took: Duration) {
        self.round_trip = Some(self.round_trip.map_or(took, |known| {
            took.min(known + took.saturating_sub(known).min(MIN_OVERLAPPED_ROUND_TRIP) / 32)
        }));
    }

    /// Records that a round needs `index`, while the replica has applied up to `applied`.
    fn record_read_index(&mut self, index: u64, applied: u64, now: Instant) {
        self.clear_if_applied(applied);
        if index > applied {
            let pending = self.pending.get_or_insert(PendingIndex { index, since: now });
            pending.index = pending.index.min(index);
        } else {
            // A new leader's read index is its own first entry, which is uncommitted and may be lost with its
            // leadership, along with earlier entries. An index that a later round does not need was never committed.
            self.pending = None;
        }
    }

    /// Returns the read index that has been unapplied for at least `min_age`, if any.
    fn pending_for(
        &mut self,
        min_age: Duration,
        applied: u64,
        now: Instant,
    ) -> Option<PendingIndex> {
        self.clear_if_applied(applied);
        self.pending.filter(|pending| now.saturating_duration_since(pending.since) >= min_age)
    }

    fn clear_if_applied(&mut self, applied: u64) {
        self.pending = self.pending.filter(|pending| pending.index > applied);
    }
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

impl Reads {
    /// Starts the region's loop. It ends when the last handle is dropped.
    pub fn start(core: ReadCore) -> Reads {
        let (sender, receiver) = mpsc::channel(READS_PER_ROUND);
        let round_state = Arc::<Mutex<RoundState>>::default();
        let reads = Reads {
            region: core.region,
            me: core.me,
            sender,
            round_state: round_state.clone(),
            cell: core.cell.clone(),
            raft: core.raft.clone(),
            clock: core.clock.clone(),
        };
        rdb_runtime::tasks::spawn_vital(core.run(receiver, round_state));
        reads
    }

    /// Waits until this replica has applied everything committed at the time of the call. Returns that read index.
    pub async fn barrier(&self, policy: Policy, deadline: Instant) -> Result<u64, Error> {
        let began = Instant::now();
        let lease_time = (policy == Policy::Lease).then(|| self.clock.lease_time()).flatten();
        if let Some(read) = self.raft.local_read_index(lease_time)
            && self.wait_briefly(read.index, deadline).await
        {
            // The region's other namespaces may not trust the clock, so a lease does not count as freshness.
            if lease_time.is_none() {
                self.confirm(read.index, began);
            }
            if read.needs_renewal {
                self.renew_lease(began);
            }
            return Ok(read.index);
        }
        self.join_round(Reader::Local(policy), deadline).await
    }

    /// Whether `index` is applied soon. If not, a round handles the lag.
    async fn wait_briefly(&self, index: u64, deadline: Instant) -> bool {
        if self.cell.applied_index() >= index {
            return true;
        }
        let until = deadline.min(Instant::now() + POLL_INTERVAL);
        tokio::time::timeout_at(until, self.cell.wait_applied(index)).await.is_ok()
    }

    fn renew_lease(&self, now: Instant) {
        let asked_at = &mut self.round_state.lock().renewal_asked_at;
        if asked_at.is_none_or(|at| now - at >= RENEWAL_SPACING) {
            *asked_at = Some(now);
            self.start_round(Policy::Lease);
        }
    }

    fn start_round(&self, policy: Policy) {
        // If the queue is full, more rounds will run anyway.
        let (reader, (reply, _)) = (Reader::Local(policy), oneshot::channel());
        let _ = self.sender.try_send(Waiter { reader, reply });
    }

    async fn join_round(&self, reader: Reader, deadline: Instant) -> Result<u64, Error> {
        let shutting_down = || Error::new(Reason::NotReady, "this store is shutting down");
        let deadline_error = || {
            Error::new(
                Reason::DeadlineExceeded,
                "the deadline passed before the read could be served",
            )
        };
        if let Some(pending) = self.pending_for(TIMEOUT).filter(|_| reader != Reader::Follower) {
            // Starts a round to check whether the replica still lags.
            self.staleness();
            return Err(self.stale_replica_error(pending));
        }
        let (reply, answer) = oneshot::channel();
        let wait = async {
            self.sender.send(Waiter { reader, reply }).await.map_err(|_| shutting_down())?;
            answer.await.unwrap_or_else(|_| Err(shutting_down()))
        };
        tokio::pin!(wait);
        let remaining = deadline.saturating_duration_since(Instant::now());
        let wait_limit = TIMEOUT.min(remaining / 2);
        loop {
            let next_check = deadline.min(Instant::now() + POLL_INTERVAL);
            match tokio::time::timeout_at(next_check, &mut wait).await {
                Ok(done) => return done,
                Err(_) if Instant::now() >= deadline => return Err(deadline_error()),
                Err(_) => {
                    if let Some(pending) = self.pending_for(wait_limit) {
                        return Err(self.stale_replica_error(pending));
                    }
                }
            }
        }
    }

    /// Returns the read index for a follower's round.
    pub(super) async fn serve(
        &self,
        from: StoreId,
        request: ReadIndexRequest,
        deadline: Instant,
    ) -> Result<u64, Error> {
        let index = match request.vote.and_then(|it| self.raft.read_index_confirmed_by(from, it)) {
            Some(index) => index,
            None => self.join_round(Reader::Follower, deadline).await?,
        };
        self.raft.announce_commit(Some(from));
        Ok(index)
    }

    fn pending_for(&self, min_age: Duration) -> Option<PendingIndex> {
        let applied = self.cell.applied_index();
        self.round_state.lock().pending_for(min_age, applied, Instant::now())
    }

    fn stale_replica_error(&self, pending: PendingIndex) -> Error {
        let applied = self.cell.applied_index();
        Error::new(
            Reason::StaleReplica,
            format!(
                "store {} is catching up: it has applied region {} up to entry {applied}, and the read needs entry {}; ask another store",
                self.me, self.region, pending.index
            ),
        )
        .with("region", self.region)
        .with("applied", applied)
        .with("needed", pending.index)
        .outcome(Outcome::NotApplied)
    }

    /// Records that nothing after `index` was committed before `as_of`. This replica has applied that index.
    pub(super) fn confirm(&self, index: u64, as_of: Instant) {
        let mut round_state = self.round_state.lock();
        round_state.fresh_as_of = round_state.fresh_as_of.max(Some(as_of));
        round_state.record_read_index(index, index, as_of);
    }

    /// Starts a round while none has succeeded since the start.
    pub(crate) fn catch_up(&self) {
        if self.round_state.lock().fresh_as_of.is_none() {
            self.staleness();
        }
    }

    /// Describes the lag if this replica is behind: it has not caught up since it started, or has not applied what was
    /// committed [`BEHIND_AFTER`] ago.
    pub fn behind(&self) -> Option<String> {
        let pending = self.pending_for(BEHIND_AFTER);
        if pending.is_some() {
            // No reads may arrive while the store is not ready, so it starts its own round to detect recovery.
            self.staleness();
        }
        let caught_up = self.round_state.lock().fresh_as_of.is_some();
        let applied = self.cell.applied_index();
        match pending {
            Some(pending) => Some(format!(
                "this store is catching up: it has applied up to entry {applied}, and entry {} was committed {} ms ago or longer",
                pending.index,
                pending.since.elapsed().as_millis()
            )),
            None if !caught_up => Some(format!(
                "this store has not caught up with its leader since it started; it has applied up to entry {applied}"
            )),
            None => None,
        }
    }

    /// An upper bound on the age of the local data: it includes everything committed that long ago. `None` if unknown
    /// since the start. Starts a round to improve the next result, unless store heartbeats do that.
    pub fn staleness(&self) -> Option<Duration> {
        let fresh = self.round_state.lock().fresh_as_of;
        let is_old = fresh.is_none_or(|at| at.elapsed() > Duration::from_millis(100));
        if is_old && !self.raft.sleep().is_asleep() {
            self.start_round(Policy::Quorum);
        }
        fresh.map(|at| at.elapsed())
    }
}

impl ReadCore {
    async fn run(self, mut receiver: mpsc::Receiver<Waiter>, round_state: Arc<Mutex<RoundState>>) {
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
                let wants_lease =
                    waiters.iter().any(|it| it.reader == Reader::Local(Policy::Lease));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_read_index_stays_pending_until_applied() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut round_state = RoundState::default();
        let pending = |round_state: &mut RoundState, applied, now| {
            round_state.pending_for(TIMEOUT, applied, now).map(|pending| pending.index)
        };
        round_state.record_read_index(10, 10, at(0));
        assert_eq!(pending(&mut round_state, 10, at(5000)), None, "all is applied");
        round_state.record_read_index(20, 10, at(5000));
        round_state.record_read_index(90, 15, at(5900));
        assert_eq!(pending(&mut round_state, 15, at(5999)), None, "not long enough");
        assert_eq!(pending(&mut round_state, 15, at(6000)), Some(20));
        // A replica that lags slightly but keeps up has no index pending for long.
        assert_eq!(pending(&mut round_state, 20, at(6500)), None);
        round_state.record_read_index(95, 21, at(6500));
        assert_eq!(pending(&mut round_state, 94, at(7500)), Some(95));
    }

    /// Regression: a store was elected with a long unreplicated log tail, and a read needed its first entry as leader.
    /// It lost leadership and that tail, and no writes followed. It then rejected linearizable reads and stayed not
    /// ready forever.
    #[test]
    fn index_lost_with_leadership_is_not_pending() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut round_state = RoundState::default();
        round_state.record_read_index(185, 178, at(0));
        assert!(round_state.pending_for(TIMEOUT, 183, at(5000)).is_some());
        // The next leader needs a lower index. It is already applied, or keeps the start time of the earlier wait.
        round_state.record_read_index(183, 183, at(5000));
        assert!(round_state.pending_for(TIMEOUT, 183, at(9000)).is_none());
        round_state.record_read_index(190, 183, at(9000));
        round_state.record_read_index(184, 183, at(9500));
        let pending = round_state.pending_for(TIMEOUT, 183, at(10_000)).unwrap();
        assert_eq!(pending.index, 184);
        assert!(round_state.pending_for(TIMEOUT, 184, at(10_000)).is_none());
    }
}
