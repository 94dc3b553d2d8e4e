//! Runs a job on this store's replica: on a snapshot, then as a commit that fails if anything it read has changed.
//!
//! A job that may write has [tickets](super::tickets). On a follower they order it only among this
//! store's writes, so after a conflict it [moves to the leader](super::remote).
//!
//! Invariant: a job is run again only if its commit was certainly not applied.

use super::client::Client;
use super::errors::{commit_succeeded, has_switched, is_outdated, panicked, too_contended};
use super::job::{self, Done, Job, Setting};
use super::limits::{is_recordable, protection};
use super::storage::{Form, JobBudget, commit_of, read_by};
use super::tickets::Tickets;
use crate::Redis;
use crate::store::Snapshot;
use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::JobRecord;
use rdb_redis::changes::Changes;
use rdb_redis::command::Command;
use rdb_redis::parse::Args;
use rdb_request::admitted::Demand;
use rdb_request::order::Scope;
use rdb_request::read_budget::evaluate_within_budget;
use rdb_request::write::{Write, no_op};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_runtime::tasks::threshold;
use rdb_types::Reason;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The backoff after a conflict is random, up to this duration per conflict so far.
const BACKOFF_STEP: Duration = Duration::from_millis(2);
/// A job with more arguments than this runs on a blocking thread.
const INLINE_ARGUMENTS: usize = 256;
/// So does a scan of a collection with a longer pattern. Matching can take its length times that of the members.
const INLINE_PATTERN_BYTES: usize = 16;
/// So does a `RESTORE` of a longer payload, which may be compressed.
const INLINE_PAYLOAD_BYTES: usize = 1 << 10;
/// How long after its deadline a read may still wait for other clients to take their replies.
const MAX_READ_WAIT: Duration = Duration::from_secs(60);

impl Job {
    /// Whether it can be slow without reading much.
    pub(super) fn may_be_slow(&self) -> bool {
        let arguments: usize = self.commands.iter().map(|(_, args)| args.len()).sum();
        let computes = |(command, args): &(&Command, Args)| match command.name {
            "hscan" | "sscan" | "zscan" => {
                args.iter().skip(3).any(|it| it.len() > INLINE_PATTERN_BYTES)
            }
            "restore" | "restore-asking" => args[3].len() > INLINE_PAYLOAD_BYTES,
            name => name == "lcs" || command.finds_keys_as_it_runs(),
        };
        arguments + self.watched.len() > threshold(INLINE_ARGUMENTS).max(8)
            || self.commands.iter().any(computes)
    }
}

impl Redis {
    /// `sent_as` is the job's id if the leader may have applied it, or may still.
    pub(super) async fn run_locally(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        sent_as: Option<Bytes>,
    ) -> Result<Done, Error> {
        let Client { context, shard, reservation, .. } = client;
        let (mut context, mut deadline) = (Cow::Borrowed(context), self.deadline_of(client));
        let read_limit = deadline + MAX_READ_WAIT;
        self.fetch_cursors(job, shard.name()).await;
        let (mut has_advanced_time, mut conflicts) = (false, 0);
        let mut rejection: Option<Error> = None;
        let (mut last_attempt, mut tickets) = (Duration::ZERO, Tickets::default());
        loop {
            if job.may_write() {
                Box::pin(tickets.take(self, (shard, job), deadline)).await?;
            }
            let began = Instant::now();
            let snapshot = self.store.snapshot(&context, shard, rejection.is_some()).await;
            // The command's own error has the remedy.
            let snapshot = snapshot.map_err(|error| {
                rejection.clone().filter(|_| error.reason == Reason::WrongMode).unwrap_or(error)
            })?;
            if let Some(id) = &sent_as
                && let Some(result) = job::recorded(&*snapshot, id)?
            {
                return Done::from_wire(&context, result);
            }
            if job.is_for_leader && !snapshot.is_strong() {
                return Err(has_switched());
            }
            // A strong commit has another request id, so the region would not recognize the retry.
            if let Some(id) = &job.request_id
                && snapshot.is_strong()
                && snapshot.was_applied_while_eventual(id)?
            {
                return Ok(Done::default());
            }
            let (snapshot, evaluated) = self.evaluate(client, job, snapshot, deadline).await?;
            let (mut done, mut changes) = match evaluated {
                // The router can tell an eventual namespace from one that is about to be strong.
                Err(error) if error.reason == Reason::WrongMode && rejection.is_none() => {
                    rejection = Some(error);
                    continue;
                }
                Err(error)
                    if !job.is_optional
                        && !job.may_write()
                        && !context.is_forwarded
                        && Instant::now() < read_limit =>
                {
                    drop(snapshot);
                    Box::pin(reservation.recover_within(
                        error,
                        self.last_start(deadline),
                        read_limit,
                    ))
                    .await?;
                    deadline = deadline.max(self.default_deadline());
                    context.to_mut().deadline = Some(deadline);
                    continue;
                }
                Err(error) if !job.is_optional => {
                    drop(snapshot);
                    tickets.release();
                    Box::pin(reservation.recover(error, self.last_start(deadline))).await?;
                    continue;
                }
                evaluated => evaluated?,
            };
            if changes.has_flushed {
                self.store
                    .admit(&context.for_commit(deadline), Demand::flush(shard.name()))
                    .await?;
            }
            let is_strong = snapshot.is_strong();
            if let Some(key) = changes.overdue.as_ref().filter(|_| !has_advanced_time && is_strong)
                && !snapshot.may_lag()
            {
                has_advanced_time = true;
                // An idle region expires keys up to 100 ms late, and Redis clients expect better. Any log entry advances
                // its time. If this fails, the key expires a little later.
                self.store
                    .write_in_epochs(&context, shard, vec![(Write::Txn(no_op(key)), 0)])
                    .await;
                continue;
            }
            let request_id = job.request_id.clone().filter(|_| !is_strong);
            if request_id.is_some() {
                changes.reads.clear();
            }
            self.set_arrival(&mut done);
            // A job that may run again is recorded even without writes, so that its other attempts cannot apply later.
            let is_recorded =
                sent_as.is_some() && job.request_id.is_none() && is_strong && snapshot.exists();
            if changes.writes.is_empty() && (!is_recorded || changes.reads.is_empty()) {
                return Ok(done);
            }
            let mut result = Bytes::new();
            if is_recorded && is_recordable(done.size(), changes.written_bytes()) {
                let wire = done.into_wire();
                (result, done) = (wire.encode_to_vec().into(), Done::from_wire(&context, wire)?);
            }
            let epoch = snapshot.epoch();
            self.pin_fields(&mut changes, is_strong, conflicts, last_attempt);
            let read = read_by(&changes);
            let write = commit_of(changes, Form::of(&*snapshot), Vec::new());
            let id = sent_as.as_ref().filter(|_| is_strong || request_id.is_some());
            drop(snapshot);
            // After a mode switch, the write gets `MODE_CHANGED`.
            let committed = match id {
                Some(id) => {
                    let records = vec![JobRecord { id: id.clone(), result }];
                    let commit = (epoch, request_id.unwrap_or_else(|| self.store.new_request_id()));
                    let context = context.for_commit(deadline);
                    self.store.commit_jobs(&context, shard, write, records, commit).await
                }
                None => self
                    .store
                    .write_in_epochs(&context, shard, vec![(write, epoch)])
                    .await
                    .remove(0),
            };
            let was_outdated = committed.as_ref().is_err_and(is_outdated);
            if commit_succeeded(committed)? {
                return Ok(done);
            }
            // A switch or a split is not contention, and the region has already waited for it.
            if was_outdated && Instant::now() < self.last_start(deadline) {
                continue;
            }
            self.jobs.repeated.fetch_add(1, Relaxed);
            (conflicts, last_attempt) = (conflicts + 1, began.elapsed());
            tickets.note_conflict(job, Scope { max_delay: protection(last_attempt), ..read });
            let pause = (BACKOFF_STEP * conflicts.min(10)).mul_f64(tasks::random().random());
            if job.is_optional
                || Instant::now() + pause >= self.last_start(deadline)
                || self.may_move_to_leader(client, job)
            {
                return Err(too_contended());
            }
            sleep(pause).during(Phase::Retry).await;
        }
    }

    /// Whether another store orders the shard's writes, and a job that has had a conflict may be sent there.
    fn may_move_to_leader(&self, client: &Client, job: &Job) -> bool {
        self.may_run_again(client, job) && self.store.check_leader(&client.shard).is_err()
    }

    /// Whether a strong job that has had a conflict has time for another attempt elsewhere.
    pub(super) fn may_run_again(&self, client: &Client, job: &Job) -> bool {
        !job.is_optional
            && Instant::now() < self.last_start(self.deadline_of(client))
            && !self.store.is_eventual(&client.shard)
    }

    async fn evaluate(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        snapshot: Box<dyn Snapshot>,
        deadline: Instant,
    ) -> Result<(Box<dyn Snapshot>, Result<(Done, Changes), Error>), Error> {
        let (server, reservation) = (client.server.clone(), client.reservation.clone());
        let (redis, may_be_slow, job) = (self.clone(), job.may_be_slow(), job.clone());
        let evaluate = move |snapshot: &dyn Snapshot| {
            let (budget, mut changes) =
                (&JobBudget(&reservation, snapshot.as_ref()), Changes::default());
            let setting = Setting { redis: &redis, server: &*server, snapshot, budget, deadline };
            job.evaluate(setting, &mut changes).map(|done| (done, changes))
        };
        if !may_be_slow {
            return evaluate_within_budget(snapshot, deadline, move |it| evaluate(&**it)).await;
        }
        let work = move || {
            let evaluated = evaluate(&*snapshot);
            (snapshot, evaluated)
        };
        let _permit = timeout_at(deadline, self.jobs.threads.acquire())
            .during(Phase::Queue)
            .await
            .map_err(|_| too_contended())?;
        tasks::blocking(work).during(Phase::Execution).await.map_err(panicked)
    }

    /// Keeps the fields that a job has read from expiring between all of its attempts.
    pub(super) fn pin_fields(
        &self,
        changes: &mut Changes,
        is_strong: bool,
        conflicts: u32,
        last_attempt: Duration,
    ) {
        if !changes.timed_keys.is_empty() && conflicts > u32::from(!is_strong) {
            changes.pin_ms = protection(last_attempt).as_millis() as u64;
        }
    }

    pub(super) fn deadline_of(&self, client: &Client) -> Instant {
        client.context.deadline.unwrap_or_else(|| self.default_deadline())
    }

    /// The last time to start another attempt. It needs time to finish, or its outcome would be unknown.
    pub(super) fn last_start(&self, deadline: Instant) -> Instant {
        let margin = self.store.settings().request_timeout / 10;
        deadline.checked_sub(margin).unwrap_or(deadline)
    }
}
