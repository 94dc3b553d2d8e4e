//! The strong write queue: batches writes and commands, proposes them, and responds after apply.
//!
//! Queued work is proposed locally or forwarded to the leader ([`attempt`]), held until there is a leader, or
//! rejected. [`scheduler`] shares the log between namespaces, and [`rdb_region::apply`] applies it. Reads are in
//! [`super::reads`].
//!
//! # Invariants
//!
//! - A write is reported as `not_applied` only if it certainly never entered a log.
//! - A write that may be in a log is proposed again only if it has a request id, or is idempotent.
//! - Nothing waits past its deadline, or longer than `quorum_timeout` without a leader that has a quorum.
//! - Queued operations and bytes are bounded. Excess is rejected with `OVERLOADED`.

mod attempt;
mod dates;
pub(crate) mod hold;
mod scheduler;

pub use attempt::result_of;

use super::quorum::{QuorumWatch, Route};
use bytes::Bytes;
use dates::Postponed;
use hold::Holds;
use rdb_diagnostics::timeline::{self, Phase, Progress, Responder, Response};
use rdb_proto::raft::{WriteOp, WriteResult, command_outcome, write_op};
use rdb_raft::Replica;
use rdb_raft::transport::SharedTransport;
use rdb_region::machine::SummaryCell;
use rdb_request::admission::{AdmissionLimiter, AdmissionPermit, QueueBudget};
use rdb_runtime::clock::StoreClock;
use rdb_runtime::disk_space::DiskLevels;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_runtime::tasks;
use rdb_storage::Engine;
use rdb_types::{NamespaceId, Reason, RegionId};
use scheduler::{Demand, Scheduler};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The number of proposals in flight when each completes quickly. While one is synced and acknowledged, the next is
/// collected. More would only make the batches smaller.
const TARGET_IN_FLIGHT: usize = 2;
/// Another proposal starts this long after the last one regardless, so that new writes do not wait for responses from
/// distant stores.
const PROPOSAL_SPACING: Duration = Duration::from_millis(5);
/// The hard limit on proposals in flight.
const MAX_IN_FLIGHT: usize = 64;
/// The size limit of one work item, which becomes one entry. Stores accept messages of up to 16 MiB, and an entry that
/// no follower accepts would block the log forever.
pub(super) const MAX_WORK_BYTES: usize = 15 << 20;
/// How long to keep waiting for a response from a leader that has been replaced.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(100);
/// The same if that leader is still responsive and a write cannot be repeated. It answers once its successor has committed
/// the write, which can take ten round trips.
const TRANSFER_GRACE: Duration = Duration::from_secs(3);
/// The retry interval while there is no leader.
const RECHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Limits of a region's write queue.
pub struct StrongSettings {
    /// The maximum number of writes in one log entry.
    pub max_batch: usize,
    /// The maximum number of queued operations.
    pub max_inflight: usize,
    /// The memory for the write queues of all regions.
    pub budget: QueueBudget,
    /// How long request ids are remembered.
    pub request_id_retention: Duration,
}

/// A work item and the channel for its response.
enum Work {
    Writes {
        ops: Vec<WriteOp>,
        reply: Responder<Result<Vec<WriteResult>, Error>>,
    },
    Command {
        command: Bytes,
        /// The command is not idempotent: applied a second time, it may have a different effect.
        once: bool,
        reply: Responder<Result<command_outcome::Outcome, Error>>,
    },
}

/// The replica that may propose a work item as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposer {
    /// Any replica.
    Any,
    /// Only this replica: the work was forwarded by another store, and is never forwarded again.
    Here,
    /// Only another replica: this one cannot tell whether the work is a retry.
    Elsewhere,
}

/// A queued work item.
struct QueuedWork {
    work: Work,
    demand: Demand,
    deadline: Instant,
    proposer: Proposer,
    /// An earlier attempt may have put it into a log.
    maybe_applied: bool,
    _permit: AdmissionPermit,
}

impl Work {
    /// The name used for this work when an error states its outcome. A command has none, because only its caller knows
    /// its purpose.
    fn name(&self) -> Option<&'static str> {
        match self {
            Work::Writes { .. } => Some("the write"),
            Work::Command { .. } => None,
        }
    }

    /// Writes have one outcome, so they stay together and are charged to one namespace.
    fn demand(&self) -> Demand {
        match self {
            Work::Writes { ops, .. } => Demand {
                namespace: NamespaceId(ops.get(ops.len() / 2).map_or(0, |op| op.namespace_id)),
                ops: ops.len(),
                bytes: ops.iter().map(size_of).sum(),
                is_command: false,
            },
            Work::Command { command, .. } => Demand {
                namespace: NamespaceId::META,
                ops: 1,
                bytes: command.len(),
                is_command: true,
            },
        }
    }
}

impl QueuedWork {
    fn abandoned(&self) -> bool {
        match &self.work {
            Work::Writes { reply, .. } => reply.is_closed(),
            Work::Command { reply, .. } => reply.is_closed(),
        }
    }

    fn progress(&mut self) -> &mut Progress {
        match &mut self.work {
            Work::Writes { reply, .. } => &mut reply.progress,
            Work::Command { reply, .. } => &mut reply.progress,
        }
    }

    fn outcome(&self) -> Outcome {
        if self.maybe_applied { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Fails the work because the region lost its quorum.
    fn reject_no_quorum(self, quorum: &QuorumWatch, outcome: Outcome) {
        let error = quorum.lost(Some((self.work.name(), outcome)));
        self.reject(error);
    }

    /// Whether a retry is safe from applying the work twice.
    fn repeatable(&self) -> bool {
        match &self.work {
            Work::Writes { ops, .. } => ops
                .iter()
                .all(|op| !op.request_id.is_empty() || op.kind() == write_op::Kind::Upload),
            Work::Command { once, .. } => !once,
        }
    }

    fn reject(self, error: Error) {
        match self.work {
            Work::Writes { reply, .. } => drop(reply.send(Err(error))),
            Work::Command { reply, .. } => drop(reply.send(Err(error))),
        }
    }
}

/// The work that an attempt left unanswered.
struct Attempt {
    to_retry: Vec<QueuedWork>,
    /// Whether to pause before retrying.
    pause: bool,
}

fn size_of(op: &WriteOp) -> usize {
    let jobs: usize = op.jobs.iter().map(|job| job.id.len() + job.result.len() + 16).sum();
    op.key.len() + op.value.len() + op.request_id.len() + jobs + 64
}

/// The number of leading operations that fit in one work item: all, unless they are too large together.
fn ops_that_fit(ops: &[WriteOp]) -> usize {
    let mut bytes = 0;
    let fits = |op: &&WriteOp| {
        bytes += size_of(op);
        bytes <= MAX_WORK_BYTES
    };
    ops.iter().take_while(fits).count().max(1).min(ops.len())
}

/// The handle to a region's queue.
#[derive(Clone)]
pub struct StrongQueue {
    sender: mpsc::Sender<QueuedWork>,
    limiter: AdmissionLimiter,
    holds: Arc<Holds>,
}

impl StrongQueue {
    /// Starts the region's loop. It ends when the last handle is dropped.
    pub fn start(core: StrongCore) -> StrongQueue {
        let limiter = AdmissionLimiter::within(core.settings.max_inflight, &core.settings.budget);
        // Every item in the channel holds a permit, so the channel always has capacity for an admitted one.
        let (sender, receiver) = mpsc::channel(limiter.max_permits() + 1);
        let holds = Arc::<Holds>::default();
        tasks::spawn_vital(Arc::new(core).run(receiver, holds.clone()));
        StrongQueue { sender, limiter, holds }
    }

    pub(super) fn holds(&self) -> &Arc<Holds> {
        &self.holds
    }

    /// The number of queued operations.
    pub fn waiting(&self) -> usize {
        self.limiter.waiting()
    }

    /// Writes the operations and returns a result for each. An `Err` applies to all of them.
    pub async fn write(
        &self,
        mut ops: Vec<WriteOp>,
        proposer: Proposer,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let first = ops_that_fit(&ops);
        if first == ops.len() {
            return self.write_piece(ops, proposer, deadline).await;
        }
        // A request may be larger than an entry, because the operator configures `max_request`.
        let (mut results, mut count) = (Vec::with_capacity(ops.len()), first);
        while !ops.is_empty() {
            let rest = ops.split_off(count);
            let written = self.write_piece(ops, proposer, deadline).await;
            results.extend(written.unwrap_or_else(|error| vec![error.to_write_result(); count]));
            // The rest must not overtake a postponed write.
            let mut errors =
                results.iter().rev().take(count).filter_map(|it| result_of(it.clone()).err());
            if let Some(error) = errors.find(|it| it.kind == Some(Kind::Postponed)) {
                results.extend(vec![error.to_write_result(); rest.len()]);
                break;
            }
            (count, ops) = (ops_that_fit(&rest), rest);
        }
        Ok(results)
    }

    async fn write_piece(
        &self,
        ops: Vec<WriteOp>,
        proposer: Proposer,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let (reply, answer) = timeline::channel();
        self.submit(Work::Writes { ops, reply }, proposer, deadline, answer).await
    }

    /// Proposes an encoded command and returns the result of applying it. With `once`, it is not proposed again if it
    /// may already be in a log.
    pub async fn command(
        &self,
        command: Bytes,
        once: bool,
        proposer: Proposer,
        deadline: Instant,
    ) -> Result<command_outcome::Outcome, Error> {
        let (reply, answer) = timeline::channel();
        let work = Work::Command { command, once, reply };
        self.submit(work, proposer, deadline, answer).await
    }

    async fn submit<T>(
        &self,
        work: Work,
        proposer: Proposer,
        deadline: Instant,
        answer: Response<Result<T, Error>>,
    ) -> Result<T, Error> {
        let demand = work.demand();
        let Demand { namespace, ops, bytes, .. } = demand;
        if bytes > MAX_WORK_BYTES {
            let mut error = Error::over_limit("request", MAX_WORK_BYTES as u64, bytes as u64);
            error.message += ", which is fixed for one atomic write: write fewer keys at a time";
            return Err(error.outcome(Outcome::NotApplied));
        }
        let permit = self.limiter.take_for(namespace, ops, bytes)?;
        let shutting_down = || Error::new(Reason::NotReady, "this store is shutting down");
        let name = work.name();
        let waiting =
            QueuedWork { work, demand, deadline, proposer, maybe_applied: false, _permit: permit };
        self.sender.try_send(waiting).map_err(|_| shutting_down().outcome(Outcome::NotApplied))?;
        match tokio::time::timeout_at(deadline, answer.receive()).await {
            Ok(result) => result.unwrap_or_else(|| Err(shutting_down().outcome(Outcome::Unknown))),
            Err(_) => Err(Error::new(
                Reason::DeadlineExceeded,
                match name {
                    Some(name) => format!(
                        "the deadline passed while {name} was in flight; {}",
                        Outcome::Unknown.clause("it")
                    ),
                    None => "the deadline passed while the cluster metadata was being changed"
                        .to_owned(),
                },
            )
            .outcome(Outcome::Unknown)),
        }
    }
}

/// Whether another proposal may start, given the number in flight and the time since the last one started.
fn may_begin(in_flight: usize, since_last: Duration) -> bool {
    in_flight < TARGET_IN_FLIGHT || (in_flight < MAX_IN_FLIGHT && since_last >= PROPOSAL_SPACING)
}

/// Dependencies of the write queue's task.
pub struct StrongCore {
    /// The region's id.
    pub region: RegionId,
    /// The Raft node.
    pub raft: Replica,
    /// Tracks the leader and its quorum.
    pub quorum: Arc<QuorumWatch>,
    /// The summary of the applied state.
    pub cell: Arc<SummaryCell>,
    /// The source of HLC timestamps.
    pub clock: Arc<StoreClock>,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The disk space level of each store.
    pub disk_levels: Arc<DiskLevels>,
    /// The dates that have followed a corrected clock.
    pub(super) postponed: tokio::sync::Mutex<Postponed>,
    /// The transport to the leader.
    pub transport: SharedTransport,
    /// The queue's limits.
    pub settings: StrongSettings,
}

impl StrongCore {
    async fn run(self: Arc<Self>, mut receiver: mpsc::Receiver<QueuedWork>, holds: Arc<Holds>) {
        let mut queue: Scheduler<QueuedWork> = Scheduler::new(self.settings.max_batch);
        let mut attempts: JoinSet<Attempt> = JoinSet::new();
        let mut pause_until: Option<Instant> = None;
        let mut last_begun = Instant::now();
        // When queued work was last found to have no leader.
        let mut leaderless_at = last_begun;
        let mut received = Vec::new();
        loop {
            let idle = queue.is_empty();
            tokio::select! {
                biased;
                Some(attempt) = attempts.join_next() => {
                    // A panic in an attempt drops its reply channels, so the callers get an unknown outcome.
                    if let Ok(attempt) = attempt {
                        if attempt.pause && !attempt.to_retry.is_empty() {
                            pause_until = Some(Instant::now() + RECHECK_INTERVAL);
                        }
                        for mut waiting in attempt.to_retry.into_iter().rev() {
                            waiting.progress().relabel(Phase::Leader);
                            queue.retry(waiting.demand, waiting);
                        }
                    }
                }
                count = receiver.recv_many(&mut received, self.settings.max_batch) => {
                    if count == 0 {
                        return;
                    }
                    if attempts.len() < TARGET_IN_FLIGHT {
                        // An entry costs as much as many writes. Let the requests that have already arrived join this one.
                        tokio::task::yield_now().await;
                        received.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
                    }
                    let now = Instant::now();
                    for waiting in received.drain(..) {
                        queue.push(waiting.demand, waiting, now);
                    }
                }
                () = tokio::time::sleep(RECHECK_INTERVAL), if !idle => {}
            }
            drop(queue.extract(QueuedWork::abandoned));
            if pause_until.is_some_and(|until| Instant::now() < until) {
                continue;
            }
            pause_until = None;
            while !queue.is_empty() {
                let may_begin = may_begin(attempts.len(), last_begun.elapsed());
                let (leader, misplaced) = match self.quorum.route() {
                    Route::Lost => {
                        for mut waiting in queue.extract(|_| true) {
                            waiting.progress().relabel(Phase::Leader);
                            let outcome = waiting.outcome();
                            waiting.reject_no_quorum(&self.quorum, outcome);
                        }
                        break;
                    }
                    Route::Lead if may_begin && !holds.is_held() => (None, Proposer::Elsewhere),
                    Route::Follow(leader) if may_begin => (Some(leader), Proposer::Here),
                    Route::Wait => {
                        leaderless_at = Instant::now();
                        self.reject_misplaced(&mut queue, Proposer::Here);
                        break;
                    }
                    Route::Lead | Route::Follow(_) => break,
                };
                self.reject_misplaced(&mut queue, misplaced);
                let now = Instant::now();
                let Some((mut batch, flight)) =
                    queue.take_batch(now, || self.quorum.commit_round_trip())
                else {
                    break;
                };
                last_begun = now;
                for progress in batch.iter_mut().map(QueuedWork::progress) {
                    progress.count_until(leaderless_at, Phase::Leader);
                    progress.enter(Phase::Replication, now);
                }
                let core = Arc::clone(&self);
                let proposal = leader.is_none().then(|| holds.begin_proposal());
                attempts.spawn(tasks::inherit(async move {
                    let _flight = (flight, proposal);
                    match leader {
                        None => core.propose(batch).await,
                        Some(leader) => core.forward(leader, batch).await,
                    }
                }));
            }
        }
    }

    /// Rejects the work that is restricted to `proposer`, which does not lead. The caller decides how to retry.
    fn reject_misplaced(&self, queue: &mut Scheduler<QueuedWork>, proposer: Proposer) {
        for waiting in queue.extract(|waiting| waiting.proposer == proposer) {
            let error = self.quorum.not_leader();
            let error = if waiting.maybe_applied { error.outcome(Outcome::Unknown) } else { error };
            waiting.reject(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Simulates one write per millisecond, with responses after `answer_ms`. Returns the longest wait for a proposal
    /// in milliseconds, and the peak number of proposals in flight.
    fn simulate_waits(answer_ms: u64) -> (u64, usize) {
        let (mut due, mut first, mut last): (VecDeque<u64>, Option<u64>, u64) = Default::default();
        let (mut longest, mut peak) = (0, 0);
        for now in 1..1_000 {
            while due.front().is_some_and(|due| *due <= now) {
                due.pop_front();
            }
            let arrived_at = *first.get_or_insert(now);
            if may_begin(due.len(), Duration::from_millis(now - last)) {
                longest = longest.max(now - arrived_at);
                (first, last) = (None, now);
                due.push_back(now + answer_ms);
                peak = peak.max(due.len());
            }
        }
        (longest, peak)
    }

    #[test]
    fn non_idempotent_command_is_not_proposed_again() {
        let limiter = AdmissionLimiter::new(4);
        let waiting = |once| {
            let work = Work::Command { command: Bytes::new(), once, reply: timeline::channel().0 };
            QueuedWork {
                demand: work.demand(),
                work,
                deadline: Instant::now(),
                proposer: Proposer::Any,
                maybe_applied: true,
                _permit: limiter.take(1, 0).unwrap(),
            }
        };
        assert!(waiting(false).repeatable() && !waiting(true).repeatable());
    }

    #[test]
    fn forwarded_batch_is_split_by_namespace_in_order() {
        let limiter = AdmissionLimiter::new(4);
        let waiting = |(namespace_id, count): (u32, usize)| {
            let ops = vec![WriteOp { namespace_id, ..WriteOp::default() }; count];
            let work = Work::Writes { ops, reply: timeline::channel().0 };
            QueuedWork {
                demand: work.demand(),
                work,
                deadline: Instant::now(),
                proposer: Proposer::Any,
                maybe_applied: false,
                _permit: limiter.take(1, 0).unwrap(),
            }
        };
        let batch = Vec::from([(7, 3), (2, 4), (7, 1), (2, 2)].map(waiting));
        let counts: Vec<Vec<usize>> = attempt::by_namespace(batch)
            .map(|part| part.iter().map(|waiting| waiting.demand.ops).collect())
            .collect();
        assert_eq!(counts, [[4, 2], [3, 1]]);
    }

    #[test]
    fn writes_do_not_wait_for_responses_from_distant_stores() {
        assert_eq!(simulate_waits(4), (2, 2), "stores side by side: two, as full as can be");
        for far_ms in [20, 80, 300] {
            let (longest, peak) = simulate_waits(far_ms);
            assert!(longest <= 5, "{far_ms} ms apart, {longest} ms waited");
            assert!(peak <= MAX_IN_FLIGHT);
        }
        assert!(!may_begin(MAX_IN_FLIGHT, Duration::from_secs(1)));
    }
}
