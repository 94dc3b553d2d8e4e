//! Records corruption found in a region's local data.
//!
//! Corruption is counted, logged once for each kind of read, and remembered until the store is rebuilt
//! ([`crate::store::inventory`]). [`super`] decides what a corrupt replica stops doing.

use parking_lot::Mutex;
use rdb_runtime::error::Error;
use rdb_storage::StorageError;
use rdb_types::{Reason, RegionId};
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The kind of read that found corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadKind {
    /// One record.
    Record,
    /// A range of records.
    Scan,
    /// The next records to expire.
    Expiry,
    /// The record that a local or replicated eventual write changes.
    Changed,
    /// Eventual writes or a snapshot to send to other stores.
    Sent,
    /// Every row, by a scrub.
    Scrub,
}

/// The corruption found in one region.
#[derive(Debug)]
pub struct Corruption {
    region: RegionId,
    first: OnceLock<String>,
    logged_kinds: Mutex<BTreeSet<ReadKind>>,
    found: AtomicU64,
}

impl Corruption {
    /// Creates the state with no corruption recorded.
    pub fn none(region: RegionId) -> Corruption {
        Corruption {
            region,
            first: OnceLock::new(),
            logged_kinds: Mutex::default(),
            found: AtomicU64::new(0),
        }
    }

    /// Passes a read's result through, and records any corruption.
    ///
    /// # Errors
    /// The read's error, converted for the caller.
    pub fn check<T>(&self, read: ReadKind, result: Result<T, StorageError>) -> Result<T, Error> {
        result.map_err(|error| {
            self.record_error(read, &error);
            Error::from(error).with("where", format!("region {}", self.region))
        })
    }

    /// Records the error of a background read, if it indicates corruption.
    pub fn record_error(&self, read: ReadKind, error: &StorageError) {
        // An unreadable disk counts the same as one that returns wrong data.
        if error.is_bad_read() {
            self.count_and_log(read, error.to_string());
        }
    }

    /// Records a record that was read intact but cannot be decoded, and returns the error.
    pub fn record(&self, read: ReadKind, error: &rdb_types::record::RecordError) -> Error {
        let text = format!("a record in region {} cannot be read: {error}", self.region);
        self.count_and_log(read, text.clone());
        Error::new(Reason::Corruption, text).with("where", format!("region {}", self.region))
    }

    fn count_and_log(&self, read: ReadKind, text: String) {
        self.found.fetch_add(1, Ordering::Relaxed);
        if self.logged_kinds.lock().insert(read) {
            tracing::error!(
                region = self.region.0,
                ?read,
                error = text,
                "stored data is corrupt: this replica gives up leadership and is not ready; the other stores keep serving"
            );
        }
        let _ = self.first.set(text); // only the first is kept
    }

    /// Records what an earlier process has found.
    pub(super) fn restore(&self, text: String) {
        tracing::error!(
            region = self.region.0,
            error = text,
            "stored data was found corrupt before this start; if the files have been repaired, remove db/CORRUPT and restart"
        );
        let _ = self.first.set(text);
    }

    /// The description of the first corruption found.
    pub fn first(&self) -> Option<&str> {
        self.first.get().map(String::as_str)
    }

    /// The number of reads that found corruption.
    pub fn found(&self) -> u64 {
        self.found.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_corruption_and_ignores_other_errors() {
        let corruption = Corruption::none(RegionId(2));
        assert!(corruption.check(ReadKind::Record, Ok(1)).is_ok());
        let closed = corruption.check::<()>(ReadKind::Record, Err(StorageError::Closed));
        assert_ne!(closed.unwrap_err().reason, Reason::Corruption);
        assert_eq!((corruption.first(), corruption.found()), (None, 0));
        for at in ["000007.sst", "000009.sst"] {
            let read = Err(StorageError::corruption(at, "checksum mismatch"));
            let error = corruption.check::<()>(ReadKind::Scan, read).unwrap_err();
            assert_eq!(error.reason, Reason::Corruption);
            assert_eq!(error.metadata.get("where").map(String::as_str), Some("region 2"));
        }
        assert!(corruption.first().is_some_and(|text| text.contains("000007")));
        assert_eq!(corruption.found(), 2);
    }
}
