//! Scans the expiry index.

use crate::layout;
use bytes::Bytes;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{GlobalKey, NamespaceId, RegionId};

/// The keys that have an expiry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expiring {
    /// Their number.
    pub keys: u64,
    /// The sum of their remaining times.
    pub total_ttl_ms: f64,
}

/// One replica's part of a namespace.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The region's home id.
    pub home: RegionId,
    /// The namespace or shard.
    pub namespace: NamespaceId,
    /// The end of a shard, or empty.
    pub end: Bytes,
    /// Keys that have expired by this Unix time are left out.
    pub now_ms: u64,
}

impl Scope {
    /// The index rows of the keys that have yet to expire.
    pub(crate) fn index(&self) -> KeyRange {
        let [past, all] = [self.now_ms, u64::MAX]
            .map(|ms| layout::expiring_through(self.home, self.namespace, ms));
        KeyRange { start: past.end.unwrap_or(past.start), ..all }
    }

    /// The expiry and key of an index row. The index also has sweep markers, and the keys that a split has moved away.
    pub(crate) fn parse(&self, row: &Bytes) -> Option<(u64, GlobalKey)> {
        layout::parse_expiring(row).filter(|(_, key)| {
            !layout::is_row(key.as_bytes()) && (self.end.is_empty() || key.user_key() < self.end)
        })
    }

    /// Adds its keys to a count, which reads one index row for each.
    ///
    /// # Errors
    /// A read failed.
    pub fn count(&self, view: &dyn View, mut count: Expiring) -> Result<Expiring, StorageError> {
        for row in view.scan(Family::Expiry, &self.index(), false) {
            if let Some((at_ms, _)) = self.parse(&row?.0) {
                count.keys += 1;
                count.total_ttl_ms += (at_ms - self.now_ms) as f64;
            }
        }
        Ok(count)
    }
}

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
