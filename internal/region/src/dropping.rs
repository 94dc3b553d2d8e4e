//! The key ranges, in all column families, to remove when a namespace is deleted.
//!
//! Invariant: every range is bounded and contains no rows of another namespace or region.

use crate::eventual::state::load_ids;
use crate::layout;
use crate::layout::eventual as eventual_layout;
use crate::layout::home;
use crate::state::RegionState;
use rdb_proto::raft::RegionDescriptor;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{GlobalKey, NamespaceId, RegionId};

/// All of a namespace's rows, except its state row in the region.
///
/// # Errors
/// A read failed.
pub(crate) fn ranges(
    view: &dyn View,
    state: &RegionState,
    namespace: NamespaceId,
) -> Result<Vec<(Family, KeyRange)>, StorageError> {
    let region = state.home();
    let mut ranges = local_namespace_ranges(view, &state.descriptor, namespace)?;
    ranges.push((Family::Data, data(&state.descriptor, namespace)));
    let index = layout::region_namespace(region, namespace);
    ranges.push((Family::Expiry, KeyRange::prefix(&index)));
    let quarantined = eventual_layout::all_quarantined(region, namespace);
    ranges.push((Family::Conflicts, quarantined));
    for generation in state.ids.retained_generations() {
        let prefix = layout::request_id(region, generation, namespace, &[]);
        ranges.push((Family::RequestIds, KeyRange::prefix(&prefix)));
    }
    Ok(ranges)
}

/// The replica-local rows, which snapshots exclude: origin logs, conflicts, the version vector and stored responses.
///
/// # Errors
/// A read failed.
pub(crate) fn local_namespace_ranges(
    view: &dyn View,
    descriptor: &RegionDescriptor,
    namespace: NamespaceId,
) -> Result<Vec<(Family, KeyRange)>, StorageError> {
    let region = home(descriptor);
    let mut ranges = vec![
        (Family::OriginLog, eventual_layout::all_entries(region, namespace)),
        (Family::Conflicts, eventual_layout::all_conflicts(region, namespace)),
        (Family::Region, KeyRange::prefix(&eventual_layout::state(region, namespace))),
    ];
    ranges.extend(response_ranges(view, descriptor, namespace)?);
    Ok(ranges)
}

/// The stored responses to eventual requests.
///
/// # Errors
/// A read failed.
pub(crate) fn response_ranges(
    view: &dyn View,
    descriptor: &RegionDescriptor,
    namespace: NamespaceId,
) -> Result<Vec<(Family, KeyRange)>, StorageError> {
    let (region, ids) = (home(descriptor), load_ids(RegionId(descriptor.id), view)?);
    let range = |generation| {
        let prefix =
            layout::request_id(eventual_layout::with_top_bit(region), generation, namespace, &[]);
        (Family::RequestIds, KeyRange::prefix(&prefix))
    };
    Ok(ids.retained_generations().map(range).collect())
}

fn data(descriptor: &RegionDescriptor, namespace: NamespaceId) -> KeyRange {
    let whole = KeyRange {
        start: GlobalKey::namespace_start(namespace),
        end: GlobalKey::namespace_end(namespace),
    };
    layout::intersect(descriptor, &whole)
}
