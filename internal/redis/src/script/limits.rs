//! The limits of the running script, and the failure that stopped it.

use crate::reply::Abort;
use crate::storage::Clock;
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

pub(super) const MAX_MEMORY_BYTES: usize = 32 << 20;
/// The most levels that `cjson` and `cmsgpack` follow. They recurse on the thread's stack.
pub(super) const MAX_NESTING: usize = 200;
/// The most values that a library function returns. Lua's own limit is 8,000.
pub(super) const MAX_RESULTS: usize = 7500;

/// Shared by the functions of one Lua state, and reset for each run.
#[derive(Default)]
pub(super) struct Limits {
    /// The clock, the start of the run, and its time limit.
    clock: Cell<Option<(Clock, Instant, Duration)>>,
    memory_bytes: Cell<usize>,
    failure: RefCell<Option<Abort>>,
    is_out_of_memory: Cell<bool>,
}

impl Limits {
    pub(super) fn reset(&self, memory_bytes: usize) {
        self.clock.set(None);
        self.memory_bytes.set(memory_bytes);
        self.failure.take();
        self.is_out_of_memory.set(false);
    }

    pub(super) fn start_clock(&self, now: Clock, timeout: Duration) {
        self.clock.set(Some((now, now(), timeout)));
    }

    pub(super) fn failure(&self) -> Option<Abort> {
        self.failure.borrow().clone()
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.get()
    }

    /// Stops the script for good. The first failure is the one reported.
    pub(super) fn fail<T>(&self, error: Abort) -> mlua::Result<T> {
        Err(mlua::Error::runtime(self.failure.borrow_mut().get_or_insert(error)))
    }

    /// Fails if the script has been stopped or is out of time.
    pub(super) fn check(&self) -> mlua::Result<()> {
        match (self.failure(), self.clock.get()) {
            (Some(error), _) => self.fail(error),
            (None, Some((now, started, timeout))) if now() - started > timeout => {
                self.fail(Abort::TimeLimit(timeout))
            }
            _ => Ok(()),
        }
    }

    /// Fails if a buffer outside Lua's heap would be larger than that heap may be.
    pub(super) fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.memory_bytes.get() { self.out_of_memory() } else { Ok(()) }
    }

    pub(super) fn out_of_memory<T>(&self) -> mlua::Result<T> {
        self.is_out_of_memory.set(true);
        self.fail(Abort::Rejected(format!(
            "the script exceeded its memory limit of {} MiB; nothing was applied",
            MAX_MEMORY_BYTES >> 20
        )))
    }
}

/// An error that a script can catch.
pub(super) fn raise<T>(text: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(text))
}

/// The error without the wrappers and tracebacks that it collected on its way through Lua.
pub(super) fn root_cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause, .. } => root_cause(cause),
        mlua::Error::BadArgument { cause, .. }
            if matches!(**cause, mlua::Error::MemoryError(_)) =>
        {
            cause
        }
        error => error,
    }
}
