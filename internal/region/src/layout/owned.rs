//! The rows that one replica owns. Regions on a store share key prefixes, and differ in their namespaces.
//!
//! Invariant: every range is bounded, and contains no row of a namespace that the given state does not hold.

use super::eventual::{self, with_top_bit};
use super::{intersect, key, region, request_ids};
use crate::eventual::state::load_ids;
use crate::request_ids::IdTable;
use crate::state::RegionState;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{NamespaceId, RegionId};
use std::collections::BTreeSet;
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

    fn rows(&self, family: Family, prefix: &[u8]) -> Ranges {
        self.under(prefix).into_iter().map(|range| (family, range)).collect()
    }

    fn request_ids(&self, region: RegionId, table: &IdTable) -> Ranges {
        let generations = BTreeSet::from_iter(table.retained_generations()).into_iter();
        generations.flat_map(|it| self.rows(Family::RequestIds, &request_ids(region, it))).collect()
    }
}

/// The rows of a region's snapshot, in stream order. Those of the namespaces in `kept` that the eventual writer owns
/// are left out.
pub(crate) fn replicated(state: &RegionState, kept: &BTreeSet<NamespaceId>) -> Ranges {
    let (home, all) = (state.home(), Runs::of(state.namespaces.keys()));
    let replaced = Runs::of(state.namespaces.keys().filter(|it| !kept.contains(it)));
    let data = replaced.under(&[]).into_iter().map(|range| intersect(&state.descriptor, &range));
    let mut ranges: Ranges =
        data.filter(|it| !it.is_empty()).map(|it| (Family::Data, it)).collect();
    ranges.extend(replaced.rows(Family::Expiry, &region(home)));
    ranges.extend(all.request_ids(home, &state.ids));
    ranges.extend(all.rows(Family::Conflicts, &region(with_top_bit(home))));
    ranges.push((Family::Region, KeyRange::prefix(&region(state.id()))));
    ranges.extend(replaced.rows(Family::Region, &eventual::states(home)));
    ranges
}

/// The rows that a new replica's first snapshot has in addition: the source's own conflict logs and eventual request ids.
///
/// # Errors
/// A read failed.
pub fn local(state: &RegionState, view: &dyn View) -> Result<Ranges, StorageError> {
    let (home, all) = (state.home(), Runs::of(state.namespaces.keys()));
    let mut ranges = all.request_ids(with_top_bit(home), &load_ids(state.id(), view)?);
    ranges.extend(all.rows(Family::Conflicts, &region(home)));
    ranges.push((Family::Region, KeyRange::prefix(&eventual::ids(state.id()))));
    Ok(ranges)
}

/// All of a replica's rows, except its Raft log.
pub(crate) fn all(state: &RegionState, view: &dyn View) -> Result<Ranges, StorageError> {
    let mut ranges = replicated(state, &BTreeSet::new());
    ranges.extend(local(state, view)?);
    ranges.extend(staged(state));
    ranges.extend(Runs::of(state.namespaces.keys()).rows(Family::OriginLog, &region(state.home())));
    Ok(ranges)
}

/// The rows that a pending split has copied. They are in no snapshot.
pub(crate) fn staged(state: &RegionState) -> Ranges {
    let pending = state.namespaces.values().filter_map(|it| it.pending_split.as_ref());
    pending.flat_map(crate::sharding::stage::ranges).collect()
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
