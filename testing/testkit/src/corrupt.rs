//! Corrupts a store's SST files in place. The store may be running.

use crate::Error;
use crate::wait::eventually;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Waits until an SST file holds `needle`, then flips one bit in every copy of it outside the Raft log.
///
/// Pass a part from the middle of a value that does not compress. A running store flushes its
/// memtables within seconds once it has written 1 MiB and is idle.
pub async fn flip_bit(data_dir: &Path, needle: &[u8]) -> Result<(), Error> {
    let probe = async || match flip_now(&data_dir.join("db"), needle) {
        Ok(true) => Ok(()),
        Ok(false) => Err("none does".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    eventually(Duration::from_secs(30), "an SST file holds the bytes", probe).await
}

fn flip_now(db: &Path, needle: &[u8]) -> io::Result<bool> {
    let mut flips = Vec::new();
    for entry in fs::read_dir(db)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "sst") {
            continue;
        }
        let bytes = fs::read(&path)?;
        // The properties name the column family. A file that is still being written has none.
        let holds = |text: &[u8]| bytes.windows(text.len()).rev().any(|it| it == text);
        if !holds(b"column.family") || holds(b"raft_log") {
            continue;
        }
        for (at, window) in bytes.windows(needle.len()).enumerate() {
            if window == needle {
                let file = fs::OpenOptions::new().write(true).open(&path)?;
                flips.push((file, at as u64, bytes[at] ^ 1));
            }
        }
    }
    for (file, at, byte) in &flips {
        file.write_all_at(&[*byte], *at)?;
    }
    Ok(!flips.is_empty())
}
