//! Keeps the files of a corrupt store, so that its successor can start in the same data directory.
//!
//! `corrupt-ID` is a complete data directory. Only an operator deletes it.

use super::undo::{ENTRIES, move_if_present};
use super::{DB_DIRECTORY, DataDir, DataDirError, STORE_FILE, StoreIdentity, create_directory};
use std::fs;
use std::path::{Path, PathBuf};

impl DataDir {
    /// Where the data directory at `path` keeps the files of a former store.
    pub fn corrupt_path(path: &Path, store_id: u32) -> PathBuf {
        path.join(format!("corrupt-{store_id}"))
    }

    /// The contents of `STORE`, unless that is unreadable.
    pub fn read_identity(path: &Path) -> Option<StoreIdentity> {
        StoreIdentity::parse(&fs::read(path.join(STORE_FILE)).ok()?).ok()
    }

    /// The size of the database's files, without the space that it has only reserved.
    pub fn database_bytes(path: &Path) -> u64 {
        let db = path.join(DB_DIRECTORY);
        crate::rocks::disk_bytes(&db)
            .saturating_sub(fs::metadata(db.join("RESERVE")).map_or(0, |it| it.len()))
    }

    /// Moves the store's files to [`DataDir::corrupt_path`]. The caller holds the lock, and repeats this after a crash.
    ///
    /// # Errors
    /// A file cannot be moved.
    pub fn keep_corrupt_files(path: &Path, store_id: u32) -> Result<(), DataDirError> {
        let kept = DataDir::corrupt_path(path, store_id);
        create_directory(&kept)?;
        // It holds no data, and may be absent.
        let _ = fs::remove_file(path.join(DB_DIRECTORY).join("RESERVE"));
        ENTRIES.iter().try_for_each(|name| move_if_present(&path.join(name), &kept.join(name)))
    }
}
