//! Planted bugs in the counters and collections of eventual namespaces.
//!
//! An entry is altered as it enters an origin log and as it is pushed from memory, so every store holds the same wrong entry.

use super::Bug;
use super::collections::{swept_range, without_cleared_at};
use crate::network::{Answer, Envelope, Tap};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{OriginEntry, peer_request, peer_response};
use rdb_region::layout;
use rdb_storage::{Family, Op, View, WriteBatch};
use rdb_types::collection::{Kind, PREFIX, SORTED_BY_SCORE, parse_row_key};
use rdb_types::merge::{MergeState, Number};
use rdb_types::{GlobalKey, Record};

/// Rewrites a batch before it reaches `disk`.
pub(super) fn rewrite(bug: Bug, disk: &dyn View, batch: &WriteBatch) -> WriteBatch {
    let is_merge = batch.ops().any(|op| matches!(op, Op::Put { family: Family::OriginLog, .. }));
    let mut rewritten = WriteBatch::new();
    for op in batch.ops() {
        match op {
            Op::Put { family: Family::Expiry, key, value: [] }
                if bug == Bug::FieldsNeverRemoved
                    && key.windows(PREFIX.len()).any(|it| it == PREFIX) => {}
            Op::Put { family: Family::Expiry, key, .. }
                if bug == Bug::DatesNeverMoved
                    && layout::parse_date(&Bytes::copy_from_slice(key)).is_some() => {}
            Op::Put { family, key, value } => match forged(bug, family, value) {
                Some(value) => rewritten.put(family, key, value),
                None => rewritten.push(op),
            },
            Op::Delete { family: Family::Data, key } if is_merge && is_kept(bug, key) => {}
            _ => rewritten.push(op),
        }
    }
    if bug == Bug::SweepRemovesNewerElements {
        for range in batch.ops().filter_map(|op| swept_range(disk, op)) {
            for (key, row) in disk.scan(Family::Data, &range, false).flatten() {
                if Record::decode(row).is_ok_and(|row| row.origin_sequence > 0) {
                    rewritten.delete(Family::Data, key);
                }
            }
        }
    }
    rewritten
}

/// Returns the value to store instead, or `None` to leave it unchanged.
fn forged(bug: Bug, family: Family, stored: &[u8]) -> Option<Bytes> {
    match (bug, family) {
        (Bug::IncrementSentAsPut | Bug::SketchSentAsPut, Family::OriginLog) => {
            let entry = OriginEntry::decode(stored).ok()?;
            let state = MergeState::decode(entry.merge_state.clone(), &Bytes::new())?;
            let value = state.value(Number::Text).filter(|_| !state.increments.is_empty())?;
            Some(OriginEntry { value, merge_state: Bytes::new(), ..entry }.encode_to_vec().into())
        }
        (Bug::EvictionSentAsDelete, Family::OriginLog) => {
            let entry = OriginEntry::decode(stored).ok().filter(|it| it.is_eviction)?;
            Some(
                OriginEntry { deletion: true, merge_state: Bytes::new(), ..entry }
                    .encode_to_vec()
                    .into(),
            )
        }
        (Bug::ElementRemovalNotSent, Family::OriginLog) => {
            let mut entry = OriginEntry::decode(stored).ok()?;
            entry.elements.retain(|it| it.value.is_some() || !it.merge_state.is_empty());
            Some(entry.encode_to_vec().into())
        }
        (Bug::DeleteKeepsElements, Family::Data) => {
            let record = Record::decode(Bytes::copy_from_slice(stored)).ok()?;
            without_cleared_at(stored).filter(|_| !record.merge_state.is_empty())
        }
        _ => None,
    }
}

/// Whether the row with this global key stays although a merge removes it.
fn is_kept(bug: Bug, key: &[u8]) -> bool {
    let global = GlobalKey::from_bytes(Bytes::copy_from_slice(key));
    let row = global.and_then(|global| parse_row_key(&global.user_key()));
    row.is_some_and(|(_, subkey)| match bug {
        Bug::DeleteKeepsElements => Kind::of_member(&subkey).is_some(),
        Bug::StaleIndexRowKept => subkey.first() == Some(&SORTED_BY_SCORE),
        _ => false,
    })
}

/// Forges pushed entries, and the records of anti-entropy syncs.
pub(super) struct Forger(pub(super) Bug);

impl Tap for Forger {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        if let peer_request::Body::PushOrigins(push) = &mut envelope.body {
            for entry in push.runs.iter_mut().flat_map(|run| &mut run.entries) {
                if let Some(altered) = forged(self.0, Family::OriginLog, entry) {
                    *entry = altered;
                }
            }
        }
        None
    }

    fn answer(&self, _: &Envelope, answer: &mut Answer) {
        if let (Bug::SyncDropsMergeStates, Ok(peer_response::Body::CompareRange(reply))) =
            (self.0, answer)
        {
            for stored in &mut reply.records {
                if let Ok(record) = Record::decode(stored.record.clone()) {
                    stored.record = Record { merge_state: Bytes::new(), ..record }.encode();
                }
            }
        }
    }
}
