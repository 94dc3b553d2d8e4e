//! Reads and writes the messages that a store keeps outside its database, for rebuilds.

use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{KnownCorruption, Rebuilt};
use rdb_storage::{DataDirError, SideFile};
use std::path::Path;

/// Orders the writes of these files. The committer's thread writes one after a fatal error.
static WRITING: Mutex<()> = Mutex::new(());

/// The contents of a file, unless it is missing or unreadable.
pub(crate) fn load<M: Message + Default>(file: SideFile, data_dir: &Path) -> Option<M> {
    M::decode(file.load(data_dir).ok()??.as_slice()).ok()
}

pub(crate) fn known_corruption(data_dir: &Path) -> KnownCorruption {
    load(SideFile::CORRUPT, data_dir).unwrap_or_default()
}

pub(crate) fn update_corruption(
    data_dir: &Path,
    change: impl FnOnce(&mut KnownCorruption),
) -> Result<(), DataDirError> {
    let _writing = WRITING.lock();
    let mut known = known_corruption(data_dir);
    change(&mut known);
    SideFile::CORRUPT.save(data_dir, &known.encode_to_vec())
}

pub(crate) fn save(
    file: SideFile,
    data_dir: &Path,
    message: &impl Message,
) -> Result<(), DataDirError> {
    let _writing = WRITING.lock();
    file.save(data_dir, &message.encode_to_vec())
}

/// The ids that a store had before its rebuilds.
pub(crate) fn former_ids(data_dir: &Path) -> Vec<u16> {
    let rebuilt: Rebuilt = load(SideFile::REBUILT, data_dir).unwrap_or_default();
    rebuilt.former_ids.into_iter().map(|id| id as u16).collect()
}
