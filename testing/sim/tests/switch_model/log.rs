//! The region's committed Raft log, which has the same order on all replicas.
//!
//! Production code ([`switching::take`]) applies each step to the namespace. Each replica has a position in this
//! log. The rest of the model handles proposals, including those that are delayed or lost in a leader change.

use super::rules::{Rule, Rules};
use super::world::{NAMESPACE, Set, Vector, small, store};
use prost::Message;
use rdb_proto::raft::{SwitchStep, switch_step::Step};
use rdb_region::state::NamespaceState;
use rdb_region::switching::{self, Change, Members};
use rdb_types::{Mode, StoreId};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    /// A switch step, encoded so that it can be hashed.
    Step(Arc<[u8]>),
    /// A strong write that a client made in this epoch.
    Put { epoch: u8 },
    /// A Raft membership change.
    Member { replica: u8, role: Role },
    /// Stops a store's eventual writes. The fence may leave out the stores in `missing`.
    Retire { replica: u8, missing: Set },
    /// Begins a joint change, in which both vote. The entry that makes `from` a learner ends it.
    Joint { from: u8, to: u8 },
    /// Hands the namespace to a child.
    Split,
    /// A proposal that takes effect only if the members last changed at index `after`. The leader no longer waits for one
    /// that is late.
    If { after: u8, entry: Arc<Entry>, is_late: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Learner,
    Voter,
    Removed,
}

impl Entry {
    pub fn step(step: &SwitchStep) -> Entry {
        Entry::Step(step.encode_to_vec().into())
    }
}

/// The parts of a namespace's state that the model reads frequently.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    pub strong: bool,
    pub epoch: u8,
    /// The participants of the seal in progress.
    pub sealing: Option<Set>,
    pub last_seal: u8,
    /// The fence of the last seal.
    pub fence: Vector,
    /// The region's time.
    pub last_timestamp: u8,
}

impl Seen {
    /// Whether replicas accept eventual writes.
    pub fn open(&self) -> bool {
        !self.strong && self.sealing.is_none()
    }
}

/// A position in the log.
#[derive(Clone, Debug)]
pub struct LogPosition {
    pub entry: Entry,
    /// The step and its effect, if it took effect.
    pub change: Option<(Change, SwitchStep)>,
    /// Whether this is a strong write that was applied.
    pub put: bool,
    /// The region's members after this entry.
    pub members: Arc<Members>,
    /// The stores that are leaving or have left.
    pub retired: Set,
    /// The index of the last entry that changed the members.
    pub last_change: u8,
    /// The voter that loses its vote when the joint change ends.
    pub outgoing: Option<u8>,
    /// The index of the split.
    pub split: Option<u8>,
    /// The namespace's state after this entry.
    pub state: NamespaceState,
    pub seen: Seen,
}

/// The log. Equality compares only the entries, from which everything else follows.
#[derive(Clone, Debug)]
pub struct Log {
    positions: Arc<Vec<LogPosition>>,
    hash: u64,
}

impl PartialEq for Log {
    fn eq(&self, other: &Log) -> bool {
        self.hash == other.hash && self.positions.len() == other.positions.len()
    }
}

impl Hash for Log {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

/// These replicas, as voters.
pub fn voters(replicas: impl IntoIterator<Item = u8>) -> Members {
    let all: BTreeSet<StoreId> = replicas.into_iter().map(store).collect();
    Members { voters: all.clone(), all }
}

impl Log {
    /// A region in which the namespace was just installed.
    pub fn new(mode: Mode, members: Members) -> Log {
        let state = NamespaceState::new(mode);
        let first = LogPosition {
            entry: Entry::Put { epoch: 0 },
            change: None,
            put: false,
            members: Arc::new(members),
            retired: Set::default(),
            last_change: 0,
            outgoing: None,
            split: None,
            seen: see(&state, 0),
            state,
        };
        Log { positions: Arc::new(vec![first]), hash: 0 }
    }

    /// The index of the last entry. Index 0 is the initial state.
    pub fn end(&self) -> u8 {
        small(self.positions.len()) - 1
    }

    pub fn at(&self, index: u8) -> &LogPosition {
        &self.positions[usize::from(index)]
    }

    pub fn last(&self) -> &LogPosition {
        self.at(self.end())
    }

    pub fn positions(&self) -> impl Iterator<Item = (u8, &LogPosition)> {
        self.positions.iter().enumerate().map(|(i, p)| (small(i), p))
    }

    /// Appends a committed entry. Returns `true` if a step of a superseded attempt took effect.
    pub fn append(&mut self, entry: Entry, rules: Rules) -> bool {
        let before = self.last();
        let (mut members, mut retired) = (before.members.clone(), before.retired);
        let (mut state, mut last_timestamp) = (before.state.clone(), before.seen.last_timestamp);
        let (mut change, mut put, mut overtaken) = (None, false, false);
        let LogPosition { mut last_change, mut outgoing, mut split, .. } = *before;
        match &entry {
            Entry::Put { epoch } => {
                put = before.seen.strong && before.seen.epoch == *epoch
                    || !rules.keep(Rule::EpochOfWrites);
                last_timestamp += u8::from(put);
            }
            Entry::Member { replica, role } => {
                let (members, store) = (Arc::make_mut(&mut members), store(*replica));
                let is_new = !members.all.remove(&store);
                if is_new || *role == Role::Removed && !rules.keep(Rule::RetiredUntilReturn) {
                    retired = retired.without(Set::one(*replica));
                }
                (last_change, outgoing) = (self.end() + 1, None);
                members.voters.remove(&store);
                members.all.extend((*role != Role::Removed).then_some(store));
                members.voters.extend((*role == Role::Voter).then_some(store));
            }
            Entry::Joint { from, to } => {
                Arc::make_mut(&mut members).voters.insert(store(*to));
                (last_change, outgoing) = (self.end() + 1, Some(*from));
            }
            // As `Applier::split_off`.
            Entry::Split if state.sealing.is_some() || outgoing.is_some() => {}
            Entry::Split => split = split.or(Some(self.end() + 1)),
            Entry::If { .. } => unreachable!("the leader checks the condition"),
            // As `Applier::retire`, which needs a storage engine.
            Entry::Retire { replica, missing } => {
                let is_due = (!retired.has(*replica) || state.fence_due.is_some())
                    && (state.sealing.is_none() || rules.keep(Rule::FenceDueWhileSealing));
                if state.mode == Mode::Eventual && is_due {
                    let due = state.fence_due.get_or_insert_default();
                    due.extend(missing.items().map(store));
                    due.extend((!rules.keep(Rule::LeaverTakesPart)).then(|| store(*replica)));
                }
                retired = retired.with(Set::one(*replica));
            }
            Entry::Step(encoded) => {
                let mut step = SwitchStep::decode(&encoded[..]).unwrap();
                assert_eq!(step.namespace_id, NAMESPACE.0);
                overtaken = step.attempt < state.attempt;
                if !rules.keep(Rule::EpochInApply) {
                    step.expected_epoch = state.epoch.0;
                }
                if !rules.keep(Rule::AttemptInApply) {
                    step.attempt = step.attempt.max(state.attempt);
                }
                let mut counted = taking_part(&members, rules);
                if let Some(Step::BeginSeal(begin)) = &step.step
                    && !rules.keep(Rule::QuorumTakesPart)
                {
                    // The remaining stores count as a quorum by themselves.
                    let missing = begin.accept_missing.iter();
                    for store in missing.filter_map(|id| StoreId::new(u64::from(*id))) {
                        counted.voters.remove(&store);
                    }
                }
                let taken = switching::take(&mut state, &counted, &step).ok();
                if let (Some(Change::Sealed), Some(Step::Seal(seal))) = (taken, &step.step)
                    && rules.keep(Rule::SealLiftsTime)
                {
                    last_timestamp = last_timestamp.max(small(seal.last_timestamp));
                }
                change = taken.map(|taken| (taken, step));
            }
        }
        let broke =
            overtaken && change.as_ref().is_some_and(|(c, _)| *c != Change::AttemptRecorded);
        let mut hasher = DefaultHasher::new();
        (self.hash, &entry).hash(&mut hasher);
        self.hash = hasher.finish();
        Arc::make_mut(&mut self.positions).push(LogPosition {
            entry,
            change,
            put,
            members,
            retired,
            last_change,
            outgoing,
            split,
            seen: see(&state, last_timestamp),
            state,
        });
        broke
    }
}

impl std::fmt::Display for LogPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.entry, &self.change) {
            (Entry::Put { epoch }, _) => write!(f, "put of epoch {epoch}, counted: {}", self.put),
            (Entry::Member { replica, role }, _) => {
                write!(f, "store {}: {role:?}", store(*replica))
            }
            (Entry::Retire { replica, .. }, _) => write!(f, "store {} retires", store(*replica)),
            (Entry::Joint { from, to }, _) => {
                write!(f, "store {} takes the vote of {}", store(*to), store(*from))
            }
            (Entry::Split, _) => write!(f, "split at {:?}", self.split),
            (_, None) => write!(f, "a step that does not count"),
            (_, Some((change, step))) => {
                write!(f, "{change:?} by attempt {}", step.attempt)
            }
        }
    }
}

/// The members that participate in a switch.
pub fn taking_part(members: &Members, rules: Rules) -> Members {
    let mut members = members.clone();
    if !rules.keep(Rule::LearnersTakePart) {
        members.all.clone_from(&members.voters);
    }
    members
}

fn see(state: &NamespaceState, last_timestamp: u8) -> Seen {
    let fence = state.fences.last().map(|fence| &fence.vector);
    Seen {
        strong: state.mode == Mode::Strong,
        epoch: small(state.epoch.0),
        sealing: state.sealing.as_ref().map(|sealing| Set::of_stores(&sealing.participants)),
        last_seal: small(state.last_seal().0),
        fence: fence.map(Vector::from_real).unwrap_or_default(),
        last_timestamp,
    }
}
