//! Records corruption found in a region's local data.
//!
//! Corruption is counted, logged once for each kind of read, and remembered ([`crate::store::inventory`]) until the store
//! is rebuilt or a scrub finds the replica intact. [`super`] decides what a corrupt replica stops doing.

use parking_lot::Mutex;
use rdb_runtime::error::Error;
use rdb_storage::StorageError;
use rdb_types::{Reason, RegionId};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A disk error that still occurs after this long is taken to be permanent.
const LASTING: Duration = Duration::from_secs(15);
/// Begins the description of corruption that no scrub can reach. The description is all that survives a restart.
const INHERITED: &str = "in the files of a deleted replica: ";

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

#[derive(Debug)]
struct Mark {
    first: String,
    since: Instant,
    /// Whether this process has read wrong data, and not only met disk errors.
    is_proven: bool,
    /// Whether a rebuild waits for further scrubs.
    may_pass: bool,
}

impl Mark {
    fn new(first: String) -> Mark {
        let is_proven = first.starts_with(INHERITED);
        Mark { first, since: Instant::now(), is_proven, may_pass: !is_proven }
    }
}

/// The corruption found in one region.
#[derive(Debug)]
pub struct Corruption {
    region: RegionId,
    mark: Mutex<Option<Mark>>,
    logged_kinds: Mutex<BTreeSet<ReadKind>>,
    found: AtomicU64,
}

impl Corruption {
    /// Creates the state with no corruption recorded.
    pub fn none(region: RegionId) -> Corruption {
        Corruption {
            region,
            mark: Mutex::default(),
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
        if error.is_bad_read() {
            self.count_and_log(read, error.to_string(), error.is_disk_error());
        }
    }

    /// Records a record that was read intact but cannot be decoded, and returns the error.
    pub fn record(&self, read: ReadKind, error: &rdb_types::record::RecordError) -> Error {
        let text = format!("a record in region {} cannot be read: {error}", self.region);
        self.count_and_log(read, text.clone(), false);
        Error::new(Reason::Corruption, text).with("where", format!("region {}", self.region))
    }

    fn count_and_log(&self, read: ReadKind, text: String, is_disk_error: bool) {
        let mut mark = self.mark.lock();
        self.found.fetch_add(1, Ordering::Relaxed);
        if self.logged_kinds.lock().insert(read) {
            tracing::error!(
                region = self.region.0,
                ?read,
                error = text,
                "stored data is corrupt: this replica gives up leadership and is not ready; the other stores keep serving"
            );
        }
        let mark = mark.get_or_insert_with(|| Mark::new(text));
        let has_lasted = mark.since.elapsed() >= LASTING;
        mark.is_proven |= !is_disk_error;
        mark.may_pass &= !mark.is_proven && !has_lasted;
    }

    /// Takes over the corruption of a replica that is being deleted. All replicas share the corrupt files.
    pub(crate) fn inherit(&self, other: &Corruption) {
        if let Some(text) = other.first().filter(|_| other.doubted_for().is_none()) {
            *self.mark.lock() = Some(Mark::new(format!("{INHERITED}{text}")));
        }
    }

    /// Records what an earlier process has found.
    pub(super) fn restore(&self, text: String) {
        tracing::error!(
            region = self.region.0,
            error = text,
            "stored data was found corrupt before this start; a scrub checks whether it still is"
        );
        *self.mark.lock() = Some(Mark::new(text));
    }

    /// Clears the mark after a scrub of the whole replica, unless anything was [found](Self::found) since that began.
    pub(crate) fn clear(&self, found_before: u64) {
        let is_refuted =
            |it: &mut Mark| self.found() == found_before && !it.first.starts_with(INHERITED);
        if self.mark.lock().take_if(is_refuted).is_some() {
            self.logged_kinds.lock().clear();
            tracing::info!(region = self.region.0, "a scrub found the replica intact");
        }
    }

    /// The description of the first corruption found.
    pub fn first(&self) -> Option<String> {
        self.mark.lock().as_ref().map(|it| it.first.clone())
    }

    /// Like [`Corruption::first`], once it is worth a rebuild.
    pub(crate) fn lasting(&self) -> Option<String> {
        self.mark.lock().as_ref().filter(|it| !it.may_pass).map(|it| it.first.clone())
    }

    /// The age of the mark, unless this process has read wrong data.
    pub(crate) fn doubted_for(&self) -> Option<Duration> {
        self.mark.lock().as_ref().filter(|it| !it.is_proven).map(|it| it.since.elapsed())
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
    fn no_scrub_clears_the_corruption_of_a_deleted_replica() {
        let [meta, restarted, deleted] = [1, 1, 3].map(|id| Corruption::none(RegionId(id)));
        deleted.record_error(ReadKind::Scan, &StorageError::corruption("7.sst", "bad checksum"));
        meta.inherit(&deleted);
        meta.clear(meta.found());
        restarted.restore(meta.lasting().unwrap());
        restarted.clear(restarted.found());
        assert!(restarted.lasting().unwrap().contains("7.sst"));
    }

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
