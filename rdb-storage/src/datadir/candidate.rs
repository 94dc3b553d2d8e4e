//! A data directory that is waiting for its store id.
//!
//! Its `CANDIDATE` file is removed once the database has what it says.

use super::{DataDir, DataDirError, SideFile, create_directory, io_error, take_lock, write_pid};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// A locked directory without a store id.
#[derive(Debug)]
pub struct CandidateDir {
    path: PathBuf,
    lock: File,
}

impl CandidateDir {
    /// Locks a directory, and creates it if it is missing. Call [`DataDir::owner`] first, to reject a foreign one.
    ///
    /// # Errors
    /// The directory is in use or cannot be written.
    pub fn open(path: &Path) -> Result<CandidateDir, DataDirError> {
        create_directory(path)?;
        let mut lock = take_lock(path)?;
        write_pid(&mut lock, path)?;
        Ok(CandidateDir { path: path.to_owned(), lock })
    }

    /// The bytes that were last saved in a directory, if any.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn load(path: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
        SideFile::CANDIDATE.load(path)
    }

    /// Durably replaces the saved bytes.
    ///
    /// # Errors
    /// The write failed. Either the old or the new bytes are saved.
    pub fn save(&self, bytes: &[u8]) -> Result<(), DataDirError> {
        SideFile::CANDIDATE.save(&self.path, bytes)
    }

    /// Gives the directory its store id and UUID, and unlocks it. The saved bytes stay.
    ///
    /// # Errors
    /// See [`DataDir::open`].
    pub fn assign(self, store_id: u32, store_uuid: Uuid) -> Result<(), DataDirError> {
        let path = self.path.clone();
        drop(self);
        DataDir::open_as(&path, store_id, store_uuid).map(drop)
    }

    /// Removes the saved bytes of a directory, if any.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn clear(path: &Path) -> Result<(), DataDirError> {
        let file = SideFile::CANDIDATE.path(path);
        match fs::remove_file(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(io_error("remove", &file)),
        }
    }
}

impl Drop for CandidateDir {
    /// Clears the pid, as [`DataDir`] does.
    fn drop(&mut self) {
        let _ = self.lock.set_len(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_keeps_its_bytes_and_uuid_until_it_has_an_id() {
        let root = tempfile::tempdir().unwrap();
        let (path, uuid) = (root.path().join("data"), Uuid::new_v4());
        let dir = CandidateDir::open(&path).unwrap();
        assert!(matches!(CandidateDir::open(&path), Err(DataDirError::InUse { .. })));
        dir.save(b"state").unwrap();
        assert_eq!(DataDir::owner(&path).unwrap(), None);
        dir.assign(7, uuid).unwrap();
        assert_eq!(DataDir::owner(&path).unwrap(), Some(7));
        assert_eq!(DataDir::open(&path, 7).unwrap().identity().store_uuid, uuid);
        assert_eq!(CandidateDir::load(&path).unwrap().unwrap(), b"state");

        fs::write(path.join("CANDIDATE"), b"other bytes and hash").unwrap();
        assert!(CandidateDir::load(&path).unwrap_err().to_string().contains("corrupt"));
        CandidateDir::clear(&path).unwrap();
        assert_eq!(CandidateDir::load(&path).unwrap(), None);
    }
}
