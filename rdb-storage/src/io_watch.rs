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

/// Further concurrent operations are not measured. Older ones hold the slots then.
const SLOTS: usize = 32;
/// In place of the id of a thread whose state is unknown.
const NO_THREAD: u32 = u32::MAX;
const PROBE_BYTES: usize = 4096;

/// The thread's id in the high half and the ticks waited in the low half, or 0 if free. Each has a cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Slot(AtomicU64);

/// The operations in flight on one disk. The default is for a simulated disk, which has no files and blocks no thread.
#[derive(Debug, Default)]
pub struct IoWatch {
    slots: [Slot; SLOTS],
    directory: Option<PathBuf>,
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
        let thread = self.directory.as_ref().and_then(|_| thread_id()).unwrap_or(NO_THREAD);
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
        let mut tables = paths.filter(|path| path.extension().is_some_and(|it| it == "sst"));
        let file = tables.find_map(|path| File::open(path).ok()).unwrap_or(current);
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{Advice, fadvise};
            // Without it, the read only shows less.
            let _ = fadvise(&file, 0, (PROBE_BYTES as u64).try_into().ok(), Advice::DontNeed);
        }
        file.read_at(&mut [0; PROBE_BYTES], 0).map(drop)
    }
}

fn thread_id() -> Option<u32> {
    thread_local! {
        static ID: Option<u32> =
            fs::read_link("/proc/thread-self").ok().and_then(|it| it.file_name()?.to_str()?.parse().ok());
    }
    ID.try_with(|id| *id).ok().flatten()
}

fn is_runnable(thread: u32) -> bool {
    thread != NO_THREAD
        && fs::read_to_string(format!("/proc/self/task/{thread}/stat"))
            .is_ok_and(|stat| stat.rsplit_once(") ").is_some_and(|it| it.1.starts_with('R')))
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
