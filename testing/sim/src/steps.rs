//! Finds the steps of moves and splits in the messages between stores, and keeps messages to deliver them late.
//!
//! Most steps take a few milliseconds, so faults at random times would rarely hit them.

use crate::network::{Answer, Envelope, Tap};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::change_placement::Change;
use rdb_proto::raft::command::Kind;
use rdb_proto::raft::entry::Payload;
use rdb_proto::raft::peer_request::Body;
use rdb_proto::raft::{BackupStep, Command, Entry, backup_step};
use rdb_types::{RegionId, StoreId};
use std::time::Duration;
use tokio::sync::oneshot;

/// The most messages kept for one replica.
const KEPT: usize = 300;

/// A step, at the moment when its first message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    SetVoters,
    /// A learner is added or removed, or a joint configuration ends.
    Members,
    Fetch,
    Joint,
    Retire,
    Seal,
    RecordRemoval,
    RecordDeletion,
    Dedicate,
    SplitOff,
    FinishSplit,
    SplitShard,
    PrepareSplit,
    CommitSplit,
    CloseShard,
    MergeShards,
}

impl Step {
    pub(crate) const OF_MOVE: [Step; 8] = [
        Step::SetVoters,
        Step::Members,
        Step::Fetch,
        Step::Joint,
        Step::Retire,
        Step::Seal,
        Step::RecordRemoval,
        Step::RecordDeletion,
    ];
    pub(crate) const OF_SPLIT: [Step; 4] =
        [Step::Dedicate, Step::SplitOff, Step::SplitOff, Step::FinishSplit];

    pub(crate) const OF_KEY_SPLIT: [Step; 6] = [
        Step::SplitShard,
        Step::PrepareSplit,
        Step::CommitSplit,
        Step::CommitSplit,
        Step::Seal,
        Step::FinishSplit,
    ];

    fn is_in(self, body: &Body) -> bool {
        match body {
            Body::ReadRegion(_) => self == Step::Fetch,
            Body::AskSealing(ask) => self == Step::Seal && ask.promise,
            Body::Append(append) => {
                append.entries.iter().any(|it| Step::of_entry(it) == Some(self))
            }
            _ => false,
        }
    }

    fn of_entry(entry: &Entry) -> Option<Step> {
        match entry.payload.as_ref()? {
            Payload::Membership(it) if it.configs.len() > 1 => Some(Step::Joint),
            Payload::Membership(_) => Some(Step::Members),
            Payload::Command(command) => Step::of_command(command),
        }
    }

    fn of_command(command: &[u8]) -> Option<Step> {
        Some(match Command::decode(command).ok()?.kind? {
            Kind::RetireStore(_) => Step::Retire,
            Kind::SplitOff(_) => Step::SplitOff,
            Kind::PrepareSplit(_) => Step::PrepareSplit,
            Kind::CommitSplit(_) => Step::CommitSplit,
            Kind::CloseShard(_) => Step::CloseShard,
            Kind::ChangePlacement(change) => match change.change? {
                Change::SetVoters(_) => Step::SetVoters,
                Change::RecordRemoval(_) => Step::RecordRemoval,
                Change::RecordDeletion(_) => Step::RecordDeletion,
                Change::Dedicate(_) | Change::SetReplicas(_) | Change::MakeSharded(_) => {
                    Step::Dedicate
                }
                Change::SplitShard(_) => Step::SplitShard,
                Change::MergeShards(_) => Step::MergeShards,
                Change::FinishSplit(_) => Step::FinishSplit,
                Change::Enable(_)
                | Change::SetDefaultReplicas(_)
                | Change::Pause(_)
                | Change::DropSplit(_) => return None,
            },
            _ => return None,
        })
    }
}

/// The messages of one replica, and the commands that the meta region got meanwhile.
struct Recording {
    replica: (RegionId, StoreId),
    heartbeats: u64,
    messages: Vec<Envelope>,
}

type Awaited = (Step, RegionId, oneshot::Sender<[StoreId; 2]>);

#[derive(Default)]
pub(crate) struct Steps {
    awaited: Mutex<Vec<Awaited>>,
    recording: Mutex<Option<Recording>>,
}

impl Steps {
    /// Yields the sender and the receiver of the next message that carries `step`, in `region` or in the meta region.
    pub(crate) fn next(&self, step: Step, region: RegionId) -> oneshot::Receiver<[StoreId; 2]> {
        let (sender, receiver) = oneshot::channel();
        self.awaited.lock().push((step, region, sender));
        receiver
    }

    /// Starts to keep the messages of a replica, in place of any other's.
    pub(crate) fn record(&self, region: RegionId, store: StoreId) {
        let recording = Recording { replica: (region, store), heartbeats: 0, messages: Vec::new() };
        *self.recording.lock() = Some(recording);
    }

    pub(crate) fn take_recorded(&self) -> Vec<Envelope> {
        self.recording.lock().take().map(|it| it.messages).unwrap_or_default()
    }
}

impl Recording {
    fn wants(&mut self, envelope: &Envelope) -> bool {
        let (region, store) = self.replica;
        let is_own = envelope.region == region && [envelope.from, envelope.to].contains(&store);
        match &envelope.body {
            // A repeat of the others could undo a later request of the operator.
            Body::Propose(propose) => Step::of_command(&propose.command)
                .is_some_and(|step| step != Step::Dedicate && step != Step::SplitOff),
            Body::Append(append) if is_own && append.entries.is_empty() => {
                self.heartbeats += 1;
                self.heartbeats.is_multiple_of(10)
            }
            Body::Append(_)
            | Body::Vote(_)
            | Body::PreVote(_)
            | Body::TransferLeader(_)
            | Body::SnapshotChunk(_)
            | Body::PushOrigins(_)
            | Body::AskSealing(_) => is_own,
            _ => false,
        }
    }
}

impl Tap for Steps {
    fn leaves(&self, envelope: &Envelope) {
        let mut awaited = self.awaited.lock();
        let is_over = |(step, region, sender): &mut (Step, RegionId, oneshot::Sender<_>)| {
            sender.is_closed()
                || [*region, RegionId::META].contains(&envelope.region)
                    && step.is_in(&envelope.body)
        };
        for (_, _, sender) in awaited.extract_if(.., is_over) {
            let _ = sender.send([envelope.from, envelope.to]);
        }
        if let Some(recording) = self.recording.lock().as_mut()
            && recording.messages.len() < KEPT
            && recording.wants(envelope)
        {
            recording.messages.push(envelope.clone());
        }
    }

    /// Some sources of a backup pin their views late, so that writes have time to separate them.
    fn delay(&self, envelope: &Envelope) -> Duration {
        let Body::Backup(BackupStep { id, step: Some(backup_step::Step::Pin(_)) }) = envelope.body
        else {
            return Duration::ZERO;
        };
        let is_late = (id ^ u64::from(envelope.to.get())).is_multiple_of(3);
        Duration::from_millis(if is_late { 100 } else { 0 })
    }

    fn request(&self, _: &mut Envelope) -> Option<Answer> {
        None
    }

    fn answer(&self, _: &Envelope, _: &mut Answer) {}
}
