//! Running hash of all events in a run, with optional printing.
//!
//! Two runs of one seed must have equal hashes. A difference reveals a source of nondeterminism.

use parking_lot::Mutex;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

/// The events of one run. Clones share state.
#[derive(Clone)]
pub struct Trace(Arc<Shared>);

struct Shared {
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    print: bool,
    state: Mutex<State>,
}

struct State {
    hash: Xxh3,
    /// A buffer that is reused for each event.
    line: String,
    events: u64,
}

impl Trace {
    /// Creates an empty trace that starts now on the runtime's clock. With `print`, events also go to standard error.
    pub fn new(print: bool) -> Trace {
        let began = Instant::now();
        Trace::with_clock(print, move || began.elapsed())
    }

    /// Like [`Trace::new`], with a `clock` that returns the elapsed simulated time.
    pub fn with_clock(print: bool, clock: impl Fn() -> Duration + Send + Sync + 'static) -> Trace {
        Trace(Arc::new(Shared {
            clock: Box::new(clock),
            print,
            state: Mutex::new(State { hash: Xxh3::new(), line: String::new(), events: 0 }),
        }))
    }

    /// Simulated time since the beginning.
    pub fn now(&self) -> Duration {
        (self.0.clock)()
    }

    /// Simulated milliseconds since the beginning.
    pub fn now_ms(&self) -> u64 {
        self.now().as_millis() as u64
    }

    /// Records an event at the current time.
    #[allow(clippy::print_stderr, reason = "printing the events is what was asked for")]
    pub fn record(&self, what: fmt::Arguments<'_>) {
        let now_ms = self.now_ms();
        let mut state = self.0.state.lock();
        let State { hash, line, events } = &mut *state;
        line.clear();
        // Writing to a `String` cannot fail.
        let _ = writeln!(line, "{now_ms:>8} {what}");
        if self.0.print {
            eprint!("{line}");
        }
        hash.update(line.as_bytes());
        *events += 1;
    }

    /// The hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.0.state.lock().hash.digest()
    }

    /// The number of events so far.
    pub fn events(&self) -> u64 {
        self.0.state.lock().events
    }
}
