//! Keeps databases from opening or closing while C++ static destructors run.
//!
//! RocksDB uses static locks and tables on open and close. Returning from `main` or calling `exit`
//! destroys them while other threads still run. If a committer or background runtime thread then
//! drops the last database handle, the process dies with SIGABRT instead of its exit code. A lock
//! and an exit handler prevent this. An immediate exit that skips the destructors is also safe.
//!
//! # Invariants
//!
//! - A normal exit waits for every open and close in progress.
//! - No open or close starts afterwards. A database that is still open is left as after a crash,
//!   which is safe because everything reported durable was synced.

#![allow(
    unsafe_code,
    reason = "only libc can run an exit handler before the C++ static destructors"
)]

use std::{ffi::c_int, mem::ManuallyDrop, ops::Deref};

// parking_lot: neither poisoned by a panic nor destroyed at exit.
use parking_lot::RwLock;

/// Whether the process is exiting. Read-locked while a database is opened or closed.
static EXITING: RwLock<bool> = RwLock::new(false);

unsafe extern "C" {
    safe fn atexit(callback: extern "C" fn()) -> c_int;
    safe fn _exit(status: c_int) -> !;
}

/// Exits immediately, without closing, writing or waiting for anything. No destructors run, so other threads cannot
/// touch destroyed state. Use it when the disk must not be written again.
pub fn exit_immediately(code: u8) -> ! {
    _exit(code.into())
}

/// The exit handler. Waits for opens and closes in progress, and prevents new ones.
extern "C" fn end() {
    *EXITING.write() = true;
}

/// Runs `action` and blocks process exit until it returns. Returns `None` without running it if the process is already
/// exiting.
pub(super) fn before_exit<T>(action: impl FnOnce() -> T) -> Option<T> {
    let ending = EXITING.read();
    let done = (!*ending).then(action);
    // Handlers and destructors run in reverse order of registration, and RocksDB creates some statics lazily, so
    // register again each time. A failed registration only loses this protection.
    atexit(end);
    done
}

/// A value that is dropped before the process ends, or not at all.
pub(super) struct DropBeforeExit<T>(ManuallyDrop<T>);

impl<T> DropBeforeExit<T> {
    pub(super) fn new(value: T) -> Self {
        Self(ManuallyDrop::new(value))
    }
}

impl<T> Deref for DropBeforeExit<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Drop for DropBeforeExit<T> {
    fn drop(&mut self) {
        // SAFETY: `self` is being dropped, so nobody uses the value afterwards, and this happens
        // once.
        before_exit(|| unsafe { ManuallyDrop::drop(&mut self.0) });
    }
}
