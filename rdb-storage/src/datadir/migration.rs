//! Migrates the data directory of an earlier release.
//!
//! | Format | Release | May hold |
//! |---|---|---|
//! | 2 | 0.1.0 | RocksDB with its own write-ahead log |
//! | 3 | 0.3.0 | collections |
//! | 4 | 0.3.0 | a journal in place of that log |
//! | 5 | 0.5.0 | folded long keys |
//! | 6 | 0.6.0 | log entries of wire version 2 |
//!
//! Each format only adds to the one before, so nothing is rewritten: the engine reads the old forms, and writes the new ones
//! from then on. An interrupted migration therefore needs no repair.
//!
//! Invariant: `STORE` names a format before the database has anything of it. An earlier release then rejects the directory
//! instead of misreading it.

use super::store_file::FORMAT_VERSION;
use super::{DataDir, DataDirError, StoreIdentity};

/// The first format that may hold folded keys.
const LONG_KEYS_VERSION: u64 = 5;

impl StoreIdentity {
    /// Whether an earlier release can still open the directory.
    pub fn has_old_format(&self) -> bool {
        self.format_version < FORMAT_VERSION
    }
}

impl DataDir {
    /// Durably raises the directory to this release's format, which cannot be undone. Call it before a store opens the
    /// database to serve it. Offline commands do not, so that the earlier release can still open the directory after them.
    ///
    /// # Errors
    /// The write failed, and nothing was recorded.
    pub fn migrate(&self) -> Result<(), DataDirError> {
        self.update(|identity| {
            identity.format_version = FORMAT_VERSION;
            Ok(())
        })
    }

    /// Whether the format allows [`RocksOptions::folds_long_keys`](crate::RocksOptions::folds_long_keys).
    pub fn may_fold_long_keys(&self) -> bool {
        self.identity().format_version >= LONG_KEYS_VERSION
    }
}
