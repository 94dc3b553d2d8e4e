//! Planted bugs in the writes, messages and recovery of eventual namespaces.

use super::Bug;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft::{
    EventualReport, EventualRow, NamespaceVector, OriginEntry, PushOrigins, PushOriginsReply,
    VectorPart,
};
use rdb_region::layout::eventual as layout;
use rdb_storage::{Family, KeyRange, MemoryEngine, Op, View, WriteBatch};
use rdb_types::{NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::BTreeMap;

/// One in this many sequence numbers gets a far-future timestamp.
const FAR_AHEAD_ONE_IN: u64 = 50;
/// One hour in HLC timestamp units.
const HOUR: u64 = 3_600_000 << 22;

/// Rewrites a batch before it reaches the disk of `store`. `None` leaves it unchanged.
pub(super) fn rewrite(
    bug: Bug,
    store: StoreId,
    real: &MemoryEngine,
    batch: &WriteBatch,
) -> Option<WriteBatch> {
    match bug {
        Bug::TombstoneDroppedEarly => Some(batch.ops().map(without_tombstone).collect()),
        Bug::FarFutureStampMerged => {
            let mut changed = WriteBatch::new();
            for op in batch.ops() {
                if let Op::Put { family, key, value } = op
                    && let Some(value) = far_ahead(store, family, value)
                {
                    changed.put(family, key, value);
                } else {
                    changed.push(op);
                }
            }
            Some(changed)
        }
        Bug::CopyWipesOwnWrites => {
            // Installing an anti-entropy sync or a snapshot starts with a range delete.
            let replaces = batch.ops().any(|op| match op {
                Op::DeleteRange { family: Family::Data, .. } => true,
                Op::DeleteRange { family: Family::OriginLog, start, .. } => {
                    layout::sequence_of(start) == Some(0)
                }
                _ => false,
            });
            if !replaces {
                return None;
            }
            let mut wiped = WriteBatch::new();
            for (key, value) in real.scan(Family::Data, &KeyRange::all(), false).flatten() {
                if is_eventual(&value, |record| record.timestamp.store() == Some(store)) {
                    wiped.delete(Family::Data, key);
                }
            }
            wiped.append(&mut batch.clone());
            Some(wiped)
        }
        _ => None,
    }
}

/// Whether `value` is an eventual record that satisfies the predicate.
fn is_eventual(value: &[u8], predicate: impl Fn(&Record) -> bool) -> bool {
    Record::decode(Bytes::copy_from_slice(value))
        .is_ok_and(|record| record.origin_sequence > 0 && predicate(&record))
}

fn without_tombstone(op: Op<'_>) -> Op<'_> {
    match op {
        Op::Put { family: family @ Family::Data, key, value }
            if is_eventual(value, |record| record.tombstone) =>
        {
            Op::Delete { family, key }
        }
        op => op,
    }
}

/// Returns the row with its timestamp moved an hour ahead, or `None` to leave it unchanged.
fn far_ahead(store: StoreId, family: Family, value: &[u8]) -> Option<Bytes> {
    let moved = |sequence: u64, timestamp: u64| {
        let is_foreign = Timestamp(timestamp).store().is_some_and(|origin| origin != store);
        (is_foreign && sequence > 0 && sequence.is_multiple_of(FAR_AHEAD_ONE_IN))
            .then(|| timestamp + HOUR)
    };
    match family {
        Family::OriginLog => {
            let mut entry = OriginEntry::decode(value).ok()?;
            entry.timestamp = moved(entry.sequence, entry.timestamp)?;
            Some(entry.encode_to_vec().into())
        }
        Family::Data => {
            let mut record = Record::decode(Bytes::copy_from_slice(value)).ok()?;
            record.timestamp.0 = moved(record.origin_sequence, record.timestamp.0)?;
            Some(record.encode())
        }
        _ => None,
    }
}

/// Whether to skip the sync of these batches: they touch origin logs but no Raft state.
pub(super) fn skips_sync(bug: Bug, unsynced: &[WriteBatch]) -> bool {
    let touches = |wanted: &[Family]| {
        let mut ops = unsynced.iter().flat_map(WriteBatch::ops);
        ops.any(|op| wanted.contains(&op.family()))
    };
    bug == Bug::UnsyncedEntrySent
        && touches(&[Family::OriginLog])
        && !touches(&[Family::RaftLog, Family::RaftState])
}

/// Rolls every stored version vector back by three entries.
pub(super) fn roll_back_vectors(disk: &MemoryEngine, batch: &mut WriteBatch) {
    for (key, value) in disk.scan(Family::Region, &KeyRange::all(), false).flatten() {
        if !key.get(8..).is_some_and(|rest| rest.starts_with(b"eventual/")) {
            continue;
        }
        if let Ok(mut row) = EventualRow::decode(value) {
            for part in &mut row.vector {
                part.sequence = part.sequence.saturating_sub(3);
            }
            batch.put(Family::Region, key, row.encode_to_vec());
        }
    }
}

/// Alters pushed entries in flight. `is_selected` selects the messages for bugs that strike only occasionally.
pub(super) fn forge_push(bug: Bug, from: StoreId, push: &mut PushOrigins, is_selected: bool) {
    for run in &mut push.runs {
        let relayed = u64::from(run.origin) != u64::from(from.get());
        for entry in &mut run.entries {
            let Ok(mut decoded) = OriginEntry::decode(entry.clone()) else {
                continue;
            };
            match bug {
                Bug::RestampOnRelay if relayed && decoded.timestamp > 0 => {
                    decoded.timestamp = Timestamp(decoded.timestamp).next().0;
                }
                // With a filler in its place, the receiver applies the later entries as if nothing were missing.
                Bug::GapAccepted if is_selected && decoded.filler_from == 0 => {
                    decoded = OriginEntry {
                        sequence: decoded.sequence,
                        filler_from: decoded.sequence,
                        ..OriginEntry::default()
                    };
                }
                _ => continue,
            }
            *entry = decoded.encode_to_vec().into();
            if bug == Bug::GapAccepted {
                return;
            }
        }
    }
}

/// The response of a replica that has synced a whole push.
pub(super) fn acknowledge(push: &PushOrigins) -> PushOriginsReply {
    let vectors = push.runs.iter().filter_map(|run| {
        let sequence = OriginEntry::decode(run.entries.last()?.clone()).ok()?.sequence;
        let vector = vec![VectorPart { origin: run.origin, sequence }];
        Some(NamespaceVector { namespace_id: run.namespace_id, epoch: run.epoch, vector })
    });
    PushOriginsReply { vectors: vectors.collect() }
}

/// The last version vector that each replica reported.
#[derive(Default)]
pub(super) struct LastReported(Mutex<BTreeMap<(StoreId, RegionId, NamespaceId), VersionVector>>);

impl LastReported {
    /// Caps a reported vector at the requester's own. A tombstone that all replicas have seen is then collected even if
    /// older writes are in flight.
    pub(super) fn trim(
        &self,
        region: RegionId,
        namespace: NamespaceId,
        (reporter, requester): (StoreId, StoreId),
        report: &mut EventualReport,
    ) {
        let Some(reported) = vector(&report.vector) else {
            return;
        };
        let mut last = self.0.lock();
        last.insert((reporter, region, namespace), reported.clone());
        let local = last.get(&(requester, region, namespace));
        let capped = reported.meet(local.unwrap_or(&VersionVector::new()));
        if capped != reported {
            // The digest no longer matches the capped vector, so prevent it from being compared.
            report.expired_through_ms = u64::MAX;
        }
        report.vector = vector_to_wire(&capped);
    }
}
