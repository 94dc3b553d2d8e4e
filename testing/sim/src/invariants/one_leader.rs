//! A term has at most one leader (Ongaro and Ousterhout, section 5.2, Election Safety).

use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "one leader per term";

/// The observed leader of each term.
#[derive(Default)]
pub struct Leaders(BTreeMap<(RegionId, u64), StoreId>);

impl Leaders {
    /// Records that `store` acted as the leader of `term`.
    ///
    /// # Errors
    /// Another store led the same term.
    pub fn record(&mut self, region: RegionId, term: u64, store: StoreId) -> Result<(), String> {
        let known = *self.0.entry((region, term)).or_insert(store);
        if known == store {
            return Ok(());
        }
        Err(format!("stores {known} and {store} both lead term {term} of region {region}"))
    }

    /// The number of leaders recorded, over all terms and regions.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_second_leader() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let mut leaders = Leaders::default();
        leaders.record(RegionId(1), 5, one).unwrap();
        leaders.record(RegionId(1), 5, one).unwrap();
        leaders.record(RegionId(2), 5, two).unwrap();
        leaders.record(RegionId(1), 6, two).unwrap();
        assert!(leaders.record(RegionId(1), 5, two).is_err());
    }
}
