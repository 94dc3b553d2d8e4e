//! The key ranges that a connection has written to, so that `WAIT` needs only their shards.
//!
//! Invariant: every recorded key is in a range. A range is that of the key's shard at the time, which bounds their number.

use bytes::Bytes;
use rdb_region::sharding::overlap;
use rdb_request::positions::Positions;
use rdb_storage::KeyRange;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a connection has written.
#[derive(Clone, Debug, Default)]
pub struct WrittenRanges {
    /// By namespace and start.
    ranges: BTreeMap<String, BTreeMap<Bytes, KeyRange>>,
    /// Shared with the contexts of its commands.
    pub positions: Arc<Positions>,
}

impl WrittenRanges {
    /// Records a write. `shard` returns the range of the key's shard.
    pub(crate) fn add(&mut self, namespace: &str, key: &Bytes, shard: impl FnOnce() -> KeyRange) {
        self.positions.clear_loss();
        let nearest =
            self.ranges.get(namespace).and_then(|it| it.range::<Bytes, _>(..=key).next_back());
        if !nearest.is_some_and(|(_, keys)| keys.contains(key)) {
            let (ranges, shard) = (self.ranges.entry(namespace.to_owned()).or_default(), shard());
            if !ranges.get(&shard.start).is_some_and(|keys| keys.contains(key)) {
                ranges.insert(shard.start.clone(), shard);
            }
        }
    }

    /// Records a write that may have changed any key.
    pub(crate) fn add_all(&mut self, namespace: &str) {
        self.positions.clear_loss();
        self.ranges.insert(namespace.to_owned(), [(Bytes::new(), KeyRange::all())].into());
    }

    /// The namespaces that were written to.
    pub fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.ranges.keys()
    }

    /// Whether one of `keys` may have been written.
    pub fn overlaps(&self, namespace: &str, keys: &KeyRange) -> bool {
        self.ranges
            .get(namespace)
            .is_some_and(|all| all.values().any(|it| !overlap(it, keys).is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_for_its_shard_and_for_the_children_of_that() {
        let mut written = WrittenRanges::default();
        written.add("n", &"k".into(), || KeyRange::new("c", "m"));
        written.add("n", &"d".into(), || unreachable!("the shard is known"));
        let shards = [("", "c"), ("c", "f"), ("f", "m"), ("m", "z")];
        let overlaps = |it: &WrittenRanges| {
            shards.map(|(start, end)| it.overlaps("n", &KeyRange::new(start, end)))
        };
        assert_eq!(overlaps(&written), [false, true, true, false]);
        assert!(!written.overlaps("other", &KeyRange::all()));
        written.add_all("n");
        assert_eq!(overlaps(&written), [true; 4]);
    }
}
