//! A store applies only committed entries, and its applied index never decreases while it runs.

use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "applied <= committed";

/// The last observed applied indexes of each running process.
#[derive(Default)]
pub struct Applied(BTreeMap<(StoreId, RegionId), u64>);

impl Applied {
    /// Records the applied index of one region on one store.
    ///
    /// # Errors
    /// The index exceeds the commit index, or has decreased.
    pub fn record(
        &mut self,
        store: StoreId,
        region: RegionId,
        applied: u64,
        committed: u64,
    ) -> Result<(), String> {
        let before = self.0.insert((store, region), applied).unwrap_or(0);
        if applied > committed {
            return Err(format!(
                "store {store} applied entry {applied} of region {region}, but the commit index is {committed}"
            ));
        }
        if applied < before {
            return Err(format!(
                "the applied index of region {region} at store {store} fell from {before} to {applied}"
            ));
        }
        Ok(())
    }

    /// Resets a restarted store, which applies its unsynced entries again.
    pub fn restarted(&mut self, store: StoreId) {
        self.0.retain(|(owner, _), _| *owner != store);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_an_uncommitted_or_decreasing_applied_index() {
        let (store, region) = (StoreId::new(1).unwrap(), RegionId(2));
        let mut applied = Applied::default();
        applied.record(store, region, 5, 5).unwrap();
        assert!(applied.record(store, region, 7, 6).is_err());
        assert!(applied.record(store, region, 6, 9).is_err());
        applied.restarted(store);
        applied.record(store, region, 3, 9).unwrap();
    }
}
