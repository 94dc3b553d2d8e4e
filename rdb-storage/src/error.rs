//! The error type of engines and the committer, and the classification of RocksDB errors.
//!
//! Errors are cloneable because a failed write is reported to every submitter in its group.

use std::{path::Path, sync::Arc};

use thiserror::Error;

/// Why a read, write or sync failed.
#[derive(Clone, Debug, Error)]
pub enum StorageError {
    /// The disk or a quota is full. The write had no effect and will not appear after a restart. Reads still work.
    #[error("the disk is full while {doing}: {detail}; free space on it or delete data")]
    NoSpace {
        /// The operation that failed.
        doing: &'static str,
        /// The file and the system's message.
        detail: Arc<str>,
    },
    /// The data on disk is corrupt.
    #[error(
        "stored data is corrupt ({at}): {detail}; rdb-server rebuilds such a store from the other \
         replicas. If that is off or the store is embedded, replace it. \
         Never start it from an older copy, which would lack acknowledged writes. \
         The other stores keep serving as long as they form a majority. If no other store \
         has the data, keep the directory and restore a backup"
    )]
    Corruption {
        /// The directory or file, with the offset where it is known.
        at: Arc<str>,
        /// A description of the corruption.
        detail: Arc<str>,
    },
    /// The database is already open elsewhere.
    #[error("{at} is open in another process; stop that one first ({detail})")]
    Locked {
        /// The directory.
        at: Arc<str>,
        /// The lock error's message.
        detail: Arc<str>,
    },
    /// An I/O operation failed. After a failed sync, writes since the last successful one may be lost, so the process
    /// must exit.
    #[error("I/O error while {doing}: {detail}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file and the system's message.
        detail: Arc<str>,
    },
    /// The committer was shut down: the batch was not written.
    #[error("the store is shutting down; the batch was not written")]
    Closed,
    /// Any other failure of the engine or a committer thread.
    #[error("storage failed while {doing}: {detail}")]
    Internal {
        /// The operation that failed.
        doing: &'static str,
        /// The original error message.
        detail: Arc<str>,
    },
}

impl StorageError {
    /// Whether the disk is full, which is the only write error that is not fatal.
    pub fn is_no_space(&self) -> bool {
        matches!(self, StorageError::NoSpace { .. })
    }

    /// Whether stored data is corrupt.
    pub fn is_corruption(&self) -> bool {
        matches!(self, StorageError::Corruption { .. })
    }

    /// Creates a corruption error from its location and description.
    pub fn corruption(at: impl std::fmt::Display, detail: impl Into<Arc<str>>) -> Self {
        StorageError::Corruption { at: at.to_string().into(), detail: detail.into() }
    }

    pub(crate) fn from_io(doing: &'static str, path: &Path, error: &std::io::Error) -> Self {
        let detail: Arc<str> = format!("{}: {error}", path.display()).into();
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                StorageError::NoSpace { doing, detail }
            }
            _ => StorageError::Io { doing, detail },
        }
    }

    /// Classifies a RocksDB error by its message, because the C API returns neither the subcode nor `errno`. `at` is
    /// the database's directory.
    pub(crate) fn from_rocks(doing: &'static str, at: &Path, error: &rocksdb::Error) -> Self {
        Self::from_rocks_text(doing, at, error.kind(), error.as_ref())
    }

    /// Whether a read found corrupt data, or failed with a [disk error](Self::is_disk_error).
    pub fn is_bad_read(&self) -> bool {
        self.is_corruption() || self.is_disk_error()
    }

    /// Whether the disk returned `EIO`, which may pass. RocksDB reports that only as text, and embedding programs can
    /// match on this enum, so it cannot gain a field for it.
    pub fn is_disk_error(&self) -> bool {
        matches!(self, StorageError::Io { detail, .. } if detail.contains("Input/output error"))
    }

    fn from_rocks_text(
        doing: &'static str,
        at: &Path,
        kind: rocksdb::ErrorKind,
        text: &str,
    ) -> Self {
        use rocksdb::ErrorKind;
        let detail: Arc<str> = text.into();
        match kind {
            // RocksDB prints the status subcode directly after the code.
            ErrorKind::IOError if text.starts_with("IO error: No space left on device") => {
                StorageError::NoSpace { doing, detail }
            }
            // `EDQUOT` has no subcode, and each C library words it differently.
            ErrorKind::IOError if text.to_lowercase().ends_with("quota exceeded") => {
                StorageError::NoSpace { doing, detail }
            }
            // `LockFile` of RocksDB's file system names the file that it could not lock.
            ErrorKind::IOError if text.contains("lock") && text.contains("LOCK") => {
                StorageError::Locked { at: at.display().to_string().into(), detail }
            }
            ErrorKind::IOError => StorageError::Io { doing, detail },
            ErrorKind::Corruption => StorageError::corruption(at.display(), detail),
            ErrorKind::ShutdownInProgress => StorageError::Closed,
            _ => StorageError::Internal { doing, detail },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::ErrorKind;

    #[test]
    fn rocksdb_messages_are_classified() {
        let at = Path::new("/data/db");
        let kind = |kind, text| match StorageError::from_rocks_text("writing", at, kind, text) {
            StorageError::NoSpace { .. } => "no space",
            StorageError::Corruption { .. } => "corruption",
            StorageError::Locked { .. } => "locked",
            StorageError::Io { .. } => "io",
            StorageError::Closed => "closed",
            StorageError::Internal { .. } => "internal",
        };
        assert_eq!(
            kind(
                ErrorKind::IOError,
                "IO error: No space left on device: While appending to file: /data/db/000004.log: No space left on device"
            ),
            "no space"
        );
        assert_eq!(
            kind(
                ErrorKind::IOError,
                "IO error: While lock file: /data/db/LOCK: Resource temporarily unavailable"
            ),
            "locked"
        );
        assert_eq!(
            kind(
                ErrorKind::IOError,
                "IO error: lock hold by current process, acquire time 1: /data/db/LOCK: No locks available"
            ),
            "locked"
        );
        assert_eq!(
            kind(
                ErrorKind::IOError,
                "IO error: While fdatasync: /data/db/000004.log: Input/output error"
            ),
            "io"
        );
        let quota = "IO error: While appending to file: /data/db/000009.sst: Disk quota exceeded";
        assert_eq!(kind(ErrorKind::IOError, quota), "no space");
        assert_eq!(kind(ErrorKind::Corruption, "Corruption: x"), "corruption");
        assert_eq!(kind(ErrorKind::Busy, "Resource busy: x"), "internal");
    }
}
