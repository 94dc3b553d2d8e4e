//! Sends a job to the leader, and again as [`next_step`] decides. In an eventual namespace, the replica that serves
//! this store's clients stands in for the leader.
//!
//! Admission, the rate quota, metrics and the audit log stay on this store. The leader sends back a job that it would
//! deny, so that the denial happens here.
//!
//! Invariant: every attempt has the same id, and a job is reported as not applied only if no attempt can have been.

use super::client::Client;
use super::job::{Done, Job};
use super::limits::{BATCH_BYTES, LARGE_JOB_TIMEOUTS, MAX_JOB_BYTES};
use crate::Redis;
use bytes::Bytes;
use rdb_diagnostics::timeline::{self, Phase, Timing};
use rdb_proto::raft::job::Watched;
use rdb_proto::raft::job_outcome::{Outcome as Answer, Size};
use rdb_proto::raft::{self, Arguments};
use rdb_redis::command::{Command, Handler};
use rdb_request::access::Principal;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::Caller;
use rdb_request::locate::is_out_of_range;
use rdb_request::operation::Operation;
use rdb_request::retry::{Attempt, Backoff, Earlier, Effect, Policy, Source, Step, next_step};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long after a job's deadline the leader's own answer is still awaited.
pub(super) const ANSWER_GRACE: Duration = Duration::from_millis(500);

/// A job as the leader gets it.
pub(super) struct LeaderForm {
    /// Each script is called by its digest.
    pub(super) parsed: Arc<Job>,
    /// The fields that change between attempts.
    pub(super) job: raft::Job,
    pub(super) caller: Principal,
    /// The source of each script, by the position of its command.
    sources: Vec<(usize, Bytes)>,
    /// Decides the shard.
    key: Bytes,
    turn_in: Option<ShardRef>,
    is_bound_to_shard: bool,
    /// Whether the leader has asked for a message of its own.
    pub(super) is_unshared: bool,
    /// Added to the client's deadline, once the job has turned out to be large.
    extra_time: Duration,
}

/// Whether the command gives the same reply on any store.
fn is_portable(command: &Command) -> bool {
    match command.handler {
        // A command travels by its name.
        Handler::Data(_) | Handler::Whole(_) => {
            rdb_redis::table::named(command.name.as_bytes()).is_some()
        }
        _ => matches!(command.name, "echo" | "ping" | "time" | "unwatch"),
    }
}

/// Attributes the wait for a failed attempt to its cause, and returns the phase of the pause that follows.
fn attribute_wait(error: &Error, is_eventual: bool) -> Phase {
    match error.reason {
        Reason::NotLeader | Reason::NotReady | Reason::NoQuorum | Reason::OutcomeUnknown
            if !is_eventual =>
        {
            timeline::reassign(Phase::Unanswered, Phase::Leader);
            Phase::Leader
        }
        Reason::ModeChanged | Reason::ModeSwitching => Phase::Switch,
        _ => Phase::Retry,
    }
}

/// Makes a command name its script by digest, or by source.
fn set_script(job: &mut Arc<Job>, at: usize, (from, to): (&str, &str), script: Bytes) {
    let (command, args) = &mut Arc::make_mut(job).commands[at];
    *command =
        rdb_redis::table::named(command.name.replace(from, to).as_bytes()).unwrap_or(command);
    (args[0], args[1]) = (command.name.into(), script);
}

impl LeaderForm {
    /// Returns `None` if a script is unknown or invalid. Running the job locally then gives the error.
    fn of(client: &Client, job: &Arc<Job>) -> Option<LeaderForm> {
        let (mut parsed, mut sources) = (job.clone(), Vec::new());
        for (at, (command, args)) in job.commands.iter().enumerate() {
            if command.name.starts_with("evalsha") {
                sources.push((at, client.server.scripts().find(&args[1])?));
            } else if command.is_script() {
                set_script(
                    &mut parsed,
                    at,
                    ("eval", "evalsha"),
                    client.load_script(&args[1])?.into(),
                );
                sources.push((at, args[1].clone()));
            }
        }
        Some(LeaderForm {
            parsed,
            job: raft::Job { waiter: job.waiter, ..raft::Job::default() },
            caller: Principal::Unrestricted,
            sources,
            key: job.first_key().unwrap_or_default(),
            turn_in: job.turn_in.clone(),
            is_bound_to_shard: job.is_optional && !client.shard.is_whole(),
            is_unshared: false,
            extra_time: Duration::ZERO,
        })
    }

    fn earlier(&self) -> Earlier {
        if self.job.is_resent { Earlier::Unanswered } else { Earlier::NotApplied }
    }

    fn attempt(&self, is_eventual: bool) -> Attempt {
        Attempt {
            // Only a strong commit records the job's id.
            effect: Effect { writes: true, is_single_use: is_eventual, is_for_one_epoch: false },
            source: match self.job.waiter {
                0 if self.job.follows.is_empty() => Source::Batch,
                0 => Source::Linked,
                _ => Source::Turn,
            },
            earlier: self.earlier(),
            // After a split, the keys of a merged pipeline may be in several shards.
            follows_key: !self.is_bound_to_shard,
            is_superseded: false,
        }
    }

    fn attach_sources(&mut self) {
        for (at, source) in self.sources.drain(..) {
            set_script(&mut self.parsed, at, ("evalsha", "eval"), source);
        }
    }

    /// The job for another store.
    pub(super) fn to_wire(&self) -> raft::Job {
        let Job { commands, watched, may_block, .. } = &*self.parsed;
        raft::Job {
            commands: commands
                .iter()
                .map(|(_, args)| Arguments { arguments: args.clone() })
                .collect(),
            watched: watched
                .iter()
                .map(|(key, mark)| Watched { key: key.clone(), mark: *mark })
                .collect(),
            may_block: *may_block,
            is_monitored: self.parsed.is_monitored,
            is_tracked: self.parsed.is_tracked,
            database: self.parsed.database,
            writer: self.parsed.writer,
            is_single: !self.parsed.is_transaction,
            is_linked: self.parsed.is_linked,
            caller: self.caller.to_wire(),
            ..self.job.clone()
        }
    }

    /// An upper bound on the size of the commands and watched keys in a message.
    pub(super) fn bytes(&self) -> usize {
        let arguments =
            self.parsed.commands.iter().flat_map(|(_, args)| args).map(|it| it.len() + 8);
        arguments.chain(self.parsed.watched.keys().map(|it| it.len() + 64)).sum()
    }
}

impl Redis {
    /// Returns `None` if the job runs by itself on this store.
    pub(super) fn leader_form(&self, client: &Client, job: &Arc<Job>) -> Option<LeaderForm> {
        let commands = || job.commands.iter().map(|(command, _)| *command);
        if !(job.may_write() || job.is_linked) || !commands().all(is_portable) {
            return None;
        }
        self.store.namespace(&client.shard)?;
        LeaderForm::of(client, job)
    }

    pub(super) async fn forward(
        self: &Arc<Self>,
        client: &Client,
        job: Arc<Job>,
        mut form: LeaderForm,
    ) -> Result<Done, Error> {
        (form.job.id, form.job.follows) = match &client.link {
            Some(link) => (link.id.clone(), link.follows.clone()),
            None => (self.store.new_request_id(), Bytes::new()),
        };
        let started = Instant::now();
        let (asked, earlier) = (self.ask_until_known(client, &mut form).await, form.earlier());
        let result = match asked.transpose() {
            Some(Err(error)) if is_out_of_range(&error) => Err(error),
            Some(result) => {
                self.store.count_job(
                    client.shard.name(),
                    started,
                    result.as_ref().map(|it| it.has_written),
                );
                result
            }
            None => {
                client.await_turn().await;
                let mut client = client.clone();
                let deadline = client.context.deadline.filter(|_| job.waiter == 0);
                client.context.deadline = deadline.map(|it| it + form.extra_time);
                let sent_as = form.job.is_resent.then_some(form.job.id);
                Box::pin(self.run_alone(&client, job, sent_as)).await
            }
        };
        result.map_err(|error| earlier.conclude(error))
    }

    /// Gives a Redis client's large job more time, once, and returns that time. Other callers choose their own deadline.
    fn extend(&self, client: &Client, form: &mut LeaderForm) -> Duration {
        if client.context.caller != Caller::Resp {
            return Duration::ZERO;
        }
        let extra = (LARGE_JOB_TIMEOUTS - 1) * self.store.settings().request_timeout;
        extra.saturating_sub(std::mem::replace(&mut form.extra_time, extra))
    }

    /// Returns `None` if the job must run on this store.
    async fn ask_until_known(
        self: &Arc<Self>,
        client: &Client,
        form: &mut LeaderForm,
    ) -> Result<Option<Done>, Error> {
        let Client { context, shard, reservation, .. } = client;
        let demand = Demand::command(shard.name()).counted();
        let Admitted { caller, policy, .. } = self.store.admit(context, demand).await?;
        let mut deadline = policy.deadline;
        form.caller = caller.clone();
        // An attempt among short jobs would only make it travel twice.
        let is_large = form.bytes() > BATCH_BYTES;
        form.job.is_long = is_large;
        if is_large {
            deadline += self.extend(client, form);
        }
        let (mut backoff, mut is_declined) = (Backoff::until(deadline), false);
        loop {
            // In another shard, a waiter would pass those that are queued there.
            let turn_in = form.turn_in.clone().filter(|_| !form.job.is_resent);
            let shard = &turn_in.unwrap_or_else(|| self.store.map().shard_for(shard, &form.key));
            form.parsed.check_group(self, client, shard)?;
            if is_declined || form.bytes() > MAX_JOB_BYTES {
                return Ok(None);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            form.job.timeout_ms = left.as_millis() as u64;
            let grace = match form.job.is_long {
                true => ANSWER_GRACE + self.store.settings().script_timeout,
                false => ANSWER_GRACE,
            };
            // An earlier attempt may have used some of the grace.
            let timeout = (deadline + grace).saturating_duration_since(Instant::now());
            let is_eventual = self.store.is_eventual(shard);
            if let Some(link) = client.link.as_ref().filter(|_| form.job.is_resent) {
                link.resends.notify_one();
            }
            let answer = match is_eventual {
                // A batch here would neither find an earlier attempt or job, nor take a turn.
                true if form.job.is_resent || form.job.waiter != 0 || client.link.is_some() => {
                    return Ok(None);
                }
                true => self.run_eventual_job(shard, form, timeout).await,
                false => self.send_job(shard, form, timeout).await,
            };
            let error = match answer {
                Ok(Answer::Result(result)) => return Done::from_wire(context, result).map(Some),
                Ok(Answer::NeedsScripts(_)) if !form.sources.is_empty() => {
                    form.attach_sources();
                    continue;
                }
                Ok(
                    answer @ (Answer::Long(size) | Answer::Unshared(size) | Answer::Declined(size)),
                ) => {
                    match answer {
                        Answer::Long(_) => form.job.is_long = true,
                        Answer::Unshared(_) => form.is_unshared = true,
                        _ => is_declined = true,
                    }
                    let Size { result_bytes, is_large } = size;
                    if is_large {
                        deadline += self.extend(client, form);
                        backoff = Backoff::until(deadline);
                    }
                    if let Err(error) = reservation.cover(result_bytes as usize) {
                        Box::pin(reservation.recover(error, self.last_start(deadline))).await?;
                    }
                    continue;
                }
                Ok(Answer::NeedsScripts(_)) => super::errors::unexpected(),
                Ok(Answer::Error(error)) => Error::from_wire(error),
                Err(error) => error,
            };
            let link = client.link.as_ref().filter(|_| !form.job.follows.is_empty());
            // The namespace was deleted, so it reads as empty.
            if error.reason == Reason::NamespaceNotFound && !error.is_unknown() && link.is_none() {
                return Ok(None);
            }
            let pause = attribute_wait(&error, is_eventual);
            let policy = Policy::persistent(self.last_start(deadline));
            let step =
                next_step(policy, form.attempt(is_eventual), &error, &backoff, Instant::now());
            form.job.is_resent |= error.is_unknown();
            match (step, link) {
                (Step::Return, _) => return Err(error),
                (Step::FollowSplit, _) => {
                    self.store.map().follow_split(shard, error.clone(), deadline).await?;
                    // A blocked client first takes its place in the child's queue.
                    if form.job.waiter != 0 && !form.job.is_resent {
                        return Err(error);
                    }
                }
                (Step::Hold, _) => {
                    // The read barrier brings the switch to this replica. If it fails, the next attempt shows why.
                    drop(self.store.leader_snapshot(shard, true, deadline).await);
                    if self.store.is_eventual(shard) == is_eventual {
                        backoff.wait_as(Phase::Switch).await;
                    }
                }
                (Step::Wait, Some(link)) => {
                    // Following the previous job at once saves a round trip for each job in flight.
                    tokio::select! {
                        biased;
                        () = link.turn.cancelled().during(Phase::Queue) => form.job.follows.clear(),
                        () = link.previous_resends.notified() => {}
                    }
                    if Instant::now() >= policy.deadline {
                        return Err(error);
                    }
                }
                (Step::Repeat | Step::Wait | Step::ChangeReplica, _) => {
                    if form.job.waiter != 0 && form.job.is_resent {
                        self.access.recheck(context, Operation::UseNamespace, &caller)?;
                        deadline = self.default_deadline();
                    }
                    backoff.wait_as(pause).await;
                }
            }
        }
    }
}
