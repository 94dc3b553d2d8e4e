//! Serves the requests that other stores forward to this store's replicas. `router::forward` is the other end.
//!
//! # Invariants
//!
//! - The sender has authorized, validated and counted the request. Only a job's grants and the size quota are checked here.
//! - A request that this store's replica cannot serve gets `Kind::Moved`. It is not passed on.
//! - A store that is joining serves nothing. One that is leaving serves for as long as its replica does.

mod cursors;
mod draining;

pub(super) use cursors::Cursors;

use super::backup::READER_TIMEOUT;
use super::conflicts::ConflictService;
use super::handles::Handles;
use super::kv::KeyService;
use crate::namespace::Namespaces;
use crate::region::{Read, Receipts, Regions, Waits};
use crate::router::{PageTimeout, Pages, Router, ScanSpec};
use crate::stores::Stores;
use bytes::Bytes;
use cursors::Cursor;
use futures::stream::{self, Stream};
use prost::Message;
use rdb_proto::raft::forward::{self, Replica, Request, inspect::Subject};
use rdb_proto::raft::{
    Forward, ForwardReply, JobOutcome, MemberState, NamespaceRow, RunJobsReply, job_outcome,
    peer_request, peer_response,
};
use rdb_proto::{convert, kv};
use rdb_redis_server::Redis;
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::context::{MAX_TIMEOUT, RequestContext};
use rdb_request::locate::is_moved;
use rdb_request::retry::{Policy, is_about_replica};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Mode, NamespaceId, Reason, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The longest that a request waits for the metadata that its sender has seen.
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that is left for an error to reach the sender before its deadline.
const REPLY_MARGIN: Duration = Duration::from_millis(50);

/// Serves forwarded requests.
pub(crate) struct ForwardedService {
    keys: Arc<KeyService>,
    conflicts: Arc<ConflictService>,
    redis: Arc<Redis>,
    store_id: StoreId,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
    cursors: Cursors,
    draining: draining::Draining,
}

impl ForwardedService {
    pub(super) fn new(
        handles: &Handles,
        keys: &Arc<KeyService>,
        conflicts: &Arc<ConflictService>,
        redis: &Arc<Redis>,
    ) -> Arc<Self> {
        Arc::new(Self {
            keys: keys.clone(),
            conflicts: conflicts.clone(),
            redis: redis.clone(),
            store_id: handles.store_id,
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            cursors: Cursors::default(),
            draining: Default::default(),
        })
    }

    /// Handles a `Forward` or a `NextPiece`.
    pub(super) async fn serve_forwarded(
        self: &Arc<Self>,
        from: StoreId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> Result<peer_response::Body, Error> {
        let deadline = Instant::now() + (timeout - REPLY_MARGIN.min(timeout / 4));
        let forward = match request {
            peer_request::Body::Forward(forward) => forward,
            peer_request::Body::NextPiece(next) => {
                return self.next_piece(from, next).await.map(peer_response::Body::Forward);
            }
            _ => return Err(unknown_request()),
        };
        if forward.is_stopping {
            self.leave_store(from, deadline).await;
            return Ok(peer_response::Body::Forward(ForwardReply::default()));
        }
        if forward.leads_region != 0 {
            self.router.follow_leader(rdb_types::RegionId(forward.leads_region), from);
            return Ok(peer_response::Body::Forward(ForwardReply::default()));
        }
        let in_flight = self.admit(from, &forward)?;
        let row = self.forwarded_row(&forward, deadline).await?;
        self.check_disk(&row, &forward)?;
        self.check_fitness(&row, &forward)?;
        let min_epoch = forward.min_epoch;
        let mut reply = match self.answer(from, &row, forward, deadline).await {
            Ok(cursor) => self.first_piece(from, cursor.counted_as(in_flight)).await,
            Err(error) => ForwardReply { error: Some(error.to_wire()), ..ForwardReply::default() },
        };
        if let Ok(region) = self.regions.serving(&row)
            && !region.is_outdated(&row, min_epoch)
        {
            if let Some((mode, epoch)) = region.mode_and_epoch(NamespaceId(row.id)) {
                (reply.mode, reply.epoch) = (convert::mode_to_wire(mode), epoch.0);
            }
            reply.leader = region.leader().map_or(0, |leader| leader.get().into());
        }
        Ok(peer_response::Body::Forward(reply))
    }

    /// Finds the namespace, with the policies and switches that its sender has seen, and with the sender's idea of a shard's end.
    async fn forwarded_row(
        &self,
        forward: &Forward,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        let id = NamespaceId(forward.namespace_id);
        let differs = |row: &NamespaceRow| row.encode_to_vec() != forward.row;
        let is_behind = self.namespaces.applied_index() < forward.metadata_index
            && self.namespaces.tables().row(id).is_none_or(differs);
        if is_behind {
            // An eventual namespace serves without a quorum.
            let _ = self.namespaces.refresh(deadline.min(Instant::now() + METADATA_TIMEOUT)).await;
        }
        let tables = self.namespaces.tables();
        let me = tables.stores.get(&self.store_id);
        let is_leaving = me.is_some_and(|me| me.state() == MemberState::Leaving);
        let elsewhere = |error: Error| error.kind(Kind::Moved);
        if !is_leaving {
            self.namespaces.check_serving().map_err(elsewhere)?;
        }
        match tables.row(id) {
            Some(row) if row.generation > forward.generation => {
                Err(rdb_region::meta::loads::replaced(&row.name))
            }
            Some(row) if row.deleted => Err(rdb_region::meta::not_found(&row.name)),
            Some(row) => {
                let mut row = row.clone();
                if is_behind || row.shard.is_some() {
                    let sent = NamespaceRow::decode(&forward.row[..]).unwrap_or_default();
                    if let Some(shard) = &mut row.shard {
                        shard.end = sent.shard.unwrap_or_default().end;
                    }
                    if sent.settled_attempt > row.settled_attempt {
                        (row.mode, row.settled_attempt) = (sent.mode, sent.settled_attempt);
                    }
                }
                Ok(row)
            }
            None => Err(elsewhere(Error::joining())),
        }
    }

    async fn answer(
        self: &Arc<Self>,
        from: StoreId,
        row: &NamespaceRow,
        forward: Forward,
        deadline: Instant,
    ) -> Result<Cursor, Error> {
        let (router, shard) = (&self.router, &ShardRef::of(row));
        let request = forward.request.ok_or_else(unknown_request)?;
        if matches!(&request, Request::Inspect(it) if it.subject() == Subject::Position) {
            let session = self.regions.position(row)?;
            return Ok(Cursor::only(Replica { session, ..Replica::default() }));
        }
        let region = self.regions.serving(row)?;
        region.await_known_epoch(row, forward.min_epoch, &Waits::until(deadline)).await?;
        // A replica that has yet to apply a switch to eventual would neither catch up nor check a retry.
        let follows_other = match request {
            Request::CatchUp(_) => true,
            Request::Writes(_) | Request::LocalJob(_) => forward.doubt_through_ms > 0,
            _ => false,
        };
        let is_eventual =
            |row: &NamespaceRow| [row.mode(), row.target()].contains(&kv::Mode::Eventual);
        // The metadata here may lag too.
        let was_sent_as_eventual =
            || NamespaceRow::decode(&forward.row[..]).is_ok_and(|it| is_eventual(&it));
        if follows_other && (is_eventual(row) || was_sent_as_eventual()) && region.is_strong(row) {
            region.barrier(deadline).await.map_err(|it| it.outcome(Outcome::NotApplied))?;
        }
        let bounds = (forward.doubt_through_ms, forward.latest_id_ms);
        let check_seen = |id: &Bytes| {
            region.check_seen(row, id, bounds, (router.request_id_ms(), router.clock_lead()))
        };
        Ok(match request {
            Request::Reads(reads) => Cursor::only(self.serve_reads(row, reads, deadline).await?),
            Request::Writes(writes) => {
                let errors = writes.ops.iter().map(|op| check_seen(&op.request_id).err()).collect();
                Cursor::only(self.serve_writes(row, writes, errors, deadline).await?)
            }
            Request::Scan(scan) => {
                let spec = ScanSpec::from_wire(scan);
                let PageTimeout(timeout) = spec.reader_timeout;
                let pages = router.scan_here(row, &spec, deadline).await?;
                let reads_ahead = spec.parts <= 1 || pages.is_single();
                self.cursors
                    .part_of_scan(stream_of(pages), timeout.min(MAX_TIMEOUT), spec.parts)?
                    .reading_ahead(reads_ahead)
            }
            Request::Watch(watch) => {
                let watch =
                    router.watch_here(row, &self.keys.validate_watch(watch)?, deadline).await?;
                let state = (watch, Box::pin(futures::FutureExt::fuse(self.until_unfit(row))));
                self.cursors.watch(stream::unfold(state, |(mut watch, mut unfit)| async move {
                    let next = tokio::select! {
                    biased;
                    error = &mut unfit => Err(error),
                    next = watch.next() => next,
                    };
                    Some((next, (watch, unfit)))
                }))?
            }
            Request::ReadTxn(txn) => {
                Cursor::only(router.read_txn_here(shard, &txn, deadline).await?)
            }
            Request::CatchUp(session) => {
                Cursor::only(region.order_after_session(row, &session, deadline).await?)
            }
            Request::Inspect(inspect) => {
                let context = RequestContext::forwarded(deadline);
                let replica = self.keys.inspect(&context, shard, inspect.subject()).await?;
                region.check_range(row).map(|()| Cursor::only(replica))?
            }
            Request::StrongJobs(jobs) => Cursor::only(self.redis.lead_jobs(from, jobs).await?),
            Request::EventualJobs(jobs) => {
                // A batch runs until the latest deadline of its jobs, and no transport limits a store's call to itself.
                let running = self.redis.receive_jobs(from, Mode::Eventual, jobs);
                let reply = tokio::time::timeout_at(deadline, running)
                    .await
                    .map_err(|_| rdb_request::retry::timed_out())?;
                Cursor::only(unless_corrupt(reply?)?)
            }
            Request::SyncWaiters(sync) => Cursor::only(self.redis.lead_waiters(from, sync).await?),
            Request::LocalJob(job) => {
                job.request_id.as_ref().map_or(Ok(()), check_seen)?;
                Cursor::only(self.redis.serve_job(shard, job, deadline).await?)
            }
            Request::Mark(it) => {
                Cursor::only(self.keys.serve_marks(shard, &it.keys, deadline).await?)
            }
            Request::ReadCollection(read) => {
                Cursor::only(self.keys.read_collection_here(shard, &read, deadline).await?)
            }
            Request::Export(export) => {
                let pages = self.keys.export_here(shard, &export, deadline).await?;
                self.cursors.scan(stream_of(pages), READER_TIMEOUT.0)?
            }
            Request::Folder(folder) => {
                Cursor::only(self.keys.serve_folder(shard, folder, deadline).await?)
            }
            Request::ListConflicts(list) => {
                let pages = self.conflicts.serve_conflicts(shard, &list, deadline).await?;
                region.check_range(row)?;
                self.cursors.scan(pages, READER_TIMEOUT.0)?
            }
            Request::RestoreConflicts(restore) => {
                region.check_range(row)?;
                Cursor::only(
                    self.conflicts.restore_conflicts_here(shard, &restore, deadline).await?,
                )
            }
        })
    }

    async fn serve_reads(
        &self,
        row: &NamespaceRow,
        forward::Reads { reads, may_end_early }: forward::Reads,
        deadline: Instant,
    ) -> Result<forward::Results, Error> {
        let read =
            |get: kv::GetRequest| Read { key: get.key, options: get.read.unwrap_or_default() };
        let reads = Vec::from_iter(reads.into_iter().map(read));
        let _permit = self.router.admit_reads(&reads)?;
        let found = self
            .router
            .read_here(
                row,
                &Vec::from_iter(&reads),
                Policy::until(deadline),
                crate::router::ReadForm { receipts: Receipts::Build, may_end_early },
                &Default::default(),
            )
            .await;
        if let Some(Err(moved)) = found.iter().find(|it| it.as_ref().is_err_and(is_moved)) {
            return Err(moved.clone());
        }
        results_of(found, |found| forward::Result {
            record: found.record.map_or_else(Bytes::new, |record| record.encode()),
            receipt: Some(found.receipt),
            ..forward::Result::default()
        })
    }

    /// Applies the writes that have no error yet.
    async fn serve_writes(
        &self,
        row: &NamespaceRow,
        writes: forward::Writes,
        errors: Vec<Option<Error>>,
        deadline: Instant,
    ) -> Result<forward::Results, Error> {
        let with_epoch = |op: rdb_proto::raft::WriteOp| {
            let seen_epoch = op.seen_epoch;
            (op, seen_epoch)
        };
        let ops = writes.ops.into_iter().zip(&errors).filter(|it| it.1.is_none());
        let ops = Vec::from_iter(ops.map(|it| with_epoch(it.0)));
        let receipts = if writes.omits_receipts { Receipts::Omit } else { Receipts::Build };
        let (shard, policy) = (ShardRef::of(row), Policy::until(deadline));
        #[expect(clippy::disallowed_methods, reason = "the sender has admitted the writes")]
        let admitted = Admitted::unchecked(Principal::Unrestricted, policy);
        let here = admitted.with_policy(policy.here_only());
        let write = |ops| self.router.write_row(&shard, row, ops, receipts, &here);
        let written = match writes.is_within_quota || row.shard.is_some() {
            true => write(ops).await,
            false => self.keys.write_within_size(row, ops, &admitted, write).await,
        };
        let mut written = written.into_iter();
        let results =
            errors.into_iter().filter_map(|it| it.map(Err).or_else(|| written.next())).collect();
        results_of(results, |written| forward::Result {
            applied: Some(written.applied),
            receipt: Some(written.receipt),
            ..forward::Result::default()
        })
    }
}

/// Encodes the results of a request. If the replica served none of it, returns the error that sends it to another.
fn results_of<T>(
    results: Vec<Result<T, Error>>,
    encode: impl Fn(T) -> forward::Result,
) -> Result<forward::Results, Error> {
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    if let Some(worst) = errors().max_by_key(|error| error.is_unknown())
        && is_about_replica(worst)
        && errors().filter(|it| *it == worst || (is_moved(it) && is_moved(worst))).count()
            == results.len()
    {
        return Err(worst.clone());
    }
    let failed =
        |error: Error| forward::Result { error: Some(error.to_wire()), ..Default::default() };
    let results = results.into_iter().map(|result| result.map_or_else(failed, &encode));
    Ok(forward::Results { results: results.collect() })
}

/// Returns the `CORRUPTION` of a single job as that of the request, which sends it to another replica.
fn unless_corrupt(reply: RunJobsReply) -> Result<RunJobsReply, Error> {
    match &reply.outcomes[..] {
        [JobOutcome { outcome: Some(job_outcome::Outcome::Error(error)), .. }]
            if error.reason == Reason::Corruption.as_str() =>
        {
            Err(Error::from_wire(error.clone()))
        }
        _ => Ok(reply),
    }
}

fn stream_of<Page: Send + 'static>(pages: Pages<Page>) -> impl Stream<Item = Result<Page, Error>> {
    stream::unfold(pages, |mut pages| async move { Some((pages.next().await?, pages)) })
}

fn unknown_request() -> Error {
    let text = "this store does not know that request";
    Error::new(Reason::Unimplemented, text).outcome(Outcome::NotApplied)
}
