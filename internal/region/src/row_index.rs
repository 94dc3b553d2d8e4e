//! In-memory indexes of the rows of collections. They give ranks and counts in logarithmic time, and skip deleted rows.
//!
//! An index holds the subkeys of one collection's visible rows with one tag. It is derived from the stored rows, so
//! nothing replicates or stores it, and a reader that finds none scans instead.
//!
//! | Step | When |
//! |---|---|
//! | requested | readers have [passed](RowIndexes::record_waste) half as many rows as the collection has |
//! | [built](RowIndexes::build) | in the background, one at a time |
//! | [updated](RowIndexes::observe) | just before each batch is written |
//! | dropped | it is the least recently used of a full budget, nobody reads it, or it cannot follow a batch |
//!
//! Every write of a row rewrites its header. An index therefore keeps its recent versions by header, and a reader takes the
//! one with the header that its snapshot has.
//!
//! # Invariants
//!
//! - The newest version has the live rows above its `cleared_at`, as they are once the observed batches are written.
//! - A header identifies one version. A batch that changes the rows under an unchanged header drops the index.
//! - A snapshot uses only indexes that were complete when it was taken.

pub mod small;
mod versions;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rdb_storage::{Family, KeyRange, Op, View, WriteBatch};
use rdb_types::collection::{PREFIX, row_key};
use rdb_types::key::PREFIX_BYTES;
use rdb_types::key_set::KeySet;
use rdb_types::{GlobalKey, NamespaceId};
use small::SmallCollections;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use tokio::sync::Notify;
use versions::{Change, Versions};

/// A read that passes fewer rows than this is not wasteful.
const MIN_WASTE: u64 = 128;
/// The most collections whose waste is remembered.
const MAX_CANDIDATES: usize = 4096;
/// A build is given up if this many changed rows wait for it.
const MAX_WAITING_ROWS: usize = 1 << 18;
const INDEX_OVERHEAD_BYTES: usize = 512;

/// The indexes of one store.
pub struct RowIndexes {
    /// Collections that are too small to need an index. They have a quarter as much memory again.
    pub small: SmallCollections,
    budget_bytes: usize,
    /// By [`Target::prefix`].
    indexes: RwLock<BTreeMap<Bytes, Index>>,
    /// Whether `indexes` may have entries. Without any, neither readers nor the writer take a lock.
    is_in_use: AtomicBool,
    /// The number of completed builds.
    generation: AtomicU64,
    /// Orders the indexes by their last use.
    clock: AtomicU64,
    /// The rows that were observed since the budget was last enforced.
    unchecked_rows: AtomicU64,
    candidates: Mutex<Candidates>,
    requested: Notify,
    is_eager: AtomicBool,
}

/// The rows of one collection that have one tag.
#[derive(Clone, Debug)]
pub struct Target {
    header: Bytes,
    /// The stored key of each row starts with this. Its last byte is the tag.
    prefix: Bytes,
}

#[derive(Default)]
struct Candidates {
    /// The rows that readers have passed, by [`Target::prefix`].
    waste: BTreeMap<Bytes, u64>,
    next: Option<Target>,
}

struct Index {
    header: Bytes,
    used_at: AtomicU64,
    state: Mutex<State>,
}

enum State {
    /// The changes since the build was registered, and their number of rows.
    Building(Vec<Change>, usize),
    /// With the generation that its build began.
    Complete(Versions, u64),
}

impl Target {
    /// The rows of `owner` whose subkeys start with `tag`.
    pub fn new(namespace: NamespaceId, owner: &[u8], tag: u8) -> Target {
        let global = |key: &[u8]| GlobalKey::new(namespace, key).into_bytes();
        Target { header: global(owner), prefix: global(&row_key(owner, &[tag])) }
    }

    /// The stored key of the collection's header.
    pub fn header(&self) -> &[u8] {
        &self.header
    }
}

impl RowIndexes {
    /// Takes a sixteenth of the memory, within bounds.
    pub fn new(memory_limit_bytes: Option<u64>) -> RowIndexes {
        RowIndexes::within((memory_limit_bytes.unwrap_or(0) / 16).clamp(32 << 20, 1 << 30) as usize)
    }

    fn within(budget_bytes: usize) -> RowIndexes {
        RowIndexes {
            small: SmallCollections::within(budget_bytes / 4),
            budget_bytes,
            indexes: RwLock::default(),
            is_in_use: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            clock: AtomicU64::new(0),
            unchecked_rows: AtomicU64::new(0),
            candidates: Mutex::default(),
            requested: Notify::new(),
            is_eager: AtomicBool::new(false),
        }
    }

    /// Indexes every collection that is read, whatever its size. For the simulator.
    pub fn index_eagerly(&self) {
        self.is_eager.store(true, Relaxed);
    }

    /// Call this before taking a snapshot. `None` means that there is no index to look for.
    pub fn generation(&self) -> Option<u64> {
        self.is_in_use.load(Relaxed).then(|| self.generation.load(SeqCst))
    }

    /// The subkeys that a snapshot has. `header` reads the stored header from it.
    pub fn find(
        &self,
        target: &Target,
        generation: u64,
        header: impl FnOnce() -> Option<Bytes>,
    ) -> Option<KeySet> {
        // Reading the header may wait for the disk, so no lock is held meanwhile.
        let header = self.indexes.read().contains_key(&target.prefix).then_some(header)?()?;
        let indexes = self.indexes.read();
        let index = indexes.get(&target.prefix)?;
        index.used_at.store(self.clock.fetch_add(1, Relaxed), Relaxed);
        match &mut *index.state.lock() {
            State::Complete(versions, since) if *since <= generation => versions.find(&header),
            _ => None,
        }
    }

    /// Whether a read that had to pass rows to get `returned` others should be [recorded](RowIndexes::record_waste).
    pub fn is_wasteful(&self, passed: u64, returned: u64) -> bool {
        passed >= MIN_WASTE.max(2 * returned) || self.is_eager.load(Relaxed)
    }

    /// Counts rows that an index would have saved. Once they have cost about as much as a build, it requests one.
    pub fn record_waste(&self, target: Target, passed: u64, elements: u64) {
        let least_bytes = KeySet::bytes_of(0).saturating_mul(elements as usize);
        if least_bytes > self.budget_bytes || self.indexes.read().contains_key(&target.prefix) {
            return;
        }
        let mut candidates = self.candidates.lock();
        if candidates.waste.len() >= MAX_CANDIDATES {
            candidates.waste.clear();
        }
        let waste = candidates.waste.remove(&target.prefix).unwrap_or(0) + passed;
        if (waste >= elements / 2 || self.is_eager.load(Relaxed)) && candidates.next.is_none() {
            candidates.next = Some(target);
            self.requested.notify_one();
        } else {
            candidates.waste.insert(target.prefix, waste);
        }
    }

    /// Waits for a request, and starts collecting its changes. Once the batches observed so far have been written, take a
    /// snapshot and call [`RowIndexes::build`].
    pub async fn register_next(&self) -> Target {
        loop {
            let next = self.candidates.lock().next.take();
            match next {
                Some(target) => return self.register(target),
                None => self.requested.notified().await,
            }
        }
    }

    fn register(&self, target: Target) -> Target {
        let index = Index {
            header: target.header.clone(),
            used_at: self.clock.fetch_add(1, Relaxed).into(),
            state: Mutex::new(State::Building(Vec::new(), 0)),
        };
        let mut indexes = self.indexes.write();
        indexes.insert(target.prefix.clone(), index);
        self.is_in_use.store(true, SeqCst);
        target
    }

    /// Reads all of the rows, and completes the index. It is dropped if that fails, or once `stop` is true. Blocks.
    pub fn build(&self, target: &Target, view: &dyn View, stop: &dyn Fn() -> bool) {
        let complete = || {
            let header = view.get(Family::Data, &target.header).ok()??;
            let rows = view.scan_uncached(Family::Data, &KeyRange::prefix(&target.prefix), false);
            let rows = rows.map(|row| {
                let (key, value) = row.ok().filter(|_| !stop())?;
                Some((key.slice(target.prefix.len() - 1..), value))
            });
            let mut versions = Versions::build(&header, rows, self.budget_bytes)?;
            let mut is_first = true;
            // The writer waits for the lock, so the changes are applied outside it.
            loop {
                let indexes = self.indexes.read();
                let mut state = indexes.get(&target.prefix)?.state.lock();
                let State::Building(changes, waiting_rows) = &mut *state else { return None };
                if changes.is_empty() {
                    *state = State::Complete(versions, self.generation.fetch_add(1, SeqCst) + 1);
                    return Some(());
                }
                let mut changes = std::mem::take(changes);
                *waiting_rows -= changes.iter().map(Change::cost).sum::<usize>();
                drop(state);
                drop(indexes);
                // The snapshot has the changes up to its own header, so together they change nothing.
                let seen = changes.iter().rposition(|it| is_first && it.writes_header(&header));
                let unseen = changes.split_off(seen.map_or(0, |last| last + 1));
                let mut all = changes.into_iter().reduce(Change::then).into_iter().chain(unseen);
                all.all(|change| !stop() && versions.apply(&change)).then_some(())?;
                is_first = false;
            }
        };
        if complete().is_none() {
            self.remove([target.prefix.clone()]);
        }
        self.enforce_budget();
    }

    /// Follows a batch that is about to be written. If that write is put off, the batch may be observed again.
    pub fn observe(&self, batch: &WriteBatch) {
        if !self.is_in_use.load(SeqCst) {
            return;
        }
        let indexes = self.indexes.read();
        let (changes, mut dropped) = changes_of(&indexes, batch);
        let rows: usize = changes.values().map(Change::cost).sum();
        for (prefix, change) in changes {
            let is_current = match &mut *indexes[prefix].state.lock() {
                State::Complete(versions, _) => versions.apply(&change) && !versions.is_unused(),
                State::Building(changes, waiting_rows) => {
                    *waiting_rows += change.cost();
                    changes.push(change);
                    *waiting_rows <= MAX_WAITING_ROWS
                }
            };
            dropped.extend((!is_current).then(|| prefix.clone()));
        }
        // The check visits every index, so it runs once for as many changed rows.
        let rows = self.unchecked_rows.fetch_add(rows as u64, Relaxed);
        let is_due = rows >= indexes.len() as u64;
        drop(indexes);
        if !dropped.is_empty() {
            self.remove(dropped);
        }
        if is_due {
            self.enforce_budget();
        }
    }

    fn remove(&self, prefixes: impl IntoIterator<Item = Bytes>) {
        let mut indexes = self.indexes.write();
        let removed = Vec::from_iter(prefixes.into_iter().map(|prefix| indexes.remove(&prefix)));
        self.is_in_use.store(!indexes.is_empty(), SeqCst);
        drop(indexes);
        // Freeing a large index takes long.
        drop(removed);
    }

    /// The approximate memory of all indexes.
    pub fn bytes(&self) -> usize {
        self.indexes.read().values().map(Index::bytes).sum()
    }

    fn enforce_budget(&self) {
        self.unchecked_rows.store(0, Relaxed);
        let Some(mut excess) = self.bytes().checked_sub(self.budget_bytes) else { return };
        let usage = |(prefix, index): (&Bytes, &Index)| {
            (index.used_at.load(Relaxed), index.bytes(), prefix.clone())
        };
        let mut all = Vec::from_iter(self.indexes.read().iter().map(usage));
        all.sort_unstable();
        let oldest = all.into_iter().take_while(|(_, bytes, _)| {
            let is_needed = excess > 0;
            excess = excess.saturating_sub(*bytes);
            is_needed
        });
        self.remove(oldest.map(|(.., prefix)| prefix));
    }
}

impl Index {
    fn bytes(&self) -> usize {
        let keys = match &*self.state.lock() {
            State::Building(..) => 0,
            State::Complete(versions, _) => versions.bytes(),
        };
        INDEX_OVERHEAD_BYTES + 2 * self.header.len() + keys
    }
}

/// What a batch changes in each index, and the indexes that a range delete touches.
fn changes_of<'i>(
    indexes: &'i BTreeMap<Bytes, Index>,
    batch: &WriteBatch,
) -> (BTreeMap<&'i Bytes, Change>, Vec<Bytes>) {
    let (mut changes, mut dropped) = (BTreeMap::<_, Change>::new(), Vec::new());
    for op in batch.ops().filter(|op| op.family() == Family::Data) {
        let (key, value) = match op {
            Op::Put { key, value, .. } => (key, Some(value)),
            Op::Delete { key, .. } => (key, None),
            Op::DeleteRange { start, end, .. } => {
                let touched = indexes.iter().filter(|(prefix, index)| {
                    let has_rows =
                        &prefix[..] < end && (start < &prefix[..] || start.starts_with(prefix));
                    has_rows || (start..end).contains(&&index.header[..])
                });
                dropped.extend(touched.map(|(prefix, _)| prefix.clone()));
                continue;
            }
        };
        let Some((namespace, user_key)) = key.split_at_checked(PREFIX_BYTES) else { continue };
        if user_key.starts_with(PREFIX) {
            let before = indexes.range::<[u8], _>((Unbounded, Included(key))).next_back();
            if let Some((prefix, _)) = before.filter(|(prefix, _)| key.starts_with(prefix)) {
                changes.entry(prefix).or_default().write_row(&key[prefix.len() - 1..], value);
            }
            continue;
        }
        let rows = [namespace, &row_key(user_key, &[])].concat();
        let later = indexes.range::<[u8], _>((Included(&rows[..]), Unbounded));
        for (prefix, _) in later.take_while(|(prefix, _)| prefix.starts_with(&rows)) {
            changes.entry(prefix).or_default().write_header(value);
        }
    }
    (changes, dropped)
}

#[cfg(test)]
mod tests;
