//! A job in the executor's queue, and the answers that it can get.

use super::job::Job;
use super::overlap::Dependencies;
use bytes::Bytes;
use rdb_diagnostics::timeline::{Phase, Responder};
use rdb_proto::raft;
use rdb_proto::raft::job_outcome::{Outcome as Answer, Size};
use rdb_request::access::Principal;
use rdb_request::context::MAX_TIMEOUT;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::{Mode, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A job that has been accepted.
pub(super) struct Work {
    pub(super) job: Arc<Job>,
    pub(super) shard: ShardRef,
    /// The mode for which it was sent to this store. It does not run in the other.
    pub(super) mode: Mode,
    pub(super) id: Bytes,
    pub(super) caller: Principal,
    pub(super) is_resent: bool,
    /// Unless it is empty, the id of a job that must be applied first.
    pub(super) follows: Bytes,
    /// The store that sent it.
    pub(super) from: StoreId,
    /// Whether it runs beside the owner.
    pub(super) is_long: bool,
    /// Whether other clients' jobs wait for the reply that has its answer.
    pub(super) is_shared: bool,
    pub(super) deadline: Instant,
}

pub(super) struct Queued {
    pub(super) work: Arc<Work>,
    pub(super) answer: Responder<Answer>,
    /// Its position among all jobs of its queue.
    pub(super) number: u64,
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

/// The size of a job that is sent back for another reason than its size or time.
pub(super) const SMALL: Size = Size { result_bytes: 0, is_large: false };

impl Work {
    pub(super) fn dependencies(&self) -> Dependencies<'_> {
        let job = &self.job;
        // These depend on more than the values of their keys.
        let must_wait =
            self.is_resent || job.may_block || job.is_tracked || !job.watched.is_empty();
        Dependencies {
            keys: job.keys(),
            id: &self.id,
            follows: &self.follows,
            may_run_ahead: !must_wait,
        }
    }

    pub(super) fn decode(
        from: StoreId,
        shard: &ShardRef,
        mode: Mode,
        is_shared: bool,
        sent: raft::Job,
    ) -> Result<Work, Error> {
        let job = Job {
            watched: sent.watched.into_iter().map(|it| (it.key, it.mark)).collect(),
            may_block: sent.may_block,
            is_monitored: sent.is_monitored,
            is_tracked: sent.is_tracked,
            database: sent.database,
            writer: sent.writer,
            waiter: sent.waiter,
            is_transaction: !sent.is_single,
            is_linked: sent.is_linked,
            ..Job::parse(sent.commands.into_iter().map(|it| it.arguments).collect())?
        };
        Ok(Work {
            job: Arc::new(job),
            shard: shard.clone(),
            mode,
            id: sent.id,
            caller: sent.caller.map_or(Principal::Unrestricted, Principal::of),
            is_resent: sent.is_resent,
            follows: sent.follows,
            from,
            is_long: sent.is_long,
            is_shared,
            deadline: Instant::now() + Duration::from_millis(sent.timeout_ms).min(MAX_TIMEOUT),
        })
    }
}
