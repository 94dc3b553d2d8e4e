//! A visible change to a key, and its position in the region's change order.

use bytes::Bytes;
use rdb_proto::kv::Notice;
use rdb_types::{Dot, Epoch, Mode, Record, collection};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
    /// The key's TTL elapsed.
    Expire,
}

/// A period that a namespace spends in one mode. Periods sort chronologically: strong, eventual, sealing, strong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Period {
    /// The epoch of the preceding seal, or 0 if there was none.
    pub since: Epoch,
    /// Whether this is the eventual period after that seal, rather than the strong one.
    pub eventual: bool,
}

impl Period {
    /// The period in `mode` that follows the seal at `since`.
    pub fn new(since: Epoch, mode: Mode) -> Period {
        Period { since, eventual: mode == Mode::Eventual }
    }
}

/// The position of a change within its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// In the region's log, which is the same on every replica.
    Log {
        /// The entry's log index.
        index: u64,
        /// The change's position within the entry.
        nth: u32,
    },
    /// In the order in which this replica applied eventual writes.
    Eventual {
        /// The write that caused it, or `None` if that predates the eventual period.
        dot: Option<Dot>,
        /// The Unix time of an expiry, or 0 for other changes.
        expired_ms: u64,
    },
}

/// A replica's progress in an eventual namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventualProgress {
    /// The writes applied.
    pub vector: rdb_types::VersionVector,
    /// The Unix time up to which records have been expired.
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

/// One change to a key, as delivered to watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Put, delete or expiry.
    pub kind: Kind,
    /// Whether it is a delete by the namespace's eviction policy.
    pub is_eviction: bool,
    /// See [`Change::take_notice`].
    pub notice: Option<Box<Notice>>,
    /// The type of the value that was put or has expired.
    pub value_type: collection::Kind,
    /// The key, and the value of a put, which for a collection is its header.
    pub pair: Pair,
    /// The version of the new record, the deletion or the expired record.
    pub version: u64,
    /// The region's revision after the change, or 0 in an eventual period.
    pub revision: u64,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The Unix expiry time, or 0 for none.
    pub expires_at_ms: u64,
    /// The namespace's epoch.
    pub epoch: Epoch,
    /// The epoch of the preceding seal.
    pub since: Epoch,
    /// The position within the period.
    pub at: At,
    /// The replica's progress after the batch. Set only on the last change of an eventual batch.
    pub mark: Option<Arc<EventualProgress>>,
}

impl Change {
    /// `record` is the key's new record, or the removed one. Key and value are copied because they are slices of whole
    /// messages, which the history must not retain.
    pub fn new(kind: Kind, key: &[u8], record: &Record, since: Epoch, at: At) -> Change {
        let value = match kind {
            Kind::Put => &record.value[..],
            Kind::Delete | Kind::Expire => &[],
        };
        Change {
            kind,
            is_eviction: false,
            notice: None,
            value_type: record.kind,
            pair: Pair::new(key, value),
            version: record.timestamp.0,
            revision: record.revision,
            create_revision: record.create_revision,
            expires_at_ms: record.expires_at_ms,
            epoch: record.epoch,
            since,
            at,
            mark: None,
        }
    }

    /// Whether one transaction created and deleted the key. Only keyspace notifications report that.
    pub fn is_transient(&self) -> bool {
        self.notice.as_ref().is_some_and(|it| it.is_transient)
    }

    /// Returns the writer's notice, or else one for the net effect.
    pub fn take_notice(&mut self) -> Notice {
        let name = match (self.kind, self.value_type) {
            (Kind::Expire, _) => "expired",
            (Kind::Delete, _) if self.is_eviction => "evicted",
            (Kind::Delete, _) => "del",
            (_, collection::Kind::Hash) => "hset",
            (_, collection::Kind::List) => "rpush",
            (_, collection::Kind::Set) => "sadd",
            (_, collection::Kind::SortedSet) => "zadd",
            (_, collection::Kind::Stream) => "xadd",
            _ => "set",
        };
        self.notice.take().map_or_else(|| crate::notices::named(&[name]), |it| *it)
    }

    /// The period in which the change happened.
    pub fn time(&self) -> Period {
        Period { since: self.since, eventual: matches!(self.at, At::Eventual { .. }) }
    }

    /// Whether one transaction made both changes.
    pub fn shares_txn(&self, other: &Change) -> bool {
        let is_logged_write = |it: &Change| it.kind != Kind::Expire && !it.time().eventual;
        self.revision == other.revision && is_logged_write(self) && is_logged_write(other)
    }

    /// The memory needed to retain the change.
    pub fn bytes(&self) -> usize {
        let notice =
            self.notice.as_ref().map_or(0, |it| size_of::<Notice>() + size_of_val(&it.events[..]));
        self.pair.joined.len() + size_of::<Change>() + notice
    }
}

/// Counts the keys that a store's replicas have removed without a client's request.
#[derive(Debug, Default)]
pub struct Removals {
    expired: AtomicU64,
    evicted: AtomicU64,
}

impl Removals {
    pub(crate) fn count(&self, change: &Change) {
        if change.kind == Kind::Expire {
            self.expired.fetch_add(1, Relaxed);
        } else if change.is_eviction {
            self.evicted.fetch_add(1, Relaxed);
        }
    }

    /// The keys whose TTL has elapsed.
    pub fn expired(&self) -> u64 {
        self.expired.load(Relaxed)
    }

    /// The keys that caches have evicted.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Relaxed)
    }

    /// Starts again from 0.
    pub fn reset(&self) {
        self.expired.store(0, Relaxed);
        self.evicted.store(0, Relaxed);
    }
}
