//! State of the GC model: the log, three replicas of one key, delayed messages and the remaining event budget.
//!
//! The key has a value initially, and is then written and deleted. The model tracks only each replica's record and
//! its knowledge of what the other replicas hold.

use crate::switch_model::log::Log;
use crate::switch_model::world::{LOG, REPLICAS, Vector, store};
use rdb_region::eventual::EventualState;
use rdb_types::merge::{Winner, winner};
use rdb_types::{Record, Timestamp};

/// An immutable write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Write {
    /// The eventual period in which it was acknowledged, identified by the epoch of the preceding seal.
    pub time: u8,
    pub origin: u8,
    pub sequence: u8,
    /// The timestamp. It exceeds all that the writer had seen, and is unique because it encodes the writer.
    pub timestamp: u8,
    pub deletion: bool,
}

impl Write {
    pub fn within(self, vector: Vector) -> bool {
        self.origin == LOG || self.sequence <= vector.get(self.origin)
    }

    fn record(self) -> Record {
        Record {
            timestamp: Timestamp(u64::from(self.timestamp)),
            tombstone: self.deletion,
            origin_sequence: u64::from(self.sequence),
            ..Record::default()
        }
    }
}

/// A replica's state, in memory or on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The applied log index.
    pub applied: u8,
    pub vector: Vector,
    /// The GC watermark, which any merged data must cover.
    pub gc_watermark: Vector,
    /// The last sequence number assigned to a local write.
    pub given: u8,
    /// The largest timestamp seen.
    pub last_timestamp: u8,
    /// The key's current record, which may be a tombstone.
    pub current: Option<Write>,
    /// The replica is joining and waits for its first snapshot.
    pub blank: bool,
    /// A seal excluded the replica, so it waits for a snapshot resync.
    pub stuck: bool,
}

impl Replica {
    pub fn waits(&self) -> bool {
        self.blank || self.stuck
    }

    /// Merges a write, with production code choosing the winner.
    pub fn merge(&mut self, write: Write) {
        let current = self.current.map(Write::record);
        if winner(current.as_ref(), &write.record()) == Winner::Incoming {
            self.current = Some(write);
        }
        self.last_timestamp = self.last_timestamp.max(write.timestamp);
    }

    /// Converts to the server's representation.
    pub fn real(&self, me: u8) -> EventualState {
        EventualState {
            vector: self.vector.to_real(),
            gc_watermark: self.gc_watermark.to_real(),
            sequence_bound: u64::from(self.given.max(self.vector.get(me))),
            last_timestamp: Timestamp(u64::from(self.last_timestamp)),
            ..EventualState::default()
        }
    }

    /// Updates from the server's representation.
    pub fn set(&mut self, real: &EventualState) {
        let number = |number: u64| u8::try_from(number).unwrap();
        self.vector = Vector::from_real(&real.vector);
        self.gc_watermark = Vector::from_real(&real.gc_watermark);
        self.given = number(real.sequence_bound);
        self.last_timestamp = number(real.last_timestamp.0);
    }
}

/// A report received from another replica. It is lost on restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReceivedReport {
    pub applied: u8,
    pub epoch: u8,
    pub vector: Vector,
}

/// A store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    /// The in-memory state.
    pub written: Replica,
    /// The state that survives a crash.
    pub durable: Replica,
    pub received: [Option<ReceivedReport>; REPLICAS as usize],
    /// Sync data that has arrived and is not merged yet.
    pub arrived: Option<Replica>,
}

/// The remaining number of events of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    pub puts: u8,
    pub deletions: u8,
    /// Syncs that the network delays.
    pub late: u8,
    pub crashes: u8,
    pub joins: u8,
    /// Aborted seals. The epoch changes, but the eventual period continues.
    pub aborts: u8,
    /// Seals that end an eventual period and start the next. A seal may exclude a store.
    pub turns: u8,
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct World {
    pub log: Log,
    /// All acknowledged writes, in order.
    pub writes: Vec<Write>,
    pub nodes: [Node; REPLICAS as usize],
    /// Delayed syncs. They may arrive at any time, at any eligible replica, and more than once.
    pub late: Vec<Replica>,
    pub left: Budget,
}

impl World {
    pub fn node(&self, me: u8) -> &Node {
        &self.nodes[usize::from(me)]
    }

    pub fn node_mut(&mut self, me: u8) -> &mut Node {
        &mut self.nodes[usize::from(me)]
    }

    pub fn written(&self, me: u8) -> &Replica {
        &self.node(me).written
    }

    pub fn epoch(&self, replica: &Replica) -> u8 {
        self.log.at(replica.applied).seen.epoch
    }

    /// The replica's eventual period.
    pub fn time(&self, replica: &Replica) -> u8 {
        self.log.at(replica.applied).seen.last_seal
    }

    /// Whether a replica accepts writes.
    pub fn open(&self, me: u8) -> bool {
        let mine = self.written(me);
        !mine.waits() && self.named(me, mine.applied) && self.log.at(mine.applied).seen.open()
    }

    /// Whether a replica is a member at this log index.
    pub fn named(&self, me: u8, index: u8) -> bool {
        self.log.at(index).members.all.contains(&store(me))
    }
}
