//! Decides whether a store's disk is slow, and whether the store leaves its work to the others. Pure: time is a count of samples.
//!
//! | State | Begins when | Ends when |
//! |---|---|---|
//! | suspect | an operation has waited for 0.5 s | none has for 5 s |
//! | slow | that was so for 1 s of the last 5 | it is not suspect |
//! | withdrawn | it is slow, and at least half of the other stores are four times as fast | fewer than half of them are fast, or three times as fast |
//! | hung | an operation has waited for 10 s | none has waited for 4 s lately |
//!
//! Invariant: a store withdraws only in favor of disks that were measured after its own became suspect. Disks that are
//! equally slow therefore change nothing.

use crate::error::{Error, Outcome};
use parking_lot::Mutex;
use rdb_types::{Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The interval between samples.
pub const TICK: Duration = Duration::from_millis(100);
/// A disk whose operations wait less than this is fast.
pub const SUSPECT: Duration = Duration::from_millis(500);
const WINDOW_SAMPLES: usize = 50;
const SLOW_SAMPLES: usize = 10;
const FASTER_FACTOR: u32 = 4;
/// The requests in flight get this many samples to finish after a store has withdrawn.
const GRACE_SAMPLES: usize = 10;
const HUNG: Duration = Duration::from_secs(10);
const NO_LONGER_HUNG: Duration = Duration::from_secs(4);

/// The state of a store's disk.
#[derive(Clone, Debug, Default)]
pub struct DiskState {
    /// The longest recent wait of an operation.
    pub delay: Duration,
    /// Whether it is reported as slow.
    pub is_slow: bool,
    /// Whether it is useless, whatever the other disks do.
    pub is_hung: bool,
    /// The stores with fast disks, if this one has withdrawn.
    pub substitutes: BTreeSet<StoreId>,
    withdrawn_samples: usize,
}

impl DiskState {
    /// Whether the store leaves its clients and leaderships to the others.
    pub fn is_withdrawn(&self) -> bool {
        !self.substitutes.is_empty()
    }

    /// Whether the requests in flight should stop waiting for the disk.
    pub fn is_grace_over(&self) -> bool {
        self.withdrawn_samples > GRACE_SAMPLES
    }

    /// Describes a slow disk, after "the disk is".
    pub fn problem(&self) -> Option<String> {
        let seconds = self.delay.as_secs_f32();
        self.is_slow.then(|| format!("slow or hung (an operation has waited for {seconds:.1} s)"))
    }
}

/// Derives the state from successive samples.
#[derive(Debug, Default)]
pub struct DelayMonitor {
    /// The newest comes first.
    waits: VecDeque<Duration>,
    state: DiskState,
}

impl DelayMonitor {
    /// Takes the wait of the oldest operation in flight, and the delay of each other store that responds, if it is known.
    pub fn sample(
        &mut self,
        wait: Duration,
        others: &BTreeMap<StoreId, Option<Duration>>,
    ) -> &DiskState {
        self.waits.push_front(wait);
        self.waits.truncate(WINDOW_SAMPLES);
        let (state, suspect) = (&mut self.state, self.waits.iter().filter(|it| **it >= SUSPECT));
        state.delay = self.waits.iter().copied().max().unwrap_or_default();
        state.is_slow = suspect.count() >= if state.is_slow { 1 } else { SLOW_SAMPLES };
        state.is_hung = state.delay >= if state.is_hung { NO_LONGER_HUNG } else { HUNG };
        let limit = match state.is_slow {
            true if state.is_withdrawn() => SUSPECT.max(state.delay / (FASTER_FACTOR - 1)),
            // A pause of all disks that has just ended makes the others look fast.
            true if wait >= SUSPECT => state.delay / FASTER_FACTOR,
            _ => Duration::ZERO,
        };
        let fast = others.iter().filter(|(_, delay)| delay.is_some_and(|it| it < limit));
        state.substitutes = fast.map(|(store, _)| *store).collect();
        if state.substitutes.len() * 2 < others.len() {
            state.substitutes.clear();
        }
        state.withdrawn_samples =
            if state.is_withdrawn() { state.withdrawn_samples + 1 } else { 0 };
        state
    }
}

/// The latest state of a store's disk.
#[derive(Debug, Default)]
pub struct DiskHealth {
    state: Mutex<DiskState>,
    /// Spares requests the lock.
    is_withdrawn: AtomicBool,
}

impl DiskHealth {
    /// Publishes a state, and returns the previous one.
    pub fn replace(&self, state: DiskState) -> DiskState {
        self.is_withdrawn.store(state.is_withdrawn(), Relaxed);
        std::mem::replace(&mut self.state.lock(), state)
    }

    /// The latest state.
    pub fn state(&self) -> DiskState {
        self.state.lock().clone()
    }

    /// The latest state, if the store has withdrawn.
    pub fn withdrawn(&self) -> Option<DiskState> {
        self.is_withdrawn.load(Relaxed).then(|| self.state())
    }
}

/// The rejection of a request by a store that has withdrawn.
pub fn rejection(store: StoreId) -> Error {
    let text = format!("the disk of store {store} is slow or hung; use another store");
    Error::new(Reason::NotReady, text)
        .with("doing", "waiting for its disk")
        .outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples consecutive operations of `ticks` each for 30 s. Returns whether it was slow and withdrawn, without repeats.
    fn run(monitor: &mut DelayMonitor, ticks: u32, others_ms: &[Option<u64>]) -> Vec<(bool, bool)> {
        let delays = others_ms.iter().map(|it| it.map(Duration::from_millis));
        let others = (2..).filter_map(StoreId::new).zip(delays).collect();
        let mut states = Vec::from_iter((0..300).map(|at| {
            let state = monitor.sample(TICK * (at % ticks), &others);
            (state.is_slow, state.is_withdrawn())
        }));
        states.dedup();
        states
    }

    #[test]
    fn a_hung_store_withdraws_for_slow_ones() {
        let states = run(&mut DelayMonitor::default(), 300, &[Some(750), Some(750)]);
        assert_eq!(states, [(false, false), (true, false), (true, true)]);
    }

    #[test]
    fn a_slow_store_withdraws_once_and_only_for_faster_ones() {
        for (ticks, others_ms, withdraws) in [
            (300, &[Some(0), Some(0)][..], true),
            (20, &[Some(0), None], true),
            (8, &[Some(100), Some(100)], true),
            (8, &[Some(400), Some(400)], false),
            (20, &[Some(2000), Some(2000)], false),
            (20, &[Some(0), None, None, None], false),
            (300, &[], false),
        ] {
            let (mut monitor, slow) = (DelayMonitor::default(), (true, withdraws));
            assert_eq!(run(&mut monitor, ticks, others_ms), [(false, false), slow]);
            assert_eq!(monitor.state.is_hung, ticks == 300);
            assert_eq!(run(&mut monitor, 4, others_ms), [slow, (false, false)]);
            assert!(!monitor.state.is_hung);
        }
    }
}
