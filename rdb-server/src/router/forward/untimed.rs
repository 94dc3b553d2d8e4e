//! Remembers when this store first forwarded each request id that is not a UUIDv7, or whose time is far in the future.
//!
//! That time stands in for the one in the id, so that another replica does not take a retry for a new write.

use rdb_proto::raft::WriteOp;
use std::collections::BTreeMap;

/// At least this many ids are kept, and at most twice as many.
const GENERATION: usize = 32 << 10;

/// A namespace id and a request id.
type Key = (u32, Box<[u8]>);

/// The newest time up to `latest_ms` in the request ids of some writes, or else 0, and the keys of the other ids.
pub(super) fn classify(namespace: u32, ops: &[WriteOp], latest_ms: u64) -> (u64, Vec<Key>) {
    let (mut newest_ms, mut untimed) = (0, Vec::new());
    for op in ops.iter().filter(|op| !op.request_id.is_empty()) {
        match super::id_time_ms(op).filter(|ms| *ms <= latest_ms) {
            Some(ms) => newest_ms = newest_ms.max(ms),
            None => untimed.push((namespace, op.request_id[..].into())),
        }
    }
    (newest_ms, untimed)
}

#[derive(Default)]
pub(super) struct UntimedIds {
    newer: BTreeMap<Key, u64>,
    older: BTreeMap<Key, u64>,
}

impl UntimedIds {
    /// When a write was first forwarded. Any id may be here, because one that was far in the future comes closer.
    pub(super) fn get(&self, namespace: u32, op: &WriteOp) -> Option<u64> {
        if self.newer.is_empty() && self.older.is_empty() {
            return None;
        }
        self.find(&(namespace, op.request_id[..].into()))
    }

    fn find(&self, key: &Key) -> Option<u64> {
        self.newer.get(key).or_else(|| self.older.get(key)).copied()
    }

    /// Returns whether the id is new.
    pub(super) fn insert(&mut self, key: Key, now_ms: u64) -> bool {
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.find(&key).is_none() && self.newer.insert(key, now_ms).is_none()
    }

    /// Forgets an id whose only attempt was not applied.
    pub(super) fn remove(&mut self, key: &Key) {
        self.newer.remove(key).or_else(|| self.older.remove(key));
    }
}
