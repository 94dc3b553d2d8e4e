//! Small files beside the database. Each holds the caller's bytes, followed by their xxh3 hash (8 bytes, big endian), and is
//! replaced atomically.

use super::{DataDirError, NEW_STORE_FILE, io_error, replace_file};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// A file of a data directory. Only the holder of the directory's lock may write it.
#[derive(Clone, Copy, Debug)]
pub struct SideFile {
    pub(super) name: &'static str,
    temporary: &'static str,
}

impl SideFile {
    pub(super) const CANDIDATE: SideFile =
        SideFile { name: "CANDIDATE", temporary: NEW_STORE_FILE };
    /// The former ids of a store that has rebuilt itself.
    pub const REBUILT: SideFile = SideFile { name: "REBUILT", temporary: NEW_STORE_FILE };
    /// What a rebuild needs to know if the database becomes unreadable.
    pub const INVENTORY: SideFile =
        SideFile { name: "db/INVENTORY", temporary: "db/INVENTORY.new" };
    /// The corruption that the store has found.
    pub const CORRUPT: SideFile = SideFile { name: "db/CORRUPT", temporary: "db/CORRUPT.new" };

    /// The file's path in a data directory.
    pub fn path(self, data_dir: &Path) -> PathBuf {
        data_dir.join(self.name)
    }

    /// The bytes that were last saved, if any.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn load(self, data_dir: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
        let file = self.path(data_dir);
        let contents = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(io_error("read", &file))?,
        };
        match contents.split_last_chunk() {
            Some((bytes, hash)) if xxh3_64(bytes).to_be_bytes() == *hash => {
                Ok(Some(bytes.to_vec()))
            }
            _ => Err(io_error("use", &file)(io::Error::other("it is corrupt; remove it"))),
        }
    }

    /// Durably replaces the saved bytes.
    ///
    /// # Errors
    /// The write failed. Either the old or the new bytes are saved.
    pub fn save(self, data_dir: &Path, bytes: &[u8]) -> Result<(), DataDirError> {
        let contents = [bytes, &xxh3_64(bytes).to_be_bytes()].concat();
        replace_file(&data_dir.join(self.temporary), &self.path(data_dir), &contents)
    }
}
