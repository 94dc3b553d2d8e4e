//! Sets of key ranges, by namespace and column family.

use super::key;
use rdb_storage::{Family, KeyRange, WriteBatch};
use rdb_types::NamespaceId;
use std::ops::Range;

/// Ranges of keys in several column families.
pub type Ranges = Vec<(Family, KeyRange)>;

/// A set of namespaces, as ascending runs of ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs(Vec<Range<u32>>);

impl Runs {
    /// The runs of ascending ids.
    pub fn of<'n>(namespaces: impl IntoIterator<Item = &'n NamespaceId>) -> Runs {
        let mut runs: Vec<Range<u32>> = Vec::new();
        for NamespaceId(id) in namespaces {
            match runs.last_mut() {
                Some(last) if last.end == *id => last.end += 1,
                _ => runs.push(*id..*id + 1),
            }
        }
        Runs(runs)
    }

    /// All namespaces but these, which are in ascending order.
    pub fn except<'n>(namespaces: impl IntoIterator<Item = &'n NamespaceId>) -> Runs {
        let holes = Runs::of(namespaces).0;
        let starts = [0].into_iter().chain(holes.iter().map(|hole| hole.end));
        let ends = holes.iter().map(|hole| hole.start).chain([u32::MAX]);
        Runs(starts.zip(ends).map(|(start, end)| start..end).collect())
    }

    /// The keys that continue a prefix with one of the namespaces.
    pub(crate) fn under(&self, prefix: &[u8]) -> Vec<KeyRange> {
        let at = |id: u32| key(&[prefix, &id.to_be_bytes()]);
        let range = |run: &Range<u32>| match (run.start, run.end) {
            (0, u32::MAX) => KeyRange::prefix(prefix),
            _ => KeyRange::new(at(run.start), at(run.end)),
        };
        self.0.iter().map(range).collect()
    }

    pub(crate) fn rows(&self, family: Family, prefix: &[u8]) -> Ranges {
        self.under(prefix).into_iter().map(|range| (family, range)).collect()
    }
}

/// Deletes bounded ranges.
pub(crate) fn delete(batch: &mut WriteBatch, ranges: impl IntoIterator<Item = (Family, KeyRange)>) {
    for (family, range) in ranges {
        if let Some(end) = range.end {
            batch.delete_range(family, range.start, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_and_their_complement_divide_the_keys() {
        let ids = [1, 2, 3, 7, 9].map(NamespaceId);
        let (runs, rest) = (Runs::of(&ids), Runs::except(&ids));
        assert_eq!(runs.0, [1..4, 7..8, 9..10]);
        for id in 0..12_u32 {
            let row = key(&[b"p", &id.to_be_bytes(), b"k"]);
            let has = |runs: &Runs| runs.under(b"p").iter().any(|range| range.contains(&row));
            let is_listed = ids.contains(&NamespaceId(id));
            assert_eq!((has(&runs), has(&rest)), (is_listed, !is_listed), "{id}");
        }
        assert_eq!(Runs::except([]).under(b"p"), [KeyRange::prefix(b"p")]);
    }
}
