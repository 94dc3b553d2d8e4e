//! Network tap that injects planted bugs by altering messages.

use super::Bug;
use crate::network::{Answer, Envelope, Tap};
use parking_lot::Mutex;
use rdb_proto::raft::{self, append_reply, peer_request, peer_response};
use rdb_raft::transport::TransportError;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::{Duration, Instant};

/// One in this many messages is forged, for bugs that would stall the cluster if all were.
const FORGE_ONE_IN: u64 = 40;
/// A store that has answered nothing for this long is silent.
const SILENT_AFTER: Duration = Duration::from_millis(600);

/// Forges messages.
pub(super) struct Forger {
    bug: Bug,
    message_count: AtomicU64,
    /// The newest leader's vote of each region.
    newest: Mutex<BTreeMap<RegionId, raft::Vote>>,
    /// The last read index that each replica was sent.
    read_indexes: Mutex<BTreeMap<(RegionId, StoreId), u64>>,
    /// The time of the last response, by requester and responder.
    answered_at: Mutex<BTreeMap<(StoreId, StoreId), Instant>>,
    reported: super::eventual::LastReported,
    seals: super::switching::Reported,
    promises: super::promises::Promises,
    votes: super::votes::Reported,
    disks: super::promises::Disks,
}

impl Forger {
    pub(super) fn new(bug: Bug, disks: super::promises::Disks) -> Forger {
        Forger {
            bug,
            message_count: AtomicU64::new(0),
            newest: Mutex::default(),
            read_indexes: Mutex::default(),
            answered_at: Mutex::default(),
            reported: super::eventual::LastReported::default(),
            seals: super::switching::Reported::default(),
            promises: super::promises::Promises::new(disks.clone()),
            disks,
            votes: super::votes::Reported::default(),
        }
    }

    fn applied(&self, store: StoreId, region: u64) -> Option<u64> {
        let disk = self.disks.lock().get(&store)?.clone();
        Some(rdb_region::state::region_row(RegionId(region), &*disk).ok()?.applied?.index)
    }

    fn forge_transfer(&self, op: &mut raft::WriteOp) {
        let Some(mut txn) = op.txn().filter(|txn| txn.failure.is_empty()) else {
            return;
        };
        match self.bug {
            Bug::TxnAppliedTwice => op.request_id.clear(),
            Bug::TxnComparesDropped => txn.compare.clear(),
            _ if self.is_selected() => drop(txn.success.pop()),
            _ => {}
        }
        op.value = prost::Message::encode_to_vec(&txn).into();
    }

    fn is_selected(&self) -> bool {
        (self.message_count.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(FORGE_ONE_IN)
    }
}

impl Tap for Forger {
    fn intercept(&self, envelope: &Envelope) -> Option<Answer> {
        if let peer_request::Body::PushOrigins(push) = &envelope.body
            && self.answered_at.lock().get(&(envelope.from, envelope.to))?.elapsed() > SILENT_AFTER
        {
            return Some(Ok(peer_response::Body::PushOrigins(super::eventual::acknowledge(push))));
        }
        let only_confirms =
            matches!(&envelope.body, peer_request::Body::Append(it) if it.only_confirms);
        (self.bug == Bug::ConfirmationAssumed && only_confirms)
            .then(|| Ok(peer_response::Body::Append(raft::AppendReply::default())))
    }

    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        if matches!(self.bug, Bug::FenceSkipped | Bug::PromiseNotBinding) {
            return self.promises.request(self.bug, envelope);
        }
        let region = envelope.region;
        match (self.bug, &mut envelope.body) {
            (Bug::ReadIndexSkipped, peer_request::Body::ReadIndex(_)) => {
                let reply = raft::ReadIndexReply { index: 0 };
                Some(Ok(peer_response::Body::ReadIndex(reply)))
            }
            (
                Bug::PointContinuedTooLate | Bug::PointSkipsSlices,
                peer_request::Body::Backup(raft::BackupStep {
                    step: Some(raft::backup_step::Step::Open(open)),
                    ..
                }),
            ) => {
                let changes = open.changes.as_mut()?;
                for last in &mut changes.last {
                    match self.bug {
                        Bug::PointSkipsSlices => last.own_mark = changes.shared_mark,
                        _ => {
                            last.index = last.index.max(self.applied(envelope.to, last.region_id)?)
                        }
                    }
                }
                None
            }
            (Bug::AcknowledgeWithoutStoring, peer_request::Body::Append(append))
                if !append.entries.is_empty() && self.is_selected() =>
            {
                let reply = raft::AppendReply {
                    result: append_reply::Result::Success as i32,
                    ..Default::default()
                };
                Some(Ok(peer_response::Body::Append(reply)))
            }
            (Bug::OldTermAccepted, peer_request::Body::Append(append)) => {
                let mut newest = self.newest.lock();
                let vote = append.vote.unwrap_or_default();
                let known = newest.entry(region).or_insert(vote);
                if vote.term >= known.term {
                    *known = vote;
                } else {
                    append.vote = Some(*known);
                }
                None
            }
            (Bug::CommittedTooEarly, peer_request::Body::Append(append)) => {
                if let Some(last) = append.entries.last() {
                    append.committed = last.log_id;
                }
                None
            }
            (Bug::RequestIdDropped, peer_request::Body::Write(write)) => {
                for op in &mut write.ops {
                    op.request_id.clear();
                }
                None
            }
            (bug, peer_request::Body::Write(write)) if bug.is_about_transactions() => {
                write.ops.iter_mut().for_each(|op| self.forge_transfer(op));
                None
            }
            (Bug::RestampOnRelay | Bug::GapAccepted, peer_request::Body::PushOrigins(push)) => {
                let should_forge = self.is_selected();
                super::eventual::forge_push(self.bug, envelope.from, push, should_forge);
                None
            }
            (Bug::EpochUnchecked, peer_request::Body::PushOrigins(push)) => {
                self.seals.forge_epoch(envelope.to, region, push);
                None
            }
            (Bug::VotesCountedTwice, _) => {
                self.votes.request(envelope);
                None
            }
            (Bug::DrainOneShort | Bug::PromiseCountedTwice, _) => {
                let reply = self.seals.earlier_reply(self.bug, envelope)?;
                Some(Ok(peer_response::Body::Sealing(reply)))
            }
            _ => None,
        }
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        match (self.bug, answer) {
            (Bug::NaiveTombstoneRule, Ok(peer_response::Body::Reports(reply))) => {
                for report in &mut reply.reports {
                    let namespace = NamespaceId(report.namespace_id);
                    let between = (envelope.to, envelope.from);
                    self.reported.trim(envelope.region, namespace, between, report);
                }
            }
            (Bug::ReadIndexReused, Ok(peer_response::Body::ReadIndex(reply))) => {
                let replica = (envelope.region, envelope.from);
                let earlier = self.read_indexes.lock().insert(replica, reply.index);
                reply.index = earlier.unwrap_or(reply.index);
            }
            (Bug::LeaseOutlastsPromise, Ok(peer_response::Body::Append(reply))) => {
                reply.lease_ms *= 8;
            }
            (Bug::PointWithoutDeletes, Ok(peer_response::Body::Backup(reply))) => {
                reply.rows.iter_mut().for_each(|page| page.rows.retain(|row| row.value.is_some()));
            }
            (Bug::UnansweredPushCounted, _) => {
                self.answered_at.lock().insert((envelope.from, envelope.to), Instant::now());
            }
            (Bug::VotesCountedTwice, answer) => self.votes.answer(envelope, answer),
            (Bug::FenceSkipped | Bug::PromiseNotBinding, answer) => {
                self.promises.answer(self.bug, envelope, answer);
            }
            (Bug::DrainOneShort | Bug::PromiseCountedTwice, answer) => {
                self.seals.count_twice(self.bug, envelope, answer);
            }
            (Bug::EpochUnchecked, Ok(peer_response::Body::Reports(reply))) => {
                for report in &mut reply.reports {
                    let (namespace, epoch) = (report.namespace_id, &mut report.epoch);
                    self.seals.replace_epoch(envelope, namespace, epoch);
                }
            }
            (Bug::EpochUnchecked, Ok(peer_response::Body::PushOrigins(reply))) => {
                for part in &mut reply.vectors {
                    let (namespace, epoch) = (part.namespace_id, &mut part.epoch);
                    self.seals.replace_epoch(envelope, namespace, epoch);
                }
            }
            (Bug::VoteAlwaysGranted, Ok(peer_response::Body::Vote(reply))) => {
                if let peer_request::Body::Vote(request) | peer_request::Body::PreVote(request) =
                    &envelope.body
                {
                    reply.granted = true;
                    reply.vote = request.vote;
                    reply.last_log_id = request.last_log_id;
                }
            }
            (Bug::SentReportedAsUnsent, answer @ Ok(peer_response::Body::Write(_)))
                if self.is_selected() =>
            {
                *answer = Err(TransportError::Unreachable {
                    to: envelope.to,
                    why: "it was sent, and this says it was not".to_owned(),
                });
            }
            _ => {}
        }
    }
}
