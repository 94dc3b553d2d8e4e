//! Accepts the jobs that run on this store: on the leader if their namespace is strong, and otherwise on their own replica.
//!
//! A short job goes to its shard's [owner](super::owner). A long one runs beside it, and only the jobs on its keys wait.
//!
//! Invariant: a job in a shared message never waits for a long job or for a turn, because the message has one reply.

use super::batch::Batch;
use super::errors::too_contended;
use super::forward::LeaderForm;
use super::owner::Item;
use super::work::{Queued, SMALL, Work, failed};
use crate::Redis;
use crate::store::Pending;
use futures::future::join_all;
use prost::Message;
use rdb_diagnostics::timeline::{self, Phase, Phases};
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_proto::raft::{self, JobOutcome, RunJobs, RunJobsReply};
use rdb_request::admission::AdmissionPermit;
use rdb_request::client_buffers::{Charge, SMALL_BYTES};
use rdb_request::order::{Role, Scope, Ticket};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, NamespaceId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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
            let _admitted = self.admit_jobs(shard, request.jobs.len(), request.encoded_len())?;
            let is_shared = request.is_shared;
            let run = |job: raft::Job| async move {
                outcome_of(match Work::decode(from, shard, mode, is_shared, job) {
                    Ok(work) => self.run_work(work).await,
                    // The sender runs it itself, and reports what is wrong with it.
                    Err(_) => (Answer::Declined(SMALL), Phases::default()),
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
        let _admitted = self.admit_jobs(shard, 1, form.bytes())?;
        let work = Work {
            job: form.parsed.clone(),
            shard: shard.clone(),
            mode,
            id: form.job.id.clone(),
            caller: form.caller.clone(),
            is_resent: form.job.is_resent,
            follows: form.job.follows.clone(),
            from: self.store_id,
            is_long: form.job.is_long,
            is_shared: false,
            deadline: Instant::now() + Duration::from_millis(form.job.timeout_ms),
        };
        let outcome = outcome_of(self.run_work(work).await);
        self.await_messages(std::slice::from_ref(&outcome)).await;
        Ok(outcome)
    }

    fn admit_jobs(
        &self,
        shard: &ShardRef,
        count: usize,
        bytes: usize,
    ) -> Result<(AdmissionPermit, Option<Charge>), Error> {
        let namespace = self.store.namespace(shard).map_or(0, |row| row.id);
        let permit = self.jobs.limiter.take_for(NamespaceId(namespace), count, bytes)?;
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

    async fn run_work(self: &Arc<Self>, work: Work) -> (Answer, Phases) {
        self.fetch_cursors(&work.job, work.shard.name()).await;
        let (answer, answered) = timeline::channel();
        let (waiter, work) = (work.job.waiter, Arc::new(work));
        let queued = Queued { work: work.clone(), answer, number: 0 };
        let _ticket = match work.is_long {
            true => {
                self.tasks.enter(Box::pin(Batch::alone(self, queued).run())).await;
                None
            }
            false => self.pass_to_owner(queued).await,
        };
        let unanswered = || (failed(&rdb_request::retry::no_answer()), Phases::default());
        let (answer, phases) = answered.receive_with_phases().await.unwrap_or_else(unanswered);
        if waiter != 0 && matches!(&answer, Answer::Result(result) if result.blocked.is_none()) {
            self.end_turn(&work.shard, (work.from, waiter));
        }
        (answer, phases)
    }

    /// Waits for the long jobs on the keys of a short one, and queues it. Later long jobs wait for the result.
    async fn pass_to_owner(self: &Arc<Self>, mut queued: Queued) -> Option<Ticket> {
        let work = queued.work.clone();
        let ticket =
            self.store.take_ticket(&work.shard, Role::Job, Scope::of(work.job.named_keys()));
        if !ticket.is_due() {
            if work.is_shared {
                queued.answer(Answer::Unshared(SMALL));
                return None;
            }
            if !ticket.wait(self.last_start(work.deadline)).await {
                queued.enter(Phase::Other, Instant::now());
                queued.answer(failed(&too_contended()));
                return None;
            }
        }
        if work.job.waiter == 0 {
            self.enqueue(&work.shard, Item::Job(queued));
            return Some(ticket);
        }
        // The job of an earlier turn may have to wait for a long one, which must then not wait for this one.
        self.take_turn((work.from, work.job.waiter), queued).then_some(ticket)
    }
}
