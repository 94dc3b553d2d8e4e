//! Planted bugs in Redis jobs and in the rows of collections.

use super::Bug;
use crate::invariants::no_leaked_rows::is_marker;
use crate::network::{Answer, Envelope, Tap};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::{CollectionWrites, WriteOp, peer_request};
use rdb_storage::{Family, KeyRange, Op, View, WriteBatch};
use rdb_types::collection::{Header, PREFIX};
use rdb_types::{GlobalKey, Record, Timestamp};

/// The length of a marker's key before the first row key of its range: the prefix, a tag and the cutoff.
const MARKER_HEAD_BYTES: usize = PREFIX.len() + 2 + 8;

/// Rewrites a batch before it reaches `disk`.
pub(super) fn rewrite(bug: Bug, disk: &dyn View, batch: &WriteBatch) -> WriteBatch {
    let swept: Vec<KeyRange> = batch.ops().filter_map(|op| swept_range(disk, op)).collect();
    let mut rewritten = WriteBatch::new();
    for op in batch.ops() {
        match (bug, op) {
            (Bug::OldRowsVisible, Op::Put { family: Family::Data, key, value }) => {
                match without_cleared_at(value) {
                    Some(value) => rewritten.put(Family::Data, key, value),
                    None => rewritten.push(op),
                }
            }
            (Bug::SweepSkipsRows, Op::Delete { family: Family::Data, key })
                if swept.iter().any(|range| range.contains(key)) => {}
            _ => rewritten.push(op),
        }
    }
    for range in swept.iter().filter(|_| bug == Bug::SweepIgnoresCutoff) {
        for (key, _) in disk.scan(Family::Data, range, false).flatten() {
            rewritten.delete(Family::Data, key);
        }
    }
    rewritten
}

/// Returns `None` unless the record is a header.
pub(super) fn without_cleared_at(stored: &[u8]) -> Option<Bytes> {
    let record = Record::decode(Bytes::copy_from_slice(stored)).ok()?;
    let value = Header { cleared_at: Timestamp::ZERO, ..record.header()? }.encode();
    Some(Record { value, ..record }.encode())
}

/// The range of the marker that `op` removes, if it removes one.
pub(super) fn swept_range(disk: &dyn View, op: Op<'_>) -> Option<KeyRange> {
    let Op::Delete { family: Family::Data, key } = op else {
        return None;
    };
    let marker = Record::decode(disk.get(Family::Data, key).ok()??).ok()?;
    let key = GlobalKey::from_bytes(Bytes::copy_from_slice(key))?;
    let user_key = Some(key.user_key()).filter(|user_key| is_marker(user_key, &marker))?;
    let global = |row: &[u8]| GlobalKey::new(key.namespace(), row).into_bytes();
    Some(KeyRange::new(global(user_key.get(MARKER_HEAD_BYTES..)?), global(&marker.value)))
}

/// Forges requests.
pub(super) struct Forger(pub(super) Bug);

impl Tap for Forger {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        match (self.0, &mut envelope.body) {
            (Bug::JobRunTwice, peer_request::Body::RunJobs(request)) => {
                for job in request.jobs.iter_mut().filter(|job| job.is_resent) {
                    job.id = job.id.iter().rev().copied().collect();
                }
            }
            (Bug::JobComparesDropped, peer_request::Body::Write(write)) => {
                write.ops.iter_mut().for_each(drop_compares);
            }
            (Bug::LinkIgnored, peer_request::Body::RunJobs(request)) => {
                request.jobs.iter_mut().for_each(|job| job.follows.clear());
            }
            (bug, peer_request::Body::Forward(forward)) => match (bug, &mut forward.request) {
                (Bug::FeedResumesFromNow, Some(Request::Watch(watch))) => watch.session.clear(),
                (Bug::ReadNotTracked, Some(Request::LocalJob(local))) => {
                    local.job.iter_mut().for_each(|it| it.is_tracked = false)
                }
                _ => {}
            },
            _ => {}
        }
        None
    }

    fn answer(&self, _: &Envelope, _: &mut Answer) {}
}

fn drop_compares(op: &mut WriteOp) {
    if let Some((mut txn, writes)) = op.txn().zip(op.collections())
        && !writes.is_empty()
    {
        txn.compare.clear();
        let parts = [
            txn.encode_to_vec(),
            CollectionWrites { writes, ..Default::default() }.encode_to_vec(),
        ];
        op.value = parts.concat().into();
    }
}
