//! Decides which jobs may start while other batches of their shard are in flight.
//!
//! The compares of a commit keep overlapping batches correct. These rules only avoid conflicts, and keep each key's jobs in order.

use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use std::collections::BTreeSet;
use std::time::Duration;

/// A shard runs one batch at a time for this long after a conflict. Scripts can share keys that they do not name.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);
pub(crate) const MAX_BATCHES: usize = 32;

/// A batch that overlaps starts at least this long after the last. Batches would otherwise be small, and cost more for each job.
pub(crate) fn spacing() -> Duration {
    Duration::from_micros(threshold(4_000) as u64)
}

/// What a job may have to wait for.
pub(super) struct Dependencies<'a> {
    /// The keys that it names. Without any, it may use all.
    pub(super) keys: BTreeSet<Bytes>,
    pub(super) id: &'a Bytes,
    /// The id of the job that it follows, if any.
    pub(super) follows: &'a Bytes,
    /// Whether it may read the [layers](super::layers) of other batches.
    pub(super) may_run_ahead: bool,
}

/// The jobs that are running or have been passed over.
#[derive(Default)]
pub(super) struct Busy {
    keys: BTreeSet<Bytes>,
    /// Whether one of those jobs names no key, and may use any.
    is_all: bool,
    ids: BTreeSet<Bytes>,
    /// The keys of the jobs that have a layer, which are not in the other sets.
    layered: BTreeSet<Bytes>,
}

impl Busy {
    pub(super) fn add(&mut self, job: Dependencies<'_>, has_layer: bool) {
        self.is_all |= job.keys.is_empty();
        if has_layer {
            self.layered.extend(job.keys);
        } else {
            self.keys.extend(job.keys);
            self.ids.insert(job.id.clone());
        }
    }

    /// Adds keys that a layer does not show.
    pub(super) fn add_keys<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>) {
        self.keys.extend(keys.cloned());
    }

    /// Whether the next job in the queue may start. If not, later jobs wait for it too.
    pub(super) fn admit(&mut self, job: Dependencies<'_>) -> bool {
        let is_free = !self.is_all
            && !job.keys.is_empty()
            && self.keys.is_disjoint(&job.keys)
            && !self.ids.contains(job.follows)
            && (job.may_run_ahead || self.layered.is_disjoint(&job.keys));
        if !is_free {
            self.add(job, false);
        }
        is_free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static NONE: Bytes = Bytes::new();
    static ID: Bytes = Bytes::from_static(b"id");

    fn on(names: &'static str) -> Dependencies<'static> {
        let keys = names.split_whitespace().map(Bytes::from).collect();
        Dependencies { keys, id: &ID, follows: &NONE, may_run_ahead: true }
    }

    #[test]
    fn a_job_passes_only_jobs_on_other_keys() {
        let mut busy = Busy::default();
        busy.add(on("a"), false);
        let started = ["b", "b", "a c", "c", "d", "", "e"].map(|names| busy.admit(on(names)));
        assert_eq!(started, [true, true, false, false, true, false, false]);
    }

    #[test]
    fn a_layer_holds_back_only_the_jobs_that_cannot_read_it() {
        let mut busy = Busy::default();
        busy.add(on("a"), true);
        let follower = || Dependencies { follows: &ID, ..on("b") };
        let jobs = [
            on("a"),
            follower(),
            Dependencies { may_run_ahead: false, ..on("a") },
            on("a"),
            follower(),
        ];
        assert_eq!(jobs.map(|job| busy.admit(job)), [true, true, false, false, false]);
    }
}
