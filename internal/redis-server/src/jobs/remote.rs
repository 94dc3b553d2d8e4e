//! Runs a job by itself, as [`super::local`] does, on another store: one that has a replica, or after a conflict the leader.
//!
//! The job travels with its caller's grants and its scripts. Admission, the rate quota, metrics and the audit log stay
//! on the client's store.
//!
//! Invariant: a job that may write is sent again only if it was certainly not applied, or if its commit records its id.

use super::client::Client;
use super::errors::is_contended;
use super::forward::ANSWER_GRACE;
use super::job::{Done, Job};
use super::load;
use crate::Redis;
use crate::store::Pending;
use bytes::Bytes;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::forward::{LocalJob, Request};
use rdb_proto::raft::job::Watched;
use rdb_proto::raft::{self, Arguments, JobResult};
use rdb_redis::command::Command;
use rdb_redis::commands::keys::across;
use rdb_redis::elements::{EDIT, EDIT_KEY};
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_request::access::Principal;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::{MAX_TIMEOUT, RequestContext};
use rdb_request::locate::{at_key, try_here};
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The commands that are in no table, because clients cannot call them.
static INTERNAL: [&Command; 5] = [&load::LOAD, &EDIT, &EDIT_KEY, &across::READ, &across::WRITE];

/// The arguments with which a command gives the same reply on a store that has other scripts. `sent` has the digests of the
/// scripts that earlier commands load there.
fn portable_arguments(
    client: &Client,
    command: &Command,
    args: &Args,
    sent: &mut BTreeSet<Bytes>,
) -> Arguments {
    let (scripts, mut arguments) = (client.server.scripts(), args.clone());
    arguments[0] = command.name.into();
    if command.name.starts_with("evalsha") {
        if sent.contains(&args[1]) {
            return Arguments { arguments };
        }
        // No store knows the empty digest.
        arguments[1] = Bytes::new();
        if let Some(source) = scripts.find(&args[1]) {
            sent.insert(args[1].clone());
            (arguments[0], arguments[1]) = (command.name.replace("evalsha", "eval").into(), source);
        }
    } else if command.is_script() {
        client.load_script(&args[1]);
    }
    Arguments { arguments }
}

impl Redis {
    /// `sent_as` is the job's id if the leader may have applied it, or may still.
    pub(super) async fn run_alone(
        self: &Arc<Self>,
        client: &Client,
        job: Arc<Job>,
        sent_as: Option<Bytes>,
    ) -> Result<Done, Error> {
        let (key, job, sent_as) = (job.first_key().unwrap_or_default(), &job, &sent_as);
        let run = |at: ShardRef| async move {
            if at == client.shard {
                return self.run_in_place(client, job, sent_as).await;
            }
            job.check_group(self, client, &at)?;
            Box::pin(self.run_in_place(&Client { shard: at, ..client.clone() }, job, sent_as)).await
        };
        at_key(self.store.map(), (&client.shard, &key), self.deadline_of(client), run).await
    }

    async fn run_in_place(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        sent_as: &Option<Bytes>,
    ) -> Result<Done, Error> {
        match self.run_at_replica(client, job, sent_as).await {
            Err(error) if self.has_left_early(client, job, &error) => {
                Box::pin(self.run_at_leader(client, job, sent_as.clone())).await
            }
            result => result,
        }
    }

    async fn run_at_replica(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        sent_as: &Option<Bytes>,
    ) -> Result<Done, Error> {
        let here = || self.run_here(client, job, sent_as.clone());
        if let Some(result) = try_here(self.store.map(), &client.shard, &here).await {
            return result;
        }
        let started = Instant::now();
        match Box::pin(self.run_remotely(client, job, sent_as.clone())).await {
            // A deleted namespace reads as empty.
            Err(error) if error.reason == Reason::NamespaceNotFound && !error.is_unknown() => {
                Box::pin(here()).await
            }
            Err(error) if rdb_request::locate::is_out_of_range(&error) => Err(error),
            result => {
                self.store.count_job(
                    client.shard.name(),
                    started,
                    result.as_ref().map(|it| it.has_written),
                );
                result
            }
        }
    }

    /// Whether a follower has given a job up so that it moves. That store may have become the leader since.
    fn has_left_early(&self, client: &Client, job: &Job, error: &Error) -> bool {
        is_contended(error) && self.may_run_again(client, job)
    }

    /// Runs a job where no other write can pass it. If the leader or the mode changes meanwhile, the job starts over here.
    async fn run_at_leader(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        sent_as: Option<Bytes>,
    ) -> Result<Done, Error> {
        let sent_as = sent_as.or_else(|| Some(self.store.new_request_id()));
        let (sent, mut doubt) = (Job { is_for_leader: true, ..Job::clone(job) }, None);
        let may_move = |error: &Error| self.has_left_early(client, job, error);
        let result = loop {
            match self.run_remotely(client, &sent, sent_as.clone()).await {
                // Without its kind, the error cannot send the job to another shard, where it would have no id.
                Err(error) if error.is_unknown() => doubt = Some(Error { kind: None, ..error }),
                Err(error) if error.is_transient() || error.reason == Reason::ModeChanged => {}
                // That store has lost its leadership.
                Err(error) if may_move(&error) => {}
                result => break result,
            }
            match self.run_at_replica(client, job, &sent_as).await {
                Err(error) if may_move(&error) => {}
                result => break result,
            }
        };
        result.map_err(|error| doubt.unwrap_or(error))
    }

    async fn run_here(
        self: &Arc<Self>,
        client: &Client,
        job: &Arc<Job>,
        sent_as: Option<Bytes>,
    ) -> Result<Done, Error> {
        let load_id = sent_as.clone().filter(|_| job.request_id.is_some());
        match (self.run_locally(client, job, sent_as).await, load_id) {
            (Err(error), Some(id)) => Box::pin(self.find_earlier_load(client, &id, error)).await,
            (result, _) => result,
        }
    }

    async fn run_remotely(
        &self,
        client: &Client,
        job: &Job,
        sent_as: Option<Bytes>,
    ) -> Result<Done, Error> {
        let Client { context, shard, reservation, .. } = client;
        let demand = Demand::command(shard.name()).counted();
        let Admitted { caller, policy, .. } = self.store.admit(context, demand).await?;
        let deadline = policy.deadline;
        let (commands, watched) = (job.commands.iter(), job.watched.iter());
        let may_write = commands.clone().any(|(command, _)| command.writes);
        let mut scripts = BTreeSet::new();
        let sent = raft::Job {
            is_resent: sent_as.is_some(),
            id: sent_as
                .or_else(|| may_write.then(|| self.store.new_request_id()))
                .unwrap_or_default(),
            commands: commands
                .map(|(it, args)| portable_arguments(client, it, args, &mut scripts))
                .collect(),
            watched: watched.map(|(key, mark)| Watched { key: key.clone(), mark: *mark }).collect(),
            caller: caller.to_wire(),
            timeout_ms: deadline.saturating_duration_since(Instant::now()).as_millis() as u64,
            may_block: job.may_block,
            is_monitored: job.is_monitored,
            is_tracked: job.is_tracked,
            database: job.database,
            writer: job.writer,
            waiter: job.waiter,
            ..raft::Job::default()
        };
        let (is_optional, request_id) = (job.is_optional, job.request_id.clone());
        let request =
            LocalJob { job: Some(sent), is_optional, request_id, is_for_leader: job.is_for_leader };
        let has_script = job.commands.iter().any(|(command, _)| command.is_script());
        let grace = if has_script { self.store.settings().script_timeout } else { Duration::ZERO };
        let until = deadline + ANSWER_GRACE + grace.min(MAX_TIMEOUT);
        let answer = self.store.forward(shard, Request::LocalJob(request), until).await.map_err(
            |error| {
                self.access.deny(context, caller.token(), &Operation::Txn.on(shard.name()), error)
            },
        )?;
        let result = answer.during(Phase::Forward).await.and_then(super::errors::decode);
        let done = Done::from_wire(
            context,
            result.map_err(|it| if may_write { it } else { it.without_outcome() })?,
        )?;
        if !done.has_written {
            self.access.recheck(context, Operation::Get, &caller)?;
            if let Err(error) =
                reservation.cover(done.replies.iter().flatten().map(Reply::size).sum())
            {
                reservation.recover(error, deadline).await?;
            }
        }
        Ok(done)
    }

    /// Runs another store's job on this store's replica.
    pub fn serve_job<'a>(
        self: &'a Arc<Self>,
        shard: &'a ShardRef,
        request: LocalJob,
        deadline: Instant,
    ) -> Pending<'a, JobResult> {
        Box::pin(async move {
            if request.is_for_leader && !self.store.is_eventual(shard) {
                self.store.check_leader(shard)?;
            }
            let sent = request.job.unwrap_or_default();
            let mut job = Job {
                owned: None,
                is_linked: false,
                turn_in: None,
                commands: Vec::with_capacity(sent.commands.len()),
                watched: sent.watched.into_iter().map(|it| (it.key, it.mark)).collect(),
                is_optional: request.is_optional,
                is_for_leader: request.is_for_leader,
                is_transaction: false,
                may_block: sent.may_block,
                is_monitored: sent.is_monitored,
                is_tracked: sent.is_tracked,
                database: sent.database,
                writer: sent.writer,
                waiter: sent.waiter,
                request_id: request.request_id,
            };
            for Arguments { arguments } in sent.commands {
                let is_named = |it: &&&Command| it.accepts(&arguments) && arguments[0] == it.name;
                match INTERNAL.iter().find(is_named) {
                    Some(command) => job.commands.push((command, arguments)),
                    None => job.commands.extend(Job::parse(vec![arguments])?.commands),
                }
            }
            let timeout = Duration::from_millis(sent.timeout_ms).min(MAX_TIMEOUT);
            let mut context = RequestContext::forwarded(deadline.min(Instant::now() + timeout))
                .with_positions(Arc::default());
            context.principal = sent.caller.map(Principal::of);
            let client = self.client_without_connection(&context, shard.clone());
            let done =
                self.run_here(&client, &Arc::new(job), sent.is_resent.then_some(sent.id)).await?;
            Ok(JobResult { positions: context.positions(), ..done.into_wire() })
        })
    }
}
