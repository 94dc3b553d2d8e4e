//! Keeps large values of [`Family::Data`] in RocksDB's blob files, so that compactions copy only references to them.
//!
//! Each value has a file of its own, which RocksDB removes when a compaction drops the reference. Shared files would need
//! RocksDB's blob garbage collection. That copies the live values of a whole SST file at once, which a full disk cannot hold.
//!
//! # Invariants
//!
//! - No blob file is written before the switch to the journal, so an upgrade can be rolled back until then.
//! - A compaction never reads or copies a blob.

use std::{fs, io, sync::atomic::Ordering};

use rocksdb::{Cache, DBCompressionType, Options, ReadOptions};

use super::{Database, read_position};
use crate::{Family, StorageError};

/// Large enough to pay for creating and syncing a file.
const MIN_BLOB_BYTES: u64 = 512 << 10;
/// Beyond this, new values stay in SST files. Every flush and every listing of the directory visits all blob files.
const MAX_BLOB_FILES: u64 = 8192;

const FILE_COUNT: &str = "rocksdb.num-blob-files";
const FILE_BYTES: &str = "rocksdb.live-blob-file-size";
/// Despite its name, it also lists the blob files, which nothing else in the C API does.
const FILE_LIST: &str = "rocksdb.sstables";
/// The header and the footer of a blob file.
const FRAME_BYTES: u64 = 30 + 32;

/// Sets the options of the data family. They have no effect until [`Database::update_blob_use`] enables blob files.
pub(super) fn configure(options: &mut Options, block_cache: &Cache) {
    options.set_min_blob_size(MIN_BLOB_BYTES);
    // A file is closed after the value with which it reaches this size.
    options.set_blob_file_size(1);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(block_cache);
}

impl Database {
    /// The size of the blob files of `family`.
    pub(super) fn blob_bytes(&self, family: Family) -> u64 {
        self.blob_property(family, FILE_BYTES)
    }

    fn blob_count(&self) -> u64 {
        self.blob_property(Family::Data, FILE_COUNT)
    }

    fn blob_property(&self, family: Family, name: &str) -> u64 {
        let handle = self.handle(family).ok();
        let value = handle.and_then(|handle| self.db.property_int_value_cf(handle, name).ok());
        value.flatten().unwrap_or(0)
    }

    /// Decides whether the next flushes and compactions write blob files.
    pub(super) fn update_blob_use(&self) -> Result<(), StorageError> {
        let has_journal = read_position(&self.db, &self.path, &ReadOptions::default())?.is_some();
        let enable = has_journal && self.blob_count() < MAX_BLOB_FILES;
        if self.maintenance.writes_blobs.swap(enable, Ordering::Relaxed) != enable {
            let changes = [("enable_blob_files", if enable { "true" } else { "false" })];
            // The option takes effect even if RocksDB fails to record it in its `OPTIONS` file, which is never read.
            let _ = self.db.set_options_cf(self.handle(Family::Data)?, &changes);
        }
        Ok(())
    }

    /// Reports missing and truncated blob files as corruption. When RocksDB opens, it checks only SST files.
    pub(super) fn check_blob_files(&self) -> Result<(), StorageError> {
        if self.blob_count() == 0 {
            return Ok(());
        }
        let failed = |error: rocksdb::Error| self.error("checking the blob files", &error);
        let data = self.handle(Family::Data)?;
        // A compaction may already be running.
        self.db.disable_file_deletions().map_err(failed)?;
        let checked = self.db.property_value_cf(data, FILE_LIST).map_err(failed).and_then(|list| {
            let list = list.unwrap_or_default();
            let mut files = list.lines().filter_map(parse_blob_file);
            files.try_for_each(|(number, bytes)| self.check_blob_file(number, bytes))
        });
        self.db.enable_file_deletions().map_err(failed)?;
        checked
    }

    fn check_blob_file(&self, number: u64, expected: u64) -> Result<(), StorageError> {
        let path = self.path.join(format!("{number:06}.blob"));
        let detail = match fs::metadata(&path).map(|metadata| metadata.len()) {
            Ok(found) if found == expected => return Ok(()),
            Ok(found) => format!("the blob file has {found} bytes instead of {expected}"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                "one of the blob files is missing".to_owned()
            }
            Err(error) => return Err(StorageError::from_io("checking a blob file", &path, &error)),
        };
        Err(StorageError::corruption(path.display(), detail))
    }
}

/// The number and size of the blob file that a line of [`FILE_LIST`] describes, if it describes one.
fn parse_blob_file(line: &str) -> Option<(u64, u64)> {
    let field = |name: &str| line.split_once(name)?.1.split(' ').next()?.parse::<u64>().ok();
    Some((field("blob_file_number: ")?, field("total_blob_bytes: ")?.saturating_add(FRAME_BYTES)))
}
