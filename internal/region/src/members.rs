//! The replicas of a region.

use rdb_types::StoreId;
use std::collections::BTreeSet;

/// The stores that replicate a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The stores that count toward a quorum.
    pub voters: BTreeSet<StoreId>,
    /// Voters and learners.
    pub all: BTreeSet<StoreId>,
}

impl Members {
    /// Whether these stores are a quorum of the voters.
    pub fn is_quorum(&self, stores: &BTreeSet<StoreId>) -> bool {
        self.voters.intersection(stores).count() > self.voters.len() / 2
    }
}

/// Encodes a set of store ids.
pub fn stores_to_wire(stores: &BTreeSet<StoreId>) -> Vec<u32> {
    stores.iter().map(|store| u32::from(store.get())).collect()
}

/// Decodes a set of store ids. Returns `None` if one is invalid.
pub fn stores_from_wire(stores: &[u32]) -> Option<BTreeSet<StoreId>> {
    let stores = stores.iter();
    stores.map(|id| StoreId::new(u64::from(*id))).collect()
}
