//! Reads the files that configure the process: its configuration, users, passwords and root token.
//!
//! Each is read several times: at the start, at every reload, and after the process has replaced itself. A pipe is empty
//! the second time, which would look like a configuration without a password.
//!
//! Invariants:
//! - A stream is read once, and later reads return the same bytes.
//! - An empty stream is an error, because its writer has failed or another reader has drained it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const MAX_BYTES: u64 = 4 << 20;

/// The streams that this process has read, or has inherited from the one that it replaced.
pub static STREAMS: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Whether a second read could find nothing.
pub(crate) fn is_stream(path: &Path) -> bool {
    let is_descriptor =
        ["/dev/stdin", "/dev/fd", "/proc/self/fd"].iter().any(|it| path.starts_with(it));
    let is_special = || path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir());
    path != "/dev/null" && (is_descriptor || is_special())
}

/// Reads a file or a stream.
///
/// # Errors
/// It cannot be read, has more than 4 MiB, or is an empty stream.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut streams = STREAMS.lock();
    let bytes = match streams.get(path) {
        Some(bytes) => bytes.clone(),
        None if is_stream(path) => {
            streams.entry(path.to_owned()).or_insert(read_whole(path)?).clone()
        }
        None => return read_whole(path),
    };
    match bytes.is_empty() {
        true => {
            Err(io::Error::other("it is a pipe or standard input, and nothing came through it"))
        }
        false => Ok(bytes),
    }
}

fn read_whole(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 {
        ..=MAX_BYTES => Ok(bytes),
        _ => Err(io::Error::other("it is larger than 4 MiB")),
    }
}

/// The trimmed lines that are neither empty nor comments, with their numbers.
///
/// A lone carriage return ends a line too. Otherwise a comment would hide the lines that an old editor has put after it.
pub(crate) fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let lines = text.split(|it| *it == b'\n').map(|it| it.strip_suffix(b"\r").unwrap_or(it));
    let lines = lines.flat_map(|line| line.split(|it| *it == b'\r')).map(<[u8]>::trim_ascii);
    (1..).zip(lines).filter(|(_, line)| line.first().is_some_and(|it| *it != b'#'))
}
