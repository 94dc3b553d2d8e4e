//! Seal promises are binding: each participant holds the fence when the seal takes effect.
//!
//! A participant may later fall behind and install a snapshot, but it then has no writes to quarantine.

use rdb_types::{NamespaceId, RegionId, StoreId, VersionVector};

/// The invariant's name in reports.
pub const NAME: &str = "promises bind";

/// Checks a participant that is about to install a snapshot after the seal took effect elsewhere.
///
/// # Errors
/// Its version vector differs from the fence that it promised.
pub fn check(
    store: StoreId,
    (region, namespace): (RegionId, NamespaceId),
    held: &VersionVector,
    fence: &VersionVector,
) -> Result<(), String> {
    if held == fence {
        return Ok(());
    }
    Err(format!(
        "store {store} participates in a seal of namespace {namespace} in region {region} with fence {fence}, but holds {held}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_broken_promise() {
        let one = StoreId::new(1).unwrap();
        let at = |sequence| [(one, sequence)].into_iter().collect::<VersionVector>();
        let scope = (RegionId(2), NamespaceId(5));
        check(one, scope, &at(4), &at(4)).unwrap();
        assert!(check(one, scope, &at(5), &at(4)).is_err());
        assert!(check(one, scope, &at(3), &at(4)).is_err());
    }
}
