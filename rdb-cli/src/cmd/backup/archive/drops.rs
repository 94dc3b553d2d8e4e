//! Finds the namespaces that have suddenly lost keys.

use rdb_proto::archive::{Namespace, Point};
use std::collections::BTreeMap;

/// A loss counts if it is at least this many keys, and at least this percentage.
const THRESHOLDS: [(u64, u64); 2] = [(5, 50), (1000, 5)];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Drop<'p> {
    pub(super) namespace: &'p str,
    pub(super) before: u64,
    /// `None`: it was deleted.
    pub(super) after: Option<u64>,
}

fn keys(namespace: &Namespace) -> u64 {
    namespace.shards.iter().map(|shard| shard.keys).sum()
}

pub(super) fn between<'p>(before: &'p Point, after: &Point) -> Vec<Drop<'p>> {
    let after = BTreeMap::from_iter(after.namespaces.iter().map(|it| (it.id, keys(it))));
    let all = before.namespaces.iter().map(|it| Drop {
        namespace: &it.name,
        before: keys(it),
        after: after.get(&it.id).copied(),
    });
    let is_sudden = |drop: &Drop<'_>| {
        let lost = drop.before.saturating_sub(drop.after.unwrap_or(0));
        let exceeds =
            |(keys, percent): (u64, u64)| lost >= keys && lost * 100 >= drop.before * percent;
        (drop.after.is_none() && lost > 0) || THRESHOLDS.into_iter().any(exceeds)
    };
    all.filter(is_sudden).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::archive::Position;

    #[test]
    fn a_flush_and_a_deletion_are_drops_but_a_released_lock_is_not() {
        let point = |keys: Option<u64>| {
            let shards = |keys| vec![Position { keys, ..Position::default() }];
            let namespace =
                keys.map(|keys| Namespace { shards: shards(keys), ..Namespace::default() });
            Point { namespaces: namespace.into_iter().collect(), ..Point::default() }
        };
        for (before, after, is_drop) in [
            (10, Some(0), true),
            (1, None, true),
            (100_000, Some(94_000), true),
            (1, Some(0), false),
            (0, None, false),
            (100_000, Some(98_000), false),
            (10, Some(20), false),
        ] {
            let before = point(Some(before));
            assert_eq!(!between(&before, &point(after)).is_empty(), is_drop, "{after:?}");
        }
    }
}
