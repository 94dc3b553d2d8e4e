//! Membership changes are safe and finish.
//!
//! [`super::kept`] checks that they lose no writes other than those that a removed store can export.

use rdb_types::{RegionId, StoreId};

/// A store becomes a voter only once it holds the region, so a stalled join cannot cost the quorum.
pub const VOTERS_HOLD_DATA: &str = "voters hold data";
/// Every requested change completes after healing.
pub const CHANGES_FINISH: &str = "membership changes finish";
/// A removed store stops once it can reach the cluster.
pub const REMOVED_STORES_STOP: &str = "removed stores stop";

/// Time limit for all changes after healing. They run one after another.
pub const WITHIN_MS: u64 = 60_000;

/// Whether a store stopped with `why` because it was removed or may not join.
pub fn is_rejected(why: &str) -> bool {
    let reasons = ["was removed from the cluster", "cannot join the cluster", "is not a member"];
    reasons.iter().any(|words| why.contains(words))
}

/// Checks a store that some replica lists as a voter.
///
/// # Errors
/// Its disk does not hold the region.
pub fn voter(store: StoreId, region: RegionId, holds_region: bool) -> Result<(), String> {
    match holds_region {
        true => Ok(()),
        false => {
            Err(format!("store {store} votes in region {region} without having received its data"))
        }
    }
}
