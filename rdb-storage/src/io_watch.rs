//! Measures how long the disk operations in flight have waited, so that one that never returns is noticed.
//!
//! Time is counted in the ticks of a monitor.
//!
//! # Invariants
//!
//! - An operation takes no lock and reads no clock.
//! - Only waiting counts. A frozen process has no ticks, and a tick passes over a thread that runs or waits for a CPU.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};
use xxhash_rust::xxh3::xxh3_64;

/// Further concurrent operations are not measured. Older ones hold the slots then.
const SLOTS: usize = 32;
/// In place of the id of a thread whose state is unknown.
const NO_THREAD: u32 = u32::MAX;
/// Stands for all of RocksDB's threads.
const BACKGROUND: u32 = u32::MAX - 1;
const PROBE_BYTES: usize = 4096;
/// A probe reads from the largest of this many tables.
const PROBE_CANDIDATES: usize = 16;

/// The thread's id in the high half and the ticks waited in the low half, or 0 if free. Each has a cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Slot(AtomicU64);

/// The operations in flight on one disk. The default is for a simulated disk, which has no files and blocks no thread.
#[derive(Debug, Default)]
pub struct IoWatch {
    slots: [Slot; SLOTS],
    directory: Option<PathBuf>,
    probes: AtomicU64,
}

/// An operation, until it is dropped.
#[must_use]
pub struct InFlight<'a>(Option<&'a Slot>);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.inspect(|slot| slot.0.store(0, Relaxed));
    }
}

impl IoWatch {
    pub(crate) fn of_database(directory: &Path) -> IoWatch {
        IoWatch { directory: Some(directory.to_owned()), ..IoWatch::default() }
    }

    /// Registers an operation of this thread.
    pub fn begin(&self) -> InFlight<'_> {
        self.begin_for(self.directory.as_ref().and_then(|_| thread_id()).unwrap_or(NO_THREAD))
    }

    /// Registers a wait for flushes and compactions. It counts only while none of them is computing.
    pub(crate) fn begin_stall(&self) -> InFlight<'_> {
        self.begin_for(BACKGROUND)
    }

    fn begin_for(&self, thread: u32) -> InFlight<'_> {
        let (before, after) = self.slots.split_at(thread as usize % SLOTS);
        let claim = |it: &&Slot| {
            it.0.compare_exchange(0, u64::from(thread) << 32, Relaxed, Relaxed).is_ok()
        };
        InFlight(after.iter().chain(before).find(claim))
    }

    /// Ages the operations in flight. Returns the number of whole ticks that the oldest has waited.
    pub fn tick(&self) -> u32 {
        let age = |Slot(slot): &Slot| {
            let seen = slot.load(Relaxed);
            let (thread, ticks) = ((seen >> 32) as u32, seen as u32);
            if seen == 0 || (ticks > 0 && is_runnable(thread)) {
                return 0;
            }
            slot.compare_exchange(seen, seen + 1, Relaxed, Relaxed).map_or(0, |_| ticks)
        };
        self.slots.iter().map(age).max().unwrap_or(0)
    }

    /// Reads a block past the page cache and syncs, so that an idle disk is measured too. Blocks, and changes no file.
    ///
    /// # Errors
    /// The disk has returned one.
    pub fn probe(&self) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let _in_flight = self.begin();
        // A file that is being written would take long to sync.
        let current = File::open(directory.join("CURRENT"))?;
        current.sync_data()?;
        let paths = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
        let tables = paths.filter(|path| path.extension().is_some_and(|it| it == "sst"));
        let files = tables.take(PROBE_CANDIDATES).flat_map(File::open);
        let file = files.max_by_key(|it| it.metadata().map_or(0, |it| it.len())).unwrap_or(current);
        // A device would cache a block that is read every time.
        let blocks = file.metadata()?.len().div_ceil(PROBE_BYTES as u64).max(1);
        read_block(&file, xxh3_64(&self.probes.fetch_add(1, Relaxed).to_be_bytes()) % blocks)
    }
}

/// Whether the disk takes a new file in this directory, and then cannot read it.
pub fn fails_new_reads(directory: &Path) -> bool {
    let path = directory.join("probe.tmp");
    let file = fs::write(&path, [1; 2 * PROBE_BYTES]).and_then(|()| File::open(&path));
    // The next probe replaces a file that is left.
    let _ = fs::remove_file(path);
    file.is_ok_and(|it| it.sync_data().is_ok() && read_block(&it, 1).is_err())
}

/// Reads past the page cache.
fn read_block(file: &File, block: u64) -> io::Result<()> {
    let offset = block * PROBE_BYTES as u64;
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{Advice, fadvise};
        // Without it, the read only shows less.
        let _ = fadvise(file, offset, (PROBE_BYTES as u64).try_into().ok(), Advice::DontNeed);
    }
    file.read_at(&mut [0; PROBE_BYTES], offset).map(drop)
}

fn thread_id() -> Option<u32> {
    thread_local! {
        static ID: Option<u32> =
            fs::read_link("/proc/thread-self").ok().and_then(|it| it.file_name()?.to_str()?.parse().ok());
    }
    ID.try_with(|id| *id).ok().flatten()
}

fn is_runnable(thread: u32) -> bool {
    let runs = |task: &Path, name: &str| {
        let stat = fs::read_to_string(task.join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|it| it.0.contains(name) && it.1.starts_with('R'))
    };
    let tasks = Path::new("/proc/self/task");
    match thread {
        NO_THREAD => false,
        BACKGROUND => fs::read_dir(tasks)
            .map_or(true, |all| all.flatten().any(|it| runs(&it.path(), "(rocksdb:"))),
        _ => runs(&tasks.join(thread.to_string()), ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_operation_counts_until_it_ends() {
        let watch = IoWatch::default();
        let first = watch.begin();
        assert_eq!([watch.tick(), watch.tick()], [0, 1]);
        let second = watch.begin();
        assert_eq!(watch.tick(), 2);
        drop(first);
        assert_eq!(watch.tick(), 1);
        drop(second);
        assert_eq!(watch.tick(), 0);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_thread_that_runs_is_not_waiting_for_the_disk() {
        let watch = IoWatch::of_database(Path::new("unused"));
        let _in_flight = watch.begin();
        assert_eq!([watch.tick(), watch.tick(), watch.tick()], [0; 3]);
    }
}
