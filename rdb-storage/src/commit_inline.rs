//! Writes a small batch on the submitter's thread while the committer is idle, which saves two thread switches.
//!
//! # Invariants
//!
//! - The submitter takes the place of the writing thread, and only when the queue is empty. Order is therefore unchanged.
//! - The submitter never syncs and never waits for the engine. A batch that would stall or finds no space goes to the front
//!   of the queue, where the committer's threads handle it like any other.
//! - `on_fatal` still runs on one of those threads.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Weak, atomic::Ordering},
};

use crate::{Engine, StorageError, Submission, committer::Shared};

/// A larger batch would hold up the other tasks of the submitter's thread.
const MAX_INLINE_BYTES: usize = 256 << 10;

pub(crate) struct InlineWriter {
    /// Weak, so that the engine is released when the committer's threads end.
    pub(crate) engine: Weak<dyn Engine>,
}

impl InlineWriter {
    /// Takes over `submission`, or returns it if it must be queued as usual.
    pub(crate) fn submit(&self, shared: &Shared, submission: Submission) -> Option<Submission> {
        let bytes = submission.batch.size_bytes();
        if submission.batch.is_empty() || bytes > MAX_INLINE_BYTES {
            return Some(submission);
        }
        let mut state = shared.work_state.lock();
        let is_open = state.fatal.is_none() && !state.queue.is_closed();
        if !is_open || state.writing || !state.queue.is_empty() {
            return Some(submission);
        }
        let Some(engine) = self.engine.upgrade() else {
            return Some(submission);
        };
        state.writing = true;
        drop(state);
        shared.submissions.fetch_add(1, Ordering::Relaxed);

        // A panic would otherwise leave `writing` set, and every submitter waiting for ever.
        let write = move || write(shared, engine.as_ref(), submission);
        let result = catch_unwind(AssertUnwindSafe(write)).unwrap_or_else(|_| {
            let detail = "the submitter's thread panicked".into();
            Err(StorageError::Internal { doing: "committing a batch", detail })
        });

        let mut state = shared.work_state.lock();
        state.writing = false;
        if let Err(error) = &result {
            state.lose(error);
            state.inline_failure = Some(error.clone());
        }
        // A closed queue's threads wait for this write before they end.
        let should_wake = state.should_wake() || state.queue.is_closed() || result.is_err();
        drop(state);
        if should_wake {
            shared.waiting.notify_one();
        }
        None
    }
}

/// Writes the batch, and passes what remains to be done to the committer's threads. An error is fatal.
fn write(shared: &Shared, engine: &dyn Engine, submission: Submission) -> Result<(), StorageError> {
    shared.before_write(&submission.batch);
    let is_written = match engine.write_without_waiting(&submission.batch) {
        Ok(is_written) => is_written,
        Err(error) if error.is_no_space() => false,
        Err(error) => {
            shared.work_state.lock().lose(&error);
            submission.refuse(&error);
            return Err(error);
        }
    };
    if !is_written {
        let mut state = shared.work_state.lock();
        // A sync may have failed meanwhile.
        if let Some(error) = state.fatal.clone() {
            drop(state);
            submission.refuse(&error);
        } else {
            shared.queued_bytes.fetch_add(submission.batch.size_bytes(), Ordering::Relaxed);
            state.queue.push_front(submission);
        }
        return Ok(());
    }
    shared.groups.fetch_add(1, Ordering::Relaxed);
    let group = submission.into_written();
    if !group.needs_sync() {
        return Ok(());
    }
    let mut state = shared.work_state.lock();
    if let Some(error) = state.fatal.clone() {
        drop(state);
        group.refuse(&error);
        return Ok(());
    }
    // A thread that syncs, or waits for an earlier group's deferred sync, will find this group by itself.
    let should_wake = !state.syncing && (group.is_urgent || state.written.is_empty());
    state.written.push(group);
    drop(state);
    if should_wake {
        shared.waiting.notify_one();
    }
    Ok(())
}
