//! The file operations of the journal, and their implementation on a directory.
//!
//! A segment is named by the number of its first record.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use crate::{IoWatch, StorageError};

const SUFFIX: &str = ".journal";
/// A segment that is still being allocated.
const NEW_FILE: &str = "JOURNAL.new";
/// Names the file of the [watermark](super::watermark) in place of a segment. Records are numbered from 1.
pub(super) const WATERMARK: u64 = 0;
const WATERMARK_FILE: &str = "SYNCED";
/// The watermark can be written while a segment is allocated, so it has its own temporary file.
const NEW_WATERMARK_FILE: &str = "SYNCED.new";

/// The segments of one journal. Only `create`, `replace`, `rename` and `write_at` return [`StorageError::NoSpace`].
pub(crate) trait Files: Send + Sync {
    /// The segments, in ascending order.
    fn list(&self) -> Result<Vec<u64>, StorageError>;
    fn exists(&self, segment: u64) -> Result<bool, StorageError>;
    fn read(&self, segment: u64) -> Result<Vec<u8>, StorageError>;
    fn open(&self, segment: u64) -> Result<Arc<dyn SegmentFile>, StorageError>;
    /// Atomically creates or replaces a segment with `bytes` allocated zeros.
    fn create(&self, segment: u64, bytes: usize) -> Result<(), StorageError>;
    /// Like [`Files::create`], with these contents.
    fn replace(&self, segment: u64, contents: &[u8]) -> Result<(), StorageError>;
    fn rename(&self, from: u64, to: u64) -> Result<(), StorageError>;
    fn remove(&self, segment: u64) -> Result<(), StorageError>;
    /// Makes earlier creations, renames and removals durable.
    fn sync_names(&self) -> Result<(), StorageError>;
    /// The segment's path, for error messages.
    fn describe(&self, segment: u64) -> String;
}

/// An open segment. A power loss may keep any subset of the sectors written since the last sync.
pub(crate) trait SegmentFile: Send + Sync {
    fn write_at(&self, offset: usize, bytes: &[u8]) -> Result<(), StorageError>;
    fn sync(&self) -> Result<(), StorageError>;
}

/// Segments in a directory, which may hold other files too.
pub(crate) struct Directory(pub(crate) PathBuf, pub(crate) Arc<IoWatch>);

impl Directory {
    fn path(&self, segment: u64) -> PathBuf {
        match segment {
            WATERMARK => self.0.join(WATERMARK_FILE),
            _ => self.0.join(format!("{segment:020}{SUFFIX}")),
        }
    }

    /// Fills and syncs a temporary file, and renames it to `segment`.
    fn install(
        &self,
        segment: u64,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<(), StorageError> {
        let _in_flight = self.1.begin();
        let new = self.0.join(if segment == WATERMARK { NEW_WATERMARK_FILE } else { NEW_FILE });
        let installed = File::create(&new).and_then(|mut file| {
            fill(&mut file)?;
            file.sync_all()?;
            fs::rename(&new, self.path(segment))
        });
        installed.map_err(|error| {
            // A file that remains only takes space, until the next attempt replaces it.
            let _ = fs::remove_file(&new);
            StorageError::from_io("extending the journal", &new, &error)
        })
    }
}

/// An error that must not be retried, even if the disk is full.
fn fatal(doing: &'static str, path: &Path, error: &io::Error) -> StorageError {
    StorageError::Io { doing, detail: format!("{}: {error}", path.display()).into() }
}

fn allocate(file: &mut File, bytes: u64) -> io::Result<()> {
    match fallocate(&*file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) => Ok(()),
        Err(Errno::NOSPC) => Err(Errno::NOSPC.into()),
        // Some file systems cannot preallocate.
        Err(_) => io::copy(&mut io::repeat(0).take(bytes), file).map(drop),
    }
}

impl Files for Directory {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        let failed = |error: io::Error| fatal("listing the journal", &self.0, &error);
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.0).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
            segments.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    fn exists(&self, segment: u64) -> Result<bool, StorageError> {
        let path = self.path(segment);
        path.try_exists().map_err(|error| fatal("reading the journal", &path, &error))
    }

    fn read(&self, segment: u64) -> Result<Vec<u8>, StorageError> {
        let path = self.path(segment);
        fs::read(&path).map_err(|error| fatal("reading the journal", &path, &error))
    }

    fn open(&self, segment: u64) -> Result<Arc<dyn SegmentFile>, StorageError> {
        let path = self.path(segment);
        match File::options().write(true).open(&path) {
            Ok(file) => Ok(Arc::new(OpenFile { file, path, io: self.1.clone() })),
            Err(error) => Err(fatal("opening the journal", &path, &error)),
        }
    }

    fn create(&self, segment: u64, bytes: usize) -> Result<(), StorageError> {
        self.install(segment, |file| allocate(file, bytes as u64))
    }

    fn replace(&self, segment: u64, contents: &[u8]) -> Result<(), StorageError> {
        self.install(segment, |file| file.write_all(contents))
    }

    fn rename(&self, from: u64, to: u64) -> Result<(), StorageError> {
        let _in_flight = self.1.begin();
        let from = self.path(from);
        fs::rename(&from, self.path(to))
            .map_err(|error| StorageError::from_io("extending the journal", &from, &error))
    }

    fn remove(&self, segment: u64) -> Result<(), StorageError> {
        let path = self.path(segment);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(fatal("truncating the journal", &path, &error))
            }
            _ => Ok(()),
        }
    }

    fn sync_names(&self) -> Result<(), StorageError> {
        let _in_flight = self.1.begin();
        let synced = File::open(&self.0).and_then(|directory| directory.sync_all());
        synced.map_err(|error| fatal("syncing the journal", &self.0, &error))
    }

    fn describe(&self, segment: u64) -> String {
        self.path(segment).display().to_string()
    }
}

struct OpenFile {
    file: File,
    path: PathBuf,
    io: Arc<IoWatch>,
}

impl SegmentFile for OpenFile {
    fn write_at(&self, offset: usize, bytes: &[u8]) -> Result<(), StorageError> {
        let _in_flight = self.io.begin();
        let written = self.file.write_all_at(bytes, offset as u64);
        written.map_err(|error| StorageError::from_io("writing the journal", &self.path, &error))
    }

    fn sync(&self) -> Result<(), StorageError> {
        let _in_flight = self.io.begin();
        self.file.sync_data().map_err(|error| fatal("syncing the journal", &self.path, &error))
    }
}
