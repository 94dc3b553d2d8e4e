//! Decides which jobs may start while other batches of their shard are in flight.
//!
//! The compares of a commit keep overlapping batches correct. These rules only avoid conflicts, and keep each key's jobs in order.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// A batch that overlaps starts at least this long after the last. Batches would otherwise be small, and cost more for each job.
pub(super) const SPACING: Duration = Duration::from_millis(4);
/// A shard runs one batch at a time for this long after a conflict. Scripts can share keys that they do not name.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
pub(super) const MAX_BATCHES: usize = 32;

/// The keys of the jobs that are running or have been passed over.
#[derive(Default)]
pub(super) struct BusyKeys {
    keys: BTreeSet<Bytes>,
    /// Whether one of those jobs names no key, and may use any.
    is_all: bool,
}

impl BusyKeys {
    pub(super) fn add(&mut self, keys: BTreeSet<Bytes>) {
        self.is_all |= keys.is_empty();
        self.keys.extend(keys);
    }

    /// Whether the next job in the queue may start. If not, later jobs wait for its keys too.
    pub(super) fn admit(&mut self, keys: BTreeSet<Bytes>) -> bool {
        let is_free = !self.is_all && !keys.is_empty() && self.keys.is_disjoint(&keys);
        if !is_free {
            self.add(keys);
        }
        is_free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_passes_only_jobs_on_other_keys() {
        let keys = |names: &'static str| names.split_whitespace().map(Bytes::from).collect();
        let mut busy = BusyKeys::default();
        busy.add(keys("a"));
        let started = ["b", "b", "a c", "c", "d", "", "e"].map(|names| busy.admit(keys(names)));
        assert_eq!(started, [true, true, false, false, true, false, false]);
    }
}
