//! The [tickets](rdb_request::order) of a job that runs alone, through all of its attempts.
//!
//! Other jobs on its keys wait from the start. Plain writes wait only after a conflict, and only while an attempt runs: a
//! long job may not even read the keys that it names, and unrelated writes travel with those that wait.

use super::errors::too_contended;
use super::job::Job;
use crate::Redis;
use rdb_request::order::{Role, Scope, Ticket};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Tickets {
    among_jobs: Option<Ticket>,
    among_writes: Option<Ticket>,
    /// What its last attempt with a conflict has read, and how long writes wait for the next.
    last_read: Scope,
}

impl Tickets {
    /// Waits until an attempt may start.
    pub(super) async fn take(
        &mut self,
        redis: &Redis,
        (shard, job): (&ShardRef, &Job),
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.among_jobs.is_none() {
            let mut scope = self.last_read.clone();
            // One that reads nothing has no need to keep others away.
            let is_blind =
                scope.keys.is_empty() && scope.ranges.is_empty() && job.read_keys().is_empty();
            scope.keys.extend(job.named_keys());
            let ticket = redis.store.take_ticket(
                shard,
                if is_blind { Role::Job } else { Role::Alone },
                scope,
            );
            if !ticket.wait(redis.last_start(deadline)).await {
                return Err(too_contended());
            }
            self.among_jobs = Some(ticket);
        }
        if self.among_writes.is_none() {
            let ticket = redis.store.take_ticket(shard, Role::Repeat, self.last_read.clone());
            self.among_writes.insert(ticket).pass(deadline).await;
        }
        Ok(())
    }

    /// Takes what the failed attempt has read. The job keeps its place among the others, unless it has found further keys.
    pub(super) fn note_conflict(&mut self, job: &Job, read: Scope) {
        let named = job.keys();
        if !read.ranges.is_empty() || !read.keys.iter().all(|key| named.contains(key)) {
            self.among_jobs = None;
        }
        (self.among_writes, self.last_read) = (None, read);
    }

    /// Lets others pass until the next attempt. They may hold the memory that the job waits for.
    pub(super) fn release(&mut self) {
        (self.among_jobs, self.among_writes) = (None, None);
    }
}
