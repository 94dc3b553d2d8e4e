//! Group commit: concurrent submitters share one write and one sync.
//!
//! [`crate::commit_queue`] forms the groups. A store commits them on [`crate::commit_threads`]; the
//! simulator uses [`CommitDriver`].
//!
//! A sync takes tens of microseconds at best and does not scale across threads. The next group
//! accumulates during each sync, so the sync rate depends on the disk, not on the number of
//! submitters. A submitter that only needs its write to be visible does not wait for that sync.
//!
//! # Invariants
//!
//! - Submitting never blocks and the queue is unbounded. Each submitter must limit its own
//!   in-flight batches, as a peer's mailbox does. [`Committer::queued_bytes`] reports the total.
//! - Every error except a full disk is fatal. `on_fatal` runs once, all current and future
//!   submitters receive the error, and nothing is retried.
//! - A full disk stalls the queue. The group is retried until it fits and later batches stay behind
//!   it, so dependent batches need no special handling and no log gets a gap. The group fails, as a
//!   whole, only if the committer shuts down first. Submitters must check [`Committer::is_stalled`]
//!   to keep memory bounded.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

// parking_lot for a condition variable whose `notify` costs one load when nobody sleeps, and for
// locks without poisoning: a panic on the committer's thread is reported through `on_fatal`.
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::{Notify, oneshot};

use crate::{
    Done, Durability, Engine, Group, StorageError, Submission, WriteBatch,
    commit_inline::InlineWriter,
    commit_queue::WrittenGroup,
    commit_threads::{self, WorkState},
};

/// The size limit of a group. It is large enough that the sync is a small part of the write time, and small enough that
/// the batch and the engine's copy of it are negligible next to the block cache.
pub(crate) const MAX_GROUP_BYTES: usize = 8 << 20;

/// The retry interval for a group that hit a full disk. After running out of space, RocksDB rechecks every five seconds
/// and fails writes immediately in between.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Called once when the engine can no longer be trusted. The process should end soon.
pub type OnFatal = Box<dyn Fn(&StorageError) + Send + Sync>;

/// See [`Committer::observe`].
pub type Observer = Box<dyn Fn(&WriteBatch) + Send + Sync>;

/// Cumulative committer counters.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitterStats {
    /// Bytes of batches that are not yet written or rejected.
    pub queued_bytes: u64,
    /// Batches submitted.
    pub submissions: u64,
    /// Groups processed. Submissions per group show how well syncs are amortized.
    pub groups: u64,
}

/// State shared between submitters and the threads or the driver.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) work_state: Mutex<WorkState>,
    /// Wakes a thread.
    pub(crate) waiting: Condvar,
    /// Wakes the maintenance thread when the queue closes.
    pub(crate) closing: Condvar,
    /// Wakes a driver that runs as a task.
    notify: Notify,
    pub(crate) queued_bytes: AtomicUsize,
    pub(crate) submissions: AtomicU64,
    pub(crate) groups: AtomicU64,
    /// Whether the next group is blocked by a full disk.
    stalled: AtomicBool,
    observers: RwLock<Vec<Observer>>,
}

impl Shared {
    /// Must precede each attempt to write a batch.
    pub(crate) fn before_write(&self, batch: &WriteBatch) {
        self.observers.read().iter().for_each(|observe| observe(batch));
    }

    fn close(&self) {
        self.work_state.lock().queue.close();
        self.waiting.notify_all();
        self.closing.notify_all();
        self.notify.notify_one();
    }

    /// Writes a group and runs its `written` callbacks, retrying while the disk is full. Returns `Ok(None)` if the
    /// queue closed while the disk was still full, and `Err` on a fatal error.
    pub(crate) fn write(
        &self,
        mut group: Group,
        engine: &dyn Engine,
    ) -> Result<Option<WrittenGroup>, StorageError> {
        loop {
            match self.try_write(group, engine) {
                Ok(written) => return Ok(Some(written)),
                Err((error, None)) => return Err(error),
                Err((error, Some(back))) => {
                    if self.work_state.lock().queue.is_closed() {
                        self.refuse(*back, &error);
                        // Later batches might fit, but they depend on this group.
                        self.fail_queued(&error);
                        return Ok(None);
                    }
                    group = *back;
                    thread::sleep(FULL_DISK_RETRY_INTERVAL);
                }
            }
        }
    }

    /// Tries the write once. If the disk is full, the group is returned with the error.
    fn try_write(
        &self,
        group: Group,
        engine: &dyn Engine,
    ) -> Result<WrittenGroup, (StorageError, Option<Box<Group>>)> {
        let bytes = group.size_bytes();
        let lost = self.work_state.lock().fatal.clone();
        if let Some(error) = lost {
            self.refuse(group, &error);
            return Err((error, None));
        }
        self.before_write(group.batch());
        let result = group.try_write(engine);
        let stalls = matches!(result, Err((_, Some(_))));
        self.stalled.store(stalls, Ordering::Relaxed);
        if !stalls {
            self.groups.fetch_add(1, Ordering::Relaxed);
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        result
    }

    fn refuse(&self, group: Group, error: &StorageError) {
        self.queued_bytes.fetch_sub(group.size_bytes(), Ordering::Relaxed);
        group.refuse(error);
    }

    /// Fails all pending and future submissions with a fatal error. The first call also runs `on_fatal`.
    pub(crate) fn fail(&self, error: &StorageError, on_fatal: &OnFatal) {
        let (first, written) = {
            let mut work_state = self.work_state.lock();
            work_state.lose(error);
            let first = !std::mem::replace(&mut work_state.fatal_reported, true);
            (first, std::mem::take(&mut work_state.written))
        };
        if first {
            on_fatal(error);
        }
        for group in written {
            group.refuse(error);
        }
        self.fail_queued(error);
    }

    /// Closes the queue and fails all queued submissions with `error`.
    pub(crate) fn fail_queued(&self, error: &StorageError) {
        let refused = {
            let mut work_state = self.work_state.lock();
            let waiting_bytes = work_state.queue.waiting_bytes();
            self.queued_bytes.fetch_sub(waiting_bytes, Ordering::Relaxed);
            work_state.queue.fail(error)
        };
        self.waiting.notify_all();
        self.closing.notify_all();
        refused.call_back();
    }
}

/// A handle for submitting batches. Clones share the same threads. When the last clone is dropped, the threads drain
/// the queue and exit. [`Committer::shutdown`] waits for that.
#[derive(Clone)]
pub struct Committer {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    inline: Option<InlineWriter>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Committer {
    /// Starts the threads. `on_fatal` runs on one of them, at most once, and nothing is written afterwards.
    ///
    /// # Panics
    /// The operating system cannot start a thread.
    pub fn start(engine: Arc<dyn Engine>, on_fatal: OnFatal) -> Self {
        let shared = Arc::new(Shared::default());
        let inline = Some(InlineWriter { engine: Arc::downgrade(&engine) });
        let threads = commit_threads::start(&shared, engine, on_fatal);
        Self { handle: Arc::new(Handle { shared, threads: Mutex::new(threads), inline }) }
    }

    /// Creates a committer without threads, and its driver. A simulator runs the driver as a task and decides when each
    /// group is written and synced.
    pub fn manual(engine: Arc<dyn Engine>, on_fatal: OnFatal) -> (Self, CommitDriver) {
        let shared = Arc::new(Shared::default());
        let driver = CommitDriver { shared: Arc::clone(&shared), engine, on_fatal };
        let handle = Handle { shared, threads: Mutex::default(), inline: None };
        let committer = Self { handle: Arc::new(handle) };
        (committer, driver)
    }

    /// Submits a batch. Batches take effect in call order. `done` runs when the batch reaches `durability` or fails.
    /// See [`Done`] for its restrictions.
    pub fn submit(&self, batch: WriteBatch, durability: Durability, done: Done) {
        self.submit_submission(Submission::new(batch, durability, done));
    }

    /// Like [`Committer::submit`], but returns a future of the outcome. The batch is submitted before this returns, and
    /// dropping the future does not cancel it. Needs no runtime.
    ///
    /// # Errors
    /// [`StorageError::Closed`] or [`StorageError::NoSpace`]: the committer is shutting down and the batch was not
    /// written. Any other error is fatal, and the batch's outcome is unknown.
    pub fn commit(
        &self,
        batch: WriteBatch,
        durability: Durability,
    ) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        let (done, outcome) = outcome_channel();
        self.submit(batch, durability, done);
        outcome
    }

    /// Like [`Committer::commit`] with [`Durability::Written`], through [`Committer::submit_inline`].
    ///
    /// # Errors
    /// As [`Committer::commit`].
    pub fn write_inline(
        &self,
        batch: WriteBatch,
    ) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        let (done, outcome) = outcome_channel();
        self.submit_inline(Submission::new(batch, Durability::Written, done));
        outcome
    }

    /// Like [`Committer::submit_submission`], but writes a small batch on this thread if nothing is queued or being written,
    /// and the engine need not wait. The callbacks may then run before this returns. Syncs stay on the
    /// committer's threads. A committer without threads always queues the batch.
    pub fn submit_inline(&self, submission: Submission) {
        let remaining = match &self.handle.inline {
            Some(inline) => inline.submit(&self.handle.shared, submission),
            None => Some(submission),
        };
        if let Some(submission) = remaining {
            self.submit_submission(submission);
        }
    }

    /// Adds a function that sees each batch just before it is written, in order and on the writing thread. It sees a
    /// batch again if the write has to be repeated, possibly together with later ones.
    pub fn observe(&self, observer: Observer) {
        self.handle.shared.observers.write().push(observer);
    }

    /// Whether writes are blocked by a full disk.
    pub fn is_stalled(&self) -> bool {
        self.handle.shared.stalled.load(Ordering::Relaxed)
    }

    /// Bytes of batches that are not yet written or rejected.
    pub fn queued_bytes(&self) -> usize {
        self.handle.shared.queued_bytes.load(Ordering::Relaxed)
    }

    /// Counters since the start.
    pub fn stats(&self) -> CommitterStats {
        let shared = &self.handle.shared;
        CommitterStats {
            queued_bytes: shared.queued_bytes.load(Ordering::Relaxed) as u64,
            submissions: shared.submissions.load(Ordering::Relaxed),
            groups: shared.groups.load(Ordering::Relaxed),
        }
    }

    /// Rejects new batches with [`StorageError::Closed`], drains the queue, joins the threads and releases the engine.
    /// Blocks, so do not call it from an async task. A repeated call, or a call from a callback, returns immediately. A
    /// committer without threads is only closed, and its driver drains the queue.
    pub fn shutdown(&self) {
        self.handle.shared.close();
        let threads = {
            let mut threads = self.handle.threads.lock();
            let here = thread::current().id();
            if threads.iter().any(|thread| thread.thread().id() == here) {
                return;
            }
            std::mem::take(&mut *threads)
        };
        for thread in threads {
            // The threads catch and report their own panics.
            let _ = thread.join();
        }
    }

    /// The general form of [`Committer::submit`].
    pub fn submit_submission(&self, submission: Submission) {
        let shared = &self.handle.shared;
        let bytes = submission.batch.size_bytes();
        let mut work_state = shared.work_state.lock();
        let was_empty = work_state.queue.is_empty();
        match work_state.queue.push(submission) {
            Ok(()) => {
                // Before the lock is released, so that the driver cannot subtract first.
                shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
                shared.submissions.fetch_add(1, Ordering::Relaxed);
                let should_wake = work_state.should_wake();
                drop(work_state);
                if should_wake {
                    shared.waiting.notify_one();
                }
                // Only the first submission needs to wake the driver, which then drains the queue.
                if was_empty {
                    shared.notify.notify_one();
                }
            }
            Err(refused) => {
                drop(work_state);
                refused.call_back();
            }
        }
    }
}

/// A callback, and the future of the outcome that it receives.
fn outcome_channel() -> (Done, impl Future<Output = Result<(), StorageError>> + Send + use<>) {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| {
        // The caller may have dropped the future.
        let _ = sender.send(result);
    });
    let outcome = async move {
        receiver.await.unwrap_or_else(|_| {
            Err(StorageError::Internal {
                doing: "committing a batch",
                detail: "the committer stopped before it responded; the outcome is unknown".into(),
            })
        })
    };
    (done, outcome)
}

/// Drives a [`Committer`] step by step until the first fatal error. The simulator uses it in place
/// of [`crate::commit_threads`].
pub struct CommitDriver {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    on_fatal: OnFatal,
}

impl CommitDriver {
    /// Takes the next group, if the queue is not empty.
    pub fn try_group(&mut self) -> Option<Group> {
        self.shared.work_state.lock().queue.take_group(MAX_GROUP_BYTES)
    }

    /// Waits for the next group. Returns `None` once the queue is empty and has closed or failed. Needs no runtime and
    /// is cancel safe.
    pub async fn next_group(&mut self) -> Option<Group> {
        loop {
            {
                let mut work_state = self.shared.work_state.lock();
                if let Some(group) = work_state.queue.take_group(MAX_GROUP_BYTES) {
                    return Some(group);
                }
                if work_state.queue.is_closed() {
                    return None;
                }
            }
            // `Notify` retains a wake-up that arrives between the check and the wait.
            self.shared.notify.notified().await;
        }
    }

    /// Writes a group and runs its `written` callbacks. Returns `None` after a fatal error, which the driver has
    /// already reported.
    ///
    /// # Errors
    /// The disk is full. The group is returned and must be retried before any other.
    pub fn try_write(&mut self, group: Group) -> Result<Option<WrittenGroup>, Group> {
        match self.shared.try_write(group, self.engine.as_ref()) {
            Ok(written) => Ok(Some(written)),
            Err((_, Some(group))) => Err(*group),
            Err((error, None)) => {
                self.shared.fail(&error, &self.on_fatal);
                Ok(None)
            }
        }
    }

    /// Like [`CommitDriver::try_write`], but rejects the group if the disk is full.
    pub fn write(&mut self, group: Group) -> Option<WrittenGroup> {
        self.try_write(group).unwrap_or_else(|group| {
            let error = StorageError::NoSpace {
                doing: "committing a group",
                detail: "this commit driver does not wait for free space".into(),
            };
            self.shared.refuse(group, &error);
            None
        })
    }

    /// Syncs a group if any submission waits for it, and runs the `synced` callbacks.
    pub fn sync(&mut self, group: WrittenGroup) {
        let lost = self.shared.work_state.lock().fatal.clone();
        if let Some(error) = lost {
            group.refuse(&error);
        } else if let Err(error) = group.sync(self.engine.as_ref()) {
            self.shared.fail(&error, &self.on_fatal);
        }
    }

    /// Writes and syncs a group.
    pub fn run(&mut self, group: Group) {
        if let Some(written) = self.write(group) {
            self.sync(written);
        }
    }
}

impl Drop for CommitDriver {
    fn drop(&mut self) {
        // A driver dropped with batches queued (a simulated crash, an aborted task) must not leave their submitters
        // waiting.
        self.shared.fail_queued(&StorageError::Closed);
    }
}
