//! A simulated disk beneath a journal: its segments and its base engine, with power losses and faults.
//!
//! For tests and the simulator. The planted bugs exist only in this crate's unit tests.

mod crash_point;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

pub use self::crash_point::{CrashPoint, Image, copy_of};
use super::{
    Base, FlushHook, JournalEngine, JournalOptions, Position,
    files::{Files, SegmentFile, WATERMARK},
    format::HEADER_BYTES,
    tables::LOGS,
};
use crate::{
    Engine, EngineStats, Family, KeyRange, MemoryEngine, Op, Scan, StorageError, View, WriteBatch,
};

/// Smaller than a real sector, so that headers tear too.
const SECTOR_BYTES: usize = 32;

/// A seeded xorshift generator.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator.
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % bound
    }
}

#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// The replay starts one record late.
    ReplaySkipsRecord,
    /// A sync leaves out the last changed sector.
    SyncedSegmentTorn,
    /// Segments are removed up to the latest position instead of the flushed one.
    EarlyTruncation,
    /// The base flushes without syncing the journal.
    FlushAheadOfJournal,
    /// The names of new segments are not synced.
    NamesNotSynced,
    /// Recovery only syncs the last segment, and does not write it again.
    TrustsPageCache,
}

#[derive(Clone)]
pub(super) struct Inode {
    pub(super) current: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
}

impl Inode {
    fn synced(bytes: Vec<u8>) -> Inode {
        let durable = Arc::new(bytes);
        Inode { current: Arc::clone(&durable), durable }
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) inodes: Vec<Inode>,
    /// The inode of each segment.
    pub(super) names: BTreeMap<u64, usize>,
    /// The earlier states of `names` since they were last synced.
    earlier_names: Vec<BTreeMap<u64, usize>>,
    position: Option<Position>,
    flushed: Option<Position>,
    /// The process stops after this many more operations.
    pub(super) steps_left: Option<usize>,
    /// Whether new segments find no space.
    pub(super) files_are_full: bool,
    /// Whether the base finds no space, although it admitted the write.
    pub(super) base_is_full: bool,
    pub(super) stalls: bool,
    /// Whether the base flushes right after each write.
    pub(super) flushes_eagerly: bool,
    #[cfg(test)]
    pub(super) bug: Option<Bug>,
    /// The inodes and offsets of bytes whose sync has failed. No later sync covers them, unless they are written again.
    failed_bytes: BTreeSet<(usize, usize)>,
    last_append: Option<CrashPoint>,
    reused_segments: u64,
    spilled_rows: u64,
}

impl State {
    fn change_names(&mut self) -> &mut BTreeMap<u64, usize> {
        self.earlier_names.push(self.names.clone());
        &mut self.names
    }
}

/// The segments and the base of one journal. Clones share them.
#[derive(Clone, Default)]
pub struct Disk {
    state: Arc<Mutex<State>>,
    rows: Arc<MemoryEngine>,
    hook: Arc<Mutex<Option<FlushHook>>>,
}

fn no_space() -> StorageError {
    StorageError::NoSpace { doing: "simulating", detail: "injected".into() }
}

impl Disk {
    /// Opens an engine on this disk, and replays its journal if it has one. The two refer to each other until [`Disk::kill`].
    ///
    /// # Errors
    /// As [`JournalEngine::open`].
    pub fn open_engine(&self, options: JournalOptions) -> Result<JournalEngine, StorageError> {
        JournalEngine::over(Arc::new(self.clone()), Arc::new(self.clone()), options)
    }

    /// Begins a replay, and loses power within a few operations. Returns whether that has interrupted it.
    pub fn interrupt_replay(&self, options: JournalOptions, rng: &mut Rng) -> bool {
        let most = 1 << rng.below(9);
        self.state().steps_left = Some(rng.below(most));
        self.state().flushes_eagerly = rng.below(2) == 0;
        let is_interrupted = self.open_engine(options).is_err();
        self.state().flushes_eagerly = false;
        self.lose_power(rng);
        is_interrupted
    }

    /// Writes a batch while the segments or the base find no space, or the base stalls. Returns whether it was written.
    ///
    /// # Errors
    /// The engine failed in another way.
    pub fn write_under_fault(
        &self,
        engine: &JournalEngine,
        batch: &WriteBatch,
        rng: &mut Rng,
    ) -> Result<bool, StorageError> {
        let set = |fault: Option<usize>| {
            let state = &mut *self.state();
            [state.stalls, state.files_are_full, state.base_is_full] =
                [0, 1, 2].map(|it| fault == Some(it));
        };
        let fault = rng.below(3);
        set(Some(fault));
        let result = if fault == 0 {
            engine.write_without_waiting(batch)
        } else {
            engine.write(batch).map(|()| true)
        };
        set(None);
        result.or_else(|error| if error.is_no_space() { Ok(false) } else { Err(error) })
    }

    /// Flushes the base, as RocksDB may at any time.
    ///
    /// # Errors
    /// The process has stopped.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.flush_all(false)
    }

    /// The number of times that a released segment was put to use again.
    pub fn reused_segments(&self) -> u64 {
        self.state().reused_segments
    }

    /// The number of log rows that were spilled into the base.
    pub fn spilled_rows(&self) -> u64 {
        self.state().spilled_rows
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Counts an operation. Fails once the process has stopped.
    fn step(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let mut state = self.state();
        if state.steps_left == Some(0) {
            return Err(StorageError::Io { doing: "simulating", detail: "stopped".into() });
        }
        state.steps_left = state.steps_left.map(|steps| steps - 1);
        Ok(state)
    }

    /// Ends the process. The page cache survives.
    pub fn kill(&self) {
        *self.hook.lock() = None;
        self.rows.crash(0);
        let mut state = self.state();
        #[cfg(test)]
        if state.bug == Some(Bug::ReplaySkipsRecord) {
            state.flushed = state.flushed.map(|it| Position { applied: it.applied + 1, ..it });
        }
        state.position = state.flushed;
        (state.steps_left, state.files_are_full, state.base_is_full) = (None, false, false);
    }

    /// Ends the process with a failed sync. The unsynced bytes stay in the page cache, marked clean.
    pub(super) fn fail_sync(&self) {
        self.kill();
        let state = &mut *self.state();
        for (inode, Inode { current, durable }) in state.inodes.iter().enumerate() {
            if current != durable {
                let unsynced = (0..current.len()).filter(|at| current[*at] != durable[*at]);
                state.failed_bytes.extend(unsynced.map(|at| (inode, at)));
            }
        }
    }

    /// Keeps a random subset of the unsynced sectors, and a prefix of the unsynced changes of names.
    pub(super) fn lose_power(&self, rng: &mut Rng) {
        self.kill();
        let mut state = self.state();
        let earlier = std::mem::take(&mut state.earlier_names);
        if let Some(names) = earlier.get(rng.below(earlier.len() + 1)) {
            state.names = names.clone();
        }
        let kept_of_eight = [0, 4, 7][rng.below(3)];
        for Inode { current, durable } in &mut state.inodes {
            let sectors = Arc::make_mut(durable).chunks_mut(SECTOR_BYTES);
            for (new, old) in current.chunks(SECTOR_BYTES).zip(sectors) {
                if new != &*old && rng.below(8) < kept_of_eight {
                    old.copy_from_slice(new);
                }
            }
            current.clone_from(durable);
        }
    }

    fn persist(&self) -> Result<(), StorageError> {
        let mut state = self.step()?;
        state.flushed = state.position;
        self.rows.sync()
    }
}

impl Files for Disk {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        Ok(self.state().names.keys().copied().filter(|name| *name != WATERMARK).collect())
    }

    fn exists(&self, segment: u64) -> Result<bool, StorageError> {
        Ok(self.state().names.contains_key(&segment))
    }

    fn read(&self, segment: u64) -> Result<Vec<u8>, StorageError> {
        let state = self.state();
        Ok(state.inodes[state.names[&segment]].current.to_vec())
    }

    fn open(&self, segment: u64) -> Result<Arc<dyn SegmentFile>, StorageError> {
        let inode = self.state().names[&segment];
        Ok(Arc::new(OpenFile { disk: self.clone(), inode }))
    }

    fn create(&self, segment: u64, bytes: usize) -> Result<(), StorageError> {
        self.replace(segment, &vec![0; bytes])
    }

    fn replace(&self, segment: u64, contents: &[u8]) -> Result<(), StorageError> {
        #[cfg(test)]
        if self.state().bug == Some(Bug::TrustsPageCache)
            && self.exists(segment)?
            && self.read(segment)? == contents
        {
            return self.open(segment)?.sync();
        }
        let mut state = self.step()?;
        if state.files_are_full {
            return Err(no_space());
        }
        let inode = state.inodes.len();
        state.inodes.push(Inode::synced(contents.to_vec()));
        state.change_names().insert(segment, inode);
        Ok(())
    }

    fn rename(&self, from: u64, to: u64) -> Result<(), StorageError> {
        let mut state = self.step()?;
        let names = state.change_names();
        let missing = || StorageError::Io { doing: "simulating", detail: "no such segment".into() };
        let inode = names.remove(&from).ok_or_else(missing)?;
        names.insert(to, inode);
        state.reused_segments += 1;
        Ok(())
    }

    fn remove(&self, segment: u64) -> Result<(), StorageError> {
        self.step()?.change_names().remove(&segment);
        Ok(())
    }

    fn sync_names(&self) -> Result<(), StorageError> {
        let mut state = self.step()?;
        #[cfg(test)]
        if state.bug == Some(Bug::NamesNotSynced) {
            return Ok(());
        }
        state.earlier_names.clear();
        Ok(())
    }

    fn describe(&self, segment: u64) -> String {
        format!("segment {segment}")
    }
}

struct OpenFile {
    disk: Disk,
    inode: usize,
}

impl SegmentFile for OpenFile {
    fn write_at(&self, offset: usize, bytes: &[u8]) -> Result<(), StorageError> {
        let mut state = self.disk.step()?;
        if bytes.len() > HEADER_BYTES {
            let append = Some((offset, bytes.to_vec()));
            state.last_append = Some(CrashPoint::of(&self.disk, &state, append));
        }
        let current = Arc::make_mut(&mut state.inodes[self.inode].current);
        current[offset..][..bytes.len()].copy_from_slice(bytes);
        let written = (self.inode, offset)..(self.inode, offset + bytes.len());
        state.failed_bytes.retain(|byte| !written.contains(byte));
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        let mut state = self.disk.step()?;
        #[cfg(test)]
        if state.bug == Some(Bug::SyncedSegmentTorn) {
            let Inode { current, durable } = &mut state.inodes[self.inode];
            let end = (0..current.len()).rfind(|at| current[*at] != durable[*at]).unwrap_or(0);
            Arc::make_mut(durable)[..end].copy_from_slice(&current[..end]);
            return Ok(());
        }
        let State { inodes, failed_bytes, .. } = &mut *state;
        let Inode { current, durable } = &mut inodes[self.inode];
        let before = std::mem::replace(durable, Arc::clone(current));
        for &(_, at) in failed_bytes.range((self.inode, 0)..(self.inode + 1, 0)) {
            Arc::make_mut(durable)[at] = before[at];
        }
        Ok(())
    }
}

impl View for Disk {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.rows.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.rows.scan(family, range, reverse)
    }
}

impl Engine for Disk {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        drop(self.step()?);
        self.rows.write(batch)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.persist()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.rows.snapshot()
    }

    fn stats(&self) -> EngineStats {
        self.rows.stats()
    }
}

impl Base for Disk {
    fn admit(&self, _bytes: usize, _may_wait: bool) -> Result<bool, StorageError> {
        Ok(true)
    }

    fn write_unlogged(
        &self,
        _batch: &WriteBatch,
        ops: Vec<Op<'_>>,
        position: Position,
        may_wait: bool,
    ) -> Result<bool, StorageError> {
        let mut state = self.step()?;
        if state.base_is_full {
            return Err(no_space());
        }
        if state.stalls && !may_wait {
            return Ok(false);
        }
        let is_spilled = |op: &&Op<'_>| matches!(op, Op::Put { .. }) && LOGS.contains(&op.family());
        state.spilled_rows += ops.iter().filter(is_spilled).count() as u64;
        self.rows.write(&ops.into_iter().collect::<WriteBatch>())?;
        state.position = Some(position);
        let flushes = state.flushes_eagerly;
        drop(state);
        if flushes {
            // A background flush reports nothing to the writer.
            let _ = self.flush_all(false);
        }
        Ok(true)
    }

    fn write_first_position(&self, position: Position) -> Result<(), StorageError> {
        self.step()?.position = Some(position);
        Ok(())
    }

    fn position(&self) -> Result<Option<Position>, StorageError> {
        Ok(self.state().position)
    }

    fn flushed_position(&self) -> Result<Option<Position>, StorageError> {
        let state = self.state();
        #[cfg(test)]
        if state.bug == Some(Bug::EarlyTruncation) {
            return Ok(state.position);
        }
        Ok(state.flushed)
    }

    fn flush_all(&self, _waits: bool) -> Result<(), StorageError> {
        #[cfg(test)]
        if self.state().bug == Some(Bug::FlushAheadOfJournal) {
            return self.persist();
        }
        if let Some(hook) = self.hook.lock().as_ref() {
            hook();
        }
        self.persist()
    }

    fn before_flush(&self, hook: FlushHook) {
        *self.hook.lock() = Some(hook);
    }
}
