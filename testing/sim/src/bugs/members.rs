//! Planted bugs in the writes and messages of membership changes.

use super::Bug;
use super::promises::Disks;
use crate::network::{Answer, Envelope, Tap};
use prost::Message;
use rdb_proto::raft::{
    InstallMark, RegionReport, RegionRow, Roster, SealingReply, peer_request, peer_response,
};
use rdb_region::layout;
use rdb_runtime::store_keys;
use rdb_storage::{Family, Op, View, WriteBatch};
use rdb_types::{Record, RegionId};
use std::collections::BTreeMap;

/// The highest region id that a joining store's bugs affect.
const LAST_REGION: u64 = 5;
/// The highest one in a forged report. Moves need regions of their own.
const LAST_FORGED_REGION: u64 = 32;

/// Rewrites a batch before it reaches `disk`.
pub(super) fn rewrite(bug: Bug, disk: &dyn View, batch: &WriteBatch) -> WriteBatch {
    let mark = |region| disk.get(Family::Region, &store_keys::installing(RegionId(region))).ok()?;
    let is_joining = (2..=LAST_REGION)
        .filter_map(mark)
        .any(|row| InstallMark::decode(row).is_ok_and(|mark| mark.first));
    let is_dropped = |op: &Op<'_>| {
        let Op::Put { family: Family::Data, value, .. } = op else {
            return false;
        };
        let record = Record::decode(value.to_vec().into()).unwrap_or_default();
        match bug {
            Bug::JoinWithoutEventualData => record.origin_sequence > 0,
            Bug::JoinWithoutTombstones => record.tombstone,
            _ => false,
        }
    };
    let mut rewritten: WriteBatch =
        batch.ops().filter(|op| !(is_joining && is_dropped(op))).collect();
    for op in batch.ops().filter(|_| bug == Bug::AbandonedCountsAsDrained) {
        if let Op::Put { family: Family::Region, key, value } = op
            && *key == store_keys::row("roster")
            && let Ok(mut roster) = Roster::decode(value)
        {
            roster.removed.iter_mut().for_each(|removed| removed.drained = true);
            rewritten.put(Family::Region, key, roster.encode_to_vec());
        }
    }
    rewritten
}

/// Forges responses.
pub(super) struct Forger {
    bug: Bug,
    disks: Disks,
    /// The last seal response of a store that is not leaving, by region, namespace, epoch and whether it is a promise.
    responses: parking_lot::Mutex<BTreeMap<(RegionId, u32, u64, bool), SealingReply>>,
}

impl Forger {
    pub(super) fn new(bug: Bug, disks: Disks) -> Forger {
        Forger { bug, disks, responses: Default::default() }
    }

    /// Whether the receiver is leaving, according to the sender's disk.
    fn is_retired(&self, envelope: &Envelope) -> Option<bool> {
        let disk = self.disks.lock().get(&envelope.from)?.clone();
        let row = disk.get(Family::Region, &layout::region(envelope.region)).ok()??;
        Some(RegionRow::decode(row).ok()?.retired.contains(&u32::from(envelope.to.get())))
    }
}

impl Tap for Forger {
    fn request(&self, _: &mut Envelope) -> Option<Answer> {
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        match (self.bug, &envelope.body, answer) {
            (Bug::PromotedEarly, _, Ok(peer_response::Body::Status(status))) => {
                // Only the first report of a region is used, so genuine reports take precedence.
                status.regions.extend((1..=LAST_FORGED_REGION).map(|region_id| RegionReport {
                    region_id,
                    applied_index: u64::MAX,
                    ..RegionReport::default()
                }));
            }
            (Bug::RemovalNotAnnounced, _, Ok(peer_response::Body::ClockReading(reading))) => {
                reading.roster = None
            }
            (Bug::DrainSkipped, peer_request::Body::AskSealing(ask), answer) => {
                let question = (envelope.region, ask.namespace_id, ask.epoch, ask.promise);
                let mut responses = self.responses.lock();
                if self.is_retired(envelope) == Some(true) {
                    if let Some(other) = responses.get(&question) {
                        *answer = Ok(peer_response::Body::Sealing(other.clone()));
                    }
                } else if let Ok(peer_response::Body::Sealing(reply)) = answer {
                    responses.insert(question, reply.clone());
                }
            }
            _ => {}
        }
    }
}
