//! Queues jobs for their namespace's next batch: on the leader if it is strong, and otherwise on their own store.
//!
//! A job that runs alone claims the keys that it names, so that batches on those keys cannot starve it.
//!
//! # Invariants
//!
//! - A job in a shared message never waits for a claim or for a turn, because the message has one reply.
//! - The jobs that name a key are evaluated in order, in one batch at a time.

use super::batch::Batch;
use super::errors::too_contended;
use super::forward::LeaderForm;
use super::layers::{Layer, LayerSlot};
use super::limits::BATCH_JOBS;
use super::overlap::{self, Busy};
use super::work::{Queued, Work, failed, moved};
use crate::Redis;
use crate::store::Pending;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use rdb_diagnostics::timeline::{self, Phase, Phases, Timing};
use rdb_proto::raft::job::Placement;
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_proto::raft::{self, JobOutcome, RunJobs, RunJobsReply};
use rdb_request::admission::{AdmissionLimiter, AdmissionPermit};
use rdb_request::claims::{Claims, Scope};
use rdb_request::client_buffers::{Charge, SMALL_BYTES};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, NamespaceId, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The most jobs that are queued or running.
const MAX_JOBS: usize = 1 << 16;

pub(super) struct Executor {
    /// A task serves each.
    queues: Mutex<BTreeMap<ShardRef, Queue>>,
    pub(super) claims: Claims,
    load: AdmissionLimiter,
}

struct Queue {
    /// In the order of their numbers.
    jobs: VecDeque<Queued>,
    last_number: u64,
    /// The earliest time for a batch to start beside others.
    overlaps_from: Instant,
}

/// A batch that has started.
struct Running {
    works: Vec<Arc<Work>>,
    layer: LayerSlot,
}

/// The jobs that may start, the layers that they may read, and the time to ask again.
type Next = (Vec<Queued>, Vec<Arc<Layer>>, Instant);

impl Default for Executor {
    fn default() -> Executor {
        let load = AdmissionLimiter::new(MAX_JOBS);
        Executor { queues: Mutex::default(), claims: Claims::default(), load }
    }
}

fn outcome_of((answer, phases): (Answer, Phases)) -> JobOutcome {
    JobOutcome {
        outcome: Some(answer),
        queue_us: phases.micros(Phase::Queue),
        execution_us: phases.micros(Phase::Execution),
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
            let shard = &ShardRef::from_wire(&request.namespace);
            let namespace = self.namespace_id(shard);
            let _admitted =
                self.admit_jobs(namespace, request.jobs.len(), request.encoded_len())?;
            let run = |job: raft::Job| async move {
                if job.hold.is_some() {
                    Box::pin(self.clone().serve_hold(shard.clone(), mode, job)).await;
                    return JobOutcome::default();
                }
                outcome_of(match Work::decode(from, shard, mode, job) {
                    Ok(work) => self.run_work(namespace, work).await,
                    // The sender runs it itself, and reports what is wrong with it.
                    Err(_) => (moved(Placement::Local, 0), Phases::default()),
                })
            };
            let outcomes = join_all(request.jobs.into_iter().map(run)).await;
            self.await_messages(&outcomes).await;
            Ok(RunJobsReply { outcomes })
        })
    }

    /// Like [`Redis::receive_jobs`], for a job of this store, which is parsed already.
    pub(super) async fn run_own_job(
        self: &Arc<Self>,
        shard: &ShardRef,
        mode: Mode,
        form: &LeaderForm,
    ) -> Result<JobOutcome, Error> {
        let namespace = self.namespace_id(shard);
        let _admitted = self.admit_jobs(namespace, 1, form.bytes())?;
        let work = Work {
            job: form.parsed.clone(),
            shard: shard.clone(),
            mode,
            id: form.job.id.clone(),
            caller: form.caller.clone(),
            is_resent: form.job.is_resent,
            follows: form.job.follows.clone(),
            from: self.store_id,
            placement: form.job.placement(),
            deadline: Instant::now() + Duration::from_millis(form.job.timeout_ms),
        };
        let outcome = outcome_of(self.run_work(namespace, work).await);
        self.await_messages(std::slice::from_ref(&outcome)).await;
        Ok(outcome)
    }

    fn admit_jobs(
        &self,
        namespace: u32,
        count: usize,
        bytes: usize,
    ) -> Result<(AdmissionPermit, Option<Charge>), Error> {
        let permit = self.jobs.executor.load.take_for(NamespaceId(namespace), count, bytes)?;
        let mut charge = (bytes > SMALL_BYTES).then(|| self.buffers.open().charge(0));
        if let Some(charge) = &mut charge {
            charge.reserve(bytes).map_err(|error| error.outcome(Outcome::NotApplied))?;
        }
        Ok((permit, charge))
    }

    /// Waits until the other stores have the messages that these jobs have published.
    async fn await_messages(&self, outcomes: &[JobOutcome]) {
        if outcomes
            .iter()
            .any(|it| matches!(&it.outcome, Some(Answer::Result(it)) if it.sent_messages > 0))
        {
            Box::pin(self.hub.flush()).await;
        }
    }

    async fn run_work(self: &Arc<Self>, namespace: u32, work: Work) -> (Answer, Phases) {
        self.fetch_cursors(&work.job, work.shard.name()).await;
        let (answer, answered) = timeline::channel();
        let (is_alone, waiter) = (work.placement == Placement::Alone, work.job.waiter);

        let claim = self.jobs.executor.claims.add(namespace, Scope::of(work.job.keys()), is_alone);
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
        let queued = Queued { work: work.clone(), answer, number: 0 };
        if is_alone {
            self.tasks.enter(Box::pin(Batch::new(self, vec![queued], Some(claim)).run())).await;
        } else if waiter == 0 {
            self.enqueue(queued);
        } else {
            self.take_turn((work.from, waiter), queued);
        }
        let unanswered = || (failed(&rdb_request::retry::no_answer()), Phases::default());
        let (answer, phases) = answered.receive_with_phases().await.unwrap_or_else(unanswered);
        if waiter != 0 && matches!(&answer, Answer::Result(result) if result.blocked.is_none()) {
            self.end_turn(&work.shard, (work.from, waiter));
        }
        (answer, phases)
    }

    /// Returns 0 for an unknown namespace.
    pub(super) fn namespace_id(&self, shard: &ShardRef) -> u32 {
        self.store.namespace(shard).map_or(0, |row| row.id)
    }

    pub(super) fn enqueue(self: &Arc<Self>, queued: Queued) {
        let mut queues = self.jobs.executor.queues.lock();
        let queue = queues.entry(queued.work.shard.clone()).or_insert_with_key(|shard| {
            self.tasks.spawn(self.clone().run_batches(shard.clone()));
            Queue { jobs: VecDeque::new(), last_number: 0, overlaps_from: Instant::now() }
        });
        queue.last_number += 1;
        queue.jobs.push_back(Queued { number: queue.last_number, ..queued });
    }

    async fn run_batches(self: Arc<Self>, shard: ShardRef) {
        let (mut batches, mut running, mut returned) =
            (FuturesUnordered::new(), BTreeMap::new(), Vec::new());
        for number in 0_u64.. {
            // A commit costs as much as many jobs. Let those that have already arrived join this one.
            tokio::task::yield_now().await;
            let Some((jobs, layers, next_at)) =
                self.jobs.executor.next_batch(&shard, std::mem::take(&mut returned), &running)
            else {
                return;
            };
            if !jobs.is_empty() {
                let works = jobs.iter().map(|it| it.work.clone()).collect();
                let layer = LayerSlot::default();
                let batch = Batch::new(&self, jobs, None).among(layers, layer.clone());
                running.insert(number, Running { works, layer });
                batches.push(batch.run().map(move |rest| (number, rest)));
            }
            if let Ok(Some((number, rest))) = timeout_at(next_at, batches.next()).await {
                running.remove(&number);
                returned = rest;
            }
        }
    }
}

impl Executor {
    /// Takes back the jobs that a batch has returned, and takes those that may start. Removes the queue if it is idle.
    fn next_batch(
        &self,
        shard: &ShardRef,
        returned: Vec<Queued>,
        running: &BTreeMap<u64, Running>,
    ) -> Option<Next> {
        let (mut queues, now) = (self.queues.lock(), Instant::now());
        let queue = queues.get_mut(shard)?;
        for queued in returned.into_iter().rev() {
            queue.jobs.insert(queue.jobs.partition_point(|it| it.number < queued.number), queued);
        }
        if queue.jobs.is_empty() && running.is_empty() {
            queues.remove(shard);
            return None;
        }
        if !running.is_empty() && now < queue.overlaps_from {
            return Some((Vec::new(), Vec::new(), queue.overlaps_from));
        }
        queue.overlaps_from = queue.overlaps_from.max(now + overlap::spacing());
        if queue.jobs.is_empty() || running.len() >= overlap::MAX_BATCHES {
            return Some((Vec::new(), Vec::new(), queue.overlaps_from));
        }
        let (mut busy, mut layers, mut ids) = (Busy::default(), Vec::new(), BTreeSet::new());
        for batch in running.values() {
            let layer = batch.layer.lock().clone();
            batch.works.iter().for_each(|work| busy.add(work.dependencies(), layer.is_some()));
            busy.add_keys(layer.iter().flat_map(|it| it.unknown_keys()));
            layers.extend(layer);
        }
        // Two attempts of one job must not share a commit.
        let count = queue
            .jobs
            .iter()
            .take(BATCH_JOBS)
            .take_while(|it| ids.insert(it.work.id.clone()))
            .count();
        let (jobs, passed): (Vec<_>, Vec<_>) = queue
            .jobs
            .drain(..count)
            .partition(|it| running.is_empty() || busy.admit(it.work.dependencies()));
        passed.into_iter().rev().for_each(|queued| queue.jobs.push_front(queued));
        Some((jobs, layers, queue.overlaps_from))
    }

    pub(super) fn note_conflict(&self, shard: &ShardRef) {
        if let Some(queue) = self.queues.lock().get_mut(shard) {
            queue.overlaps_from = Instant::now() + overlap::PAUSE;
        }
    }
}
