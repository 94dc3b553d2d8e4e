//! Queues jobs for their namespace's next batch: on the leader if it is strong, and otherwise on their own store.
//!
//! A job that runs alone claims the keys that it names, so that batches on those keys cannot starve it.
//!
//! # Invariants
//!
//! - A job in a shared message never waits for a claim or for a turn, because the message has one reply.
//! - A namespace has one batch at a time.

use super::Job;
use super::batch::Batch;
use super::limits::BATCH_JOBS;
use super::local::too_contended;
use crate::Redis;
use crate::store::Pending;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use rdb_diagnostics::timeline::{self, Phase, Phases, Responder, Timing};
use rdb_proto::raft::job::Placement;
use rdb_proto::raft::job_outcome::{Moved, Outcome as Answer};
use rdb_proto::raft::{self, JobOutcome, RunJobs, RunJobsReply};
use rdb_request::access::Principal;
use rdb_request::admission::AdmissionLimiter;
use rdb_request::claims::Claims;
use rdb_request::client_buffers::SMALL_BYTES;
use rdb_request::context::MAX_TIMEOUT;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, NamespaceId, StoreId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The most jobs that are queued or running.
const MAX_JOBS: usize = 1 << 16;

pub(super) struct Executor {
    /// A task serves each.
    queues: Mutex<BTreeMap<ShardRef, VecDeque<Queued>>>,
    pub(super) claims: Claims,
    load: AdmissionLimiter,
}

impl Default for Executor {
    fn default() -> Executor {
        let load = AdmissionLimiter::new(MAX_JOBS);
        Executor { queues: Mutex::default(), claims: Claims::default(), load }
    }
}

/// A job that has been accepted.
pub(super) struct Work {
    pub(super) job: Job,
    pub(super) shard: ShardRef,
    /// The mode for which it was sent to this store. It does not run in the other.
    pub(super) mode: Mode,
    pub(super) id: Bytes,
    pub(super) caller: Principal,
    pub(super) is_resent: bool,
    pub(super) placement: Placement,
    pub(super) deadline: Instant,
}

pub(super) struct Queued {
    pub(super) work: Arc<Work>,
    answer: Responder<Answer>,
}

impl Queued {
    pub(super) fn is_abandoned(&self) -> bool {
        self.answer.is_closed()
    }

    /// Starts a phase of the job. Its store counts the time outside the queue and the evaluation as that of the commit.
    pub(super) fn enter(&mut self, phase: Phase, now: Instant) {
        self.answer.progress.enter(phase, now);
    }

    pub(super) fn answer(self, answer: Answer) {
        let _ = self.answer.send(answer); // its store may have stopped waiting
    }
}

pub(super) fn failed(error: &Error) -> Answer {
    Answer::Error(error.to_wire())
}

pub(super) fn moved(placement: Placement, result_bytes: usize) -> Answer {
    Answer::Moved(Moved { placement: placement.into(), result_bytes: result_bytes as u64 })
}

impl Work {
    fn decode(shard: &ShardRef, mode: Mode, sent: raft::Job) -> Result<Work, Error> {
        let placement = sent.placement();
        let job = Job {
            watched: sent.watched.into_iter().map(|it| (it.key, it.mark)).collect(),
            may_block: sent.may_block,
            waiter: sent.waiter,
            ..Job::parse(sent.commands.into_iter().map(|it| it.arguments).collect())?
        };
        Ok(Work {
            job,
            shard: shard.clone(),
            mode,
            id: sent.id,
            caller: sent.caller.map_or(Principal::Unrestricted, Principal::of),
            is_resent: sent.is_resent,
            placement,
            deadline: Instant::now() + Duration::from_millis(sent.timeout_ms).min(MAX_TIMEOUT),
        })
    }
}

impl Redis {
    /// Runs jobs in the batches of this store. They fail if the namespace is in another mode.
    pub fn receive_jobs<'a>(
        self: &'a Arc<Self>,
        from: StoreId,
        mode: Mode,
        request: RunJobs,
    ) -> Pending<'a, RunJobsReply> {
        Box::pin(async move {
            let bytes = request.encoded_len();
            let shard = &ShardRef::from_wire(&request.namespace);
            let id = NamespaceId(self.namespace_id(shard));
            let _permit = self.jobs.executor.load.take_for(id, request.jobs.len(), bytes)?;
            let mut charge = (bytes > SMALL_BYTES).then(|| self.buffers.open().charge(0));
            if let Some(charge) = &mut charge {
                charge.reserve(bytes).map_err(|error| error.outcome(Outcome::NotApplied))?;
            }
            let run = |job| async move {
                let (answer, phases) = match Work::decode(shard, mode, job) {
                    Ok(work) => self.run_work(from, work).await,
                    // A newer store may know more commands.
                    Err(_) => (moved(Placement::Local, 0), Phases::default()),
                };
                JobOutcome {
                    outcome: Some(answer),
                    queue_us: phases.micros(Phase::Queue),
                    execution_us: phases.micros(Phase::Execution),
                }
            };
            let outcomes = join_all(request.jobs.into_iter().map(run)).await;
            if outcomes
                .iter()
                .any(|it| matches!(&it.outcome, Some(Answer::Result(it)) if it.sent_messages > 0))
            {
                self.hub.flush().await;
            }
            Ok(RunJobsReply { outcomes })
        })
    }

    async fn run_work(self: &Arc<Self>, from: StoreId, work: Work) -> (Answer, Phases) {
        let (answer, answered) = timeline::channel();
        let (is_alone, waiter) = (work.placement == Placement::Alone, work.job.waiter);
        let namespace = self.namespace_id(&work.shard);
        let claim = self.jobs.executor.claims.add(namespace, work.job.keys(), is_alone);
        if !claim.is_granted() {
            if work.placement == Placement::Shared {
                return (moved(Placement::Separate, 0), Phases::default());
            }
            if timeout_at(self.last_start(work.deadline), claim.granted())
                .during(Phase::Queue)
                .await
                .is_err()
            {
                // All of its time was spent here.
                return (failed(&too_contended()), Phases::default().with(Phase::Queue, u32::MAX));
            }
        }
        let work = Arc::new(work);
        let queued = Queued { work: work.clone(), answer };
        if is_alone {
            Batch::new(self, vec![queued], Some(claim)).run().await;
        } else if waiter == 0 {
            self.enqueue(queued);
        } else {
            self.take_turn((from, waiter), queued);
        }
        let unanswered = || (failed(&rdb_request::retry::no_answer()), Phases::default());
        let (answer, phases) = answered.receive_with_phases().await.unwrap_or_else(unanswered);
        if waiter != 0 && matches!(&answer, Answer::Result(result) if result.blocked.is_none()) {
            self.end_turn(&work.shard, (from, waiter));
        }
        (answer, phases)
    }

    /// Returns 0 for an unknown namespace.
    pub(super) fn namespace_id(&self, shard: &ShardRef) -> u32 {
        self.store.namespace(shard).map_or(0, |row| row.id)
    }

    pub(super) fn enqueue(self: &Arc<Self>, queued: Queued) {
        let mut queues = self.jobs.executor.queues.lock();
        match queues.entry(queued.work.shard.clone()) {
            Entry::Occupied(queue) => queue.into_mut().push_back(queued),
            Entry::Vacant(queue) => {
                self.tasks.spawn(self.clone().run_batches(queue.key().clone()));
                queue.insert([queued].into());
            }
        }
    }

    async fn run_batches(self: Arc<Self>, shard: ShardRef) {
        let mut unreached = Vec::new();
        loop {
            // A commit costs as much as many jobs. Let those that have already arrived join this one.
            tokio::task::yield_now().await;
            let Some(jobs) = self.jobs.executor.next_batch(&shard, unreached) else {
                return;
            };
            unreached = Batch::new(&self, jobs, None).run().await;
        }
    }
}

impl Executor {
    /// Extends `jobs` from the queue, or removes the queue if there are none.
    fn next_batch(&self, shard: &ShardRef, mut jobs: Vec<Queued>) -> Option<Vec<Queued>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(shard)?;
        // Two attempts of one job must not share a commit.
        let mut ids: BTreeSet<Bytes> = jobs.iter().map(|queued| queued.work.id.clone()).collect();
        while jobs.len() < BATCH_JOBS
            && queue.front().is_some_and(|next| ids.insert(next.work.id.clone()))
        {
            jobs.extend(queue.pop_front());
        }
        if jobs.is_empty() {
            queues.remove(shard);
            return None;
        }
        Some(jobs)
    }
}
