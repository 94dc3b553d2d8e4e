//! The keys of one namespace that connections may have cached.
//!
//! A key is added after its read, so the feed may be ahead of the read or behind it. The table remembers the latest
//! changes for the first case, and the version that was read for the second.

use bytes::Bytes;
use rdb_redis::monitoring::Seen;
use std::collections::{BTreeMap, BTreeSet, btree_map::Range};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Keys that share a stripe can cause a needless invalidation, if one changes while the other is being read.
const STRIPES: usize = 1 << 14;
/// The approximate memory of an entry, beyond its key.
const ENTRY_BYTES: usize = 192;

/// A key and a connection's id.
pub(super) type Reader = (Bytes, u64);

#[derive(Default)]
pub(super) struct Reads {
    entries: BTreeMap<Reader, Seen>,
    deadlines: BTreeSet<(u64, Reader)>,
    /// The number of distinct keys.
    pub(super) keys: usize,
    bytes: usize,
    /// Counts the changes.
    clock: u64,
    /// The time of the last [`Reads::clear`].
    cleared: u64,
    /// The time of each stripe's latest change, and a hash of its key and version.
    stripes: Vec<(u64, u64)>,
}

fn stripe_of(key: &[u8]) -> usize {
    xxh3_64(key) as usize % STRIPES
}

impl Reads {
    /// The time to pass to [`Reads::add`] for a read that starts now.
    pub(super) fn now(&self) -> u64 {
        self.clock
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns false, and leaves no entry, if a value that the connection has may be stale already.
    pub(super) fn add(&mut self, (key, id): (&[u8], u64), seen: Seen, started: u64) -> bool {
        let (changed, hash) = self.stripes.get(stripe_of(key)).copied().unwrap_or_default();
        let is_overtaken = changed > started && hash != xxh3_64_with_seed(key, seen.version);
        // A slice would keep the connection's input buffer in memory.
        let reader = (Bytes::copy_from_slice(key), id);
        if self.remove(&reader).is_some_and(|earlier| earlier != seen)
            || is_overtaken
            || self.cleared > started
        {
            return false;
        }
        self.bytes += ENTRY_BYTES + key.len();
        self.deadlines
            .extend((seen.expires_at_ms > 0).then(|| (seen.expires_at_ms, reader.clone())));
        self.keys += usize::from(self.readers(&reader.0).next().is_none());
        self.entries.insert(reader, seen);
        true
    }

    fn readers(&self, key: &Bytes) -> Range<'_, Reader, Seen> {
        self.entries.range((key.clone(), 0)..=(key.clone(), u64::MAX))
    }

    fn remove(&mut self, reader: &Reader) -> Option<Seen> {
        let seen = self.entries.remove(reader)?;
        self.deadlines.remove(&(seen.expires_at_ms, reader.clone()));
        self.bytes -= ENTRY_BYTES + reader.0.len();
        self.keys -= usize::from(self.readers(&reader.0).next().is_none());
        Some(seen)
    }

    /// Records that a key has this version, or 0 if it is gone. Removes and returns the connections that have read another.
    pub(super) fn change(&mut self, key: &Bytes, version: u64) -> Vec<u64> {
        self.clock += 1;
        self.stripes.resize(STRIPES, (0, 0));
        self.stripes[stripe_of(key)] = (self.clock, xxh3_64_with_seed(key, version));
        self.take(key, |_, seen| seen.version != version)
    }

    /// Removes and returns some of the connections that have read a key.
    pub(super) fn take(&mut self, key: &Bytes, is_wanted: impl Fn(u64, &Seen) -> bool) -> Vec<u64> {
        let ids = Vec::from_iter(
            self.readers(key)
                .filter(|((_, id), seen)| is_wanted(*id, seen))
                .map(|((_, id), _)| *id),
        );
        ids.iter().for_each(|id| _ = self.remove(&(key.clone(), *id)));
        ids
    }

    /// Removes an entry whose key has expired, or any if the table is too large.
    pub(super) fn pop_excess(&mut self, now_ms: u64, max_bytes: usize) -> Option<Reader> {
        let due =
            self.deadlines.first().filter(|(at_ms, _)| *at_ms <= now_ms).map(|(_, reader)| reader);
        let reader =
            due.or_else(|| self.entries.keys().next().filter(|_| self.bytes > max_bytes))?.clone();
        self.remove(&reader).map(|_| reader)
    }

    /// Removes all entries, and rejects those of the reads in progress.
    pub(super) fn clear(&mut self) {
        *self = Reads { clock: self.clock + 1, cleared: self.clock + 1, ..Reads::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static NAME: Bytes = Bytes::from_static(b"k");
    static KEY: &Bytes = &NAME;

    fn seen(version: u64) -> Seen {
        Seen { version, expires_at_ms: 0 }
    }

    #[test]
    fn a_stale_read_is_noticed_whether_the_feed_is_ahead_or_behind() {
        let mut reads = Reads::default();
        let started = reads.now();
        reads.change(KEY, 2);
        assert_eq!([1, 2].map(|it| reads.add((KEY, it), seen(it), started)), [false, true]);
        assert!(reads.add((KEY, 3), seen(3), reads.now()));
        assert_eq!(reads.change(KEY, 3), [2]);
        assert!(!reads.add((KEY, 3), seen(4), reads.now()), "the first reply may still be cached");
        let started = reads.now();
        reads.clear();
        assert!(!reads.add((KEY, 1), seen(4), started));
    }

    #[test]
    fn entries_go_at_their_deadline_and_above_the_limit() {
        let mut reads = Reads::default();
        reads.add((KEY, 1), seen(1), 0);
        reads.add((KEY, 2), Seen { version: 1, expires_at_ms: 5 }, 0);
        assert_eq!((reads.len(), reads.keys), (2, 1));
        let popped = [(4, 999), (5, 999), (5, 999), (5, 0)]
            .map(|(now_ms, limit)| reads.pop_excess(now_ms, limit).map(|it| it.1));
        assert_eq!((popped, reads.bytes, reads.keys), ([None, Some(2), None, Some(1)], 0, 0));
    }
}
