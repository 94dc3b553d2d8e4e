//! Remembers the replica to which this store sends each namespace's requests.
//!
//! In a strong namespace that is only a hint of the leader. In an eventual one, clients rely on a store to recognize
//! their retries and to show them their own writes, so the store keeps to one replica.
//!
//! Invariant: a write that this store has sent is at the current replica, or its request id is no newer than
//! [`State::doubt_ms`].

use crate::peer::PeerContext;
use parking_lot::Mutex;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::MetaState;
use rdb_runtime::store_keys;
use rdb_storage::{Committer, Durability, Family, KeyRange, StorageError, WriteBatch};
use rdb_types::{Epoch, NamespaceId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, RwLock};
use tokio::time::Instant;

/// The prefix of the rows that hold [`State::stored_ms`], followed by the namespace's id.
const BOUND_ROW: &str = "forwarded/";
/// The same for [`State::ahead_ms`].
const AHEAD_ROW: &str = "forwarded-ahead/";
/// A request id that is at most this far in the future is in the past after a restart.
const MIN_RESTART_MS: u64 = 100;
/// The most that [`State::ahead_ms`] exceeds the newest request id. More would save syncs, but prolong the doubt after a restart.
const AHEAD_SLACK_MS: u64 = 500;
/// The stored bound is this far ahead of the newest request id, so that few writes wait for a sync.
const BOUND_LEAD_MS: u64 = 60_000;
/// How long a store that has announced its shutdown is the last choice.
const AVOID_STOPPING: Duration = Duration::from_secs(10);

/// The namespaces for which this store has forwarded a request.
pub(in crate::router) struct Affinities {
    by_namespace: Mutex<BTreeMap<NamespaceId, Arc<Affinity>>>,
    /// Spares the lock on a store that has never forwarded.
    is_used: AtomicBool,
    initial: State,
    /// The earliest time for the request ids that this store makes. They are new, so no doubt from before the start may cover them.
    pub(in crate::router) first_id_ms: u64,
    /// The last store that announced its shutdown, and when.
    stopping: Mutex<Option<(StoreId, Instant)>>,
}

pub(super) struct Affinity {
    /// Shared by the requests in flight, and exclusive during a change of replica.
    pub(super) gate: RwLock<()>,
    storing: tokio::sync::Mutex<()>,
    pub(super) state: Mutex<State>,
    /// Notified when a leader has [announced](super::leaders) itself.
    pub(super) announced: Notify,
}

/// The times are those in UUIDv7 request ids.
#[derive(Clone, Copy, Debug)]
pub(super) struct State {
    pub(super) store: StoreId,
    /// How often `store` has changed.
    pub(super) changes: u64,
    /// The `settled_attempt` of the namespace's row at the last reply, and whether that reply was from a strong replica.
    pub(super) mode: Option<(u64, bool)>,
    /// The highest epoch in a reply.
    pub(super) epoch: u64,
    /// The newest write that `store` may lack.
    pub(super) doubt_ms: u64,
    /// The newest write that any replica may have applied.
    pub(super) sent_ms: u64,
    /// The newest write that `store` may yet apply.
    unanswered_ms: u64,
    /// The durable bound on the eventual writes that went to other stores.
    pub(super) stored_ms: u64,
    /// A tighter durable bound on those that came from a fast clock.
    ahead_ms: u64,
    /// A replica whose stream has ended with `CORRUPTION`. The next request looks for another.
    pub(super) corrupt: Option<StoreId>,
    /// Until when the store keeps to `store`, although it has a replica of its own.
    pub(super) stays_until: Option<Instant>,
    /// The leader that has announced itself last.
    pub(super) announced: Option<StoreId>,
}

impl Affinity {
    fn new(state: State) -> Arc<Affinity> {
        Arc::new(Affinity {
            gate: RwLock::new(()),
            storing: Default::default(),
            state: state.into(),
            announced: Notify::new(),
        })
    }

    /// Makes it durable that an eventual write may go to another store. After a restart, this store's own replica could
    /// otherwise take a retry for a new write.
    pub(super) async fn store_bound(
        &self,
        committer: &Committer,
        row: &NamespaceRow,
        id_ms: u64,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        let lead_ms = Some(id_ms.saturating_sub(now_ms)).filter(|ms| *ms > MIN_RESTART_MS);
        let is_covered = || {
            let state = self.state.lock();
            id_ms <= state.stored_ms && (lead_ms.is_none() || id_ms <= state.ahead_ms)
        };
        if is_covered() {
            return Ok(());
        }
        let _storing = self.storing.lock().await;
        if !is_covered() {
            let (mut batch, old) = (WriteBatch::new(), *self.state.lock());
            let bound_ms = old.stored_ms.max(id_ms + BOUND_LEAD_MS);
            let ahead_ms = old.ahead_ms.max(lead_ms.map_or(0, |ms| id_ms + ms.min(AHEAD_SLACK_MS)));
            for (prefix, value) in [(BOUND_ROW, bound_ms), (AHEAD_ROW, ahead_ms)] {
                let key = store_keys::row(&format!("{prefix}{}", row.id));
                batch.put(Family::Region, key, value.to_be_bytes());
            }
            committer.commit(batch, Durability::Synced).await?;
            let state = &mut *self.state.lock();
            (state.stored_ms, state.ahead_ms) = (bound_ms, ahead_ms);
        }
        Ok(())
    }
}

impl State {
    fn new(store: StoreId, started_ms: u64) -> State {
        let (sent_ms, unanswered_ms) = (started_ms, started_ms);
        State {
            store,
            changes: 0,
            mode: None,
            epoch: 0,
            doubt_ms: 0,
            sent_ms,
            unanswered_ms,
            stored_ms: 0,
            ahead_ms: 0,
            corrupt: None,
            stays_until: None,
            announced: None,
        }
    }

    pub(super) fn is_staying(&self) -> bool {
        self.stays_until.is_some_and(|until| Instant::now() < until)
    }

    /// The epoch for a write that is forwarded as strong. If no reply has named a strong one, the first epoch is a guess.
    pub(super) fn strong_epoch(&self, row: &NamespaceRow) -> u64 {
        let replied = self.mode.filter(|(_, is_strong)| *is_strong).map_or(0, |_| self.epoch);
        replied.max(row.first_epoch).max(Epoch::FIRST.0)
    }

    /// Turns to the leader that a strong request has found, unless the namespace has become eventual since `sent_epoch`.
    /// That would change its replica without a handover.
    pub(super) fn follow(&mut self, leader: StoreId, sent_epoch: u64) {
        if self.epoch == sent_epoch || self.mode.is_none_or(|(_, is_strong)| is_strong) {
            self.move_to(leader, true);
        }
    }

    /// Changes the replica. With `is_complete`, the new one has everything that the old one has applied.
    pub(super) fn move_to(&mut self, store: StoreId, is_complete: bool) {
        let open_ms = if is_complete { self.unanswered_ms } else { self.sent_ms };
        self.changes += u64::from(store != self.store);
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
    /// Any write from before the start may have been sent to any replica. The store's own replica has it, unless the
    /// stored bound covers it.
    pub(in crate::router) fn load(context: &PeerContext) -> Affinities {
        let started_ms = context.clock.lead().unsigned(context.clock.unix_ms());
        let (mut initial, mut by_namespace) = (State::new(context.me, started_ms), BTreeMap::new());
        let (prefix, mut first_id_ms) = (store_keys::row(BOUND_ROW), 0);
        for row in context.engine.scan(Family::Region, &KeyRange::prefix(&prefix), false) {
            let bound = row.ok().and_then(|(key, value)| {
                let id = str::from_utf8(&key[prefix.len()..]).ok()?.parse().ok()?;
                let decode = |value: &[u8]| value.try_into().ok().map(u64::from_be_bytes);
                let ahead_key = store_keys::row(&format!("{AHEAD_ROW}{id}"));
                let ahead = context.engine.get(Family::Region, &ahead_key).ok()?;
                Some((NamespaceId(id), decode(&value)?, ahead.map_or(Some(0), |it| decode(&it))?))
            });
            let Some((namespace, stored_ms, ahead_ms)) = bound else {
                initial.doubt_ms = started_ms;
                break;
            };
            // The clock may have been set back.
            let ahead_ms = ahead_ms.min(started_ms + super::MAX_ID_LEAD_MS + AHEAD_SLACK_MS);
            if ahead_ms > started_ms {
                first_id_ms = first_id_ms.max(ahead_ms + 1);
            }
            let doubt_ms = stored_ms.min(started_ms.max(ahead_ms));
            let state = State { doubt_ms, stored_ms, ahead_ms, ..initial };
            by_namespace.insert(namespace, Affinity::new(state));
        }
        let is_used = AtomicBool::new(!by_namespace.is_empty());
        Affinities {
            by_namespace: by_namespace.into(),
            is_used,
            initial,
            first_id_ms,
            stopping: Mutex::default(),
        }
    }

    pub(in crate::router) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub(super) fn all(&self) -> BTreeMap<NamespaceId, Arc<Affinity>> {
        self.by_namespace.lock().clone()
    }

    /// Records that a store is shutting down, and returns the namespaces whose requests go to it.
    pub(super) fn note_stopping(&self, store: StoreId) -> Vec<NamespaceId> {
        *self.stopping.lock() = Some((store, Instant::now()));
        let all = self.by_namespace.lock();
        all.iter().filter(|(_, it)| it.state.lock().store == store).map(|(id, _)| *id).collect()
    }

    pub(super) fn stopping(&self) -> Option<StoreId> {
        self.stopping
            .lock()
            .filter(|(_, since)| since.elapsed() < AVOID_STOPPING)
            .map(|(store, _)| store)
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
        let next_id = tables.cluster.as_ref().map_or(0, |cluster| cluster.next_namespace_id);
        by_namespace
            .retain(|id, _| tables.row(*id).is_some_and(|row| !row.deleted) || id.0 >= next_id);
        let affinity = Affinity::new(self.initial);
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
        let mut state = State::new(store(1), 100);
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

    #[test]
    fn a_late_strong_reply_does_not_change_the_replica_of_an_eventual_namespace() {
        let (old, leader) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        for (epoch, is_strong, expected) in [(3, false, old), (3, true, leader), (1, false, leader)]
        {
            let mut state = State { mode: Some((0, is_strong)), epoch, ..State::new(old, 100) };
            state.follow(leader, 1);
            assert_eq!(state.store, expected, "epoch {epoch}, strong: {is_strong}");
        }
    }

    #[test]
    fn a_strong_write_never_names_an_epoch_that_a_reply_called_eventual() {
        let row = NamespaceRow { first_epoch: 2, ..NamespaceRow::default() };
        let initial = State::new(StoreId::new(1).unwrap(), 100);
        let replied = |is_strong| State { mode: Some((0, is_strong)), epoch: 5, ..initial };
        assert_eq!(initial.strong_epoch(&row), 2);
        assert_eq!(replied(true).strong_epoch(&row), 5);
        assert_eq!(replied(false).strong_epoch(&row), 2);
    }
}
