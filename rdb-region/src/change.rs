//! A visible change to a key, and its position in the region's change order.

use bytes::Bytes;
use rdb_types::{Dot, Epoch, Mode, Record};
use std::sync::Arc;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It has a value.
    Put,
    /// It was deleted.
    Delete,
    /// Its time to live is over.
    Expire,
}

/// A period that a namespace spends in one mode. Periods sort chronologically: strong, eventual, sealing, strong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time {
    /// The epoch of the last seal before it; 0: there was none.
    pub since: Epoch,
    /// Whether it is the eventual time after that seal, or the strong one.
    pub eventual: bool,
}

impl Time {
    /// The time of this mode after that seal.
    pub fn new(since: Epoch, mode: Mode) -> Time {
        Time { since, eventual: mode == Mode::Eventual }
    }
}

/// The position of a change within its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// In the region's log, which is the same on every replica.
    Log {
        /// The entry.
        index: u64,
        /// Which of its changes.
        nth: u32,
    },
    /// Among what this replica applied by itself.
    Own {
        /// The write that it comes from; `None`: one from before the eventual time.
        dot: Option<Dot>,
        /// Of an expiry: when (Unix). Else 0.
        buried_ms: u64,
    },
}

/// What a replica of an eventual namespace has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Own {
    /// The writes.
    pub vector: rdb_types::VersionVector,
    /// Up to which time (Unix) expired records were buried.
    pub expired_through_ms: u64,
}

/// A key and value in one allocation, because every write is retained but few are delivered to a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    joined: Bytes,
    key_bytes: usize,
}

impl Pair {
    fn new(key: &[u8], value: &[u8]) -> Pair {
        Pair { joined: [key, value].concat().into(), key_bytes: key.len() }
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.joined[..self.key_bytes]
    }

    /// Key and value.
    pub fn split(mut self) -> (Bytes, Bytes) {
        (self.joined.split_to(self.key_bytes), self.joined)
    }
}

/// A change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// What happened.
    pub kind: Kind,
    /// The key, and the value of a put.
    pub pair: Pair,
    /// Of the record, of the deletion, or of the record that expired.
    pub version: u64,
    /// The region's, once it had happened; 0 in an eventual time.
    pub revision: u64,
    /// The revision that created the key.
    pub create_revision: u64,
    /// When it expires (Unix); 0: never.
    pub expires_at_ms: u64,
    /// Of the namespace.
    pub epoch: Epoch,
    /// The last seal before it.
    pub since: Epoch,
    /// Its place.
    pub at: At,
    /// On the last change of a batch in an eventual time: what the replica had applied with it.
    pub mark: Option<Arc<Own>>,
}

impl Change {
    /// `record` is what stands under the key now, or what was there. Copies key and value: they are slices of
    /// whole messages, and a history must not keep those.
    pub fn new(kind: Kind, key: &[u8], record: &Record, since: Epoch, at: At) -> Change {
        let value = match kind {
            Kind::Put => &record.value[..],
            Kind::Delete | Kind::Expire => &[],
        };
        Change {
            kind,
            pair: Pair::new(key, value),
            version: record.stamp.0,
            revision: record.revision,
            create_revision: record.create_revision,
            expires_at_ms: record.expires_at_ms,
            epoch: record.epoch,
            since,
            at,
            mark: None,
        }
    }

    /// In which time it happened.
    pub fn time(&self) -> Time {
        Time { since: self.since, eventual: matches!(self.at, At::Own { .. }) }
    }

    /// Whether one transaction made both changes.
    pub fn shares_txn(&self, other: &Change) -> bool {
        let is_logged_write = |it: &Change| it.kind != Kind::Expire && !it.time().eventual;
        self.revision == other.revision && is_logged_write(self) && is_logged_write(other)
    }

    /// What it costs to keep.
    pub fn bytes(&self) -> usize {
        self.pair.joined.len() + size_of::<Change>()
    }
}
