//! The group commit queue: orders batches, merges them into groups and runs their callbacks.
//!
//! The queue has no thread, lock or clock. [`Committer`](crate::Committer) drives it from threads,
//! and the simulator runs the same steps as a task in simulated time.
//!
//! ```text
//! push push push           take_group          write              sync
//! [A written] [B synced] -> one batch A+B -> A called back -> B called back
//! ```
//!
//! # Invariants
//!
//! - Batches reach the engine in `push` order, each in exactly one group.
//! - A `Written` callback runs after the write and before the sync. A `Synced` callback runs after
//!   a sync that began after the write.
//! - Every callback runs exactly once, unless its queue or group is dropped.
//! - After [`CommitQueue::fail`], the queue accepts and yields nothing.

use std::collections::VecDeque;

use crate::{Engine, StorageError, WriteBatch};

/// The stage that a batch must reach before its callback runs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Visible to readers, but may be lost on power failure.
    Written,
    /// Durable on disk.
    Synced,
}

/// The callback that receives a batch's outcome. It runs on a committer thread, or immediately on the submitter's
/// thread if the committer has failed or shut down. It must not block or take a lock that a submitter holds while
/// submitting.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A batch and its callbacks.
#[derive(Default)]
pub struct Submission {
    /// The batch to write. An empty batch is a barrier: it waits for all earlier submissions.
    pub batch: WriteBatch,
    /// Called once the batch is visible.
    pub written: Option<Done>,
    /// Called once the batch is durable. A group is synced only if one of its submissions has this callback.
    pub synced: Option<Done>,
    /// Whether the sync may be delayed briefly and shared with later batches, because no client waits for `synced`.
    pub defers_sync: bool,
}

impl Submission {
    /// Creates a submission with one callback, which runs at the given durability.
    pub fn new(batch: WriteBatch, durability: Durability, done: Done) -> Self {
        match durability {
            Durability::Written => {
                Self { batch, written: Some(done), synced: None, defers_sync: false }
            }
            Durability::Synced => {
                Self { batch, written: None, synced: Some(done), defers_sync: false }
            }
        }
    }

    /// Runs the `written` callback of a batch that the engine has taken outside a group.
    pub(crate) fn into_written(self) -> WrittenGroup {
        if let Some(done) = self.written {
            done(Ok(()));
        }
        let is_urgent = self.synced.is_some() && !self.defers_sync;
        WrittenGroup { is_urgent, synced: Vec::from_iter(self.synced) }
    }

    /// Runs both callbacks with `error`.
    pub(crate) fn refuse(self, error: &StorageError) {
        refuse(self.written.into_iter().chain(self.synced), error);
    }
}

fn refuse(waiting: impl Iterator<Item = Done>, error: &StorageError) {
    for done in waiting {
        done(Err(error.clone()));
    }
}

/// Pending submissions, in order.
#[derive(Default)]
pub struct CommitQueue {
    waiting: VecDeque<Submission>,
    waiting_bytes: usize,
    /// The number of queued submissions with a `written` callback.
    wants_written: usize,
    /// The error returned to new submissions, once the queue has closed or failed.
    rejection: Option<StorageError>,
}

impl CommitQueue {
    /// An empty queue.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a submission. The queue is unbounded, so submitters must limit their in-flight batches, for example with
    /// [`CommitQueue::waiting_bytes`].
    ///
    /// # Errors
    /// The queue has closed or failed. The error holds the submission, whose callbacks have not run: see
    /// [`Refused::call_back`].
    pub fn push(&mut self, submission: Submission) -> Result<(), Refused> {
        if let Some(error) = &self.rejection {
            return Err(Refused {
                submissions: VecDeque::from([submission]),
                error: error.clone(),
            });
        }
        self.waiting_bytes += submission.batch.size_bytes();
        self.wants_written += usize::from(submission.written.is_some());
        self.waiting.push_back(submission);
        Ok(())
    }

    /// Inserts a submission that was accepted before all queued ones, even if the queue has closed since.
    pub(crate) fn push_front(&mut self, submission: Submission) {
        self.waiting_bytes += submission.batch.size_bytes();
        self.wants_written += usize::from(submission.written.is_some());
        self.waiting.push_front(submission);
    }

    /// Takes the next group: queued submissions in order, up to `max_bytes` but at least one. Returns `None` if the
    /// queue is empty.
    pub fn take_group(&mut self, max_bytes: usize) -> Option<Group> {
        let mut group = Group::default();
        while let Some(next) = self.waiting.front() {
            let next_bytes = next.batch.size_bytes();
            if group.submissions > 0 && group.batch.size_bytes() + next_bytes > max_bytes {
                break;
            }
            let Some(mut next) = self.waiting.pop_front() else {
                break;
            };
            self.waiting_bytes -= next_bytes;
            self.wants_written -= usize::from(next.written.is_some());
            group.submissions += 1;
            group.batch.append(&mut next.batch);
            group.is_urgent |= next.synced.is_some() && !next.defers_sync;
            group.written.extend(next.written);
            group.synced.extend(next.synced);
        }
        (group.submissions > 0).then_some(group)
    }

    /// Rejects new submissions. Queued ones can still be taken.
    pub fn close(&mut self) {
        self.rejection.get_or_insert(StorageError::Closed);
    }

    /// Rejects new submissions and returns the queued ones, whose callbacks must be run outside any lock. All later
    /// submissions are rejected with the first failure.
    #[must_use = "the submitters' callbacks must be run"]
    pub fn fail(&mut self, error: &StorageError) -> Refused {
        // A failure overrides an orderly close, so that later submitters learn of it.
        if matches!(self.rejection, None | Some(StorageError::Closed)) {
            self.rejection = Some(error.clone());
        }
        self.waiting_bytes = 0;
        self.wants_written = 0;
        Refused { submissions: std::mem::take(&mut self.waiting), error: error.clone() }
    }

    /// Whether a queued submission waits for visibility, as opposed to durability.
    pub fn wants_written(&self) -> bool {
        self.wants_written > 0
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether the queue rejects new submissions.
    pub fn is_closed(&self) -> bool {
        self.rejection.is_some()
    }

    /// The number of queued submissions.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The size of the queued batches, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }
}

/// Rejected submissions and the reason.
pub struct Refused {
    submissions: VecDeque<Submission>,
    error: StorageError,
}

impl Refused {
    /// The reason for the rejection.
    pub fn error(&self) -> &StorageError {
        &self.error
    }

    /// Runs every callback with the error.
    pub fn call_back(self) {
        for submission in self.submissions {
            submission.refuse(&self.error);
        }
    }
}

/// Submissions that are written as one batch and synced with one sync.
#[derive(Default)]
pub struct Group {
    submissions: usize,
    batch: WriteBatch,
    written: Vec<Done>,
    synced: Vec<Done>,
    is_urgent: bool,
}

impl Group {
    pub(crate) fn batch(&self) -> &WriteBatch {
        &self.batch
    }

    /// The number of submissions in the group.
    pub fn submissions(&self) -> usize {
        self.submissions
    }

    /// The size of the merged batch, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.batch.size_bytes()
    }

    /// Whether any submission waits for a sync.
    pub fn needs_sync(&self) -> bool {
        !self.synced.is_empty()
    }

    /// Writes the merged batch and runs the `written` callbacks. The returned group still has to be synced.
    ///
    /// # Errors
    /// The engine's error. After [`StorageError::NoSpace`], nothing was written and no callback has run, and the group
    /// is returned for the caller to retry or reject. Any other error is fatal, and all callbacks have received it.
    pub fn try_write(
        self,
        engine: &dyn Engine,
    ) -> Result<WrittenGroup, (StorageError, Option<Box<Group>>)> {
        let result = if self.batch.is_empty() { Ok(()) } else { engine.write(&self.batch) };
        match result {
            Err(error) if error.is_no_space() => Err((error, Some(Box::new(self)))),
            Err(error) => {
                self.refuse(&error);
                Err((error, None))
            }
            Ok(()) => {
                // Free the batch's memory before the callbacks run.
                drop(self.batch);
                for done in self.written {
                    done(Ok(()));
                }
                Ok(WrittenGroup { synced: self.synced, is_urgent: self.is_urgent })
            }
        }
    }

    /// Like [`Group::try_write`], but every error is passed to all callbacks.
    ///
    /// # Errors
    /// The engine's error. After [`StorageError::NoSpace`], nothing was written and the next group may be tried. Any
    /// other error is fatal.
    pub fn write(self, engine: &dyn Engine) -> Result<WrittenGroup, StorageError> {
        self.try_write(engine).map_err(|(error, group)| {
            if let Some(group) = group {
                group.refuse(&error);
            }
            error
        })
    }

    /// Runs all callbacks with `error`, without writing.
    pub fn refuse(self, error: &StorageError) {
        refuse(self.written.into_iter().chain(self.synced), error);
    }

    /// [`Group::write`], then [`WrittenGroup::sync`].
    ///
    /// # Errors
    /// The write or the sync failed.
    pub fn run(self, engine: &dyn Engine) -> Result<(), StorageError> {
        self.write(engine)?.sync(engine)
    }
}

/// A group that is visible; some of its submitters may still wait for it to be durable.
#[must_use = "the callbacks that wait for durability must be run"]
pub struct WrittenGroup {
    /// Whether its sync must start as soon as possible. See [`Submission::defers_sync`].
    pub(crate) is_urgent: bool,
    synced: Vec<Done>,
}

impl WrittenGroup {
    /// Whether any submission waits for a sync.
    pub fn needs_sync(&self) -> bool {
        !self.synced.is_empty()
    }

    /// Takes over the callbacks of a group that was written later, so that one sync covers both.
    pub fn join(&mut self, later: WrittenGroup) {
        self.synced.extend(later.synced);
    }

    /// Runs the `synced` callbacks with `error`, without syncing.
    pub fn refuse(self, error: &StorageError) {
        refuse(self.synced.into_iter(), error);
    }

    /// Syncs if any submission waits for it, then runs the callbacks with the outcome.
    ///
    /// # Errors
    /// The sync failed, which is fatal. See [`Engine::sync`].
    pub fn sync(self, engine: &dyn Engine) -> Result<(), StorageError> {
        if self.synced.is_empty() {
            return Ok(());
        }
        let result = engine.sync();
        for done in self.synced {
            done(result.clone());
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::{Family, MemoryEngine, View};

    type Journal = Arc<Mutex<Vec<String>>>;

    fn note(journal: &Journal, name: &'static str) -> Done {
        let journal = Arc::clone(journal);
        Box::new(move |result| {
            let outcome = match result {
                Ok(()) => "ok",
                Err(error) if error.is_no_space() => "no space",
                Err(StorageError::Closed) => "closed",
                Err(_) => "failed",
            };
            journal
                .lock()
                .expect("no test thread panics while it writes")
                .push(format!("{name} {outcome}"));
        })
    }

    fn entries(journal: &Journal) -> Vec<String> {
        std::mem::take(&mut *journal.lock().expect("as above"))
    }

    fn put(key: &'static str, value_bytes: usize) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, key, vec![7; value_bytes]);
        batch
    }

    fn push(
        queue: &mut CommitQueue,
        batch: WriteBatch,
        durability: Durability,
        done: Done,
    ) -> Result<(), StorageError> {
        queue.push(Submission::new(batch, durability, done)).map_err(|refused| {
            let error = refused.error().clone();
            refused.call_back();
            error
        })
    }

    #[test]
    fn one_write_one_sync_and_written_is_called_before_synced() {
        let engine = MemoryEngine::new();
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        push(&mut queue, put("a", 1), Durability::Synced, note(&journal, "a")).expect("open");
        push(&mut queue, put("b", 1), Durability::Written, note(&journal, "b")).expect("open");
        queue
            .push(Submission {
                defers_sync: false,
                batch: put("c", 1),
                written: Some(note(&journal, "c written")),
                synced: Some(note(&journal, "c synced")),
            })
            .map_err(|_| "open")
            .expect("open");

        let group = queue.take_group(1 << 20).expect("three wait");
        assert_eq!(group.submissions(), 3);
        assert!(queue.is_empty());
        assert_eq!(queue.waiting_bytes(), 0);

        let written = group.write(&engine).expect("no fault ordered");
        assert_eq!(entries(&journal), ["b ok", "c written ok"]);
        assert_eq!(engine.stats().syncs, 0);
        assert!(engine.get(Family::Data, b"a").expect("memory").is_some());

        written.sync(&engine).expect("no fault ordered");
        assert_eq!(entries(&journal), ["a ok", "c synced ok"]);
        assert_eq!((engine.stats().writes, engine.stats().syncs), (1, 1));
    }

    #[test]
    fn no_sync_without_a_synced_callback() {
        let engine = MemoryEngine::new();
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        push(&mut queue, put("a", 1), Durability::Written, note(&journal, "a")).expect("open");
        let group = queue.take_group(1 << 20).expect("one waits");
        group.run(&engine).expect("no fault ordered");
        assert_eq!(entries(&journal), ["a ok"]);
        assert_eq!(engine.stats().syncs, 0);

        // An empty batch is a barrier: it syncs what was written before it.
        push(&mut queue, WriteBatch::new(), Durability::Synced, note(&journal, "barrier"))
            .expect("open");
        let group = queue.take_group(1 << 20).expect("one waits");
        group.run(&engine).expect("no fault ordered");
        assert_eq!(entries(&journal), ["barrier ok"]);
        assert_eq!((engine.stats().writes, engine.stats().syncs), (1, 1));
        assert_eq!(engine.unsynced_batches(), 0);
    }

    #[test]
    fn a_group_is_bounded_but_never_empty() {
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        for (key, size) in [("a", 400), ("b", 400), ("c", 5000), ("d", 1)] {
            push(&mut queue, put(key, size), Durability::Written, note(&journal, key))
                .expect("open");
        }
        let sizes: Vec<usize> = std::iter::from_fn(|| queue.take_group(1000))
            .map(|group| group.submissions())
            .collect();
        assert_eq!(sizes, [2, 1, 1]);
        assert_eq!(queue.waiting_bytes(), 0);
    }

    #[test]
    fn a_full_disk_refuses_the_group_and_not_the_next_one() {
        let engine = MemoryEngine::new();
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        push(&mut queue, put("a", 1), Durability::Synced, note(&journal, "a")).expect("open");
        push(&mut queue, put("b", 1), Durability::Written, note(&journal, "b")).expect("open");
        engine.set_full(true);
        let group = queue.take_group(1 << 20).expect("two wait");
        assert!(group.run(&engine).expect_err("full").is_no_space());
        let mut seen = entries(&journal);
        seen.sort();
        assert_eq!(seen, ["a no space", "b no space"]);

        engine.set_full(false);
        push(&mut queue, put("c", 1), Durability::Synced, note(&journal, "c")).expect("open");
        let group = queue.take_group(1 << 20).expect("one waits");
        group.run(&engine).expect("there is room again");
        assert_eq!(entries(&journal), ["c ok"]);
        assert_eq!(engine.get(Family::Data, b"a").expect("memory"), None);
    }

    #[test]
    fn failure_reaches_queued_and_later_submissions() {
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        push(&mut queue, put("a", 1), Durability::Written, note(&journal, "a")).expect("open");
        push(&mut queue, put("b", 1), Durability::Synced, note(&journal, "b")).expect("open");
        let failure = StorageError::Io { doing: "syncing", detail: "x".into() };
        queue.fail(&failure).call_back();
        assert_eq!(entries(&journal), ["a failed", "b failed"]);
        push(&mut queue, put("c", 1), Durability::Synced, note(&journal, "c"))
            .expect_err("failed before");
        assert_eq!(entries(&journal), ["c failed"]);
        assert!(queue.take_group(1 << 20).is_none());
        // Closing afterwards does not hide the reason.
        queue.close();
        push(&mut queue, put("d", 1), Durability::Synced, note(&journal, "d"))
            .expect_err("failed before");
        assert_eq!(entries(&journal), ["d failed"]);
    }

    #[test]
    fn closed_queue_can_be_drained() {
        let journal = Journal::default();
        let mut queue = CommitQueue::new();
        push(&mut queue, put("a", 1), Durability::Written, note(&journal, "a")).expect("open");
        queue.close();
        push(&mut queue, put("b", 1), Durability::Written, note(&journal, "b"))
            .expect_err("closed");
        assert_eq!(entries(&journal), ["b closed"]);
        let group = queue.take_group(1 << 20).expect("a waits");
        group.run(&MemoryEngine::new()).expect("no fault ordered");
        assert_eq!(entries(&journal), ["a ok"]);
    }
}
