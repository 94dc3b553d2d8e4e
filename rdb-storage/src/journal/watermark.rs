//! The sync watermark: the number of a durable record, stored outside the segments.
//!
//! A segment cannot show that its own end was synced, because corruption there also destroys the evidence.
//!
//! ```text
//! bytes 0..8    record number, little endian
//!       8..16   its checksum, seeded with the journal's salt
//!    4096..     the same again
//! ```
//!
//! # Invariants
//!
//! - The watermark never names a record that is not durable.
//! - The two slots are written in turn, so a power loss leaves at least one valid.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::files::{Files, SegmentFile, WATERMARK};
use crate::StorageError;

/// Each slot has a disk block of its own.
const SLOT_BYTES: usize = 4096;

fn encode(number: u64, salt: u64) -> Vec<u8> {
    let number = number.to_le_bytes();
    [number, xxh3_64_with_seed(&number, salt).to_le_bytes()].concat()
}

/// Reads the watermark. It is 0 without the file, which release 0.3.0 did not write.
pub(super) fn read(files: &dyn Files, salt: u64) -> Result<u64, StorageError> {
    if !files.exists(WATERMARK)? {
        return Ok(0);
    }
    let decode = |slot: &[u8]| {
        let number = u64::from_le_bytes(*slot.first_chunk()?);
        slot.starts_with(&encode(number, salt)).then_some(number)
    };
    files.read(WATERMARK)?.chunks(SLOT_BYTES).filter_map(decode).max().ok_or_else(|| {
        StorageError::corruption(files.describe(WATERMARK), "the sync watermark is invalid")
    })
}

/// Writes the watermark.
#[derive(Default)]
pub(super) struct Watermark {
    /// `None` until this process has written the file.
    file: Option<Arc<dyn SegmentFile>>,
    number: u64,
    next_slot: usize,
}

impl Watermark {
    /// Durably raises the watermark to record `number`.
    pub(super) fn raise(
        &mut self,
        files: &dyn Files,
        number: u64,
        salt: u64,
    ) -> Result<(), StorageError> {
        assert!(number >= self.number, "the synced position never decreases");
        let mut slot = encode(number, salt);
        match &self.file {
            Some(_) if number == self.number => {}
            Some(file) => {
                file.write_at(self.next_slot * SLOT_BYTES, &slot)?;
                file.sync()?;
                self.next_slot = 1 - self.next_slot;
            }
            None => {
                slot.resize(SLOT_BYTES, 0);
                files.replace(WATERMARK, &slot.repeat(2))?;
                files.sync_names()?;
                self.file = Some(files.open(WATERMARK)?);
            }
        }
        self.number = number;
        Ok(())
    }
}
