//! Planted bugs in the writes, reads and messages of mode switches.

use super::Bug;
use crate::network::{Answer, Envelope};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{ConflictRow, PushOrigins, RegionNamespaceRow, SealingReply};
use rdb_proto::raft::{peer_request, peer_response};
use rdb_region::layout as rows;
use rdb_region::layout::eventual as layout;
use rdb_storage::{Family, KeyRange, Op, WriteBatch};
use rdb_types::{Mode, NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;

/// Decodes an operation that writes a region's namespace row.
fn namespace_row(op: Op<'_>) -> Option<(RegionId, NamespaceId, RegionNamespaceRow)> {
    let Op::Put { family: Family::Region, key, value } = op else {
        return None;
    };
    let region = key.get(..8)?.try_into().ok().map(u64::from_be_bytes)?;
    if key.len() != 12 || region == 0 {
        return None;
    }
    let row = RegionNamespaceRow::decode(value).ok()?;
    Some((RegionId(region), rows::namespace_of(key)?, row))
}

/// Whether an operation reaches the disk.
pub(super) fn passes(bug: Bug, op: Op<'_>) -> bool {
    match (bug, op) {
        (Bug::LateWritesDropped, Op::Put { family: Family::Conflicts, value, .. }) => {
            !ConflictRow::decode(value).is_ok_and(|row| row.quarantined)
        }
        _ => true,
    }
}

/// Rewrites a batch before it reaches the disk. `None` leaves it unchanged.
pub(super) fn rewrite(bug: Bug, batch: &WriteBatch) -> Option<WriteBatch> {
    match bug {
        // Local records that are absent from the snapshot survive.
        Bug::CopyMergedAcrossSeal => {
            // Region id 0 prefixes the store's own rows, which a snapshot install writes.
            let installs = batch.ops().any(|op| {
                matches!(op, Op::Put { family: Family::Region, key, .. } if key.get(..8) == Some(&[0; 8]))
            });
            let clears =
                |op: &Op<'_>| matches!(op, Op::DeleteRange { .. }) && op.family() == Family::Data;
            installs.then(|| batch.ops().filter(|op| !clears(op)).collect())
        }
        Bug::IdsForgottenAtSeal => {
            let sealed: Vec<_> = batch.ops().filter_map(namespace_row).collect();
            let sealed = sealed.into_iter().filter(|(_, _, row)| {
                row.mode == rdb_proto::convert::mode_to_wire(Mode::Strong) && !row.fences.is_empty()
            });
            let mut rewritten = batch.clone();
            for (region, namespace, _) in sealed {
                for generation in 0..4 {
                    // Eventual request ids are stored under this variant of the region id.
                    let region = layout::with_top_bit(region);
                    let range =
                        KeyRange::prefix(&rows::request_id(region, generation, namespace, &[]));
                    if let Some(end) = range.end {
                        rewritten.delete_range(Family::RequestIds, range.start, end);
                    }
                }
            }
            Some(rewritten)
        }
        _ => None,
    }
}

/// Whether to skip the sync of these batches: they begin a seal and touch no Raft state.
pub(super) fn skips_sync(bug: Bug, unsynced: &[WriteBatch]) -> bool {
    let ops = || unsynced.iter().flat_map(WriteBatch::ops);
    let is_raft_op = |op: Op<'_>| matches!(op.family(), Family::RaftLog | Family::RaftState);
    bug == Bug::ReportBeforeSync
        && ops().filter_map(namespace_row).any(|(_, _, row)| row.sealing.is_some())
        && !ops().any(is_raft_op)
}

/// Alters a row as it is read, so that a restart loses the record that a seal has begun.
pub(super) fn read(bug: Bug, family: Family, key: &[u8], value: Bytes) -> Bytes {
    if bug != Bug::BeginForgottenAtRestart || family != Family::Region {
        return value;
    }
    let op = Op::Put { family, key, value: &value };
    match namespace_row(op) {
        Some((_, _, row)) if row.sealing.is_some() => {
            RegionNamespaceRow { sealing: None, ..row }.encode_to_vec().into()
        }
        _ => value,
    }
}

/// Identifies a seal request: region, namespace, epoch, and whether it asks for a promise rather than a vector.
type SealRequestKey = (RegionId, u32, u64, bool);

/// Identifies the seal request in this message, if `bug` affects it.
fn affected_request(bug: Bug, envelope: &Envelope) -> Option<SealRequestKey> {
    let peer_request::Body::AskSealing(ask) = &envelope.body else {
        return None;
    };
    let is_affected = match bug {
        // Promises are forged too, or the seal would abort.
        Bug::DrainOneShort => true,
        Bug::PromiseCountedTwice => ask.promise,
        _ => false,
    };
    is_affected.then_some((envelope.region, ask.namespace_id, ask.epoch, ask.promise))
}

/// The seal replies and epochs that stores have reported.
#[derive(Default)]
pub(super) struct Reported {
    replies: Mutex<BTreeMap<SealRequestKey, (StoreId, SealingReply)>>,
    epochs: Mutex<BTreeMap<(StoreId, RegionId, u32), u64>>,
}

impl Reported {
    /// Returns another store's earlier reply, to be counted for this receiver as well.
    pub(super) fn earlier_reply(&self, bug: Bug, envelope: &Envelope) -> Option<SealingReply> {
        let scope = affected_request(bug, envelope)?;
        let replies = self.replies.lock();
        let (first, reply) = replies.get(&scope)?;
        (*first != envelope.to).then(|| reply.clone())
    }

    /// Replaces every store's reply with that of the first store.
    pub(super) fn count_twice(&self, bug: Bug, envelope: &Envelope, answer: &mut Answer) {
        let Some(scope) = affected_request(bug, envelope) else {
            return;
        };
        let mut replies = self.replies.lock();
        match answer {
            Ok(peer_response::Body::Sealing(reply)) => {
                let first = replies.entry(scope).or_insert_with(|| (envelope.to, reply.clone()));
                reply.clone_from(&first.1);
            }
            answer => {
                if let Some((_, reply)) = replies.get(&scope) {
                    *answer = Ok(peer_response::Body::Sealing(reply.clone()));
                }
            }
        }
    }

    /// Records the epoch that a store reports, and replaces it with the requester's own.
    pub(super) fn replace_epoch(&self, envelope: &Envelope, namespace: u32, epoch: &mut u64) {
        let mut epochs = self.epochs.lock();
        if *epoch > 0 {
            epochs.insert((envelope.to, envelope.region, namespace), *epoch);
        }
        if let Some(local) = epochs.get(&(envelope.from, envelope.region, namespace)) {
            *epoch = *local;
        }
    }

    /// Relabels entries with the receiver's epoch, so that they are always accepted.
    pub(super) fn forge_epoch(&self, to: StoreId, region: RegionId, push: &mut PushOrigins) {
        let epochs = self.epochs.lock();
        for run in &mut push.runs {
            if let Some(epoch) = epochs.get(&(to, region, run.namespace_id)) {
                run.epoch = *epoch;
            }
        }
    }
}
