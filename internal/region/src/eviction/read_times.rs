//! The time of each key's last read, in a table of fixed size that stores no keys.
//!
//! A read writes its time to two slots, and a lookup takes the older. A collision can thus only make a key look more recent.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const SLOTS_PER_KEY: u64 = 4;
const MIN_SLOTS: u64 = 1 << 14;
/// A slot has the low bits of a time. One that is up to this far ahead of a lookup's time has not wrapped.
const AHEAD_MS: u64 = 60_000;

/// The hash by which stores name a key to each other.
pub fn hash_of(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// The number of slots is a power of two. 0 is no time.
pub struct ReadTimes(Vec<AtomicU32>);

impl Default for ReadTimes {
    fn default() -> ReadTimes {
        ReadTimes((0..MIN_SLOTS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl ReadTimes {
    fn slots(&self, hash: u64) -> [&AtomicU32; 2] {
        [hash, hash >> 32].map(|bits| &self.0[bits as usize & (self.0.len() - 1)])
    }

    /// Records a read at a Unix time.
    pub fn record(&self, hash: u64, now_ms: u64) {
        self.slots(hash).into_iter().for_each(|slot| slot.store((now_ms as u32).max(1), Relaxed));
    }

    pub(super) fn last_ms(&self, hash: u64, now_ms: u64) -> Option<u64> {
        let latest = now_ms + AHEAD_MS;
        let time_of = |low: u32| {
            latest.checked_sub((latest as u32).wrapping_sub(low).into()).filter(|_| low != 0)
        };
        let [one, other] = self.slots(hash).map(|slot| time_of(slot.load(Relaxed)));
        one.min(other)
    }

    /// A larger table with the same times, if this one is too small for the keys and the budget allows one.
    pub fn grown_for(&self, keys: u64, max_bytes: u64) -> Option<ReadTimes> {
        let most = 1 << (max_bytes / size_of::<u32>() as u64).max(1).ilog2();
        let slots = (SLOTS_PER_KEY * keys).next_power_of_two().min(most) as usize;
        let copies = self.0.iter().cycle().take(slots).map(|it| AtomicU32::new(it.load(Relaxed)));
        (slots > self.0.len()).then(|| ReadTimes(copies.collect()))
    }
}
