//! The time of each key's last read, or the number of its recent reads, in a table of fixed size that stores no keys.
//!
//! A read changes two slots, and a lookup takes the older or lower. A collision can thus only make a key look more useful.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const SLOTS_PER_KEY: u64 = 4;
const MIN_SLOTS: u64 = 1 << 14;
/// A slot has the low bits of a time. One that is up to this far ahead of a lookup's time has not wrapped.
const AHEAD_MS: u64 = 60_000;
/// A count halves after each period of this length.
pub(super) const PERIOD_MS: u64 = 120_000;
/// A slot that counts has the low bits of its period above this many bits of count.
const COUNT_BITS: u32 = 20;
const MAX_COUNT: u32 = (1 << COUNT_BITS) - 1;

/// The hash by which stores name a key to each other.
pub fn hash_of(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// The number of slots is a power of two. 0 is no time.
pub struct ReadTimes {
    slots: Vec<AtomicU32>,
    counts: bool,
}

impl Default for ReadTimes {
    fn default() -> ReadTimes {
        ReadTimes::new(false)
    }
}

fn period_bits(now_ms: u64) -> u32 {
    ((now_ms / PERIOD_MS) as u32) << COUNT_BITS
}

impl ReadTimes {
    /// An empty table of times, or of counts.
    pub fn new(counts: bool) -> ReadTimes {
        ReadTimes { slots: (0..MIN_SLOTS).map(|_| AtomicU32::new(0)).collect(), counts }
    }

    /// Whether it counts reads.
    pub fn counts(&self) -> bool {
        self.counts
    }

    fn counts_of(&self, hash: u64, now_ms: u64) -> [u32; 2] {
        self.slots(hash).map(|slot| {
            let stored = slot.load(Relaxed);
            let periods = period_bits(now_ms).wrapping_sub(stored & !MAX_COUNT) >> COUNT_BITS;
            // A read may have been recorded in the next period already.
            let periods = if periods == u32::MAX >> COUNT_BITS { 0 } else { periods };
            (stored & MAX_COUNT).checked_shr(periods).unwrap_or(0)
        })
    }

    /// The number of recent reads, if the table counts.
    pub fn count(&self, hash: u64, now_ms: u64) -> Option<u32> {
        self.counts.then(|| self.counts_of(hash, now_ms).into_iter().min())?
    }

    fn slots(&self, hash: u64) -> [&AtomicU32; 2] {
        [hash, hash >> 32].map(|bits| &self.slots[bits as usize & (self.slots.len() - 1)])
    }

    /// Records a read at a Unix time.
    pub fn record(&self, hash: u64, now_ms: u64) {
        if let Some(count) = self.count(hash, now_ms) {
            // The slot that other keys have raised stays as it is.
            for (slot, old) in self.slots(hash).into_iter().zip(self.counts_of(hash, now_ms)) {
                slot.store(period_bits(now_ms) | old.max(count + 1).min(MAX_COUNT), Relaxed);
            }
            return;
        }
        self.slots(hash).into_iter().for_each(|slot| slot.store((now_ms as u32).max(1), Relaxed));
    }

    pub(super) fn last_ms(&self, hash: u64, now_ms: u64) -> Option<u64> {
        let latest = now_ms + AHEAD_MS;
        let time_of = |low: u32| {
            latest.checked_sub((latest as u32).wrapping_sub(low).into()).filter(|_| low != 0)
        };
        let [one, other] = self.slots(hash).map(|slot| time_of(slot.load(Relaxed)));
        one.min(other).filter(|_| !self.counts)
    }

    /// A larger table with the same times, if this one is too small for the keys and the budget allows one.
    pub fn grown_for(&self, keys: u64, max_bytes: u64) -> Option<ReadTimes> {
        let most = 1 << (max_bytes / size_of::<u32>() as u64).max(1).ilog2();
        let slots = (SLOTS_PER_KEY * keys).next_power_of_two().min(most) as usize;
        let copies =
            self.slots.iter().cycle().take(slots).map(|it| AtomicU32::new(it.load(Relaxed)));
        (slots > self.slots.len())
            .then(|| ReadTimes { slots: copies.collect(), counts: self.counts })
    }
}
