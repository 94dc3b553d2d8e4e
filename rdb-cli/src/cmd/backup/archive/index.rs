//! Decides from the names of the files which points can be restored, and which can be removed. No I/O.

use super::name::Entry;
use std::collections::{HashMap, HashSet};

/// How far the clocks of the stores may be ahead of this machine's.
const MAX_SKEW_MS: u64 = 5 * 60_000;

pub(super) struct Index {
    /// In the order of their times.
    entries: Vec<Entry>,
    by_id: HashMap<u64, usize>,
    /// The points whose chains reach a full one, with the lengths of those chains.
    depths: HashMap<u64, usize>,
}

impl Index {
    pub(super) fn new(mut entries: Vec<Entry>) -> Index {
        entries.sort_unstable();
        let by_id = HashMap::from_iter(entries.iter().enumerate().map(|(at, it)| (it.id, at)));
        // A clock can go back, so a parent need not come first.
        let mut children =
            Vec::from_iter(by_id.values().map(|at| &entries[*at]).map(|it| (it.parent, it.id)));
        children.sort_unstable();
        let (mut depths, mut next) = (HashMap::new(), vec![(0, 0)]);
        while let Some((parent, depth)) = next.pop() {
            let first = children.partition_point(|(other, _)| *other < parent);
            for (_, id) in children[first..].iter().take_while(|(other, _)| *other == parent) {
                depths.insert(*id, depth + 1);
                next.push((*id, depth + 1));
            }
        }
        Index { entries, by_id, depths }
    }

    /// The same archive, had it lost this file.
    pub(super) fn without(&self, id: u64) -> Index {
        Index::new(self.entries.iter().filter(|it| it.id != id).copied().collect())
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn get(&self, id: u64) -> Option<&Entry> {
        self.by_id.get(&id).map(|at| &self.entries[*at])
    }

    /// A file of another source.
    pub(super) fn other_than(&self, source: u32) -> Option<&Entry> {
        self.entries.iter().find(|it| it.source != source)
    }

    pub(super) fn is_restorable(&self, entry: &Entry) -> bool {
        self.depths.contains_key(&entry.id)
    }

    pub(super) fn restorable(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(|it| self.is_restorable(it))
    }

    /// The time that stands for `latest`. Points from a clock that was far ahead would otherwise hide the newer ones.
    pub(super) fn present_ms(&self, now_ms: u64) -> u64 {
        let limit = now_ms.saturating_add(MAX_SKEW_MS);
        match (self.entries.first(), self.entries.last()) {
            (Some(first), Some(last)) if first.time_ms <= limit && last.time_ms > limit => limit,
            _ => u64::MAX,
        }
    }

    /// A point and those of its ancestors that exist, the oldest first.
    pub(super) fn chain(&self, last: &Entry) -> Vec<Entry> {
        let all = std::iter::successors(Some(last), |it| self.get(it.parent));
        // Renamed files could form a cycle.
        let mut chain = Vec::from_iter(all.take(self.entries.len()).copied());
        chain.reverse();
        chain
    }

    /// The files that no restore to a time from `cutoff_ms` on needs. A child comes before its parent, so that an
    /// interrupted removal breaks no chain.
    pub(super) fn expired(&self, cutoff_ms: u64) -> Vec<Entry> {
        let old = || self.restorable().rev().filter(|it| it.time_ms < cutoff_ms);
        let latest_old = [old().next(), old().find(|it| it.flags.is_aligned)];
        // The latest aligned point may be from long ago, when a follower took them.
        let is_recent =
            |it: &&Entry| latest_old[0].is_some_and(|last| last.time_ms - it.time_ms < 120_000);
        let kept = self.entries.iter().filter(|it| it.time_ms >= cutoff_ms);
        let mut needed = HashSet::new();
        for point in kept.chain(latest_old.into_iter().flatten().filter(is_recent)) {
            let mut next = Some(point);
            while let Some(entry) = next.filter(|it| needed.insert(it.id)) {
                next = self.get(entry.parent);
            }
        }
        let mut expired =
            Vec::from_iter(self.entries.iter().filter(|it| !needed.contains(&it.id)).copied());
        expired.sort_by_key(|it| std::cmp::Reverse(self.depths.get(&it.id)));
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    /// The archives have forks, lost files and a clock that goes back.
    #[test]
    fn pruning_keeps_every_time_from_the_cutoff_even_if_it_is_interrupted() {
        let mut removed = 0;
        for seed in 0..300 {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut entries = Vec::from_iter((1..40u64).map(|id| {
                let parent = if rng.random_bool(0.15) {
                    0
                } else {
                    id.saturating_sub(rng.random_range(1..3))
                };
                Entry {
                    id,
                    parent,
                    time_ms: 100 + id * 10 - rng.random_range(0..25),
                    ..Entry::default()
                }
            }));
            entries.retain(|_| rng.random_bool(0.97));
            let (before, cutoff_ms) = (Index::new(entries), rng.random_range(100..600));
            let chosen =
                |index: &Index, at| index.restorable().rfind(|it| it.time_ms <= at).copied();
            let mut index = Index::new(before.entries.clone());
            for entry in before.expired(cutoff_ms) {
                assert!(entry.time_ms < cutoff_ms);
                let next = index.without(entry.id);
                assert!(index.depths.len() - next.depths.len() <= 1, "seed {seed} broke a chain");
                (index, removed) = (next, removed + 1);
            }
            for at in cutoff_ms..600 {
                assert_eq!(chosen(&index, at), chosen(&before, at), "seed {seed}");
            }
        }
        assert!(removed > 2000, "{removed}");
    }

    #[test]
    fn points_from_the_future_are_the_latest_only_if_there_are_no_others() {
        let index = Index::new(
            [1, 3].map(|it| Entry { id: it, time_ms: it * 1_000_000, ..Entry::default() }).into(),
        );
        let present = [0, 2_000_000, 2_900_000].map(|now_ms| index.present_ms(now_ms));
        assert_eq!(present, [u64::MAX, 2_000_000 + MAX_SKEW_MS, u64::MAX]);
    }

    #[test]
    fn a_cycle_is_not_restorable() {
        let index = Index::new(
            [(1, 2), (2, 1)].map(|(id, parent)| Entry { id, parent, ..Entry::default() }).into(),
        );
        assert_eq!((index.restorable().count(), index.chain(&index.entries[0]).len()), (0, 2));
    }
}
