//! Where a connection's eventual writes are in the origin logs, so that `WAIT` confirms those writes and no stand-in.

use parking_lot::Mutex;
use rdb_proto::raft::OriginPosition;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

type Key = (u64, u32, u64, u32);

/// The last write for each region, namespace, epoch and origin.
#[derive(Debug, Default)]
pub struct Positions {
    writes: Mutex<BTreeMap<Key, OriginPosition>>,
    is_lost: AtomicBool,
}

fn key_of(position: &OriginPosition) -> Key {
    (position.home_id, position.namespace_id, position.epoch, position.origin)
}

impl Positions {
    pub(crate) fn add(&self, position: OriginPosition) {
        let mut writes = self.writes.lock();
        let last = writes.entry(key_of(&position)).or_insert(position);
        last.sequence = position.sequence.max(last.sequence);
    }

    pub(crate) fn all(&self) -> Vec<OriginPosition> {
        self.writes.lock().values().copied().collect()
    }

    /// Removes a write whose fate is final.
    pub fn remove(&self, position: &OriginPosition, is_lost: bool) {
        let mut writes = self.writes.lock();
        if writes.get(&key_of(position)) == Some(position) {
            writes.remove(&key_of(position));
        }
        self.is_lost.fetch_or(is_lost, Relaxed);
    }

    /// Whether a lost write has been removed since [`Positions::clear_loss`].
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Relaxed)
    }

    /// Call it for each new write. A pooled connection could otherwise never confirm one again.
    pub fn clear_loss(&self) {
        self.is_lost.store(false, Relaxed);
    }
}
