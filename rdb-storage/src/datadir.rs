//! Locks a store's data directory and verifies its identity.
//!
//! ```text
//! DIR/LOCK     locked while in use; contains the process id
//! DIR/STORE    format version, store id and UUID, cluster id (see `store_file`)
//! DIR/RESERVE  space reserved for when the disk is full (see `reserve`)
//! DIR/DRAINED  empty; tells scripts that the cluster has all the data of this removed store
//! DIR/db/      the database and its journal
//! DIR/CANDIDATE  only until the cluster has assigned a store id (see `candidate`)
//! DIR/before-recovery-N/, DIR/undone-N/  other states of the directory (see `undo`)
//! DIR/corrupt-ID/, DIR/REBUILT  the files and the ids from before a rebuild (see `corrupt`)
//! ```
//!
//! Other stores rely on the votes and log entries acknowledged under a store id. A directory that
//! was swapped, wiped or written by a newer release cannot guarantee them, so it is rejected.
//!
//! # Invariants
//!
//! - A rejected directory is not modified.
//! - `STORE` is replaced atomically: write a temporary file, sync, rename, sync the directory.
//! - The store id and UUID never change. The cluster id is set once, and changes only in a recovery.

mod candidate;
mod corrupt;
mod error;
mod migration;
mod read_only;
mod side_file;
mod store_file;
mod undo;

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions, TryLockError},
    io::{
        self,
        ErrorKind::{QuotaExceeded, StorageFull},
        Read, Seek, Write,
    },
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use uuid::Uuid;

pub use self::candidate::CandidateDir;
pub use self::error::DataDirError;
use self::error::io_error;
pub use self::read_only::ReadOnlyDatabase;
pub use self::side_file::SideFile;
use self::store_file::ParseError;
pub use self::store_file::StoreIdentity;

const LOCK_FILE: &str = "LOCK";
pub(crate) const STORE_FILE: &str = "STORE";
const NEW_STORE_FILE: &str = "STORE.new";
const DRAINED_FILE: &str = "DRAINED";
const DB_DIRECTORY: &str = "db";

/// Entries that file systems, storage appliances and deployment tools create on a new volume. A
/// trailing `*` matches any suffix.
const VOLUME_ENTRIES: &[&str] = &[
    "lost+found",
    ".snap*", // NetApp, Ceph, Btrfs, Snapper
    ".zfs",
    ".ckpt*",
    ".etc", // Dell EMC
    ".nfs*",
    ".glusterfs",
    ".trashcan",
    ".Trash*",
    ".DS_Store",
    "._*",
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".DocumentRevisions-V100",
    ".VolumeIcon.icns",
    ".metadata_never_index",
    ".gitignore",
    ".gitkeep",
    ".keep*",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    "~snapshot",
    "#snapshot",
    "#recycle",
    "@eaDir",
    "@Recycle",
    "@Recently-Snapshot",
    "$RECYCLE.BIN",
    "System Volume Information",
];

/// A locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Mutex<StoreIdentity>,
    /// The lock file, which stays locked while open.
    lock: File,
}

impl DataDir {
    /// Opens the data directory of store `store_id`, or initializes one that is empty or missing.
    ///
    /// # Errors
    /// See [`DataDirError`]. An existing directory is left unchanged.
    pub fn open(path: &Path, store_id: u32) -> Result<Self, DataDirError> {
        DataDir::open_as(path, store_id, Uuid::new_v4())
    }

    /// Like [`DataDir::open`]. A new directory gets this UUID.
    fn open_as(path: &Path, store_id: u32, store_uuid: Uuid) -> Result<Self, DataDirError> {
        // Check before creating the lock file, to leave a foreign directory unchanged. Check again under the lock,
        // because another process may have initialized it in between.
        check(path, store_id)?;
        create_directory(path)?;
        let mut lock = take_lock(path)?;
        let identity = match check(path, store_id)? {
            Some(identity) => identity,
            None => {
                // This fails on a volume that another user owns, whose mode is that user's choice.
                let _ = fs::set_permissions(path, fs::Permissions::from_mode(0o700));
                let identity = StoreIdentity {
                    store_uuid,
                    ..StoreIdentity::new(store_id, changed_unix_s(&lock))
                };
                write_store_file(path, &identity)?;
                identity
            }
        };
        if !identity.initialised {
            remove_unfinished_database(&path.join(DB_DIRECTORY))?;
        }
        write_pid(&mut lock, path)?;
        Ok(Self { path: path.to_owned(), identity: Mutex::new(identity), lock })
    }

    /// Runs the checks of [`DataDir::open`] without changing anything. Returns `None` for a
    /// directory that is missing or empty.
    ///
    /// # Errors
    /// See [`DataDirError`]. [`DataDirError::InUse`] means that all other checks passed.
    pub fn inspect(path: &Path, store_id: u32) -> Result<Option<StoreIdentity>, DataDirError> {
        let identity = check(path, store_id)?;
        let file = path.join(LOCK_FILE);
        match File::open(&file) {
            Ok(lock) => locked(lock.try_lock_shared(), &lock, path)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_error("open", &file)(error)),
        }
        Ok(identity)
    }

    /// The id of the store that owns a directory, or `None` if it is missing or empty.
    ///
    /// # Errors
    /// The directory is unreadable, corrupt or not a data directory.
    pub fn owner(path: &Path) -> Result<Option<u32>, DataDirError> {
        // No store has id 0.
        match check(path, 0) {
            Err(DataDirError::OtherStore { found, .. }) => Ok(Some(found)),
            checked => checked.map(|_| None),
        }
    }

    /// Whether `path` holds data of store `store_id`, even if it is corrupt or in use.
    pub fn holds_store(path: &Path, store_id: u32) -> bool {
        match check(path, store_id) {
            Ok(identity) => identity.is_some(),
            Err(DataDirError::OtherStore { .. }) => false,
            Err(_) => {
                path.join(STORE_FILE).exists() || path.join(DB_DIRECTORY).join("CURRENT").exists()
            }
        }
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of the database.
    pub fn db_path(&self) -> PathBuf {
        self.path.join(DB_DIRECTORY)
    }

    /// The identity of the store that owns the directory.
    pub fn identity(&self) -> StoreIdentity {
        self.identity.lock().clone()
    }

    /// Durably records the store's cluster. Idempotent.
    ///
    /// # Errors
    /// [`DataDirError::OtherCluster`] if another cluster is already recorded, or the write failed. Nothing is recorded
    /// in either case.
    pub fn set_cluster_id(&self, cluster_id: Uuid) -> Result<(), DataDirError> {
        self.update(|identity| match identity.cluster_id {
            Some(found) if found != cluster_id => Err(DataDirError::OtherCluster {
                path: self.path.clone(),
                found,
                wanted: cluster_id,
            }),
            _ => {
                identity.cluster_id = Some(cluster_id);
                Ok(())
            }
        })
    }

    /// Durably moves the directory to another cluster. Only recovery does this.
    ///
    /// # Errors
    /// Writing failed; then nothing changed.
    pub fn replace_cluster_id(&self, cluster_id: Uuid) -> Result<(), DataDirError> {
        self.update(|identity| {
            identity.cluster_id = Some(cluster_id);
            Ok(())
        })
    }

    /// Durably records that the database exists. From then on, the directory is rejected without it. Call this after
    /// opening the database and before the store acknowledges anything.
    ///
    /// # Errors
    /// The write failed, and nothing was recorded.
    pub fn mark_initialised(&self) -> Result<(), DataDirError> {
        // The directory entry of `db` must be durable before STORE says that it exists.
        sync_directory(&self.path)?;
        self.update(|identity| {
            identity.initialised = true;
            Ok(())
        })
    }

    /// Creates the file that tells scripts that this directory can be deleted. The store itself never reads it.
    ///
    /// # Errors
    /// The file could not be created.
    pub fn mark_drained(&self) -> Result<(), DataDirError> {
        let file = self.path.join(DRAINED_FILE);
        File::create(&file).map_err(io_error("create", &file))?;
        sync_directory(&self.path)
    }

    fn update(
        &self,
        change: impl FnOnce(&mut StoreIdentity) -> Result<(), DataDirError>,
    ) -> Result<(), DataDirError> {
        // The lock is held during the write, because concurrent updates would lose one. Updates are rare.
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed)?;
        if changed != *identity {
            // A running store detects the removal of its directory by this file, so it must not reappear.
            let file = self.path.join(STORE_FILE);
            fs::symlink_metadata(&file).map_err(io_error("find", &file))?;
            write_store_file(&self.path, &changed)?;
            *identity = changed;
        }
        Ok(())
    }
}

/// Validates a directory without modifying it. Returns its identity, or `None` if it is uninitialized.
fn check(path: &Path, store_id: u32) -> Result<Option<StoreIdentity>, DataDirError> {
    if DataDir::is_undoing(path) {
        let why = "an undo was interrupted; run `rdb-server --recover --undo --yes` again";
        return Err(io_error("use", path)(io::Error::other(why)));
    }
    let file = path.join(STORE_FILE);
    let text = match fs::read(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            check_empty(path)?;
            return Ok(None);
        }
        Err(error) => return Err(io_error("read", &file)(error)),
    };
    let identity = StoreIdentity::parse(&text).map_err(|error| match error {
        ParseError::Older { found } => DataDirError::Older { path: path.to_owned(), found },
        ParseError::Newer { found } => DataDirError::Newer { path: path.to_owned(), found },
        ParseError::Corrupt { line, what } => DataDirError::Damaged { file, line, what },
    })?;
    if identity.store_id != store_id {
        return Err(DataDirError::OtherStore {
            path: path.to_owned(),
            found: identity.store_id,
            wanted: store_id,
        });
    }
    if identity.initialised && is_missing_or_empty(&path.join(DB_DIRECTORY))? {
        return Err(DataDirError::Wiped { path: path.to_owned(), store_id });
    }
    Ok(Some(identity))
}

/// Accepts a directory without `STORE` if it is missing, empty, a fresh file system, or left over from a crash during
/// the first start or from a rebuild.
fn check_empty(path: &Path) -> Result<(), DataDirError> {
    if SideFile::REBUILT.path(path).exists() && !path.join(DB_DIRECTORY).exists() {
        return Ok(());
    }
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error("list", path)(error)),
    };
    for entry in entries {
        let name = entry.map_err(io_error("list", path))?.file_name();
        let is_ours =
            [LOCK_FILE, NEW_STORE_FILE, SideFile::CANDIDATE.name].iter().any(|it| name == *it);
        if !is_ours && !belongs_to_volume(&name) {
            return Err(DataDirError::Foreign {
                path: path.to_owned(),
                found: name.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(())
}

/// Whether an entry is one of [`VOLUME_ENTRIES`]. A store never uses or changes those.
fn belongs_to_volume(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    VOLUME_ENTRIES.iter().any(|entry| match entry.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *entry,
    })
}

fn is_missing_or_empty(path: &Path) -> Result<bool, DataDirError> {
    match fs::read_dir(path) {
        Ok(mut entries) => {
            Ok(entries.all(|entry| entry.is_ok_and(|entry| belongs_to_volume(&entry.file_name()))))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(io_error("list", path)(error)),
    }
}

/// Removes the database of a first start that ended before [`DataDir::mark_initialised`]. A half-created database does
/// not open, and it holds no acknowledged data.
fn remove_unfinished_database(path: &Path) -> Result<(), DataDirError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", path)(error))
        }
        _ => Ok(()),
    }
}

fn create_directory(path: &Path) -> Result<(), DataDirError> {
    let new: Vec<&Path> = path.ancestors().take_while(|part| !part.exists()).collect();
    fs::create_dir_all(path).map_err(io_error("create", path))?;
    // A new directory is durable only once its parent is synced.
    for parent in new.into_iter().filter_map(Path::parent) {
        let here = parent.as_os_str().is_empty();
        sync_directory(if here { Path::new(".") } else { parent })?;
    }
    Ok(())
}

fn take_lock(path: &Path) -> Result<File, DataDirError> {
    let file = path.join(LOCK_FILE);
    let lock = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&file)
        .map_err(io_error("open", &file))?;
    locked(lock.try_lock(), &lock, path)?;
    Ok(lock)
}

/// Converts the result of an attempt to lock the directory at `path`.
fn locked(
    attempt: Result<(), TryLockError>,
    mut lock: &File,
    path: &Path,
) -> Result<(), DataDirError> {
    match attempt {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            // Best effort: the holder may not have written its pid yet.
            let _ = lock.read_to_string(&mut pid);
            let pid = match pid.trim() {
                "" => "unknown".to_owned(),
                pid => pid.to_owned(),
            };
            Err(DataDirError::InUse { path: path.to_owned(), pid })
        }
        Err(TryLockError::Error(error)) => Err(io_error("lock", &path.join(LOCK_FILE))(error)),
    }
}

/// A file's modification time. For a new file this stands in for the current time, because this crate reads no clock.
fn changed_unix_s(file: &File) -> u64 {
    file.metadata()
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
        .map_or(0, |since_1970| since_1970.as_secs())
}

impl Drop for DataDir {
    /// Clears the pid, so that a stale one cannot lead an operator to kill another process.
    fn drop(&mut self) {
        // A destructor cannot report the error.
        let _ = self.lock.set_len(0);
    }
}

/// Records the lock holder's pid. It is not synced, because a crash releases the lock.
fn write_pid(lock: &mut File, path: &Path) -> Result<(), DataDirError> {
    let written = lock
        .set_len(0)
        .and_then(|()| lock.rewind())
        .and_then(|()| writeln!(lock, "{}", std::process::id()));
    match written {
        // The pid is only informational. A store must start on a full disk, and it frees space only later.
        Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => Ok(()),
        written => written.map_err(io_error("write", &path.join(LOCK_FILE))),
    }
}

fn write_store_file(path: &Path, identity: &StoreIdentity) -> Result<(), DataDirError> {
    replace_file(&path.join(NEW_STORE_FILE), &path.join(STORE_FILE), identity.to_text().as_bytes())
}

fn replace_file(new: &Path, file: &Path, contents: &[u8]) -> Result<(), DataDirError> {
    File::create(new)
        .and_then(|mut out| {
            out.write_all(contents)?;
            out.sync_all()
        })
        .map_err(io_error("write", new))?;
    fs::rename(new, file).map_err(io_error("rename into place", file))?;
    file.parent().map_or(Ok(()), sync_directory)
}

/// A rename or a new file survives a power loss only once its directory is synced.
fn sync_directory(path: &Path) -> Result<(), DataDirError> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(io_error("sync", path))
}
