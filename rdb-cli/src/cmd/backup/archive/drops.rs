//! Finds the namespaces that have suddenly lost keys.
//!
//! A large flush, or a loop of deletes, spans many points. Each point therefore carries the start of the current decline.

use rdb_proto::archive::{Decline, Namespace, Point};
use std::collections::BTreeMap;

/// A loss counts if it is at least this many keys, and at least this percentage.
const THRESHOLDS: [(u64, u64); 2] = [(5, 50), (1000, 5)];
/// A decline ends when it has had no new low for this long.
const MAX_PAUSE_MS: u64 = 3000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Drop<'p> {
    pub(super) namespace: &'p str,
    pub(super) decline: Decline,
    pub(super) is_deleted: bool,
}

fn keys(namespace: &Namespace) -> u64 {
    namespace.shards.iter().map(|shard| shard.keys).sum()
}

fn lost(decline: &Decline) -> u64 {
    decline.from_keys.saturating_sub(decline.low_keys)
}

fn is_large(decline: &Decline) -> bool {
    let (lost, all) = (u128::from(lost(decline)), u128::from(decline.from_keys));
    THRESHOLDS
        .iter()
        .any(|&(keys, percent)| lost >= keys.into() && lost * 100 >= all * u128::from(percent))
}

/// The decline at a point with `now` keys. The file of the point before it has the time `before_ms`.
fn next(before: &Namespace, before_ms: u64, (now, now_ms): (u64, u64)) -> Option<Decline> {
    let step = Decline {
        from_ms: before_ms,
        from_keys: keys(before),
        low_ms: now_ms,
        low_keys: now,
        steps: 1,
    };
    // A long interval is no pause, unless it has passed without a new low.
    let last = before.decline.filter(|it| now < it.from_keys);
    let Some(last) =
        last.filter(|it| now < it.low_keys || now_ms.saturating_sub(it.low_ms) <= MAX_PAUSE_MS)
    else {
        return (lost(&step) > 0).then_some(step);
    };
    if now >= last.low_keys {
        return Some(last);
    }
    // What came before was noise, or a far slower decline, as from expiry.
    let is_noise = lost(&last) < THRESHOLDS[0].0 || lost(&last) <= lost(&step) / 1000;
    let is_slow = last.steps >= 5 && lost(&last) / last.steps <= lost(&step) / 100;
    match is_slow || (is_noise && is_large(&step)) {
        true => Some(step),
        false => Some(Decline { low_ms: now_ms, low_keys: now, steps: last.steps + 1, ..last }),
    }
}

/// Gives a point its declines.
pub(super) fn track(before: &Point, before_ms: u64, point: &mut Point) {
    let before = BTreeMap::from_iter(before.namespaces.iter().map(|it| (it.id, it)));
    for it in &mut point.namespaces {
        let now = (keys(it), point.time_ms);
        it.decline = before.get(&it.id).and_then(|before| next(before, before_ms, now));
    }
}

/// The drops that `after` has news of: they have begun to count, have doubled, or have left no key.
pub(super) fn between<'p>(before: &'p Point, after: &Point) -> Vec<Drop<'p>> {
    let later = BTreeMap::from_iter(after.namespaces.iter().map(|it| (it.id, it.decline)));
    let drop_of = |it: &'p Namespace| {
        let Some(decline) = later.get(&it.id) else {
            let decline = next(it, before.time_ms, (0, after.time_ms)).filter(|_| keys(it) > 0)?;
            return Some(Drop { namespace: &it.name, decline, is_deleted: true });
        };
        let decline = decline.filter(is_large)?;
        let known = it.decline.filter(|it| it.from_ms == decline.from_ms && is_large(it));
        let size = |it: &Decline| (lost(it).checked_ilog2(), it.low_keys == 0);
        let is_news = known.is_none_or(|known| size(&known) != size(&decline));
        is_news.then_some(Drop { namespace: &it.name, decline, is_deleted: false })
    };
    before.namespaces.iter().filter_map(drop_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::archive::Position;

    /// The second at which each drop begins, and its last number of keys. -1 deletes the namespace.
    fn drops(counts: impl IntoIterator<Item = i64>) -> Vec<(u64, u64)> {
        let (mut last, mut found) = (Point::default(), BTreeMap::new());
        for (second, count) in (0..).zip(counts) {
            let shards = |keys| vec![Position { keys, ..Position::default() }];
            let namespace = u64::try_from(count)
                .map(|it| Namespace { shards: shards(it), ..Namespace::default() });
            let mut point = Point {
                time_ms: second * 1000,
                namespaces: namespace.into_iter().collect(),
                ..Point::default()
            };
            track(&last, last.time_ms, &mut point);
            found.extend(
                between(&last, &point)
                    .iter()
                    .map(|it| (it.decline.from_ms / 1000, it.decline.low_keys)),
            );
            last = point;
        }
        found.into_iter().collect()
    }

    #[test]
    fn a_flush_and_a_deletion_are_drops_but_a_released_lock_is_not() {
        assert_eq!(drops([10, 10, 0, 0]), [(1, 0)]);
        assert_eq!(drops([1, -1]), [(0, 0)]);
        assert_eq!(drops([100_000, 94_000]), [(0, 94_000)]);
        for counts in [[1, 0], [0, -1], [100_000, 98_000], [10, 20]] {
            assert_eq!(drops(counts), [], "{counts:?}");
        }
    }

    #[test]
    fn a_flush_in_steps_is_one_drop_from_before_its_first_step() {
        let steps = (0..50).rev().map(|left| left * 20_000);
        assert_eq!(
            drops([999_000, 1_000_000, 999_000, 999_002].into_iter().chain(steps)),
            [(1, 0)]
        );
    }

    #[test]
    fn noise_and_slow_expiry_do_not_move_the_start_of_a_drop() {
        assert_eq!(drops([12, 13, 12, 12, 0]), [(3, 0)]);
        assert_eq!(drops((0..100).map(|second| 100_000 - second * 10).chain([0])), [(99, 0)]);
        assert_eq!(drops([9000, 8900, 8900, 8900, 8900, 8900, 0]), [(5, 0)]);
    }
}
