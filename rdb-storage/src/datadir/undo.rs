//! Keeps a checkpoint of a data directory from before a recovery, and goes back to it.
//!
//! `before-recovery-N` and `undone-N` are complete data directories. A checkpoint shares RocksDB's immutable files with the
//! database through hard links.
//!
//! # Invariants
//!
//! - Each gets its name only once it is complete and synced.
//! - Undoing deletes no data, and can be repeated after a crash at any step.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::{DB_DIRECTORY, DataDir, DataDirError, STORE_FILE, io_error, sync_directory, take_lock};

const CHECKPOINT: &str = "before-recovery-";
const STAGED: &str = "before-recovery.tmp";
const RESTORING: &str = "restored.tmp";
const UNDONE: &str = "undone-";
const UNDOING: &str = "undone.tmp";

/// The entries that a recovery changes.
pub(super) const ENTRIES: [&str; 3] = ["snapshots", DB_DIRECTORY, STORE_FILE];

impl DataDir {
    /// Prepares a checkpoint. The database must be closed.
    ///
    /// # Errors
    /// The disk is full, or has no hard links. Nothing is left behind.
    pub fn stage_checkpoint(&self) -> Result<(), DataDirError> {
        self.discard_staged_checkpoint();
        let staged = self.path.join(STAGED);
        let entries = ENTRIES.iter().map(|name| self.path.join(name)).filter(|it| it.exists());
        let copied = copy_into(&staged, entries.collect()).map_err(io_error("create", &staged));
        copied.inspect_err(|_| self.discard_staged_checkpoint())
    }

    /// Keeps the prepared checkpoint, if there is one.
    ///
    /// # Errors
    /// It cannot be renamed.
    pub fn keep_staged_checkpoint(&self) -> Result<(), DataDirError> {
        move_if_present(&self.path.join(STAGED), &next(&self.path, CHECKPOINT))
    }

    /// Removes the prepared checkpoint, if there is one.
    pub fn discard_staged_checkpoint(&self) {
        // What remains makes the next attempt to stage fail.
        let _ = fs::remove_dir_all(self.path.join(STAGED));
    }

    /// The checkpoint from before the last recovery of the directory at `path`.
    pub fn last_checkpoint(path: &Path) -> Option<PathBuf> {
        Some(path.join(format!("{CHECKPOINT}{}", last_number(path, CHECKPOINT)?)))
    }

    /// Deletes the checkpoints of the directory at `path`, whose lock the caller holds.
    ///
    /// # Errors
    /// One cannot be removed.
    pub fn delete_checkpoints(path: &Path) -> Result<(), DataDirError> {
        while let Some(checkpoint) = DataDir::last_checkpoint(path) {
            let staged = path.join(STAGED);
            move_if_present(&checkpoint, &staged)?;
            fs::remove_dir_all(&staged).map_err(io_error("remove", &staged))?;
        }
        Ok(())
    }

    /// Whether [`DataDir::undo`] was interrupted.
    pub fn is_undoing(path: &Path) -> bool {
        [RESTORING, UNDOING].iter().any(|name| path.join(name).exists())
    }

    /// Goes back to the last checkpoint. Returns the directory that holds the replaced state.
    ///
    /// # Errors
    /// The directory is in use or has no checkpoint, or a file cannot be moved.
    pub fn undo(path: &Path) -> Result<PathBuf, DataDirError> {
        let (_lock, undoing) = (take_lock(path)?, path.join(UNDOING));
        let (restored, undone) = (path.join(RESTORING), next(path, UNDONE));
        if !DataDir::is_undoing(path) {
            let missing = || io_error("find a checkpoint in", path)(io::ErrorKind::NotFound.into());
            move_if_present(&DataDir::last_checkpoint(path).ok_or_else(missing)?, &restored)?;
        }
        fs::create_dir_all(&undoing).map_err(io_error("create", &undoing))?;
        for name in ENTRIES.iter().filter(|name| restored.join(name).exists()) {
            move_if_present(&path.join(name), &undoing.join(name))?;
            move_if_present(&restored.join(name), &path.join(name))?;
        }
        if restored.exists() {
            fs::remove_dir_all(&restored).map_err(io_error("remove", &restored))?;
        }
        move_if_present(&undoing, &undone)?;
        Ok(undone)
    }
}

fn last_number(path: &Path, prefix: &str) -> Option<u32> {
    let entries = fs::read_dir(path).ok()?.flatten();
    entries.filter_map(|it| it.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()).max()
}

fn next(path: &Path, prefix: &str) -> PathBuf {
    path.join(format!("{prefix}{}", u64::from(last_number(path, prefix).unwrap_or(0)) + 1))
}

pub(super) fn move_if_present(from: &Path, to: &Path) -> Result<(), DataDirError> {
    if !from.exists() {
        return Ok(());
    }
    fs::rename(from, to).map_err(io_error("move", from))?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}

fn copy_into(directory: &Path, entries: Vec<PathBuf>) -> io::Result<()> {
    fs::create_dir(directory)?;
    for from in entries.iter().filter(|it| !it.ends_with("RESERVE")) {
        let to = directory.join(from.file_name().unwrap_or_default());
        if from.is_dir() {
            copy_into(
                &to,
                fs::read_dir(from)?.map(|it| Ok(it?.path())).collect::<io::Result<_>>()?,
            )?;
        } else if from.extension().is_some_and(|it| it == "sst" || it == "blob") {
            fs::hard_link(from, to)?;
        } else {
            fs::copy(from, &to)?;
            File::open(to)?.sync_all()?;
        }
    }
    File::open(directory)?.sync_all()
}
