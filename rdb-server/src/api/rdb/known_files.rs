//! Tells a store's own RDB file from one that was put there to be restored.
//!
//! The data directory lists the files that the store has loaded or written. A copy that is put back has the same bytes, so the
//! list also has each file's inode and times. Those mean nothing once the data directory has been copied itself, and then only the
//! bytes count. So do they for an *expected* file: one that a client is fetching, or that has every write of a stopped store.

use super::write_list;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const KNOWN_FILES: &str = "known-rdb-files";
const EXPECTED_FILE: &str = "expected-rdb-file";
/// A file of the data directory that the store does not change.
const WITNESS: &str = "STORE";

/// How a file relates to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Own,
    /// Its own by inode and modification time. It has been put back with those, or its attributes have changed.
    Touched,
    /// A copy of the store's own.
    PutBack,
    Foreign,
}

/// The size and the checksum, as a line.
pub(super) fn fingerprint(path: &Path) -> io::Result<String> {
    fingerprint_of(&std::fs::File::open(path)?)
}

/// Leaves the file at its start.
pub(super) fn fingerprint_of(mut file: &std::fs::File) -> io::Result<String> {
    let (size, mut checksum) = (file.metadata()?.len(), Vec::new());
    file.seek(SeekFrom::Start(size.saturating_sub(8)))?;
    file.take(8).read_to_end(&mut checksum)?;
    file.rewind()?;
    Ok(format!("{size} {checksum:02x?}\n"))
}

/// Two lines: one that a copy changes, and one that any change of the inode does.
fn identity(path: &Path) -> io::Result<[String; 2]> {
    let it = path.metadata()?;
    let born = it.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    Ok([
        format!("file {} {}.{} {born:?}\n", it.ino(), it.mtime(), it.mtime_nsec()),
        format!("change {} {}.{}\n", it.ino(), it.ctime(), it.ctime_nsec()),
    ])
}

/// Records the files between which a rename is about to choose.
pub(super) fn note_candidates(data_dir: &Path, paths: [&Path; 2]) -> io::Result<()> {
    let text = String::from_iter(paths.into_iter().filter_map(|it| fingerprint(it).ok()));
    write_list(&data_dir.join(KNOWN_FILES), &text)
}

/// Records the store's own file.
pub(super) fn note_file(data_dir: &Path, path: &Path) -> io::Result<()> {
    let lines = [identity(&data_dir.join(WITNESS))?, identity(path)?].concat().concat();
    write_list(&data_dir.join(KNOWN_FILES), &(fingerprint(path)? + &lines))
}

/// Takes any file with this fingerprint for the store's own, until [`settle`] ends that.
pub(super) fn expect(data_dir: &Path, fingerprint: &str) -> io::Result<()> {
    write_list(&data_dir.join(EXPECTED_FILE), fingerprint)
}

fn is_expected(data_dir: &Path, path: &Path) -> bool {
    let expected = std::fs::read_to_string(data_dir.join(EXPECTED_FILE));
    expected.is_ok_and(|expected| fingerprint(path).is_ok_and(|it| it == expected))
}

/// Stops expecting a file, and records the present one if it is the store's own.
pub(super) fn settle(data_dir: &Path, path: &Path) -> io::Result<()> {
    if origin(data_dir, path) == Some(Origin::Own) {
        note_file(data_dir, path)?;
    }
    match std::fs::remove_file(data_dir.join(EXPECTED_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// `None` if the file cannot be read.
pub(super) fn origin(data_dir: &Path, path: &Path) -> Option<Origin> {
    let listed = std::fs::read_to_string(data_dir.join(KNOWN_FILES)).unwrap_or_default();
    let has = |line: String| listed.split_inclusive('\n').any(|it| it == line);
    let directory = identity(&data_dir.join(WITNESS)).map(|it| it.map(has)).unwrap_or_default();
    Some(match (has(fingerprint(path).ok()?), directory, identity(path).ok()?.map(has)) {
        _ if is_expected(data_dir, path) => Origin::Own,
        (false, ..) => Origin::Foreign,
        (_, [true, _], [false, _]) => Origin::PutBack,
        (_, [true, true], [_, false]) => Origin::Touched,
        _ => Origin::Own,
    })
}
