//! The reasons to reject a data directory.

use super::store_file::FORMAT_VERSION;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;
use uuid::Uuid;

/// Why a data directory was rejected. Each message is one line and includes the remedy.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "data directory {path} is in use by another process (pid {pid}); stop that process or \
         give this store a directory of its own"
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process id in the lock file, or "unknown" if the holder has not written it yet.
        pid: String,
    },
    /// The directory belongs to another store.
    #[error(
        "data directory {path} belongs to store {found}, not to store {wanted}; use the directory \
         of store {wanted}, or an empty one for a new store"
    )]
    OtherStore {
        /// The directory.
        path: PathBuf,
        /// The store that owns the directory.
        found: u32,
        /// The requested store.
        wanted: u32,
    },
    /// The directory belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster {found}, not to cluster {wanted}; a store cannot \
         change its cluster, start it with an empty directory"
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster that the directory belongs to.
        found: Uuid,
        /// The requested cluster.
        wanted: Uuid,
    },
    /// A newer release wrote the directory.
    #[error(
        "data directory {path} has format version {found}, this release knows versions up to \
         {FORMAT_VERSION}; start the newer release that wrote it"
    )]
    Newer {
        /// The directory.
        path: PathBuf,
        /// Its version.
        found: u64,
    },
    /// An older release wrote the directory, in a format that is no longer supported.
    #[error(
        "data directory {path} has format version {found}, which this release does not read (it \
         knows {FORMAT_VERSION}); start the release that wrote it, and move the data with `flaredb scan` and `put`"
    )]
    Older {
        /// The directory.
        path: PathBuf,
        /// Its version.
        found: u64,
    },
    /// The directory contains files but no `STORE` file.
    #[error(
        "{path} is not a data directory: it has no STORE file but contains {found}; give an empty \
         or new directory"
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// One of the files.
        found: String,
    },
    /// `STORE` is corrupt.
    #[error(
        "{file}, line {line}: {what}; the file was corrupted or edited: restore only this file. \
         Never replace the whole directory with an older copy"
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The line, from 1.
        line: usize,
        /// A description of the problem.
        what: String,
    },
    /// The database is missing.
    #[error(
        "data directory {path} has lost its database (db/ is missing or empty); store {store_id} \
         must not restart without its data: restore the directory that it used last (never an \
         older copy of it), or replace it with a new --store-id, --join and --replace {store_id}"
    )]
    Wiped {
        /// The directory.
        path: PathBuf,
        /// The store that owns the directory.
        store_id: u32,
    },
    /// A file system operation failed.
    #[error("cannot {doing} {path}: {source}")]
    Io {
        /// The operation.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

pub(super) fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { doing, path, source }
}
