//! Stops the host's monotonic clock for the thread of a run.
//!
//! `h2` forgets a reset stream after a second of real time, and then answers its frames differently. Its servers have no
//! setting for that. A run would thus depend on the speed of the host, and on other systems than 64-bit Linux it does.
#![allow(unsafe_code, reason = "std cannot replace its clock")]

use libc::{CLOCK_MONOTONIC, c_int, clockid_t, timespec};
use std::cell::Cell;

thread_local! {
    static IS_STOPPED: Cell<bool> = const { Cell::new(false) };
    static STOPPED_AT: Cell<Option<timespec>> = const { Cell::new(None) };
}

/// `std::time::Instant` stands still on this thread until the guard is dropped.
pub(crate) struct Stopped(());

impl Stopped {
    pub(crate) fn new() -> Stopped {
        assert!(!IS_STOPPED.replace(true), "runs do not nest");
        Stopped(())
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        IS_STOPPED.set(false);
        STOPPED_AT.set(None);
    }
}

/// Replaces the C library's function in each program that links the simulator.
///
/// # Safety
/// `time` is valid for reads and writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: The system call has the contract of this function.
    let read = || unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    if clock != CLOCK_MONOTONIC || !IS_STOPPED.get() {
        return read();
    }
    if let Some(stopped_at) = STOPPED_AT.get() {
        // SAFETY: The caller's promise.
        unsafe { time.write(stopped_at) };
        return 0;
    }
    let status = read();
    // SAFETY: A call that succeeds has written the time.
    STOPPED_AT.set((status == 0).then(|| unsafe { time.read() }));
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn the_clock_stands_only_on_this_thread_and_until_the_guard_is_dropped() {
        let stopped = Stopped::new();
        let began = Instant::now();
        let wait_for_a_tick = move || while Instant::now() == began {};
        std::thread::spawn(wait_for_a_tick).join().unwrap();
        assert_eq!(Instant::now(), began);
        drop(stopped);
        assert!(Instant::now() > began);
    }
}
