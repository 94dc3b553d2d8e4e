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
//!   retains more than [`HISTORY_BYTES`].
//! - A reader blocks writers only while it scans a few thousand changes.

pub mod position;
pub mod ring;

#[cfg(test)]
mod tests;

use crate::change::{Change, Own, Time};
use crate::eventual::EventualState;
use crate::state::{NamespaceState, RegionState};
use parking_lot::RwLock;
use position::{Evicted, Position};
use rdb_runtime::watch;
use rdb_types::{Mode, NamespaceId};
use ring::{ChangeBatch, Cursor, Ended, Head, Keys, Ring};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes of changes that a region holds at most.
pub(crate) const HISTORY_BYTES: usize = 64 << 20;
/// Changes of a namespace that are held, unless somebody says.
const CHANGES: usize = 10_000;

/// The last changes of a region.
pub struct History {
    inner: RwLock<Inner>,
    changes: AtomicUsize,
    grown: watch::Sender<u64>,
}

#[derive(Default)]
struct Inner {
    rings: BTreeMap<NamespaceId, Ring>,
    head: Head,
    bytes: usize,
    /// The id of the last [`Hold`].
    holds: u64,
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
    /// The oldest one that is.
    pub oldest: Position,
}

fn time_of(state: &NamespaceState) -> Time {
    Time::new(state.last_seal(), state.mode)
}

/// What an eventual time begins with.
fn opened(state: &NamespaceState) -> Own {
    let fence = state.fences.last();
    Own {
        vector: fence.map(|fence| fence.vector.clone()).unwrap_or_default(),
        expired_through_ms: state.buried_through_ms,
    }
}

fn applied(own: &EventualState) -> Own {
    Own { vector: own.vector.clone(), expired_through_ms: own.expired_through_ms }
}

/// Where a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    /// At what is next.
    Now,
    /// Behind a place.
    Behind(Position),
    /// Behind a revision of the region.
    BehindRevision(u64),
}

/// Everything that has happened to a namespace so far.
fn all(state: &NamespaceState, own: Option<&EventualState>, head: Head) -> Evicted {
    let mut lost = Evicted {
        time: time_of(state),
        next: state.changed.unwrap_or((head.next_index, 0)),
        revision: head.revision,
        own: own.map(applied).unwrap_or_default(),
    };
    if let Some(own) = own {
        // Nobody is told of what a restart skipped, and tokens do not name it.
        lost.own.vector = own.skipped.trimmed(&own.vector);
        // Records of a copy may stand here before the vector says so.
        lost.own.vector.join(&own.partial);
    }
    lost
}

impl Default for History {
    fn default() -> History {
        History {
            inner: RwLock::default(),
            changes: AtomicUsize::new(CHANGES),
            grown: watch::channel(0).0,
        }
    }
}

impl History {
    /// Of a region that is opened like this: what happened before is not known. `own` reads this replica's row of an
    /// eventual namespace.
    ///
    /// # Errors
    /// Reading failed.
    pub fn open<E>(
        state: &RegionState,
        own: impl FnMut(NamespaceId) -> Result<EventualState, E>,
    ) -> Result<History, E> {
        let history = History::default();
        history.replace(state, &BTreeSet::new(), own)?;
        Ok(history)
    }

    /// Holds so many changes of a namespace from now on.
    pub fn bound(&self, changes: u64) {
        let changes = usize::try_from(changes).unwrap_or(usize::MAX).max(1);
        self.changes.store(changes, Ordering::Relaxed);
    }

    /// Tells of every change, and of every end of watches.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.grown.subscribe()
    }

    fn tell(&self) {
        self.grown.send_if_modified(|turn| {
            *turn += 1;
            true
        });
    }

    /// Entries of the log were applied: where namespaces are by now, and what changed, in that order: who changes a
    /// namespace's mode begins a batch.
    pub fn applied<'s>(
        &self,
        head: Head,
        states: impl Iterator<Item = (NamespaceId, &'s NamespaceState)>,
        changes: Vec<(NamespaceId, Change)>,
    ) {
        let grew = !changes.is_empty();
        let mut turned = false;
        {
            let inner = &mut *self.inner.write();
            inner.head = head;
            for (namespace, state) in states {
                let (time, begin) = (time_of(state), || opened(state));
                let ring = inner.rings.entry(namespace);
                let ring = ring.or_insert_with(|| Ring::new(time, state.epoch, begin(), None));
                turned |= ring.time() != time;
                ring.is_in(time, state.epoch, head.revision, begin);
            }
            inner.push(changes, self.changes.load(Ordering::Relaxed));
        }
        if grew || turned {
            self.tell();
        }
    }

    /// Evicts all changes of a strong namespace and ends its watches, because a restore began.
    pub fn interrupt(&self, namespace: NamespaceId, state: &NamespaceState) {
        {
            let inner = &mut *self.inner.write();
            if let Some(ring) = inner.rings.get_mut(&namespace) {
                inner.bytes -= ring.bytes();
                ring.replace(
                    time_of(state),
                    state.epoch,
                    Own::default(),
                    all(state, None, inner.head),
                );
            }
        }
        self.tell();
    }

    /// These namespaces are gone: whoever watches one hears of it.
    pub fn forget<'n>(&self, gone: impl Iterator<Item = &'n NamespaceId>) {
        let mut told = false;
        {
            let inner = &mut *self.inner.write();
            for namespace in gone {
                told |= inner.forget(*namespace);
            }
        }
        if told {
            self.tell();
        }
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
            self.tell();
        }
    }

    /// A batch of eventual namespaces can be read: what changed, and what was applied with it.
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
            for (namespace, own) in states {
                if let Some(ring) = inner.rings.get_mut(&namespace) {
                    ring.mark(applied(own), own.epoch, changed.contains(&namespace));
                }
            }
        }
        if !changed.is_empty() {
            self.tell();
        }
    }

    /// The rows are those of another replica now, but for `kept` eventual namespaces. `own` as in [`History::open`].
    ///
    /// # Errors
    /// Reading failed.
    pub fn replace<E>(
        &self,
        state: &RegionState,
        kept: &BTreeSet<NamespaceId>,
        mut own: impl FnMut(NamespaceId) -> Result<EventualState, E>,
    ) -> Result<(), E> {
        let mut owns = BTreeMap::new();
        for (namespace, of) in &state.namespaces {
            if of.mode == Mode::Eventual {
                owns.insert(*namespace, own(*namespace)?);
            }
        }
        {
            let inner = &mut *self.inner.write();
            inner.head = Head {
                next_index: state.applied.map_or(0, |id| id.index + 1),
                revision: state.revision,
            };
            for namespace in state.dropped.keys() {
                inner.forget(*namespace);
            }
            for (namespace, of) in &state.namespaces {
                let own = owns.get(namespace);
                let lost = all(of, own, inner.head);
                let begin = own.map(applied).unwrap_or_default();
                match inner.rings.get_mut(namespace) {
                    None => {
                        let ring = Ring::new(time_of(of), of.epoch, begin, Some(lost));
                        inner.rings.insert(*namespace, ring);
                    }
                    Some(ring) if kept.contains(namespace) && ring.time() == time_of(of) => {
                        ring.is_in(time_of(of), of.epoch, inner.head.revision, Own::default);
                    }
                    Some(ring) => {
                        inner.bytes -= ring.bytes();
                        ring.replace(time_of(of), of.epoch, begin, lost);
                    }
                }
            }
        }
        self.tell();
        Ok(())
    }

    /// Begins a watch. `mode`: of a namespace that the region was not told of yet.
    ///
    /// # Errors
    /// What comes behind that place is not all held.
    pub fn watch(
        &self,
        namespace: NamespaceId,
        mode: Mode,
        from: Begin,
    ) -> Result<Cursor, Box<Compacted>> {
        let inner = &mut *self.inner.write();
        let ring = inner.rings.entry(namespace).or_insert_with(|| {
            let time = Time::new(rdb_types::Epoch(0), mode);
            Ring::new(time, rdb_types::Epoch::FIRST, Own::default(), None)
        });
        let begun = match from {
            Begin::Now => Some(ring.watch_from_now(inner.head)),
            Begin::Behind(place) => ring.watch_from(place),
            Begin::BehindRevision(revision) => {
                ring.behind(revision).and_then(|place| ring.watch_from(place))
            }
        };
        begun.ok_or_else(|| {
            let oldest = ring.oldest(inner.head);
            Box::new(Compacted { oldest })
        })
    }

    /// The oldest place of a namespace from which a watch can go on.
    pub fn oldest(&self, namespace: NamespaceId) -> Option<Position> {
        let inner = self.inner.read();
        let ring = inner.rings.get(&namespace)?;
        Some(ring.oldest(inner.head))
    }

    /// What a watch is told next.
    ///
    /// # Errors
    /// It ends.
    pub fn look(
        &self,
        namespace: NamespaceId,
        cursor: &mut Cursor,
        keys: &Keys,
    ) -> Result<ChangeBatch, Ended> {
        let inner = self.inner.read();
        match inner.rings.get(&namespace) {
            Some(ring) => ring.look(cursor, keys, inner.head),
            None => Err(Ended::Deleted),
        }
    }

    /// Bytes that are held.
    pub fn bytes(&self) -> usize {
        self.inner.read().bytes
    }
}

impl Inner {
    fn forget(&mut self, namespace: NamespaceId) -> bool {
        let ring = self.rings.remove(&namespace);
        self.bytes -= ring.as_ref().map_or(0, Ring::bytes);
        ring.is_some()
    }

    fn push(&mut self, changes: Vec<(NamespaceId, Change)>, most: usize) {
        let mut pushed: BTreeMap<NamespaceId, usize> = BTreeMap::new();
        for (namespace, change) in changes {
            let Some(ring) = self.rings.get_mut(&namespace) else {
                continue;
            };
            self.bytes += change.bytes();
            ring.push(change);
            *pushed.entry(namespace).or_default() += 1;
        }
        for (namespace, batch) in pushed {
            // Whoever is not behind has a chance to read a batch before it goes.
            let most = most.max(batch);
            if let Some(ring) = self.rings.get_mut(&namespace) {
                let before = ring.bytes();
                while ring.count() > most && ring.forget_one() {}
                self.bytes -= before - ring.bytes();
            }
        }
        while self.bytes > HISTORY_BYTES {
            let largest = self.rings.values_mut().max_by_key(|ring| ring.bytes());
            let Some(ring) = largest else { return };
            let before = ring.bytes();
            // Some at a time: finding the largest looks at all of them.
            let enough = before - before.min(HISTORY_BYTES / 64);
            while ring.bytes() > enough && ring.forget_one() {}
            self.bytes -= before - ring.bytes();
            if before == ring.bytes() {
                return;
            }
        }
    }
}
