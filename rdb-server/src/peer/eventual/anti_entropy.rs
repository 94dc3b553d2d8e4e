//! Anti-entropy sync: compares key ranges with another replica and merges those that differ.
//!
//! It is used when a replica is behind every origin log, or when its data has diverged. The requester summarises
//! its data range by range. The source returns the records of the differing ranges, and finally its conflicts and
//! request ids.
//! Memory is bounded by one message. The source keeps its origin logs longer meanwhile, so that one sync is enough.
//!
//! # Invariants
//!
//! - A response is synced before it is sent. It contains everything up to its vector, and declares anything beyond.
//! - Records are merged and never replace newer ones, so unreplicated local writes survive.
//! - The replica is partial during a sync, until its vector covers everything merged.

mod request;
pub(super) mod request_ids;

use super::Shared;
use super::writer::{Job, SyncPiece};
use bytes::Bytes;
use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft::{
    CompareRange, CompareRangeReply, RangeDigest, ReadConflicts, StoredRecord, peer_request,
    peer_response,
};
use rdb_raft::transport::{Lane, TransportError};
use rdb_region::eventual::{EventualState, Report, conflicts};
use rdb_region::layout::data_range;
use rdb_request::admission::AdmissionLimiter;
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_storage::{Durability, Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{Digest, Epoch, GlobalKey, NamespaceId, Reason, Record, StoreId, VersionVector};
use std::sync::Arc;

/// The maximum number of records in one compared range.
const RANGE_RECORDS: u64 = 512;
/// The size limit of a range, which one record may exceed. A range that differs is sent whole.
const RANGE_BYTES: usize = 1 << 20;
/// The maximum number of ranges in one request.
const RANGES_PER_REQUEST: usize = 64;
/// The size limit of the records in one response, which one record may exceed.
const REPLY_BYTES: usize = 1 << 20;

/// The reason for a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncReason {
    /// Missing writes are no longer in any origin log. `source_is_partial` is set if the source reported that it is syncing
    /// too.
    CatchUp { source_is_partial: bool },
    /// Replicas with the same writes hold different data. Writes not yet seen here are skipped: they arrive through the
    /// origin logs, with their full entries.
    Repair,
}

/// The result of an anti-entropy sync.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncedRange {
    /// The number of records received.
    pub(super) records: u64,
}

/// The part of a namespace that the region holds, as user keys.
fn local_range(shared: &Shared, namespace: NamespaceId) -> KeyRange {
    let region = data_range(shared.core.cell.descriptor());
    let start = GlobalKey::namespace_start(namespace).max(region.start);
    let end = match (GlobalKey::namespace_end(namespace), region.end) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    };
    KeyRange { start, end }
}

/// Serves another replica's range comparison. Only one runs at a time, because the requester retries while a slow disk
/// is being read.
pub(super) async fn compare(
    shared: Arc<Shared>,
    from: StoreId,
    request: CompareRange,
) -> Result<CompareRangeReply, Error> {
    let namespace = NamespaceId(request.namespace_id);
    let epoch = shared.serving_state(namespace).map(|served| served.epoch.0);
    if epoch != Some(request.epoch) {
        return Err(Error::new(
            Reason::StaleEpoch,
            format!("namespace {namespace} is in another epoch here"),
        )
        .with("epoch", epoch.unwrap_or(0)));
    }
    let permit = {
        let mut compare_limiters = shared.compare_limiters.lock();
        compare_limiters.entry(from).or_insert(AdmissionLimiter::new(1)).take(1, 0)
    };
    shared.record_sync_request(namespace, from);
    let _permit = permit
        .map_err(|_| Error::new(Reason::Overloaded, "an earlier comparison is still being read"))?;
    let view = shared.core.engine.snapshot();
    // The vector must come from the same snapshot. A record beyond it would count on only one side.
    let state = EventualState::load(shared.home, namespace, view.as_ref())?;
    let range = local_range(&shared, namespace);
    let mut reply =
        tasks::blocking(move || differing_records(view.as_ref(), namespace, &range, &request))
            .await
            .map_err(|error| Error::new(Reason::NotReady, error.to_string()))??;
    // The snapshot may include unsynced writes, so the response waits for a later disk sync.
    let barrier = shared.core.committer.commit(WriteBatch::new(), Durability::Synced);
    barrier.await.map_err(Error::from)?;
    reply.vector = vector_to_wire(&state.vector);
    reply.beyond = vector_to_wire(&state.partial);
    reply.epoch = epoch.unwrap_or(0);
    Ok(reply)
}

/// Returns the local records of the ranges whose digests differ.
fn differing_records(
    view: &dyn View,
    namespace: NamespaceId,
    local_range: &KeyRange,
    request: &CompareRange,
) -> Result<CompareRangeReply, StorageError> {
    let mut reply = CompareRangeReply::default();
    let mut bytes = 0;
    for theirs in &request.ranges {
        let end = if theirs.end.is_empty() {
            local_range.end.clone()
        } else {
            Some(GlobalKey::new(namespace, &theirs.end).as_bytes().clone())
        };
        let range = KeyRange {
            start: GlobalKey::new(namespace, &theirs.start)
                .as_bytes()
                .clone()
                .max(local_range.start.clone()),
            end,
        };
        let (mut digest, mut count, mut size) = (Digest::default(), 0, 0);
        let mut records = Vec::new();
        let mut resume = None;
        for item in view.scan(Family::Data, &range, false) {
            let (key, record) = item?;
            let key = key.slice(rdb_types::key::PREFIX_BYTES..);
            // The range differs if it has more records than the requester's, or exceeds the size limit. Once the
            // response is full, the rest is left for the next request.
            let differs = count > theirs.records || size >= RANGE_BYTES;
            if differs && bytes + size >= REPLY_BYTES {
                resume = Some(key);
                break;
            }
            digest.add_stored(&key, &record);
            count += 1;
            size += key.len() + record.len();
            records.push(StoredRecord { key, record });
        }
        let same = resume.is_none()
            && count == theirs.records
            && Digest::from_bytes(&theirs.digest) == Some(digest);
        if !same {
            bytes += size;
            reply.records.append(&mut records);
        }
        if resume.is_none() && bytes >= REPLY_BYTES && !theirs.end.is_empty() {
            resume = Some(theirs.end.clone());
        }
        if let Some(resume) = resume {
            reply.resume = resume;
            reply.more = true;
            break;
        }
    }
    Ok(reply)
}

/// Summarises the next local ranges from `start`, and returns the key to resume at.
fn summarise_ranges(
    view: &dyn View,
    local_range: &KeyRange,
    start: Option<Bytes>,
    namespace: NamespaceId,
) -> Result<(Vec<RangeDigest>, Option<Bytes>), StorageError> {
    let first = start.map_or_else(
        || local_range.start.clone(),
        |key| GlobalKey::new(namespace, &key).as_bytes().clone(),
    );
    let user_key = |key: &Bytes| key.slice(rdb_types::key::PREFIX_BYTES.min(key.len())..);
    let range = KeyRange { start: first.clone(), end: local_range.end.clone() };
    let mut found = vec![RangeDigest { start: user_key(&first), ..RangeDigest::default() }];
    let (mut digest, mut bytes) = (Digest::default(), 0);
    for item in view.scan(Family::Data, &range, false) {
        let (key, record) = item?;
        let key = user_key(&key);
        let count = found.len();
        let Some(last) = found.last_mut() else { break };
        if last.records == RANGE_RECORDS || bytes >= RANGE_BYTES {
            last.end = key.clone();
            last.digest = Bytes::copy_from_slice(&digest.to_bytes());
            if count == RANGES_PER_REQUEST {
                return Ok((found, Some(key)));
            }
            (digest, bytes) = (Digest::default(), 0);
            found.push(RangeDigest { start: key.clone(), ..RangeDigest::default() });
        }
        digest.add_stored(&key, &record);
        bytes += key.len() + record.len();
        if let Some(last) = found.last_mut() {
            last.records += 1;
        }
    }
    if let Some(last) = found.last_mut() {
        last.digest = Bytes::copy_from_slice(&digest.to_bytes());
    }
    Ok((found, None))
}

/// Fetches and merges the ranges that differ on another replica. When a `CatchUp` sync returns, everything that the source
/// had at its start is merged.
pub(super) async fn sync_from(
    shared: &Arc<Shared>,
    namespace: NamespaceId,
    from: StoreId,
    reason: SyncReason,
) -> Result<SyncedRange, Error> {
    let Some(served) = shared.serving_state(namespace) else {
        return Ok(SyncedRange::default());
    };
    let range = local_range(shared, namespace);
    let sync_session = SyncSession { shared, from, namespace, epoch: served.epoch };
    let before = shared.state(namespace);
    // Only a strong namespace trims a list or a stream, so a source that has swept once has no trimmed rows in this epoch.
    let has_swept = |report: &Report| report.epoch == served.epoch && !report.is_sweeping;
    let restores_read_only = reason == SyncReason::Repair
        && shared.reports.lock().of(namespace, from).is_some_and(has_swept);
    let mut synced_range = SyncedRange::default();
    let mut start: Option<Bytes> = None;
    let mut initial_vector: Option<VersionVector> = None;
    loop {
        // A sync may bring only new data, and the source does not throttle it.
        if shared.core.disk_levels.local() == Level::Full {
            let why = "not enough disk space for an anti-entropy sync: free some space";
            return Err(Error::new(Reason::NoSpace, why));
        }
        let (view, local_range, at) = (shared.core.engine.snapshot(), range.clone(), start.clone());
        let (ranges, next) =
            tasks::blocking(move || summarise_ranges(view.as_ref(), &local_range, at, namespace))
                .await
                .map_err(|error| Error::new(Reason::NotReady, error.to_string()))??;
        let request = peer_request::Body::CompareRange(CompareRange {
            namespace_id: namespace.0,
            epoch: served.epoch.0,
            ranges,
        });
        let peer_response::Body::CompareRange(reply) = sync_session.send(request).await? else {
            return Err(unexpected_response());
        };
        let read = |parts| {
            vector(parts).ok_or_else(|| Error::invalid("vector", "it contains an invalid store id"))
        };
        let (mut source_vector, mut beyond) = (read(&reply.vector)?, read(&reply.beyond)?);
        // The source has finished its own sync.
        if reason == (SyncReason::CatchUp { source_is_partial: true })
            && initial_vector.is_none()
            && beyond.is_empty()
        {
            return Err(Error::new(Reason::NotReady, "its own anti-entropy sync has just ended"));
        }
        if shared.serving_state(namespace) != Some(served) || reply.epoch != served.epoch.0 {
            return Err(Error::new(Reason::StaleEpoch, "the namespace was switched"));
        }
        let initial_vector = initial_vector.get_or_insert_with(|| source_vector.clone());
        let mut records = reply.records;
        if reason == SyncReason::Repair {
            (source_vector, beyond) =
                (source_vector.meet(&shared.state(namespace).vector), VersionVector::new());
            records.retain(|stored| !is_beyond(stored, &source_vector));
        }
        synced_range.records += records.len() as u64;
        start = if reply.more { Some(reply.resume) } else { next };
        let mut synced_bound = source_vector.clone();
        synced_bound.join(&beyond);
        sync_session
            .merge(SyncPiece::Records { records, source_vector, beyond, restores_read_only })
            .await?;
        if start.is_none() {
            if reason != SyncReason::Repair {
                sync_session.conflicts(&before.vector, &synced_bound).await?;
                sync_session.merge(SyncPiece::Complete(initial_vector.clone())).await?;
                sync_session.request_ids(initial_vector, before.unanswered_through_ms).await?;
            }
            return Ok(synced_range);
        }
    }
}

/// Whether a record's write is missing from `vector`. An undecodable record is rejected later, by the merge.
fn is_beyond(stored: &StoredRecord, vector: &VersionVector) -> bool {
    let record = Record::decode(stored.record.clone());
    record.is_ok_and(|record| conflicts::dot(&record).is_some_and(|dot| !vector.has(dot)))
}

/// A sync from a source replica into the local writer.
struct SyncSession<'s> {
    shared: &'s Shared,
    from: StoreId,
    namespace: NamespaceId,
    epoch: Epoch,
}

impl SyncSession<'_> {
    async fn send(&self, request: peer_request::Body) -> Result<peer_response::Body, Error> {
        let (transport, region) = (&self.shared.core.transport, self.shared.region);
        let call =
            |request, timeout| transport.call(self.from, Lane::Bulk, region, request, timeout);
        let response = request::send(request, call).await;
        response.map_err(|error| match error {
            TransportError::Refused(rejection) => rejection,
            error => Error::new(Reason::NotReady, error.to_string()),
        })
    }

    async fn merge(&self, piece: SyncPiece) -> Result<(), Error> {
        let job =
            |reply| Job::SyncedRange { namespace: self.namespace, epoch: self.epoch, piece, reply };
        self.shared.do_job(job).await
    }

    /// Fetches the source's conflict log. This runs after the records, so the log includes every write that lost to one
    /// of them.
    async fn conflicts(
        &self,
        vector_before: &VersionVector,
        synced_bound: &VersionVector,
    ) -> Result<(), Error> {
        let mut after = None;
        loop {
            let request = peer_request::Body::ReadConflicts(ReadConflicts {
                namespace_id: self.namespace.0,
                prefix: Bytes::new(),
                limit: u32::MAX,
                after,
                already_checked: vector_to_wire(vector_before),
            });
            let page = match self.send(request).await {
                Ok(peer_response::Body::ReadConflicts(page)) => page,
                Ok(_) => return Err(unexpected_response()),
                // A retry would fail the same way, and all the data has already arrived.
                Err(error) if error.reason == Reason::Corruption => {
                    let (namespace, from) = (self.shared.name_of(self.namespace), self.from.get());
                    tracing::warn!(region = self.shared.region.0, namespace, from, %error, "the anti-entropy sync did not transfer all conflicts");
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let (rows, vector_before, synced_bound) =
                (page.rows, vector_before.clone(), synced_bound.clone());
            self.merge(SyncPiece::Conflicts { rows, vector_before, synced_bound }).await?;
            after = page.last.filter(|_| page.more);
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

fn unexpected_response() -> Error {
    Error::new(Reason::NotReady, "unexpected response")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, MemoryEngine};

    const NAMESPACE: NamespaceId = NamespaceId(7);

    /// Builds a replica with a value of `value_bytes` under each key.
    fn replica(keys: std::ops::Range<u32>, value_bytes: usize) -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        for key in keys {
            let global = GlobalKey::new(NAMESPACE, &key.to_be_bytes());
            let record = Record { value: vec![b'v'; value_bytes].into(), ..Record::default() };
            batch.put(Family::Data, global.as_bytes().clone(), record.encode());
        }
        engine.write(&batch).expect("memory");
        engine
    }

    /// Runs the exchange of [`sync_from`] and [`compare`]. Returns the number of records received and the size of the
    /// largest response.
    fn run_exchange(ours: &MemoryEngine, theirs: &MemoryEngine) -> (usize, usize) {
        let local_range = KeyRange::from(GlobalKey::namespace_start(NAMESPACE));
        let (mut records, mut largest, mut start) = (0, 0, None);
        loop {
            let (ranges, next) =
                summarise_ranges(ours, &local_range, start, NAMESPACE).expect("memory");
            let request = CompareRange { ranges, ..CompareRange::default() };
            let reply =
                differing_records(theirs, NAMESPACE, &local_range, &request).expect("memory");
            let bytes = reply.records.iter().map(|stored| stored.record.len()).sum();
            records += reply.records.len();
            largest = largest.max(bytes);
            start = if reply.more { Some(reply.resume) } else { next };
            if start.is_none() {
                return (records, largest);
            }
        }
    }

    /// Regression: a range of 512 large records made one response over the message size limit, so the requester never
    /// caught up.
    #[test]
    fn large_records_stay_within_the_response_size_limit() {
        let theirs = replica(0..600, 60_000);
        for (ours, expected_records) in
            [(replica(0..0, 0), 600), (replica(0..600, 1), 600), (replica(0..600, 60_000), 0)]
        {
            let (records, largest) = run_exchange(&ours, &theirs);
            assert_eq!(records, expected_records);
            assert!(largest <= 2 * REPLY_BYTES + 120_000, "{largest}");
        }
    }
}
