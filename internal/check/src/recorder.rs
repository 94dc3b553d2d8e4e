//! Records the calls of concurrent clients into one history. A simulation can supply the clock.
//!
//! Invariants:
//! - A recorded call spans at least the real call, so recording causes no false violations.
//! - Timestamps strictly increase, even while the clock is paused.
//! - A call whose token is dropped, for example by cancellation, stays [`Outcome::Unknown`].

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use crate::history::{Call, Op, Outcome};

/// Records calls from any number of threads or tasks; clones write into the same history.
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
}

struct Shared {
    clock_ns: Box<dyn Fn() -> u64 + Send + Sync>,
    // One lock suffices: it is held for a push, whereas a call takes a network round trip.
    log: Mutex<Log>,
}

#[derive(Default)]
struct Log {
    calls: Vec<Call>,
    last_ns: u64,
}

/// A call in flight. Pass it to [`Recorder::complete`]; dropping it leaves the outcome unknown.
#[derive(Debug)]
#[must_use = "a token that is dropped records the call's outcome as unknown"]
pub struct Token {
    index: usize,
}

impl Recorder {
    /// Creates a recorder whose times are nanoseconds since its creation.
    pub fn new() -> Self {
        let start = Instant::now();
        Self::with_clock(move || u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Creates a recorder with a custom clock, which must be monotonic and in nanoseconds.
    pub fn with_clock(clock_ns: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let shared = Shared { clock_ns: Box::new(clock_ns), log: Mutex::default() };
        Self { shared: Arc::new(shared) }
    }

    /// Records an invocation by `process`. Call this before sending the request.
    pub fn invoke(&self, process: u64, key: u64, op: Op) -> Token {
        self.with_log(|log, invoked_ns| {
            let outcome = Outcome::Unknown;
            log.calls.push(Call { process, key, op, invoked_ns, returned_ns: None, outcome });
            Token { index: log.calls.len() - 1 }
        })
    }

    /// Records a call's outcome. Call this after receiving the response.
    ///
    /// The token must come from this recorder or a clone. Another recorder's token completes the wrong call, or none.
    pub fn complete(&self, token: Token, outcome: Outcome) {
        self.with_log(|log, returned_ns| {
            if let Some(call) = log.calls.get_mut(token.index) {
                call.returned_ns = Some(returned_ns);
                call.outcome = outcome;
            }
        });
    }

    /// The history so far, in invocation order. Calls in flight are [`Outcome::Unknown`].
    pub fn calls(&self) -> Vec<Call> {
        self.lock().calls.clone()
    }

    /// Like [`Self::calls`], but avoids the copy if this is the last clone.
    pub fn into_calls(self) -> Vec<Call> {
        match Arc::try_unwrap(self.shared) {
            Ok(shared) => shared.log.into_inner().unwrap_or_else(PoisonError::into_inner).calls,
            Err(shared) => Self { shared }.calls(),
        }
    }

    /// The number of calls invoked.
    pub fn len(&self) -> usize {
        self.lock().calls.len()
    }

    /// Whether nothing was invoked yet.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn with_log<T>(&self, change: impl FnOnce(&mut Log, u64) -> T) -> T {
        let mut log = self.lock();
        // Read the clock under the lock, so that times increase in list order.
        log.last_ns = (self.shared.clock_ns)().max(log.last_ns.saturating_add(1));
        let now_ns = log.last_ns;
        change(&mut log, now_ns)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Log> {
        // Only the clock can panic, and it runs before any change, so a poisoned log is intact.
        self.shared.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Recorder {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder").field("calls", &self.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check_linearizable;

    #[test]
    fn times_increase_while_the_clock_is_paused() {
        let recorder = Recorder::with_clock(|| 7);
        let write = recorder.invoke(1, 0, Op::Write(4));
        recorder.complete(write, Outcome::Done);
        let read = recorder.invoke(2, 0, Op::Read);
        recorder.complete(read, Outcome::Read(None));
        let calls = recorder.into_calls();
        let times: Vec<_> = calls.iter().map(|c| (c.invoked_ns, c.returned_ns)).collect();
        assert_eq!(times, [(7, Some(8)), (9, Some(10))]);
        assert!(!check_linearizable(&calls).is_linearizable(), "the read came after the write");
    }

    #[test]
    fn a_dropped_token_is_an_unknown_outcome() {
        let recorder = Recorder::new();
        drop(recorder.invoke(1, 0, Op::Write(4)));
        let call = &recorder.calls()[0];
        assert_eq!((call.returned_ns, call.outcome), (None, Outcome::Unknown));
    }

    #[test]
    fn threads_share_one_history() {
        let recorder = Recorder::new();
        std::thread::scope(|scope| {
            for process in 0..4 {
                let recorder = recorder.clone();
                scope.spawn(move || {
                    for value in 0..250 {
                        let token = recorder.invoke(process, process, Op::Write(value));
                        recorder.complete(token, Outcome::Done);
                    }
                });
            }
        });
        assert_eq!(recorder.len(), 1000);
        let calls = recorder.into_calls();
        for (a, b) in calls.iter().zip(&calls[1..]) {
            assert!(a.invoked_ns < b.invoked_ns);
        }
        for process in 0..4 {
            let local: Vec<_> = calls.iter().filter(|c| c.process == process).collect();
            assert_eq!(local.len(), 250);
            for (value, call) in local.iter().enumerate() {
                assert_eq!(call.op, Op::Write(value as u64), "each token completes its own call");
                assert_eq!(call.outcome, Outcome::Done);
                assert!(call.returned_ns > Some(call.invoked_ns));
            }
        }
    }
}
