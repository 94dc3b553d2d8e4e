//! Reads the valid records of a journal that may be corrupt. Changes no file.
//!
//! Invariant: if a record after the mark is known to be missing, a [`Salvaged::Gap`] takes its place. Like recovery, this
//! cannot notice the loss of only the last second of the journal.

use super::files::{Directory, Files};
use super::format::{self, ALIGNMENT, HEADER_BYTES, Header, Kind, Location};
use super::watermark;
use crate::WriteBatch;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// A position in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalMark {
    /// Identifies the journal, and seeds its checksums.
    pub salt: u64,
    /// The number of a record.
    pub record: u64,
}

/// A part of a corrupt journal.
pub enum Salvaged {
    /// A valid record, with its number.
    Batch(u64, WriteBatch),
    /// Records after the mark are missing here.
    Gap,
}

pub(crate) fn salvage_directory(path: &Path, mark: JournalMark, visit: &mut dyn FnMut(Salvaged)) {
    salvage(&Directory(path.to_owned(), Default::default()), mark, visit);
}

/// Visits all valid records in order, including those before the mark.
pub(super) fn salvage(files: &dyn Files, mark: JournalMark, visit: &mut dyn FnMut(Salvaged)) {
    let segments = files.list().unwrap_or_default();
    let mut synced = watermark::read(files, mark.salt).unwrap_or(0).max(mark.record);
    let (mut next, mut has_end) = (0, false);
    for (index, &segment) in segments.iter().enumerate() {
        let (bytes, successor) = (files.read(segment).unwrap_or_default(), segments.get(index + 1));
        let (mut found, mut offset) = (Vec::new(), 0);
        let mut advance = |found: &mut Vec<Salvaged>, from: u64, count: u64| {
            found.extend((from > next.max(mark.record + 1)).then_some(Salvaged::Gap));
            let is_consecutive = from == next;
            next = from + count;
            is_consecutive
        };
        advance(&mut found, segment, 0);
        has_end = bytes.len() >= HEADER_BYTES;
        while offset < bytes.len() {
            let header = Header::decode(&bytes, Location { salt: mark.salt, segment, offset });
            // A torn tail stays in its segment, and the next one reuses its numbers.
            let Some(header) = header.filter(|it| successor.is_none_or(|first| it.number < *first))
            else {
                offset += ALIGNMENT;
                continue;
            };
            let payload = bytes[offset + HEADER_BYTES..].get(..header.length as usize);
            let payload = payload.filter(|it| xxh3_64(it) == header.payload_checksum);
            (offset, synced) = (offset + header.record_bytes(), synced.max(header.synced));
            has_end = match header.kind {
                Kind::End => true,
                Kind::Seal => false,
                // The writer always leaves space for another header.
                Kind::Batch | Kind::Cancel => offset + HEADER_BYTES <= bytes.len(),
            };
            match (header.kind, payload.and_then(format::decode_batch)) {
                (Kind::Batch, Some(batch)) => {
                    advance(&mut found, header.number, 1);
                    found.push(Salvaged::Batch(header.number, batch));
                }
                (Kind::Batch, None) => {}
                (Kind::Cancel, _) => {
                    let follows_batch = advance(&mut found, header.number, 1);
                    found.pop_if(|last| follows_batch && matches!(last, Salvaged::Batch(..)));
                }
                (Kind::End | Kind::Seal, _) => _ = advance(&mut found, header.number, 0),
            }
        }
        found.into_iter().for_each(&mut *visit);
    }
    if !has_end || next <= synced {
        visit(Salvaged::Gap);
    }
}
