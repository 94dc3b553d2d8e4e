//! Makes one attempt of a job. Those for another store share messages, which the shard's [owner](super::owner) starts.
//!
//! A message has one reply, so a job that may be slow or has a large result gets a message of its own.

use super::forward::LeaderForm;
use super::limits::{SHARED_BYTES, recheck_interval};
use super::owner::Item;
use crate::Redis;
use prost::Message;
use rdb_diagnostics::timeline::{self, Phase, Phases, Timing};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_proto::raft::{self, JobOutcome, RunJobs, peer_request, peer_response};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Mode;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A job that waits for the next message to the leader.
pub(super) struct Unsent {
    job: raft::Job,
    since: Instant,
    timeout: Duration,
    answer: oneshot::Sender<Result<JobOutcome, Error>>,
}

impl Unsent {
    pub(super) fn is_abandoned(&self) -> bool {
        self.answer.is_closed()
    }

    pub(super) fn bytes(&self) -> usize {
        self.job.encoded_len()
    }
}

impl Redis {
    /// Makes one attempt.
    pub(super) async fn send_job(
        self: &Arc<Self>,
        shard: &ShardRef,
        form: &LeaderForm,
        timeout: Duration,
    ) -> Result<Answer, Error> {
        let interval = recheck_interval(Arc::strong_count(&self.jobs.requests));
        if let Some(deposed) = self.store.leadership(shard, Instant::now() + timeout, interval) {
            let _in_flight = self.jobs.requests.clone();
            return tokio::select! {
                biased;
                outcome = self.run_own_job(shard, Mode::Strong, form).during(Phase::Unanswered) => {
                    answer_of(Some(outcome?), Phase::Replication)
                }
                error = deposed => Err(error),
            };
        }
        let job = form.to_wire();
        if form.is_unshared || job.is_long || job.waiter != 0 || form.bytes() > SHARED_BYTES {
            let mut outcomes = Box::pin(self.send_jobs(shard, vec![job], false, timeout))
                .during(Phase::Unanswered)
                .await?;
            return answer_of(outcomes.pop(), Phase::Replication);
        }
        let (answer, answered) = oneshot::channel();
        self.enqueue(shard, Item::Unsent(Unsent { job, since: Instant::now(), timeout, answer }));
        let answered = tokio::time::timeout(timeout, answered).during(Phase::Unanswered).await;
        let outcome =
            answered.ok().and_then(Result::ok).ok_or_else(rdb_request::retry::no_answer)??;
        answer_of(Some(outcome), Phase::Replication)
    }

    /// Makes one attempt in the batches of the replica that serves an eventual namespace.
    pub(super) async fn run_eventual_job(
        self: &Arc<Self>,
        shard: &ShardRef,
        form: &LeaderForm,
        timeout: Duration,
    ) -> Result<Answer, Error> {
        if self.store.map().is_remote(shard) {
            let jobs = RunJobs {
                namespace: shard.to_wire(),
                jobs: vec![form.to_wire()],
                is_shared: false,
            };
            let reply = self
                .store
                .forward(shard, Request::EventualJobs(jobs), Instant::now() + timeout)
                .await?;
            return answer_of(
                super::errors::decode::<raft::RunJobsReply>(reply.await?)?.outcomes.pop(),
                Phase::Disk,
            );
        }
        // A batch runs until the latest deadline of its jobs.
        let running = self.run_own_job(shard, Mode::Eventual, form).during(Phase::Unanswered);
        let outcome = tokio::time::timeout(timeout, running)
            .await
            .map_err(|_| rdb_request::retry::timed_out())??;
        answer_of(Some(outcome), Phase::Disk)
    }

    pub(super) async fn send_message(self: Arc<Self>, shard: ShardRef, unsent: Vec<Unsent>) {
        let timeout = unsent.iter().map(|it| it.timeout).max().unwrap_or_default();
        let split = |Unsent { mut job, since, answer, .. }| {
            job.timeout_ms = job.timeout_ms.saturating_sub(since.elapsed().as_millis() as u64);
            (job, answer)
        };
        let (jobs, callers): (Vec<_>, Vec<_>) = unsent.into_iter().map(split).unzip();
        let answers = match self.send_jobs(&shard, jobs, true, timeout).await {
            Ok(answers) => answers.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error); callers.len()],
        };
        for (caller, answer) in callers.into_iter().zip(answers) {
            let _ = caller.send(answer); // it may have disconnected
        }
    }

    async fn send_jobs(
        self: &Arc<Self>,
        shard: &ShardRef,
        jobs: Vec<raft::Job>,
        is_shared: bool,
        timeout: Duration,
    ) -> Result<Vec<JobOutcome>, Error> {
        let request =
            peer_request::Body::RunJobs(RunJobs { namespace: shard.to_wire(), jobs, is_shared });
        let peer_response::Body::RunJobs(reply) = self.ask_leader(shard, request, timeout).await?
        else {
            return Err(super::errors::unexpected());
        };
        Ok(reply.outcomes)
    }
}

/// Takes a job's answer. The part of its wait that the executor does not report belongs to `commit`.
fn answer_of(outcome: Option<JobOutcome>, commit: Phase) -> Result<Answer, Error> {
    let JobOutcome { outcome, queue_us, execution_us } = outcome.unwrap_or_default();
    let parts = Phases::default().with(Phase::Queue, queue_us).with(Phase::Execution, execution_us);
    timeline::divide(Phase::Unanswered, parts, commit);
    outcome.ok_or_else(super::errors::unexpected)
}
