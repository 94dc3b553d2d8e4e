//! The keys that have changed on one side, and have not been read since.
//!
//! Invariant: a key is unmarked before it is read, so a later change marks it again.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// If more keys wait than fit in this, everything is copied again instead.
const MAX_BYTES: usize = 128 << 20;
const KEY_OVERHEAD_BYTES: usize = 80;

/// Keys with their databases. Redis does not say in which one a key has changed.
pub(super) type Keys = BTreeSet<(Option<u32>, Bytes)>;

#[derive(Clone, Default)]
pub(crate) struct Changes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    waiting: Keys,
    bytes: usize,
    waiting_since: Option<Instant>,
    /// The number of keys that are being copied, and since when they have waited.
    taken: Option<(usize, Instant)>,
    /// Whether any key may have changed.
    is_lost: bool,
    /// Whether a whole database may be gone.
    is_wiped: bool,
    newest_ms: u64,
}

impl Changes {
    /// Marks a key that was written at this Unix time, or 0.
    pub(super) fn mark(&self, database: Option<u32>, key: &[u8], at_ms: u64) {
        let state = &mut *self.0.lock();
        state.newest_ms = state.newest_ms.max(at_ms);
        state.waiting_since.get_or_insert_with(Instant::now);
        state.is_lost |= state.bytes > MAX_BYTES;
        if !state.is_lost && state.waiting.insert((database, Bytes::copy_from_slice(key))) {
            state.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    /// Marks all keys.
    pub(super) fn lose(&self) {
        self.0.lock().is_lost = true;
    }

    /// Marks all keys, after a flush, a restart or a failover.
    pub(super) fn wipe(&self) {
        let mut state = self.0.lock();
        (state.is_lost, state.is_wiped) = (true, true);
    }

    pub(super) fn is_lost(&self) -> bool {
        self.0.lock().is_lost
    }

    pub(super) fn is_wiped(&self) -> bool {
        self.0.lock().is_wiped
    }

    pub(super) fn take_wiped(&self) -> bool {
        std::mem::take(&mut self.0.lock().is_wiped)
    }

    /// Unmarks the keys. `None` stands for all.
    pub(super) fn take(&self) -> Option<Keys> {
        let state = &mut *self.0.lock();
        let earlier = state.taken.map(|(_, since)| since);
        let taken = earlier.or(state.waiting_since).map(|since| (state.waiting.len(), since));
        let before = std::mem::replace(
            state,
            State {
                taken,
                is_wiped: state.is_wiped,
                newest_ms: state.newest_ms,
                ..State::default()
            },
        );
        (!before.is_lost).then_some(before.waiting)
    }

    /// Marks the result of [`Changes::take`] again.
    pub(super) fn put_back(&self, taken: Option<Keys>) {
        taken.map_or_else(
            || self.lose(),
            |keys| keys.iter().for_each(|(database, key)| self.mark(*database, key, 0)),
        );
    }

    /// Notes that the taken keys have been copied.
    pub(super) fn confirm(&self) {
        self.0.lock().taken = None;
    }

    /// The Unix time of the latest write.
    pub(super) fn newest_ms(&self) -> u64 {
        self.0.lock().newest_ms
    }

    /// The number of keys that the target lacks, and for how long it has.
    pub(super) fn lag(&self) -> (u64, Duration) {
        let state = self.0.lock();
        let (taken, since) = state.taken.unzip();
        (
            (state.waiting.len() + taken.unwrap_or(0)) as u64,
            since.or(state.waiting_since).map(|it| it.elapsed()).unwrap_or_default(),
        )
    }
}
