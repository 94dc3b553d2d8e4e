//! Reads a journal and distinguishes a torn tail from corruption. Changes the contents of no file.
//!
//! A power loss may keep any subset of the unsynced sectors, so valid records after an invalid one prove nothing by
//! themselves. Every header names the last record that was durable when it was written. An invalid record is corrupt if a
//! later header, a later segment, the base engine or the [`watermark`] shows that it had been synced. Otherwise the journal
//! ends there.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    Position,
    files::{Files, WATERMARK},
    format::{self, ALIGNMENT, HEADER_BYTES, Header, Kind, Location},
    watermark,
};
use crate::{StorageError, WriteBatch};

/// A segment that recovery has read.
pub(super) struct Recovered {
    pub(super) first: u64,
    pub(super) bytes: usize,
    /// The offset after its last record.
    pub(super) end: usize,
    /// The number after that of its last record.
    pub(super) next: u64,
    pub(super) is_sealed: bool,
}

/// Receives a batch and its record number.
pub(super) type Visit<'a> = &'a mut dyn FnMut(u64, &WriteBatch) -> Result<(), StorageError>;

/// Makes the journal durable as it reads now.
///
/// After a kill, its end may be only in the page cache. After a failed sync, the kernel also takes those pages for clean, and
/// another sync would succeed without writing them. The last segment is therefore written again.
pub(super) fn make_durable(files: &dyn Files) -> Result<(), StorageError> {
    if let Some(&last) = files.list()?.last() {
        let contents = files.read(last)?;
        match files.replace(last, &contents) {
            // A store must start on a full disk.
            Err(error) if error.is_no_space() => {
                let file = files.open(last)?;
                match file.write_at(0, &contents) {
                    Err(error) if !error.is_no_space() => return Err(error),
                    // A copy-on-write file system needs space even for that.
                    _ => file.sync()?,
                }
            }
            replaced => replaced?,
        }
    }
    files.sync_names()
}

/// Visits the batches after `position.spilled` in order. Returns the segments that are still needed, at least one.
pub(super) fn replay(
    files: &dyn Files,
    position: Position,
    visit: Visit<'_>,
) -> Result<Vec<Recovered>, StorageError> {
    // Read first, because the store may be running.
    let synced = watermark::read(files, position.salt)?.max(position.applied);
    let (names, wanted) = (files.list()?, position.spilled.saturating_add(1));
    let Some(start) = names.iter().rposition(|first| *first <= wanted) else {
        let detail = format!("the journal segment with record {wanted} is missing");
        return Err(StorageError::corruption(files.describe(wanted), detail));
    };
    let mut segments = Vec::new();
    for (index, &first) in names.iter().enumerate().skip(start) {
        let successor = names.get(index + 1).copied();
        segments.push(replay_segment(files, first, successor, position, synced, visit)?);
    }
    Ok(segments)
}

fn replay_segment(
    files: &dyn Files,
    first: u64,
    successor: Option<u64>,
    position: Position,
    synced: u64,
    visit: Visit<'_>,
) -> Result<Recovered, StorageError> {
    let bytes = files.read(first)?;
    let header_at = |offset: usize| {
        Header::decode(&bytes, Location { salt: position.salt, segment: first, offset })
    };
    let corrupt = |offset: usize, detail: String| {
        StorageError::corruption(format!("{}, offset {offset}", files.describe(first)), detail)
    };
    let (mut end, mut next) = (0, first);
    let mut batches: Vec<(u64, usize, &[u8])> = Vec::new();
    while successor != Some(next) {
        // The writer always leaves space for another header.
        let header = header_at(end).filter(|header| header.number == next);
        if bytes.len() < end + header.map_or(HEADER_BYTES, |header| header.record_bytes()) {
            return Err(corrupt(end, "the journal segment was truncated".into()));
        }
        let Some(header) = header else { break };
        let payload = &bytes[end + HEADER_BYTES..][..header.length as usize];
        match header.kind {
            Kind::Batch if xxh3_64(payload) == header.payload_checksum => {
                batches.push((next, end, payload));
            }
            Kind::Cancel => _ = batches.pop(),
            Kind::Batch | Kind::End | Kind::Seal => break,
        }
        (end, next) = (end + header.record_bytes(), next.saturating_add(1));
    }
    let is_sealed = header_at(end).is_some_and(|header| header.kind == Kind::Seal);
    let was_synced = || {
        let mut later = (end..bytes.len()).step_by(ALIGNMENT).filter_map(header_at);
        next <= synced || later.any(|header| header.synced >= next)
    };
    let is_incomplete = match successor {
        Some(successor) => successor != next,
        None => is_sealed || was_synced(),
    };
    if is_incomplete {
        let detail = match is_sealed {
            true => format!("the journal segment with record {next} is missing"),
            false => format!("journal record {next} was synced, but is invalid or missing"),
        };
        return Err(corrupt(end, detail));
    }
    for (number, offset, payload) in batches {
        if number > position.spilled {
            let malformed = || corrupt(offset, format!("journal record {number} is malformed"));
            visit(number, &format::decode_batch(payload).ok_or_else(malformed)?)?;
        }
    }
    Ok(Recovered { first, bytes: bytes.len(), end, next, is_sealed })
}

/// Checks the files of an engine that has no position. A crash during the switch leaves at most an empty first segment.
pub(super) fn check_unstarted(files: &dyn Files) -> Result<(), StorageError> {
    for segment in files.list()?.into_iter().chain(files.exists(WATERMARK)?.then_some(WATERMARK)) {
        if segment != 1 || files.read(segment)?.iter().any(|byte| *byte != 0) {
            let detail = "the database is older than its journal";
            return Err(StorageError::corruption(files.describe(segment), detail));
        }
    }
    Ok(())
}
