//! The shards that a connection has written to, so that `WAIT` needs no others.
//!
//! Invariant: the position of every recorded key is in a span. That is the span of the key's shard at the time, which bounds
//! their number.

use bytes::Bytes;
use rdb_region::sharding::overlap;

use rdb_request::positions::Positions;
use rdb_storage::KeyRange;
use rdb_types::Sharding;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a connection has written.
#[derive(Clone, Debug, Default)]
pub struct WrittenRanges {
    /// By namespace: its sharding at the first write, and the spans by their starts.
    spans: BTreeMap<String, (Sharding, BTreeMap<Bytes, KeyRange>)>,
    /// Shared with the contexts of its commands.
    pub positions: Arc<Positions>,
}

impl WrittenRanges {
    /// Records a write. `shard` returns the namespace's sharding, and the span of the key's shard.
    pub(crate) fn add(
        &mut self,
        namespace: &str,
        key: &Bytes,
        shard: impl FnOnce() -> (Sharding, KeyRange),
    ) {
        self.positions.clear_loss();
        let is_known = self.spans.get(namespace).is_some_and(|(sharding, spans)| {
            let position = sharding.position(key);
            spans
                .range::<Bytes, _>(..=&position)
                .next_back()
                .is_some_and(|(_, span)| span.contains(&position))
        });
        if !is_known {
            let (sharding, span) = shard();
            let (_, spans) =
                self.spans.entry(namespace.to_owned()).or_insert((sharding, BTreeMap::new()));
            if !spans.get(&span.start).is_some_and(|known| known.contains(&sharding.position(key)))
            {
                spans.insert(span.start.clone(), span);
            }
        }
    }

    /// Records a write that may have changed any key.
    pub(crate) fn add_all(&mut self, namespace: &str) {
        self.positions.clear_loss();
        self.spans.entry(namespace.to_owned()).or_default().1 =
            [(Bytes::new(), KeyRange::all())].into();
    }

    /// The namespaces that were written to.
    pub fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.spans.keys()
    }

    /// Whether a key in this span may have been written. A namespace may have been created again with another sharding.
    pub fn overlaps(&self, namespace: &str, sharding: Sharding, span: &KeyRange) -> bool {
        self.spans.get(namespace).is_some_and(|(known, spans)| {
            *known != sharding || spans.values().any(|it| !overlap(it, span).is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_for_its_shard_and_for_the_children_of_that() {
        let mut written = WrittenRanges::default();
        written.add("n", &"k".into(), || (Sharding::RANGES, KeyRange::new("c", "m")));
        written.add("n", &"d".into(), || unreachable!("the shard is known"));
        let shards = [("", "c"), ("c", "f"), ("f", "m"), ("m", "z")];
        let overlaps = |it: &WrittenRanges| {
            shards
                .map(|(start, end)| it.overlaps("n", Sharding::RANGES, &KeyRange::new(start, end)))
        };
        assert_eq!(overlaps(&written), [false, true, true, false]);
        assert!(!written.overlaps("other", Sharding::RANGES, &KeyRange::all()));
        assert!(written.overlaps("n", Sharding::of(4), &KeyRange::new("x", "z")));
        written.add_all("n");
        assert_eq!(overlaps(&written), [true; 4]);
    }
}
