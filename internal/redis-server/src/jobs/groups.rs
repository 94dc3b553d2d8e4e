//! Keeps the jobs of a sharded namespace within one key group or slot, and runs the commands that may span several.

use super::client::Client;
use super::errors::too_contended;
use super::job::{Done, Job};
use crate::Redis;
use bytes::Bytes;
use futures::{StreamExt, stream};
use rand::seq::SliceRandom;
use rdb_diagnostics::timeline::keeping_label;
use rdb_redis::command::Command;
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_region::sharding::cross_group;
use rdb_request::locate::{is_out_of_range, other_shard};
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::Sharding;
use std::sync::Arc;

const JOB: &str = "a command, MULTI or script";
/// The keys of one command that are handled at a time.
const CONCURRENT_KEYS: usize = 64;
/// The same for a longer `DEL`, which needs no jobs.
const DELETED_KEYS: usize = 1024;

impl Job {
    /// The key that decides the job's shard.
    pub(crate) fn first_key(&self) -> Option<Bytes> {
        let named = || {
            self.commands.iter().find_map(|(command, args)| command.keys_of(args).first().cloned())
        };
        self.watched.keys().next().cloned().or_else(named)
    }

    /// Two keys that the job names, and that do not belong together, if there are any.
    pub(super) fn crossing(&self, sharding: Sharding) -> Option<(Bytes, Bytes)> {
        let first = self.first_key()?;
        let differs = |key: &&Bytes| !sharding.together(key, &first);
        let named = || {
            self.commands
                .iter()
                .find_map(|(command, args)| command.keys_of(args).iter().find(differs).cloned())
        };
        let other = self.watched.keys().find(differs).cloned().or_else(named)?;
        Some((first, other))
    }

    /// Checks an attempt in the shard `at`. The namespace may have become sharded since the last one.
    pub(super) fn check_group(
        &self,
        redis: &Redis,
        client: &Client,
        at: &ShardRef,
    ) -> Result<(), Error> {
        if client.shard == *at || at.is_whole() {
            return Ok(());
        }
        let sharding = redis.sharding(&client.shard).unwrap_or_default();
        self.crossing(sharding)
            .map_or(Ok(()), |(one, other)| Err(cross_group(sharding, JOB, &one, &other)))
    }

    /// The job's only command, if it is one of these, and not in a transaction.
    pub(super) fn only(&self, names: &[&str]) -> Option<&(&'static Command, Args)> {
        let [only] = &self.commands[..] else { return None };
        (!self.is_transaction && names.contains(&only.0.name)).then_some(only)
    }

    /// The job's only command, if its reply can be combined from one for each key.
    pub(super) fn separable(&self) -> Option<&(&'static Command, Args)> {
        self.only(&["mget", "exists", "touch", "del", "unlink"])
    }
}

impl Redis {
    /// The sharding of a namespace that is sharded, as far as this store knows.
    pub(super) fn sharding(&self, shard: &ShardRef) -> Option<Sharding> {
        self.store.namespace(shard)?.sharding
    }

    /// Runs a job of a sharded namespace, unless it is in one group. Then the result is `None`.
    pub(super) async fn run_across_groups(
        self: &Arc<Self>,
        client: &Client,
        job: &Job,
        sharding: Sharding,
    ) -> Result<Option<Done>, Error> {
        client.await_turn().await;
        if job.only(&["randomkey"]).is_some() {
            return self.random_key(client, job).await.map(Some);
        }
        let is_scan = |(command, _): &(&Command, Args)| command.name == "randomkey";
        // Its keys are most likely in a shard of its store.
        if let Some(owned) = &job.owned
            && let Some(shard) = self.numbered_shard(client, |number| owned.contains(number))
        {
            let job = Arc::new(job.clone());
            return match self.run_in_shard(&Client { shard, ..client.clone() }, job.clone()).await {
                Err(error) => self.run_in_other_shard(client, job, error).await.map(Some),
                done => done.map(Some),
            };
        }
        let crossing = job.crossing(sharding);
        // The caller then runs the commands one by one.
        if job.is_optional && (crossing.is_some() || job.commands.iter().any(is_scan)) {
            return Err(too_contended());
        }
        let Some((one, other)) = crossing else { return Ok(None) };
        match job.separable() {
            Some((command, args)) if command.writes && args.len() > CONCURRENT_KEYS => {
                self.delete_many(client, &args[1..]).await.map(Some)
            }
            Some((command, args)) => {
                self.run_separately(client, job, command, args).await.map(Some)
            }
            None => Err(cross_group(sharding, JOB, &one, &other)),
        }
    }

    /// Runs a job without keys again, in the shard that the error of its first attempt names.
    pub(super) async fn run_in_other_shard(
        self: &Arc<Self>,
        client: &Client,
        job: Arc<Job>,
        error: Error,
    ) -> Result<Done, Error> {
        let Some(number) = other_shard(&error) else { return Err(error) };
        let Some(shard) = self.numbered_shard(client, |it| it == number) else { return Err(error) };
        // Local atomics hold only among the jobs of one store.
        let is_foreign = job.owned.as_ref().is_some_and(|it| !it.contains(number));
        if is_foreign && job.may_write() && self.store.is_eventual(&shard) {
            return Err(error);
        }
        self.run_in_shard(&Client { shard, ..client.clone() }, job).await
    }

    fn numbered_shard(&self, client: &Client, is_wanted: impl Fn(u32) -> bool) -> Option<ShardRef> {
        let shards = self.store.map().shards(client.shard.name());
        (0..).zip(shards).find(|(number, _)| is_wanted(*number)).map(|(_, shard)| shard)
    }

    async fn delete_many(&self, client: &Client, keys: &[Bytes]) -> Result<Done, Error> {
        let (mut context, mut deleted) = (client.context.clone(), 0);
        for keys in keys.chunks(DELETED_KEYS) {
            let deletes = keys
                .iter()
                .filter(|key| !key.is_empty())
                .map(|key| (Write::Delete(key.clone()), 0))
                .collect();
            for result in self.store.write_in_epochs(&context, &client.shard, deletes).await {
                deleted += result
                    .map_err(|error| error.outcome(Outcome::Unknown))?
                    .results
                    .iter()
                    .filter(|it| it.existed)
                    .count();
            }
            context.deadline = Some(self.default_deadline());
        }
        Ok(Done { replies: Some(vec![deleted.into()]), has_written: true, ..Done::default() })
    }

    async fn run_separately(
        self: &Arc<Self>,
        client: &Client,
        &Job { is_tracked, writer, .. }: &Job,
        command: &'static Command,
        args: &Args,
    ) -> Result<Done, Error> {
        let job_of = |key: &Bytes| Job {
            is_tracked,
            writer,
            ..Job::of(vec![(command, vec![args[0].clone(), key.clone()])])
        };
        let runs = (1..args.len()).map(|at| self.run_in_shard(client, job_of(&args[at]).into()));
        let (mut runs, mut all) = (stream::iter(runs).buffered(CONCURRENT_KEYS), Done::default());
        let (mut count, mut values, mut bytes) = (0, Vec::new(), 0);
        while let Some(done) = keeping_label(runs.next()).await {
            let mut done =
                done.map_err(
                    |error| if command.writes { error.outcome(Outcome::Unknown) } else { error },
                )?;
            all.has_written |= done.has_written;
            all.activity.tracked.extend(std::mem::take(&mut done.activity.tracked));
            all.activity.hits += done.activity.hits;
            all.activity.misses += done.activity.misses;
            let reply = done.into_reply();
            bytes += reply.size();
            client.reservation.cover(bytes)?;
            match reply {
                Reply::Integer(more) => count += more,
                Reply::Array(more) => values.extend(more),
                error => return Ok(Done { replies: Some(vec![error]), ..all }),
            }
        }
        let reply = if values.is_empty() { Reply::Integer(count) } else { Reply::Array(values) };
        Ok(Done { replies: Some(vec![reply]), ..all })
    }

    /// Takes a key of the first shard that has one, in a random order.
    async fn random_key(self: &Arc<Self>, client: &Client, job: &Job) -> Result<Done, Error> {
        let mut shards = self.store.map().shards(client.shard.name());
        shards.shuffle(&mut tasks::random());
        let mut done = Done::default();
        for shard in shards {
            done = match self
                .run_alone(&Client { shard, ..client.clone() }, Arc::new(job.clone()), None)
                .await
            {
                // It was empty, and has been merged.
                Err(error) if is_out_of_range(&error) => continue,
                done => done?,
            };
            if !matches!(done.replies.as_deref(), Some([Reply::Nil])) {
                break;
            }
        }
        Ok(done)
    }
}
