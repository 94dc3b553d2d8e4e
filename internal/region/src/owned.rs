//! The rows that one replica owns. Regions on a store share key prefixes, and differ in their namespaces.
//!
//! Invariant: every range is bounded, and contains no row of a namespace that the given state does not hold.

use crate::eventual::state::load_ids;
use crate::layout::eventual::{self, with_top_bit};
use crate::layout::ranges::{Ranges, Runs};
use crate::layout::{self, global_range, intersect, region};
use crate::request_ids::IdTable;
use crate::state::{NamespaceState, RegionState};
use rdb_proto::raft::{self, PendingSplit, RegionDescriptor};
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{NamespaceId, RegionId};
use std::collections::{BTreeMap, BTreeSet};

/// The rows of a region's snapshot, in stream order. Those of the namespaces in `kept` that the eventual writer owns
/// are left out.
pub(crate) fn replicated(state: &RegionState, kept: &BTreeSet<NamespaceId>) -> Ranges {
    let (home, all) = (state.home(), Runs::of(state.namespaces.keys()));
    let replaced = Runs::of(state.namespaces.keys().filter(|it| !kept.contains(it)));
    let data = replaced.under(&[]).into_iter().map(|range| intersect(&state.descriptor, &range));
    let mut ranges: Ranges =
        data.filter(|it| !it.is_empty()).map(|it| (Family::Data, it)).collect();
    ranges.extend(replaced.rows(Family::Expiry, &region(home)));
    ranges.extend(request_ids(&all, home, &state.ids));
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
    let mut ranges = request_ids(&all, with_top_bit(home), &load_ids(state.id(), view)?);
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
    pending.flat_map(staged_by).collect()
}

/// The rows that a pending split may have copied.
pub(crate) fn staged_by(split: &PendingSplit) -> Ranges {
    let (region, namespace) =
        (RegionId(split.child_region_id), NamespaceId(split.child_namespace_id));
    let under = |region| KeyRange::prefix(&layout::region(region));
    vec![
        (Family::Data, global_range(namespace, &KeyRange::all())),
        (Family::Expiry, under(region)),
        (Family::RequestIds, under(region)),
        (Family::RequestIds, under(with_top_bit(region))),
    ]
}

/// The namespaces whose request ids a region expires. A parent and its children keep theirs under one prefix.
pub(crate) fn id_runs(
    descriptor: &RegionDescriptor,
    namespaces: &BTreeMap<NamespaceId, NamespaceState>,
    splits: &BTreeMap<NamespaceId, raft::Split>,
) -> Runs {
    match descriptor.home_id {
        0 => Runs::except(splits.keys()),
        _ => Runs::of(namespaces.keys()),
    }
}

fn request_ids(runs: &Runs, region: RegionId, table: &IdTable) -> Ranges {
    let generations = BTreeSet::from_iter(table.retained_generations()).into_iter();
    generations
        .flat_map(|it| runs.rows(Family::RequestIds, &layout::request_ids(region, it)))
        .collect()
}
