//! The replicas of a region.

use rdb_types::StoreId;
use std::collections::BTreeSet;

/// Who replicates a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Who counts for a quorum.
    pub voters: BTreeSet<StoreId>,
    /// Learners, too.
    pub all: BTreeSet<StoreId>,
}

impl Members {
    /// Whether these stores are a quorum of the voters.
    pub fn is_quorum(&self, stores: &BTreeSet<StoreId>) -> bool {
        self.voters.intersection(stores).count() > self.voters.len() / 2
    }
}
