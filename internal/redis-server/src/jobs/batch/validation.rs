//! Ends a batch's attempt: commits its changes or confirms its reads, and prepares the next attempt after a conflict.

use super::{Batch, Overlap, SHORT_ARGUMENTS, read_snapshot};
use crate::jobs::errors::{commit_succeeded, is_outdated, too_contended, too_late};
use crate::jobs::layers::{Layer, LayerSlot};
use crate::jobs::limits::{BATCH_CONFLICTS, is_starving, protection};
use crate::jobs::storage::{Form, commit_of, from_abort, read_by};
use crate::jobs::work::Queued;
use crate::store::Snapshot;
use bytes::Bytes;
use prost::Message;
use rdb_diagnostics::timeline::Phase;
use rdb_proto::kv::TxnResponse;
use rdb_proto::raft::{JobRecord, JobResult, Predecessor};
use rdb_redis::changes::{Changes, Read};
use rdb_request::context::RequestContext;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Mode;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

struct Commit {
    changes: Changes,
    records: Vec<JobRecord>,
    predecessors: Vec<Predecessor>,
    /// The epoch and the request id.
    id: (u64, Bytes),
    /// Shown to later batches while the commit is in flight.
    layer: Option<(LayerSlot, Layer)>,
}

impl Batch {
    /// Commits the changes or confirms the reads. Returns false if the jobs must run again.
    pub(super) async fn validate(
        &mut self,
        shard: &ShardRef,
        (mut changes, overlap): (Changes, Overlap),
        results: &mut [JobResult],
        deadline: Instant,
    ) -> Result<bool, Error> {
        let id = (self.epoch, self.redis.store.new_request_id());
        let mut records = self.records(results);
        let Overlap { layers, slot, has_default_ttl } = overlap;
        let slot = slot.filter(|_| self.unreached.is_empty() && self.redis.has_layers(shard));
        let layer = slot.and_then(|slot| {
            Some((slot, layers.add(&changes, &records, id.clone(), has_default_ttl)?))
        });
        let predecessors =
            layers.predecessors(&mut changes, self.jobs.iter().map(|it| &it.work.follows));
        let is_ahead = !predecessors.is_empty();
        if is_ahead && layers.has_listed() {
            self.return_to_queue(shard);
            return Ok(false);
        }
        // Only a commit can confirm what was read from a layer.
        if is_ahead && records.is_empty() {
            records.push(record_of(&self.jobs[0], &results[0]));
        }
        if records.is_empty() {
            return self.confirm(shard, changes, deadline).await;
        }
        self.commit(shard, Commit { changes, records, predecessors, id, layer }, results, deadline)
            .await
    }

    /// Whether the reads of a batch without writes hold behind a read barrier.
    async fn confirm(
        &mut self,
        shard: &ShardRef,
        changes: Changes,
        deadline: Instant,
    ) -> Result<bool, Error> {
        if std::mem::replace(&mut self.needs_barrier, true) {
            return Ok(true);
        }
        let now = self.redis.store.leader_snapshot(shard, true, deadline).await?;
        let is_short = changes.reads.len() <= SHORT_ARGUMENTS;
        read_snapshot(now, is_short, move |now| reads_hold(&changes, &**now)).await?
    }

    async fn commit(
        &mut self,
        shard: &ShardRef,
        commit: Commit,
        results: &mut [JobResult],
        deadline: Instant,
    ) -> Result<bool, Error> {
        if Instant::now() >= deadline {
            return Err(too_late());
        }
        let (Commit { changes, records, .. }, is_ahead) =
            (&commit, !commit.predecessors.is_empty());
        let bytes =
            changes.written_bytes() + records.iter().map(|it| it.result.len()).sum::<usize>();
        let _charge = self.reservation.account.charge(bytes);
        let mut read = read_by(changes);
        let used_keys = changes.reads.len()
            + changes.listings.values().map(|it| it.count as usize).sum::<usize>();
        let context = RequestContext::forwarded(deadline).with_positions(Arc::default());
        let committed = self.send(shard, commit, &context).await;
        let was_outdated = committed.as_ref().is_err_and(is_outdated);
        if commit_succeeded(committed)? {
            results
                .iter_mut()
                .filter(|it| it.has_written)
                .for_each(|it| it.positions = context.positions());
            self.redis.jobs.commits_ahead.fetch_add(is_ahead.into(), Relaxed);
            return Ok(true);
        }
        self.redis
            .jobs
            .repeated
            .fetch_add(if was_outdated { 0 } else { self.jobs.len() as u64 }, Relaxed);
        if is_ahead {
            self.return_to_queue(shard);
            return Ok(false);
        }
        if was_outdated {
            self.needs_barrier = true;
            return Ok(false);
        }
        (self.conflicts, self.needs_barrier) = (self.conflicts + 1, true);
        self.redis.jobs.owners.note_conflict(shard);
        let now = Instant::now();
        if now >= self.redis.last_start(deadline)
            || (self.alone.is_none() && self.conflicts >= BATCH_CONFLICTS)
        {
            return Err(too_contended());
        }
        self.last_attempt = now - self.attempt_began;
        self.is_starving |= self.alone.is_some() && is_starving(self.conflicts, used_keys);
        read.max_delay =
            if self.is_starving { deadline - now } else { protection(self.last_attempt) };
        // A script may have read keys that it did not name.
        match &mut self.alone {
            Some(tickets) => tickets.note_conflict(&self.jobs[0].work.job, read),
            None => (self.ticket, self.last_read) = (None, read),
        }
        Ok(false)
    }

    async fn send(
        &self,
        shard: &ShardRef,
        commit: Commit,
        context: &RequestContext,
    ) -> Result<TxnResponse, Error> {
        let Commit { changes, records, predecessors, id, layer } = commit;
        let form = if self.mode == Mode::Strong { Form::Strong } else { Form::Merging };
        let write = commit_of(changes, form, predecessors);
        let committing = self.redis.store.commit_jobs(context, shard, write, records, id);
        match layer {
            Some((slot, layer)) => layer.offer(&slot, committing).await,
            None => committing.await,
        }
    }

    /// Gives up an attempt that has read a layer. Its successors fail too, and would conflict if each tried again by itself.
    fn return_to_queue(&mut self, shard: &ShardRef) {
        self.redis.jobs.owners.note_conflict(shard);
        self.enter(Phase::Queue);
        self.unreached.splice(..0, self.jobs.drain(..));
    }

    /// The records that the commit carries. There are none if no commit is needed.
    fn records(&self, results: &[JobResult]) -> Vec<JobRecord> {
        if self.mode == Mode::Eventual {
            return Vec::from_iter(
                results.iter().any(|it| it.has_written).then(JobRecord::default),
            );
        }
        // A job that was sent again is recorded even without writes, so that its earlier attempt cannot apply later.
        let is_recorded = |(Queued { work, .. }, result): &(&Queued, &JobResult)| {
            result.has_written || work.is_resent || work.job.is_linked
        };
        let recorded = self.jobs.iter().zip(results).filter(is_recorded);
        recorded.map(|(queued, result)| record_of(queued, result)).collect()
    }
}

fn record_of(queued: &Queued, result: &JobResult) -> JobRecord {
    JobRecord { id: queued.work.id.clone(), result: result.encode_to_vec().into() }
}

fn reads_hold(changes: &Changes, now: &dyn Snapshot) -> Result<bool, Error> {
    for (key, read) in &changes.reads {
        let version = now.get(key).map_err(from_abort)?.map(|record| record.timestamp.0);
        match *read {
            Read::Version(seen) if seen == version.unwrap_or(0) => {}
            Read::Exists(existed) if existed == version.is_some() => {}
            _ => return Ok(false),
        }
    }
    Ok(changes.prefixes.is_empty() && now.exists() && now.is_strong())
}
