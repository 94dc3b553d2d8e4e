//! File names and fragment headers of RocksDB's write-ahead log.
//!
//! Shared by [`wal_check`](super::wal_check) and [`wal_predecessor`](super::wal_predecessor).
//!
//! ```text
//! block of 32 KiB   [crc 4][length 2][type 1][payload]  [crc][length][type][payload] ...
//! ```

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use crate::StorageError;

/// A record that would cross a block boundary is split into fragments.
pub(super) const BLOCK_BYTES: usize = 32 << 10;
/// Checksum, length, type.
pub(super) const HEADER_BYTES: usize = 7;

/// The log files, oldest first.
pub(super) fn log_files(path: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let failed = |error: io::Error| StorageError::from_io("listing the log files", path, &error);
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let file = entry.map_err(failed)?.path();
        // RocksDB ignores other names, such as `notes.log`.
        let is_log = file.extension().is_some_and(|extension| extension == "log");
        if is_log && log_number(&file).is_some() {
            files.push(file);
        }
    }
    // Names are padded to six digits only, so 1000000.log sorts before 999999.log as text.
    files.sort_by_key(|file| log_number(file));
    Ok(files)
}

/// `000004.log` is 4.
pub(super) fn log_number(file: &Path) -> Option<u64> {
    file.file_stem()?.to_str()?.parse().ok()
}

/// Reads until the buffer is full or the file ends.
pub(super) fn read_full(file: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// The header of a fragment.
pub(super) struct Header {
    checksum: u32,
    /// The payload length, in bytes.
    pub(super) length: usize,
    pub(super) kind: u8,
}

impl Header {
    /// Returns `None` if `bytes` is shorter than a header.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let &[c0, c1, c2, c3, l0, l1, kind] = bytes.first_chunk::<HEADER_BYTES>()?;
        Some(Self {
            checksum: u32::from_le_bytes([c0, c1, c2, c3]),
            length: usize::from(u16::from_le_bytes([l0, l1])),
            kind,
        })
    }

    /// Whether the type is full, first, middle, last, compression, timestamp size or predecessor.
    pub(super) fn is_plain(&self) -> bool {
        matches!(self.kind, 1..=4 | 9 | 10 | 130)
    }

    /// Whether the type belongs to recycled log files, which FlareDB does not use.
    pub(super) fn is_recycled(&self) -> bool {
        matches!(self.kind, 5..=8 | 11 | 131)
    }

    /// Whether the checksum matches `checked`, the type and payload. RocksDB masks the CRC with a rotation and an
    /// offset, because payloads may contain CRCs themselves.
    pub(super) fn matches(&self, checked: &[u8]) -> bool {
        crc32c(checked).rotate_right(15).wrapping_add(0xa282_ead8) == self.checksum
    }
}

/// Bytewise CRC-32C (Castagnoli). It runs on the block after a suspect header, and on whole files only after RocksDB
/// has rejected them, so a faster version is not worth a dependency.
fn crc32c(bytes: &[u8]) -> u32 {
    const TABLE: [u32; 256] = {
        let mut table = [0; 256];
        let mut index = 0;
        while index < 256 {
            let mut value = index as u32;
            let mut bit = 0;
            while bit < 8 {
                value = (value >> 1) ^ (0x82f6_3b78 * (value & 1));
                bit += 1;
            }
            table[index] = value;
            index += 1;
        }
        table
    };
    !bytes.iter().fold(!0, |crc, byte| TABLE[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

/// A fragment as RocksDB writes it.
#[cfg(test)]
pub(super) fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut checked = vec![kind];
    checked.extend(payload);
    let checksum = crc32c(&checked).rotate_right(15).wrapping_add(0xa282_ead8);
    let mut bytes = checksum.to_le_bytes().to_vec();
    bytes.extend((payload.len() as u16).to_le_bytes());
    bytes.extend(checked);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_files_are_ordered_by_number() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["1000002.log", "999999.log", "000004.log", "notes.log"] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let files = log_files(directory.path()).unwrap();
        let numbers: Vec<_> = files.iter().map(|file| log_number(file)).collect();
        assert_eq!(numbers, [4, 999_999, 1_000_002].map(Some));
    }

    #[test]
    fn crc32c_has_its_check_value() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }
}
