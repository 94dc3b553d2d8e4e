//! Lists the keys and the deleted ranges that a store's batches touch, while an archive asks for points.
//!
//! The list is a sequence of slices. Each begins with a mark, and is then labelled with the applied index of every region.
//!
//! # Invariants
//!
//! - A key is listed before its write is visible, so a list that is read after a view covers that view.
//! - A labelled slice and the later ones have every key written after that label.
//! - Slices are dropped only from the front.

use crate::layout::namespace_of_chunk;
use foldhash::HashSet;
use parking_lot::Mutex;
use rdb_proto::archive::Position;
use rdb_storage::{Family, KeyRange, Op, WriteBatch};
use rdb_types::{NamespaceId, RegionId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::time::Instant;

/// About what a key, a range or a label costs beside its bytes.
const ITEM_BYTES: usize = 48;

/// The changed keys of one process.
pub struct ChangeList {
    max_bytes: usize,
    /// Whether there is a slice. Writers read it without the lock.
    is_on: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    slices: VecDeque<Arc<Slice>>,
    bytes: usize,
}

#[derive(Clone)]
pub(super) struct Slice {
    mark: u64,
    keep_until: Instant,
    /// `None` until the batches from before the mark are written.
    label: Option<BTreeMap<RegionId, u64>>,
    /// By shard, and by whether they are chunks.
    pub(super) keys: BTreeMap<(NamespaceId, bool), HashSet<Box<[u8]>>>,
    /// Each with whether it is in the family of the chunks.
    pub(super) ranges: Vec<(bool, KeyRange)>,
    bytes: usize,
}

/// A copy of the list.
pub struct Listed {
    slices: Vec<Arc<Slice>>,
}

impl ChangeList {
    /// Beyond `max_bytes`, the oldest slices are dropped.
    pub fn new(max_bytes: usize) -> ChangeList {
        ChangeList { max_bytes, is_on: AtomicBool::new(false), state: Mutex::default() }
    }

    /// Lists a batch that is about to be written.
    pub fn observe(&self, batch: &WriteBatch) {
        if !self.is_on.load(SeqCst) {
            return;
        }
        let mut state = self.state.lock();
        let Some(slice) = state.slices.back_mut() else { return };
        let slice = Arc::make_mut(slice);
        let bytes = batch.ops().map(|op| slice.add(op)).sum();
        self.grow(&mut state, None, bytes);
    }

    /// Begins a slice. Wait for the batches in flight, and then call [`ChangeList::label`].
    /// Returns whether this turned the list on.
    pub fn mark(&self, mark: u64, keep_until: Instant) -> bool {
        let mut state = self.state.lock();
        let (keys, ranges) = Default::default();
        let slice = Slice { mark, keep_until, label: None, keys, ranges, bytes: 0 };
        state.slices.push_back(Arc::new(slice));
        let was_on = self.is_on.swap(true, SeqCst);
        self.grow(&mut state, None, size_of::<Slice>());
        !was_on
    }

    /// Records applied indexes that cover every batch from before the mark. A repeated message can repeat a mark, so the
    /// label goes to the first slice that lacks one.
    pub fn label(&self, mark: u64, applied: BTreeMap<RegionId, u64>) {
        let mut state = self.state.lock();
        let at = state.slices.iter().position(|it| it.mark == mark && it.label.is_none());
        if let Some(at) = at {
            let bytes = applied.len() * ITEM_BYTES;
            Arc::make_mut(&mut state.slices[at]).label = Some(applied);
            self.grow(&mut state, Some(at), bytes);
        }
    }

    /// Drops the slices that are no longer needed. Returns whether any is left.
    pub fn expire(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        self.drop_while(&mut state, |state| state.slices[0].keep_until <= now);
        !state.slices.is_empty()
    }

    /// Copies the list. Take the view first.
    pub fn read(&self) -> Listed {
        Listed { slices: self.state.lock().slices.iter().cloned().collect() }
    }

    /// The memory in use.
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Counts bytes for a slice, by default the last.
    fn grow(&self, state: &mut State, at: Option<usize>, bytes: usize) {
        let at = at.unwrap_or(state.slices.len() - 1);
        Arc::make_mut(&mut state.slices[at]).bytes += bytes;
        state.bytes += bytes;
        self.drop_while(state, |state| state.bytes > self.max_bytes);
    }

    fn drop_while(&self, state: &mut State, is_due: impl Fn(&State) -> bool) {
        while !state.slices.is_empty() && is_due(state) {
            state.bytes -= state.slices.pop_front().map_or(0, |slice| slice.bytes);
        }
        if state.slices.is_empty() {
            self.is_on.store(false, SeqCst);
        }
    }
}

impl Slice {
    /// Returns the growth in bytes.
    fn add(&mut self, op: Op<'_>) -> usize {
        let is_chunk = match op.family() {
            Family::Data => false,
            Family::Expiry => true,
            _ => return 0,
        };
        let key = match op {
            Op::Put { key, .. } | Op::Delete { key, .. } => key,
            Op::DeleteRange { start, end, .. } => {
                self.ranges.push((is_chunk, KeyRange::new(start.to_vec(), end.to_vec())));
                return start.len() + end.len() + 2 * ITEM_BYTES;
            }
        };
        let shard = match is_chunk {
            true => namespace_of_chunk(key),
            false => key.first_chunk().map(|id| NamespaceId(u32::from_be_bytes(*id))),
        };
        let Some(keys) = shard.map(|it| self.keys.entry((it, is_chunk)).or_default()) else {
            return 0;
        };
        if keys.contains(key) {
            return 0;
        }
        keys.insert(key.into());
        key.len() + ITEM_BYTES
    }
}

impl Listed {
    /// Whether a view at `now` would go back to an earlier state of the log that `last` was read from. If a quorum has just
    /// confirmed the view, it may be the log that has gone back.
    pub fn is_behind(&self, last: &Position, now: &Position, is_confirmed: bool) -> bool {
        let is_lower = last.region_id == now.region_id && now.index < last.index;
        is_lower && (!is_confirmed || self.has_same_log(last, now))
    }

    /// An index stands for a state only within one epoch, and until a recovery rewrites the log. A recovery restarts its
    /// stores, so a process that has the shared mark of `last` has seen none since.
    fn has_same_log(&self, last: &Position, now: &Position) -> bool {
        last.epoch != 0
            && (last.region_id, last.epoch) == (now.region_id, now.epoch)
            && self.slices.iter().rev().any(|slice| slice.mark == last.shared_mark)
    }

    /// The slices that have every key that differs between the views at two positions. `None` if they are gone.
    pub(super) fn since(&self, last: &Position, now: &Position) -> Option<&[Arc<Slice>]> {
        let first = if let Some(at) = self.slices.iter().rposition(|it| it.mark == last.own_mark) {
            at
        } else if self.has_same_log(last, now) && last.index <= now.index {
            let applied = |it: &Slice| it.label.as_ref()?.get(&RegionId(last.region_id)).copied();
            self.slices.iter().rposition(|it| applied(it).is_some_and(|at| at <= last.index))?
        } else {
            return None;
        };
        Some(&self.slices[first..])
    }
}
