//! Recovers from a reported gap between two write-ahead log files when no synced write is missing.
//!
//! With `track_and_verify_wals`, each log file starts with a record of its predecessor's number,
//! length and last sequence number. After a write fails on a full disk, RocksDB starts a new log
//! file and flushes its memtables. The length that it records includes fragments that never reached
//! the disk. If a crash or the full disk interrupts the flush, the database no longer opens:
//!
//! ```text
//! 000004.log   [batch 17][batch 18][ba                batch 19 failed and was rejected
//! 000009.log   [predecessor: 4, 1000 bytes, last 18]  but 000004.log has 800 bytes
//! ```
//!
//! The sequence number identifies the last accepted batch, so nothing is missing if the predecessor
//! ends with it. The newer file is then emptied, which is the state that a slightly earlier crash
//! would have left.
//!
//! RocksDB also starts a new file without syncing the old one. A power loss can then keep the new
//! file and lose the tail of the old one. A sync covers older files first, so nothing after that
//! gap was reported durable, and the later files are emptied.
//!
//! # Invariants
//!
//! - A file is emptied only if it contains no batch, or if no sync completed after it was created.
//!   The first such sync records the predecessor's length in the manifest.
//! - This runs only after RocksDB failed to open. RocksDB held its lock during that attempt, so no
//!   other process is using the files.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

use super::{
    wal_check,
    wal_format::{BLOCK_BYTES, HEADER_BYTES, Header, log_files, log_number, read_full},
};
use crate::StorageError;

/// The size of a batch's header: its sequence number and operation count.
const BATCH_HEAD_BYTES: usize = 8 + 4;

/// Empties the newest log file if it holds only a predecessor record with a wrong length. Returns whether it did, in
/// which case opening can be retried.
///
/// # Errors
/// A log file cannot be read or emptied.
pub(super) fn discard_wrong_length(path: &Path) -> Result<bool, StorageError> {
    let files = log_files(path)?;
    let [.., before, newest] = &files[..] else {
        return Ok(false);
    };
    // A corrupt file cannot show that nothing is missing.
    for file in [before, newest] {
        if wal_check::find_corruption(file, true)?.is_some() {
            return Ok(false);
        }
    }
    let note = match contents(newest)? {
        Contents { note: Some(note), last: None, understood: true } => note,
        _ => return Ok(false),
    };
    if !note.is_wrong_only_in_length(log_number(before), length(before)?, &contents(before)?) {
        return Ok(false);
    }
    empty(newest)?;
    Ok(true)
}

/// Empties the log files that follow one whose unsynced tail was lost, and returns whether it did.
/// `report` is the error with which RocksDB failed to open.
///
/// # Errors
/// A file cannot be read or emptied.
pub(super) fn discard_after_lost_tail(path: &Path, report: &str) -> Result<bool, StorageError> {
    // RocksDB checks the synced lengths in the manifest before it replays the log. This report
    // therefore means that no log file is shorter than its synced length.
    let Some(number) = mismatched_log(report) else {
        return Ok(false);
    };
    let files = log_files(path)?;
    let first = files.partition_point(|file| log_number(file) < Some(number));
    let [torn, later @ ..] = &files[first..] else {
        return Ok(false);
    };
    let Some(next) = later.first() else {
        return Ok(false);
    };
    if !tracked_synced_lengths(path)? || wal_check::find_corruption(torn, true)?.is_some() {
        return Ok(false);
    }
    let Some(note) = contents(next)?.note else {
        return Ok(false);
    };
    let lost_tail = log_number(torn) == Some(note.log_number)
        && length(torn)? < note.length_bytes
        && !note.is_end_of(&contents(torn)?);
    if lost_tail {
        // Newest first, so that a crash here leaves the same situation.
        later.iter().rev().try_for_each(|file| empty(file))?;
    }
    Ok(lost_tail)
}

/// The log file that, according to RocksDB's error, does not end where its successor says.
fn mismatched_log(report: &str) -> Option<u64> {
    let (_, rest) = report.split_once("Mismatched ")?;
    let (_, rest) = rest.split_once("the WAL of log number ")?;
    rest.split_once('.')?.0.parse().ok()
}

/// Whether the process that wrote the log recorded synced lengths in the manifest. Older versions
/// did not. RocksDB saves its options in a numbered file after each successful open.
fn tracked_synced_lengths(path: &Path) -> Result<bool, StorageError> {
    let failed = |error: io::Error| StorageError::from_io("reading the options", path, &error);
    let mut newest = None;
    for entry in fs::read_dir(path).map_err(failed)? {
        let file = entry.map_err(failed)?.path();
        let name = file.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_prefix("OPTIONS-")?.parse::<u64>().ok());
        newest = newest.max(number.map(|number| (number, file)));
    }
    let Some((_, file)) = newest else {
        return Ok(false);
    };
    let options = fs::read_to_string(file).map_err(failed)?;
    Ok(options.contains("track_and_verify_wals_in_manifest=true"))
}

fn contents(file: &Path) -> Result<Contents, StorageError> {
    File::open(file)
        .and_then(|mut file| Contents::read(&mut file))
        .map_err(|error| StorageError::from_io("reading the write-ahead log", file, &error))
}

fn length(file: &Path) -> Result<u64, StorageError> {
    fs::metadata(file)
        .map(|metadata| metadata.len())
        .map_err(|error| StorageError::from_io("reading the write-ahead log", file, &error))
}

fn empty(file: &Path) -> Result<(), StorageError> {
    File::options()
        .write(true)
        .open(file)
        .and_then(|file| file.set_len(0).and_then(|()| file.sync_all()))
        .map_err(|error| StorageError::from_io("emptying the write-ahead log", file, &error))
}

/// A log file's record of the preceding file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Predecessor {
    log_number: u64,
    length_bytes: u64,
    /// The sequence number of the last batch, or 0 if there is none.
    last_sequence: u64,
}

impl Predecessor {
    fn parse(payload: &[u8]) -> Option<Self> {
        let (numbers, []) = payload.as_chunks::<8>() else {
            return None;
        };
        let &[log_number, length_bytes, last_sequence] = numbers else {
            return None;
        };
        Some(Self {
            log_number: u64::from_le_bytes(log_number),
            length_bytes: u64::from_le_bytes(length_bytes),
            last_sequence: u64::from_le_bytes(last_sequence),
        })
    }

    /// Whether `before` ends with the recorded batch.
    fn is_end_of(&self, before: &Contents) -> bool {
        match before.last {
            // An empty batch has the same sequence number as the next batch, and could be mistaken for it.
            Some(last) => last.operations > 0 && last.sequence == self.last_sequence,
            None => self.last_sequence == 0,
        }
    }

    fn is_wrong_only_in_length(
        &self,
        log_number: Option<u64>,
        length_bytes: u64,
        before: &Contents,
    ) -> bool {
        before.understood
            && self.is_end_of(before)
            && log_number == Some(self.log_number)
            && length_bytes != self.length_bytes
    }
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Batch {
    sequence: u64,
    operations: u32,
}

impl Batch {
    /// The batch at the start of `payload`.
    fn parse(payload: &[u8]) -> Option<Self> {
        let (sequence, rest) = payload.split_first_chunk()?;
        Some(Self {
            sequence: u64::from_le_bytes(*sequence),
            operations: u32::from_le_bytes(*rest.first_chunk()?),
        })
    }
}

/// A summary of an intact log file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Contents {
    note: Option<Predecessor>,
    /// The last complete batch.
    last: Option<Batch>,
    /// Whether every fragment had a known type and a valid position.
    understood: bool,
}

impl Contents {
    /// Reads up to the first incomplete fragment. The caller has verified the checksums.
    fn read(file: &mut impl Read) -> io::Result<Self> {
        let mut contents = Self { understood: true, ..Self::default() };
        // The first bytes of a batch whose last fragment has not been read yet.
        let mut open: Option<Vec<u8>> = None;
        let mut block = vec![0; BLOCK_BYTES];
        loop {
            let filled = read_full(file, &mut block)?;
            let mut rest = &block[..filled];
            // Fewer bytes than a header are padding, or a torn header.
            while let Some(header) = Header::parse(rest) {
                let whole = rest.get(HEADER_BYTES..HEADER_BYTES + header.length);
                let Some(payload) = whole.filter(|_| header.kind != 0) else {
                    return Ok(contents);
                };
                contents.add(header.kind, payload, &mut open);
                rest = &rest[HEADER_BYTES + header.length..];
            }
            if filled < BLOCK_BYTES {
                return Ok(contents);
            }
        }
    }

    fn add(&mut self, kind: u8, payload: &[u8], open: &mut Option<Vec<u8>>) {
        let head = |mut begun: Vec<u8>| {
            let missing = BATCH_HEAD_BYTES - begun.len();
            begun.extend(payload.iter().take(missing));
            begun
        };
        match (kind, open.take()) {
            // A whole batch, or its last fragment.
            (1, None) => self.end(&head(Vec::new())),
            (4, Some(begun)) => self.end(&head(begun)),
            // The first or a middle fragment.
            (2, None) => *open = Some(head(Vec::new())),
            (3, Some(begun)) => *open = Some(head(begun)),
            // The predecessor record appears once, before all batches.
            (130, None) if self.note.is_none() && self.last.is_none() => {
                self.note = Predecessor::parse(payload);
                self.understood &= self.note.is_some();
            }
            _ => self.understood = false,
        }
    }

    fn end(&mut self, head: &[u8]) {
        self.last = Batch::parse(head);
        self.understood &= self.last.is_some();
    }
}

#[cfg(test)]
mod tests {
    use super::{super::wal_format::record, *};

    const PREDECESSOR_TYPE: u8 = 130;

    fn batch(sequence: u64, operations: u32) -> Vec<u8> {
        let mut payload = sequence.to_le_bytes().to_vec();
        payload.extend(operations.to_le_bytes());
        payload.extend([7; 30]);
        payload
    }

    fn note(log_number: u64, length_bytes: u64, last_sequence: u64) -> Vec<u8> {
        [log_number, length_bytes, last_sequence].map(u64::to_le_bytes).concat()
    }

    fn contents(bytes: &[u8]) -> Contents {
        Contents::read(&mut &bytes[..]).expect("a slice can be read")
    }

    /// Writes `before` to 000004.log, and a successor with the predecessor record `noted` followed by `after`. Returns
    /// whether the successor is emptied, and asserts that nothing else changes.
    fn is_emptied(before: &[u8], noted: &[u8], after: &[u8]) -> bool {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let old = parent.path().join("000004.log");
        let new = parent.path().join("000009.log");
        let opened = [&record(PREDECESSOR_TYPE, noted), after].concat();
        fs::write(&old, before).expect("it can be written");
        fs::write(&new, &opened).expect("it can be written");
        let emptied = discard_wrong_length(parent.path()).expect("both can be read");
        assert_eq!(fs::read(&old).expect("it can be read"), before);
        let left = fs::read(&new).expect("it can be read");
        assert_eq!(left, if emptied { Vec::new() } else { opened });
        emptied
    }

    /// Batches 17 and 18, 98 bytes.
    fn two() -> Vec<u8> {
        [record(1, &batch(17, 1)), record(1, &batch(18, 2))].concat()
    }

    #[test]
    fn unreached_predecessor_length_is_discarded() {
        let whole = two();
        assert_eq!(whole.len(), 98);
        assert!(is_emptied(&whole, &note(4, 150, 18), &[]));
        // Part of the failed write is on disk, possibly more than RocksDB recorded.
        let failed = record(1, &batch(20, 1));
        for length_bytes in [98 + 7, 98 + 49] {
            for cut in 1..failed.len() {
                let torn = [&whole, &failed[..cut]].concat();
                let same = torn.len() as u64 == length_bytes;
                assert_eq!(is_emptied(&torn, &note(4, length_bytes, 18), &[]), !same);
            }
        }
        // The first write of a log failed.
        assert!(is_emptied(&failed[..5], &note(4, 49, 0), &[]));
    }

    #[test]
    fn predecessor_that_lost_a_batch_is_not_repaired() {
        let whole = two();
        for cut in 0..whole.len() {
            assert!(!is_emptied(&whole[..cut], &note(4, 98, 18), &[]), "cut at {cut}");
        }
        // A file with more batches than recorded is not repaired either.
        assert!(!is_emptied(&whole, &note(4, 49, 17), &[]));
        // A correct length, or another log number, needs no repair.
        assert!(!is_emptied(&whole, &note(4, 98, 18), &[]));
        assert!(!is_emptied(&whole, &note(3, 150, 18), &[]));
        // Batch 18 is lost, and the empty batch before it has the same sequence number.
        let empty = record(1, &batch(18, 0));
        assert!(!is_emptied(&empty, &note(4, 98, 18), &[]));
    }

    #[test]
    fn a_newest_log_that_holds_anything_stays() {
        let whole = two();
        let more = record(1, &batch(20, 1));
        assert!(!is_emptied(&whole, &note(4, 150, 18), &more));
        let strange = record(10, &[1; 8]);
        assert!(!is_emptied(&whole, &note(4, 150, 18), &strange));
        let second = record(PREDECESSOR_TYPE, &note(4, 98, 18));
        assert!(!is_emptied(&whole, &note(4, 150, 18), &second));
        assert!(!is_emptied(&whole, &note(4, 150, 18)[..23], &[]));
    }

    #[test]
    fn corrupt_predecessor_is_not_repaired() {
        let whole = two();
        for position in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[position] ^= 1 << (position % 8);
            assert!(!is_emptied(&bytes, &note(4, 150, 18), &[]), "byte {position}");
        }
    }

    #[test]
    fn a_batch_is_read_across_blocks() {
        // Seven bytes are left in the first block: a fragment without payload.
        let filler = BLOCK_BYTES - 2 * HEADER_BYTES;
        let long = batch(21, 3);
        let mut filled = batch(17, 1);
        filled.resize(filler, 0);
        let bytes =
            [record(1, &filled), record(2, &[]), record(3, &long[..9]), record(4, &long[9..])]
                .concat();
        assert_eq!(bytes[..BLOCK_BYTES].len(), BLOCK_BYTES);
        let read = contents(&bytes);
        let expected = Batch { sequence: 21, operations: 3 };
        assert_eq!((read.last, read.understood), (Some(expected), true));
        // A batch without its last fragment does not count.
        let torn = contents(&bytes[..bytes.len() - 1]);
        assert_eq!(torn.last.map(|batch| batch.sequence), Some(17));
        // A fragment in the wrong place is not understood.
        for bytes in [record(3, &long), record(4, &long)] {
            assert!(!contents(&bytes).understood);
        }
    }
}
