//! An in-memory engine that simulates power loss and disk faults, for tests and the simulator.
//!
//! # Invariants
//!
//! - Until a sync fails, `current` equals `durable` with `unsynced` applied in order.
//! - [`MemoryEngine::crash`] keeps all synced batches and a prefix of the unsynced ones.
//! - Nothing becomes durable after a failed sync, even if later syncs succeed. This models a kernel
//!   that drops the pages it could not write. Code that retries a sync therefore loses acknowledged
//!   writes at the next crash, which the simulator detects.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
// Not the standard library's lock: a test that panics while it holds the lock should fail with
// its own message, not with a poisoned lock elsewhere.
use parking_lot::RwLock;

use crate::{
    Engine, EngineStats, Family, KeyRange, Op, StorageError, View, WriteBatch, engine::Scan,
};

/// One family, shared with its snapshots. The first write after a snapshot copies it, which is acceptable at the sizes
/// of tests and simulations.
type Map = Arc<BTreeMap<Bytes, Cell>>;

/// A stored value.
#[derive(Clone, Debug)]
struct Cell {
    value: Bytes,
    /// Simulates a bad checksum: reads fail until the value is overwritten.
    corrupted: bool,
}

impl Cell {
    fn read(&self, family: Family, key: &[u8]) -> Result<Bytes, StorageError> {
        if self.corrupted {
            let at = format!("{} in {}", key.escape_ascii(), family.name());
            return Err(StorageError::corruption(at, "corruption injected into the memory engine"));
        }
        Ok(self.value.clone())
    }
}

/// All families at one moment.
#[derive(Clone, Debug, Default)]
struct Families([Map; Family::ALL.len()]);

impl Families {
    fn map(&self, family: Family) -> &Map {
        &self.0[family.index()]
    }

    fn apply(&mut self, batch: &WriteBatch) {
        for op in batch.ops() {
            match op {
                Op::Put { family, key, value } => {
                    let (value, corrupted) = (Bytes::copy_from_slice(value), false);
                    let cell = Cell { value, corrupted };
                    self.map_mut(family).insert(Bytes::copy_from_slice(key), cell);
                }
                Op::Delete { family, key } => {
                    self.map_mut(family).remove(key);
                }
                Op::DeleteRange { family, start, end } => {
                    let doomed: Vec<Bytes> = self
                        .map(family)
                        .range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
                        .map(|(key, _)| key.clone())
                        .collect();
                    let map = self.map_mut(family);
                    for key in doomed {
                        map.remove(&key);
                    }
                }
            }
        }
    }

    fn map_mut(&mut self, family: Family) -> &mut BTreeMap<Bytes, Cell> {
        Arc::make_mut(&mut self.0[family.index()])
    }
}

impl View for Families {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let cell = self.map(family).get(key);
        cell.map(|cell| cell.read(family, key)).transpose()
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(Cursor::new(family, Arc::clone(self.map(family)), range.clone(), reverse))
    }
}

/// A scan that owns its snapshot. It seeks again for each key, because an iterator cannot borrow from an `Arc` in the
/// same struct without unsafe code.
struct Cursor {
    family: Family,
    map: Map,
    start: Bound<Bytes>,
    end: Bound<Bytes>,
    reverse: bool,
    done: bool,
}

impl Cursor {
    fn new(family: Family, map: Map, range: KeyRange, reverse: bool) -> Self {
        Self {
            family,
            map,
            done: range.is_empty(),
            start: Bound::Included(range.start),
            end: range.end.map_or(Bound::Unbounded, Bound::Excluded),
            reverse,
        }
    }
}

impl Iterator for Cursor {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let mut rest = self
            .map
            .range::<Bytes, _>((self.start.as_ref(), self.end.as_ref()))
            .map(|(key, cell)| (key, cell.read(self.family, key)));
        let found = if self.reverse { rest.next_back() } else { rest.next() };
        let Some((key, value)) = found.map(|(key, value)| (key.clone(), value)) else {
            self.done = true;
            return None;
        };
        let value = match value {
            Ok(value) => value,
            Err(error) => {
                self.done = true;
                return Some(Err(error));
            }
        };
        let passed = Bound::Excluded(key.clone());
        if self.reverse {
            self.end = passed;
        } else {
            // `(Excluded(k), Excluded(k))` would panic in `range`, but `end` is beyond every
            // key that was inside.
            self.start = passed;
        }
        Some(Ok((key, value)))
    }
}

#[derive(Debug, Default)]
struct State {
    current: Families,
    durable: Families,
    unsynced: VecDeque<WriteBatch>,
    /// The number of unsynced batches that the sync in progress covers.
    syncing: Option<usize>,
    fail_next_sync: bool,
    sync_failed: bool,
    full: bool,
    writes: u64,
    written_bytes: u64,
    syncs: u64,
}

/// An in-memory engine with fault injection; see the [module](self).
#[derive(Debug, Default)]
pub struct MemoryEngine {
    state: RwLock<State>,
}

impl MemoryEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss and restart. Up to `keep` of the oldest unsynced batches survive, as in a partly
    /// persisted log. Injected sync faults are cleared, but a full disk stays full. Existing snapshots are unaffected.
    pub fn crash(&self, keep: usize) {
        let mut state = self.state.write();
        let state = &mut *state;
        for batch in state.unsynced.drain(..).take(keep) {
            state.durable.apply(&batch);
        }
        state.current = state.durable.clone();
        state.syncing = None;
        state.fail_next_sync = false;
        state.sync_failed = false;
    }

    /// The number of batches that a crash could lose now.
    pub fn unsynced_batches(&self) -> usize {
        self.state.read().unsynced.len()
    }

    /// A snapshot of the synced state only.
    pub fn durable(&self) -> Arc<dyn View> {
        Arc::new(self.state.read().durable.clone())
    }

    /// Marks the start of the next sync, to simulate a slow one. That sync does not cover later writes.
    pub fn begin_sync(&self) {
        let mut state = self.state.write();
        state.syncing = Some(state.unsynced.len());
    }

    /// The number of unsynced batches, oldest first, that the next sync covers.
    pub fn syncing_batches(&self) -> usize {
        let state = self.state.read();
        state.syncing.unwrap_or(state.unsynced.len())
    }

    /// Makes the next sync fail. Afterwards syncs succeed again but make nothing durable, until
    /// the next [`MemoryEngine::crash`].
    pub fn fail_next_sync(&self) {
        self.state.write().fail_next_sync = true;
    }

    /// Whether the next sync is set to fail, or a sync has failed since the last crash.
    pub fn is_failing(&self) -> bool {
        let state = self.state.read();
        state.fail_next_sync || state.sync_failed
    }

    /// Corrupts the `nth` value of a family, modulo the number of values. Reading it fails, also in later snapshots,
    /// until it is overwritten. Returns false if the family is empty.
    pub fn corrupt(&self, family: Family, nth: usize) -> bool {
        let mut state = self.state.write();
        let count = state.current.map(family).len();
        if count == 0 {
            return false;
        }
        let key = state.current.map(family).keys().nth(nth % count).cloned();
        let State { current, durable, .. } = &mut *state;
        for families in [current, durable] {
            if let Some(cell) = key.as_ref().and_then(|key| families.map_mut(family).get_mut(key)) {
                cell.corrupted = true;
            }
        }
        true
    }

    /// Repairs all injected corruption.
    pub fn repair(&self) {
        let mut state = self.state.write();
        let State { current, durable, .. } = &mut *state;
        for families in [current, durable] {
            for family in Family::ALL {
                for cell in families.map_mut(family).values_mut() {
                    cell.corrupted = false;
                }
            }
        }
    }

    /// While `full`, every write fails with [`StorageError::NoSpace`] and changes nothing.
    pub fn set_full(&self, full: bool) {
        self.state.write().full = full;
    }

    /// Whether the disk is simulated as full.
    pub fn is_full(&self) -> bool {
        self.state.read().full
    }
}

impl View for MemoryEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.state.read().current.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let map = Arc::clone(self.state.read().current.map(family));
        Box::new(Cursor::new(family, map, range.clone(), reverse))
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let mut state = self.state.write();
        if state.full {
            return Err(StorageError::NoSpace {
                doing: "writing a batch",
                detail: "full disk injected into the memory engine".into(),
            });
        }
        state.current.apply(batch);
        state.unsynced.push_back(batch.clone());
        state.writes += 1;
        state.written_bytes += batch.size_bytes() as u64;
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        let mut state = self.state.write();
        let state = &mut *state;
        state.syncs += 1;
        let covered = state.syncing.take().unwrap_or(state.unsynced.len());
        if std::mem::take(&mut state.fail_next_sync) {
            state.sync_failed = true;
            return Err(StorageError::Io {
                doing: "syncing",
                detail: "sync failure injected into the memory engine".into(),
            });
        }
        if !state.sync_failed {
            for batch in state.unsynced.drain(..covered) {
                state.durable.apply(&batch);
            }
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn View> {
        Arc::new(self.state.read().current.clone())
    }

    fn stats(&self) -> EngineStats {
        let state = self.state.read();
        let map_bytes = |map: &Map| -> usize {
            let pairs = map.iter().map(|(key, cell)| key.len() + cell.value.len());
            pairs.sum()
        };
        EngineStats {
            memtable_bytes: state.current.0.iter().map(map_bytes).sum::<usize>() as u64,
            estimated_keys: Family::ALL.map(|family| state.current.map(family).len() as u64),
            writes: state.writes,
            written_bytes: state.written_bytes,
            syncs: state.syncs,
            ..EngineStats::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_during_a_sync_needs_the_next_sync() {
        let engine = MemoryEngine::new();
        let write = |key: &str| {
            let mut batch = WriteBatch::new();
            batch.put(Family::Data, key, "v");
            engine.write(&batch).unwrap();
        };
        let is_durable = |key: &[u8]| engine.durable().get(Family::Data, key).unwrap().is_some();
        write("before");
        engine.begin_sync();
        write("during");
        engine.sync().unwrap();
        assert!(is_durable(b"before") && !is_durable(b"during"));
        engine.sync().unwrap();
        assert!(is_durable(b"during"));
    }

    #[test]
    fn corrupt_value_fails_until_overwritten_or_repaired() {
        let engine = MemoryEngine::new();
        assert!(!engine.corrupt(Family::Data, 0));
        put(&engine, "a");
        put(&engine, "b");
        engine.sync().expect("not told to fail");
        assert!(engine.corrupt(Family::Data, 1));
        assert!(engine.get(Family::Data, b"a").is_ok());
        assert!(engine.get(Family::Data, b"b").is_err());
        let scanned: Vec<_> = engine
            .snapshot()
            .scan(Family::Data, &KeyRange::all(), false)
            .map(|item| item.is_ok())
            .collect();
        assert_eq!(scanned, [true, false]);
        engine.crash(0);
        assert!(engine.get(Family::Data, b"b").is_err());
        put(&engine, "b");
        assert!(engine.get(Family::Data, b"b").is_ok());
        assert!(engine.corrupt(Family::Data, 1));
        engine.repair();
        assert!(engine.get(Family::Data, b"b").is_ok());
    }

    fn put(engine: &MemoryEngine, key: &'static str) {
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, key, "v");
        engine.write(&batch).expect("not full");
    }

    fn keys(engine: &MemoryEngine) -> Vec<Bytes> {
        engine
            .scan(Family::Data, &KeyRange::all(), false)
            .map(|item| item.expect("memory does not fail").0)
            .collect()
    }

    #[test]
    fn a_crash_keeps_what_was_synced_and_a_prefix_of_the_rest() {
        for keep in 0..4 {
            let engine = MemoryEngine::new();
            put(&engine, "a");
            engine.sync().expect("no fault ordered");
            put(&engine, "b");
            put(&engine, "c");
            assert_eq!(engine.unsynced_batches(), 2);
            engine.crash(keep);
            assert_eq!(engine.unsynced_batches(), 0);
            assert_eq!(keys(&engine), ["a", "b", "c"][..1 + keep.min(2)]);
            // The surviving batches are durable, so another crash loses nothing more.
            engine.crash(0);
            assert_eq!(keys(&engine).len(), 1 + keep.min(2));
        }
    }

    #[test]
    fn a_sync_after_a_failed_one_reports_success_and_saves_nothing() {
        let engine = MemoryEngine::new();
        put(&engine, "a");
        engine.fail_next_sync();
        engine.sync().expect_err("the fault was ordered");
        engine.sync().expect("the kernel says so");
        put(&engine, "b");
        engine.sync().expect("the kernel says so");
        engine.crash(0);
        assert_eq!(keys(&engine), Vec::<Bytes>::new());
        put(&engine, "c");
        engine.sync().expect("a new process, a new disk state");
        engine.crash(0);
        assert_eq!(keys(&engine), ["c"]);
    }

    #[test]
    fn a_full_disk_refuses_whole_batches_and_reads_go_on() {
        let engine = MemoryEngine::new();
        put(&engine, "a");
        engine.set_full(true);
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, "b", "v");
        assert!(engine.write(&batch).expect_err("the disk is full").is_no_space());
        assert_eq!(keys(&engine), ["a"]);
        engine.sync().expect("syncing needs no room");
        engine.set_full(false);
        engine.write(&batch).expect("there is room again");
        assert_eq!(keys(&engine), ["a", "b"]);
    }
}
