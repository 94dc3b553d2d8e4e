//! Shares one snapshot among all readers between two writes. Taking or releasing a snapshot locks RocksDB's main mutex.
//!
//! # Invariants
//!
//! - A snapshot is reused only if no write has been in progress since before it was taken.
//! - None is kept after a write, because compactions would preserve the rows that the write replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwapOption;

pub(super) struct SharedSnapshot<T> {
    /// Odd during a write.
    version: AtomicU64,
    latest: ArcSwapOption<(u64, Arc<T>)>,
}

impl<T> SharedSnapshot<T> {
    pub(super) fn new() -> Self {
        Self { version: AtomicU64::new(0), latest: ArcSwapOption::empty() }
    }

    pub(super) fn get_or_take(&self, take: impl FnOnce() -> T) -> Arc<T> {
        let version = self.version.load(SeqCst);
        if let Some((_, latest)) = self.latest.load().as_deref().filter(|it| it.0 == version) {
            return latest.clone();
        }
        let taken = Arc::new(take());
        if version.is_multiple_of(2) {
            self.latest.store(Some(Arc::new((version, taken.clone()))));
            if self.version.load(SeqCst) != version {
                self.latest.store(None);
            }
        }
        taken
    }

    /// Runs `write`, which changes the database. Calls must not overlap.
    pub(super) fn write<R>(&self, write: impl FnOnce() -> R) -> R {
        self.version.fetch_add(1, SeqCst);
        if self.latest.load().is_some() {
            self.latest.store(None);
        }
        let result = write();
        self.version.fetch_add(1, SeqCst);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_shared_until_the_next_write_which_releases_it() {
        let shared = SharedSnapshot::new();
        let first = shared.get_or_take(|| 1);
        assert_eq!(*shared.get_or_take(|| 2), 1);
        shared.write(|| ());
        assert_eq!((Arc::strong_count(&first), *shared.get_or_take(|| 3)), (1, 3));
    }

    #[test]
    fn a_snapshot_that_overlaps_a_write_is_neither_shared_nor_kept() {
        let shared = SharedSnapshot::new();
        let during = shared.write(|| [1, 2].map(|number| *shared.get_or_take(|| number)));
        let around = shared.get_or_take(|| shared.write(|| 3));
        assert_eq!((during, *around, Arc::strong_count(&around)), ([1, 2], 3, 1));
        assert_eq!(*shared.get_or_take(|| 4), 4);
    }
}
