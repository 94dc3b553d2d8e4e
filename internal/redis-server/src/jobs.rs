//! Runs Redis commands. A *job* is a command, a transaction or a script. `docs/internals/redis.md` has the design.
//!
//! A job runs on a snapshot, and its writes commit in a transaction that compares everything it read. A job that may
//! write in a strong namespace travels to the region's leader, which commits many at once. In an eventual namespace, its own
//! store does that.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | [`owner`], [`plain`] | any store | the one queue and task of a shard; the writes in it that are no jobs |
//! | [`job`], [`storage`], [`client`], [`errors`] | any store | evaluates a job; its view of the store; its caller; its errors |
//! | [`local`] | the client's store | runs a job by itself: reads, and writes that cannot travel |
//! | [`tickets`] | any replica | protects a job that runs alone from conflicts |
//! | [`remote`] | the client's store, and a replica | does the same on another store, for one without a replica or after a conflict |
//! | [`groups`] | the client's store | the rules of a sharded namespace |
//! | [`load`] | the client's store | the job behind `flaredb import` |
//! | [`usage`] | the client's store | classifies jobs for the dry run of a switch |
//! | [`forward`], [`sending`] | the client's store | sends jobs to the leader until their outcome is known |
//! | [`blocked`] | the client's store | blocked clients |
//! | [`executor`], [`work`], [`batch`], [`evaluation`], [`limits`], [`overlap`] | the leader, or the client's store | accepts jobs, and runs them in batches |
//! | [`layers`] | the leader | shows a batch the writes of the commits in flight |
//! | [`messages`] | the leader | sends published messages in commit order |
//! | [`turns`], [`queues`] | the leader | wakes blocked clients in order |
//!
//! # Invariants
//!
//! - A job is applied at most once: its commit records its id, and apply rejects an id that it knows. In an eventual
//!   namespace, a job whose outcome is unknown does not run again.
//! - A commit applies only in the epoch of its snapshot, because its form depends on the mode.
//! - No reply is sent before a commit or a read barrier has validated what the job read, unless the job only reads and
//!   accepts a bound on staleness. Correctness therefore does not depend on the executor being the leader.

mod batch;
mod blocked;
mod client;
mod errors;
mod evaluation;
mod executor;
mod forward;
mod groups;
mod job;
mod layers;
mod limits;
mod load;
mod local;
mod messages;
mod overlap;
mod owner;
mod plain;
mod queues;
mod remote;
mod sending;
mod storage;
mod tickets;
mod turns;
mod usage;
mod work;

pub(crate) use client::{Client, INLINE_SCRIPT_BYTES, Link};
pub(crate) use errors::is_contended;
pub(crate) use job::{Done, Job, Watched, is_blocking};
pub use load::kind_of;
pub(crate) use overlap::{MAX_BATCHES, PAUSE, spacing};
pub(crate) use plain::GROUP_WRITES;
pub use storage::{from_abort, to_abort};

use crate::Redis;
use crate::store::Pending;
use futures::FutureExt;
use rdb_proto::raft::{self, RunJobs, RunJobsReply, SyncWaiters, peer_request, peer_response};
use rdb_redis::script_cache::Scripts;
use rdb_request::admission::AdmissionLimiter;
use rdb_request::locate::{is_cross_group, is_moved, other_shard};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::{Mode, StoreId};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The most scripts and large transactions that run concurrently, outside batches.
const THREADS: usize = 8;
/// The most jobs that are queued or running.
const MAX_JOBS: usize = 1 << 16;

/// The state of all jobs and blocked clients on a store.
pub(super) struct Jobs {
    owners: owner::Owners,
    blocked: blocked::BlockedClients,
    /// Limits the jobs that are queued or running.
    limiter: AdmissionLimiter,
    turns: turns::Turns,
    commit_order: messages::CommitOrder,
    /// The scripts of jobs that came without a connection to this store.
    scripts: Scripts,
    /// Cloned by each request to the leader, to count those in flight.
    requests: Arc<()>,
    /// Limits the jobs on blocking threads.
    threads: Semaphore,
    /// The commits of batches that did not wait for an earlier one.
    pub(crate) commits_ahead: AtomicU64,
    /// The evaluations of jobs whose commit failed, because something that they had read had changed.
    pub(crate) repeated: AtomicU64,
}

impl Default for Jobs {
    fn default() -> Jobs {
        Jobs {
            commits_ahead: Default::default(),
            repeated: Default::default(),
            owners: Default::default(),
            blocked: Default::default(),
            limiter: AdmissionLimiter::new(MAX_JOBS),
            turns: Default::default(),
            commit_order: Default::default(),
            scripts: Default::default(),
            requests: Arc::default(),
            threads: Semaphore::new(THREADS),
        }
    }
}

impl Redis {
    /// Runs a job where it belongs, and sends the messages that it published.
    pub(crate) async fn run_job(
        self: &Arc<Self>,
        client: &Client,
        mut job: Job,
    ) -> Result<Done, Error> {
        if job.commands.iter().any(|(command, _)| command.is_fcall()) {
            Box::pin(self.resolve_functions(client, &mut job)).await?;
        }
        let shape = usage::Shape::of(&job);
        let sharding = || client.shard.is_whole().then(|| self.sharding(&client.shard)).flatten();
        let known = sharding();
        let mut crosses_groups = !job.is_optional
            && job.separable().is_none()
            && job.crossing(known.unwrap_or_default()).is_some();
        let job = Arc::new(job);
        let across = match known {
            Some(sharding) => Box::pin(self.run_across_groups(client, &job, sharding)).await?,
            None => None,
        };
        let done = match across {
            Some(done) => done,
            None => match self.run_in_shard(client, job.clone()).await {
                Err(error) if other_shard(&error).is_some() => {
                    Box::pin(self.run_in_other_shard(client, job, error)).await?
                }
                // This store may have just learned that the namespace is sharded.
                Err(error) if is_cross_group(&error) && !error.is_unknown() => {
                    let Some(sharding) = sharding() else { return Err(error) };
                    Box::pin(self.run_across_groups(client, &job, sharding)).await?.ok_or(error)?
                }
                done => done?,
            },
        };
        crosses_groups |= done.crosses_groups;
        let kinds = shape
            .kinds(&done)
            .chain(crosses_groups.then_some(rdb_diagnostics::usage::Kind::CrossGroup));
        self.store.count_usage(&client.context, client.shard.name(), &mut { kinds });
        // Linked jobs that were sent again end in any order.
        if !done.published.is_empty() {
            client.await_turn().await;
        }
        self.send_published(client.shard.name(), &done).await;
        Ok(done)
    }

    /// Sends the messages of a committed job, unless the leader has. They were checked as the job ran.
    async fn send_published(&self, namespace: &str, done: &Done) {
        let count = done.sent_messages + done.published.len() as u64;
        if count > 0 {
            self.hub.count_published(count);
            self.hub.publish_committed(namespace, &done.published, done.first_message_id);
            self.hub.wait_for_capacity().await;
        }
    }

    async fn run_in_shard(self: &Arc<Self>, client: &Client, job: Arc<Job>) -> Result<Done, Error> {
        match self.leader_form(client, &job) {
            Some(form) => Box::pin(self.forward(client, job, form)).await,
            None => {
                client.await_turn().await;
                Box::pin(self.run_alone(client, job, None)).await
            }
        }
    }

    /// Sends a request to the leader, which may be this store. An error says whether the request may have arrived.
    async fn ask_leader(
        self: &Arc<Self>,
        shard: &ShardRef,
        request: peer_request::Body,
        timeout: Duration,
    ) -> Result<peer_response::Body, Error> {
        let in_flight = self.jobs.requests.clone();
        let interval = limits::recheck_interval(Arc::strong_count(&in_flight));
        let here = |request| self.lead(self.store_id, request);
        self.store.ask_leader(shard, request, timeout, interval, &here).await
    }

    /// Serves a `RunJobs` or a `SyncWaiters` as the leader.
    pub fn lead(
        self: &Arc<Self>,
        from: StoreId,
        request: peer_request::Body,
    ) -> Pending<'static, peer_response::Body> {
        let (redis, tasks) = (self.clone(), self.tasks.clone());
        let answer = async move {
            match request {
                peer_request::Body::RunJobs(jobs) => {
                    redis.lead_jobs(from, jobs).await.map(peer_response::Body::RunJobs)
                }
                peer_request::Body::SyncWaiters(sync) => {
                    redis.lead_waiters(from, sync).await.map(peer_response::Body::Turns)
                }
                _ => Err(errors::unexpected()),
            }
        };
        async move { tasks.enter(answer).await }.boxed()
    }

    /// Runs a store's jobs of a strong namespace, if this store is its leader.
    pub fn lead_jobs<'a>(
        self: &'a Arc<Self>,
        from: StoreId,
        jobs: RunJobs,
    ) -> Pending<'a, RunJobsReply> {
        Box::pin(async move {
            let shard = ShardRef::from_wire(&jobs.namespace);
            // In an eventual namespace, the batch tells the sender of the switch.
            if let Err(error) = self.store.check_leader(&shard)
                && (is_moved(&error) || !self.store.is_eventual(&shard))
            {
                return Err(error);
            }
            self.receive_jobs(from, Mode::Strong, jobs).await
        })
    }

    /// Updates a store's blocked clients and returns their turns, if this store is the leader.
    pub fn lead_waiters<'a>(
        self: &'a Arc<Self>,
        from: StoreId,
        sync: SyncWaiters,
    ) -> Pending<'a, raft::Turns> {
        Box::pin(async move {
            let shard = ShardRef::from_wire(&sync.namespace);
            self.store.check_leader(&shard)?;
            let turns = self.sync_waiters(from, sync).await?;
            // A poll can outlast the leadership, and the next leader would run these turns in any order.
            self.store.check_leader(&shard).map(|()| turns)
        })
    }
}
