//! Linearizable reads with a batched read index and no log entry.
//!
//! A read can be served once this replica has applied everything committed when the read arrived (Ongaro,
//! "Consensus: Bridging Theory and Practice", 6.4). Each round asks the leader once for all reads that arrived
//! before the round began. A sole voter needs no round. Nor does a leader that holds a [lease](rdb_raft::lease), if the
//! reader accepts that: it assumes bounded clock drift. Such reads start a round to renew the lease before it ends.
//!
//! [`ReadBarrier`] is the readers' handle. `rounds` runs the rounds, and `progress` holds what they have learned.
//! `bounded` has the reads that skip the barrier.
//!
//! A lagging replica fails fast. If it has not applied what was committed [`TIMEOUT`] ago, it rejects reads with
//! `STALE_REPLICA` so that another store can serve them. After [`BEHIND_AFTER`] the store reports itself not ready. Both
//! limits are durations, not entry counts, because readers wait for the time that catching up takes.
//!
//! Invariant: a read is answered only by a round that began, or a lease that held, after the read arrived.

mod bounded;
mod progress;
mod rounds;

pub use bounded::BoundedReadCounts;
use parking_lot::Mutex;
use progress::{PendingIndex, RoundState};
use rdb_proto::raft::ReadIndexRequest;
use rdb_raft::Replica;
use rdb_region::machine::SummaryCell;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reads, Reason, RegionId, StoreId};
pub use rounds::ReadCore;
use rounds::{POLL_INTERVAL, READS_PER_ROUND, Reader, Waiter};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// How long a read waits for the replica to apply its read index. A near deadline shortens it.
pub const TIMEOUT: Duration = Duration::from_secs(1);
/// A replica counts as behind once a committed entry has been unapplied for this long.
pub(crate) const BEHIND_AFTER: Duration = Duration::from_secs(2);

/// The least time between two rounds that only renew a lease.
const RENEWAL_SPACING: Duration = Duration::from_millis(25);

/// The handle to a region's read rounds.
#[derive(Clone)]
pub struct ReadBarrier {
    region: RegionId,
    me: StoreId,
    sender: mpsc::Sender<Waiter>,
    round_state: Arc<Mutex<RoundState>>,
    cell: Arc<SummaryCell>,
    raft: Replica,
    clock: Arc<StoreClock>,
}

impl ReadBarrier {
    /// Starts the region's loop. It ends when the last handle is dropped.
    pub fn start(core: ReadCore) -> ReadBarrier {
        let (sender, receiver) = mpsc::channel(READS_PER_ROUND);
        let round_state = Arc::new(Mutex::new(RoundState::opened_at(Instant::now())));
        let reads = ReadBarrier {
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
    pub async fn barrier(&self, policy: Reads, deadline: Instant) -> Result<u64, Error> {
        let began = Instant::now();
        let lease_time = (policy == Reads::Lease).then(|| self.clock.lease_time()).flatten();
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
        Box::pin(self.join_round(Reader::Local(policy), deadline)).await
    }

    /// Whether `index` is applied soon. If not, a round handles the lag.
    async fn wait_briefly(&self, index: u64, deadline: Instant) -> bool {
        if self.cell.applied_index() >= index {
            return true;
        }
        let until = deadline.min(Instant::now() + POLL_INTERVAL);
        Box::pin(tokio::time::timeout_at(until, self.cell.wait_applied(index))).await.is_ok()
    }

    fn renew_lease(&self, now: Instant) {
        let asked_at = &mut self.round_state.lock().renewal_asked_at;
        if asked_at.is_none_or(|at| now - at >= RENEWAL_SPACING) {
            *asked_at = Some(now);
            self.start_round(Reads::Lease);
        }
    }

    fn start_round(&self, policy: Reads) {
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
            self.start_round(Reads::Quorum);
        }
        fresh.map(|at| at.elapsed())
    }
}
