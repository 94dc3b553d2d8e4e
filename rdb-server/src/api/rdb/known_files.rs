//! Tells a store's own RDB file from one that was put there to be restored.
//!
//! The data directory lists the files that the store has loaded or written. A copy that is put back has the same bytes, so the
//! list also has each file's inode and times. Those mean nothing once the data directory has been copied itself, and then only the
//! bytes count. So do they for an *expected* file: one that a connected client is fetching, or that has every write of a stopped store.

use super::{sync_directory_of, write_list};
use parking_lot::Mutex;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const KNOWN_FILES: &str = "known-rdb-files";
const EXPECTED_FILES: &str = "expected-rdb-files";
/// A file of the data directory that the store does not change.
const WITNESS: &str = "STORE";
const MARK_BYTES: usize = 40;

/// Held while a running store changes the lists.
static LISTS: Mutex<()> = Mutex::new(());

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

/// Leaves the file at its start. The end mark of a download, which redis-cli leaves in a pipe, does not count.
pub(super) fn fingerprint_of(mut file: &std::fs::File) -> io::Result<String> {
    let (mut size, mut tail) = (file.metadata()?.len(), Vec::new());
    file.seek(SeekFrom::Start(size.saturating_sub(8 + MARK_BYTES as u64)))?;
    file.take(8 + MARK_BYTES as u64).read_to_end(&mut tail)?;
    file.rewind()?;
    if tail.last_chunk::<MARK_BYTES>().is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit)) {
        tail.truncate(tail.len() - MARK_BYTES);
        size -= MARK_BYTES as u64;
    }
    Ok(format!("{size} {:02x?}\n", &tail[tail.len().saturating_sub(8)..]))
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

/// Renames a complete file to the store's own. Both are known until that is durable.
pub(super) fn replace(data_dir: &Path, partial: &Path, path: &Path) -> io::Result<()> {
    let _lists = LISTS.lock();
    let text = String::from_iter([path, partial].into_iter().filter_map(|it| fingerprint(it).ok()));
    write_list(&data_dir.join(KNOWN_FILES), &text)?;
    std::fs::rename(partial, path)?;
    sync_directory_of(path)?;
    note_file(data_dir, path)
}

/// Records the store's own file.
pub(super) fn note_file(data_dir: &Path, path: &Path) -> io::Result<()> {
    let lines = [identity(&data_dir.join(WITNESS))?, identity(path)?].concat().concat();
    write_list(&data_dir.join(KNOWN_FILES), &(fingerprint(path)? + &lines))
}

fn lines(data_dir: &Path, list: &str) -> Vec<String> {
    let text = std::fs::read_to_string(data_dir.join(list)).unwrap_or_default();
    text.split_inclusive('\n').map(str::to_owned).collect()
}

/// Takes any file with this fingerprint for the store's own, until [`settle`] ends that.
pub(super) fn expect(data_dir: &Path, fingerprint: &str) -> io::Result<()> {
    let _lists = LISTS.lock();
    let expected = lines(data_dir, EXPECTED_FILES).concat() + fingerprint;
    write_list(&data_dir.join(EXPECTED_FILES), &expected)
}

/// Stops expecting one file, or all. It first records the present one, if that is the store's own.
pub(super) fn settle(data_dir: &Path, path: &Path, only: Option<&str>) -> io::Result<()> {
    let _lists = LISTS.lock();
    if origin(data_dir, path) == Some(Origin::Own) {
        note_file(data_dir, path)?;
    }
    let mut expected = lines(data_dir, EXPECTED_FILES);
    match expected.iter().position(|it| only.is_none_or(|only| it == only)) {
        None => return Ok(()),
        Some(at) if only.is_some() => drop(expected.remove(at)),
        Some(_) => expected.clear(),
    }
    write_list(&data_dir.join(EXPECTED_FILES), &expected.concat())
}

/// `None` if the file cannot be read.
pub(super) fn origin(data_dir: &Path, path: &Path) -> Option<Origin> {
    let (listed, fingerprint) = (lines(data_dir, KNOWN_FILES), fingerprint(path).ok()?);
    if lines(data_dir, EXPECTED_FILES).contains(&fingerprint) {
        return Some(Origin::Own);
    }
    let has = |line: String| listed.contains(&line);
    let directory = identity(&data_dir.join(WITNESS)).map(|it| it.map(has)).unwrap_or_default();
    Some(match (has(fingerprint), directory, identity(path).ok()?.map(has)) {
        (false, ..) => Origin::Foreign,
        (_, [true, _], [false, _]) => Origin::PutBack,
        (_, [true, true], [_, false]) => Origin::Touched,
        _ => Origin::Own,
    })
}
