//! Decides from the names of the files which points can be restored, and which can be removed. No I/O.

use super::name::Entry;
use std::collections::{HashMap, HashSet};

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

    /// The last wanted point of each chain, by its links. A clock can go back, so the times do not say which that is.
    pub(super) fn last_of_each_chain(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let mut wanted = Vec::from_iter(self.entries.iter().copied().filter(is_wanted));
        let mut ancestors = HashSet::new();
        for point in &wanted {
            let mut next = self.get(point.parent);
            while let Some(entry) = next.filter(|it| ancestors.insert(it.id)) {
                next = self.get(entry.parent);
            }
        }
        wanted.retain(|it| !ancestors.contains(&it.id));
        wanted
    }

    /// The points whose parents are not listed.
    pub(super) fn orphans(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|it| it.parent != 0 && self.get(it.parent).is_none())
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
    fn the_last_point_of_a_chain_need_not_have_the_latest_time() {
        let points = [(1, 0, 500), (2, 1, 900), (3, 2, 600), (4, 3, 700), (5, 0, 100)];
        let index = Index::new(
            points
                .map(|(id, parent, time_ms)| Entry { id, parent, time_ms, ..Entry::default() })
                .into(),
        );
        let last = |at_ms| {
            Vec::from_iter(
                index.last_of_each_chain(|it| it.time_ms <= at_ms).iter().map(|it| it.id),
            )
        };
        assert_eq!([last(u64::MAX), last(650), last(100)], [vec![5, 4], vec![5, 3], vec![5]]);
    }

    #[test]
    fn a_cycle_is_not_restorable() {
        let index = Index::new(
            [(1, 2), (2, 1)].map(|(id, parent)| Entry { id, parent, ..Entry::default() }).into(),
        );
        assert_eq!((index.restorable().count(), index.chain(&index.entries[0]).len()), (0, 2));
    }
}
