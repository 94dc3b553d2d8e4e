//! State of the switch model: the log, the replicas, in-flight messages and the remaining event budget.
//!
//! The state is compact because the checker creates and compares millions of them.

use super::log::{Log, Seen};
use super::placement::{Map, Record};
use rdb_server::peer::switch::SwitchMachine;
use rdb_types::{NamespaceId, StoreId, VersionVector};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

pub const NAMESPACE: NamespaceId = NamespaceId(7);
pub const REPLICAS: u8 = 3;
/// Store ids are never reused, so a replacement needs one more.
pub const STORES: u8 = REPLICAS + 1;
/// The origin of strong writes: the log.
pub const LOG: u8 = STORES;

/// Converts to `u8`, which fits every number in a model.
pub fn small(number: impl TryInto<u8>) -> u8 {
    number.try_into().ok().unwrap()
}

/// Replicas are counted from 0, stores from 1.
pub fn store(replica: u8) -> StoreId {
    StoreId::new(u64::from(replica) + 1).unwrap()
}

pub fn replica(store: StoreId) -> u8 {
    small(store.get()) - 1
}

/// A set of writes or replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Set(pub u16);

impl Set {
    pub fn one(item: u8) -> Set {
        Set(1 << item)
    }

    pub fn of_stores(stores: &BTreeSet<StoreId>) -> Set {
        let stores = stores.iter().map(|store| Set::one(replica(*store)));
        stores.fold(Set::default(), Set::with)
    }

    pub fn has(self, item: u8) -> bool {
        self.0 & 1 << item != 0
    }

    pub fn items(self) -> impl Iterator<Item = u8> {
        (0..16).filter(move |item| self.has(*item))
    }

    pub fn with(self, other: Set) -> Set {
        Set(self.0 | other.0)
    }

    pub fn without(self, other: Set) -> Set {
        Set(self.0 & !other.0)
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The same items, after an insertion at `at` has shifted the later indexes up.
    fn moved(self, at: u8) -> Set {
        let below = (1 << at) - 1;
        Set(self.0 & below | (self.0 & !below) << 1)
    }
}

/// A version vector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vector(pub [u8; STORES as usize]);

impl Vector {
    pub fn get(self, origin: u8) -> u8 {
        self.0[usize::from(origin)]
    }

    pub fn raise(&mut self, origin: u8, sequence: u8) {
        let at = &mut self.0[usize::from(origin)];
        *at = sequence.max(*at);
    }

    /// Clears one origin.
    pub fn without(mut self, origin: u8) -> Vector {
        self.0[usize::from(origin)] = 0;
        self
    }

    pub fn join(&mut self, other: Vector) {
        (0..STORES).for_each(|origin| self.raise(origin, other.get(origin)));
    }

    pub fn covers(self, other: Vector) -> bool {
        (0..STORES).all(|origin| self.get(origin) >= other.get(origin))
    }

    pub fn from_real(vector: &VersionVector) -> Vector {
        let mut small_one = Vector::default();
        for (origin, sequence) in vector.iter() {
            small_one.raise(replica(origin), small(sequence));
        }
        small_one
    }

    pub fn to_real(self) -> VersionVector {
        let parts = (0..STORES).map(|origin| (store(origin), u64::from(self.get(origin))));
        parts.filter(|(_, sequence)| *sequence > 0).collect()
    }
}

/// An acknowledged write. All writes go to one key, which retains them all, so a newer write cannot hide a lost
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Write {
    /// The epoch in which it was acknowledged.
    pub epoch: u8,
    pub origin: u8,
    /// The sequence number at its origin, or the log index of a strong write.
    pub sequence: u8,
    pub timestamp: u8,
}

impl Write {
    pub fn is_strong(self) -> bool {
        self.origin == LOG
    }

    pub fn within(self, vector: Vector) -> bool {
        self.is_strong() || self.sequence <= vector.get(self.origin)
    }
}

/// A replica's state, in memory or on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The applied log index.
    pub applied: u8,
    pub vector: Vector,
    /// The last sequence number assigned to a local write.
    pub given: u8,
    /// The writes that it holds.
    pub data: Set,
    /// The quarantined writes.
    pub quarantined: Set,
    /// The replica waits for a snapshot resync and serves nothing.
    pub stuck: bool,
    /// The replica is joining and waits for its first snapshot.
    pub blank: bool,
    /// Writes whose records were silently lost. The origin log still has them.
    pub lost: Set,
    /// The version of the map that the store has applied.
    pub map: u8,
    pub record: Record,
    /// The replica has missed a split, and waits for a snapshot of the child.
    pub is_heir: bool,
}

impl Replica {
    /// Whether the replica needs a snapshot before it can do anything.
    pub fn waits(&self) -> bool {
        self.stuck || self.blank || self.is_heir
    }

    /// The store after it has deleted the replica. The quarantined writes are in the log by then.
    pub fn erased(self, record: Record) -> Replica {
        let Replica { given, quarantined, map, .. } = self;
        Replica { given, quarantined, map, record, blank: true, ..Replica::default() }
    }
}

/// A store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    /// The in-memory state.
    pub written: Replica,
    /// The state that survives a crash.
    pub durable: Replica,
}

impl Node {
    pub fn sync(&mut self) {
        self.durable = Replica { stuck: false, ..self.written };
    }
}

/// A leader's request to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    pub epoch: u8,
    /// The fence, and the replica that holds each origin's writes.
    pub promise: Option<(Vector, [u8; STORES as usize])>,
}

/// A replica's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Reply {
    pub epoch: u8,
    pub vector: Vector,
    pub data: Set,
    pub last_timestamp: u8,
    /// The replica cannot promise.
    pub refuses: bool,
}

/// An in-flight request or its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Call {
    pub leader: u8,
    pub to: u8,
    pub round: u8,
    pub question: Question,
    pub answer: Option<Reply>,
}

/// A delayed message. It may arrive at any time, at any eligible replica, and more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Late {
    /// Replicated eventual writes, with the sender's epoch at the time.
    Writes { from: u8, epoch: u8, vector: Vector, data: Set },
    /// A snapshot of the region.
    Snapshot { applied: u8, vector: Vector, data: Set },
}

/// A proposed step that is not yet in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    pub entry: super::log::Entry,
    /// Whether the current leader waits for its result.
    pub awaited: bool,
}

/// The remaining number of events of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    pub writes: u8,
    pub puts: u8,
    pub crashes: u8,
    pub elections: u8,
    /// Lost requests, replies and proposal results.
    pub losses: u8,
    pub late: u8,
    /// Seal timeouts.
    pub aborts: u8,
    /// Records that a replica silently loses while another holds them.
    pub corruptions: u8,
}

/// The production switch state machine, with a hash that is computed once per change.
#[derive(Clone, Debug)]
pub struct SwitchDriving {
    drive: Arc<SwitchMachine>,
    hash: u64,
}

impl Default for SwitchDriving {
    fn default() -> SwitchDriving {
        SwitchDriving::of(SwitchMachine::default())
    }
}

impl SwitchDriving {
    pub fn of(drive: SwitchMachine) -> SwitchDriving {
        let hash = foldhash::quality::FixedState::default().hash_one(&drive);
        let drive = Arc::new(drive);
        SwitchDriving { drive, hash }
    }

    pub fn take(&self) -> SwitchMachine {
        (*self.drive).clone()
    }
}

impl PartialEq for SwitchDriving {
    fn eq(&self, other: &SwitchDriving) -> bool {
        self.hash == other.hash
    }
}

impl Hash for SwitchDriving {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct World {
    pub log: Log,
    /// The index of the current desired mode, or `None` before the first.
    pub ordered: Option<u8>,
    /// The number of membership requests that the store table holds.
    pub requested: u8,
    /// The map of regions, if placement is enabled.
    pub map: Option<Map>,
    pub leader: Option<u8>,
    pub driving: SwitchDriving,
    /// The current leader's latest request round.
    pub round: u8,
    pub proposals: Vec<Proposal>,
    pub calls: Vec<Call>,
    pub late: Vec<Late>,
    /// All acknowledged writes, in order. Sets of writes refer to them by index.
    pub writes: Vec<Write>,
    pub nodes: [Node; STORES as usize],
    pub left: Budget,
    /// The transition properties that were violated.
    pub broken: Set,
}

/// Properties that a transition violates, not a state.
pub const ACKNOWLEDGED_AFTER_SEAL: u8 = 0;
pub const PARTICIPANT_LEFT_BEHIND: u8 = 1;
pub const CANCELLED_CAME_BACK: u8 = 2;
pub const USELESS_SNAPSHOT: u8 = 3;

impl World {
    pub fn node(&self, replica: u8) -> &Node {
        &self.nodes[usize::from(replica)]
    }

    pub fn node_mut(&mut self, replica: u8) -> &mut Node {
        &mut self.nodes[usize::from(replica)]
    }

    pub fn written(&self, replica: u8) -> &Replica {
        &self.node(replica).written
    }

    /// The namespace's state at a replica's applied index.
    pub fn seen(&self, replica: u8) -> Seen {
        self.log.at(self.written(replica).applied).seen
    }

    /// Whether a replica is a member at this log index.
    pub fn named(&self, replica: u8, index: u8) -> bool {
        self.log.at(index).members.all.contains(&store(replica))
    }

    /// The writes of a set that satisfy a predicate.
    pub fn filter(&self, set: Set, holds: impl Fn(Write) -> bool) -> Set {
        let positions = 0..small(self.writes.len());
        let positions = positions.filter(|at| set.has(*at) && holds(self.writes[usize::from(*at)]));
        positions.map(Set::one).fold(Set::default(), Set::with)
    }

    pub fn eventual(&self, set: Set) -> Set {
        self.filter(set, |write| !write.is_strong())
    }

    pub fn newest(&self, set: Set) -> u8 {
        let positions = 0..small(self.writes.len());
        let held = positions.filter(|at| set.has(*at));
        let timestamps = held.map(|at| self.writes[usize::from(at)].timestamp);
        timestamps.max().unwrap_or(0)
    }

    /// Records an acknowledged write and returns its singleton set. Writes are kept sorted, so that equivalent states
    /// compare equal.
    pub fn acknowledged(&mut self, write: Write) -> Set {
        let at = self.writes.binary_search(&write).unwrap_or_else(|at| at);
        self.writes.insert(at, write);
        let at = small(at);
        let move_up = |set: &mut Set| *set = set.moved(at);
        for node in &mut self.nodes {
            for replica in [&mut node.written, &mut node.durable] {
                move_up(&mut replica.data);
                move_up(&mut replica.quarantined);
                move_up(&mut replica.lost);
            }
        }
        for late in &mut self.late {
            match late {
                Late::Writes { data, .. } | Late::Snapshot { data, .. } => move_up(data),
            }
        }
        for call in &mut self.calls {
            if let Some(said) = &mut call.answer {
                move_up(&mut said.data);
            }
        }
        Set::one(at)
    }
}
