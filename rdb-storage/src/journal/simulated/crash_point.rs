//! Captures a simulated disk at an append, so that a simulator can choose later which batches a crash has lost.

use std::{collections::BTreeMap, sync::Arc};

use super::{Disk, Inode, Position, Rng, SECTOR_BYTES, State};
use crate::{Engine, Family, KeyRange, StorageError, View, WriteBatch, journal::format::ALIGNMENT};

/// A disk at one instant. It shares the disk's memory, so it is cheap.
pub struct CrashPoint {
    segments: Vec<(u64, Inode)>,
    flushed: Option<Position>,
    rows: Arc<dyn View>,
    /// The offset and bytes of a record that is about to be appended to the last segment.
    append: Option<(usize, Vec<u8>)>,
}

/// What a crash leaves of a disk that has a journal.
#[derive(Clone)]
pub struct Image {
    /// The contents of each segment, and at 0 those of the watermark.
    pub segments: BTreeMap<u64, Vec<u8>>,
    /// The last record that the base claims to hold.
    pub applied: u64,
    /// What the device holds of the last segment, if a failed sync has left the rest only in the page cache.
    on_device: Option<Arc<Vec<u8>>>,
    flushed: Option<Position>,
    rows: Arc<dyn View>,
}

impl Image {
    /// Whether a power loss would keep all of it.
    pub fn is_durable(&self) -> bool {
        self.on_device.is_none()
    }
}

impl CrashPoint {
    pub(super) fn of(disk: &Disk, state: &State, append: Option<(usize, Vec<u8>)>) -> CrashPoint {
        let named = state.names.iter().map(|(name, inode)| (*name, state.inodes[*inode].clone()));
        let (flushed, rows) = (state.flushed, disk.rows.durable());
        CrashPoint { segments: named.collect(), flushed, rows, append }
    }

    /// Crashes before the append. Either all unsynced bytes of the segments survive, or none.
    pub fn image(&self, keeps_unsynced: bool) -> Image {
        let segments = self.segments.iter().map(|(name, Inode { current, durable })| {
            (*name, if keeps_unsynced { current.to_vec() } else { durable.to_vec() })
        });
        Image {
            segments: segments.collect(),
            on_device: None,
            applied: self.flushed.map_or(0, |position| position.applied),
            flushed: self.flushed,
            rows: Arc::clone(&self.rows),
        }
    }

    /// Leaves the unsynced bytes of this point's `image` only in the page cache.
    pub fn fail_sync(&self, image: &mut Image) {
        image.on_device = self.segments.last().map(|(_, it)| Arc::clone(&it.durable));
    }

    /// Adds a random subset of the record's sectors to this point's `image`, but never the whole record. Returns whether it
    /// added any.
    pub fn tear(&self, image: &mut Image, rng: &mut Rng) -> bool {
        let (Some((offset, record)), Some(segment)) =
            (&self.append, image.segments.values_mut().next_back())
        else {
            return false;
        };
        let old = &mut segment[*offset..][..record.len()];
        // A record is valid without its padding, or without bytes that were there already.
        let needed: Vec<usize> =
            (0..record.len() - ALIGNMENT).filter(|at| old[*at] != record[*at]).collect();
        let Some(missing) = needed.get(rng.below(needed.len().max(1))) else { return false };
        let (kept_of_eight, mut is_torn) = ([0, 4, 8][rng.below(3)], false);
        let sectors = record.chunks(SECTOR_BYTES).zip(old.chunks_mut(SECTOR_BYTES));
        for (index, (new, old)) in sectors.enumerate() {
            if index != missing / SECTOR_BYTES && rng.below(8) < kept_of_eight {
                old.copy_from_slice(new);
                is_torn = true;
            }
        }
        is_torn
    }
}

impl Disk {
    /// The disk as it is now.
    pub fn crash_point(&self) -> CrashPoint {
        CrashPoint::of(self, &self.state(), None)
    }

    /// The disk just before its latest append of a batch. If none has operations since the last call, the disk as it is now.
    pub fn take_append(&self) -> CrashPoint {
        let append = self.state().last_append.take();
        append.unwrap_or_else(|| self.crash_point())
    }

    /// Creates the disk of a restarted machine.
    ///
    /// # Errors
    /// The image's rows cannot be read.
    pub fn from_image(image: Image) -> Result<Disk, StorageError> {
        let disk = Disk::default();
        disk.rows.write(&copy_of(&*image.rows)?)?;
        disk.rows.sync()?;
        let mut state = disk.state();
        state.flushed = image.flushed.map(|it| Position { applied: image.applied, ..it });
        state.position = state.flushed;
        for (inode, (name, bytes)) in image.segments.into_iter().enumerate() {
            state.names.insert(name, inode);
            state.inodes.push(Inode::synced(bytes));
        }
        if let Some((last, durable)) = state.inodes.last_mut().zip(image.on_device) {
            last.durable = durable;
        }
        drop(state);
        disk.fail_sync();
        Ok(disk)
    }
}

/// A batch that puts every row of `view`.
///
/// # Errors
/// A row cannot be read.
pub fn copy_of(view: &dyn View) -> Result<WriteBatch, StorageError> {
    let mut batch = WriteBatch::new();
    for family in Family::ALL {
        for row in view.scan(family, &KeyRange::all(), false) {
            let (key, value) = row?;
            batch.put(family, key, value);
        }
    }
    Ok(batch)
}
