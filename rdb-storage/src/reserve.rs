//! Reports free disk space and manages the reserve file.
//!
//! `RESERVE` in the data directory occupies space that the store can release when the disk fills
//! up. The caller decides when to allocate and release it.
//!
//! # Invariants
//!
//! - The file is either fully allocated (not sparse) or absent.
//! - An attempt to reserve more than is free never fills the disk, even briefly.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::datadir::STORE_FILE;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

const RESERVE_FILE: &str = "RESERVE";

/// The unit of `st_blocks`, regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;

/// The size and free space of a file system.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Space {
    /// The bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

impl Space {
    /// Measures the file system that contains `path`. Returns `None` if the system does not report it.
    pub fn of(path: &Path) -> Option<Space> {
        let stat = statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.checked_mul(stat.f_frsize);
        let space = Space { free_bytes: bytes(stat.f_bavail)?, total_bytes: bytes(stat.f_blocks)? };
        // Some file systems report a size of zero.
        (space.total_bytes > 0).then_some(space)
    }
}

/// Measures disk space and manages the store's reserved share of it.
pub trait Reserve: Send + Sync {
    /// The current disk space, or `None` if it is unknown or unbounded.
    fn space(&self) -> Option<Space>;

    /// The size of the reservation.
    fn held_bytes(&self) -> u64;

    /// Whether the data directory was deleted under the running store, so that further writes go to unlinked files.
    /// Blocks on disk I/O.
    fn is_removed(&self) -> bool {
        false
    }

    /// Sets the reservation to exactly `bytes`. Blocks on disk I/O.
    ///
    /// # Errors
    /// There is not enough space, or the file system cannot preallocate. Nothing is reserved then.
    fn hold(&self, bytes: u64) -> io::Result<()>;

    /// Releases the reservation, making its space available for writes. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file system operation failed.
    fn give_up(&self) -> io::Result<()>;
}

/// A [`Reserve`] backed by a file.
#[derive(Debug)]
pub struct ReserveFile {
    directory: PathBuf,
    file: PathBuf,
}

impl ReserveFile {
    /// The reserve of the data directory `directory`. Performs no I/O, so an earlier process's reservation remains.
    pub fn new(directory: &Path) -> ReserveFile {
        ReserveFile { directory: directory.to_owned(), file: directory.join(RESERVE_FILE) }
    }
}

impl Reserve for ReserveFile {
    fn space(&self) -> Option<Space> {
        Space::of(&self.directory)
    }

    fn held_bytes(&self) -> u64 {
        let metadata = fs::metadata(&self.file);
        metadata.map_or(0, |metadata| metadata.blocks() * BLOCK_BYTES)
    }

    fn is_removed(&self) -> bool {
        // Other errors do not show that the directory is gone.
        fs::symlink_metadata(self.directory.join(STORE_FILE))
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        self.give_up()?;
        if bytes == 0 {
            return Ok(());
        }
        // A failing `fallocate` first takes all free space, so other writers would briefly see a full disk.
        match self.space() {
            Some(Space { free_bytes, .. }) if free_bytes < bytes => {
                let left = format!("{bytes} bytes requested, {free_bytes} free");
                return Err(io::Error::new(io::ErrorKind::StorageFull, left));
            }
            _ => {}
        }
        let held = File::create(&self.file)
            .and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?));
        if held.is_err() {
            self.give_up()?;
        }
        held
    }

    fn give_up(&self) -> io::Result<()> {
        match fs::remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// A [`Reserve`] with unlimited space, for in-memory stores.
#[derive(Copy, Clone, Debug, Default)]
pub struct Unlimited;

impl Reserve for Unlimited {
    fn space(&self) -> Option<Space> {
        None
    }

    fn held_bytes(&self) -> u64 {
        0
    }

    fn hold(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    fn give_up(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_is_allocated_and_can_be_released() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let reserve = ReserveFile::new(directory.path());
        let space = reserve.space().expect("the system says");
        assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
        assert_eq!(reserve.held_bytes(), 0);
        reserve.give_up().expect("there is nothing to give up");

        reserve.hold(3 << 20).expect("there is room");
        assert!(reserve.held_bytes() >= 3 << 20);
        let again = ReserveFile::new(directory.path());
        assert!(again.held_bytes() >= 3 << 20, "the next process finds it held");
        again.hold(1 << 20).expect("there is room");
        assert!((1 << 20..2 << 20).contains(&again.held_bytes()));
        again.give_up().expect("it is there");
        assert_eq!(reserve.held_bytes(), 0);
        reserve.hold(0).expect("nothing needs no room");
        assert_eq!(reserve.held_bytes(), 0);
    }

    #[test]
    fn oversized_reservation_fails_and_leaves_no_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let reserve = ReserveFile::new(directory.path());
        let total_bytes = reserve.space().expect("the system says").total_bytes;
        reserve.hold(1 << 20).expect("there is room");
        let error = reserve.hold(total_bytes.saturating_mul(2)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(reserve.held_bytes(), 0);
        assert!(!directory.path().join(RESERVE_FILE).exists());
    }

    #[test]
    fn oversized_reservation_is_not_attempted() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let reserve = ReserveFile::new(directory.path());
        let total_bytes = reserve.space().expect("the system says").total_bytes;
        // Creating and removing a file would update the directory's modification time.
        let long_ago = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
        let opened = File::open(directory.path()).expect("the directory can be opened");
        opened.set_modified(long_ago).expect("the time can be set");
        assert!(reserve.hold(total_bytes.saturating_mul(2)).is_err());
        let metadata = opened.metadata().expect("it is there");
        assert_eq!(metadata.modified().expect("the system says"), long_ago);
    }
}
