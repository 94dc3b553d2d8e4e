//! Remembers the replica to which this store sends each namespace's requests.
//!
//! In a strong namespace that is only a hint of the leader. In an eventual one, clients rely on a store to recognize
//! their retries and to show them their own writes, so the store keeps to one replica.
//!
//! Invariant: a write that this store has sent is at the current replica, or its request id is no newer than
//! [`State::doubt_ms`].

use parking_lot::Mutex;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::MetaState;
use rdb_types::{NamespaceId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::RwLock;

/// The namespaces for which this store has forwarded a request.
pub(in crate::router) struct Affinities {
    by_namespace: Mutex<BTreeMap<NamespaceId, Arc<Affinity>>>,
    /// Spares the lock on a store that has never forwarded.
    is_used: AtomicBool,
    initial: State,
}

pub(super) struct Affinity {
    /// Shared by the requests in flight, and exclusive during a change of replica.
    pub(super) gate: RwLock<()>,
    pub(super) state: Mutex<State>,
}

/// The times are those in UUIDv7 request ids.
#[derive(Clone, Copy, Debug)]
pub(super) struct State {
    pub(super) store: StoreId,
    /// The mode in the namespace's row at the last reply, and whether that reply was from a strong replica.
    pub(super) mode: Option<(i32, bool)>,
    /// The newest write that `store` may lack.
    pub(super) doubt_ms: u64,
    /// The newest write that any replica may have applied.
    pub(super) sent_ms: u64,
    /// The newest write that `store` may yet apply.
    unanswered_ms: u64,
}

impl State {
    /// Changes the replica. With `is_complete`, the new one has everything that the old one has applied.
    pub(super) fn move_to(&mut self, store: StoreId, is_complete: bool) {
        let open_ms = if is_complete { self.unanswered_ms } else { self.sent_ms };
        (self.store, self.doubt_ms) = (store, self.doubt_ms.max(open_ms));
    }

    fn record(&mut self, store: StoreId, id_ms: u64, is_answered: bool) {
        self.sent_ms = self.sent_ms.max(id_ms);
        if store != self.store {
            self.doubt_ms = self.doubt_ms.max(id_ms);
        } else if !is_answered {
            self.unanswered_ms = self.unanswered_ms.max(id_ms);
        }
    }
}

/// Writes in flight. Dropping it records them, as unanswered unless its fields say otherwise.
pub(super) struct Sent<'a> {
    pub(super) affinity: &'a Affinity,
    pub(super) store: StoreId,
    /// The time of the newest request id; 0: none, or nothing was applied.
    pub(super) id_ms: u64,
    pub(super) is_answered: bool,
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        self.affinity.state.lock().record(self.store, self.id_ms, self.is_answered);
    }
}

impl Affinities {
    /// Any write from before `started_ms` may have been sent to any replica.
    pub(in crate::router) fn new(me: StoreId, started_ms: u64) -> Affinities {
        let (sent_ms, unanswered_ms) = (started_ms, started_ms);
        let initial = State { store: me, mode: None, doubt_ms: 0, sent_ms, unanswered_ms };
        Affinities { by_namespace: Mutex::default(), is_used: AtomicBool::new(false), initial }
    }

    pub(super) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub(super) fn state(&self, row: &NamespaceRow) -> State {
        let find = || Some(*self.by_namespace.lock().get(&NamespaceId(row.id))?.state.lock());
        self.is_used().then(find).flatten().unwrap_or(self.initial)
    }

    pub(super) fn of(&self, row: &NamespaceRow, tables: &MetaState) -> Arc<Affinity> {
        let (mut by_namespace, id) = (self.by_namespace.lock(), NamespaceId(row.id));
        if let Some(affinity) = by_namespace.get(&id) {
            return affinity.clone();
        }
        by_namespace.retain(|id, _| tables.namespaces.get(id).is_none_or(|row| !row.deleted));
        let affinity = Arc::new(Affinity { gate: RwLock::new(()), state: self.initial.into() });
        by_namespace.insert(id, affinity.clone());
        self.is_used.store(true, Ordering::Release);
        affinity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_in_doubt_unless_the_current_replica_has_it() {
        let store = |id| StoreId::new(id).unwrap();
        let mut state = Affinities::new(store(1), 100).initial;
        assert_eq!(state.doubt_ms, 0, "a store's own replica survives a restart");
        state.move_to(store(2), true);
        assert_eq!(state.doubt_ms, 100);
        state.record(store(2), 110, false);
        state.record(store(2), 120, true);
        state.move_to(store(3), true);
        assert_eq!(state.doubt_ms, 110, "only the unanswered write may be missing");
        state.move_to(store(4), false);
        assert_eq!(state.doubt_ms, 120);
        state.record(store(3), 130, true);
        assert_eq!(state.doubt_ms, 130);
    }
}
