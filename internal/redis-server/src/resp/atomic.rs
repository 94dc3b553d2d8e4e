//! Submits a session's commands as a job, which [`crate::jobs`] runs atomically.

use super::failure::Outcome;
use super::session::Session;
use super::wait::Wait;
use crate::jobs::{Client, Done, Job, is_blocking};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use rdb_redis::command::Command;
use rdb_redis::parse::Args;
use rdb_redis::pubsub;
use rdb_redis::reply::Reply;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A command that must wait for its reply.
pub(super) enum Blocked {
    /// The result of a blocking command's first attempt.
    Job(Done),
    Copies(Wait),
}

impl Blocked {
    /// Resolves to `None` if the connection must close without a reply.
    pub(super) fn wait(
        self,
        session: &Session,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Option<Result<Reply, Error>>> {
        match self {
            Blocked::Job(first) => {
                session.shared.redis.clone().wait_and_repeat(client(session), first, stop).boxed()
            }
            Blocked::Copies(wait) => wait.run(stop).map(Some).boxed(),
        }
    }
}

/// The caller of a job that starts now.
pub(super) fn client(session: &Session) -> Client {
    Client {
        context: session.context(),
        shard: ShardRef::whole(&session.namespace),
        id: session.id,
        server: session.shared.clone(),
        reservation: session.reservation.clone(),
        link: None,
    }
}

/// Like [`client`], with the recency that `job` accepts.
fn client_of(session: &Session, job: &Job) -> Client {
    let mut client = client(session);
    if job.only_reads() {
        client.context.recency = session.recency();
    }
    client
}

/// The keys that a job may write.
#[derive(Default)]
pub(super) struct Writes {
    keys: Vec<Bytes>,
    is_any: bool,
    only_reads: bool,
    /// The time of the connection's tracker when the job started.
    started: u64,
}

/// Runs a job, and records the keys that it may have written.
async fn submit(session: &mut Session, mut job: Job) -> Result<Done, Error> {
    let writes = prepare(session, &mut job).await;
    let done = session.shared.redis.run_job(&client_of(session, &job), job).await;
    record(session, writes, &done);
    done
}

/// Like [`submit`], for jobs that run concurrently. Each may be bound to a shard.
pub(super) async fn submit_all(
    session: &mut Session,
    jobs: Vec<(Option<ShardRef>, Job)>,
) -> Vec<Result<Done, Error>> {
    let (redis, mut all_writes, mut runs) = (session.shared.redis.clone(), Vec::new(), Vec::new());
    for (shard, mut job) in jobs {
        all_writes.push(prepare(session, &mut job).await);
        let (redis, mut client) = (&redis, client_of(session, &job));
        client.shard = shard.unwrap_or(client.shard);
        let shared =
            std::mem::replace(&mut client.reservation, Arc::new(session.reservation.sibling()));
        runs.push(async move {
            let done = redis.run_job(&client, job).await;
            if done.is_ok() {
                shared.absorb(&client.reservation);
            }
            done
        });
    }
    let results = futures::future::join_all(runs).await;
    all_writes.into_iter().zip(&results).for_each(|(writes, done)| record(session, writes, done));
    results
}

/// Completes a job that is about to start.
pub(super) async fn prepare(session: &mut Session, job: &mut Job) -> Writes {
    // A namespace without a number is shown as database 0.
    let is_numbered =
        || session.database != 0 || session.shared.redis.is_database_of(b"0", &session.namespace);
    let has_script = job.commands.iter().any(|(it, _)| it.is_script() || it.is_fcall());
    job.database = (has_script && is_numbered()).then_some(session.database);
    if has_script && job.first_key().is_none() {
        job.owned = session.announced_shards().map(Box::new);
    }
    job.is_monitored = session.shared.redis.monitors.is_active();
    let mut writes = Writes { only_reads: job.only_reads(), ..Writes::default() };
    if let Some(tracking) = &session.tracking {
        (job.is_tracked, job.writer) = (tracking.is_wanted(), session.writer());
        writes.started = tracking.tracker.now(&session.namespace);
    }
    for (command, args) in job.commands.iter().filter(|(command, _)| command.writes) {
        let named = command.keys_of(args);
        // In a sharded namespace, a script stays in the group of the keys that it names.
        writes.is_any |= named.is_empty() && !pubsub::has(command);
        writes.keys.extend_from_slice(&named);
    }
    let redis = &session.shared.redis;
    let digests =
        job.commands.iter().filter(|it| it.0.name.starts_with("evalsha")).map(|it| &it.1[1]);
    let missing = Vec::from_iter(digests.filter(|it| redis.lacks_script(it)).cloned());
    if !missing.is_empty() {
        Box::pin(redis.fetch_scripts(missing)).await;
    }
    // The leader sends the job's messages, and they must not overtake the connection's earlier ones.
    if session.has_published
        && job.commands.iter().any(|(it, _)| it.is_script() || it.is_fcall() || pubsub::has(it))
        && !redis.store.is_eventual(&ShardRef::whole(&session.namespace))
    {
        Box::pin(redis.hub.flush()).await;
        session.has_published = false;
    }
    writes
}

/// Notes the effects of a job that has ended.
pub(super) fn record(session: &mut Session, writes: Writes, done: &Result<Done, Error>) {
    if !writes.only_reads {
        session.require_latest();
    }
    if done.as_ref().is_ok_and(|done| done.has_written) {
        writes.keys.iter().for_each(|key| {
            session.shared.redis.invalidate_early(&session.namespace, key, session.writer())
        });
    }
    if let Ok(Done { activity, .. }) = done {
        if let Some(tracking) = &session.tracking {
            tracking.tracker.add(&session.namespace, &activity.tracked, writes.started);
        }
        session.shared.redis.stats.count_lookups(activity.hits, activity.misses);
        session.calls.of_scripts.extend_from_slice(&activity.script_calls);
    }
    session.has_published |= done.as_ref().is_ok_and(|done| !done.published.is_empty());
    if done.as_ref().err().is_none_or(Error::is_unknown) {
        writes.keys.iter().for_each(|key| session.record_write(key));
        if writes.is_any {
            session.written.add_all(&session.namespace);
        }
    }
}

/// Returns the replies, or `None` if a watched key has changed.
pub(super) async fn run(session: &mut Session, job: Job) -> Outcome<Option<Vec<Reply>>> {
    Ok(submit(session, job).await?.replies)
}

/// Runs a command outside a transaction. If that sets [`Session::blocked`], the result is not its reply.
pub(super) async fn run_one(
    session: &mut Session,
    command: &'static Command,
    args: Args,
) -> Outcome {
    let job = Job { may_block: is_blocking(command), ..Job::of(vec![(command, args)]) };
    let done = submit(session, job).await?;
    if done.blocked.is_none() {
        return Ok(done.into_reply());
    }
    session.blocked = Some(Box::new(Blocked::Job(done)));
    Ok(Reply::Nil)
}
