//! Every entry, version vector and record that a store sends is already durable on its disk.

use rdb_types::{NamespaceId, RegionId, StoreId, VersionVector};

/// The invariant's name in reports.
pub const NAME: &str = "nothing unsynced leaves";

/// Checks the vector that a store reported against its `durable` vector.
///
/// # Errors
/// The store reported writes that a crash would lose.
pub fn vector(
    store: StoreId,
    scope: (RegionId, NamespaceId),
    reported: &VersionVector,
    durable: &VersionVector,
) -> Result<(), String> {
    if durable.covers(reported) {
        return Ok(());
    }
    Err(format!(
        "store {store} reported {reported} for namespace {} in region {}, but has synced only {durable}",
        scope.1, scope.0
    ))
}

/// Checks an entry that a store sent.
///
/// # Errors
/// The entry is neither durable on the store's disk nor already truncated.
pub fn entry(
    store: StoreId,
    scope: (RegionId, NamespaceId, StoreId),
    sequence: u64,
    on_disk: bool,
) -> Result<(), String> {
    if on_disk {
        return Ok(());
    }
    Err(format!(
        "store {store} sent entry {sequence} of store {} in namespace {} of region {} before syncing it",
        scope.2, scope.1, scope.0
    ))
}

/// Checks the epoch in a store's seal response against its `durable` epoch.
///
/// # Errors
/// A crash would return the store to an earlier epoch.
pub fn epoch(store: StoreId, region: RegionId, reported: u64, durable: u64) -> Result<(), String> {
    if durable >= reported {
        return Ok(());
    }
    Err(format!(
        "store {store} replied to a seal request in epoch {reported} of region {region}, but has synced only epoch {durable}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unsynced_state() {
        let one = StoreId::new(1).unwrap();
        let at = |sequence| [(one, sequence)].into_iter().collect::<VersionVector>();
        let scope = (RegionId(2), NamespaceId(1));
        assert!(vector(one, scope, &at(4), &at(4)).is_ok());
        assert!(vector(one, scope, &at(5), &at(4)).is_err());
        assert!(entry(one, (scope.0, scope.1, one), 3, false).is_err());
        assert!(epoch(one, scope.0, 3, 3).is_ok() && epoch(one, scope.0, 4, 3).is_err());
    }
}
