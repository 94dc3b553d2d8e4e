//! Scans the expiry index across namespaces, with one seek for each namespace that has rows in it.

use crate::layout;
use rdb_storage::{Family, StorageError, View};
use rdb_types::{NamespaceId, RegionId};

/// The earliest Unix expiry time of each namespace that has one, in namespace id order. Regions that were split from one
/// home share its index, so `first_owned` gives the region's first namespace from an id on.
pub fn earliest_per_namespace(
    view: &dyn View,
    region: RegionId,
    first_owned: impl Fn(NamespaceId) -> Option<NamespaceId>,
) -> impl Iterator<Item = Result<(NamespaceId, u64), StorageError>> {
    let mut next = Some(NamespaceId(0));
    std::iter::from_fn(move || {
        while let Some(from) = next.take().and_then(&first_owned) {
            let range = layout::index_from(region, from);
            let key = match view.scan(Family::Expiry, &range, false).next()? {
                Ok((key, _)) => key,
                Err(error) => return Some(Err(error)),
            };
            let Some(namespace) = layout::namespace_of(&key) else {
                return Some(Err(StorageError::corruption(
                    format!("the expiry index of region {region}"),
                    "a key is too short",
                )));
            };
            if first_owned(namespace) != Some(namespace) {
                next = Some(namespace);
                continue;
            }
            next = namespace.0.checked_add(1).map(NamespaceId);
            // If the first row is a dead record's, the namespace has nothing left to expire.
            if let Some((at_ms, _)) = layout::parse_expiring(&key) {
                return Some(Ok((namespace, at_ms)));
            }
        }
        None
    })
}
