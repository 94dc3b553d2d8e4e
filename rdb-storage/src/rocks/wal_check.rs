//! Distinguishes a torn tail of the write-ahead log from corruption before its end.
//!
//! The check is read-only and runs before RocksDB opens the files. It also locates corruption that
//! RocksDB reports without a position. See [`wal_format`](super::wal_format) for the layout.
//!
//! RocksDB rejects a record with a bad checksum, but it trusts the header before verifying it:
//!
//! ```text
//! length in the last block points past the end of the file -> treated as torn; the rest is lost
//! type and length are zero                                 -> the rest of the block is skipped
//! type is "recycled log file", which FlareDB never writes  -> treated as end of file, or RocksDB
//!                                                             loops forever
//! ```
//!
//! This module reports such a header as corruption if a valid record follows it, or if only the
//! record's length is wrong. Opening the database would then lose synced, acknowledged writes.
//!
//! # Invariants
//!
//! - A log that simply ends within a record passes, because a crash can cause that.
//! - The check makes one pass over the headers. It computes checksums only after a suspect header.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use super::wal_format::{BLOCK_BYTES, HEADER_BYTES, Header, log_files, read_full};
use crate::StorageError;

/// Checks every log file in a database's directory, and the manifest, which has the same format. A missing directory passes.
///
/// # Errors
/// [`StorageError::Corruption`] with the file and offset, or the directory cannot be read.
pub fn check_directory(path: &Path) -> Result<(), StorageError> {
    // RocksDB itself reports a manifest that is missing.
    let manifest = std::fs::read_to_string(path.join("CURRENT")).map(|name| path.join(name.trim()));
    for file in log_files(path)?.into_iter().chain(manifest.ok().filter(|it| it.is_file())) {
        if let Some(corruption) = find_corruption(&file, false)? {
            return Err(corruption.into_error(&file));
        }
    }
    Ok(())
}

/// Finds the first corrupt record in the log files, verifying checksums. Call it after RocksDB reports corruption.
/// Returns `None` if the log is intact.
///
/// # Errors
/// The directory cannot be read.
pub fn locate_corruption(path: &Path) -> Result<Option<StorageError>, StorageError> {
    for file in log_files(path)? {
        if let Some(corruption) = find_corruption(&file, true)? {
            return Ok(Some(corruption.into_error(&file)));
        }
    }
    Ok(None)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CorruptRecord {
    /// The file offset of the record's header.
    offset: u64,
    what: String,
}

impl CorruptRecord {
    fn into_error(self, file: &Path) -> StorageError {
        StorageError::corruption(
            format_args!("{} at byte {}", file.display(), self.offset),
            self.what,
        )
    }
}

/// Finds the first corrupt record in the log file at `path`. See [`scan`].
pub(super) fn find_corruption(
    path: &Path,
    checksums: bool,
) -> Result<Option<CorruptRecord>, StorageError> {
    File::open(path)
        .and_then(|mut file| scan(&mut file, checksums))
        .map_err(|error| StorageError::from_io("checking the write-ahead log", path, &error))
}

/// Finds the first corrupt record in a log file. With `checksums`, also verifies every record's checksum.
fn scan(file: &mut impl Read, checksums: bool) -> io::Result<Option<CorruptRecord>> {
    let mut block = vec![0; BLOCK_BYTES];
    let mut block_offset = 0;
    // An earlier suspect header, which is corruption if a valid record follows.
    let mut strange: Option<CorruptRecord> = None;
    loop {
        let filled = read_full(file, &mut block)?;
        let bytes = &block[..filled];
        let mut position = 0;
        if strange.is_none() {
            match walk(bytes, checksums) {
                Walk::Whole => {}
                Walk::Corrupt { position, what } => {
                    let offset = block_offset + position as u64;
                    return Ok(Some(CorruptRecord { offset, what }));
                }
                Walk::Suspect { position: at, what } => {
                    strange = Some(CorruptRecord { offset: block_offset + at as u64, what });
                    position = at + 1;
                }
            }
        }
        if let Some(corruption) = &mut strange
            && let Some(good) = find_record(bytes, position)
        {
            corruption.what +=
                &format!(", but a valid record follows at byte {}", block_offset + good as u64);
            return Ok(strange);
        }
        if filled < BLOCK_BYTES {
            return Ok(None);
        }
        block_offset += BLOCK_BYTES as u64;
    }
}

/// The result of following the headers of one block.
#[derive(Debug, PartialEq, Eq)]
enum Walk {
    /// The end of the block, or a record that RocksDB validates itself.
    Whole,
    /// A header that a crash cannot cause.
    Corrupt { position: usize, what: String },
    /// A header that a crash can cause, provided that no valid record follows.
    Suspect { position: usize, what: String },
}

fn walk(block: &[u8], checksums: bool) -> Walk {
    let mut position = 0;
    // Fewer bytes than a header are padding, or a torn header.
    while let Some(header) = Header::parse(&block[position..]) {
        let rest = &block[position..];
        if header.is_recycled() {
            let what = format!(
                "record type {} belongs to recycled log files, which are not in use",
                header.kind
            );
            return Walk::Corrupt { position, what };
        }
        if header.kind == 0 && header.length == 0 {
            let what = "the header is empty".to_owned();
            return Walk::Suspect { position, what };
        }
        let Some(record) = rest.get(..HEADER_BYTES + header.length) else {
            if header.matches(&rest[HEADER_BYTES - 1..]) {
                let what = "the length of the last record is wrong".to_owned();
                return Walk::Corrupt { position, what };
            }
            let what = format!(
                "the header declares {} bytes, but {} are present",
                header.length,
                rest.len() - HEADER_BYTES
            );
            return Walk::Suspect { position, what };
        };
        if checksums && !header.matches(&record[HEADER_BYTES - 1..]) {
            let what = "the checksum of the record does not match".to_owned();
            return Walk::Corrupt { position, what };
        }
        position += record.len();
    }
    Walk::Whole
}

/// The position of the first record at or after `from` whose checksum matches.
fn find_record(block: &[u8], from: usize) -> Option<usize> {
    (from..block.len()).find(|&position| {
        let rest = &block[position..];
        Header::parse(rest).is_some_and(|header| {
            header.is_plain()
                && rest
                    .get(HEADER_BYTES - 1..HEADER_BYTES + header.length)
                    .is_some_and(|checked| header.matches(checked))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::{super::wal_format::record, *};

    /// Two records in one block.
    fn log() -> Vec<u8> {
        [record(1, &[3; 100]), record(1, &[1; 50])].concat()
    }

    fn corruption(bytes: &[u8]) -> Option<u64> {
        scan(&mut &bytes[..], false)
            .expect("a slice can be read")
            .map(|corruption| corruption.offset)
    }

    /// One flipped bit in the type of a record made RocksDB loop forever.
    #[test]
    fn the_manifest_is_checked_too() {
        let (directory, mut manifest) = (tempfile::tempdir().unwrap(), log());
        manifest[100 + 2 * HEADER_BYTES - 1] ^= 4;
        std::fs::write(directory.path().join("CURRENT"), "MANIFEST-000005\n").unwrap();
        std::fs::write(directory.path().join("MANIFEST-000005"), manifest).unwrap();
        assert!(check_directory(directory.path()).unwrap_err().is_corruption());
    }

    #[test]
    fn a_good_log_and_every_torn_one_pass() {
        let log = log();
        for end in 0..=log.len() {
            assert_eq!(corruption(&log[..end]), None, "cut at {end}");
        }
        // Torn in the second of two blocks.
        let mut long = record(2, &vec![9; BLOCK_BYTES - HEADER_BYTES]);
        long.extend(record(4, &[8; 20]));
        assert_eq!(corruption(&long), None);
        assert_eq!(corruption(&long[..long.len() - 1]), None);
        // Space that was reserved and never written.
        let mut zeros = log;
        zeros.extend(vec![0; 2 * BLOCK_BYTES]);
        assert_eq!(corruption(&zeros), None);
    }

    #[test]
    fn wrong_length_is_corruption_even_in_the_last_record() {
        let mut bytes = log();
        bytes[5] ^= 0x40;
        assert_eq!(corruption(&bytes), Some(0));
        let mut bytes = log();
        bytes[107 + 5] ^= 0x40;
        assert_eq!(corruption(&bytes), Some(107));
    }

    #[test]
    fn zeroed_header_before_a_valid_record_is_corruption() {
        let mut bytes = log();
        bytes[..HEADER_BYTES].fill(0);
        assert_eq!(corruption(&bytes), Some(0));
        // The valid record may also be in a later block.
        let mut bytes = record(1, &[3; 100]);
        bytes.resize(BLOCK_BYTES, 0);
        bytes.extend(record(1, &[1; 50]));
        assert_eq!(corruption(&bytes), Some(107));
    }

    #[test]
    fn recycled_record_type_is_corruption() {
        for kind in [5, 8, 11, 131] {
            let mut bytes = log();
            bytes[107 + 6] = kind;
            assert_eq!(corruption(&bytes), Some(107), "type {kind}");
        }
    }

    #[test]
    fn with_checksums_every_flipped_bit_is_found() {
        let log = log();
        for position in 0..log.len() {
            for bit in 0..8 {
                let mut bytes = log.clone();
                bytes[position] ^= 1 << bit;
                let found = scan(&mut &bytes[..], true).expect("a slice can be read");
                let expected = if position < 107 { 0 } else { 107 };
                assert_eq!(
                    found.map(|corruption| corruption.offset),
                    Some(expected),
                    "bit {bit} of byte {position}"
                );
            }
        }
    }
}
