//! The binary's allocator, mimalloc, and when it purges: returns free memory to the system.
//!
//! A purged page faults on its next use, so a busy store should reuse memory before it is purged. mimalloc purges
//! only while a thread allocates or frees, so an idle store has to ask for it.
//!
//! Invariant: a `MIMALLOC_*` environment variable overrides the option that is set here.
#![allow(
    unsafe_code,
    reason = "a global allocator, and the default of a mimalloc option, are unsafe"
)]

use mimalloc::{MiMalloc, collect, sys};
use std::alloc::{GlobalAlloc, Layout};
use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Takes a fifth less work per write than the C library's allocator. RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: Reclaiming = Reclaiming;

/// A store with a smaller memory budget purges sooner.
const SMALL_STORE_BYTES: usize = 512 << 20;
/// The period over which a worker's idleness is measured. A purge visits every page of the worker's heap.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// How long an idle thread of the blocking pool stays. It keeps the freed memory of its heap until it ends.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(500);
/// A block of this size has a mimalloc page to itself.
const LARGE_BYTES: usize = 128 << 10;
/// A thread reclaims each time that it has allocated this much in large blocks.
const RECLAIM_BYTES: usize = 8 << 20;
/// On a small store, a thread purges when it frees a block of this size. Each idle thread would otherwise keep its last ones.
const HUGE_BYTES: usize = 4 << 20;
/// It also purges when it has freed this much in large blocks, beyond what it has allocated since.
const SURPLUS_BYTES: usize = 16 << 20;
/// A multiple of the page size of every supported system.
const MAX_PAGE_BYTES: usize = 64 << 10;

static IS_SMALL_STORE: AtomicBool = AtomicBool::new(false);

/// mimalloc, with a limit on the large blocks that wait to be reused.
///
/// A block that another thread frees returns to its heap only at every 100th allocation of a page, whatever their size. A
/// thread that reads values of 1 MiB for others would hold 100 MiB of freed ones.
struct Reclaiming;

thread_local! {
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
    static SURPLUS: Cell<usize> = const { Cell::new(0) };
}

impl Reclaiming {
    /// Counts a large block that is freed. Returns whether a purge is due.
    fn has_surplus(bytes: usize) -> bool {
        let surplus = SURPLUS.get().saturating_add(bytes);
        SURPLUS.set(if surplus < SURPLUS_BYTES { surplus } else { 0 });
        surplus >= SURPLUS_BYTES
    }

    #[inline]
    fn count(bytes: usize) {
        if bytes >= LARGE_BYTES {
            SURPLUS.set(SURPLUS.get().saturating_sub(bytes));
            ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().saturating_add(bytes));
            if ALLOCATED_BYTES.get() >= RECLAIM_BYTES {
                ALLOCATED_BYTES.set(0);
                collect(false);
            }
        }
    }
}

// SAFETY: every call goes to mimalloc unchanged, and collecting neither allocates nor unwinds.
unsafe impl GlobalAlloc for Reclaiming {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Self::count(layout.size());
        // SAFETY: the caller meets the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Self::count(layout.size());
        // SAFETY: the caller meets the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Self::count(size.saturating_sub(layout.size()));
        // SAFETY: the caller meets the same contract.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let may_purge = layout.size() >= LARGE_BYTES && IS_SMALL_STORE.load(Relaxed);
        let purges = may_purge && layout.size() >= HUGE_BYTES;
        if purges {
            // The block may belong to the heap of an idle thread, which this one cannot purge.
            let skipped = block.align_offset(MAX_PAGE_BYTES);
            let length = (layout.size() - skipped) / MAX_PAGE_BYTES * MAX_PAGE_BYTES;
            // SAFETY: these whole pages are within the block, whose contents the caller has given up.
            unsafe { libc::madvise(block.add(skipped).cast(), length, libc::MADV_DONTNEED) };
        }
        // SAFETY: the caller meets the same contract.
        unsafe { MiMalloc.dealloc(block, layout) };
        if purges || (may_purge && Self::has_surplus(layout.size())) {
            collect(true);
        }
    }
}

/// Makes mimalloc purge sooner than its default of four seconds. Call it before any thread starts.
pub(crate) fn configure(budget_bytes: usize) {
    let is_small = budget_bytes < SMALL_STORE_BYTES;
    IS_SMALL_STORE.store(is_small, Relaxed);
    // 100 ms spans several write batches, but retains too much under load for a small store.
    let delay_ms = if is_small { 10 } else { 100 };
    // SAFETY: no other thread reads the options yet.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_purge_delay, delay_ms);
        sys::mi_option_set_default(sys::mi_option_arena_purge_mult, 1);
        // The default purges only whole huge pages, which keeps about a third more memory.
        sys::mi_option_set_default(sys::mi_option_allow_thp, 1);
    }
}

/// Makes the runtime's workers purge when they are idle, and its other threads end. Only a heap's own thread can purge it.
pub(crate) fn purge_when_idle(runtime: &mut tokio::runtime::Builder) {
    thread_local! {
        static IDLENESS: RefCell<Idleness> = RefCell::new(Idleness::since(Instant::now()));
    }
    runtime.thread_keep_alive(IDLE_THREAD_TIMEOUT).on_thread_stop(|| collect(true));
    runtime.on_thread_park(|| {
        if IDLENESS.with_borrow_mut(|idleness| idleness.park(Instant::now())) {
            collect(true);
        }
    });
    runtime.on_thread_unpark(|| {
        IDLENESS.with_borrow_mut(|idleness| idleness.unpark(Instant::now()));
    });
}

/// The time that a worker has spent parked in the current period.
struct Idleness {
    period_start: Instant,
    parked_at: Instant,
    parked_for: Duration,
}

impl Idleness {
    fn since(now: Instant) -> Idleness {
        Idleness { period_start: now, parked_at: now, parked_for: Duration::ZERO }
    }

    /// Returns whether a period has ended in which the worker was parked for nine tenths of the time.
    fn park(&mut self, now: Instant) -> bool {
        self.parked_at = now;
        let period = now.saturating_duration_since(self.period_start);
        if period < IDLE_PERIOD {
            return false;
        }
        let was_idle = self.parked_for >= period / 10 * 9;
        *self = Idleness::since(now);
        was_idle
    }

    fn unpark(&mut self, now: Instant) {
        self.parked_for += now.saturating_duration_since(self.parked_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_purges_once_per_idle_period_and_never_while_busy() {
        let mut now = Instant::now();
        let mut idleness = Idleness::since(now);
        let purges_in_three_periods = |busy_percent: u32| {
            let percent = IDLE_PERIOD / 1000;
            let mut purges = 0;
            for _ in 0..30 {
                now += percent * (100 - busy_percent);
                idleness.unpark(now);
                now += percent * busy_percent;
                purges += u32::from(idleness.park(now));
            }
            purges
        };
        assert_eq!([95, 20, 5, 0, 50].map(purges_in_three_periods), [0, 0, 3, 3, 0]);
    }
}
