//! The committer's two threads: one writes while the other syncs.
//!
//! The threads are interchangeable. The one that wrote a group also syncs it, so a single submitter
//! pays for no handoff. Batches that arrive during a sync share the next one. The other thread
//! writes them early if a submitter is waiting to read them.
//!
//! Two more threads run the engine's maintenance and raise its sync watermark, so that both start
//! and end with the writes. A maintenance pass can take minutes.
//!
//! # Invariants
//!
//! - One thread writes at a time, so groups reach the engine in order. One syncs at a time, so
//!   callbacks run in order.
//! - A sync covers exactly the groups written before it began.
//! - A fatal error is recorded before another thread can take work. A sync that follows a failed
//!   one may succeed even though the earlier data is lost.
//! - Batches that wait only for durability accumulate until the current sync ends. Writing them
//!   earlier would add writes without saving a sync.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::MutexGuard;

use crate::{
    CommitQueue, Engine, Group, StorageError,
    commit_queue::WrittenGroup,
    committer::{MAX_GROUP_BYTES, OnFatal, Shared},
};

/// The pause between two maintenance passes.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// The interval at which the sync watermark is raised.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between syncs that no client waits for.
const DEFERRED_SYNC_INTERVAL: Duration = Duration::from_millis(5);

/// The pending work and the state of the threads.
#[derive(Default)]
pub(crate) struct WorkState {
    /// Submissions to write.
    pub(crate) queue: CommitQueue,
    /// Written groups that still need a sync.
    pub(crate) written: Vec<WrittenGroup>,
    /// The first fatal error. No work starts once it is set.
    pub(crate) fatal: Option<StorageError>,
    /// Whether `on_fatal` has been called.
    pub(crate) fatal_reported: bool,
    /// The fatal error of a write on a submitter's thread, until a thread takes it to report it.
    pub(crate) inline_failure: Option<StorageError>,
    /// Whether a thread is writing: one of these two, or a submitter in [`crate::commit_inline`].
    pub(crate) writing: bool,
    pub(crate) syncing: bool,
    /// The earliest start of a deferred sync.
    next_sync: Option<Instant>,
    /// Whether a thread was woken and has not checked for work yet.
    woken: bool,
}

/// A thread's next step.
enum Task {
    Write(Group),
    Sync(WrittenGroup),
    /// Wait for work, or until a deferred sync is due.
    Wait(Option<Instant>),
    End,
}

impl WorkState {
    fn may_write(&self) -> bool {
        let waits = !self.syncing
            || self.queue.wants_written()
            || self.queue.waiting_bytes() >= MAX_GROUP_BYTES;
        waits && self.fatal.is_none() && !self.writing && !self.queue.is_empty()
    }

    /// Returns whether the caller must wake a thread for the queued work, and records the wake-up.
    pub(crate) fn should_wake(&mut self) -> bool {
        self.may_write() && !std::mem::replace(&mut self.woken, true)
    }

    /// Records a fatal error. No new work starts afterwards.
    pub(crate) fn lose(&mut self, error: &StorageError) {
        self.fatal.get_or_insert_with(|| error.clone());
    }

    fn next(&mut self, now: Instant) -> Task {
        let may_sync = self.fatal.is_none() && !self.syncing && !self.written.is_empty();
        let is_urgent = self.queue.is_closed() || self.written.iter().any(|group| group.is_urgent);
        let deferred_until = self.next_sync.filter(|at| may_sync && !is_urgent && now < *at);
        if may_sync && deferred_until.is_none() {
            self.next_sync = Some(now + DEFERRED_SYNC_INTERVAL);
            let mut groups = self.written.drain(..);
            if let Some(mut first) = groups.next() {
                groups.for_each(|later| first.join(later));
                self.syncing = true;
                return Task::Sync(first);
            }
        }
        if self.may_write()
            && let Some(group) = self.queue.take_group(MAX_GROUP_BYTES)
        {
            self.writing = true;
            // A thread woken for this group may find nothing, so the next submission must wake one again.
            self.woken = false;
            return Task::Write(group);
        }
        let idle = !self.writing && !self.syncing && self.written.is_empty();
        if idle && self.queue.is_closed() && self.queue.is_empty() {
            Task::End
        } else {
            Task::Wait(deferred_until)
        }
    }
}

/// Starts the committer and maintenance threads.
///
/// # Panics
/// The operating system cannot start a thread.
pub(crate) fn start(
    shared: &Arc<Shared>,
    engine: Arc<dyn Engine>,
    on_fatal: OnFatal,
) -> Vec<JoinHandle<()>> {
    let on_fatal = Arc::new(on_fatal);
    let committers = (0..2).map(|_| {
        let (shared, engine, on_fatal) = (shared.clone(), engine.clone(), on_fatal.clone());
        spawn("committer", move || {
            guarded(&shared, &on_fatal, || run(&shared, engine.as_ref(), &on_fatal))
        })
    });
    let mut threads: Vec<_> = committers.collect();
    let mut start_periodic = |name, interval, step: Step| {
        let (shared, engine, on_fatal) = (shared.clone(), engine.clone(), on_fatal.clone());
        threads.push(spawn(name, move || {
            guarded(&shared, &on_fatal, || repeat(&shared, engine.as_ref(), interval, step))
        }));
    };
    start_periodic("maintenance", MAINTENANCE_INTERVAL, |engine, stop| engine.maintain(stop));
    start_periodic("watermark", WATERMARK_INTERVAL, |engine, _| engine.raise_watermark());
    threads
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    match thread::Builder::new().name(name.into()).spawn(work) {
        Ok(thread) => thread,
        // Panic like `std::thread::spawn`: the process cannot start without these threads.
        Err(error) => panic!("cannot start the committer's threads: {error}"),
    }
}

/// Background work on an engine. It ends early once its second argument returns true.
type Step = fn(&dyn Engine, &dyn Fn() -> bool) -> Result<(), StorageError>;

/// Calls `step` periodically until the queue closes.
fn repeat(shared: &Shared, engine: &dyn Engine, interval: Duration, step: Step) {
    let is_closed = || shared.work_state.lock().queue.is_closed();
    loop {
        let mut work_state = shared.work_state.lock();
        let is_open = |state: &mut WorkState| !state.queue.is_closed();
        shared.closing.wait_while_for(&mut work_state, is_open, interval);
        drop(work_state);
        if is_closed() {
            return;
        }
        // The engine counts a failure as a background error, and the next write reports it.
        let _ = step(engine, &is_closed);
    }
}

fn guarded(shared: &Shared, on_fatal: &OnFatal, work: impl FnOnce()) {
    // A panic here would otherwise leave every submitter waiting for ever.
    if catch_unwind(AssertUnwindSafe(work)).is_err() {
        let error = StorageError::Internal {
            doing: "committing a group",
            detail: "a thread of the committer panicked".into(),
        };
        {
            let mut work_state = shared.work_state.lock();
            work_state.lose(&error);
            (work_state.writing, work_state.syncing) = (false, false);
        }
        shared.fail(&error, on_fatal);
    }
}

fn run(shared: &Shared, engine: &dyn Engine, on_fatal: &OnFatal) {
    let mut work_state = shared.work_state.lock();
    loop {
        if let Some(error) = work_state.inline_failure.take() {
            MutexGuard::unlocked(&mut work_state, || shared.fail(&error, on_fatal));
            continue;
        }
        match work_state.next(Instant::now()) {
            Task::Write(group) => {
                let result = MutexGuard::unlocked(&mut work_state, || shared.write(group, engine));
                work_state.writing = false;
                match result {
                    Ok(Some(written)) if work_state.fatal.is_none() => {
                        if written.needs_sync() {
                            work_state.written.push(written);
                        }
                    }
                    // The other thread hit a fatal error during the write.
                    Ok(Some(written)) => {
                        if let Some(error) = work_state.fatal.clone() {
                            MutexGuard::unlocked(&mut work_state, || written.refuse(&error));
                        }
                    }
                    Ok(None) => {}
                    Err(error) => {
                        work_state.lose(&error);
                        MutexGuard::unlocked(&mut work_state, || shared.fail(&error, on_fatal));
                    }
                }
            }
            Task::Sync(groups) => {
                let should_wake = work_state.should_wake();
                let result = MutexGuard::unlocked(&mut work_state, || {
                    if should_wake {
                        shared.waiting.notify_one();
                    }
                    groups.sync(engine)
                });
                work_state.syncing = false;
                if let Err(error) = result {
                    work_state.lose(&error);
                    MutexGuard::unlocked(&mut work_state, || shared.fail(&error, on_fatal));
                }
            }
            Task::Wait(until) => {
                match until {
                    Some(until) => _ = shared.waiting.wait_until(&mut work_state, until),
                    None => shared.waiting.wait(&mut work_state),
                }
                work_state.woken = false;
            }
            Task::End => {
                // The other thread may be waiting for this one to finish.
                shared.waiting.notify_all();
                drop(work_state);
                // A failure loses no write.
                let _ = engine.raise_watermark();
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Durability, Family, MemoryEngine, Submission, WriteBatch};

    fn submit(work_state: &mut WorkState, durability: Durability) {
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, &b"key"[..], &b"value"[..]);
        let submission = Submission::new(batch, durability, Box::new(|_| {}));
        assert!(work_state.queue.push(submission).is_ok());
    }

    #[test]
    fn a_deferred_sync_waits_for_its_interval_unless_a_client_or_a_shutdown_needs_it() {
        let now = Instant::now();
        let due = now + DEFERRED_SYNC_INTERVAL;
        let write = |state: &mut WorkState, defers_sync| {
            let submission = Submission::new(WriteBatch::new(), Durability::Synced, Box::new(drop));
            assert!(state.queue.push(Submission { defers_sync, ..submission }).is_ok());
            let group = state.queue.take_group(1).unwrap();
            state.written.push(group.write(&MemoryEngine::new()).unwrap());
        };
        let deferring = || {
            let mut state = WorkState::default();
            write(&mut state, true);
            assert!(matches!(state.next(now), Task::Sync(_)), "the first one starts at once");
            state.syncing = false;
            write(&mut state, true);
            assert!(matches!(state.next(now), Task::Wait(Some(until)) if until == due));
            state
        };
        assert!(matches!(deferring().next(due), Task::Sync(_)));
        let (mut urgent, mut closed) = (deferring(), deferring());
        write(&mut urgent, false);
        closed.queue.close();
        assert!(matches!(urgent.next(now), Task::Sync(_)) && urgent.written.is_empty());
        assert!(matches!(closed.next(now), Task::Sync(_)));
    }

    /// A later sync could succeed even though the data of the failed one is lost.
    #[test]
    fn no_work_starts_after_a_fatal_error() {
        let engine = MemoryEngine::new();
        let mut work_state = WorkState::default();
        submit(&mut work_state, Durability::Synced);
        let Task::Write(group) = work_state.next(Instant::now()) else {
            panic!("there is something to write");
        };
        work_state.written.push(group.write(&engine).expect("memory"));
        work_state.writing = false;
        submit(&mut work_state, Durability::Written);

        work_state.lose(&StorageError::Closed);
        assert!(matches!(work_state.next(Instant::now()), Task::Wait(None)));
        assert!(!work_state.should_wake());
    }
}
