//! Bloom filters over [`Family::RequestIds`](crate::Family::RequestIds), so that a new id needs no database lookup.
//!
//! Nearly every id that is looked up is new. Ids expire a generation at a time, so each generation has a filter that is
//! dropped with its last id. Filters are not stored: a generation that had ids when the database was opened gets
//! none, and relies on RocksDB's filters until it expires.
//!
//! A filter starts as a short list of hashes, which is all that a quiet region needs. The number of Bloom filters is
//! limited for the whole store, and a new one replaces the least recently used.
//!
//! Invariant: a filter holds every key of its generation before that key is visible.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use xxhash_rust::xxh3::xxh3_64;

use crate::{KeyRange, Op};

/// The start of a key: the home region and the generation number. A region shares it with those that were split off.
type Generation = [u8; 16];

/// 2 MiB. About 1% of new ids are false positives at a million ids, and 18% in a full generation of four million.
const WORDS: usize = 1 << 18;
/// 16 KiB.
const MAX_LISTED: usize = 2048;
/// The bounds of the number of Bloom filters. A data region has two generations for each mode.
const MAX_BLOOM_FILTERS: (usize, usize) = (8, 128);
/// The Bloom filters may take the size of the caches divided by this.
const CACHE_DIVISOR: usize = 16;

pub(super) struct IdFilters(RwLock<Filters>);

struct Filters {
    by_generation: BTreeMap<Generation, Filter>,
    max_bloom_filters: usize,
    /// Counts the batches.
    clock: u64,
    /// The generations of which the last batch deleted a part.
    maybe_empty: Vec<Generation>,
}

enum Filter {
    /// The generation has ids that no filter has seen.
    Unknown,
    /// Sorted hashes.
    List(Vec<u64>),
    Bloom {
        words: Box<[u64]>,
        used_at: AtomicU64,
    },
}

/// The word of a hash, and its three bits there.
fn probe(hash: u64) -> (usize, u64) {
    let bit = |shift: u32| 1 << (hash >> shift & 63);
    (hash as usize % WORDS, bit(40) | bit(46) | bit(52))
}

fn set_bits(words: &mut [u64], hash: u64) {
    let (word, bits) = probe(hash);
    words[word] |= bits;
}

impl IdFilters {
    /// Creates the filters of a database whose caches hold `cache_bytes`.
    pub(super) fn new(cache_bytes: usize) -> IdFilters {
        let max_bloom_filters = cache_bytes / CACHE_DIVISOR / (WORDS * 8);
        IdFilters(RwLock::new(Filters {
            by_generation: BTreeMap::new(),
            max_bloom_filters: max_bloom_filters.clamp(MAX_BLOOM_FILTERS.0, MAX_BLOOM_FILTERS.1),
            clock: 0,
            maybe_empty: Vec::new(),
        }))
    }

    /// Whether the key certainly does not exist.
    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        let (filters, hash) = (self.0.read(), xxh3_64(key));
        match key.first_chunk().and_then(|it: &Generation| filters.by_generation.get(it)) {
            None | Some(Filter::Unknown) => false,
            Some(Filter::List(hashes)) => hashes.binary_search(&hash).is_err(),
            Some(Filter::Bloom { words, used_at }) => {
                used_at.store(filters.clock, Ordering::Relaxed);
                let (word, bits) = probe(hash);
                words[word] & bits != bits
            }
        }
    }

    /// Call this before `ops` are written, and never concurrently with a write. `is_empty` looks at the database.
    pub(super) fn add(&self, ops: &[Op<'_>], is_empty: impl Fn(&KeyRange) -> bool) {
        if ops.is_empty() {
            return;
        }
        let maybe_empty = {
            let mut filters = self.0.write();
            filters.clock += 1;
            std::mem::take(&mut filters.maybe_empty)
        };
        for generation in maybe_empty {
            if is_empty(&KeyRange::prefix(&generation)) {
                self.0.write().by_generation.remove(&generation);
            }
        }
        // Deletes come first, or a later put of this batch would start a filter without the earlier ones.
        for op in ops {
            if let Op::DeleteRange { start, end, .. } = *op {
                self.0.write().delete(start, end);
            }
        }
        for op in ops {
            let Op::Put { key, .. } = *op else { continue };
            let Some(generation) = key.first_chunk() else {
                continue;
            };
            let mut filters = self.0.write();
            if !filters.by_generation.contains_key(generation) {
                drop(filters);
                let filter = match is_empty(&KeyRange::prefix(generation)) {
                    true => Filter::List(Vec::new()),
                    false => Filter::Unknown,
                };
                filters = self.0.write();
                filters.by_generation.insert(*generation, filter);
            }
            filters.insert(generation, xxh3_64(key));
        }
    }
}

impl Filters {
    /// Drops the filters of the generations that a range covers, and notes those that it only overlaps.
    fn delete(&mut self, start: &[u8], end: &[u8]) {
        self.by_generation.retain(|generation, _| {
            let is_covered =
                start <= &generation[..] && &generation[..] < end && !end.starts_with(generation);
            let overlaps = start.starts_with(generation) || end.starts_with(generation);
            if !is_covered && overlaps && !self.maybe_empty.contains(generation) {
                self.maybe_empty.push(*generation);
            }
            !is_covered
        });
    }

    fn insert(&mut self, generation: &Generation, hash: u64) {
        match self.by_generation.get_mut(generation) {
            None | Some(Filter::Unknown) => {}
            Some(Filter::Bloom { words, .. }) => set_bits(words, hash),
            Some(Filter::List(hashes)) if hashes.len() < MAX_LISTED => {
                hashes.insert(hashes.partition_point(|listed| *listed < hash), hash);
            }
            Some(Filter::List(hashes)) => {
                let mut words: Box<[u64]> = vec![0; WORDS].into();
                hashes.iter().chain([&hash]).for_each(|hash| set_bits(&mut words, *hash));
                self.evict_if_full();
                let used_at = AtomicU64::new(self.clock);
                self.by_generation.insert(*generation, Filter::Bloom { words, used_at });
            }
        }
    }

    fn evict_if_full(&mut self) {
        let bloom_filters = self.by_generation.iter().filter_map(|(generation, filter)| {
            let Filter::Bloom { used_at, .. } = filter else { return None };
            Some((used_at.load(Ordering::Relaxed), *generation))
        });
        if bloom_filters.clone().count() >= self.max_bloom_filters
            && let Some((_, generation)) = bloom_filters.min()
        {
            self.by_generation.insert(generation, Filter::Unknown);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Family::RequestIds;

    fn key(generation: u128, id: u32) -> Vec<u8> {
        [&generation.to_be_bytes()[..], &id.to_be_bytes()].concat()
    }

    fn add(filters: &IdFilters, key: &[u8], is_empty: bool) {
        filters.add(&[Op::Put { family: RequestIds, key, value: b"" }], |_| is_empty);
    }

    fn delete(filters: &IdFilters, start: &[u8], end: &[u8]) {
        filters.add(&[Op::DeleteRange { family: RequestIds, start, end }], |_| false);
    }

    fn generations(filters: &IdFilters) -> Vec<u128> {
        filters.0.read().by_generation.keys().map(|it| u128::from_be_bytes(*it)).collect()
    }

    #[test]
    fn new_ids_are_excluded_and_written_ones_never() {
        for count in [MAX_LISTED as u32, 50_000] {
            let filters = IdFilters::new(0);
            (0..count).for_each(|id| add(&filters, &key(1, id), true));
            let excluded =
                |ids: std::ops::Range<u32>| ids.filter(|id| filters.excludes(&key(1, *id))).count();
            assert_eq!(excluded(0..count), 0);
            assert!(excluded(50_000..100_000) > 49_900);
        }
    }

    #[test]
    fn a_generation_with_unseen_ids_excludes_nothing() {
        let filters = IdFilters::new(0);
        add(&filters, &key(1, 1), false);
        add(&filters, &key(1, 2), true);
        assert!(!filters.excludes(&key(1, 3)) && !filters.excludes(&key(2, 3)));
    }

    #[test]
    fn a_filter_is_freed_with_the_last_id_of_its_generation() {
        let filters = IdFilters::new(0);
        (0..4).for_each(|generation| add(&filters, &key(generation, 1), true));
        delete(&filters, &0u128.to_be_bytes(), &2u128.to_be_bytes());
        assert_eq!(generations(&filters), [2, 3]);
        // Two regions share generation 2, and each deletes its own part.
        delete(&filters, &key(2, 5), &key(2, 9));
        add(&filters, &key(3, 2), false);
        assert!(filters.excludes(&key(2, 2)) && !filters.excludes(&key(2, 1)));
        delete(&filters, &key(2, 0), &key(2, 5));
        add(&filters, &key(3, 3), true);
        assert_eq!(generations(&filters), [3]);
    }

    #[test]
    fn quiet_generations_take_no_bloom_filter_and_a_busy_one_keeps_its_own() {
        let filters = IdFilters::new(0);
        (100..300).for_each(|generation| add(&filters, &key(generation, 1), true));
        for generation in 0..20 {
            (0..=MAX_LISTED as u32).for_each(|id| add(&filters, &key(generation, id), true));
            assert!(filters.excludes(&key(0, u32::MAX)), "it is looked up all the time");
        }
        let filtered = |generation: &u128| filters.excludes(&key(*generation, u32::MAX));
        assert_eq!(Vec::from_iter((0..20).filter(filtered)), [0, 13, 14, 15, 16, 17, 18, 19]);
        assert_eq!((100..300).filter(filtered).count(), 200);
        assert!((0..20).all(|generation| !filters.excludes(&key(generation, 7))));
    }
}
