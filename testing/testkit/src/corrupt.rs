//! Corrupts a store's SST files in place. The store may be running.

use crate::Error;
use crate::wait::{ensure, eventually};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long the files must stay the same. On a busy machine, a store compacts up to two seconds after its flush.
const QUIET: Duration = Duration::from_secs(3);

/// Waits until an SST file holds `needle`, then flips one bit in every copy of it outside the Raft log.
///
/// Pass a part from the middle of a value that does not compress. A running store flushes its
/// memtables within seconds once it has written 1 MiB and is idle.
///
/// It also waits until the files have stopped changing, because RocksDB compacts right after a flush or a start. A
/// compaction that has read the byte writes an intact copy, and one that reads the flipped bit ends the process.
pub async fn flip_bit(data_dir: &Path, needle: &[u8]) -> Result<(), Error> {
    let (db, mut known, mut since) = (data_dir.join("db"), Vec::new(), Instant::now());
    let probe = async || {
        let files = sst_files(&db).map_err(|error| error.to_string())?;
        if files != known {
            (known, since) = (files, Instant::now());
        }
        ensure(since.elapsed() >= QUIET, "the files keep changing")?;
        ensure(flip_now(&db, &known, needle).map_err(|error| error.to_string())?, "none does")
    };
    eventually(Duration::from_secs(30), "an SST file holds the bytes", probe).await
}

fn sst_files(db: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files =
        fs::read_dir(db)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    files.sort();
    Ok(files)
}

fn flip_now(db: &Path, files: &[PathBuf], needle: &[u8]) -> io::Result<bool> {
    let mut flips = Vec::new();
    for path in files {
        let bytes = fs::read(path)?;
        // The properties name the column family. A file that is still being written has none.
        let holds = |text: &[u8]| bytes.windows(text.len()).rev().any(|it| it == text);
        if !holds(b"column.family") {
            return Ok(false);
        }
        if holds(b"raft_log") {
            continue;
        }
        for (at, window) in bytes.windows(needle.len()).enumerate() {
            if window == needle {
                let file = fs::OpenOptions::new().write(true).open(path)?;
                flips.push((file, at as u64, bytes[at] ^ 1));
            }
        }
    }
    // The search is slow, and a compaction may have begun meanwhile.
    if sst_files(db)? != files {
        return Ok(false);
    }
    for (file, at, byte) in &flips {
        file.write_all_at(&[*byte], *at)?;
    }
    Ok(!flips.is_empty())
}
