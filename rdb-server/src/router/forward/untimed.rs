//! Remembers when this store first forwarded each request id that is not a UUIDv7.
//!
//! That time stands in for the one in the id, so that another replica does not take a retry for a new write.

use rdb_proto::raft::WriteOp;
use std::collections::BTreeMap;

/// At least this many ids are kept, and at most twice as many.
const GENERATION: usize = 32 << 10;

/// A namespace id and a request id.
type Key = (u32, Box<[u8]>);

/// The key of a write whose request id holds no time.
pub(super) fn key(namespace: u32, op: &WriteOp) -> Option<Key> {
    let is_untimed = !op.request_id.is_empty() && super::id_time_ms(op).is_none();
    is_untimed.then(|| (namespace, op.request_id[..].into()))
}

#[derive(Default)]
pub(super) struct UntimedIds {
    newer: BTreeMap<Key, u64>,
    older: BTreeMap<Key, u64>,
}

impl UntimedIds {
    pub(super) fn get(&self, key: &Key) -> Option<u64> {
        self.newer.get(key).or_else(|| self.older.get(key)).copied()
    }

    /// Returns whether the id is new.
    pub(super) fn insert(&mut self, key: Key, now_ms: u64) -> bool {
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.get(&key).is_none() && self.newer.insert(key, now_ms).is_none()
    }

    /// Forgets an id whose only attempt was not applied.
    pub(super) fn remove(&mut self, key: &Key) {
        self.newer.remove(key).or_else(|| self.older.remove(key));
    }
}
