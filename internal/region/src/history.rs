//! A region's recent changes in apply order, kept in memory for watches.
//!
//! | Module | Contents |
//! |---|---|
//! | [`crate::change`] | one change and its position |
//! | [`position`] | a watch's position, valid across stores and mode switches (pure) |
//! | [`ring`] | one namespace's changes, and what to deliver next (pure) |
//!
//! The state machine and the eventual writer append changes once their batch is readable. The writer holds back those
//! that a power loss could still undo, unless durability is relaxed. Watches read at their own pace and pin nothing:
//! a slow reader finds its position evicted.
//!
//! Watches do not use the logs, which record requests and not outcomes (a failed compare-and-swap, a write that
//! lost, an expiry). Nor can a slow reader of the history stall a writer.
//!
//! # Invariants
//!
//! - Changes are in log order in strong mode, and in the order of local visibility in eventual mode.
//! - A namespace retains at most the configured number of changes, or one batch if that is larger. A region never
//!   retains more than [`HISTORY_BYTES`], or than its share of the store's budget.
//! - A reader blocks writers only while it scans a few thousand changes.

pub mod position;
pub mod ring;

#[cfg(test)]
mod tests;

use crate::change::{Change, EventualProgress, Period, Removals};
use crate::eventual::EventualState;
use crate::state::{NamespaceState, RegionState};
use parking_lot::RwLock;
use position::{Evicted, Position};
use rdb_runtime::watch;
use rdb_types::{Mode, NamespaceId};
use ring::{ChangeBatch, Cursor, Ended, Head, Keys, Ring};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum size of a region's retained changes.
pub(crate) const HISTORY_BYTES: usize = 64 << 20;
/// The default number of changes retained per namespace.
const DEFAULT_MAX_CHANGES: usize = 10_000;

/// A region's recent changes.
pub struct History {
    inner: RwLock<Inner>,
    changes: AtomicUsize,
    notifier: watch::Sender<u64>,
}

#[derive(Default)]
struct Inner {
    rings: BTreeMap<NamespaceId, Ring>,
    /// Namespaces that were split off. A new ring would carry their watches past entries of the child's log.
    split_off: BTreeSet<NamespaceId>,
    head: Head,
    bytes: usize,
    /// The region's share of the store's budget.
    share_bytes: Option<usize>,
    /// The id of the last [`Hold`].
    holds: u64,
    removals: Arc<Removals>,
}

/// A batch whose changes are hidden from watches until [`History::release`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Hold {
    id: u64,
    namespaces: Vec<NamespaceId>,
}

/// The requested position has been evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest position still retained.
    pub oldest: Position,
}

fn period_of(state: &NamespaceState) -> Period {
    Period::new(state.last_seal(), state.mode)
}

/// The progress at the start of an eventual period.
fn initial_progress(state: &NamespaceState) -> EventualProgress {
    let fence = state.fences.last();
    EventualProgress {
        vector: fence.map(|fence| fence.vector.clone()).unwrap_or_default(),
        expired_through_ms: state.expired_through_ms,
    }
}

fn progress_of(local: &EventualState) -> EventualProgress {
    EventualProgress { vector: local.vector.clone(), expired_through_ms: local.expired_through_ms }
}

/// The starting point of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    /// At the next change.
    Now,
    /// After a position.
    After(Position),
    /// After a revision of the region.
    AfterRevision(u64),
}

/// Marks all of a namespace's changes so far as evicted.
fn all_evicted(state: &NamespaceState, local: Option<&EventualState>, head: Head) -> Evicted {
    let mut evicted = Evicted {
        time: period_of(state),
        next: state.changed.unwrap_or((head.next_index, 0)),
        revision: head.revision,
        local: local.map(progress_of).unwrap_or_default(),
    };
    if let Some(local) = local {
        // Numbers skipped by a restart are never delivered, so tokens do not cover them.
        evicted.local.vector = local.skipped.trimmed(&local.vector);
        // Synced records may be present before the vector covers them.
        evicted.local.vector.join(&local.partial);
    }
    evicted
}

impl Default for History {
    fn default() -> History {
        History {
            inner: RwLock::default(),
            changes: AtomicUsize::new(DEFAULT_MAX_CHANGES),
            notifier: watch::channel(0).0,
        }
    }
}

impl History {
    /// Creates the history of a newly opened region, with all earlier changes evicted. `load_local_state` reads this replica's state
    /// of an eventual namespace.
    ///
    /// # Errors
    /// A read failed.
    pub fn open<E>(
        state: &RegionState,
        load_local_state: impl FnMut(NamespaceId) -> Result<EventualState, E>,
    ) -> Result<History, E> {
        let history = History::default();
        history.replace(state, &BTreeSet::new(), load_local_state)?;
        Ok(history)
    }

    /// Sets the number of changes retained per namespace.
    pub fn bound(&self, changes: u64) {
        let changes = usize::try_from(changes).unwrap_or(usize::MAX).max(1);
        self.changes.store(changes, Ordering::Relaxed);
    }

    /// Counts the later changes in the store's statistics.
    pub fn count_in(&self, removals: Arc<Removals>) {
        self.inner.write().removals = removals;
    }

    /// Evicts changes down to `now_bytes`, and lets the history grow to `limit_bytes`.
    pub fn limit_bytes(&self, now_bytes: usize, limit_bytes: usize) {
        let mut inner = self.inner.write();
        inner.share_bytes = Some(limit_bytes);
        inner.shrink_to(now_bytes);
    }

    /// Returns a receiver that is notified of new changes and of events that end watches.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.notifier.subscribe()
    }

    /// Whether any watch is open.
    pub fn is_watched(&self) -> bool {
        self.notifier.has_receivers()
    }

    fn notify(&self) {
        self.notifier.send_if_modified(|version| {
            *version += 1;
            true
        });
    }

    /// Records a batch of applied log entries: first the namespaces' new states, then the changes. That order is
    /// correct because a mode change always starts a batch.
    pub fn applied<'s>(
        &self,
        head: Head,
        states: impl Iterator<Item = (NamespaceId, &'s NamespaceState)>,
        changes: Vec<(NamespaceId, Change)>,
    ) {
        let mut grew = !changes.is_empty();
        let mut period_changed = false;
        {
            let inner = &mut *self.inner.write();
            let (before, mut cleared) = (std::mem::replace(&mut inner.head, head), Vec::new());
            for (namespace, state) in states {
                cleared.extend(
                    (state.cleared_revision > before.revision).then_some((namespace, state)),
                );
                let (time, begin) = (period_of(state), || initial_progress(state));
                let ring = inner.rings.entry(namespace);
                let ring = ring.or_insert_with(|| Ring::new(time, state.epoch, begin(), None));
                period_changed |= ring.time() != time;
                ring.set_period(time, state.epoch, head.revision, begin);
            }
            inner.push(changes, self.changes.load(Ordering::Relaxed));
            grew |= !cleared.is_empty();
            cleared.into_iter().for_each(|(namespace, state)| inner.interrupt(namespace, state));
        }
        if grew || period_changed {
            self.notify();
        }
    }

    /// Evicts all changes of a strong namespace and ends its watches, because a load has closed it.
    pub fn interrupt(&self, namespace: NamespaceId, state: &NamespaceState) {
        self.inner.write().interrupt(namespace, state);
        self.notify();
    }

    /// Drops the changes of deleted namespaces and ends their watches.
    pub fn drop_namespaces<'n>(&self, deleted: impl Iterator<Item = &'n NamespaceId>) {
        let mut dropped = false;
        {
            let inner = &mut *self.inner.write();
            for namespace in deleted {
                dropped |= inner.take(*namespace).is_some();
            }
        }
        if dropped {
            self.notify();
        }
    }

    /// Removes the changes of a namespace that was split off, and ends its watches here.
    pub(crate) fn take(&self, namespace: NamespaceId) -> Option<Ring> {
        let ring = {
            let inner = &mut *self.inner.write();
            inner.split_off.insert(namespace);
            inner.take(namespace)
        };
        self.notify();
        ring
    }

    /// Continues the history that [`History::take`] removed. Its eventual writes must be synced.
    pub(crate) fn adopt(&self, namespace: NamespaceId, mut ring: Ring) {
        let inner = &mut *self.inner.write();
        inner.take(namespace);
        ring.release_all();
        inner.bytes += ring.bytes();
        inner.rings.insert(namespace, ring);
    }

    /// Hides the next batch of these namespaces, and all later changes to them, from watches.
    pub fn hold(&self, namespaces: Vec<NamespaceId>) -> Hold {
        let inner = &mut *self.inner.write();
        inner.holds += 1;
        for namespace in &namespaces {
            if let Some(ring) = inner.rings.get_mut(namespace) {
                ring.hold(inner.holds);
            }
        }
        Hold { id: inner.holds, namespaces }
    }

    /// Ends a hold, because its batch is synced or was not written.
    pub fn release(&self, hold: &Hold) {
        for namespace in &hold.namespaces {
            if let Some(ring) = self.inner.write().rings.get_mut(namespace) {
                ring.release(hold.id);
            }
        }
        if !hold.namespaces.is_empty() {
            self.notify();
        }
    }

    /// Records an eventual batch that has become readable: its changes and the resulting states.
    pub fn written<'s>(
        &self,
        states: impl Iterator<Item = (NamespaceId, &'s EventualState)>,
        changes: Vec<(NamespaceId, Change)>,
    ) {
        let changed: BTreeSet<NamespaceId> =
            changes.iter().map(|(namespace, _)| *namespace).collect();
        {
            let inner = &mut *self.inner.write();
            inner.push(changes, self.changes.load(Ordering::Relaxed));
            for (namespace, local) in states {
                if let Some(ring) = inner.rings.get_mut(&namespace) {
                    ring.mark(progress_of(local), local.epoch, changed.contains(&namespace));
                }
            }
        }
        if !changed.is_empty() {
            self.notify();
        }
    }

    /// Resets the history after a snapshot install, except for the eventual namespaces in `unchanged`. `load_local_state` is as in
    /// [`History::open`].
    ///
    /// # Errors
    /// A read failed.
    pub fn replace<E>(
        &self,
        state: &RegionState,
        unchanged: &BTreeSet<NamespaceId>,
        mut load_local_state: impl FnMut(NamespaceId) -> Result<EventualState, E>,
    ) -> Result<(), E> {
        let mut local_states = BTreeMap::new();
        for (namespace, namespace_state) in &state.namespaces {
            if namespace_state.mode == Mode::Eventual {
                local_states.insert(*namespace, load_local_state(*namespace)?);
            }
        }
        {
            let inner = &mut *self.inner.write();
            inner.head = Head {
                next_index: state.applied.map_or(0, |id| id.index + 1),
                revision: state.revision,
            };
            inner.split_off.extend(state.splits.keys());
            for namespace in state.dropped.keys().chain(state.splits.keys()) {
                inner.take(*namespace);
            }
            for (namespace, namespace_state) in &state.namespaces {
                let local = local_states.get(namespace);
                let evicted = all_evicted(namespace_state, local, inner.head);
                let begin = local.map(progress_of).unwrap_or_default();
                match inner.rings.get_mut(namespace) {
                    None => {
                        let ring = Ring::new(
                            period_of(namespace_state),
                            namespace_state.epoch,
                            begin,
                            Some(evicted),
                        );
                        inner.rings.insert(*namespace, ring);
                    }
                    Some(ring)
                        if local.is_some()
                            && unchanged.contains(namespace)
                            && ring.time() == period_of(namespace_state) =>
                    {
                        ring.set_period(
                            period_of(namespace_state),
                            namespace_state.epoch,
                            inner.head.revision,
                            EventualProgress::default,
                        );
                    }
                    Some(ring) => {
                        inner.bytes -= ring.bytes();
                        ring.replace(
                            period_of(namespace_state),
                            namespace_state.epoch,
                            begin,
                            evicted,
                        );
                    }
                }
            }
        }
        self.notify();
        Ok(())
    }

    /// Starts a watch. `mode` is used if the namespace is not installed in the region yet.
    ///
    /// # Errors
    /// Changes after the starting point have been evicted.
    pub fn watch(
        &self,
        namespace: NamespaceId,
        mode: Mode,
        from: Begin,
    ) -> Result<Cursor, Box<Compacted>> {
        let inner = &mut *self.inner.write();
        let ring = inner.rings.entry(namespace).or_insert_with(|| {
            let time = Period::new(rdb_types::Epoch(0), mode);
            Ring::new(time, rdb_types::Epoch::FIRST, EventualProgress::default(), None)
        });
        let begun = match from {
            Begin::Now => Some(ring.watch_from_now(inner.head)),
            Begin::After(position) => ring.watch_from(position),
            Begin::AfterRevision(revision) => {
                ring.position_after(revision).and_then(|position| ring.watch_from(position))
            }
        };
        begun.ok_or_else(|| {
            let oldest = ring.oldest(inner.head);
            Box::new(Compacted { oldest })
        })
    }

    /// The oldest position from which a watch of the namespace can resume.
    pub fn oldest(&self, namespace: NamespaceId) -> Option<Position> {
        let inner = self.inner.read();
        let ring = inner.rings.get(&namespace)?;
        Some(ring.oldest(inner.head))
    }

    /// Reads a watch's next changes.
    ///
    /// # Errors
    /// The watch has ended.
    pub fn read_changes(
        &self,
        namespace: NamespaceId,
        cursor: &mut Cursor,
        keys: &Keys,
    ) -> Result<ChangeBatch, Ended> {
        let inner = self.inner.read();
        match inner.rings.get(&namespace).filter(|_| !inner.split_off.contains(&namespace)) {
            Some(ring) => ring.read_changes(cursor, keys, inner.head),
            None => Err(Ended::Deleted),
        }
    }

    /// The size of the retained changes.
    pub fn bytes(&self) -> usize {
        self.inner.read().bytes
    }
}

impl Inner {
    fn interrupt(&mut self, namespace: NamespaceId, state: &NamespaceState) {
        if let Some(ring) = self.rings.get_mut(&namespace) {
            self.bytes -= ring.bytes();
            ring.replace(
                period_of(state),
                state.epoch,
                EventualProgress::default(),
                all_evicted(state, None, self.head),
            );
        }
    }

    fn take(&mut self, namespace: NamespaceId) -> Option<Ring> {
        let ring = self.rings.remove(&namespace);
        self.bytes -= ring.as_ref().map_or(0, Ring::bytes);
        ring
    }

    fn push(&mut self, changes: Vec<(NamespaceId, Change)>, max_changes: usize) {
        let mut pushed: BTreeMap<NamespaceId, usize> = BTreeMap::new();
        for (namespace, change) in changes {
            let Some(ring) = self.rings.get_mut(&namespace) else {
                continue;
            };
            self.removals.count(&change);
            self.bytes += change.bytes();
            ring.push(change);
            *pushed.entry(namespace).or_default() += 1;
        }
        for (namespace, batch) in pushed {
            // Retain the whole batch, so that an up-to-date watch can read it.
            let max_changes = max_changes.max(batch);
            if let Some(ring) = self.rings.get_mut(&namespace) {
                let before = ring.bytes();
                while ring.count() > max_changes && ring.evict_oldest() {}
                self.bytes -= before - ring.bytes();
            }
        }
        self.shrink_to(self.share_bytes.map_or(HISTORY_BYTES, |share| share.min(HISTORY_BYTES)));
    }

    fn shrink_to(&mut self, limit_bytes: usize) {
        while self.bytes > limit_bytes {
            let largest = self.rings.values_mut().max_by_key(|ring| ring.bytes());
            let Some(ring) = largest else { return };
            let before = ring.bytes();
            // Evict in bulk, because finding the largest ring scans them all.
            let target_bytes = before - before.min(limit_bytes / 64 + 1);
            while ring.bytes() > target_bytes && ring.evict_oldest() {}
            self.bytes -= before - ring.bytes();
            if before == ring.bytes() {
                return;
            }
        }
    }
}
