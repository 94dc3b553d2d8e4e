//! Checks free disk space before a write, without a system call for each one.
//!
//! Invariant: a write is rejected only on a fresh measurement, and every write is measured while space is short.

use std::time::{Duration, Instant};

use super::Database;
use crate::{Space, StorageError};

/// Below this much free space, a measurement is not reused.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// A measurement is reused for this long, and for this many bytes of batches.
const REUSE_TIME: Duration = Duration::from_millis(50);
const REUSE_BYTES: u64 = 16 << 20;

/// The writes that the last measurement still admits.
#[derive(Default)]
pub(super) struct Allowance {
    until: Option<Instant>,
    bytes: u64,
}

impl Allowance {
    fn new(now: Instant, free_bytes: u64, spare_bytes: u64) -> Allowance {
        let is_reusable = free_bytes.saturating_sub(spare_bytes) >= MIN_FREE_BYTES;
        Allowance { until: is_reusable.then(|| now + REUSE_TIME), bytes: REUSE_BYTES }
    }

    /// Deducts `bytes`. Returns `false` if the disk must be measured again.
    pub(super) fn spend(&mut self, now: Instant, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
        self.bytes > 0 && self.until.is_some_and(|until| now < until)
    }
}

impl Database {
    /// Measures the free space. Returns `u64::MAX` if the system does not report it.
    pub(super) fn free_bytes(&self) -> u64 {
        Space::of(&self.path).map_or(u64::MAX, |space| space.free_bytes)
    }

    /// Checks that the disk has space for a batch of `bytes`.
    pub(super) fn admit_write(&self, bytes: usize) -> Result<(), StorageError> {
        let now = Instant::now();
        if self.allowance.lock().spend(now, bytes) {
            return Ok(());
        }
        let free_bytes = self.scale();
        *self.allowance.lock() = Allowance::new(now, free_bytes, self.spare_disk_bytes);
        self.require_space("writing a batch", bytes, free_bytes)
    }

    /// Measures whether the disk has space for `bytes` plus the safety margin.
    pub(super) fn check_disk_space(
        &self,
        doing: &'static str,
        bytes: usize,
    ) -> Result<(), StorageError> {
        self.require_space(doing, bytes, self.free_bytes())
    }

    fn require_space(
        &self,
        doing: &'static str,
        bytes: usize,
        free_bytes: u64,
    ) -> Result<(), StorageError> {
        let needed = self.spare_disk_bytes.saturating_add(bytes as u64);
        if self.spare_disk_bytes == 0 || free_bytes >= needed {
            return Ok(());
        }
        let path = self.path.display();
        let detail = format!("{path}: {free_bytes} bytes are free, and {needed} are needed");
        Err(StorageError::NoSpace { doing, detail: detail.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_is_reused_only_while_it_is_recent_and_space_is_reusable() {
        let now = Instant::now();
        let measured = || Allowance::new(now, MIN_FREE_BYTES + 5, 5);
        assert!(measured().spend(now + REUSE_TIME / 2, 100));
        assert!(!measured().spend(now + REUSE_TIME, 100));
        assert!(!Allowance::new(now, MIN_FREE_BYTES + 4, 5).spend(now, 100));
        assert!(!Allowance::default().spend(now, 0));

        let mut allowance = measured();
        let admitted = [10 << 20, 10 << 20, 1].map(|bytes| allowance.spend(now, bytes));
        assert_eq!(admitted, [true, false, false]);
    }
}
