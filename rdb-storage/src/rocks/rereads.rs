//! Repeats a read that the disk has failed with `EIO`, which may pass, as when a network volume changes its path.

use std::{
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::Database;
use crate::StorageError;

const PAUSE: Duration = Duration::from_millis(50);
/// How long a read is repeated.
pub const REREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// No read is repeated for this long after one has failed for good. A bad sector would otherwise hold up every reader.
const BACKOFF: Duration = Duration::from_secs(10);

/// When a read last failed for good.
pub(super) type LastFailure = Mutex<Option<Instant>>;

impl Database {
    /// Runs a read that may need a file. Blocks.
    pub(super) fn read_files<T>(
        &self,
        mut read: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let (_in_flight, mut first_error) = (self.io.begin(), None);
        loop {
            let result = read();
            if !result.as_ref().is_err_and(StorageError::is_disk_error) {
                return result;
            }
            let mut last_failure = self.last_read_failure.lock();
            if first_error.get_or_insert_with(Instant::now).elapsed() >= REREAD_TIMEOUT
                || last_failure.is_some_and(|at| at.elapsed() < BACKOFF)
            {
                *last_failure = Some(Instant::now());
                return result;
            }
            drop(last_failure);
            thread::sleep(PAUSE);
        }
    }
}
